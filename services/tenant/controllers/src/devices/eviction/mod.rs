//! Deletes pods whose devices have a `NoExecute` taint that their claim no longer tolerates (KEP-5055).
//! A taint comes from the device's ResourceSlice or from a DeviceTaintRule (`rules`).
//!
//! Upstream: `pkg/controller/devicetainteviction`.

mod rules;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use api_kinds::FeatureGate;
use api_machinery::Object;
use api_machinery::json::{items, text};
use api_reconcile::{EventText, ReconcileAction, ReconcilePlan};
use base_clock::rfc3339;
use serde_json::{Value, json};

use self::rules::TaintRule;
use super::array_field;
use crate::cache::InformerCache;
use crate::catalog::{ResourceId, res};
use crate::controller::{ChangeKind, ClockReading, Controller, ObjectChange, ObjectKey};
use crate::convert;
use crate::nodes::taints;
use crate::pending_work::TimerKind;

/// Maximum requeue delay. `tolerationSeconds` can be larger than a timer supports.
const MAX_REQUEUE_DELAY: Duration = Duration::from_secs(86_400);

#[derive(Default)]
pub struct DeviceTaintEviction {
    /// ResourceSlices by (driver, pool) and then by name.
    slices: BTreeMap<[String; 2], BTreeMap<Box<str>, SliceTaints>>,
    rules: BTreeMap<ObjectKey, TaintRule>,
}

struct SliceTaints {
    generation: i64,
    /// The `NoExecute` taints, each with the name of its device.
    taints: Vec<(String, Value)>,
}

impl Controller for DeviceTaintEviction {
    fn name(&self) -> &'static str {
        "device-taint-eviction-controller"
    }
    fn resources(&self) -> &'static [ResourceId] {
        &[res::RESOURCE_SLICES, res::RESOURCE_CLAIMS, res::PODS, res::DEVICE_TAINT_RULES]
    }
    fn timer_kind(&self, _cache: &InformerCache, _now: ClockReading) -> TimerKind {
        TimerKind::Stored
    }

    fn keys_for_event(
        &mut self,
        cache: &InformerCache,
        change: &ObjectChange<'_>,
        _now: ClockReading,
        enqueue: &mut dyn FnMut(ObjectKey),
    ) {
        match change.resource {
            res::RESOURCE_CLAIMS => {
                enqueue(ObjectKey::for_object(change.resource, change.object));
                for claim in change.old.into_iter().chain([change.object]) {
                    self.enqueue_rules_of(claim, enqueue);
                }
            }
            res::DEVICE_TAINT_RULES => {
                if !cache.version.has(FeatureGate::DraDeviceTaintRules) || !self.index_rule(change) {
                    return;
                }

                let key = ObjectKey::for_object(change.resource, change.object);
                if self.rules[&key].is_evicting() {
                    enqueue_claims(cache, enqueue);
                }
                enqueue(key);
            }
            res::RESOURCE_SLICES => {
                if let Some(old) = change.old {
                    self.index_slice(old, false);
                }
                if self.index_slice(change.object, change.kind != ChangeKind::Deleted) {
                    enqueue_claims(cache, enqueue);
                }
            }
            // A pod changed: it may have been bound to a node, or observed for the first time.
            _ if !self.slices.is_empty() || !self.rules.is_empty() => {
                let namespace = change.object.header.namespace.as_deref().unwrap_or_default();
                for claim in super::claims::claim_names_of(change.object) {
                    if let Some(claim) = cache.get(res::RESOURCE_CLAIMS, namespace, &claim) {
                        self.enqueue_rules_of(claim, enqueue);
                    }
                    enqueue(ObjectKey::new(res::RESOURCE_CLAIMS, namespace, &claim));
                }
            }
            _ => {}
        }
    }

    fn plan(&mut self, cache: &InformerCache, key: &ObjectKey, now: ClockReading) -> ReconcilePlan {
        if key.resource == res::DEVICE_TAINT_RULES {
            return self.rules.get(key).map(|rule| rule.report(cache, key, now)).unwrap_or_default();
        }

        let Some(claim) = cache.get_by_key(key) else { return ReconcilePlan::empty() };
        let results = array_field(claim, "status.allocation.devices.results");
        match results.iter().filter_map(|result| self.seconds_left(result, now)).min() {
            None => return ReconcilePlan::empty(),
            Some(0) => {}
            Some(remaining_seconds) => {
                return ReconcilePlan::after(Duration::from_secs(remaining_seconds).min(MAX_REQUEUE_DELAY));
            }
        }

        let mut plan = ReconcilePlan::empty();
        for pod in running_users(cache, claim) {
            let regarding = convert::involved_object(&cache.catalog().get(res::PODS).gvk, pod);
            plan.push(ReconcileAction::Event(
                regarding,
                EventText::normal("DeviceTaintManagerEviction", "Marking for deletion"),
            ));
            if cache.pod_state(pod).disrupted_since.is_none() {
                self.rules.values_mut().for_each(|rule| rule.count_eviction(&results, now));
                let condition = json!({
                    "type": "DisruptionTarget", "status": "True", "reason": "DeletionByDeviceTaintManager",
                    "message": "Device Taint manager: deleting due to NoExecute taint",
                    "lastTransitionTime": rfc3339(now.wall),
                });
                plan.push(convert::patch_pod_status(cache, pod, json!({"conditions": [condition]})));
            }
            plan.push(ReconcileAction::Delete(convert::delete_request(cache, res::PODS, pod)));
        }
        plan
    }
}

impl DeviceTaintEviction {
    /// Updates the index for one slice. Returns true if the slice's pool has taints afterward.
    fn index_slice(&mut self, slice: &Object, exists: bool) -> bool {
        let spec = slice.field("spec").unwrap_or_default();
        let id = [&spec["driver"], &spec["pool"]["name"]].map(text).map(str::to_owned);
        let mut pool = self.slices.remove(&id).unwrap_or_default();
        pool.remove(&slice.header.name);
        if exists {
            let taints = items(&spec["devices"]).iter().flat_map(|device| {
                let no_execute =
                    items(&device["taints"]).iter().filter(|taint| taint["effect"] == "NoExecute");
                no_execute.map(|taint| (text(&device["name"]).to_owned(), taint.clone()))
            });
            let generation = spec["pool"]["generation"].as_i64().unwrap_or(0);
            pool.insert(slice.header.name.clone(), SliceTaints { generation, taints: taints.collect() });
        }
        let has_taints = pool.values().any(|slice| !slice.taints.is_empty());
        if !pool.is_empty() {
            self.slices.insert(id, pool);
        }
        has_taints
    }

    /// Returns how long the taints of one allocated device are still tolerated. `None` means forever.
    fn seconds_left(&self, result: &Value, now: ClockReading) -> Option<u64> {
        let pool = self.slices.get(&[&result["driver"], &result["pool"]].map(text).map(str::to_owned));
        let slices = || pool.into_iter().flat_map(BTreeMap::values);
        let latest = slices().map(|slice| slice.generation).max();
        let published = slices()
            .filter(|slice| Some(slice.generation) == latest)
            .flat_map(|slice| &slice.taints)
            .filter(|(device, _)| result["device"] == **device)
            .filter_map(|(_, taint)| tolerated_seconds(result, taint, now));

        let rules = self.rules.values().filter(|rule| rule.is_evicting());
        published.chain(rules.filter_map(|rule| rule.seconds_left(result, now))).min()
    }

    /// Returns true if the rule is new or has a new spec.
    fn index_rule(&mut self, change: &ObjectChange<'_>) -> bool {
        let key = ObjectKey::for_object(change.resource, change.object);
        if change.kind == ChangeKind::Deleted {
            self.rules.remove(&key);
            return false;
        }

        let version = |rule: &Arc<Object>| (rule.header.uid, rule.header.generation);
        let has_changed = change.old.map(version) != Some(version(change.object));
        if has_changed {
            self.rules.insert(key, TaintRule::new(change.object));
        }
        has_changed
    }

    /// Enqueues the rules whose progress depends on this claim.
    fn enqueue_rules_of(&self, claim: &Object, enqueue: &mut dyn FnMut(ObjectKey)) {
        if self.rules.is_empty() {
            return;
        }
        let results = array_field(claim, "status.allocation.devices.results");
        for (key, rule) in &self.rules {
            if rule.is_evicting() && results.iter().any(|result| rule.selects(result)) {
                enqueue(key.clone());
            }
        }
    }
}

fn enqueue_claims(cache: &InformerCache, enqueue: &mut dyn FnMut(ObjectKey)) {
    cache
        .all(res::RESOURCE_CLAIMS)
        .for_each(|claim| enqueue(ObjectKey::for_object(res::RESOURCE_CLAIMS, claim)));
}

/// Returns the claim's pods that have a node and are not being deleted.
fn running_users<'a>(cache: &'a InformerCache, claim: &Object) -> Vec<&'a Arc<Object>> {
    let namespace = claim.header.namespace.as_deref().unwrap_or_default();
    let find = |user: Value| {
        let pod = cache.get(res::PODS, namespace, user["name"].as_str()?)?;
        let is_running = cache.node_of(pod).is_some() && !cache.is_deleting(pod);
        (is_running && user["uid"] == pod.header.uid.to_string()).then_some(pod)
    };
    array_field(claim, "status.reservedFor").into_iter().filter_map(find).collect()
}

/// Returns how long an allocated device still tolerates a `NoExecute` taint. `None` means forever.
fn tolerated_seconds(result: &Value, taint: &Value, now: ClockReading) -> Option<u64> {
    let since = convert::parse_time(taint.get("timeAdded")).unwrap_or(now.wall);
    let elapsed = u64::try_from(convert::seconds_between(since, now.wall)).unwrap_or(0);
    let tolerated = taints::toleration_seconds(items(&result["tolerations"]), std::slice::from_ref(taint))?;
    Some(tolerated.saturating_sub(elapsed))
}
