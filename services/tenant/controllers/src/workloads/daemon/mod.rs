//! DaemonSets: one pod on each node that will have it.
//!
//! Pods are pinned to their node by affinity and bound by the scheduler, so that one rule book decides. An update
//! either deletes old pods first (`maxUnavailable`) or starts the new beside them (`maxSurge`, KEP-1591).

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use api_machinery::{Document, Object};
use api_placement::{NodeInfo, PodInfo, admits};
use api_reconcile::{Action, Backoff, EventText, Plan};
use serde_json::{Value, json};

use crate::catalog::{ResourceId, res};
use crate::controller::{Change, ChangeKind, Controller, Key, Now};
use crate::convert::{self, set_count};
use crate::world::World;

use super::owners;
use super::pods::{self, BURST, Phase, Pod};
use super::revisions::{HASH, History};

const REQUIRED: &str = "spec.affinity.nodeAffinity.requiredDuringSchedulingIgnoredDuringExecution";
/// Between two replacements of an ended pod on one node, whose kubelet may refuse them all; as upstream.
const REPLACE: Backoff = Backoff { first: Duration::from_secs(1), most: Duration::from_secs(900) };

#[derive(Default)]
pub struct DaemonSets {
    /// Nodes as placement reads them; only while there are DaemonSets.
    nodes: HashMap<Box<str>, NodeInfo>,
    /// By node: how many ended pods were replaced in a row, and when the last.
    replaced: HashMap<Key, HashMap<String, (u32, Duration)>>,
}

impl Controller for DaemonSets {
    fn name(&self) -> &'static str {
        "daemon-set-controller"
    }
    fn source(&self) -> &'static str {
        "daemonset-controller"
    }
    fn resources(&self) -> &'static [ResourceId] {
        &[res::DAEMON_SETS, res::PODS, res::NODES, res::REVISIONS]
    }

    fn concerns(&mut self, world: &World, change: &Change<'_>, _now: Now, wake: &mut dyn FnMut(Key)) {
        let (new, old) = (change.object, change.old.filter(|_| change.kind != ChangeKind::Gone));
        if change.of == res::DAEMON_SETS
            && old.is_none_or(|old| old.header.generation != new.header.generation)
        {
            self.replaced.remove(&Key::of(change.of, new));
        }
        if world.count(res::DAEMON_SETS) == 0 {
            self.nodes = HashMap::new();
        } else if change.of != res::NODES {
            owners::wake(world, change, res::DAEMON_SETS, wake);
        } else if old.is_none_or(|old| {
            old.header.labels != new.header.labels || old.field("spec") != new.field("spec")
        }) {
            self.nodes.remove(&new.header.name);
            world.all(res::DAEMON_SETS).for_each(|set| wake(Key::of(res::DAEMON_SETS, set)));
        }
    }

    fn plan(&mut self, world: &World, key: &Key, now: Now) -> Plan {
        self.plan_pods(world, key, now).unwrap_or_else(|first| first)
    }
}

impl DaemonSets {
    /// `Err` is what has to be done before there can be a plan for pods.
    fn plan_pods(&mut self, world: &World, key: &Key, now: Now) -> Result<Plan, Plan> {
        let (object, set) =
            convert::open(world, key).filter(|(set, _)| !world.is_deleting(set)).ok_or_else(Plan::nothing)?;
        let pods = Pod::all(world, owners::claim(world, (key.of, object), res::PODS, |_| true, now)?);
        let history = History::of(world, (key.of, object), &set, now)?;
        let template = template(world, object, &set, &history.newest.label);
        let asks = template.view().map(|pod| PodInfo::of(&pod)).map_err(|_| Plan::nothing())?;
        let min_ready = set.get_i64("spec.minReadySeconds").unwrap_or(0);
        let (mut plan, mut steps) = (Plan::nothing(), Steps::default());
        let mut by_node: BTreeMap<Arc<str>, Vec<Daemon<'_>>> = BTreeMap::new();
        for &pod in &pods {
            let node = target(world, pod.object);
            if pod.state.is_over() && !pod.deleting && self.may_replace(key, &node, now, &mut plan) {
                plan.push(Action::Event(
                    convert::regarding(&world.catalog().get(key.of).gvk, object),
                    ended(key, pod, &node),
                ));
                steps.deletes.push(pod);
            }
            let available = pod.is_active() && pod.state.is_available(min_ready, now, &mut plan);
            let is_new = pod.object.header.labels.get(HASH) == Some(&history.newest.label);
            by_node.entry(node).or_default().push(Daemon { pod, available, is_new });
        }
        let (mut places, mut misplaced) = (Vec::new(), 0);
        for node in world.all(res::NODES) {
            let mut daemons = by_node.remove(&*node.header.name).unwrap_or_default();
            let is_vacant = daemons.is_empty();
            daemons.retain(|daemon| daemon.pod.is_active());
            // The oldest stays, and one that serves before one that doesn't.
            daemons.sort_by_key(|one| (!one.available, !one.pod.state.bound, one.pod.object.header.created));
            let (should_run, may_stay) = self.allowed(&asks, node);
            if should_run {
                places.push(Place { node: &node.header.name, daemons, is_vacant });
            } else {
                misplaced += usize::from(!daemons.is_empty());
                steps.deletes.extend(daemons.iter().filter(|_| !may_stay).map(|daemon| daemon.pod));
            }
        }
        // Of nodes that are gone. Bound ones are the pod collector's, once the node has been away for long enough.
        let homeless = by_node.values().flatten().map(|daemon| daemon.pod);
        steps.deletes.extend(homeless.filter(|pod| pod.is_active() && !pod.state.bound));
        steps.converge(&places, Strategy::of(&set, places.len()));
        steps.deletes.truncate(BURST);

        plan.actions.extend(convert::write_status(world, key.of, &set, status(&set, &places, misplaced)));
        let creates = steps.creates.iter().take(pods::burst(object)).map(|node| {
            let mut pod = template.clone();
            let name = json!({"key": "metadata.name", "operator": "In", "values": [node]});
            pod.set(REQUIRED, json!({"nodeSelectorTerms": [{"matchFields": [name]}]}));
            pod
        });
        plan.actions.extend(pods::resize(world, (key.of, object), creates.collect(), &steps.deletes));
        plan.each(history.surplus(world, &set, &pods, ""));
        Ok(plan)
    }

    fn may_replace(&mut self, key: &Key, node: &str, now: Now, plan: &mut Plan) -> bool {
        let nodes = self.replaced.entry(key.clone()).or_default();
        let (times, last) = nodes.entry(node.to_owned()).or_default();
        let (wait, since) = (REPLACE.after(*times), now.mono.saturating_sub(*last));
        if since < wait {
            plan.again(wait - since);
            return false;
        }
        *times = if since > 2 * REPLACE.most { 1 } else { times.saturating_add(1) };
        *last = now.mono;
        nodes.retain(|_, (_, last)| now.mono.saturating_sub(*last) <= 2 * REPLACE.most);
        true
    }

    /// Whether a daemon should run on the node, and whether one that is there may stay.
    fn allowed(&mut self, asks: &PodInfo, node: &Object) -> (bool, bool) {
        let name = &node.header.name;
        if !self.nodes.contains_key(name) {
            let Ok(mut document) = node.to_document() else { return (false, true) };
            document.clear_status();
            let Ok(view) = document.view() else { return (false, true) };
            self.nodes.insert(name.clone(), NodeInfo::of(&view));
        }
        let admission = admits(asks, &self.nodes[name]);
        let wanted = admission.selected && (asks.node.is_empty() || *asks.node == **name);
        (wanted && admission.may_start, wanted && admission.may_stay)
    }
}

struct Daemon<'a> {
    pod: Pod<'a>,
    available: bool,
    is_new: bool,
}

/// A node that should run the daemon.
struct Place<'a> {
    node: &'a str,
    /// The active ones, the best first.
    daemons: Vec<Daemon<'a>>,
    /// Not even a predecessor is left that could hold ports and files of the node.
    is_vacant: bool,
}

/// With the number of nodes that may be in the middle of their update.
#[derive(Clone, Copy)]
enum Strategy {
    OnDelete,
    Replace(usize),
    Surge(usize),
}

impl Strategy {
    fn of(set: &Document, nodes: usize) -> Strategy {
        let most = |field: &str| {
            let value = set.get(&format!("spec.updateStrategy.rollingUpdate.{field}"));
            convert::int_or_percent(value, nodes as i64, true)
                .and_then(|most| usize::try_from(most).ok())
                .unwrap_or(0)
        };
        match (set.get_str("spec.updateStrategy.type"), most("maxSurge")) {
            (Some("OnDelete"), _) => Strategy::OnDelete,
            (_, 0) => Strategy::Replace(most("maxUnavailable").max(1)),
            (_, surge) => Strategy::Surge(surge),
        }
    }
}

#[derive(Default)]
struct Steps<'a> {
    creates: Vec<&'a str>,
    deletes: Vec<Pod<'a>>,
}

impl<'a> Steps<'a> {
    fn converge(&mut self, places: &[Place<'a>], strategy: Strategy) {
        // Old pods that serve, and how many nodes are in the middle of their update.
        let (mut serving, mut under_way) = (Vec::new(), 0);
        let surges = matches!(strategy, Strategy::Surge(_));
        for place in places {
            let Some((best, rest)) = place.daemons.split_first() else {
                self.creates.extend(place.is_vacant.then_some(place.node));
                under_way += usize::from(!surges);
                continue;
            };
            let other = rest.iter().position(|one| surges && one.is_new != best.is_new);
            let surplus = rest.iter().enumerate().filter(|(at, _)| Some(*at) != other);
            self.deletes.extend(surplus.map(|(_, one)| one.pod));
            under_way += usize::from(!surges && !best.available);
            if let Some(at) = other {
                let (old, new) = if best.is_new { (&rest[at], best) } else { (best, &rest[at]) };
                if new.available || !old.pod.state.ready {
                    self.deletes.push(old.pod);
                }
                under_way += 1;
            } else if surges && !rest.is_empty() {
                // The template has changed again: the last surge goes before the next comes.
                under_way += 1;
            } else if !best.is_new {
                match strategy {
                    Strategy::OnDelete => {}
                    _ if best.available => serving.push((place.node, best.pod)),
                    Strategy::Replace(_) => self.deletes.push(best.pod),
                    Strategy::Surge(_) => self.creates.push(place.node),
                }
            }
        }
        let next = |most: usize| serving.iter().take(most.saturating_sub(under_way));
        match strategy {
            Strategy::OnDelete => {}
            Strategy::Replace(most) => self.deletes.extend(next(most).map(|(_, pod)| *pod)),
            Strategy::Surge(most) => self.creates.extend(next(most).map(|(node, _)| *node)),
        }
    }
}

fn status(set: &Document, places: &[Place<'_>], misplaced: usize) -> Value {
    let count = |is: fn(&Daemon<'_>) -> bool| {
        places.iter().filter(|place| place.daemons.first().is_some_and(is)).count() as i64
    };
    let (desired, available) = (places.len() as i64, count(|one| one.available));
    let mut status = set.status().cloned().unwrap_or(json!({}));
    set_count(&mut status, "desiredNumberScheduled", desired, true);
    set_count(&mut status, "currentNumberScheduled", count(|_| true), true);
    set_count(&mut status, "numberMisscheduled", misplaced as i64, true);
    set_count(&mut status, "numberReady", count(|one| one.pod.state.ready), true);
    set_count(&mut status, "updatedNumberScheduled", count(|one| one.is_new), false);
    set_count(&mut status, "numberAvailable", available, false);
    set_count(&mut status, "numberUnavailable", desired - available, false);
    set_count(&mut status, "observedGeneration", set.generation(), false);
    status
}

/// The node a pod is bound or pinned to.
fn target(world: &World, pod: &Object) -> Arc<str> {
    world.node_of(pod).cloned().unwrap_or_else(|| {
        let required = pod.field(REQUIRED).unwrap_or_default();
        required["nodeSelectorTerms"][0]["matchFields"][0]["values"][0].as_str().unwrap_or_default().into()
    })
}

fn ended(set: &Key, pod: Pod<'_>, node: &str) -> EventText {
    let which = format!("daemon pod {}/{} on node {node}", set.namespace, pod.object.header.name);
    match pod.state.phase {
        Phase::Failed => {
            EventText::warning("FailedDaemonPod", format!("Found failed {which}, will try to kill it"))
        }
        _ => {
            EventText::normal("SucceededDaemonPod", format!("Found succeeded {which}, will try to delete it"))
        }
    }
}

/// The pod, but for its node. It bears more than its template says: it is there to look after ailing nodes.
fn template(world: &World, object: &Object, set: &Document, hash: &str) -> Document {
    let mut pod =
        pods::from_template(set.get("spec.template"), &world.catalog().get(res::DAEMON_SETS).gvk, object);
    let labels = pod.object_mut("metadata.labels");
    labels.insert(HASH.to_owned(), json!(hash));
    if let Some(generation) = set.annotation("deprecated.daemonset.template.generation") {
        labels.insert("pod-template-generation".to_owned(), json!(generation));
    }
    let mut tolerations = pod.get_array("spec.tolerations").to_vec();
    let mut bear = |key: &str, effect: &str| {
        let one = json!({"key": format!("node.kubernetes.io/{key}"), "operator": "Exists", "effect": effect});
        tolerations.retain(|own| ["key", "operator", "effect"].iter().any(|field| own[field] != one[field]));
        tolerations.push(one);
    };
    bear("not-ready", "NoExecute");
    bear("unreachable", "NoExecute");
    for key in ["disk-pressure", "memory-pressure", "pid-pressure", "unschedulable"] {
        bear(key, "NoSchedule");
    }
    if pod.get("spec.hostNetwork") == Some(&Value::Bool(true)) {
        bear("network-unavailable", "NoSchedule");
    }
    pod.set("spec.tolerations", tolerations);
    pod
}

#[cfg(test)]
mod tests;
