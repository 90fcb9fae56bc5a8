//! What pods take of local ephemeral storage: writable layers, logs, emptyDirs on disk, and the files we mount.
//!
//! Files are counted, which is dear, so this is done only for pods of which somebody needs to know.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;
use node_runtime::cri::ContainerStats;
use node_volumes::{DiskUsage, disk_usage};

use crate::lifecycle::observed::label;
use crate::pod::PodExt;
use crate::shared::Shared;
use crate::translate::container::{HOSTS_FILE, MESSAGES_FOLDER};
use crate::translate::sandbox::log_folder;

/// By the names in the pod.
#[derive(Debug, Clone, Default)]
pub struct PodDisk {
    pub containers: BTreeMap<String, ContainerDisk>,
    pub empty_dirs: BTreeMap<String, DiskUsage>,
    /// `/etc/hosts` and termination messages, to which containers can write as much as they like.
    pub mounted_files: DiskUsage,
}

#[derive(Debug, Clone, Copy, Default)]
pub struct ContainerDisk {
    pub rootfs: DiskUsage,
    pub logs: DiskUsage,
}

impl PodDisk {
    pub fn total(&self) -> DiskUsage {
        let parts =
            self.containers.values().flat_map(|one| [&one.rootfs, &one.logs]).chain(self.empty_dirs.values());
        parts.fold(self.mounted_files, |sum, one| DiskUsage {
            bytes: sum.bytes + one.bytes,
            inodes: sum.inodes + one.inodes,
        })
    }
}

/// One for each of `pods`. What cannot be measured counts as nothing.
pub async fn measure(shared: &Arc<Shared>, pods: &[Arc<Pod>]) -> Vec<PodDisk> {
    if pods.is_empty() {
        return Vec::new();
    }
    let layers = shared.cri.list_container_stats().await.unwrap_or_default();
    let (shared, pods) = (shared.clone(), pods.to_vec());
    let count = move || pods.iter().map(|pod| of_pod(&shared, pod, &layers)).collect();
    tokio::task::spawn_blocking(count).await.unwrap_or_default()
}

fn of_pod(shared: &Shared, pod: &Pod, layers: &[ContainerStats]) -> PodDisk {
    let mut disk = PodDisk::default();
    let logs = log_folder(&shared.around.logs, pod);
    for (_, container) in pod.roles() {
        let attempts = layers.iter().filter_map(|stats| {
            let about = stats.attributes.as_ref()?;
            let meta = about.metadata.as_ref().filter(|meta| meta.name == container.name)?;
            (about.labels.get(label::POD_UID)? == pod.uid())
                .then_some((meta.attempt, stats.writable_layer.as_ref()?))
        });
        let rootfs = attempts.max_by_key(|(attempt, _)| *attempt).map(|(_, layer)| DiskUsage {
            bytes: layer.used_bytes.unwrap_or_default().value,
            inodes: layer.inodes_used.unwrap_or_default().value,
        });
        let logs = disk_usage(&logs.join(&container.name)).unwrap_or_default();
        disk.containers.insert(container.name, ContainerDisk { rootfs: rootfs.unwrap_or_default(), logs });
    }
    let folder = shared.volumes.pod_folder(pod.uid());
    disk.mounted_files = disk_usage(&folder.join(MESSAGES_FOLDER)).unwrap_or_default();
    if let Ok(hosts) = folder.join(HOSTS_FILE).metadata() {
        disk.mounted_files.bytes += hosts.blocks() * 512;
        disk.mounted_files.inodes += 1;
    }
    let mounted = shared.volumes.mounted(pod.uid()).unwrap_or_default();
    for volume in pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten()) {
        let on_disk =
            volume.empty_dir.as_ref().is_some_and(|dir| dir.medium.as_deref().is_none_or(str::is_empty));
        if on_disk && let Ok(ready) = mounted.volume(&volume.name) {
            disk.empty_dirs.insert(volume.name.clone(), disk_usage(&ready.path).unwrap_or_default());
        }
    }
    disk
}
