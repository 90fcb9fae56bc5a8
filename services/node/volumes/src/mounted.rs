//! Resolves a container's volume mounts to host paths.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use crate::{VolumeError, access_with_timeout, device, file_error, mounts, subpath};

/// Maximum wait for a volume before a container starts. The start is retried, and the pod cannot be stopped
/// in the meantime.
const ACCESS_TIMEOUT: Duration = Duration::from_secs(20);

/// A pod's volumes, ready to be mounted into containers.
#[derive(Debug, Clone, Default)]
pub struct PodVolumes {
    pub(crate) pod_dir: PathBuf,
    /// Another path of `pod_dir`, which has a copy of each mount.
    pub(crate) backing_pod_dir: Option<PathBuf>,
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
    /// A group that the PersistentVolume adds to the pod's containers.
    pub supplemental_group: Option<u32>,
    pub kind: VolumeKind,
}

/// The kinds of volumes that need their own handling after set-up.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum VolumeKind {
    /// A CSI driver published it.
    Csi,
    HostPath,
    Nfs,
    /// A `local` volume that is a directory, or a device in Block mode.
    Local,
    /// A `local` volume that is a file system on the device with this path.
    LocalDevice(String),
    #[default]
    Other,
}

impl ReadyVolume {
    /// Grows the file system of a `local` volume to the size of its device. Does nothing for other volumes.
    ///
    /// # Errors
    /// Fails if the file system's type cannot be expanded, or its resize program is missing or fails.
    pub async fn expand_local(&self) -> io::Result<()> {
        let VolumeKind::LocalDevice(path) = self.kind.clone() else { return Ok(()) };
        let target = self.path.clone();
        crate::run_blocking(move || device::expand(&path, &target)).await
    }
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

    /// Returns the groups that the pod's PersistentVolumes add to its containers.
    pub fn supplemental_groups(&self) -> Vec<i64> {
        self.volumes.values().filter_map(|ready| ready.supplemental_group).map(i64::from).collect()
    }

    /// Like [`PodVolumes::path`], but does not block, and fails if the volume does not respond. An NFS server
    /// is always checked, because the runtime would otherwise wait for it without limit.
    pub async fn resolve(&self, request: MountRequest<'_>) -> Result<PathBuf, VolumeError> {
        let MountRequest { index, bidirectional, recursive_read_only, .. } = request;
        let ready = self.volume(request.volume)?;
        let nfs_mount = (ready.kind == VolumeKind::Nfs).then(|| ready.path.clone());
        if nfs_mount.is_none() && request.sub_path.is_empty() && !recursive_read_only {
            return Ok(ready.path.clone());
        }

        let names = [request.volume, request.sub_path, request.container].map(str::to_owned);
        let volumes = self.clone();
        let work = move || {
            let volume = names[0].as_str();
            let sub_path = names[1].as_str();
            let container = names[2].as_str();
            if let Some(path) = nfs_mount {
                // Only the wait matters: an export may deny access to root and allow it to the pod's user.
                let _ = rustix::fs::statvfs(&path);
            }
            volumes.path(MountRequest {
                volume,
                sub_path,
                container,
                index,
                bidirectional,
                recursive_read_only,
            })
        };

        let resolved = access_with_timeout(&ready.path, ACCESS_TIMEOUT, work).await;
        resolved.map_err(file_error(request.volume, "failed to access the volume"))?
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
        let ReadyVolume { path: volume_path, kind, .. } = self.volume(volume)?;
        if sub_path.is_empty() && !request.recursive_read_only {
            return Ok(volume_path.clone());
        }

        let in_pod_dir = Path::new("volume-subpaths").join(volume).join(container).join(index.to_string());
        let target = self.pod_dir.join(&in_pod_dir);
        let copy = self.backing_pod_dir.as_ref().map(|dir| dir.join(&in_pod_dir));
        let copy_if_mounted = || copy.as_deref().filter(|copy| mounts::is_mounted(copy).unwrap_or(false));
        let mount_error = || file_error(volume, &format!("failed to mount subPath {sub_path:?}"));

        // A restarted container gets the file that the path refers to now.
        if mounts::is_mounted(&target).map_err(mount_error())? {
            mounts::unmount(&target).map_err(mount_error())?;
            copy_if_mounted().map_or(Ok(()), mounts::unmount).map_err(mount_error())?;
            fs::remove_dir(&target).or_else(|_| fs::remove_file(&target)).map_err(mount_error())?;
        }

        let resolved = match kind {
            VolumeKind::HostPath | VolumeKind::Local => subpath::resolve_links(volume_path, sub_path),
            _ => None,
        };
        subpath::bind(volume_path, resolved.as_deref().unwrap_or(sub_path), &target).map_err(mount_error())?;
        if !request.bidirectional {
            mounts::make_rslave(&target).map_err(mount_error())?;
            copy_if_mounted().map_or(Ok(()), mounts::make_rslave).map_err(mount_error())?;
        }
        if request.recursive_read_only {
            mounts::make_read_only(&target)
                .map_err(file_error(volume, "failed to make the mount recursively read-only"))?;
        }
        Ok(target)
    }
}
