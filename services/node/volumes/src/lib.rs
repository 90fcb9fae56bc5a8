//! What a pod mounts: emptyDir, hostPath, configMap, secret, downwardAPI, projected, and claims of persistent volumes.
//!
//! Start at [`Volumes::set_up`]. It is one road: the first call makes a pod's volumes, every later call brings
//! their content up to date (a changed ConfigMap, a token that grows old), and a call after a restart finds
//! what is there. [`Volumes::tear_down`] undoes all of it, [`Volumes::orphans`] finds pods nobody wants any more.
//!
//! Not here: talking to CSI drivers (`node-csi`, behind [`Drivers`]) and image volumes (the kubelet). Upstream's
//! in-tree network volumes (nfs, iscsi, fc) answer [`VolumeError::Unsupported`]: their CSI drivers serve instead.

mod atomic;
mod claims;
mod content;
pub mod downward;
pub mod host_path;
mod huge_pages;
mod mounted;
mod mounts;
pub mod quantity;
mod set_up;
mod sources;
mod subpath;
mod tree;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use parking_lot::Mutex;

pub use claims::Bound;
pub use mounted::{MountRequest, Mounted, ReadyVolume};
pub use sources::{CsiSource, Drivers, Published, Sources, Token, TokenWanted};
pub use tree::{DiskUsage, disk_usage, remove_tree};

/// Below a pod's folder: where CSI drivers publish. Nothing in it is unmounted or removed by this crate.
pub const CSI_FOLDER: &str = "volumes/kubernetes.io~csi";

/// Below a pod's folder: a file for each PersistentVolume that the pod uses.
const CLAIMED: &str = "volume-state/claimed";

/// Why a pod's volumes are not there (yet).
#[derive(Debug, thiserror::Error)]
pub enum VolumeError {
    #[error("volume \"{volume}\": {kind} volumes are not supported on this node")]
    Unsupported { volume: String, kind: &'static str },
    /// An object the volume needs is missing or unreadable: it may come.
    #[error("MountVolume.SetUp failed for volume \"{volume}\" : {reason}")]
    Source { volume: String, reason: String },
    #[error("MountVolume.SetUp failed for volume \"{volume}\" : {doing}")]
    File {
        volume: String,
        doing: String,
        #[source]
        cause: io::Error,
    },
    #[error("MountVolume.SetUp failed for volume \"{volume}\" : hostPath type check failed: {path} {reason}")]
    HostPath { volume: String, path: String, reason: &'static str },
    #[error("no volume \"{volume}\" in the pod")]
    Unknown { volume: String },
}

/// What is wrong with a pod's volumes: each one that is not there, since each is mended by itself.
#[derive(Debug, thiserror::Error)]
#[error("{}", .0.iter().map(whole).collect::<Vec<_>>().join("; "))]
pub struct VolumeErrors(pub Vec<VolumeError>);

/// An error with its cause.
pub fn whole(error: &VolumeError) -> String {
    match std::error::Error::source(error) {
        Some(cause) => format!("{error}: {cause}"),
        None => error.to_string(),
    }
}

/// All volumes of one node's pods, below `<root>/pods`. Cheap to clone.
#[derive(Clone)]
pub struct Volumes {
    root: PathBuf,
    pods: PathBuf,
    drivers: Option<Arc<dyn Drivers>>,
    /// What is set up, by pod uid.
    known: Arc<Mutex<HashMap<String, Mounted>>>,
}

impl Volumes {
    /// `root` is the kubelet's folder.
    pub fn new(root: &Path) -> Volumes {
        // The table of mounts knows paths without links only.
        let root = root.canonicalize().unwrap_or_else(|_| root.to_owned());
        Volumes { pods: root.join("pods"), root, drivers: None, known: Arc::default() }
    }

    /// With CSI volumes.
    pub fn with_drivers(self, drivers: Arc<dyn Drivers>) -> Volumes {
        Volumes { drivers: Some(drivers), ..self }
    }

    /// The folder of everything one pod has on the node's disk.
    pub fn pod_folder(&self, uid: &str) -> PathBuf {
        self.pods.join(uid)
    }

    /// Makes the pod's volumes and brings their content up to date. One that fails keeps no other back.
    pub async fn set_up(
        &self,
        pod: &Pod,
        sources: &dyn Sources,
        now: Timestamp,
    ) -> Result<Mounted, VolumeErrors> {
        let uid = pod.metadata.uid.as_deref().unwrap_or_default();
        let folder = self.pod_folder(uid);
        let fresh = || Mounted { root: self.root.clone(), folder: folder.clone(), volumes: BTreeMap::new() };
        let mut mounted = self.mounted(uid).unwrap_or_else(fresh);
        let mut errors = Vec::new();
        let volumes = pod.spec.as_ref().and_then(|spec| spec.volumes.as_deref()).unwrap_or_default();
        for volume in volumes {
            if volume.image.is_some() {
                continue;
            }
            let one = set_up::SetUp { volumes: self, folder: &folder, pod, volume, sources };
            match one.run(mounted.volumes.get(&volume.name), now).await {
                Ok(ready) => drop(mounted.volumes.insert(volume.name.clone(), ready)),
                Err(error) => errors.push(error),
            }
        }
        self.known.lock().insert(uid.to_owned(), mounted.clone());
        if errors.is_empty() { Ok(mounted) } else { Err(VolumeErrors(errors)) }
    }

    /// What [`Volumes::set_up`] has made of a pod so far. Asks nobody, so containers start while the cluster is away.
    pub fn mounted(&self, uid: &str) -> Option<Mounted> {
        self.known.lock().get(uid).cloned()
    }

    /// [`Volumes::tear_down`], and then gives the pod's CSI volumes back to their drivers.
    pub async fn release(&self, uid: &str) -> io::Result<()> {
        let (volumes, owned_uid) = (self.clone(), uid.to_owned());
        blocking(move || volumes.tear_down(&owned_uid)).await?;
        match &self.drivers {
            Some(drivers) => drivers.unpublish(uid).await.map_err(io::Error::other),
            None => Ok(()),
        }
    }

    /// Unmounts and removes the pod's volumes but for those of CSI drivers; what else it has on disk stays.
    ///
    /// Repeating it is harmless. Nothing is removed through a mount: what it shows may be somebody else's.
    pub fn tear_down(&self, uid: &str) -> io::Result<()> {
        let folder = self.pods.join(segment(uid)?);
        self.known.lock().remove(uid);
        let csi = folder.join(CSI_FOLDER);
        for point in mounts::mounted_below(&folder)? {
            // It may have gone with the mount above it.
            if !point.starts_with(&csi) && mounts::is_mounted(&point)? {
                mounts::unmount(&point)?;
            }
        }
        let kinds = fs::read_dir(folder.join("volumes")).into_iter().flatten().flatten();
        let kinds = kinds.map(|kind| kind.path()).filter(|kind| *kind != csi);
        let others = ["volume-subpaths", "volume-state"].map(|part| folder.join(part));
        kinds.chain(others).try_for_each(|part| remove_tree(&part))
    }

    /// [`Volumes::tear_down`], and then all that is left of the pod on this node's disk. Refused while a CSI
    /// driver has anything there: see [`Volumes::release`].
    pub fn remove(&self, uid: &str) -> io::Result<()> {
        self.tear_down(uid)?;
        let folder = self.pod_folder(uid);
        match fs::remove_dir(folder.join(CSI_FOLDER)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                Err(io::Error::new(error.kind(), format!("CSI volumes are still published: {error}")))
            }
            _ => remove_tree(&folder),
        }
    }

    /// Deletes the data of a PersistentVolume of the built-in provisioner. False: not yet, a pod still uses it.
    pub fn delete_local_path(&self, name: &str) -> io::Result<bool> {
        let path = self.local_path(name)?;
        for uid in self.orphans(&BTreeSet::new())? {
            if self.pod_folder(&uid).join(CLAIMED).join(name).exists() {
                return Ok(false);
            }
        }
        remove_tree(&path).map(|()| true)
    }

    fn local_path(&self, name: &str) -> io::Result<PathBuf> {
        Ok(self.root.join("local-path").join(segment(name)?))
    }

    /// Pods that have a folder here and are not among `live`.
    pub fn orphans(&self, live: &BTreeSet<String>) -> io::Result<Vec<String>> {
        let entries = match fs::read_dir(&self.pods) {
            Ok(entries) => entries,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            Err(error) => return Err(error),
        };
        let names = entries.filter_map(Result::ok).filter_map(|entry| entry.file_name().into_string().ok());
        Ok(names.filter(|uid| !live.contains(uid)).collect())
    }
}

/// A name that leads to a folder of its own, and above all not to the folder of all.
fn segment(name: &str) -> io::Result<&str> {
    if matches!(name, "" | "." | "..") || name.contains('/') {
        return Err(io::Error::other(format!("{name:?} is not a valid directory name")));
    }
    Ok(name)
}

/// For work that takes as long as a volume has files.
async fn blocking(work: impl FnOnce() -> io::Result<()> + Send + 'static) -> io::Result<()> {
    tokio::task::spawn_blocking(work).await?
}

fn file_error(volume: &str, doing: &str) -> impl FnOnce(io::Error) -> VolumeError + use<> {
    let (volume, doing) = (volume.to_owned(), doing.to_owned());
    move |cause| VolumeError::File { volume, doing, cause }
}

#[cfg(test)]
mod tests;
