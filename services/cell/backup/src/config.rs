//! A cell's own backup directory and key.
//!
//! Not here: the choice between this configuration and the fleet's settings (`destination`).

use std::path::PathBuf;

use base_ids::ClusterId;
use serde::{Deserialize, Serialize};
use store_raft::KeyFile;

/// Disk space that backups leave free: more than the write-ahead logs of a few cells need to accept writes.
pub(crate) const RESERVE_BYTES: u64 = 512 << 20;

/// Location and retention of cluster backups, in place of the fleet's settings. It must be the same on all
/// cells of a fleet.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct BackupConfig {
    /// Backup directory. A cell never creates it: if it is missing, the object store counts as unreachable.
    pub directory: PathBuf,
    /// The [`KeyFile`] that wraps the clusters' backup keys, unless the cell has a KMS plug-in. It is
    /// separate from the key-encryption key file, which may differ between cells. `None` if only the managers have it.
    pub key: Option<PathBuf>,
    pub retention_seconds: u64,
}

impl BackupConfig {
    /// Returns the size of the free-space reserve in bytes if the backup disk has less than that free.
    /// Backups stop in that case.
    pub fn missing_reserve(&self) -> Option<u64> {
        let disk = rustix::fs::statvfs(&self.directory).ok()?;
        (disk.f_bavail.saturating_mul(disk.f_frsize) < RESERVE_BYTES).then_some(RESERVE_BYTES)
    }

    /// Creates the key file if it is missing, unless the directory already holds backups encrypted with
    /// another key.
    ///
    /// # Errors
    /// Returns `NotFound` if the key is missing but backups exist, or the I/O error from reading or creating
    /// the file.
    pub fn ensure_key(&self) -> std::io::Result<()> {
        let Some(key) = &self.key else { return Ok(()) };
        let mut entries = std::fs::read_dir(&self.directory).into_iter().flatten().flatten();
        let has_backups =
            entries.any(|entry| entry.file_name().to_string_lossy().parse::<ClusterId>().is_ok());
        match KeyFile::read(key) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound && !has_backups => {
                KeyFile::create(key)
            }
            result => result,
        }
        .map(drop)
    }
}
