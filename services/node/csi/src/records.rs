//! Records of volumes that are or may be published on this node. Each is a file next to the mount point,
//! written first and removed last. A volume that could not be unstaged has a record next to its staging path,
//! which outlives its last pod.
//!
//! Nothing here removes recursively. A directory that is still mounted or not empty is kept.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::{fs, io};

use node_volumes::CSI_DIR;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::OwnedMutexGuard;

use crate::{CsiError, digest};

/// These file names match upstream, because backup tools and some drivers depend on them.
const RECORD_FILE: &str = "vol_data.json";
pub(crate) const MOUNT_DIR: &str = "mount";
pub(crate) const STAGING_MOUNT_DIR: &str = "globalmount";

/// The directory, relative to the kubelet's, with the staging directories of each driver.
const STAGING_ROOT: &str = "plugins/kubernetes.io/csi";

/// The data needed to unpublish a volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct PublicationRecord {
    pub driver_name: String,
    pub volume_handle: String,
    pub volume_lifecycle_mode: LifecycleMode,
    /// The VolumeAttachment, for a driver that attaches.
    #[serde(rename = "attachmentID", skip_serializing_if = "Option::is_none")]
    pub attachment: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum LifecycleMode {
    Persistent,
    Ephemeral,
}

pub(crate) struct PublicationRecords {
    by_dir: Mutex<BTreeMap<PathBuf, PublicationRecord>>,
    /// The keys of `by_dir` that belong to terminating pods. Locked after `by_dir`.
    terminating: Mutex<BTreeSet<PathBuf>>,
    locks: Mutex<BTreeMap<String, Weak<tokio::sync::Mutex<()>>>>,
}

impl PublicationRecord {
    /// The volume's name in a Node's status.
    pub fn unique_name(&self) -> String {
        format!("kubernetes.io/csi/{}^{}", self.driver_name, self.volume_handle)
    }

    /// Returns the parent of the staging path, which all pods share. It exists while the volume may be staged.
    pub fn staging_dir(&self, root: &Path) -> PathBuf {
        root.join(STAGING_ROOT).join(&self.driver_name).join(digest(&[&self.volume_handle]))
    }
}

impl PublicationRecords {
    pub fn load(root: &Path) -> io::Result<PublicationRecords> {
        let mut dirs = Vec::new();
        for pod in list_dir(&root.join("pods"))? {
            dirs.extend(list_dir(&pod.join(CSI_DIR))?);
        }
        for driver in list_dir(&root.join(STAGING_ROOT))? {
            dirs.extend(list_dir(&driver)?.into_iter().filter(|dir| dir.join(RECORD_FILE).exists()));
        }
        let mut by_dir = BTreeMap::new();
        for dir in dirs {
            match fs::read(dir.join(RECORD_FILE)).and_then(|text| Ok(serde_json::from_slice(&text)?)) {
                Ok(record) => drop(by_dir.insert(dir, record)),
                Err(error) => {
                    tracing::warn!(
                        dir = %dir.display(),
                        error = %base_error::chain(&error),
                        "failed to read the record of a CSI volume"
                    )
                }
            }
        }
        Ok(PublicationRecords {
            by_dir: Mutex::new(by_dir),
            terminating: Mutex::default(),
            locks: Mutex::default(),
        })
    }

    /// Locks the volume. The CSI specification allows one operation per volume at a time.
    pub async fn lock(&self, record: &PublicationRecord) -> OwnedMutexGuard<()> {
        let lock = {
            let mut locks = self.locks.lock();
            locks.retain(|_, lock| lock.strong_count() > 0);
            let lock = locks.get(&record.unique_name()).and_then(Weak::upgrade).unwrap_or_default();
            locks.insert(record.unique_name(), Arc::downgrade(&lock));
            lock
        };
        lock.lock_owned().await
    }

    pub fn get(&self, dir: &Path) -> Option<PublicationRecord> {
        self.by_dir.lock().get(dir).cloned()
    }

    pub fn add(&self, dir: &Path, record: &PublicationRecord) -> Result<(), CsiError> {
        match self.get(dir) {
            Some(existing) if existing == *record => return Ok(()),
            // An inline volume that is named like one of the pod's PersistentVolumes.
            Some(existing) if existing.unique_name() != record.unique_name() => {
                return Err(CsiError::FailedPrecondition(format!(
                    "the volume's directory is already used by {}",
                    existing.unique_name()
                )));
            }
            _ => {}
        }
        let write = || {
            fs::create_dir_all(dir)?;
            let written = base_files::write_private(&dir.join(RECORD_FILE), &serde_json::to_vec(record)?);
            written.map_err(|error| io::Error::other(format!("{error:#}")))
        };
        write().map_err(CsiError::for_file(dir))?;
        self.by_dir.lock().insert(dir.to_owned(), record.clone());
        Ok(())
    }

    /// Removes a publication's directory. The volume must already be unmounted.
    pub fn remove(&self, dir: &Path) -> Result<(), CsiError> {
        remove_mount_point(&dir.join(MOUNT_DIR))?;
        // Remove the record, and any temporary file left by a crash while it was written.
        for file in list_dir(dir).map_err(CsiError::for_file(dir))? {
            fs::remove_file(&file).map_err(CsiError::for_file(&file))?;
        }
        self.by_dir.lock().remove(dir);
        self.terminating.lock().remove(dir);
        remove_mount_point(dir)
    }

    /// Marks the publications below `pod_dir` as belonging to a terminating pod.
    pub fn mark_terminating(&self, pod_dir: &Path) {
        let records = self.by_dir.lock();
        self.terminating.lock().extend(records.keys().filter(|dir| dir.starts_with(pod_dir)).cloned());
    }

    /// Returns true if this volume is still published for a terminating pod.
    pub fn has_terminating_user(&self, record: &PublicationRecord) -> bool {
        let records = self.by_dir.lock();
        let terminating = self.terminating.lock();
        terminating
            .iter()
            .filter_map(|dir| records.get(dir))
            .any(|other| other.unique_name() == record.unique_name())
    }

    /// Returns the records that keep volumes listed until they are unstaged. `root` is the kubelet's directory.
    pub fn pending_unstage(&self, root: &Path) -> Vec<PublicationRecord> {
        let staging_root = root.join(STAGING_ROOT);
        let records = self.by_dir.lock();
        records
            .iter()
            .filter(|(dir, _)| dir.starts_with(&staging_root))
            .map(|(_, record)| record.clone())
            .collect()
    }

    /// Returns the number of records of this volume: one for each pod, and one for a pending unstage.
    pub fn user_count(&self, record: &PublicationRecord) -> usize {
        self.by_dir.lock().values().filter(|other| other.unique_name() == record.unique_name()).count()
    }

    /// Returns the unique names of the attached volumes that may be mounted.
    pub fn in_use(&self) -> Vec<String> {
        let records = self.by_dir.lock();
        let attached = records.values().filter(|record| record.attachment.is_some());
        attached.map(PublicationRecord::unique_name).collect::<BTreeSet<_>>().into_iter().collect()
    }
}

/// Removes an empty directory, or the file that a block device was bound to. Fails while it is still mounted.
pub(crate) fn remove_mount_point(path: &Path) -> Result<(), CsiError> {
    let removed = match fs::remove_dir(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) if error.kind() == io::ErrorKind::NotADirectory => fs::remove_file(path),
        other => other,
    };
    removed.map_err(CsiError::for_file(path))
}

/// Lists a directory. Returns an empty list if it does not exist.
pub(crate) fn list_dir(dir: &Path) -> io::Result<Vec<PathBuf>> {
    match fs::read_dir(dir) {
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => {
            Ok(Vec::new())
        }
        entries => entries?.map(|entry| Ok(entry?.path())).collect(),
    }
}

#[cfg(test)]
mod tests {
    use dev_testkit::NodeSample;

    use super::*;

    #[test]
    fn volume_that_was_not_unstaged_is_in_use_after_a_restart() {
        let root = tempfile::tempdir().unwrap();
        let record = PublicationRecord {
            driver_name: "disk".to_owned(),
            volume_handle: "v1".to_owned(),
            volume_lifecycle_mode: LifecycleMode::Persistent,
            attachment: Some("csi-1".to_owned()),
        };
        let load = || PublicationRecords::load(root.path()).unwrap();
        load().add(&record.staging_dir(root.path()), &record).unwrap();
        assert_eq!(load().in_use(), ["kubernetes.io/csi/disk^v1"]);
        load().add(&root.path().join("pods/u1").join(CSI_DIR).join("pv"), &record).unwrap();
        assert_eq!(load().user_count(&record), 2);
        assert_eq!(load().pending_unstage(root.path()), [record]);
    }

    #[test]
    fn samples_of_the_records_keep_their_values() {
        for sample in NodeSample::all() {
            let root = sample.kubelet_dir();
            let records = PublicationRecords::load(&root).unwrap();
            assert_eq!(records.by_dir.lock().len(), 3);
            for (dir, record) in records.by_dir.lock().iter() {
                sample.assert_fields_kept(&dir.join(RECORD_FILE), &serde_json::json!(record));
            }

            let [staged] = records.pending_unstage(&root).try_into().unwrap();
            assert_eq!(records.get(&staged.staging_dir(&root)), Some(staged));
        }
    }
}
