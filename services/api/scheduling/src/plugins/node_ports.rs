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
fn any_conflict(requested: &[HostPort], taken: &[HostPort]) -> bool {
    taken.iter().any(|taken| {
        let same = &requested[requested.partition_point(|requested| requested.port < taken.port)..];
        same.iter()
            .take_while(|requested| requested.port == taken.port)
            .any(|requested| conflicts(requested, taken))
    })
}

fn conflicts(a: &HostPort, b: &HostPort) -> bool {
    let everywhere = |port: &HostPort| matches!(port.ip.as_str(), "0.0.0.0" | "::");
    a.port == b.port && a.protocol == b.protocol && (a.ip == b.ip || everywhere(a) || everywhere(b))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::testing::{node, pod};
    use crate::plugins::testing::rejection_text;
    use serde_json::{Value, json};

    #[test]
    fn rejects_conflicting_host_ports() {
        let with = |port: &Value| pod("p", json!({"containers": [{"name": "c", "ports": [port]}]}));
        let taken = json!({"containerPort": 80, "hostPort": 80, "hostIP": "10.0.0.1"});
        for (port, expected) in [
            (json!({"containerPort": 80, "hostPort": 80}), false),
            (json!({"containerPort": 80, "hostPort": 80, "hostIP": "10.0.0.1"}), false),
            (json!({"containerPort": 80, "hostPort": 80, "hostIP": "10.0.0.2"}), true),
            (json!({"containerPort": 80, "hostPort": 80, "protocol": "UDP"}), true),
            (json!({"containerPort": 80, "hostPort": 81}), true),
            (json!({"containerPort": 80}), true),
        ] {
            let mut node = node("n", json!({}));
            node.add(with(&taken).into());
            assert_eq!(rejection_text(&with(&port), &node).is_empty(), expected, "{port}");
            let helped = queueing_hint(&with(&port), &ClusterEvent::PodDeleted(&with(&taken)));
            assert_eq!(helped, !expected, "{port} when the other leaves");
        }
    }
}
