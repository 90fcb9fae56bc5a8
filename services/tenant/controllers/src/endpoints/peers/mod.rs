//! Publishes the addresses and labels of pods to nodes, so that nodes can enforce NetworkPolicies.
//!
//! A node is not allowed to read the pods of other nodes, whose specs contain far more than a policy needs.
//! Instead, pods that no policy can distinguish (same namespace, labels and named ports) are published
//! together in an EndpointSlice without a Service. Nodes watch EndpointSlices anyway. The slices are in
//! kube-system, where users of other namespaces cannot forge them. Their size depends on the number of pods
//! and not of policies, and none exist while there is no policy.
//!
//! A CRD for admin network policies (KEP-2091) counts as a policy. It also gets an empty slice with the CRD's
//! name, which signals to nodes that they must watch that kind.
//!
//! Not here: policy evaluation (`node-policy`).

#[cfg(test)]
mod tests;

use std::collections::{BTreeSet, HashMap};
use std::net::IpAddr;

use api_helpers::is_sidecar;
use api_machinery::{Document, JsonCursor, Object};
use api_reconcile::{ReconcileAction, ReconcilePlan};
use aws_lc_rs::digest::{SHA256, digest};
use serde_json::{Value, json};

use super::slices::MANAGED_BY;
use crate::cache::InformerCache;
use crate::catalog::{ResourceId, res};
use crate::controller::{ChangeKind, ClockReading, Controller, ObjectChange, ObjectKey};
use crate::convert;

const NAMESPACE: &str = "kube-system";
const MANAGER: &str = "network-policy.roadstead.dev";
const IDENTITY: &str = "network-policy.roadstead.dev/identity";
const ADMIN_DEFINITIONS: [&str; 2] = [
    "adminnetworkpolicies.policy.networking.k8s.io",
    "baselineadminnetworkpolicies.policy.networking.k8s.io",
];
/// kube-proxy does not watch slices with this label.
const HEADLESS: &str = "service.kubernetes.io/headless";
/// The API's limit on endpoints in one slice.
const MAX_ENDPOINTS: usize = 1000;
/// Maximum size of a pod's labels and ports. A larger pod is not published as a peer, because every node
/// would have to store it.
const MAX_IDENTITY_BYTES: usize = 32 << 10;

/// Groups the observed pods by the slice that they belong to. Holds no state while the cluster has no policy.
#[derive(Default)]
pub struct PolicyPeerController {
    active: bool,
    /// True if the controller has become active, and has not asked for the existing pods yet.
    needs_pods: bool,
    pods: HashMap<ObjectKey, Vec<(String, IpAddr)>>,
    groups: HashMap<String, PeerGroup>,
}

#[derive(Default)]
struct PeerGroup {
    identity: String,
    /// An address can appear twice while it moves from one pod to another.
    addresses: Vec<IpAddr>,
}

impl Controller for PolicyPeerController {
    fn name(&self) -> &'static str {
        "endpointslice-controller"
    }
    fn resources(&self) -> &'static [ResourceId] {
        &[res::NETWORK_POLICIES, res::DEFINITIONS, res::PODS, res::SLICES]
    }

    fn keys_for_event(
        &mut self,
        cache: &InformerCache,
        change: &ObjectChange<'_>,
        _now: ClockReading,
        enqueue: &mut dyn FnMut(ObjectKey),
    ) {
        let mut enqueue = |name: &str| enqueue(ObjectKey::new(res::SLICES, NAMESPACE, name));
        let has_policies = cache.count(res::NETWORK_POLICIES) > 0 || has_admin_policies(cache);
        if has_policies && !self.active {
            self.active = true;
            self.needs_pods = true;
        } else if self.active && !has_policies {
            std::mem::take(self).groups.keys().for_each(|name| enqueue(name));
        }
        let object = change.object;
        if change.resource == res::PODS && self.active {
            self.regroup(
                object,
                peer_identity(object).filter(|_| change.kind != ChangeKind::Deleted),
                &mut enqueue,
            );
        } else if change.resource == res::SLICES
            && [Some(object), change.old].into_iter().flatten().any(|slice| is_peer_slice(slice))
        {
            enqueue(&object.header.name);
        }
        if change.resource == res::DEFINITIONS && ADMIN_DEFINITIONS.contains(&&*object.header.name) {
            enqueue(&object.header.name);
        }
    }

    fn take_replay_request(&mut self) -> Option<ResourceId> {
        std::mem::take(&mut self.needs_pods).then_some(res::PODS)
    }

    fn plan(&mut self, cache: &InformerCache, key: &ObjectKey, _now: ClockReading) -> ReconcilePlan {
        let resource = cache.catalog().get(res::SLICES);
        let gvr = resource.gvr.clone();
        let marker = has_admin_policy_crd(cache, &key.name).then(PeerGroup::default);

        let action = match (self.groups.get(&*key.name).or(marker.as_ref()), cache.get_by_key(key)) {
            (None, slice) => slice
                .filter(|slice| is_peer_slice(slice) && !cache.is_deleting(slice))
                .map(|slice| ReconcileAction::Delete(convert::delete_request(cache, res::SLICES, slice))),
            (Some(group), None) => {
                let family = if group.addresses.iter().any(IpAddr::is_ipv6) { "IPv6" } else { "IPv4" };
                let empty_slice = json!({
                    "apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice", "addressType": family,
                    "metadata": {"namespace": NAMESPACE, "name": *key.name},
                });
                let filled = Document::from_value(empty_slice).and_then(|slice| group.apply_to_slice(slice));
                filled.map(|object| ReconcileAction::Create {
                    gvr,
                    namespace: Some(NAMESPACE.to_owned()),
                    object,
                })
            }
            (Some(group), Some(slice)) => convert::document(resource, slice)
                .and_then(|slice| group.apply_to_slice(slice))
                .map(|object| ReconcileAction::Update { gvr, subresource: None, object }),
        };

        let mut plan = ReconcilePlan::empty();
        plan.actions.extend(action);
        plan
    }
}

impl PolicyPeerController {
    /// Removes `pod` from its old groups and adds it to the groups for its `current` identity and addresses.
    fn regroup(
        &mut self,
        pod: &Object,
        current: Option<(String, Vec<IpAddr>)>,
        enqueue: &mut dyn FnMut(&str),
    ) {
        let key = ObjectKey::for_object(res::PODS, pod);
        let (identity, addresses) = current.unwrap_or_default();
        let previous = self.pods.get(&key).into_iter().flatten();
        let previous =
            previous.map(|(name, address)| (self.groups.get(name).map(|group| &group.identity), address));
        if previous.eq(addresses.iter().map(|address| (Some(&identity), address))) {
            return;
        }

        for (name, address) in self.pods.remove(&key).unwrap_or_default() {
            let Some(group) = self.groups.get_mut(&name) else { continue };
            if let Some(index) = group.addresses.iter().position(|item| *item == address) {
                group.addresses.swap_remove(index);
            }
            if group.addresses.is_empty() {
                self.groups.remove(&name);
            }
            enqueue(&name);
        }

        // 128 bits make it infeasible to find labels that collide with the slice of other pods.
        let hash = digest(&SHA256, identity.as_bytes())
            .as_ref()
            .first_chunk()
            .map_or(0, |bytes| u128::from_be_bytes(*bytes));
        for address in addresses {
            let version = if address.is_ipv4() { 4 } else { 6 };
            let mut names =
                (0..=self.groups.len()).map(|part| format!("policy-peers-{hash:032x}-v{version}-{part}"));
            let has_room = |name: &String| {
                self.groups.get(name).is_none_or(|group| group.addresses.len() < MAX_ENDPOINTS)
            };
            let Some(name) = names.find(has_room) else { continue };

            let empty = || PeerGroup { identity: identity.clone(), addresses: Vec::new() };
            self.groups.entry(name.clone()).or_insert_with(empty).addresses.push(address);
            enqueue(&name);
            self.pods.entry(key.clone()).or_default().push((name, address));
        }
    }
}

impl PeerGroup {
    /// Returns the updated `slice`, or `None` if it is already up to date. Unrelated labels and annotations
    /// are preserved.
    fn apply_to_slice(&self, mut slice: Document) -> Option<Document> {
        let addresses: BTreeSet<String> = self.addresses.iter().map(IpAddr::to_string).collect();
        let listed = slice.get_array("endpoints").iter().filter_map(|item| item["addresses"][0].as_str());
        let mut changed = !listed.eq(addresses.iter().map(String::as_str));
        slice.set(
            "endpoints",
            Value::from_iter(addresses.iter().map(|address| json!({"addresses": [address]}))),
        );
        for (path, key, value) in [
            ("metadata.labels", MANAGED_BY, MANAGER),
            ("metadata.labels", HEADLESS, ""),
            ("metadata.annotations", IDENTITY, &self.identity),
        ] {
            let mut map = slice.get(path).and_then(Value::as_object).cloned().unwrap_or_default();
            changed |= map.insert(key.to_owned(), value.into()).is_none_or(|old| old != value);
            slice.set(path, Value::Object(map));
        }
        changed.then_some(slice)
    }
}

/// Returns true if the cluster has the CRD of any kind of admin network policy.
pub(crate) fn has_admin_policies(cache: &InformerCache) -> bool {
    ADMIN_DEFINITIONS.iter().any(|name| has_admin_policy_crd(cache, name))
}

/// Returns true if `name` is an admin network policy CRD that exists in the cluster.
fn has_admin_policy_crd(cache: &InformerCache, name: &str) -> bool {
    cache.count(res::DEFINITIONS) > 0
        && ADMIN_DEFINITIONS.contains(&name)
        && cache.get_by_key(&ObjectKey::new(res::DEFINITIONS, "", name)).is_some()
}

fn is_peer_slice(slice: &Object) -> bool {
    slice.header.namespace.as_deref() == Some(NAMESPACE)
        && slice.header.labels.get(MANAGED_BY) == Some(MANAGER)
}

/// Returns the identity and addresses of a pod, unless it uses the host network or has terminated.
fn peer_identity(pod: &Object) -> Option<(String, Vec<IpAddr>)> {
    // The first policy of a cluster makes the controller read all pods at once, so only these fields are decoded.
    let [mut spec, status] = JsonCursor::new(pod.body()).pick(["spec", "status"]);
    let [host_network, containers, init_containers] =
        spec.pick(["hostNetwork", "containers", "initContainers"]);
    if host_network.is_true() || matches!(&*status.at("phase").text(), "Succeeded" | "Failed") {
        return None;
    }
    let sidecars =
        init_containers.items().filter(|entry| entry.to_value().is_some_and(|entry| is_sidecar(&entry)));
    let ports = containers.items().chain(sidecars).flat_map(|entry| entry.at("ports").items());
    let ports: Vec<Value> =
        ports.filter_map(JsonCursor::to_value).filter(|port| port["name"].is_string()).collect();
    let identity =
        json!({"namespace": pod.header.namespace, "labels": pod.header.labels.to_map(), "ports": ports})
            .to_string();
    let addresses = status.at("podIPs").items().filter_map(|entry| entry.at("ip").text().parse().ok());
    (identity.len() <= MAX_IDENTITY_BYTES).then(|| (identity, addresses.collect()))
}
