//! Background tasks for persistent volumes: deleting local-path data, expanding volumes and republishing CSI
//! volumes.

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Node, PersistentVolumeClaim, Pod, Volume};
use kube::Api;
use kube::api::{Patch, PatchParams};
use node_volumes::{BoundClaim, CsiSource, ReadyVolume, VolumeKind};
use serde_json::json;

use crate::context::KubeletContext;
use crate::events::EventType;
use crate::pod::PodExt;
use crate::pods::PodManager;

/// Prefix of a Node annotation that ends with a volume's name. The provisioner sets it to `delete`, and the
/// node replaces that with the result. Data is deleted only on this request, never because a PersistentVolume
/// seems to be missing.
const DELETION_ANNOTATION_PREFIX: &str = "local-path.roadstead.dev/";

/// Retry delay while a deletion waits for a pod or for the API server.
const DELETE_RETRY_DELAY: Duration = Duration::from_secs(2);

/// Number of housekeeping intervals between checks of CSI and local volumes. Each check costs three API reads per
/// volume.
const INTERVALS_PER_CSI_CHECK: u32 = 6;

/// Deletes the volumes that the built-in provisioner requests this node to delete. Runs until the kubelet
/// stops.
pub async fn delete_local_paths(kubelet: Arc<KubeletContext>) {
    let mut node = kubelet.cluster.node();
    loop {
        let requested = node.borrow_and_update().as_deref().map(requested_deletions).unwrap_or_default();
        let mut all_done = true;
        for name in requested {
            all_done &= delete(&kubelet, name).await;
        }
        if !all_done {
            tokio::time::sleep(DELETE_RETRY_DELAY).await;
        } else if node.changed().await.is_err() {
            return;
        }
    }
}

fn requested_deletions(node: &Node) -> Vec<String> {
    let requested = node.metadata.annotations.iter().flatten().filter(|(_, value)| *value == "delete");
    requested.filter_map(|(key, _)| Some(key.strip_prefix(DELETION_ANNOTATION_PREFIX)?.to_owned())).collect()
}

/// Deletes one volume and records the result on the Node. Returns false if it must be retried.
async fn delete(kubelet: &KubeletContext, name: String) -> bool {
    // `~1` is a slash in a JSON pointer.
    let path = format!("/metadata/annotations/{}{name}", DELETION_ANNOTATION_PREFIX.replace('/', "~1"));
    let volumes = kubelet.volumes.clone();
    let result = match tokio::task::spawn_blocking(move || volumes.delete_local_path(&name)).await {
        Ok(Ok(true)) => "deleted".to_owned(),
        Ok(Err(error)) => format!("failed: {error}"),
        Ok(Ok(false)) | Err(_) => return false,
    };
    // Write the result only while the request is still present. A second result would stay on the Node
    // forever.
    let steps = json!([{ "op": "test", "path": path, "value": "delete" }, { "op": "replace", "path": path, "value": result }]);
    let Ok(patch) = serde_json::from_value(steps).map(Patch::<()>::Json) else { return false };
    let nodes = Api::<Node>::all(kubelet.config.client.clone());
    nodes.patch(&kubelet.config.node_name, &PatchParams::default(), &patch).await.is_ok()
}

/// Periodically expands CSI and local volumes, and republishes CSI volumes. This is separate from the pod
/// workers, so that a slow driver does not block them.
pub async fn maintain_volumes(kubelet: Arc<KubeletContext>, pods: PodManager) {
    loop {
        tokio::time::sleep(kubelet.config.machine.interval() * INTERVALS_PER_CSI_CHECK).await;
        for (pod, snapshot) in pods.all() {
            let mounted = kubelet.volumes.mounted(pod.uid());
            // A restarted kubelet does not set up the volumes of a terminating pod, but drivers still need its tokens.
            let is_adopted = mounted.is_none() && snapshot.observed.running().next().is_some();
            for volume in pod.spec().and_then(|spec| spec.volumes.as_deref()).unwrap_or_default() {
                let ready = mounted.as_ref().and_then(|mounted| mounted.volume(&volume.name).ok());
                let is_maintained = ready.map_or(is_adopted, |ready| {
                    matches!(ready.kind, VolumeKind::Csi | VolumeKind::Local | VolumeKind::LocalDevice(_))
                });
                if is_maintained {
                    maintain(&kubelet, &pod, volume, ready).await;
                }
            }
        }
    }
}

async fn maintain(kubelet: &KubeletContext, pod: &Pod, volume: &Volume, ready: Option<&ReadyVolume>) {
    let name = &volume.name;
    let bound = BoundClaim::read(pod, volume, &*kubelet.cluster).await;
    let source = match (&bound, &volume.csi) {
        (Ok(Some(bound)), _) => CsiSource::Claim(bound),
        (_, Some(source)) => CsiSource::Inline { name, source },
        // The volume keeps working while its claim cannot be read.
        _ => return,
    };
    let is_csi = |bound: &BoundClaim| bound.volume.spec.as_ref().is_some_and(|spec| spec.csi.is_some());
    let expanded = match source {
        CsiSource::Claim(bound) if !is_csi(bound) => {
            let Some(ready) = ready else { return };
            expand_local(kubelet, bound, ready).await
        }
        _ => kubelet.csi.maintain(pod, source).await.map_err(|error| error.to_string()),
    };
    match expanded {
        Ok(false) => {}
        Ok(true) => {
            let message = format!("MountVolume.NodeExpandVolume succeeded for volume {name:?}");
            kubelet.events.pod(pod, None, EventType::Normal, "FileSystemResizeSuccessful", message);
        }
        Err(error) => {
            let message = format!("MountVolume.SetUp failed for volume {name:?} : {error}");
            kubelet.events.pod(pod, None, EventType::Warning, "FailedMount", message);
        }
    }
}

/// Finishes a pending resize of a `local` volume, whose device and PersistentVolume an administrator has
/// expanded. Returns true if there was one.
async fn expand_local(
    kubelet: &KubeletContext,
    bound: &BoundClaim,
    ready: &ReadyVolume,
) -> Result<bool, String> {
    let Some(size) = bound.pending_size().filter(|_| !ready.read_only) else { return Ok(false) };
    let expanded = ready.expand_local().await.map_err(|error| error.to_string());
    let patch = match &expanded {
        Ok(()) => bound.expanded_patch(size),
        Err(message) => bound.expansion_failed_patch(message, false),
    };
    let meta = &bound.claim.metadata;
    let namespace = meta.namespace.as_deref().unwrap_or_default();
    let name = meta.name.as_deref().unwrap_or_default();
    let claims = Api::<PersistentVolumeClaim>::namespaced(kubelet.config.client.clone(), namespace);
    let patched = claims.patch_status(name, &PatchParams::default(), &Patch::Merge(patch)).await;
    expanded?;
    patched.map(|_| true).map_err(|error| error.to_string())
}
