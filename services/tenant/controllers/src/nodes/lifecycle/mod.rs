//! Detects nodes that have stopped sending heartbeats, and taints unhealthy nodes. `eviction` then deletes
//! their pods.
//!
//! The grace period is measured on this process's monotonic clock, from when *this* leader last observed a
//! change to the node's Lease or status. The timestamps in the Lease are not trusted. A new leader or a
//! resumed cluster therefore gives every node a new grace period, and a clock jump cannot expire one. The
//! period also restarts after a stall of this process or a loss of quorum, when no heartbeat could be
//! received. `zones` limits the eviction rate.
//!
//! Upstream: `pkg/controller/nodelifecycle`.

mod zones;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use api_machinery::{Document, Object, Status};
use api_reconcile::{EventText, ReconcileAction, ReconcilePlan};
use base_clock::{Timestamp, rfc3339};
use serde_json::{Value, json};

use crate::cache::InformerCache;
use crate::catalog::{ResourceId, res};
use crate::controller::{ChangeKind, ClockReading, Controller, ObjectChange, ObjectKey};
use crate::convert;
use crate::pending_work::TimerKind;

use super::taints;
use zones::{NodeHealth, ZoneEvictionLimiter};

/// Time without a heartbeat after which a node is unreachable. This is upstream's
/// `node-monitor-grace-period`.
const NODE_GRACE_PERIOD: Duration = Duration::from_secs(50);
/// Interval between checks of an unhealthy node, whose handling depends on the health of the other nodes.
const RECHECK_INTERVAL: Duration = Duration::from_secs(10);
/// A check that runs this much too late indicates that the process was paused or overloaded.
const STALL_THRESHOLD: Duration = Duration::from_secs(5);
/// Only a node that is at most this old gets the Event RegisteredNode. Upstream writes it for every node at
/// each start, which here would be each time that a cluster wakes.
const NEW_NODE_AGE_S: i64 = 60;
/// The seconds for which a kubelet may cache Secrets and ConfigMaps, unless it watches them. Upstream's TTL
/// controller sets 0 in clusters of up to 100 nodes.
const TTL_ANNOTATION: &str = "node.alpha.kubernetes.io/ttl";

#[derive(Default)]
pub struct NodeLifecycleController {
    nodes: HashMap<Arc<str>, NodeObservation>,
    zones: ZoneEvictionLimiter,
    /// No grace period starts before this time.
    monitoring_since: Duration,
    /// True if the store has rejected a write since the last reconcile.
    store_unavailable: bool,
    /// Events about added and removed nodes, which the node's next reconcile writes.
    pending_events: HashMap<Arc<str>, Vec<ReconcileAction>>,
}

struct NodeObservation {
    last_heartbeat_at: Duration,
    /// Derived from the Ready condition.
    health: NodeHealth,
    heartbeat: Option<Timestamp>,
    /// True if the node has stopped being ready and some of its pods are not yet marked not ready.
    must_mark_pods: bool,
}

impl Controller for NodeLifecycleController {
    fn name(&self) -> &'static str {
        "node-controller"
    }
    fn resources(&self) -> &'static [ResourceId] {
        &[res::NODES, res::LEASES, res::PODS]
    }
    /// Thousands of nodes can join or become unreachable at the same time.
    fn workers(&self) -> usize {
        32
    }
    fn timer_kind(&self, cache: &InformerCache, _now: ClockReading) -> TimerKind {
        let has_pods = |node: &str| cache.pods_on(node).any(|pod| !cache.is_deleting(pod));
        let has_pods_to_evict =
            self.nodes.iter().any(|(node, observed)| observed.health != NodeHealth::Ready && has_pods(node));
        if has_pods_to_evict { TimerKind::InMemory } else { TimerKind::Heartbeats }
    }

    fn keys_for_event(
        &mut self,
        cache: &InformerCache,
        change: &ObjectChange<'_>,
        now: ClockReading,
        enqueue: &mut dyn FnMut(ObjectKey),
    ) {
        let header = &change.object.header;
        match (change.resource, change.kind) {
            (res::NODES, ChangeKind::Deleted) => {
                self.nodes.remove(&*header.name);
                let message = format!("Removing Node {} from Controller", header.name);
                self.queue_event(cache, change.object, "RemovingNode", &message);
                enqueue(ObjectKey::for_object(res::NODES, change.object));
            }
            (res::NODES, _) => {
                let age_s = now.wall.as_second() - header.created.as_second();
                if age_s <= NEW_NODE_AGE_S && !self.nodes.contains_key(&*header.name) {
                    let message = format!("Registered Node {} in Controller", header.name);
                    self.queue_event(cache, change.object, "RegisteredNode", &message);
                }

                let (health, heartbeat) = readiness(change.object);
                let initial =
                    NodeObservation { last_heartbeat_at: now.mono, health, heartbeat, must_mark_pods: false };
                let observed = self.nodes.entry((*header.name).into()).or_insert(initial);

                let is_reachable_again =
                    observed.health == NodeHealth::Unreachable && health != NodeHealth::Unreachable;
                let last_heartbeat_at = if is_reachable_again || observed.heartbeat != heartbeat {
                    now.mono
                } else {
                    observed.last_heartbeat_at
                };
                let must_mark_pods = health != NodeHealth::Ready
                    && (observed.must_mark_pods || observed.health == NodeHealth::Ready);
                *observed = NodeObservation { last_heartbeat_at, health, heartbeat, must_mark_pods };
                enqueue(ObjectKey::for_object(res::NODES, change.object));
            }
            // A normal Lease renewal only updates the time. It does not enqueue the node.
            (res::LEASES, ChangeKind::Added | ChangeKind::Modified)
                if header.namespace.as_deref() == Some("kube-node-lease") =>
            {
                if let Some(observed) = self.nodes.get_mut(&*header.name) {
                    observed.last_heartbeat_at = now.mono;
                }
            }
            _ => {}
        }
    }

    fn plan(&mut self, cache: &InformerCache, key: &ObjectKey, now: ClockReading) -> ReconcilePlan {
        let mut plan = self.plan_health(cache, key, now);
        if let Some(mut events) = self.pending_events.remove(&key.name) {
            events.append(&mut plan.actions);
            plan.actions = events;
        }
        plan
    }

    fn on_error(&mut self, _key: &ObjectKey, status: &Status) {
        // If the controller cannot write, nodes cannot renew their Leases either.
        self.store_unavailable |= matches!(status.code, 503 | 504 | 507);
    }
}

impl NodeLifecycleController {
    fn queue_event(&mut self, cache: &InformerCache, node: &Object, reason: &'static str, message: &str) {
        let regarding = convert::involved_object(&cache.catalog().get(res::NODES).gvk, node);
        let text = EventText::normal(reason, format!("Node {} event: {message}", node.header.name));
        let events = self.pending_events.entry((*node.header.name).into()).or_default();
        // Keep only the last two, however often the node is recreated before its next reconcile.
        if events.len() == 2 {
            events.remove(0);
        }
        events.push(ReconcileAction::Event(regarding, text));
    }

    fn plan_health(&mut self, cache: &InformerCache, key: &ObjectKey, now: ClockReading) -> ReconcilePlan {
        let (Some((object, node)), Some(observed)) =
            (convert::get_with_document(cache, key), self.nodes.get_mut(&key.name))
        else {
            return ReconcilePlan::empty();
        };

        // Restart the grace period after a store outage or a stall, because heartbeats may have been missed.
        let health = observed.health;
        let is_late = now.mono
            > observed.last_heartbeat_at.max(self.monitoring_since) + NODE_GRACE_PERIOD + STALL_THRESHOLD;
        if std::mem::take(&mut self.store_unavailable) || (is_late && health != NodeHealth::Unreachable) {
            self.monitoring_since = now.mono;
        }

        let grace_remaining = (observed.last_heartbeat_at.max(self.monitoring_since) + NODE_GRACE_PERIOD)
            .saturating_sub(now.mono);
        if grace_remaining.is_zero() && health != NodeHealth::Unreachable {
            let status = json!({"status": {"conditions": unknown_conditions(&node, now.wall)}});
            let text =
                EventText::normal("NodeNotReady", format!("Node {} status is now: NodeNotReady", key.name));
            return ReconcilePlan::from_actions(vec![
                convert::patch(cache, res::NODES, object, Some("status"), status),
                ReconcileAction::Event(
                    convert::involved_object(&cache.catalog().get(res::NODES).gvk, object),
                    text,
                ),
            ]);
        }

        let mut plan = ReconcilePlan::after(match health {
            NodeHealth::Ready => grace_remaining,
            NodeHealth::NotReady => grace_remaining.min(RECHECK_INTERVAL),
            NodeHealth::Unreachable => RECHECK_INTERVAL,
        });

        let mut not_ready_patches = Vec::new();
        if observed.must_mark_pods || grace_remaining.is_zero() {
            let ready = cache.pods_on(&key.name).filter(|pod| cache.pod_state(pod).ready);
            not_ready_patches.extend(ready.map(|pod| mark_not_ready(cache, pod, now.wall)));
            observed.must_mark_pods &= !not_ready_patches.is_empty();
        }

        let may_evict = health != NodeHealth::Ready && self.may_evict(cache, object, &node, now);
        let existing = node.get_array("spec.taints").to_vec();
        let lacks_ttl = node.annotation(TTL_ANNOTATION).is_none();
        let desired = taints::desired_taints(&node.into_value(), may_evict, now.wall);
        if desired != existing {
            let mut patch = json!({"spec": {"taints": desired}});
            // Every new node's taints change when it becomes ready, so the annotation needs no write of its own.
            if lacks_ttl {
                patch["metadata"] = json!({"annotations": {TTL_ANNOTATION: "0"}});
            }
            plan.push(convert::patch(cache, res::NODES, object, None, patch));
        }

        plan.push_concurrent(not_ready_patches);
        plan
    }

    fn may_evict(
        &mut self,
        cache: &InformerCache,
        object: &Object,
        node: &Document,
        now: ClockReading,
    ) -> bool {
        // Nodes that were disconnected together reach the end of their grace periods at different times.
        // Count them as unreachable after half of it.
        let health = |node: &Object| match self.nodes.get(&*node.header.name) {
            Some(observed) if now.mono.saturating_sub(observed.last_heartbeat_at) < NODE_GRACE_PERIOD / 2 => {
                observed.health
            }
            _ => NodeHealth::Unreachable,
        };
        self.zones.refresh_counts(now.mono, cache.all(res::NODES).map(|node| (&**node, health(node))));
        let is_tainted = node.get_array("spec.taints").iter().any(taints::is_for_eviction);
        !self.zones.is_outage() && (is_tainted || self.zones.admit(object, now.mono))
    }
}

fn readiness(node: &Object) -> (NodeHealth, Option<Timestamp>) {
    let conditions = node.field("status.conditions").unwrap_or_default();
    let ready =
        conditions.as_array().and_then(|list| convert::condition(list, "Ready")).unwrap_or(&Value::Null);
    let health = match ready["status"].as_str() {
        Some("True") => NodeHealth::Ready,
        Some("Unknown") => NodeHealth::Unreachable,
        _ => NodeHealth::NotReady,
    };
    (health, convert::parse_time(ready.get("lastHeartbeatTime")))
}

/// Returns the node's conditions with the kubelet-reported ones set to Unknown.
fn unknown_conditions(node: &Document, now: Timestamp) -> Vec<Value> {
    let mut conditions = node.get_array("status.conditions").to_vec();
    for kind in ["Ready", "MemoryPressure", "DiskPressure", "PIDPressure"] {
        match conditions.iter_mut().find(|condition| condition["type"] == kind) {
            Some(existing) if existing["status"] == "Unknown" => {}
            Some(existing) => {
                existing["status"] = json!("Unknown");
                existing["reason"] = json!("NodeStatusUnknown");
                existing["message"] = json!("Kubelet stopped posting node status.");
                existing["lastTransitionTime"] = json!(rfc3339(now));
            }
            None => conditions.push(json!({
                "type": kind, "status": "Unknown", "reason": "NodeStatusNeverUpdated",
                "message": "Kubelet never posted node status.", "lastTransitionTime": rfc3339(now),
            })),
        }
    }
    conditions
}

/// Marks a pod on an unhealthy node as not ready, which removes it from Service endpoints.
fn mark_not_ready(cache: &InformerCache, pod: &Object, now: Timestamp) -> ReconcileAction {
    let condition = json!({"type": "Ready", "status": "False", "lastTransitionTime": rfc3339(now)});
    convert::patch_pod_status(cache, pod, json!({"conditions": [condition]})).with_events(
        &convert::involved_object(&cache.catalog().get(res::PODS).gvk, pod),
        Some(EventText::warning("NodeNotReady", "Node is not ready")),
        EventText::warning("NodeNotReady", "Node is not ready; failed to mark the pod as not ready: "),
    )
}

#[cfg(test)]
mod tests;
