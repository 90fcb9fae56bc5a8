//! NodePorts: two pods on a node cannot use the same host port.
//!
//! Upstream: `pkg/scheduler/framework/plugins/nodeports/node_ports.go`.

use std::collections::{HashMap, HashSet};

use api_machinery::steps;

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
    used.chunk_by(|a, b| a.port == b.port).any(|used| {
        let start = requested.partition_point(|requested| requested.port < used[0].port);
        let end = requested.partition_point(|requested| requested.port <= used[0].port);
        start < end && any_shared_address(&requested[start..end], used)
    })
}

/// Compares two lists that have the same port number throughout. Both can have thousands of addresses.
fn any_shared_address(requested: &[HostPort], used: &[HostPort]) -> bool {
    const WILDCARDS: [&str; 2] = ["0.0.0.0", "::"];
    steps::charge(requested.len() + used.len());
    let mut addresses: HashMap<&str, HashSet<&str>> = HashMap::new();
    for port in requested {
        addresses.entry(port.protocol.as_str()).or_default().insert(port.ip.as_str());
    }
    used.iter().any(|port| {
        let ip = port.ip.as_str();
        addresses.get(port.protocol.as_str()).is_some_and(|addresses| {
            WILDCARDS.contains(&ip)
                || addresses.contains(ip)
                || WILDCARDS.iter().any(|any| addresses.contains(any))
        })
    })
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
