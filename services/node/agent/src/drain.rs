//! A node empties itself, with no more rights than a kubelet has: it cordons its own Node and evicts its own
//! pods, so PodDisruptionBudgets hold. The rules are those of `kubectl drain --ignore-daemonsets
//! --delete-emptydir-data`: <https://kubernetes.io/docs/tasks/administer-cluster/safely-drain-node/>.

use std::time::Duration;

use k8s_openapi::api::core::v1::{Node, Pod};
use kube::ResourceExt;
use kube::api::{Api, EvictParams, ListParams};
use tokio::time::Instant;

use crate::config::AgentError;

/// Between two rounds: a budget opens when a pod elsewhere turns Ready, which nobody tells a node.
const PAUSE: Duration = Duration::from_secs(1);

/// What a drain does about one pod.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Step {
    /// It belongs to the machine or has ended.
    Ignore,
    Evict,
    /// It is ending.
    Await,
    /// Nobody would make it again elsewhere.
    Refuse,
}

/// Returns once no pod is left that could run elsewhere. The node's kubelet must be running.
pub async fn drain(client: &kube::Client, node: &str, patience: Duration) -> Result<(), AgentError> {
    let failed = |what| move |cause| AgentError::Api { what, cause };
    let (pods, nodes) = (Api::<Pod>::all(client.clone()), Api::<Node>::all(client.clone()));
    let here = ListParams::default().fields(&format!("spec.nodeName={node}"));
    let began = Instant::now();
    let mut cordoned = false;
    loop {
        let listed = pods.list(&here).await;
        let listed = listed.map_err(failed("listing this node's pods (--no-drain skips this)"))?;
        if let Some(bare) = listed.iter().find(|pod| step(pod) == Step::Refuse) {
            return Err(AgentError::BarePod { pod: full_name(bare) });
        }
        if !cordoned {
            match nodes.cordon(node).await {
                Err(kube::Error::Api(status)) if status.code == 404 => {}
                other => drop(other.map_err(failed("cordoning this node"))?),
            }
            cordoned = true;
            continue; // a pod may have come since the list
        }
        let mut staying = None;
        for pod in &listed {
            let why = match step(pod) {
                Step::Ignore | Step::Refuse => continue,
                Step::Evict => evict(client, pod).await.err(),
                Step::Await => None,
            };
            if why.is_some() || staying.is_none() {
                staying = Some((full_name(pod), why.unwrap_or_else(|| "it is still terminating".to_owned())));
            }
        }
        match staying {
            None => return Ok(()),
            Some((pod, why)) if began.elapsed() >= patience => {
                return Err(AgentError::NotDrained { pod, why });
            }
            Some(_) => tokio::time::sleep(PAUSE).await,
        }
    }
}

async fn evict(client: &kube::Client, pod: &Pod) -> Result<(), String> {
    let pods = Api::<Pod>::namespaced(client.clone(), &pod.namespace().unwrap_or_default());
    match pods.evict(&pod.name_any(), &EvictParams::default()).await {
        Ok(_) => Ok(()),
        Err(kube::Error::Api(status)) => Err(status.message.trim_end_matches('.').to_owned()),
        Err(error) => Err(error.to_string()),
    }
}

fn step(pod: &Pod) -> Step {
    let phase = pod.status.as_ref().and_then(|status| status.phase.as_deref());
    let controller = pod.owner_references().iter().find(|owner| owner.controller == Some(true));
    match controller.map(|owner| owner.kind.as_str()) {
        // A mirror pod's controller is its Node.
        Some("DaemonSet" | "Node") => Step::Ignore,
        _ if pod.metadata.deletion_timestamp.is_some() => Step::Await,
        _ if matches!(phase, Some("Succeeded" | "Failed")) => Step::Ignore,
        Some(_) => Step::Evict,
        None => Step::Refuse,
    }
}

fn full_name(pod: &Pod) -> String {
    format!("{}/{}", pod.namespace().unwrap_or_default(), pod.name_any())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_what_comes_back_elsewhere_is_evicted() {
        for (controller, phase, deleted, expected) in [
            ("ReplicaSet", "Running", false, Step::Evict),
            ("StatefulSet", "Pending", false, Step::Evict),
            ("ReplicaSet", "Running", true, Step::Await),
            // Its volumes may still be mounted.
            ("StatefulSet", "Failed", true, Step::Await),
            ("Job", "Succeeded", false, Step::Ignore),
            ("DaemonSet", "Running", false, Step::Ignore),
            ("Node", "Running", false, Step::Ignore),
            ("", "Running", false, Step::Refuse),
            ("", "Running", true, Step::Await),
            ("", "Failed", false, Step::Ignore),
        ] {
            let metadata = json!({
                "ownerReferences": [{"kind": controller, "controller": !controller.is_empty()}],
                "deletionTimestamp": deleted.then_some("2026-01-01T00:00:00Z"),
            });
            let pod = serde_json::from_value(json!({"metadata": metadata, "status": {"phase": phase}}));
            assert_eq!(step(&pod.unwrap()), expected, "{controller} {phase} {deleted}");
        }
    }
}
