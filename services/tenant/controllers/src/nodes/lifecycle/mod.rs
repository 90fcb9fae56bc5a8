//! Notices nodes that fell silent, and taints those that are unwell; `eviction` then moves their pods.
//!
//! Silence is time on this process's monotonic clock since *this* leader last saw the node's Lease (or
//! status) change; what the Lease says about time is not believed. So a new leader, a woken cluster or a
//! jumping clock gives every node a fresh grace period, and so do a stall of this process and a lost quorum, during
//! which nobody could be heard. How fast nodes are given up is in `zones`.

mod zones;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use api_machinery::{Document, Object, Status};
use api_reconcile::{Action, EventText, Plan};
use base_clock::{Timestamp, rfc3339};
use serde_json::{Value, json};

use crate::agenda::Timers;
use crate::catalog::{ResourceId, res};
use crate::controller::{Change, ChangeKind, Controller, Key, Now};
use crate::convert;
use crate::world::World;

use super::taints;
use zones::{Health, Zones};

/// Upstream's node-monitor-grace-period, rounded to what its documentation promises.
const GRACE: Duration = Duration::from_secs(40);
/// A node that is unwell is looked at again this often: what is done about it depends on the others.
const LOOK_AGAIN: Duration = Duration::from_secs(10);
/// A look that comes this much too late shows that the process was stopped or overloaded.
const STALL: Duration = Duration::from_secs(5);

#[derive(Default)]
pub struct NodeLifecycle {
    nodes: HashMap<Arc<str>, Seen>,
    zones: Zones,
    /// No silence before this counts.
    listening_since: Duration,
    /// The store has refused a write since the last look.
    is_deaf: bool,
}

struct Seen {
    heard: Duration,
    /// By the condition Ready.
    health: Health,
    heartbeat: Option<Timestamp>,
    /// It has stopped being ready, and its pods have not all been told.
    has_fallen: bool,
}

impl Controller for NodeLifecycle {
    fn name(&self) -> &'static str {
        "node-controller"
    }
    fn resources(&self) -> &'static [ResourceId] {
        &[res::NODES, res::LEASES, res::PODS]
    }
    /// Thousands of nodes join, or fall silent, together.
    fn workers(&self) -> usize {
        32
    }
    fn timers(&self, world: &World, _now: Now) -> Timers {
        let has_pods = |node: &str| world.pods_on(node).any(|pod| !world.is_deleting(pod));
        let waits = self.nodes.iter().any(|(node, seen)| seen.health != Health::Ready && has_pods(node));
        if waits { Timers::InMemory } else { Timers::Heartbeats }
    }

    fn concerns(&mut self, _world: &World, change: &Change<'_>, now: Now, wake: &mut dyn FnMut(Key)) {
        let header = &change.object.header;
        match (change.of, change.kind) {
            (res::NODES, ChangeKind::Gone) => drop(self.nodes.remove(&*header.name)),
            (res::NODES, _) => {
                let (health, heartbeat) = readiness(change.object);
                let fresh = Seen { heard: now.mono, health, heartbeat, has_fallen: false };
                let seen = self.nodes.entry((*header.name).into()).or_insert(fresh);
                let is_back = seen.health == Health::Silent && health != Health::Silent;
                let heard = if is_back || seen.heartbeat != heartbeat { now.mono } else { seen.heard };
                let has_fallen = health != Health::Ready && (seen.has_fallen || seen.health == Health::Ready);
                *seen = Seen { heard, health, heartbeat, has_fallen };
                wake(Key::of(res::NODES, change.object));
            }
            // The usual renewal ends here: no plan, no wake-up.
            (res::LEASES, ChangeKind::Seen | ChangeKind::Changed)
                if header.namespace.as_deref() == Some("kube-node-lease") =>
            {
                if let Some(seen) = self.nodes.get_mut(&*header.name) {
                    seen.heard = now.mono;
                }
            }
            _ => {}
        }
    }

    fn plan(&mut self, world: &World, key: &Key, now: Now) -> Plan {
        let (Some((object, node)), Some(seen)) = (convert::open(world, key), self.nodes.get_mut(&key.name))
        else {
            return Plan::nothing();
        };
        let health = seen.health;
        let is_late = now.mono > seen.heard.max(self.listening_since) + GRACE + STALL;
        if std::mem::take(&mut self.is_deaf) || (is_late && health != Health::Silent) {
            self.listening_since = now.mono;
        }
        let left = (seen.heard.max(self.listening_since) + GRACE).saturating_sub(now.mono);
        if left.is_zero() && health != Health::Silent {
            let status = json!({"status": {"conditions": unknown(&node, now.wall)}});
            let text =
                EventText::normal("NodeNotReady", format!("Node {} status is now: NodeNotReady", key.name));
            return Plan::of(vec![
                convert::patch(world, res::NODES, object, Some("status"), status),
                Action::Event(convert::regarding(&world.catalog().get(res::NODES).gvk, object), text),
            ]);
        }
        let mut plan = Plan::after(match health {
            Health::Ready => left,
            Health::NotReady => left.min(LOOK_AGAIN),
            Health::Silent => LOOK_AGAIN,
        });
        let mut marks = Vec::new();
        if seen.has_fallen || left.is_zero() {
            let ready = world.pods_on(&key.name).filter(|pod| world.state(pod).ready);
            marks.extend(ready.map(|pod| unready(world, pod, now.wall)));
            seen.has_fallen &= !marks.is_empty();
        }
        let may_evict = health != Health::Ready && self.may_evict(world, object, &node, now);
        let known = node.get_array("spec.taints").to_vec();
        let wanted = taints::wanted(&node.into_value(), may_evict, now.wall);
        if wanted != known {
            plan.push(convert::patch(world, res::NODES, object, None, json!({"spec": {"taints": wanted}})));
        }
        plan.each(marks);
        plan
    }

    fn failed(&mut self, _key: &Key, status: &Status) {
        // Where we cannot write, no node could renew its Lease.
        self.is_deaf |= matches!(status.code, 503 | 504 | 507);
    }
}

impl NodeLifecycle {
    fn may_evict(&mut self, world: &World, object: &Object, node: &Document, now: Now) -> bool {
        // Nodes that were cut off together reach the end of their grace one by one; by half of it they can be told.
        let health = |node: &Object| match self.nodes.get(&*node.header.name) {
            Some(seen) if now.mono.saturating_sub(seen.heard) < GRACE / 2 => seen.health,
            _ => Health::Silent,
        };
        self.zones.count(now.mono, world.all(res::NODES).map(|node| (&**node, health(node))));
        let is_tainted = node.get_array("spec.taints").iter().any(taints::is_for_eviction);
        !self.zones.is_outage() && (is_tainted || self.zones.admit(object, now.mono))
    }
}

fn readiness(node: &Object) -> (Health, Option<Timestamp>) {
    let conditions = node.field("status.conditions").unwrap_or_default();
    let ready =
        conditions.as_array().and_then(|all| convert::condition(all, "Ready")).unwrap_or(&Value::Null);
    let health = match ready["status"].as_str() {
        Some("True") => Health::Ready,
        Some("Unknown") => Health::Silent,
        _ => Health::NotReady,
    };
    (health, convert::time(ready.get("lastHeartbeatTime")))
}

/// The node's conditions, with those that its kubelet reports made unknown.
fn unknown(node: &Document, now: Timestamp) -> Vec<Value> {
    let mut conditions = node.get_array("status.conditions").to_vec();
    for kind in ["Ready", "MemoryPressure", "DiskPressure", "PIDPressure"] {
        match conditions.iter_mut().find(|condition| condition["type"] == kind) {
            Some(known) if known["status"] == "Unknown" => {}
            Some(known) => {
                known["status"] = json!("Unknown");
                known["reason"] = json!("NodeStatusUnknown");
                known["message"] = json!("Kubelet stopped posting node status.");
                known["lastTransitionTime"] = json!(rfc3339(now));
            }
            None => conditions.push(json!({
                "type": kind, "status": "Unknown", "reason": "NodeStatusNeverUpdated",
                "message": "Kubelet never posted node status.", "lastTransitionTime": rfc3339(now),
            })),
        }
    }
    conditions
}

/// Nothing is known to answer on such a node: its pods leave the endpoints.
fn unready(world: &World, pod: &Object, now: Timestamp) -> Action {
    let condition = json!({"type": "Ready", "status": "False", "lastTransitionTime": rfc3339(now)});
    convert::patch_pod_status(world, pod, json!({"conditions": [condition]})).reported(
        &convert::regarding(&world.catalog().get(res::PODS).gvk, pod),
        Some(EventText::warning("NodeNotReady", "Node is not ready")),
        EventText::warning("NodeNotReady", "Node is not ready; failed to mark the pod as not ready: "),
    )
}

#[cfg(test)]
mod tests;
