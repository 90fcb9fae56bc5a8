//! Says that a claim which asks for more than it has waits for its driver's resizer (KEP-284).
//!
//! That is all that is left of this controller since volumes are CSI's. `local_path` grows its own.

#[cfg(test)]
mod tests;

use api_reconcile::Plan;

use super::{PROVISIONED_BY, REQUESTED, bound_volume, local_path};
use crate::catalog::{ResourceId, res};
use crate::controller::{Change, Controller, Key, Now};
use crate::draft::Draft;
use crate::world::World;

pub struct Expansion;

impl Controller for Expansion {
    fn name(&self) -> &'static str {
        "expand-controller"
    }
    fn source(&self) -> &'static str {
        "volume_expand"
    }
    fn resources(&self) -> &'static [ResourceId] {
        &[res::CLAIMS, res::VOLUMES]
    }

    fn concerns(&mut self, _world: &World, change: &Change<'_>, _now: Now, wake: &mut dyn FnMut(Key)) {
        if change.of == res::CLAIMS
            && change.old.is_none_or(|old| old.field(REQUESTED) != change.object.field(REQUESTED))
        {
            wake(Key::of(res::CLAIMS, change.object));
        }
    }

    fn plan(&mut self, world: &World, key: &Key, _now: Now) -> Plan {
        let mut plan = Plan::nothing();
        if let Some(claim) = Draft::at(world, key)
            && let Some(volume) = outgrown(world, &claim)
            && volume.annotation(PROVISIONED_BY) != Some(local_path::PROVISIONER)
        {
            plan.push(
                claim.normal("ExternalExpanding", "waiting for an external controller to expand this PVC"),
            );
        }
        plan
    }
}

/// The volume of a claim that asks for more than it has.
pub(super) fn outgrown<'a>(world: &'a World, claim: &Draft<'_>) -> Option<Draft<'a>> {
    if claim.quantity(REQUESTED) > claim.quantity("status.capacity.storage") {
        bound_volume(world, claim)
    } else {
        None
    }
}
