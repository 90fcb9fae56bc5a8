//! From a pod's volumes to the paths that one container mounts.

use std::collections::BTreeMap;
use std::path::PathBuf;

use crate::{VolumeError, file_error, host_path, mounts, subpath};

/// A pod's volumes, ready to be mounted into containers.
#[derive(Debug, Clone, Default)]
pub struct Mounted {
    /// The kubelet's folder.
    pub(crate) root: PathBuf,
    pub(crate) folder: PathBuf,
    pub(crate) volumes: BTreeMap<String, ReadyVolume>,
}

/// One volume that is set up.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ReadyVolume {
    pub path: PathBuf,
    /// Whatever a container's mount says.
    pub read_only: bool,
    /// `path` is a raw block device.
    pub block: bool,
    /// The PersistentVolumeClaim behind it.
    pub claim: Option<String>,
    /// A CSI driver published it.
    pub csi: bool,
}

/// One entry of a container's `volumeMounts`.
#[derive(Debug, Clone, Copy, Default)]
pub struct MountRequest<'a> {
    pub volume: &'a str,
    /// With variables expanded; empty for the whole volume.
    pub sub_path: &'a str,
    pub container: &'a str,
    /// Its place among the container's mounts.
    pub index: usize,
    pub bidirectional: bool,
    pub recursive_read_only: bool,
}

impl Mounted {
    /// Adds a read-only volume that somebody else has set up.
    pub fn insert(&mut self, name: impl Into<String>, path: PathBuf) {
        self.volumes.insert(name.into(), ReadyVolume { path, read_only: true, ..ReadyVolume::default() });
    }

    /// The volume of that name in the pod.
    pub fn volume(&self, name: &str) -> Result<&ReadyVolume, VolumeError> {
        self.volumes.get(name).ok_or_else(|| VolumeError::Unknown { volume: name.to_owned() })
    }

    /// What the runtime is to mount for a container that is about to start.
    ///
    /// Recursive read-only (KEP-3857) is done here, on a copy of the mounts, so it needs no runtime that knows it.
    pub fn path(&self, request: MountRequest<'_>) -> Result<PathBuf, VolumeError> {
        let MountRequest { volume, sub_path, container, index, .. } = request;
        let whole = &self.volume(volume)?.path;
        if sub_path.is_empty() && !request.recursive_read_only {
            return Ok(whole.clone());
        }
        let target = self.folder.join("volume-subpaths").join(volume).join(container).join(index.to_string());
        let failed = || file_error(volume, &format!("failed to mount subPath {sub_path:?}"));
        let (within, part) = host_path::part_on_this_node(&self.root, whole, sub_path)
            .unwrap_or_else(|| (whole.clone(), sub_path.to_owned()));
        subpath::bind(&within, &part, &target).map_err(failed())?;
        if !request.bidirectional {
            mounts::receive_only(&target).map_err(failed())?;
        }
        if request.recursive_read_only {
            mounts::make_read_only(&target)
                .map_err(file_error(volume, "failed to make the mount recursively read-only"))?;
        }
        Ok(target)
    }
}
