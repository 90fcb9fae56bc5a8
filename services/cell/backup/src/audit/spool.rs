//! Mirrors the audit queues to the cell's disk, so that a crash of the process does not lose their events.
//!
//! Each queue has one file of records. A record is its length (4 bytes, little endian) and some lines, encrypted with
//! the replica's data key. The files are never synced: the kernel keeps them when the process dies, and no request waits
//! for them. Start at [`Spool::update`], which blocks.
//!
//! With the replica's data key, a file needs no key of its own, and becomes unreadable together with the replica.
//!
//! Not here: the queues, and the decision when to write (the parent module).

use std::collections::HashSet;
use std::fs::{self, DirBuilder, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use base_ids::ClusterId;
use parking_lot::Mutex;
use store_raft::DataKey;

use crate::config::RESERVE_BYTES;

/// The directory in a cell's data directory.
pub const SPOOL_DIR: &str = "audit-spool";

const LENGTH_BYTES: usize = 4;

/// A change of one cluster's file.
pub(super) enum SpoolUpdate {
    Append(String),
    /// An empty text deletes the file.
    Replace(String),
}

pub(super) struct Spool {
    directory: PathBuf,
    /// The clusters whose files are from an earlier process, and have not been read yet.
    unread: Mutex<HashSet<ClusterId>>,
}

impl Spool {
    /// Deletes the files of all clusters but `hosted`.
    pub(super) fn open(data_dir: &Path, hosted: &[ClusterId]) -> Spool {
        let directory = data_dir.join(SPOOL_DIR);
        let hosted: HashSet<&ClusterId> = hosted.iter().collect();
        let mut unread = HashSet::new();
        for file in fs::read_dir(&directory).into_iter().flatten().flatten() {
            match file.file_name().to_string_lossy().parse().ok().filter(|id| hosted.contains(id)) {
                Some(id) => _ = unread.insert(id),
                // After a failure, the next start tries again.
                None => _ = fs::remove_file(file.path()),
            }
        }
        Spool { directory, unread: Mutex::new(unread) }
    }

    pub(super) fn unread(&self) -> Vec<ClusterId> {
        self.unread.lock().iter().copied().collect()
    }

    pub(super) fn has_unread(&self, id: ClusterId) -> bool {
        self.unread.lock().contains(&id)
    }

    /// Returns the lines that an earlier process has left, once. Records that are cut off or damaged are skipped.
    pub(super) fn take_unread(&self, id: ClusterId, key: &DataKey) -> Option<String> {
        self.unread.lock().take(&id)?;
        let mut content = fs::read(self.path(id)).ok()?;

        let mut lines = String::new();
        let mut rest = content.as_mut_slice();
        while let Some((length, after)) = rest.split_first_chunk_mut::<LENGTH_BYTES>()
            && let Some((record, after)) = after.split_at_mut_checked(u32::from_le_bytes(*length) as usize)
        {
            lines.extend(key.decrypt(record).and_then(|plaintext| std::str::from_utf8(plaintext).ok()));
            rest = after;
        }
        Some(lines)
    }

    /// # Errors
    /// Fails with `StorageFull` if the disk's reserve is in use. The file may then end in a partial record, so the next
    /// update must replace it.
    pub(super) fn update(&self, id: ClusterId, key: &DataKey, update: &SpoolUpdate) -> io::Result<()> {
        let path = self.path(id);
        match update {
            SpoolUpdate::Append(lines) => self.append(&path, key, lines),
            SpoolUpdate::Replace(lines) if lines.is_empty() => self.remove(id),
            SpoolUpdate::Replace(lines) => {
                let draft = path.with_extension("new");
                let replaced = self.append(&draft, key, lines).and_then(|()| fs::rename(&draft, &path));
                replaced.inspect_err(|_| _ = fs::remove_file(&draft))
            }
        }
    }

    pub(super) fn remove(&self, id: ClusterId) -> io::Result<()> {
        match fs::remove_file(self.path(id)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed,
        }
    }

    fn append(&self, path: &Path, key: &DataKey, lines: &str) -> io::Result<()> {
        let disk = rustix::fs::statvfs(&self.directory).or_else(|_| {
            // A confined cell cannot change the mode of an existing directory.
            DirBuilder::new().recursive(true).mode(0o700).create(&self.directory)?;
            io::Result::Ok(rustix::fs::statvfs(&self.directory)?)
        })?;
        // The write-ahead log needs the last space more.
        if disk.f_bavail.saturating_mul(disk.f_frsize) < RESERVE_BYTES {
            return Err(io::ErrorKind::StorageFull.into());
        }

        let mut record = [&[0; LENGTH_BYTES], lines.as_bytes()].concat();
        key.encrypt(LENGTH_BYTES, &mut record);
        let length = u32::try_from(record.len() - LENGTH_BYTES).map_err(io::Error::other)?;
        record[..LENGTH_BYTES].copy_from_slice(&length.to_le_bytes());
        OpenOptions::new().append(true).create(true).mode(0o600).open(path)?.write_all(&record)
    }

    fn path(&self, id: ClusterId) -> PathBuf {
        self.directory.join(id.to_string())
    }
}
