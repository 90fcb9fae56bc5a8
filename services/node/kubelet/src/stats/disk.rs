//! Measures pods' local ephemeral storage: writable layers, logs, disk-backed emptyDirs, and files that the
//! kubelet mounts.
//!
//! This walks all files, which is expensive, so it is done only for pods whose usage is needed. The runtime's
//! sizes of writable layers are not used, because they are up to ten seconds old.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::Arc;

use futures::future::join_all;
use k8s_openapi::api::core::v1::Pod;
use node_volumes::{DiskUsage, disk_usage};

use super::deleted_files::{self, DeletedFiles};
use crate::context::KubeletContext;
use crate::pod::PodExt;
use crate::pods::PodManager;
use crate::translate::container::{HOSTS_FILE, MESSAGES_DIR};
use crate::translate::sandbox::log_dir;

/// The directory of a pod's emptyDirs, relative to the pod's directory. It is the same in upstream.
const EMPTY_DIRS: &str = "volumes/kubernetes.io~empty-dir";

/// Disk usage of a pod, by container and volume name.
#[derive(Debug, Clone, Default)]
pub struct PodDisk {
    pub containers: BTreeMap<String, ContainerDisk>,
    pub empty_dirs: BTreeMap<String, DiskUsage>,
    /// `/etc/hosts` and termination messages, which containers can grow without limit.
    pub mounted_files: DiskUsage,
    /// Files that are deleted but still open. Only [`measure_with_deleted_files`] finds them.
    pub deleted: DeletedFiles,
    /// True if writable layers are missing, because the runtime has not said where they are.
    pub is_partial: bool,
}

#[derive(Debug, Clone, Copy, Default)]
pub struct ContainerDisk {
    pub rootfs: DiskUsage,
    pub logs: DiskUsage,
}

impl PodDisk {
    pub fn total(&self) -> DiskUsage {
        sum([self.on_node_fs(), self.on_image_fs()].into_iter())
    }

    /// Returns the usage in the kubelet's directory.
    pub fn on_node_fs(&self) -> DiskUsage {
        let logs = self.containers.values().map(|usage| usage.logs);
        sum(logs
            .chain(self.empty_dirs.values().copied())
            .chain([self.mounted_files, self.deleted.on_node_fs]))
    }

    /// Returns the usage in the runtime's directory.
    pub fn on_image_fs(&self) -> DiskUsage {
        sum(self.containers.values().map(|usage| usage.rootfs).chain([self.deleted.on_image_fs]))
    }
}

fn sum(parts: impl Iterator<Item = DiskUsage>) -> DiskUsage {
    parts.fold(DiskUsage::default(), |sum, usage| DiskUsage {
        bytes: sum.bytes + usage.bytes,
        inodes: sum.inodes + usage.inodes,
    })
}

/// The directories of the writable layers of a pod's newest containers, by container name.
type WritableLayers = BTreeMap<String, PathBuf>;

/// Returns the usage of each of `selected`, in order. Anything that cannot be measured counts as zero.
pub async fn measure(
    kubelet: &Arc<KubeletContext>,
    pods: &PodManager,
    selected: &[Arc<Pod>],
) -> Vec<PodDisk> {
    if selected.is_empty() {
        return Vec::new();
    }
    let lookups: Vec<_> = selected.iter().map(|pod| find_layers(kubelet, pods, pod)).collect();
    let layers = join_all(lookups).await;

    let kubelet = kubelet.clone();
    let selected = selected.to_vec();
    let count =
        move || selected.iter().zip(layers).map(|(pod, layers)| measure_pod(&kubelet, pod, layers)).collect();
    tokio::task::spawn_blocking(count).await.unwrap_or_default()
}

/// Like [`measure`], with the deleted files that the pods keep open.
///
/// Those may be on a persistent volume that shares the node's disk. They therefore count when the disk is low, but not
/// toward a pod's own limits.
pub async fn measure_with_deleted_files(
    kubelet: &Arc<KubeletContext>,
    pods: &PodManager,
    selected: &[Arc<Pod>],
) -> Vec<PodDisk> {
    let mut disks = measure(kubelet, pods, selected).await;
    for (pod, disk) in selected.iter().zip(&mut disks) {
        let cgroup = kubelet.cgroups.pod_path(pod);
        let namespace_size = selected.iter().filter(|other| other.namespace() == pod.namespace()).count();
        let max_references = deleted_files::MAX_REFERENCES / namespace_size;

        let kubelet = kubelet.clone();
        let find = move || {
            deleted_files::measure(
                &kubelet.cgroups.processes(&cgroup),
                &kubelet.config.root_dir,
                max_references,
            )
        };
        disk.deleted = tokio::task::spawn_blocking(find).await.unwrap_or_default();
    }
    disks
}

/// Returns `None` if the runtime does not respond, or if a restarted kubelet has not observed the pod yet.
async fn find_layers(kubelet: &KubeletContext, pods: &PodManager, pod: &Pod) -> Option<WritableLayers> {
    let snapshot = pods.snapshot(pod.uid());
    if pod.is_acknowledged() && snapshot.status.phase.is_none() {
        return None;
    }

    let mut layers = WritableLayers::new();
    for (_, container) in pod.all_containers() {
        let Some(latest) = snapshot.observed.latest(&container.name) else { continue };
        let layer = kubelet.cri.writable_layer(&kubelet.runtime_features.snapshotter, &latest.id).await;
        layers.extend(layer.ok()?.map(|dir| (container.name.clone(), dir)));
    }
    Some(layers)
}

fn measure_pod(kubelet: &KubeletContext, pod: &Pod, layers: Option<WritableLayers>) -> PodDisk {
    let mut disk = PodDisk { is_partial: layers.is_none(), ..PodDisk::default() };
    let layers = layers.unwrap_or_default();
    let logs = log_dir(&kubelet.sandbox_settings.logs, pod);
    for (_, container) in pod.all_containers() {
        let rootfs = layers.get(&container.name).and_then(|dir| disk_usage(dir).ok());
        let logs = disk_usage(&logs.join(&container.name)).unwrap_or_default();
        disk.containers
            .insert(container.name.clone(), ContainerDisk { rootfs: rootfs.unwrap_or_default(), logs });
    }

    let pod_dir = kubelet.volumes.pod_dir(pod.uid());
    disk.mounted_files = disk_usage(&pod_dir.join(MESSAGES_DIR)).unwrap_or_default();
    if let Ok(hosts) = pod_dir.join(HOSTS_FILE).metadata() {
        disk.mounted_files.bytes += hosts.blocks() * 512;
        disk.mounted_files.inodes += 1;
    }

    for volume in pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten()) {
        let on_disk =
            volume.empty_dir.as_ref().is_some_and(|dir| dir.medium.as_deref().is_none_or(str::is_empty));
        // A restarted kubelet does not set up the volumes of a terminating pod again, so go by the path.
        if on_disk && let Ok(usage) = disk_usage(&pod_dir.join(EMPTY_DIRS).join(&volume.name)) {
            disk.empty_dirs.insert(volume.name.clone(), usage);
        }
    }
    disk
}
