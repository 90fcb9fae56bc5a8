//! Tells nodes which addresses are pods with which labels, so that they can enforce NetworkPolicies.
//!
//! A node may not read the pods of other nodes, and should not: their specs hold far more than a policy asks
//! for. So pods that no policy can tell apart (same namespace, labels and named ports) are published together, as
//! an EndpointSlice of no Service, which nodes watch anyway. The slices lie in kube-system, where the owners of
//! other namespaces cannot forge them. They grow with pods and not with policies, and without a policy there are none.
//!
//! A definition of the administrator's policies (KEP-2091) counts as a policy, and has an empty slice of its own
//! name, by which nodes learn that there is such a kind to watch.
//!
//! Not here: what policies mean (`node-policy`).

#[cfg(test)]
mod tests;

use std::collections::{BTreeSet, HashMap};
use std::net::IpAddr;

use api_machinery::{Document, Object};
use api_reconcile::{Action, Plan};
use aws_lc_rs::digest::{SHA256, digest};
use serde_json::{Value, json};

use super::slices::MANAGED_BY;
use crate::catalog::{ResourceId, res};
use crate::controller::{Change, ChangeKind, Controller, Key, Now};
use crate::convert;
use crate::world::World;

const NAMESPACE: &str = "kube-system";
const MANAGER: &str = "network-policy.roadstead.dev";
const IDENTITY: &str = "network-policy.roadstead.dev/identity";
const ADMIN_DEFINITIONS: [&str; 2] = [
    "adminnetworkpolicies.policy.networking.k8s.io",
    "baselineadminnetworkpolicies.policy.networking.k8s.io",
];
/// kube-proxy does not watch slices with this label.
const HEADLESS: &str = "service.kubernetes.io/headless";
/// What one slice may hold.
const ENDPOINTS_MAX: usize = 1000;
/// A pod with more labels and ports than this is nobody's peer on other nodes: each of them would have to hold it.
const IDENTITY_BYTES_MAX: usize = 32 << 10;

/// Pods as they were seen, by the slice they belong in; nothing while the cluster has no policy.
#[derive(Default)]
pub struct PolicyPeers {
    active: bool,
    pods: HashMap<Key, Vec<(String, IpAddr)>>,
    groups: HashMap<String, Group>,
}

#[derive(Default)]
struct Group {
    identity: String,
    /// An address may be there twice, while one pod hands it to the next.
    addresses: Vec<IpAddr>,
}

impl Controller for PolicyPeers {
    fn name(&self) -> &'static str {
        "endpointslice-controller"
    }
    fn resources(&self) -> &'static [ResourceId] {
        &[res::NETWORK_POLICIES, res::DEFINITIONS, res::PODS, res::SLICES]
    }

    fn concerns(&mut self, world: &World, change: &Change<'_>, _now: Now, wake: &mut dyn FnMut(Key)) {
        let mut wake = |name: &str| wake(Key::new(res::SLICES, NAMESPACE, name));
        let wanted = world.count(res::NETWORK_POLICIES) > 0
            || ADMIN_DEFINITIONS.iter().any(|name| is_defined(world, name));
        if wanted && !self.active {
            self.active = true;
            world.all(res::PODS).for_each(|pod| self.place(pod, read(pod), &mut wake));
        } else if self.active && !wanted {
            std::mem::take(self).groups.keys().for_each(|name| wake(name));
        }
        let object = change.object;
        if change.of == res::PODS && self.active {
            self.place(object, read(object).filter(|_| change.kind != ChangeKind::Gone), &mut wake);
        } else if change.of == res::SLICES
            && [Some(object), change.old].into_iter().flatten().any(|slice| is_ours(slice))
        {
            wake(&object.header.name);
        }
        if change.of == res::DEFINITIONS && ADMIN_DEFINITIONS.contains(&&*object.header.name) {
            wake(&object.header.name);
        }
    }

    fn plan(&mut self, world: &World, key: &Key, _now: Now) -> Plan {
        let resource = world.catalog().get(res::SLICES);
        let of = resource.gvr.clone();
        let sign = is_defined(world, &key.name).then(Group::default);
        let action = match (self.groups.get(&*key.name).or(sign.as_ref()), world.at(key)) {
            (None, slice) => slice
                .filter(|slice| is_ours(slice) && !world.is_deleting(slice))
                .map(|slice| Action::Delete(convert::deletion(world, res::SLICES, slice))),
            (Some(group), None) => {
                let family = if group.addresses.iter().any(IpAddr::is_ipv6) { "IPv6" } else { "IPv4" };
                let empty = json!({
                    "apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice", "addressType": family,
                    "metadata": {"namespace": NAMESPACE, "name": *key.name},
                });
                let filled = Document::from_value(empty).and_then(|slice| group.fill(slice));
                filled.map(|object| Action::Create { of, namespace: Some(NAMESPACE.to_owned()), object })
            }
            (Some(group), Some(slice)) => convert::document(resource, slice)
                .and_then(|slice| group.fill(slice))
                .map(|object| Action::Update { of, subresource: None, object }),
        };
        let mut plan = Plan::nothing();
        plan.actions.extend(action);
        plan
    }
}

impl PolicyPeers {
    /// Takes `pod` out of its groups and puts it into those of what it is `now`.
    fn place(&mut self, pod: &Object, now: Option<(String, Vec<IpAddr>)>, wake: &mut dyn FnMut(&str)) {
        let key = Key::of(res::PODS, pod);
        let (identity, addresses) = now.unwrap_or_default();
        let before = self.pods.get(&key).into_iter().flatten();
        let before =
            before.map(|(name, address)| (self.groups.get(name).map(|group| &group.identity), address));
        if before.eq(addresses.iter().map(|address| (Some(&identity), address))) {
            return;
        }
        for (name, address) in self.pods.remove(&key).unwrap_or_default() {
            let Some(group) = self.groups.get_mut(&name) else { continue };
            if let Some(at) = group.addresses.iter().position(|one| *one == address) {
                group.addresses.swap_remove(at);
            }
            if group.addresses.is_empty() {
                self.groups.remove(&name);
            }
            wake(&name);
        }
        // Long enough that nobody finds labels whose slice is that of somebody else's.
        let hash = digest(&SHA256, identity.as_bytes())
            .as_ref()
            .first_chunk()
            .map_or(0, |bytes| u128::from_be_bytes(*bytes));
        for address in addresses {
            let version = if address.is_ipv4() { 4 } else { 6 };
            let mut names =
                (0..=self.groups.len()).map(|part| format!("policy-peers-{hash:032x}-v{version}-{part}"));
            let has_room = |name: &String| {
                self.groups.get(name).is_none_or(|group| group.addresses.len() < ENDPOINTS_MAX)
            };
            let Some(name) = names.find(has_room) else { continue };
            let empty = || Group { identity: identity.clone(), addresses: Vec::new() };
            self.groups.entry(name.clone()).or_insert_with(empty).addresses.push(address);
            wake(&name);
            self.pods.entry(key.clone()).or_default().push((name, address));
        }
    }
}

impl Group {
    /// `slice` as it should be; `None` if it is. Labels and annotations of others stay.
    fn fill(&self, mut slice: Document) -> Option<Document> {
        let addresses: BTreeSet<String> = self.addresses.iter().map(IpAddr::to_string).collect();
        let listed = slice.get_array("endpoints").iter().filter_map(|one| one["addresses"][0].as_str());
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

/// Whether `name` is the definition of one of the administrator's kinds, and the cluster has it.
fn is_defined(world: &World, name: &str) -> bool {
    world.count(res::DEFINITIONS) > 0
        && ADMIN_DEFINITIONS.contains(&name)
        && world.at(&Key::new(res::DEFINITIONS, "", name)).is_some()
}

fn is_ours(slice: &Object) -> bool {
    slice.header.namespace.as_deref() == Some(NAMESPACE)
        && slice.header.labels.get(MANAGED_BY) == Some(MANAGER)
}

/// Identity and addresses of a pod that has a network of its own, and has not ended.
fn read(pod: &Object) -> Option<(String, Vec<IpAddr>)> {
    let body: Value = serde_json::from_slice(pod.body()).ok()?;
    let (spec, status) = (&body["spec"], &body["status"]);
    if spec["hostNetwork"] == true || status["phase"] == "Succeeded" || status["phase"] == "Failed" {
        return None;
    }
    let sidecars = items(&spec["initContainers"]).filter(|one| one["restartPolicy"] == "Always");
    let ports = items(&spec["containers"]).chain(sidecars).flat_map(|one| items(&one["ports"]));
    let ports: Vec<&Value> = ports.filter(|port| port["name"].is_string()).collect();
    let identity =
        json!({"namespace": pod.header.namespace, "labels": pod.header.labels.to_map(), "ports": ports})
            .to_string();
    let addresses = items(&status["podIPs"]).filter_map(|one| one["ip"].as_str()?.parse().ok());
    (identity.len() <= IDENTITY_BYTES_MAX).then(|| (identity, addresses.collect()))
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}
