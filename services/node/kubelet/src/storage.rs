//! What persistent volumes need while no pod starts or ends: deletion of local-path data, and upkeep of CSI volumes.

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Node, Pod, Volume};
use kube::Api;
use kube::api::{Patch, PatchParams};
use node_volumes::{Bound, CsiSource};
use serde_json::json;

use crate::events::Kind;
use crate::pod::PodExt;
use crate::pods::Pods;
use crate::shared::Shared;

/// Before a volume's name, an annotation of the Node: the provisioner writes `delete`, the node its answer.
/// Data goes on this word alone, never because a PersistentVolume seems to be missing.
const DELETION: &str = "local-path.roadstead.dev/";

/// While a deletion waits for a pod or for the API server.
const DELETE_AGAIN_AFTER: Duration = Duration::from_secs(2);

/// Housekeeping intervals between two looks at CSI volumes; each costs three reads per volume.
const CSI_EVERY: u32 = 6;

/// Deletes what the built-in provisioner asks this node to, for ever.
pub async fn delete_local_paths(shared: Arc<Shared>) {
    let mut node = shared.cluster.node();
    loop {
        let asked = node.borrow_and_update().as_deref().map(deletions).unwrap_or_default();
        let mut answered = true;
        for name in asked {
            answered &= delete(&shared, name).await;
        }
        if !answered {
            tokio::time::sleep(DELETE_AGAIN_AFTER).await;
        } else if node.changed().await.is_err() {
            return;
        }
    }
}

fn deletions(node: &Node) -> Vec<String> {
    let asked = node.metadata.annotations.iter().flatten().filter(|(_, value)| *value == "delete");
    asked.filter_map(|(key, _)| Some(key.strip_prefix(DELETION)?.to_owned())).collect()
}

/// False: try again.
async fn delete(shared: &Shared, name: String) -> bool {
    // `~1` is a slash in a JSON pointer.
    let path = format!("/metadata/annotations/{}{name}", DELETION.replace('/', "~1"));
    let volumes = shared.volumes.clone();
    let answer = match tokio::task::spawn_blocking(move || volumes.delete_local_path(&name)).await {
        Ok(Ok(true)) => "deleted".to_owned(),
        Ok(Err(error)) => format!("failed: {error}"),
        Ok(Ok(false)) | Err(_) => return false,
    };
    // Only while it is still asked for: a second answer would stay on the Node for ever.
    let steps = json!([{ "op": "test", "path": path, "value": "delete" }, { "op": "replace", "path": path, "value": answer }]);
    let Ok(patch) = serde_json::from_value(steps).map(Patch::<()>::Json) else { return false };
    let nodes = Api::<Node>::all(shared.config.client.clone());
    nodes.patch(&shared.config.node_name, &PatchParams::default(), &patch).await.is_ok()
}

/// Grows and republishes CSI volumes, for ever. Beside the pods' workers, which a slow driver must not hold up.
pub async fn maintain_csi_volumes(shared: Arc<Shared>, pods: Pods) {
    loop {
        tokio::time::sleep(shared.config.machine.interval() * CSI_EVERY).await;
        for (pod, _) in pods.all() {
            let Some(mounted) = shared.volumes.mounted(pod.uid()) else { continue };
            for volume in pod.spec().and_then(|spec| spec.volumes.as_deref()).unwrap_or_default() {
                if mounted.volume(&volume.name).is_ok_and(|ready| ready.csi) {
                    maintain(&shared, &pod, volume).await;
                }
            }
        }
    }
}

async fn maintain(shared: &Shared, pod: &Pod, volume: &Volume) {
    let name = &volume.name;
    let bound = Bound::read(pod, volume, &*shared.cluster).await;
    let source = match (&bound, &volume.csi) {
        (Ok(Some(bound)), _) => CsiSource::Claim(bound),
        (_, Some(source)) => CsiSource::Inline { name, source },
        // The volume works as it is while its claim cannot be read.
        _ => return,
    };
    match shared.csi.maintain(pod, source).await {
        Ok(false) => {}
        Ok(true) => {
            let message = format!("MountVolume.NodeExpandVolume succeeded for volume {name:?}");
            shared.events.pod(pod, None, Kind::Normal, "FileSystemResizeSuccessful", message);
        }
        Err(error) => {
            let message = format!("MountVolume.SetUp failed for volume {name:?} : {error}");
            shared.events.pod(pod, None, Kind::Warning, "FailedMount", message);
        }
    }
}
