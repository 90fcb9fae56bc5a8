//! Maintains the condition `Unused` of bound claims, whose transition time says since when no pod needs them
//! (KEP-5541).
//!
//! Upstream: `updateUnusedCondition` in `pkg/controller/volume/pvcprotection`.

use std::collections::BTreeSet;

use api_kinds::FeatureGate;
use api_machinery::Object;
use api_reconcile::ReconcilePlan;
use serde_json::Value;

use super::{ClaimUse, claims_of};
use crate::cache::InformerCache;
use crate::catalog::{ResourceId, res};
use crate::controller::{ChangeKind, ClockReading, Controller, ObjectChange, ObjectKey};
use crate::draft::ObjectDraft;
use crate::references::body_contains;

const NOT_IN_USE: &str = "NoPodsUsingPVC";
const IN_USE: &str = "PodUsingPVC";
const REASONS: [&str; 2] = [NOT_IN_USE, IN_USE];

#[derive(Default)]
pub struct UnusedClaimController {
    /// Each claim with the name of a pod that refers to it and has not terminated.
    users: BTreeSet<(ObjectKey, Box<str>)>,
}

impl UnusedClaimController {
    fn is_in_use(&self, cache: &InformerCache, key: &ObjectKey, claim: &Object) -> bool {
        let users = self.users.range((key.clone(), Box::from(""))..).take_while(|(other, _)| other == key);
        let mut pods = users.filter_map(|(_, name)| cache.get(res::PODS, &key.namespace, name));
        pods.any(|pod| ClaimUse::all(pod).iter().any(|claim_use| claim_use.refers_to(pod, claim)))
    }
}

impl Controller for UnusedClaimController {
    fn name(&self) -> &'static str {
        "pvc-protection-controller"
    }
    fn resources(&self) -> &'static [ResourceId] {
        &[res::CLAIMS, res::PODS]
    }

    fn keys_for_event(
        &mut self,
        cache: &InformerCache,
        change: &ObjectChange<'_>,
        _now: ClockReading,
        enqueue: &mut dyn FnMut(ObjectKey),
    ) {
        if !cache.version.has(FeatureGate::PersistentVolumeClaimUnusedSinceTime) {
            if change.resource == res::CLAIMS
                && REASONS.iter().any(|reason| body_contains(change.object, reason))
            {
                enqueue(ObjectKey::for_object(change.resource, change.object));
            }
            return;
        }
        if change.resource == res::CLAIMS {
            return enqueue(ObjectKey::for_object(change.resource, change.object));
        }

        let pod = change.object;
        let is_active = change.kind != ChangeKind::Deleted && !cache.pod_state(pod).is_terminated();
        let replaced = change.old.filter(|old| old.header.uid != pod.header.uid);
        for (pod, is_user) in replaced.map(|old| (old, false)).into_iter().chain([(pod, is_active)]) {
            for claim in claims_of(pod) {
                let entry = (claim.clone(), pod.header.name.clone());
                let has_changed = if is_user { self.users.insert(entry) } else { self.users.remove(&entry) };
                if has_changed {
                    enqueue(claim);
                }
            }
        }
    }

    fn plan(&mut self, cache: &InformerCache, key: &ObjectKey, now: ClockReading) -> ReconcilePlan {
        let mut plan = ReconcilePlan::empty();
        let claim = ObjectDraft::load(cache, key);
        let Some(mut claim) =
            claim.filter(|claim| claim.text("status.phase") == "Bound" && !claim.is_deleting())
        else {
            return plan;
        };

        // After a rollback, a stale condition could lead a user to delete a volume that is in use.
        if !cache.version.has(FeatureGate::PersistentVolumeClaimUnusedSinceTime) {
            if claim.condition("Unused").is_some()
                && let Some(Value::Array(conditions)) = claim.get_mut("status.conditions")
            {
                conditions.retain(|condition| condition["type"] != "Unused");
                plan.push(claim.update_status());
            }
            return plan;
        }

        let is_unused = !self.is_in_use(cache, key, claim.object);
        let (reason, message) = match is_unused {
            true => (NOT_IN_USE, "No pods are currently referencing this PVC"),
            false => (IN_USE, "A pod is currently referencing this PVC"),
        };
        if claim.set_condition("Unused", is_unused, reason, message, now.wall) {
            plan.push(claim.update_status());
        }
        plan
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::test_fixture::{ControllerFixture, timestamp_at};

    fn condition(fixture: &mut ControllerFixture<UnusedClaimController>) -> Value {
        fixture.reconcile_until_idle();
        fixture.read(res::CLAIMS, "c")["status"]["conditions"][0].clone()
    }

    #[test]
    fn a_claim_is_unused_from_the_end_of_its_last_pod() {
        let mut fixture = ControllerFixture::new(UnusedClaimController::default()).in_version(37);
        fixture.put(res::CLAIMS, "c", json!({"status": {"phase": "Bound"}}));
        assert_eq!(condition(&mut fixture)["status"], "True");

        for name in ["a", "b"] {
            fixture.put(
                res::PODS,
                name,
                json!({"spec": {"volumes": [{"persistentVolumeClaim": {"claimName": "c"}}]}}),
            );
        }
        fixture.remove(res::PODS, "a");
        assert_eq!(condition(&mut fixture)["status"], "False");

        fixture.advance(60);
        fixture.edit(res::PODS, "b", json!({"status": {"phase": "Succeeded"}}));
        assert_eq!(condition(&mut fixture)["status"], "True");
        assert_eq!(condition(&mut fixture)["lastTransitionTime"], timestamp_at(60));
        assert!(fixture.controller.users.is_empty());
    }

    #[test]
    fn the_condition_needs_37_and_a_bound_claim() {
        let stale = json!([{"type": "Unused", "status": "True", "reason": NOT_IN_USE}]);
        for (minor, phase, conditions) in
            [(36, "Bound", json!([])), (36, "Bound", stale), (37, "Pending", json!([]))]
        {
            let mut fixture = ControllerFixture::new(UnusedClaimController::default()).in_version(minor);
            fixture.put(res::CLAIMS, "c", json!({"status": {"phase": phase, "conditions": conditions}}));
            assert_eq!(condition(&mut fixture), Value::Null);
        }
    }
}
