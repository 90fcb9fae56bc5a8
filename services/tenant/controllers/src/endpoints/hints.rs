//! Topology hints: for which zone's or node's clients an endpoint is meant.
//!
//! `spec.trafficDistribution` (KEP-4444, KEP-3015) keeps traffic where it is. The annotation
//! `service.kubernetes.io/topology-mode: Auto` (KEP-2433), which goes first, shares endpoints out by the zones'
//! processors, and gives no hints where that would overload any.

use std::collections::{BTreeMap, BTreeSet};

use api_machinery::{Object, Quantity};
use serde_json::{Value, json};

use crate::catalog::res;
use crate::controller::{Change, Key};
use crate::convert;
use crate::references::mentions;
use crate::world::World;

/// What an endpoint may have to carry, in percent of an even share.
const LOAD_PERCENT: u128 = 120;

/// Allocatable millicores by zone.
type Capacities = BTreeMap<String, u128>;

#[derive(Default)]
pub(super) struct Topology {
    /// Services in the mode Auto.
    automatic: BTreeSet<Key>,
    /// Counted when first needed after a change.
    capacities: Option<Capacities>,
}

/// How one Service's endpoints get their hints.
pub(super) enum Hints<'a> {
    None,
    SameZone,
    SameNode,
    Proportional(&'a Capacities),
}

impl Topology {
    /// Wakes the Services whose hints a change of a node may move.
    pub fn concerns(&mut self, world: &World, change: &Change<'_>, wake: &mut dyn FnMut(Key)) {
        if change.of == res::SERVICES {
            let key = Key::of(change.of, change.object);
            if world.at(&key).is_some_and(|service| is_automatic(service)) {
                self.automatic.insert(key);
            } else {
                self.automatic.remove(&key);
            }
        } else if change.of == res::NODES && self.capacities.is_some() {
            let node = world.get(res::NODES, "", &change.object.header.name);
            if change.old.and_then(|old| capacity(old)) != node.and_then(|node| capacity(node)) {
                self.capacities = None;
                self.automatic.iter().cloned().for_each(wake);
            }
        }
    }

    pub fn hints(&mut self, world: &World, service: &Object) -> Hints<'_> {
        if is_automatic(service) {
            return Hints::Proportional(self.capacities.get_or_insert_with(|| capacities(world)));
        }
        match service.field("spec.trafficDistribution").as_ref().and_then(Value::as_str) {
            Some("PreferClose" | "PreferSameZone") => Hints::SameZone,
            Some("PreferSameNode") => Hints::SameNode,
            _ => Hints::None,
        }
    }
}

impl Hints<'_> {
    /// Gives hints to those of a Service's endpoints, all of one address family, that are ready.
    pub fn apply<'e>(&self, endpoints: impl Iterator<Item = &'e mut Value>) {
        if let Hints::None = self {
            return;
        }
        let ready: Vec<&mut Value> = endpoints.filter(|one| one["conditions"]["ready"] == true).collect();
        let mut zones: Vec<Option<String>> =
            ready.iter().map(|one| one["zone"].as_str().map(str::to_owned)).collect();
        if let Hints::Proportional(capacities) = self {
            zones = share_out(capacities, zones).unwrap_or_default();
        }
        for (endpoint, zone) in ready.into_iter().zip(zones) {
            if let Some(zone) = zone {
                endpoint["hints"]["forZones"] = json!([{"name": zone}]);
            }
            if let (Hints::SameNode, Some(node)) = (self, endpoint.get("nodeName")) {
                endpoint["hints"]["forNodes"] = json!([{"name": node}]);
            }
        }
    }
}

/// From the zone that each endpoint is in to the one that it serves; as few as possible serve another.
fn share_out(capacities: &Capacities, mut zones: Vec<Option<String>>) -> Option<Vec<Option<String>>> {
    if capacities.len() < 2 || zones.contains(&None) {
        return None;
    }
    let (count, total) = (zones.len() as u128, capacities.values().sum::<u128>());
    let least = |cpu: u128| (count * cpu * 100).div_ceil(total * LOAD_PERCENT);
    let mut lacking: BTreeMap<&str, u128> =
        capacities.iter().map(|(zone, cpu)| (&**zone, least(*cpu))).collect();
    let mut spare = Vec::new();
    for zone in zones.iter_mut().flatten() {
        match lacking.get_mut(zone.as_str()) {
            Some(lacks @ 1..) => *lacks -= 1,
            _ => spare.push(zone),
        }
    }
    for (zone, lacks) in lacking {
        for _ in 0..lacks {
            zone.clone_into(spare.pop()?);
        }
    }
    Some(zones)
}

fn is_automatic(service: &Object) -> bool {
    mentions(service, "service.kubernetes.io/topology-")
        && service.field("metadata.annotations").is_some_and(|all| {
            let mode = all
                .get("service.kubernetes.io/topology-aware-hints")
                .or(all.get("service.kubernetes.io/topology-mode"));
            mode.is_some_and(|mode| mode == "Auto" || mode == "auto")
        })
}

/// Empty if a node does not say where or how large it is.
fn capacities(world: &World) -> Capacities {
    let mut all = Capacities::new();
    for (zone, cpu) in world.all(res::NODES).filter_map(|node| capacity(node)) {
        if zone.is_empty() || cpu == 0 {
            return Capacities::new();
        }
        *all.entry(zone.to_owned()).or_default() += u128::from(cpu);
    }
    all
}

/// Zone and millicores of a worker that is Ready.
fn capacity(node: &Object) -> Option<(&str, u64)> {
    let (labels, status) = (&node.header.labels, node.field("status")?);
    let is_ready = convert::condition(status["conditions"].as_array()?, "Ready")?["status"] == "True";
    let cpu = Quantity::from_json(&status["allocatable"]["cpu"]).unwrap_or_default().milli().unsigned_abs();
    (is_ready && !labels.contains_key("node-role.kubernetes.io/control-plane"))
        .then(|| (labels.get("topology.kubernetes.io/zone").unwrap_or_default(), cpu))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::endpoints::slices::Slices;
    use crate::scene::{Scene, merged};

    #[test]
    fn endpoints_are_shared_out_by_processors() {
        for (cpus, within, serving) in [
            (&[1, 1][..], "abab", Some("abab")),
            (&[1, 1], "aaaa", Some("aabb")),
            (&[3, 1], "abbb", Some("abaa")),
            (&[1, 1], "aab", None),
            (&[1, 1, 1], "ab", None),
            (&[1], "aa", None),
            (&[1, 1], "ab?b", None),
        ] {
            let capacities = ('a'..).map(String::from).zip(cpus.iter().copied()).collect();
            let zones = within.chars().map(|zone| (zone != '?').then(|| zone.to_string())).collect();
            let shared =
                share_out(&capacities, zones).map(|all| all.into_iter().flatten().collect::<String>());
            assert_eq!(shared.as_deref(), serving, "{within} on {cpus:?}");
        }
    }

    #[test]
    fn slices_carry_the_hints_that_their_service_asks_for() {
        let ready = json!([{"type": "Ready", "status": "True"}]);
        let prefer = |what: &str| json!({"spec": {"trafficDistribution": what}});
        let auto = json!({"metadata": {"annotations": {"service.kubernetes.io/topology-mode": "Auto"}}});
        // Zone and node of each hint, with two zones and after one has gone.
        for (service, both, one) in [
            (json!({}), "/ /", "/ /"),
            (prefer("PreferClose"), "a/ a/", "a/ a/"),
            (prefer("PreferSameNode"), "a/a a/a", "a/a a/a"),
            (merged(prefer("PreferSameNode"), auto), "a/ b/", "/ /"),
        ] {
            let mut scene = Scene::new(Slices::default());
            for (name, ip) in [("a", "10.0.0.1"), ("b", "10.0.0.2")] {
                let node = json!({"metadata": {"labels": {"topology.kubernetes.io/zone": name}},
                    "status": {"conditions": ready, "allocatable": {"cpu": "2"}}});
                scene.put(res::NODES, name, node);
                let pod = json!({"metadata": {"labels": {"app": "web"}}, "spec": {"nodeName": "a"},
                    "status": {"phase": "Running", "podIP": ip, "conditions": ready}});
                scene.put(res::PODS, name, pod);
            }
            scene.put(res::SERVICES, "web", merged(json!({"spec": {"selector": {"app": "web"}}}), service));
            for wanted in [both, one] {
                scene.advance(10);
                scene.settle();
                let slice = scene.read(res::SLICES, &scene.names(res::SLICES)[0]);
                let mut hints = [0, 1].map(|at| {
                    let hints = &slice["endpoints"][at]["hints"];
                    ["forZones", "forNodes"]
                        .map(|kind| hints[kind][0]["name"].as_str().unwrap_or_default())
                        .join("/")
                });
                hints.sort();
                assert_eq!(hints.join(" "), wanted);
                scene.remove(res::NODES, "b");
            }
        }
    }
}
