//! Matches DeviceTaintRules with devices, and reports their effect in the condition `EvictionInProgress`.

use std::collections::BTreeSet;

use api_machinery::json::{items, text};
use api_machinery::{Object, steps};
use api_reconcile::ReconcilePlan;
use serde_json::{Value, json};

use super::{array_field, running_users, tolerated_seconds};
use crate::cache::InformerCache;
use crate::catalog::res;
use crate::controller::{ClockReading, ObjectKey};
use crate::draft::ObjectDraft;

const CONDITION: &str = "EvictionInProgress";

pub(super) struct TaintRule {
    selector: Value,
    effect: String,
    /// The rule's taint, but always with the effect `NoExecute`, so that an eviction can be predicted.
    taint: Value,
    evicted_pods: usize,
}

/// The devices and pods that a rule affects if its effect is `NoExecute`.
#[derive(Default)]
struct RuleImpact {
    allocated_devices: usize,
    pods: BTreeSet<ObjectKey>,
}

impl TaintRule {
    pub fn new(rule: &Object) -> TaintRule {
        let mut taint = rule.field("spec.taint").unwrap_or_default();
        let effect = text(&taint["effect"]).to_owned();
        taint["effect"] = json!("NoExecute");
        TaintRule {
            selector: rule.field("spec.deviceSelector").unwrap_or_default(),
            effect,
            taint,
            evicted_pods: 0,
        }
    }

    pub fn is_evicting(&self) -> bool {
        steps::charge(1);
        self.effect == "NoExecute"
    }

    /// Returns how long an allocated device may still be used. `None` means forever.
    pub fn seconds_left(&self, result: &Value, now: ClockReading) -> Option<u64> {
        if self.selects(result) { tolerated_seconds(result, &self.taint, now) } else { None }
    }

    /// Counts the eviction of a pod with these devices, if this rule is a cause of it.
    pub fn count_eviction(&mut self, results: &[Value], now: ClockReading) {
        if self.is_evicting() && results.iter().any(|result| self.seconds_left(result, now) == Some(0)) {
            self.evicted_pods += 1;
        }
    }

    /// Plans the update of the rule's condition.
    pub fn report(&self, cache: &InformerCache, key: &ObjectKey, now: ClockReading) -> ReconcilePlan {
        let Some(mut rule) = ObjectDraft::load(cache, key) else { return ReconcilePlan::empty() };
        let generation = rule.generation();
        let reported =
            rule.condition(CONDITION).filter(|condition| condition["observedGeneration"] == generation);
        let is_current = reported.is_some();
        let has_started =
            self.evicted_pods > 0 || reported.is_some_and(|condition| condition["reason"] != "NotStarted");

        let (reason, message) = match self.effect.as_str() {
            "NoExecute" => self.describe_progress(&self.impact(cache, now), has_started),
            _ if is_current => return ReconcilePlan::empty(),
            "None" => ("NoEffect", self.describe_dry_run(cache, &self.impact(cache, now))),
            _ => ("OtherEffect", "Eviction only happens for the NoExecute effect.".to_owned()),
        };
        if !rule.set_condition(CONDITION, reason == "PodsPendingEviction", reason, &message, now.wall)
            && is_current
        {
            return ReconcilePlan::empty();
        }

        let conditions =
            rule.get_mut("status.conditions").and_then(Value::as_array_mut).into_iter().flatten();
        for condition in conditions.filter(|condition| condition["type"] == CONDITION) {
            condition["observedGeneration"] = json!(generation);
        }
        ReconcilePlan::from_actions(vec![rule.update_status()])
    }

    /// An empty selector matches every device, and a missing one none.
    pub fn selects(&self, device: &Value) -> bool {
        steps::charge(1);
        self.selector
            .as_object()
            .is_some_and(|fields| fields.iter().all(|(name, value)| device[name] == *value))
    }

    fn impact(&self, cache: &InformerCache, now: ClockReading) -> RuleImpact {
        let mut impact = RuleImpact::default();
        for claim in cache.all(res::RESOURCE_CLAIMS) {
            let results = array_field(claim, "status.allocation.devices.results");
            impact.allocated_devices += results.iter().filter(|result| self.selects(result)).count();
            if results.iter().any(|result| self.seconds_left(result, now).is_some()) {
                impact.pods.extend(
                    running_users(cache, claim).into_iter().map(|pod| ObjectKey::for_object(res::PODS, pod)),
                );
            }
        }
        impact
    }

    fn describe_progress(&self, impact: &RuleImpact, has_started: bool) -> (&'static str, String) {
        let mut sentences = Vec::new();
        if !impact.pods.is_empty() {
            let pods = counted(impact.pods.len(), "pod needs", "pods need");
            sentences.push(format!("{pods} to be evicted in {}.", impact.namespaces()));
        }
        if self.evicted_pods > 0 {
            let pods = counted(self.evicted_pods, "pod", "pods");
            sentences.push(format!("{pods} evicted since starting the controller."));
        }

        let reason = match impact.pods.len() {
            1.. => "PodsPendingEviction",
            0 if has_started => "Completed",
            0 => "NotStarted",
        };
        (reason, sentences.join(" "))
    }

    fn describe_dry_run(&self, cache: &InformerCache, impact: &RuleImpact) -> String {
        let mut published = 0;
        for slice in cache.all(res::RESOURCE_SLICES) {
            let spec = slice.field("spec").unwrap_or_default();
            for device in items(&spec["devices"]) {
                let id =
                    json!({"driver": spec["driver"], "pool": spec["pool"]["name"], "device": device["name"]});
                published += usize::from(self.selects(&id));
            }
        }

        format!(
            "{} selected. {} selected. {} would be evicted in {} if the effect was NoExecute. This information \
             will not be updated again. Recreate the DeviceTaintRule to trigger an update.",
            counted(published, "published device", "published devices"),
            counted(impact.allocated_devices, "allocated device", "allocated devices"),
            counted(impact.pods.len(), "pod", "pods"),
            impact.namespaces(),
        )
    }
}

impl RuleImpact {
    fn namespaces(&self) -> String {
        let namespaces: BTreeSet<&str> = self.pods.iter().map(|pod| &*pod.namespace).collect();
        counted(namespaces.len(), "namespace", "different namespaces")
    }
}

fn counted(count: usize, singular: &str, plural: &str) -> String {
    format!("{count} {}", if count == 1 { singular } else { plural })
}
