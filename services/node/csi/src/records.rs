//! What is published on this node, or may be: a file beside each mount, written first and removed last.
//!
//! Nothing here removes recursively. A folder that still is a mount, or has anything in it, stays.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::{fs, io};

use node_volumes::CSI_FOLDER;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::OwnedMutexGuard;

use crate::{CsiError, digest};

/// Upstream's names, which backup tools and some drivers know.
const FILE: &str = "vol_data.json";
pub(crate) const TARGET: &str = "mount";

/// All that is needed to undo a publication.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Record {
    pub driver_name: String,
    pub volume_handle: String,
    pub volume_lifecycle_mode: Lifecycle,
    /// The VolumeAttachment, for a driver that attaches.
    #[serde(rename = "attachmentID", skip_serializing_if = "Option::is_none")]
    pub attachment: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Lifecycle {
    Persistent,
    Ephemeral,
}

pub(crate) struct Records {
    by_folder: Mutex<BTreeMap<PathBuf, Record>>,
    locks: Mutex<BTreeMap<String, Weak<tokio::sync::Mutex<()>>>>,
}

impl Record {
    /// The volume's name in a Node's status.
    pub fn unique_name(&self) -> String {
        format!("kubernetes.io/csi/{}^{}", self.driver_name, self.volume_handle)
    }

    /// Where the volume is staged, once for all pods.
    pub fn staging_path(&self, root: &Path) -> PathBuf {
        let of_driver = root.join("plugins/kubernetes.io/csi").join(&self.driver_name);
        of_driver.join(digest(&[&self.volume_handle])).join("globalmount")
    }
}

impl Records {
    pub fn load(root: &Path) -> io::Result<Records> {
        let mut by_folder = BTreeMap::new();
        for pod in entries(&root.join("pods"))? {
            for folder in entries(&pod.join(CSI_FOLDER))? {
                match fs::read(folder.join(FILE)).and_then(|text| Ok(serde_json::from_slice(&text)?)) {
                    Ok(record) => drop(by_folder.insert(folder, record)),
                    Err(error) => {
                        tracing::warn!(folder = %folder.display(), %error, "failed to read the record of a CSI volume")
                    }
                }
            }
        }
        Ok(Records { by_folder: Mutex::new(by_folder), locks: Mutex::default() })
    }

    /// One operation on a volume at a time, as the specification asks.
    pub async fn lock(&self, record: &Record) -> OwnedMutexGuard<()> {
        let lock = {
            let mut locks = self.locks.lock();
            locks.retain(|_, lock| lock.strong_count() > 0);
            let lock = locks.get(&record.unique_name()).and_then(Weak::upgrade).unwrap_or_default();
            locks.insert(record.unique_name(), Arc::downgrade(&lock));
            lock
        };
        lock.lock_owned().await
    }

    pub fn get(&self, folder: &Path) -> Option<Record> {
        self.by_folder.lock().get(folder).cloned()
    }

    pub fn add(&self, folder: &Path, record: &Record) -> Result<(), CsiError> {
        match self.get(folder) {
            Some(known) if known == *record => return Ok(()),
            // An inline volume that is named like one of the pod's PersistentVolumes.
            Some(known) if known.unique_name() != record.unique_name() => {
                return Err(CsiError::Unmet(format!(
                    "the volume's directory is already used by {}",
                    known.unique_name()
                )));
            }
            _ => {}
        }
        let write = || {
            fs::create_dir_all(folder)?;
            let written = base_files::write_private(&folder.join(FILE), &serde_json::to_vec(record)?);
            written.map_err(|error| io::Error::other(format!("{error:#}")))
        };
        write().map_err(CsiError::of_file(folder))?;
        self.by_folder.lock().insert(folder.to_owned(), record.clone());
        Ok(())
    }

    /// Removes a publication's folder, in which nothing is mounted any more.
    pub fn remove(&self, folder: &Path) -> Result<(), CsiError> {
        remove_mount_point(&folder.join(TARGET))?;
        // The record, and what a crash has left of writing it.
        for file in entries(folder).map_err(CsiError::of_file(folder))? {
            fs::remove_file(&file).map_err(CsiError::of_file(&file))?;
        }
        self.by_folder.lock().remove(folder);
        remove_mount_point(folder)
    }

    /// How many pods have this volume.
    pub fn users(&self, record: &Record) -> usize {
        self.by_folder.lock().values().filter(|one| one.unique_name() == record.unique_name()).count()
    }

    /// The attached volumes that some pod has.
    pub fn in_use(&self) -> Vec<String> {
        let records = self.by_folder.lock();
        let attached = records.values().filter(|one| one.attachment.is_some());
        attached.map(Record::unique_name).collect::<BTreeSet<_>>().into_iter().collect()
    }
}

/// Removes an empty folder, or the file that a device was bound to. The kernel refuses while it is a mount.
pub(crate) fn remove_mount_point(path: &Path) -> Result<(), CsiError> {
    let removed = match fs::remove_dir(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) if error.kind() == io::ErrorKind::NotADirectory => fs::remove_file(path),
        other => other,
    };
    removed.map_err(CsiError::of_file(path))
}

/// What is in a folder, if there is one.
pub(crate) fn entries(folder: &Path) -> io::Result<Vec<PathBuf>> {
    match fs::read_dir(folder) {
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => {
            Ok(Vec::new())
        }
        entries => entries?.map(|entry| Ok(entry?.path())).collect(),
    }
}
