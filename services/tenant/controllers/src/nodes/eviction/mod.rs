//! Deletes pods from nodes with `NoExecute` taints, once they have borne them for as long as they tolerate.
//!
//! The time runs for each pod from when this leader first saw it under the taint. Source: "Taint based Evictions" in
//! the Taints and Tolerations concept page.

use std::collections::HashMap;
use std::time::Duration;

use api_reconcile::{Action, EventText, Plan};
use base_clock::rfc3339;
use serde_json::{Value, json};
use uuid::Uuid;

use crate::agenda::Timers;
use crate::catalog::{ResourceId, res};
use crate::controller::{Change, ChangeKind, Controller, Key, Now};
use crate::convert;
use crate::world::World;

use super::taints;

#[derive(Default)]
pub struct TaintEviction {
    /// The `NoExecute` taints of the nodes that have any.
    tainted: HashMap<Box<str>, Vec<Value>>,
    bearing_since: HashMap<Uuid, Duration>,
}

impl Controller for TaintEviction {
    fn name(&self) -> &'static str {
        "node-controller"
    }
    fn source(&self) -> &'static str {
        "taint-eviction-controller"
    }
    fn resources(&self) -> &'static [ResourceId] {
        &[res::NODES, res::PODS]
    }
    fn timers(&self, _world: &World, _now: Now) -> Timers {
        if self.bearing_since.is_empty() { Timers::Stored } else { Timers::InMemory }
    }

    fn concerns(&mut self, world: &World, change: &Change<'_>, _now: Now, wake: &mut dyn FnMut(Key)) {
        let header = &change.object.header;
        if change.of == res::NODES {
            let all = change.object.field("spec.taints").filter(|_| change.kind != ChangeKind::Gone);
            let all = all.iter().filter_map(Value::as_array).flatten();
            let taints: Vec<Value> = all.filter(|taint| taint["effect"] == "NoExecute").cloned().collect();
            if self.tainted.remove(&header.name).unwrap_or_default() != taints {
                world.pods_on(&header.name).for_each(|pod| wake(Key::of(res::PODS, pod)));
            }
            if !taints.is_empty() {
                self.tainted.insert(header.name.clone(), taints);
            }
        } else if change.kind == ChangeKind::Gone || header.deleting_since.is_some() {
            self.bearing_since.remove(&header.uid);
        } else if world.node_of(change.object).is_some_and(|node| self.tainted.contains_key(&**node)) {
            wake(Key::of(res::PODS, change.object));
        }
    }

    fn plan(&mut self, world: &World, key: &Key, now: Now) -> Plan {
        let Some(pod) = world.at(key).filter(|pod| !world.is_deleting(pod)) else { return Plan::nothing() };
        let say = |what: &str| {
            let text = EventText::normal(
                "TaintManagerEviction",
                format!("{what} Pod {}/{}", key.namespace, key.name),
            );
            Action::Event(convert::regarding(&world.catalog().get(res::PODS).gvk, pod), text)
        };
        let tolerations = pod.field("spec.tolerations").unwrap_or_default();
        let tolerations = tolerations.as_array().map_or(&[][..], Vec::as_slice);
        let taints = world.node_of(pod).and_then(|node| self.tainted.get(&**node));
        let Some(seconds) = taints.and_then(|taints| taints::bears(tolerations, taints)) else {
            let was_due = self.bearing_since.remove(&pod.header.uid);
            return Plan::of(Vec::from_iter(was_due.map(|_| say("Cancelling deletion of"))));
        };
        let since = *self.bearing_since.entry(pod.header.uid).or_insert(now.mono);
        let left = Duration::from_secs(seconds).saturating_sub(now.mono.saturating_sub(since));
        if !left.is_zero() {
            return Plan::after(left);
        }
        let mut plan = Plan::of(vec![say("Marking for deletion")]);
        if world.state(pod).disrupted_since.is_none() {
            let mark = json!({
                "type": "DisruptionTarget", "status": "True", "reason": "DeletionByTaintManager",
                "message": "Taint manager: deleting due to NoExecute taint", "lastTransitionTime": rfc3339(now.wall),
            });
            plan.push(convert::patch_pod_status(world, pod, json!({"conditions": [mark]})));
        }
        plan.push(Action::Delete(convert::deletion(world, res::PODS, pod)));
        plan
    }
}

#[cfg(test)]
mod tests;
