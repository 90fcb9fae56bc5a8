//! Resolves a container's volume mounts to host paths.

use std::collections::BTreeMap;
use std::path::PathBuf;

use crate::{VolumeError, file_error, host_path, mounts, subpath};

/// A pod's volumes, ready to be mounted into containers.
#[derive(Debug, Clone, Default)]
pub struct PodVolumes {
    /// The kubelet's directory.
    pub(crate) root: PathBuf,
    pub(crate) pod_dir: PathBuf,
    pub(crate) volumes: BTreeMap<String, ReadyVolume>,
}

/// One volume that is set up.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ReadyVolume {
    pub path: PathBuf,
    /// If true, the volume is read-only regardless of the container's mount options.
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
    /// The `subPath`, with variables expanded. Empty for the whole volume.
    pub sub_path: &'a str,
    pub container: &'a str,
    /// Index in the container's `volumeMounts`.
    pub index: usize,
    pub bidirectional: bool,
    pub recursive_read_only: bool,
}

impl PodVolumes {
    /// Adds a read-only volume that was set up outside this crate, such as an image volume.
    pub fn insert(&mut self, name: impl Into<String>, path: PathBuf) {
        self.volumes.insert(name.into(), ReadyVolume { path, read_only: true, ..ReadyVolume::default() });
    }

    /// The volume of that name in the pod.
    pub fn volume(&self, name: &str) -> Result<&ReadyVolume, VolumeError> {
        self.volumes.get(name).ok_or_else(|| VolumeError::Unknown { volume: name.to_owned() })
    }

    /// Returns the host path that the runtime should mount into a container that is about to start. For a
    /// `subPath`, creates a bind mount.
    ///
    /// Recursive read-only (KEP-3857) is applied here to a bind mount of the volume, so it needs no support
    /// from the runtime.
    ///
    /// # Errors
    /// Fails if the volume is unknown, the `subPath` escapes the volume, or a mount fails.
    pub fn path(&self, request: MountRequest<'_>) -> Result<PathBuf, VolumeError> {
        let MountRequest { volume, sub_path, container, index, .. } = request;
        let volume_path = &self.volume(volume)?.path;
        if sub_path.is_empty() && !request.recursive_read_only {
            return Ok(volume_path.clone());
        }
        let target =
            self.pod_dir.join("volume-subpaths").join(volume).join(container).join(index.to_string());
        let mount_error = || file_error(volume, &format!("failed to mount subPath {sub_path:?}"));
        let (base_dir, relative_path) =
            host_path::translate_stock_sub_path(&self.root, volume_path, sub_path)
                .unwrap_or_else(|| (volume_path.clone(), sub_path.to_owned()));
        subpath::bind(&base_dir, &relative_path, &target).map_err(mount_error())?;
        if !request.bidirectional {
            mounts::make_rslave(&target).map_err(mount_error())?;
        }
        if request.recursive_read_only {
            mounts::make_read_only(&target)
                .map_err(file_error(volume, "failed to make the mount recursively read-only"))?;
        }
        Ok(target)
    }
}
