//! The controller for ReplicaSets and ReplicationControllers, which differ only in their selector format.
//!
//! It maintains `spec.replicas` active pods: it adopts matching orphans, releases pods that no longer match,
//! creates missing pods, and deletes the lowest-ranked surplus pods.
//!
//! Upstream: `pkg/controller/replicaset`.

use std::collections::HashMap;
use std::sync::Arc;

use api_machinery::json::string_map;
use api_machinery::{Document, LabelSelector, Object, Status};
use api_reconcile::ReconcilePlan;
use serde_json::{Value, json};

use crate::cache::InformerCache;
use crate::catalog::{ResourceId, res};
use crate::controller::{ClockReading, Controller, ObjectChange, ObjectKey};
use crate::convert::{self, set_count};
use crate::runner::is_reportable;

use super::owners;
use super::pods::{self, BURST_REPLICAS, PodPhase, RECREATE_DELAY, WorkloadPod};

pub struct ReplicaSetController {
    resource: ResourceId,
    name: &'static str,
    resources: &'static [ResourceId],
    /// The reconcile error of each key, for the ReplicaFailure condition.
    failures: HashMap<ObjectKey, String>,
}

impl ReplicaSetController {
    pub fn new() -> ReplicaSetController {
        ReplicaSetController {
            resource: res::REPLICA_SETS,
            name: "replicaset-controller",
            resources: &[res::REPLICA_SETS, res::PODS, res::QUOTAS],
            failures: HashMap::new(),
        }
    }
    /// Creates the controller for ReplicationControllers.
    pub fn for_replication_controllers() -> ReplicaSetController {
        ReplicaSetController {
            resource: res::REPLICATION_CONTROLLERS,
            name: "replication-controller",
            resources: &[res::REPLICATION_CONTROLLERS, res::PODS, res::QUOTAS],
            failures: HashMap::new(),
        }
    }
}

impl Controller for ReplicaSetController {
    fn name(&self) -> &'static str {
        self.name
    }
    fn resources(&self) -> &'static [ResourceId] {
        self.resources
    }
    fn keys_for_event(
        &mut self,
        cache: &InformerCache,
        change: &ObjectChange<'_>,
        _now: ClockReading,
        enqueue: &mut dyn FnMut(ObjectKey),
    ) {
        if change.resource != res::QUOTAS {
            return owners::enqueue_owners(cache, change, self.resource, enqueue);
        }
        // The quota may now have room. Retry immediately, because the backoff can last a quarter of an hour.
        let namespace = change.object.header.namespace.as_deref();
        self.failures.keys().filter(|key| Some(&*key.namespace) == namespace).cloned().for_each(enqueue);
    }

    fn plan(&mut self, cache: &InformerCache, key: &ObjectKey, now: ClockReading) -> ReconcilePlan {
        let Some((set, document)) = convert::get_with_document(cache, key) else {
            self.failures.remove(key);
            return ReconcilePlan::empty();
        };
        let is_claimable = |pod: &Object| pod.controller().is_some() || !cache.pod_state(pod).is_terminated();
        let owned_pods = match owners::claim(cache, (self.resource, set), res::PODS, is_claimable, now) {
            Ok(claimed) => WorkloadPod::from_objects(cache, claimed),
            Err(plan) => return plan,
        };
        let active: Vec<WorkloadPod<'_>> =
            owned_pods.iter().copied().filter(WorkloadPod::is_active).collect();
        let desired = match cache.is_deleting(set) {
            true => active.len(),
            false => usize::try_from(document.get_i64("spec.replicas").unwrap_or(1)).unwrap_or(0),
        };
        let mut missing = desired.saturating_sub(active.len()).min(pods::burst_limit(set));
        let surplus = active.len().saturating_sub(desired).min(BURST_REPLICAS);
        if desired == active.len() {
            self.failures.remove(key);
        }

        let mut plan = ReconcilePlan::empty();
        let mut status = status(&document, &active, now, &mut plan);
        if self.resource == res::REPLICA_SETS {
            status["terminatingReplicas"] =
                json!(owned_pods.iter().filter(|pod| pod.is_terminating()).count());
        }
        let failure = self.failures.get(key);
        set_failure(&mut status, if missing > 0 { "FailedCreate" } else { "FailedDelete" }, failure, now);
        let failed_immediately = |pod: &WorkloadPod<'_>| {
            pod.state.phase == PodPhase::Failed && pods::is_just_created(pod.object, now)
        };
        if missing > 0 && owned_pods.iter().any(failed_immediately) {
            missing = 0;
            plan.requeue_within(RECREATE_DELAY);
        }
        let gvk = &cache.catalog().get(self.resource).gvk;
        let creates = (0..missing).map(|_| pods::from_template(document.get("spec.template"), gvk, set));
        let deletes = pods_to_delete(cache, set, active, surplus, now);
        plan.actions.extend(pods::resize(cache, (self.resource, set), creates.collect(), &deletes));
        plan.actions.extend(convert::write_status(cache, self.resource, &document, status));
        // After a failure, write the status first, because the pod actions may fail again.
        if failure.is_some() {
            plan.actions.reverse();
        }
        plan
    }

    fn on_error(&mut self, key: &ObjectKey, status: &Status) {
        // Keep the first message. Each one names a different pod, so writing it would trigger a reconcile
        // before the backoff ends.
        if is_reportable(status) {
            self.failures.entry(key.clone()).or_insert_with(|| status.message.clone());
        }
    }
}

fn status(set: &Document, active: &[WorkloadPod<'_>], now: ClockReading, plan: &mut ReconcilePlan) -> Value {
    let min_ready = set.get_i64("spec.minReadySeconds").unwrap_or(0);
    let labels = set.get("spec.template.metadata.labels").map(string_map).unwrap_or_default();
    let all_labels = LabelSelector::from_map(&labels);
    let mut ready = 0;
    let mut available = 0;
    let mut labeled = 0;
    for pod in active {
        labeled += i64::from(all_labels.matches(&pod.object.header.labels));
        ready += i64::from(pod.state.ready);
        available += i64::from(pod.state.is_available(min_ready, now, plan));
    }
    let mut status = set.status().cloned().unwrap_or(json!({}));
    status["replicas"] = json!(active.len());
    set_count(&mut status, "fullyLabeledReplicas", labeled, false);
    set_count(&mut status, "readyReplicas", ready, false);
    set_count(&mut status, "availableReplicas", available, false);
    set_count(&mut status, "observedGeneration", set.generation(), false);
    status
}

fn pods_to_delete<'a>(
    cache: &InformerCache,
    set: &Object,
    mut active: Vec<WorkloadPod<'a>>,
    count: usize,
    now: ClockReading,
) -> Vec<WorkloadPod<'a>> {
    if count == 0 {
        return Vec::new();
    }
    // Pods per node, of this set and its siblings under the same owner.
    let owner = set.controller().and_then(|owner| owner.uid.parse().ok());
    let namespace = set.header.namespace.as_deref().unwrap_or_default();
    let siblings =
        owner.map(|owner| cache.controlled_by(res::REPLICA_SETS, namespace, &owner)).unwrap_or_default();
    let siblings = siblings.into_iter().filter(|sibling| sibling.header.uid != set.header.uid);
    let related = siblings.flat_map(|item| {
        WorkloadPod::from_objects(cache, cache.controlled_by(res::PODS, namespace, &item.header.uid))
    });
    let mut pods_per_node: HashMap<Option<&Arc<str>>, usize> = HashMap::new();
    for pod in related.filter(WorkloadPod::is_active) {
        *pods_per_node.entry(cache.node_of(pod.object)).or_default() += 1;
    }
    for pod in &active {
        *pods_per_node.entry(cache.node_of(pod.object)).or_default() += 1;
    }
    active.sort_by_cached_key(|pod| pod.deletion_rank(pods_per_node[&cache.node_of(pod.object)], now));
    active.truncate(count);
    active
}

fn set_failure(status: &mut Value, reason: &str, message: Option<&String>, now: ClockReading) {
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
