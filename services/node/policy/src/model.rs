//! The cluster state that a node needs to enforce policies.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::LazyLock;

use api_helpers::{PodView, links};
use k8s_openapi::api::core::v1::{ContainerPort, Pod};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::NetworkPolicySpec;
use node_network::Subnet;
use serde::Deserialize;

use crate::PolicyMemory;
use crate::admin::{NodeInfo, PolicyTier};

/// Annotation on the EndpointSlices in `kube-system` that the control plane writes for policies. Its value is
/// a `PodIdentity` as JSON.
const IDENTITY_ANNOTATION: &str = "network-policy.roadstead.dev/identity";

/// Maximum number of sandboxes remembered, several times the number that a node runs. The API already has the
/// addresses of older ones.
const MAX_SANDBOXES: usize = 1024;

/// The pod from which policies see the connections of links come.
pub(crate) static LINK_SOURCE: LazyLock<PodIdentity> = LazyLock::new(|| PodIdentity {
    namespace: links::NAMESPACE.to_owned(),
    labels: [(links::SOURCE_LABEL.to_owned(), "true".to_owned())].into(),
    ports: Vec::new(),
});

/// The namespace (empty for cluster-scoped objects) and name of an object.
pub type ObjectKey = (String, String);
/// The labels of a pod, namespace or node.
pub type Labels = BTreeMap<String, String>;

/// All inputs from which the rules are compiled.
#[derive(Debug, Default)]
pub struct PolicyInputs {
    /// This node's pod CIDRs. Empty until they are known.
    pub pod_cidrs: Vec<Subnet>,
    pub policies: WatchedObjects<NetworkPolicySpec>,
    /// The memory that `policies` take, for those that [`PolicyInputs::set_policy`] has stored.
    pub policy_memory: PolicyMemory,
    /// AdminNetworkPolicies, which are evaluated before `policies`.
    pub admin: PolicyTier,
    /// The BaselineAdminNetworkPolicy, for pods that `policies` do not isolate.
    pub baseline: PolicyTier,
    /// Needed only while an admin or baseline policy exists.
    pub nodes: WatchedObjects<NodeInfo>,
    /// The pod CIDRs of the whole cluster.
    pub cluster_cidrs: Vec<Subnet>,
    pub namespaces: WatchedObjects<Labels>,
    /// This node's pods, as reported by the API.
    pub pods: WatchedObjects<LocalPod>,
    /// The pods of all nodes, grouped by identity.
    pub groups: WatchedObjects<PodGroup>,
    /// This node's pods as the kubelet set up their networks, oldest first. The kubelet knows their addresses
    /// before the API does.
    pub sandboxes: Vec<LocalPod>,
    pub local_services: Vec<NodeLocalService>,
    /// The addresses from which the nodes, this one included, connect to pods for links.
    pub link_sources: BTreeSet<IpAddr>,
}

/// The objects from one watch, and whether the initial list is complete.
#[derive(Debug)]
pub struct WatchedObjects<T> {
    pub(crate) items: BTreeMap<ObjectKey, T>,
    pub(crate) synced: bool,
}

/// The attributes of a pod that policies can match.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
pub struct PodIdentity {
    pub namespace: String,
    pub labels: Labels,
    /// The named ports only.
    pub ports: Vec<ContainerPort>,
}

/// Pods with the same identity, which policies cannot distinguish.
#[derive(Debug, Clone, PartialEq)]
pub struct PodGroup {
    pub identity: PodIdentity,
    pub addresses: Vec<IpAddr>,
}

/// A pod on this node.
#[derive(Debug, Clone, PartialEq)]
pub struct LocalPod {
    pub key: ObjectKey,
    pub uid: String,
    pub identity: PodIdentity,
    pub addresses: Vec<IpAddr>,
}

/// A listener on the node that replaces a service that runs elsewhere in other clusters, such as cluster DNS.
///
/// NetworkPolicies always let pods reach their node. A pod may reach this listener only if its policies allow
/// it to reach the replaced service.
#[derive(Debug, Clone, PartialEq)]
pub struct NodeLocalService {
    pub listener: SocketAddr,
    /// `TCP` or `UDP`.
    pub protocol: &'static str,
    /// The addresses at which policies expect the service. Allowing any one of them is enough.
    pub virtual_addresses: Vec<SocketAddr>,
    /// The identity of the pod that policies expect to provide the service, if any.
    pub identity: Option<PodIdentity>,
}

impl PolicyInputs {
    /// Stores a NetworkPolicy, or removes it if `spec` is `None`. Returns true if anything changed.
    ///
    /// A policy that exceeds the memory of its namespace loses its rules. It still isolates its pods.
    /// It allows nothing until it is changed while there is room.
    pub fn set_policy(&mut self, key: ObjectKey, spec: Option<&NetworkPolicySpec>) -> bool {
        let was_oversized = self.policy_memory.release(&key);
        let kept = spec.map(|spec| self.policy_memory.admit(&key, spec));
        let is_oversized = self.policy_memory.is_oversized(&key);
        self.policies.set(key, kept) || is_oversized != was_oversized
    }

    /// Marks the list of NetworkPolicies as synced, and removes those that are not in `present`.
    pub fn mark_policies_synced(&mut self, present: &HashSet<ObjectKey>) {
        for key in self.policies.items.keys().filter(|key| !present.contains(key)) {
            self.policy_memory.release(key);
        }
        self.policies.mark_synced(present);
    }

    /// Returns true if a policy of any kind exists. Otherwise pods and namespaces do not need to be watched.
    pub fn has_policies(&self) -> bool {
        !self.policies.is_empty() || self.has_admin_policies()
    }

    /// Returns true if an AdminNetworkPolicy or BaselineAdminNetworkPolicy exists.
    pub fn has_admin_policies(&self) -> bool {
        !self.admin.policies.is_empty() || !self.baseline.policies.is_empty()
    }

    pub(crate) fn has_namespace(&self, name: &str) -> bool {
        self.namespaces.items.contains_key(&(String::new(), name.to_owned()))
    }

    pub(crate) fn add_sandbox(&mut self, pod: LocalPod) {
        self.sandboxes.retain(|old| {
            old.uid != pod.uid && !old.addresses.iter().any(|address| pod.addresses.contains(address))
        });
        if self.sandboxes.len() == MAX_SANDBOXES {
            self.sandboxes.remove(0);
        }
        self.sandboxes.push(pod);
    }

    /// Maps each local pod address to the pod's identity. The kubelet is authoritative for addresses, and the
    /// API for labels. An address that the API reports for two pods belongs to neither.
    pub(crate) fn local_addresses(&self) -> BTreeMap<IpAddr, &PodIdentity> {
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

impl<T> Default for WatchedObjects<T> {
    fn default() -> WatchedObjects<T> {
        WatchedObjects { items: BTreeMap::new(), synced: false }
    }
}

impl<T: PartialEq> WatchedObjects<T> {
    /// Returns true if no object is known.
    pub fn is_empty(&self) -> bool {
        self.items.is_empty()
    }

    /// Inserts or updates an object, or removes it if `item` is `None`. Returns true if anything changed.
    pub fn set(&mut self, key: ObjectKey, item: Option<T>) -> bool {
        let changed = self.items.get(&key) != item.as_ref();
        match item {
            Some(item) => self.items.insert(key, item),
            None => self.items.remove(&key),
        };
        changed
    }

    /// Marks the list as synced, and removes the objects that are not in `present`.
    pub fn mark_synced(&mut self, present: &HashSet<ObjectKey>) {
        self.items.retain(|key, _| present.contains(key));
        self.synced = true;
    }
}

impl PodGroup {
    /// Parses a slice written by the control plane. Returns `None` for slices outside `kube-system`, so that
    /// users who can write to other namespaces cannot forge pod identities.
    pub fn from_slice(slice: &EndpointSlice) -> Option<PodGroup> {
        let meta = Some(&slice.metadata).filter(|meta| meta.namespace.as_deref() == Some("kube-system"))?;
        let identity = serde_json::from_str(meta.annotations.as_ref()?.get(IDENTITY_ANNOTATION)?).ok()?;
        let addresses =
            slice.endpoints.iter().flatten().filter_map(|endpoint| endpoint.addresses.first()?.parse().ok());
        Some(PodGroup { identity, addresses: addresses.collect() })
    }
}

impl LocalPod {
    /// Returns `None` for a host-network pod, and for a terminated pod, which has released its addresses.
    pub fn from_pod(pod: &Pod) -> Option<LocalPod> {
        let spec = pod.spec.as_ref().filter(|spec| spec.host_network != Some(true))?;
        let status = pod.status.as_ref();
        if matches!(status.and_then(|status| status.phase.as_deref()), Some("Succeeded" | "Failed")) {
            return None;
        }
        let ports = PodView::from(spec).long_running_containers().flat_map(|one| one.ports.iter().flatten());
        let addresses = status.and_then(|status| status.pod_ips.as_ref()).into_iter().flatten();
        let namespace = pod.metadata.namespace.clone()?;
        Some(LocalPod {
            key: (namespace.clone(), pod.metadata.name.clone()?),
            uid: pod.metadata.uid.clone()?,
            identity: PodIdentity {
                namespace,
                labels: pod.metadata.labels.clone().unwrap_or_default(),
                ports: ports.filter(|port| port.name.is_some()).cloned().collect(),
            },
            addresses: addresses.filter_map(|one| one.ip.parse().ok()).collect(),
        })
    }
}

impl PodIdentity {
    /// Returns the numbers of the ports with this name and protocol.
    pub(crate) fn ports_named(&self, name: &str, protocol: &str) -> Vec<u16> {
        let named = self.ports.iter().filter(|port| port.name.as_deref() == Some(name));
        let matching = named.filter(|port| port.protocol.as_deref().unwrap_or("TCP") == protocol);
        matching.filter_map(|port| port.container_port.try_into().ok()).collect()
    }
}
