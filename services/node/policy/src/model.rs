//! What a node knows of its cluster, as far as policies ask for it.

use std::collections::{BTreeMap, HashSet};
use std::net::{IpAddr, SocketAddr};

use k8s_openapi::api::core::v1::{ContainerPort, Pod};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::NetworkPolicySpec;
use node_network::Subnet;
use serde::Deserialize;

use crate::admin::{Machine, Tier};

/// On EndpointSlices of kube-system that the control plane writes for policies: an [`Identity`] as JSON.
const IDENTITY: &str = "network-policy.roadstead.dev/identity";

/// Sandboxes remembered; several times what a node runs. For older ones the API has long had the addresses.
const SANDBOXES_MAX: usize = 1024;

/// Namespace (empty for none) and name.
pub type Key = (String, String);
/// Of a pod or a namespace.
pub type Labels = BTreeMap<String, String>;

/// All that the rules follow from.
#[derive(Debug, Default)]
pub struct Cluster {
    /// This node's; empty until known.
    pub pod_cidrs: Vec<Subnet>,
    pub policies: Listing<NetworkPolicySpec>,
    /// AdminNetworkPolicies, which come before `policies`.
    pub admin: Tier,
    /// The BaselineAdminNetworkPolicy, for pods that `policies` do not isolate.
    pub baseline: Tier,
    /// Needed only while either of those has a policy.
    pub nodes: Listing<Machine>,
    /// The ranges of all nodes' pods.
    pub cluster_cidrs: Vec<Subnet>,
    pub namespaces: Listing<Labels>,
    /// This node's pods as the API has them.
    pub pods: Listing<LocalPod>,
    /// The pods of all nodes.
    pub groups: Listing<Group>,
    /// This node's pods as the kubelet has connected them, oldest first. It knows before the API does.
    pub sandboxes: Vec<LocalPod>,
    pub stand_ins: Vec<StandIn>,
}

/// The objects of one watch.
#[derive(Debug)]
pub struct Listing<T> {
    pub(crate) items: BTreeMap<Key, T>,
    pub(crate) complete: bool,
}

/// What a policy can tell of a pod.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
pub struct Identity {
    pub namespace: String,
    pub labels: Labels,
    /// Those with a name.
    pub ports: Vec<ContainerPort>,
}

/// Pods that no policy can tell apart.
#[derive(Debug, Clone, PartialEq)]
pub struct Group {
    pub identity: Identity,
    pub addresses: Vec<IpAddr>,
}

/// A pod of this node.
#[derive(Debug, Clone, PartialEq)]
pub struct LocalPod {
    pub key: Key,
    pub uid: String,
    pub identity: Identity,
    pub addresses: Vec<IpAddr>,
}

/// A listener of the node that stands for something that is elsewhere in other clusters. Pods may always reach
/// their node; this they may reach if their policies let them reach what it stands for.
#[derive(Debug, Clone, PartialEq)]
pub struct StandIn {
    pub listener: SocketAddr,
    /// `TCP` or `UDP`
    pub protocol: &'static str,
    /// Where policies expect it; any of them will do.
    pub known_at: Vec<SocketAddr>,
    /// The pod that policies expect it to be, if any.
    pub identity: Option<Identity>,
}

impl Cluster {
    /// Of any kind. Without, nobody needs to watch pods and namespaces.
    pub fn has_policies(&self) -> bool {
        !self.policies.is_empty() || self.has_admin_policies()
    }

    /// Of the administrator's two kinds.
    pub fn has_admin_policies(&self) -> bool {
        !self.admin.policies.is_empty() || !self.baseline.policies.is_empty()
    }

    pub(crate) fn has_namespace(&self, name: &str) -> bool {
        self.namespaces.items.contains_key(&(String::new(), name.to_owned()))
    }

    pub(crate) fn add_sandbox(&mut self, pod: LocalPod) {
        self.sandboxes
            .retain(|old| old.uid != pod.uid && !old.addresses.iter().any(|one| pod.addresses.contains(one)));
        if self.sandboxes.len() == SANDBOXES_MAX {
            self.sandboxes.remove(0);
        }
        self.sandboxes.push(pod);
    }

    /// Who has which address of this node. The kubelet has the last word on addresses, the API on labels; an
    /// address that the API gives to two pods is neither's.
    pub(crate) fn local_addresses(&self) -> BTreeMap<IpAddr, &Identity> {
        let mut claims = BTreeMap::new();
        for pod in self.pods.items.values() {
            for address in &pod.addresses {
                claims.entry(*address).and_modify(|claim| *claim = None).or_insert(Some(&pod.identity));
            }
        }
        for sandbox in &self.sandboxes {
            let pod =
                self.pods.items.get(&sandbox.key).filter(|pod| pod.uid == sandbox.uid).unwrap_or(sandbox);
            claims.extend(sandbox.addresses.iter().map(|address| (*address, Some(&pod.identity))));
        }
        claims.into_iter().filter_map(|(address, claim)| Some((address, claim?))).collect()
    }
}

impl<T> Default for Listing<T> {
    fn default() -> Listing<T> {
        Listing { items: BTreeMap::new(), complete: false }
    }
}

impl<T: PartialEq> Listing<T> {
    /// Whether none is known.
    pub fn is_empty(&self) -> bool {
        self.items.is_empty()
    }

    /// What `key` is now, or that it is gone. True if that is news.
    pub fn set(&mut self, key: Key, item: Option<T>) -> bool {
        let changed = self.items.get(&key) != item.as_ref();
        match item {
            Some(item) => self.items.insert(key, item),
            None => self.items.remove(&key),
        };
        changed
    }

    /// All have been told; those not in `present` are gone.
    pub fn complete(&mut self, present: &HashSet<Key>) {
        self.items.retain(|key, _| present.contains(key));
        self.complete = true;
    }
}

impl Group {
    /// `None` for all but the control plane's slices: whoever may write in another namespace must not speak for pods.
    pub fn of(slice: &EndpointSlice) -> Option<Group> {
        let meta = Some(&slice.metadata).filter(|meta| meta.namespace.as_deref() == Some("kube-system"))?;
        let identity = serde_json::from_str(meta.annotations.as_ref()?.get(IDENTITY)?).ok()?;
        let addresses =
            slice.endpoints.iter().flatten().filter_map(|one| one.addresses.first()?.parse().ok());
        Some(Group { identity, addresses: addresses.collect() })
    }
}

impl LocalPod {
    /// `None` for a pod without a network of its own, and for one that has ended and given its addresses back.
    pub fn of(pod: &Pod) -> Option<LocalPod> {
        let spec = pod.spec.as_ref().filter(|spec| spec.host_network != Some(true))?;
        let status = pod.status.as_ref();
        if matches!(status.and_then(|status| status.phase.as_deref()), Some("Succeeded" | "Failed")) {
            return None;
        }
        let sidecars = spec
            .init_containers
            .iter()
            .flatten()
            .filter(|one| one.restart_policy.as_deref() == Some("Always"));
        let ports = spec.containers.iter().chain(sidecars).flat_map(|one| one.ports.iter().flatten());
        let addresses = status.and_then(|status| status.pod_ips.as_ref()).into_iter().flatten();
        let namespace = pod.metadata.namespace.clone()?;
        Some(LocalPod {
            key: (namespace.clone(), pod.metadata.name.clone()?),
            uid: pod.metadata.uid.clone()?,
            identity: Identity {
                namespace,
                labels: pod.metadata.labels.clone().unwrap_or_default(),
                ports: ports.filter(|port| port.name.is_some()).cloned().collect(),
            },
            addresses: addresses.filter_map(|one| one.ip.parse().ok()).collect(),
        })
    }
}

impl Identity {
    /// The numbers of the ports of this name and protocol.
    pub(crate) fn ports_named(&self, name: &str, protocol: &str) -> Vec<u16> {
        let named = self.ports.iter().filter(|port| port.name.as_deref() == Some(name));
        let fitting = named.filter(|port| port.protocol.as_deref().unwrap_or("TCP") == protocol);
        fitting.filter_map(|port| port.container_port.try_into().ok()).collect()
    }
}
