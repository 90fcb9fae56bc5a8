//! Watches the node's pods, for the tunnel's destinations and for the shares of their namespaces.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;

use base_net::tasks::TaskGroup;
use k8s_openapi::api::core::v1::Pod;
use kube::api::{Api, ObjectMeta};
use node_client::watch::{ObjectEvent, ObjectKey, run_watch, track_first_list};
use node_network::shares::PodDirectory;
use parking_lot::Mutex;
use tokio_util::task::TaskTracker;

/// The parts of a pod that the dataplane needs.
#[derive(Debug, Clone)]
pub struct NodePod {
    pub uid: String,
    pub network: PodNetwork,
}

#[derive(Debug, Clone)]
pub enum PodNetwork {
    /// The machine's network, with the TCP ports that the pod declares.
    Host(Vec<i32>),
    /// The pod's addresses. A finished pod has none, because its status may show one that another pod now has.
    Own(Vec<IpAddr>),
}

/// The node's pods. Clones share them.
#[derive(Clone)]
pub struct NodePods {
    by_key: Arc<Mutex<HashMap<ObjectKey, NodePod>>>,
    pub directory: PodDirectory,
}

impl NodePods {
    /// Starts the watch, which also keeps `directory` current. `first_lists` counts it until it has listed the pods.
    pub fn watch(
        client: kube::Client,
        node: &str,
        directory: PodDirectory,
        first_lists: &TaskTracker,
        tasks: &TaskGroup,
    ) -> NodePods {
        let pods = NodePods { by_key: Arc::default(), directory };
        let updated = pods.clone();
        let on_event = track_first_list::<Pod>(first_lists, move |event| updated.apply(event));
        tasks.spawn(run_watch(vec![Api::all(client)], Some(format!("spec.nodeName={node}")), on_event));
        pods
    }

    fn apply(&self, event: ObjectEvent<'_, Pod>) {
        let mut by_key = self.by_key.lock();
        match event {
            ObjectEvent::Applied(key, pod) => drop(by_key.insert(key, NodePod::from_pod(pod))),
            ObjectEvent::Deleted(key, _) => drop(by_key.remove(&key)),
            ObjectEvent::Synced(present) => by_key.retain(|key, _| present.contains(key)),
        }
        let entries = by_key.iter().flat_map(|((namespace, _), pod)| {
            pod.addresses().iter().map(move |address| (*address, namespace.as_str().into()))
        });
        self.directory.replace(entries.collect());
    }

    pub fn on_host_network(&self) -> Vec<NodePod> {
        self.by_key
            .lock()
            .values()
            .filter(|pod| matches!(pod.network, PodNetwork::Host(_)))
            .cloned()
            .collect()
    }

    /// Returns the pod that has `address`, with only the fields that identify it in an Event.
    pub fn find(&self, address: IpAddr) -> Option<Pod> {
        let by_key = self.by_key.lock();
        let ((namespace, name), pod) = by_key.iter().find(|(_, pod)| pod.addresses().contains(&address))?;
        let metadata = ObjectMeta {
            namespace: Some(namespace.clone()),
            name: Some(name.clone()),
            uid: Some(pod.uid.clone()),
            ..ObjectMeta::default()
        };
        Some(Pod { metadata, ..Pod::default() })
    }
}

impl NodePod {
    pub fn from_pod(pod: &Pod) -> NodePod {
        let network = match &pod.spec {
            Some(spec) if spec.host_network == Some(true) => {
                let containers = spec.containers.iter().chain(spec.init_containers.iter().flatten());
                let ports = containers.flat_map(|container| container.ports.iter().flatten());
                let tcp_ports = ports.filter(|port| matches!(port.protocol.as_deref(), None | Some("TCP")));
                PodNetwork::Host(tcp_ports.map(|port| port.container_port).collect())
            }
            _ => PodNetwork::Own(addresses_of(pod)),
        };
        NodePod { uid: pod.metadata.uid.clone().unwrap_or_default(), network }
    }

    fn addresses(&self) -> &[IpAddr] {
        match &self.network {
            PodNetwork::Host(_) => &[],
            PodNetwork::Own(addresses) => addresses,
        }
    }

    pub fn declares_host_port(&self, port: u16) -> bool {
        matches!(&self.network, PodNetwork::Host(ports) if ports.contains(&port.into()))
    }
}

/// Returns false for the addresses that a forged status could use to reach the machine itself or a cloud's metadata
/// service.
pub fn is_plausible_pod_address(address: &IpAddr) -> bool {
    let is_link_local = match address {
        IpAddr::V4(address) => address.is_link_local(),
        IpAddr::V6(address) => address.is_unicast_link_local() || address.to_ipv4_mapped().is_some(),
    };
    !is_link_local && !address.is_loopback() && !address.is_unspecified()
}

/// Returns a pod's plausible addresses.
fn addresses_of(pod: &Pod) -> Vec<IpAddr> {
    let running =
        pod.status.iter().filter(|status| !matches!(status.phase.as_deref(), Some("Succeeded" | "Failed")));
    let entries = running.flat_map(|status| status.pod_ips.iter().flatten());
    entries.filter_map(|entry| entry.ip.parse::<IpAddr>().ok()).filter(is_plausible_pod_address).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_plausible_addresses_of_unfinished_pods_count() {
        let ips =
            ["192.168.3.4", "fd00::4", "127.0.0.1", "0.0.0.0", "169.254.169.254", "::ffff:127.0.0.1", "x"];
        for (phase, expected) in [("Pending", &ips[..2]), ("Running", &ips[..2]), ("Succeeded", &[])] {
            let pod = json!({"status": {"phase": phase, "podIPs": ips.map(|ip| json!({"ip": ip}))}});
            let actual = addresses_of(&serde_json::from_value(pod).unwrap());
            assert_eq!(actual.iter().map(IpAddr::to_string).collect::<Vec<_>>(), expected, "{phase}");
        }
    }
}
