//! The life of a dedicated cell's process: it accepts one cluster, and ends when that cluster has left.
//!
//! The next process deletes the files that remain ([`wipe_if_vacated`]), so the next cluster shares neither memory
//! nor a key-encryption key with the previous one.
//!
//! Not here: the backup key (`cell-backup`), and which cluster gets a dedicated cell (the manager).

use std::io;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use base_ids::ClusterId;
use cell_backup::audit::SPOOL_DIR;
use cell_backup::{SAVED_KEYS_DIR, SECRETS_FILE};
use tokio_util::sync::CancellationToken;
use tonic::Status;

use crate::key_provider::KEY_FILE;

/// Exists from the removal of the cluster until its files are deleted.
const MARKER_FILE: &str = "vacated";

/// The only cluster of a dedicated cell's process. It stays empty in a shared cell.
#[derive(Debug)]
pub(crate) struct Occupancy {
    cluster: OnceLock<ClusterId>,
    pub(crate) vacated: CancellationToken,
    marker: PathBuf,
}

impl Occupancy {
    /// `cluster` is the cluster that is assigned to the cell at its start.
    pub(crate) fn new(data_dir: &Path, cluster: Option<ClusterId>) -> Occupancy {
        Occupancy {
            cluster: cluster.map(OnceLock::from).unwrap_or_default(),
            vacated: CancellationToken::new(),
            marker: data_dir.join(MARKER_FILE),
        }
    }

    fn is_for(&self, id: ClusterId) -> bool {
        self.cluster.get() == Some(&id)
    }

    /// Reserves this process for the cluster.
    ///
    /// # Errors
    /// `UNAVAILABLE` if the process has another cluster, or is about to exit.
    pub(crate) fn claim(&self, id: ClusterId) -> Result<(), Status> {
        if self.vacated.is_cancelled() {
            return Err(Status::unavailable("this dedicated cell is restarting"));
        }
        if *self.cluster.get_or_init(|| id) != id {
            return Err(Status::unavailable("this dedicated cell already has another cluster"));
        }
        Ok(())
    }

    /// Records that a cluster's replica was deleted, which ends the process if it was reserved for that cluster.
    pub(crate) async fn vacate(&self, id: ClusterId) {
        if !self.is_for(id) {
            return;
        }
        let marker = self.marker.clone();
        let write = move || base_files::write_private(&marker, b"").map_err(io::Error::other);
        #[expect(clippy::disallowed_methods, reason = "a dedicated cell has one tenant")]
        let written = tokio::task::spawn_blocking(write).await.map_err(io::Error::other);
        if let Err(error) = written.flatten() {
            // The data key is destroyed already, so the files that remain are unreadable.
            tracing::warn!(error = %base_error::chain(&error), "failed to mark the cell's files for deletion");
        }
        self.vacated.cancel();
    }
}

/// Deletes the store and the keys that the previous process has left behind, if its cluster has left. Call it before
/// anything in `data_dir` is opened.
pub(crate) fn wipe_if_vacated(data_dir: &Path) -> io::Result<()> {
    let marker = data_dir.join(MARKER_FILE);
    if !marker.try_exists()? {
        return Ok(());
    }
    // An assignment can overtake the marker. Its data must be kept.
    if std::fs::read_dir(data_dir.join("assignments"))?.next().is_none() {
        for name in ["store", SPOOL_DIR, SAVED_KEYS_DIR, SECRETS_FILE, KEY_FILE] {
            let path = data_dir.join(name);
            if path.is_dir() {
                std::fs::remove_dir_all(path)?;
            } else if path.exists() {
                std::fs::remove_file(path)?;
            }
        }
        std::fs::File::open(data_dir)?.sync_all()?;
    }
    std::fs::remove_file(marker)?;
    std::fs::File::open(data_dir)?.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn files_are_wiped_only_after_the_own_cluster_has_left_for_good() {
        let own = ClusterId::generate();
        let other = ClusterId::generate();
        for (removed, is_assigned_again, is_wiped) in
            [(own, false, true), (own, true, false), (other, false, false)]
        {
            let dir = tempfile::tempdir().unwrap();
            let path = |name: &str| dir.path().join(name);
            for name in ["store", "assignments"] {
                std::fs::create_dir(path(name)).unwrap();
            }
            let occupancy = Occupancy::new(dir.path(), Some(own));
            assert!(occupancy.claim(other).is_err());
            occupancy.vacate(removed).await;
            assert_eq!(occupancy.claim(own).is_ok(), removed != own);
            if is_assigned_again {
                std::fs::write(path("assignments/one.json"), "").unwrap();
            }
            wipe_if_vacated(dir.path()).unwrap();
            assert_eq!(!path("store").exists(), is_wiped);
            assert!(!path(MARKER_FILE).exists());
        }
    }
}
