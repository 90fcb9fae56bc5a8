//! ReplicaSets, and ReplicationControllers, which are the same thing with an older selector.
//!
//! Keeps `spec.replicas` pods alive: adopts orphans its selector matches, lets go of pods it matches no
//! more, makes what is missing and deletes the least useful of what is too much.

use std::collections::HashMap;
use std::sync::Arc;

use api_machinery::{Document, LabelSelector, Object, Status};
use api_reconcile::Plan;
use serde_json::{Value, json};

use crate::catalog::{ResourceId, res};
use crate::controller::{Change, Controller, Key, Now};
use crate::convert::{self, set_count};
use crate::runner::is_refusal;
use crate::world::World;

use super::owners;
use super::pods::{self, BURST, MOMENT, Phase, Pod};

pub struct ReplicaSets {
    of: ResourceId,
    name: &'static str,
    resources: &'static [ResourceId],
    /// What the last round of a key failed with, for the condition ReplicaFailure.
    failures: HashMap<Key, String>,
}

impl ReplicaSets {
    pub fn new() -> ReplicaSets {
        ReplicaSets {
            of: res::REPLICA_SETS,
            name: "replicaset-controller",
            resources: &[res::REPLICA_SETS, res::PODS, res::QUOTAS],
            failures: HashMap::new(),
        }
    }
    /// For ReplicationControllers.
    pub fn old() -> ReplicaSets {
        ReplicaSets {
            of: res::REPLICATION_CONTROLLERS,
            name: "replication-controller",
            resources: &[res::REPLICATION_CONTROLLERS, res::PODS, res::QUOTAS],
            failures: HashMap::new(),
        }
    }
}

impl Controller for ReplicaSets {
    fn name(&self) -> &'static str {
        self.name
    }
    fn resources(&self) -> &'static [ResourceId] {
        self.resources
    }
    fn concerns(&mut self, world: &World, change: &Change<'_>, _now: Now, wake: &mut dyn FnMut(Key)) {
        if change.of != res::QUOTAS {
            return owners::wake(world, change, self.of, wake);
        }
        // There may be room now, and a backoff lasts up to a quarter of an hour.
        let namespace = change.object.header.namespace.as_deref();
        self.failures.keys().filter(|key| Some(&*key.namespace) == namespace).cloned().for_each(wake);
    }

    fn plan(&mut self, world: &World, key: &Key, now: Now) -> Plan {
        let Some((set, document)) = convert::open(world, key) else {
            self.failures.remove(key);
            return Plan::nothing();
        };
        let is_wanted = |pod: &Object| pod.controller().is_some() || !world.state(pod).is_over();
        let all = match owners::claim(world, (self.of, set), res::PODS, is_wanted, now) {
            Ok(claimed) => Pod::all(world, claimed),
            Err(plan) => return plan,
        };
        let active: Vec<Pod<'_>> = all.iter().copied().filter(Pod::is_active).collect();
        let wanted = match world.is_deleting(set) {
            true => active.len(),
            false => usize::try_from(document.get_i64("spec.replicas").unwrap_or(1)).unwrap_or(0),
        };
        let mut missing = wanted.saturating_sub(active.len()).min(pods::burst(set));
        let surplus = active.len().saturating_sub(wanted).min(BURST);
        if wanted == active.len() {
            self.failures.remove(key);
        }

        let mut plan = Plan::nothing();
        let mut status = status(&document, &active, now, &mut plan);
        if self.of == res::REPLICA_SETS {
            status["terminatingReplicas"] = json!(all.iter().filter(|pod| pod.is_terminating()).count());
        }
        let failure = self.failures.get(key);
        set_failure(&mut status, if missing > 0 { "FailedCreate" } else { "FailedDelete" }, failure, now);
        let is_stillborn =
            |pod: &Pod<'_>| pod.state.phase == Phase::Failed && pods::is_brand_new(pod.object, now);
        if missing > 0 && all.iter().any(is_stillborn) {
            missing = 0;
            plan.again(MOMENT);
        }
        let gvk = &world.catalog().get(self.of).gvk;
        let creates = (0..missing).map(|_| pods::from_template(document.get("spec.template"), gvk, set));
        let deletes = least_useful(world, set, active, surplus, now);
        plan.actions.extend(pods::resize(world, (self.of, set), creates.collect(), &deletes));
        plan.actions.extend(convert::write_status(world, self.of, &document, status));
        // A round that has to say that the last one failed says so first: it may well fail again.
        if failure.is_some() {
            plan.actions.reverse();
        }
        plan
    }

    fn failed(&mut self, key: &Key, status: &Status) {
        // The first message stays. Each names another pod, and writing it would wake us before the backoff ends.
        if is_refusal(status) {
            self.failures.entry(key.clone()).or_insert_with(|| status.message.clone());
        }
    }
}

fn status(set: &Document, active: &[Pod<'_>], now: Now, plan: &mut Plan) -> Value {
    let min_ready = set.get_i64("spec.minReadySeconds").unwrap_or(0);
    let labels = set.get("spec.template.metadata.labels").map(convert::strings).unwrap_or_default();
    let all_labels = LabelSelector::from_map(&labels);
    let (mut ready, mut available, mut labelled) = (0, 0, 0);
    for pod in active {
        labelled += i64::from(all_labels.matches(&pod.object.header.labels));
        ready += i64::from(pod.state.ready);
        available += i64::from(pod.state.is_available(min_ready, now, plan));
    }
    let mut status = set.status().cloned().unwrap_or(json!({}));
    status["replicas"] = json!(active.len());
    set_count(&mut status, "fullyLabeledReplicas", labelled, false);
    set_count(&mut status, "readyReplicas", ready, false);
    set_count(&mut status, "availableReplicas", available, false);
    set_count(&mut status, "observedGeneration", set.generation(), false);
    status
}

fn least_useful<'a>(
    world: &World,
    set: &Object,
    mut active: Vec<Pod<'a>>,
    count: usize,
    now: Now,
) -> Vec<Pod<'a>> {
    if count == 0 {
        return Vec::new();
    }
    // Pods per node, of this set and its siblings under the same owner.
    let owner = set.controller().and_then(|owner| owner.uid.parse().ok());
    let namespace = set.header.namespace.as_deref().unwrap_or_default();
    let siblings =
        owner.map(|owner| world.controlled_by(res::REPLICA_SETS, namespace, &owner)).unwrap_or_default();
    let siblings = siblings.into_iter().filter(|sibling| sibling.header.uid != set.header.uid);
    let related =
        siblings.flat_map(|one| Pod::all(world, world.controlled_by(res::PODS, namespace, &one.header.uid)));
    let mut crowds: HashMap<Option<&Arc<str>>, usize> = HashMap::new();
    for pod in related.filter(Pod::is_active) {
        *crowds.entry(world.node_of(pod.object)).or_default() += 1;
    }
    for pod in &active {
        *crowds.entry(world.node_of(pod.object)).or_default() += 1;
    }
    active.sort_by_cached_key(|pod| pod.usefulness(crowds[&world.node_of(pod.object)], now));
    active.truncate(count);
    active
}

fn set_failure(status: &mut Value, reason: &str, message: Option<&String>, now: Now) {
    let mut conditions = status["conditions"].as_array().cloned().unwrap_or_default();
    if let Some(message) = message {
        convert::set_condition(&mut conditions, "ReplicaFailure", "True", reason, message, now.wall, false);
    } else {
        conditions.retain(|condition| condition["type"] != "ReplicaFailure");
    }
    convert::set_unless_empty(status, "conditions", conditions);
}

#[cfg(test)]
mod tests;
