//! Sets up one volume of a pod, by its kind.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::path::{Path, PathBuf};

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{EmptyDirVolumeSource, Pod, PodSecurityContext, Volume};

use crate::claims::{Backing, Bound};
use crate::tree::{self, ChangePolicy};
use crate::{
    CLAIMED, CsiSource, ReadyVolume, Sources, VolumeError, Volumes, atomic, content, file_error, host_path,
    huge_pages, mounts, quantity,
};

/// Below a pod's folder, a file for each volume that is no claim and has been given to the pod's group.
const PREPARED: &str = "volume-state/prepared";

/// One volume of one pod, with all that is needed to set it up.
pub(crate) struct SetUp<'a> {
    pub volumes: &'a Volumes,
    /// The pod's.
    pub folder: &'a Path,
    pub pod: &'a Pod,
    pub volume: &'a Volume,
    pub sources: &'a dyn Sources,
}

impl SetUp<'_> {
    /// `known` is what an earlier call came to; only content is looked at again.
    pub async fn run(&self, known: Option<&ReadyVolume>, now: Timestamp) -> Result<ReadyVolume, VolumeError> {
        let SetUp { pod, volume, sources, .. } = *self;
        if let Some(files) = content::files(pod, volume, sources).await.map_err(|why| self.waits(why))? {
            return self.content(&files, now).map_err(file_error(&volume.name, "failed to write files"));
        }
        if let Some(known) = known {
            return Ok(known.clone());
        }
        let marker = self.folder.join(PREPARED).join(&volume.name);
        if let Some(source) = &volume.host_path {
            return host_path::checked(&self.volumes.root, &volume.name, source).map(writable);
        }
        if let Some(source) = &volume.empty_dir {
            return self.empty_dir(source, marker).await;
        }
        if let Some(source) = &volume.csi {
            return self.csi(CsiSource::Inline { name: &volume.name, source }, marker).await;
        }
        match Bound::read(pod, volume, sources).await.map_err(|why| self.waits(why))? {
            Some(bound) => self.claim(&bound).await,
            None if volume.nfs.is_some() => Err(self.unsupported("nfs")),
            None if volume.iscsi.is_some() => Err(self.unsupported("iscsi")),
            None => Err(self.unsupported("in-tree driver")),
        }
    }

    /// Always read-only: the node writes here as root, and must meet no link of a container's making.
    fn content(&self, files: &atomic::Files, now: Timestamp) -> io::Result<ReadyVolume> {
        let kind = match self.volume {
            Volume { config_map: Some(_), .. } => "configmap",
            Volume { secret: Some(_), .. } => "secret",
            Volume { downward_api: Some(_), .. } => "downward-api",
            _ => "projected",
        };
        let path = self.path(kind);
        fs::create_dir_all(&path)?;
        // What may hold a secret never reaches a disk.
        if self.volume.config_map.is_none() && !mounts::is_mounted(&path)? {
            mounts::mount_tmpfs(&path, None)?;
        }
        fs::set_permissions(&path, Permissions::from_mode(0o777))?;
        atomic::write(&path, files, self.fs_group(), now)?;
        Ok(ReadyVolume { read_only: true, ..writable(path) })
    }

    async fn empty_dir(
        &self,
        source: &EmptyDirVolumeSource,
        marker: PathBuf,
    ) -> Result<ReadyVolume, VolumeError> {
        let (in_memory, page_bytes) = match source.medium.as_deref().unwrap_or_default() {
            "" => (false, None),
            "Memory" => (true, None),
            medium if medium.starts_with("HugePages") => {
                (true, Some(huge_pages::page_size(self.pod, medium).map_err(|why| self.waits(why))?))
            }
            medium => return Err(self.waits(format!("unknown storage medium {medium:?}"))),
        };
        let path = self.path("empty-dir");
        let make = || -> io::Result<()> {
            make_open_folder(&path)?;
            // After a reboot the folder is there and the memory is not.
            if in_memory && !mounts::is_mounted(&path)? {
                if marker.exists() {
                    fs::remove_file(&marker)?;
                }
                if let Some(page_bytes) = page_bytes {
                    return mounts::mount_hugetlbfs(&path, page_bytes);
                }
                let allocatable = self.sources.allocatable();
                let bounds = source.size_limit.iter().chain(allocatable.get("memory"));
                mounts::mount_tmpfs(
                    &path,
                    bounds.filter_map(quantity::whole).filter(|size| *size > 0).min(),
                )?;
            }
            Ok(())
        };
        make().map_err(file_error(&self.volume.name, "failed to create emptyDir"))?;
        self.own(writable(path), true, marker).await
    }

    async fn claim(&self, bound: &Bound) -> Result<ReadyVolume, VolumeError> {
        let name = &self.volume.name;
        let marker = self.folder.join(CLAIMED).join(bound.name());
        let (block, claim) = (bound.is_block(), bound.claim.metadata.name.clone());
        let (path, takes_group) = match bound.backing() {
            Backing::Csi => {
                return Ok(ReadyVolume { block, claim, ..self.csi(CsiSource::Claim(bound), marker).await? });
            }
            Backing::LocalPath => {
                let path = self.volumes.local_path(bound.name());
                let made = path.and_then(|path| make_open_folder(&path).map(|()| path));
                (made.map_err(file_error(name, "failed to create directory"))?, true)
            }
            Backing::HostPath(source) => (host_path::checked(&self.volumes.root, name, source)?, false),
            Backing::Local(path) => {
                let found = fs::metadata(path).map_err(file_error(name, &format!("path {path:?}")))?;
                if found.file_type().is_block_device() && !block {
                    return Err(self.unsupported("unmounted local"));
                }
                (path.into(), !block)
            }
            Backing::Unsupported => return Err(self.unsupported("in-tree driver")),
        };
        let ready = ReadyVolume { path, read_only: bound.read_only, block, claim, csi: false };
        self.own(ready, takes_group, marker).await
    }

    async fn csi(&self, source: CsiSource<'_>, marker: PathBuf) -> Result<ReadyVolume, VolumeError> {
        let drivers = self.volumes.drivers.as_ref().ok_or_else(|| self.unsupported("csi"))?;
        let published = drivers.publish(self.pod, source).await.map_err(|why| self.waits(why))?;
        let ready = ReadyVolume { read_only: published.read_only, csi: true, ..writable(published.path) };
        self.own(ready, published.takes_group, marker).await
    }

    /// Applies `fsGroup` once in a pod's life, which `marker` records: a kubelet that starts again must not change
    /// modes under a running database.
    async fn own(
        &self,
        ready: ReadyVolume,
        takes_group: bool,
        marker: PathBuf,
    ) -> Result<ReadyVolume, VolumeError> {
        let gid = self.fs_group().filter(|_| takes_group && !ready.read_only);
        let policy = match self.security().and_then(|context| context.fs_group_change_policy.as_deref()) {
            Some("OnRootMismatch") => ChangePolicy::OnRootMismatch,
            _ => ChangePolicy::Always,
        };
        let path = ready.path.clone();
        let owned = crate::blocking(move || {
            if marker.exists() {
                return Ok(());
            }
            if let Some(gid) = gid {
                tree::give_to_group(&path, gid, policy)?;
            }
            marker.parent().map_or(Ok(()), fs::create_dir_all)?;
            fs::write(marker, b"")
        });
        owned.await.map_err(file_error(&self.volume.name, "failed to apply fsGroup"))?;
        Ok(ready)
    }

    fn path(&self, kind: &str) -> PathBuf {
        self.folder.join(format!("volumes/kubernetes.io~{kind}")).join(&self.volume.name)
    }

    fn security(&self) -> Option<&PodSecurityContext> {
        self.pod.spec.as_ref()?.security_context.as_ref()
    }

    fn fs_group(&self) -> Option<u32> {
        u32::try_from(self.security()?.fs_group?).ok()
    }

    fn waits(&self, reason: String) -> VolumeError {
        VolumeError::Source { volume: self.volume.name.clone(), reason }
    }

    fn unsupported(&self, kind: &'static str) -> VolumeError {
        VolumeError::Unsupported { volume: self.volume.name.clone(), kind }
    }
}

fn writable(path: PathBuf) -> ReadyVolume {
    ReadyVolume { path, ..ReadyVolume::default() }
}

/// Makes a folder that every user may write to. One that is there keeps the mode that its pod gave it, so a new
/// one appears with its mode or not at all.
fn make_open_folder(path: &Path) -> io::Result<()> {
    if path.exists() {
        return Ok(());
    }
    // No volume's name has a tilde.
    let fresh = path.with_added_extension("~new");
    fs::create_dir_all(&fresh)?;
    fs::set_permissions(&fresh, Permissions::from_mode(0o777))?;
    let (cwd, flags) = (rustix::fs::CWD, rustix::fs::RenameFlags::NOREPLACE);
    Ok(rustix::fs::renameat_with(cwd, &fresh, cwd, path, flags)?)
}
