//! Deletes pods whose devices have a `NoExecute` taint, once their claim tolerates it no longer (KEP-5055).
//!
//! Not here: DeviceTaintRules, whose API 1.36 does not serve by default.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::time::Duration;

use api_machinery::Object;
use api_reconcile::{Action, EventText, Plan};
use base_clock::rfc3339;
use serde_json::{Value, json};

use super::list;
use crate::agenda::Timers;
use crate::catalog::{ResourceId, res};
use crate::controller::{Change, ChangeKind, Controller, Key, Now};
use crate::convert;
use crate::nodes::taints;
use crate::world::World;

/// A toleration may name any number of seconds; a timer may not.
const LONGEST_WAIT: Duration = Duration::from_secs(86_400);

#[derive(Default)]
pub struct DeviceTaintEviction {
    /// By driver and pool, and by name.
    slices: BTreeMap<[String; 2], BTreeMap<Box<str>, Slice>>,
}

struct Slice {
    generation: i64,
    /// Those with the effect `NoExecute`, each with its device.
    taints: Vec<(String, Value)>,
}

impl Controller for DeviceTaintEviction {
    fn name(&self) -> &'static str {
        "device-taint-eviction-controller"
    }
    fn resources(&self) -> &'static [ResourceId] {
        &[res::RESOURCE_SLICES, res::RESOURCE_CLAIMS, res::PODS]
    }
    fn timers(&self, _world: &World, _now: Now) -> Timers {
        Timers::Stored
    }

    fn concerns(&mut self, world: &World, change: &Change<'_>, _now: Now, wake: &mut dyn FnMut(Key)) {
        match change.of {
            res::RESOURCE_CLAIMS => wake(Key::of(change.of, change.object)),
            res::RESOURCE_SLICES => {
                if let Some(old) = change.old {
                    self.see(old, false);
                }
                if self.see(change.object, change.kind != ChangeKind::Gone) {
                    world
                        .all(res::RESOURCE_CLAIMS)
                        .for_each(|claim| wake(Key::of(res::RESOURCE_CLAIMS, claim)));
                }
            }
            // It has got its node, or is seen for the first time.
            _ if !self.slices.is_empty() => {
                let namespace = change.object.header.namespace.as_deref().unwrap_or_default();
                for claim in super::claims::used_by(change.object) {
                    wake(Key::new(res::RESOURCE_CLAIMS, namespace, &claim));
                }
            }
            _ => {}
        }
    }

    fn plan(&mut self, world: &World, key: &Key, now: Now) -> Plan {
        let Some(claim) = world.at(key) else { return Plan::nothing() };
        let results = list(claim, "status.allocation.devices.results");
        match results.iter().filter_map(|result| self.seconds_left(result, now)).min() {
            None => return Plan::nothing(),
            Some(0) => {}
            Some(left) => return Plan::after(Duration::from_secs(left).min(LONGEST_WAIT)),
        }
        let mut plan = Plan::nothing();
        for user in list(claim, "status.reservedFor") {
            let pod = world.get(res::PODS, &key.namespace, user["name"].as_str().unwrap_or_default());
            let Some(pod) = pod.filter(|pod| user["uid"] == pod.header.uid.to_string()) else { continue };
            if world.node_of(pod).is_none() || world.is_deleting(pod) {
                continue;
            }
            let about = convert::regarding(&world.catalog().get(res::PODS).gvk, pod);
            plan.push(Action::Event(
                about,
                EventText::normal("DeviceTaintManagerEviction", "Marking for deletion"),
            ));
            if world.state(pod).disrupted_since.is_none() {
                let mark = json!({
                    "type": "DisruptionTarget", "status": "True", "reason": "DeletionByDeviceTaintManager",
                    "message": "Device Taint manager: deleting due to NoExecute taint",
                    "lastTransitionTime": rfc3339(now.wall),
                });
                plan.push(convert::patch_pod_status(world, pod, json!({"conditions": [mark]})));
            }
            plan.push(Action::Delete(convert::deletion(world, res::PODS, pod)));
        }
        plan
    }
}

impl DeviceTaintEviction {
    /// True when its pool has taints afterwards.
    fn see(&mut self, slice: &Object, is_there: bool) -> bool {
        let spec = slice.field("spec").unwrap_or_default();
        let id = [&spec["driver"], &spec["pool"]["name"]].map(text);
        let mut pool = self.slices.remove(&id).unwrap_or_default();
        pool.remove(&slice.header.name);
        if is_there {
            let taints = items(&spec["devices"]).iter().flat_map(|device| {
                let driving = items(&device["taints"]).iter().filter(|taint| taint["effect"] == "NoExecute");
                driving.map(|taint| (text(&device["name"]), taint.clone()))
            });
            let generation = spec["pool"]["generation"].as_i64().unwrap_or(0);
            pool.insert(slice.header.name.clone(), Slice { generation, taints: taints.collect() });
        }
        let has_taints = pool.values().any(|slice| !slice.taints.is_empty());
        if !pool.is_empty() {
            self.slices.insert(id, pool);
        }
        has_taints
    }

    /// Of one allocated device; `None`: for ever.
    fn seconds_left(&self, result: &Value, now: Now) -> Option<u64> {
        let pool = self.slices.get(&[&result["driver"], &result["pool"]].map(text))?;
        let latest = pool.values().map(|slice| slice.generation).max()?;
        let taints = pool.values().filter(|slice| slice.generation == latest).flat_map(|slice| &slice.taints);
        let left = taints.filter(|(device, _)| result["device"] == **device).filter_map(|(_, taint)| {
            let since = convert::time(taint.get("timeAdded")).unwrap_or(now.wall);
            let borne = u64::try_from(convert::seconds_between(since, now.wall)).unwrap_or(0);
            Some(
                taints::bears(items(&result["tolerations"]), std::slice::from_ref(taint))?
                    .saturating_sub(borne),
            )
        });
        left.min()
    }
}

fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}
fn items(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}
