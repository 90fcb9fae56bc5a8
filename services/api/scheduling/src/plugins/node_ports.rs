//! NodePorts: two pods on a node cannot use the same host port.
//!
//! Upstream: `pkg/scheduler/framework/plugins/nodeports/node_ports.go`.

use crate::change::ClusterEvent;
use crate::model::{HostPort, NodeInfo, PodInfo};
use crate::plugins::{FilterRejection, FilterResult, PluginContext};

pub(crate) fn filter(context: &PluginContext<'_>, node: &NodeInfo) -> FilterResult {
    let requested = &context.pod.requirements.ports;
    if requested.is_empty() || !node.pods.iter().any(|pod| any_conflict(requested, &pod.requirements.ports)) {
        return Ok(());
    }
    Err(FilterRejection::unschedulable("node(s) didn't have free ports for the requested pod ports"))
}

pub(crate) fn queueing_hint(pod: &PodInfo, change: &ClusterEvent<'_>) -> bool {
    match change {
        ClusterEvent::NodeAdded(_) => true,
        ClusterEvent::PodDeleted(removed) => {
            any_conflict(&pod.requirements.ports, &removed.requirements.ports)
        }
        _ => false,
    }
}

/// Both slices must be sorted by port number. Uses binary search, because a pod can have ten thousand ports.
fn any_conflict(requested: &[HostPort], used: &[HostPort]) -> bool {
    used.iter().any(|used| {
        let candidates = &requested[requested.partition_point(|requested| requested.port < used.port)..];
        candidates
            .iter()
            .take_while(|requested| requested.port == used.port)
            .any(|requested| conflicts(requested, used))
    })
}

fn conflicts(a: &HostPort, b: &HostPort) -> bool {
    let is_wildcard = |port: &HostPort| matches!(port.ip.as_str(), "0.0.0.0" | "::");
    a.port == b.port && a.protocol == b.protocol && (a.ip == b.ip || is_wildcard(a) || is_wildcard(b))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::testing::{node, pod};
    use crate::plugins::testing::rejection_text;
    use serde_json::{Value, json};

    #[test]
    fn rejects_conflicting_host_ports() {
        let pod_with_port = |port: &Value| pod("p", json!({"containers": [{"name": "c", "ports": [port]}]}));
        let used_port = json!({"containerPort": 80, "hostPort": 80, "hostIP": "10.0.0.1"});
        for (port, expected) in [
            (json!({"containerPort": 80, "hostPort": 80}), false),
            (json!({"containerPort": 80, "hostPort": 80, "hostIP": "10.0.0.1"}), false),
            (json!({"containerPort": 80, "hostPort": 80, "hostIP": "10.0.0.2"}), true),
            (json!({"containerPort": 80, "hostPort": 80, "protocol": "UDP"}), true),
            (json!({"containerPort": 80, "hostPort": 81}), true),
            (json!({"containerPort": 80}), true),
        ] {
            let mut node = node("n", json!({}));
            node.add(pod_with_port(&used_port).into());
            assert_eq!(rejection_text(&pod_with_port(&port), &node).is_empty(), expected, "{port}");
            let requeues =
                queueing_hint(&pod_with_port(&port), &ClusterEvent::PodDeleted(&pod_with_port(&used_port)));
            assert_eq!(requeues, !expected, "{port} when the other leaves");
        }
    }
}
