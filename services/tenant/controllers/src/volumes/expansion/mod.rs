//! Records an Event when a claim requests more than its capacity and waits for its driver's resizer
//! (KEP-284).
//!
//! CSI drivers perform the resize, so this controller has nothing else to do. `local_path` expands its own
//! volumes.
//!
//! Upstream: `pkg/controller/volume/expand`.

#[cfg(test)]
mod tests;

use api_reconcile::ReconcilePlan;

use super::{PROVISIONED_BY, REQUESTED_STORAGE_PATH, bound_volume, local_path};
use crate::cache::InformerCache;
use crate::catalog::{ResourceId, res};
use crate::controller::{ClockReading, Controller, ObjectChange, ObjectKey};
use crate::draft::ObjectDraft;

pub struct ExpandController;

impl Controller for ExpandController {
    fn name(&self) -> &'static str {
        "expand-controller"
    }
    fn event_source(&self) -> &'static str {
        "volume_expand"
    }
    fn resources(&self) -> &'static [ResourceId] {
        &[res::CLAIMS, res::VOLUMES]
    }

    fn keys_for_event(
        &mut self,
        _cache: &InformerCache,
        change: &ObjectChange<'_>,
        _now: ClockReading,
        enqueue: &mut dyn FnMut(ObjectKey),
    ) {
        if change.resource == res::CLAIMS
            && change.old.is_none_or(|old| {
                old.field(REQUESTED_STORAGE_PATH) != change.object.field(REQUESTED_STORAGE_PATH)
            })
        {
            enqueue(ObjectKey::for_object(res::CLAIMS, change.object));
        }
    }

    fn plan(&mut self, cache: &InformerCache, key: &ObjectKey, _now: ClockReading) -> ReconcilePlan {
        let mut plan = ReconcilePlan::empty();
        if let Some(claim) = ObjectDraft::load(cache, key)
            && let Some(volume) = volume_to_expand(cache, &claim)
            && volume.annotation(PROVISIONED_BY) != Some(local_path::PROVISIONER)
        {
            plan.push(
                claim.normal_event(
                    "ExternalExpanding",
                    "waiting for an external controller to expand this PVC",
                ),
            );
        }
        plan
    }
}

/// Returns the bound volume of a claim that requests more than its current capacity.
pub(super) fn volume_to_expand<'a>(
    cache: &'a InformerCache,
    claim: &ObjectDraft<'_>,
) -> Option<ObjectDraft<'a>> {
    if claim.quantity(REQUESTED_STORAGE_PATH) > claim.quantity("status.capacity.storage") {
        bound_volume(cache, claim)
    } else {
        None
    }
}
