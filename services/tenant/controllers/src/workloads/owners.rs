//! Which objects are whose: adoption and release by selector and controller reference.
//!
//! An object with another controller is never touched, so workloads whose selectors overlap do not fight.
//! Source: the design proposal "ControllerRef".

use std::sync::Arc;

use api_machinery::{Document, Object};
use api_reconcile::{Action, EventText, Plan};
use serde_json::{Value, json};

use crate::catalog::{ResourceId, res};
use crate::controller::{Change, ChangeKind, Key, Now};
use crate::convert;
use crate::world::World;

use super::job::FINALIZER;
use super::pods::{MOMENT, is_brand_new};

/// Wakes the controller, of the resource `of`, of an object that changed; for an orphan, whoever would adopt it.
pub(super) fn wake(world: &World, change: &Change<'_>, of: ResourceId, wake: &mut dyn FnMut(Key)) {
    if change.of == of {
        return wake(Key::of(of, change.object));
    }
    if world.count(of) == 0 {
        return;
    }
    let header = &change.object.header;
    let namespace = header.namespace.as_deref().unwrap_or_default();
    let (new, old) = (change.object.controller(), change.old.and_then(|old| old.controller()));
    for owner in new.into_iter().chain(old.filter(|_| old != new)) {
        if owner.kind == world.catalog().get(of).gvk.kind {
            wake(Key::new(of, namespace, &owner.name));
        }
    }
    let is_same = old.is_none() && change.old.is_some_and(|old| old.header.labels == header.labels);
    if new.is_none() && !is_same && change.kind != ChangeKind::Gone {
        world.selecting(of, change.object).for_each(|owner| wake(Key::of(of, owner)));
    }
}

/// A warning in the place of a `child` that its owner would release at once and then make again, for ever.
pub(super) fn refuse_stray(
    world: &World,
    (of, owner): (ResourceId, &Object),
    child: &Document,
) -> Option<Action> {
    world.selector(owner).filter(|selector| !selector.matches(&child.labels()))?;
    let text = "the selector does not match the objects that would be created: recreate this object with a selector \
     that has no controller-managed label, such as pod-template-hash or controller-revision-hash";
    let about = convert::regarding(&world.catalog().get(of).gvk, owner);
    Some(Action::Event(about, EventText::warning("FailedCreate", text)))
}

/// The objects of the resource `children` that `owner` controls; or, if it has to adopt or release some first, the
/// plan for that. `accepts` is a further condition beside the selector.
pub(super) fn claim<'a>(
    world: &'a World,
    (of, owner): (ResourceId, &Object),
    children: ResourceId,
    accepts: impl Fn(&Object) -> bool,
    now: Now,
) -> Result<Vec<&'a Arc<Object>>, Plan> {
    // Validation refuses a selector of everything; nothing may be done in its name.
    let selector = world.selector(owner).filter(|one| !one.is_everything()).ok_or_else(Plan::nothing)?;
    let matches = |child: &Object| selector.matches(&child.header.labels) && accepts(child);
    let namespace = owner.header.namespace.as_deref().unwrap_or_default();
    let (own, strays): (Vec<_>, Vec<_>) = world
        .controlled_by(children, namespace, &owner.header.uid)
        .into_iter()
        .partition(|child| matches(child));
    if world.is_deleting(owner) {
        return Ok(own);
    }
    // A webhook that rewrites labels makes every new child a stray.
    if strays.iter().any(|child| is_brand_new(child, now)) {
        return Err(Plan::after(MOMENT));
    }
    let (resource, uid) = (world.catalog().get(of), owner.header.uid.to_string());
    let others = |child: &Object| -> Vec<Value> {
        child.header.owners.iter().filter(|one| one.uid != uid).map(|one| json!(one)).collect()
    };
    let release =
        |child| convert::patch_metadata(world, children, child, json!({"ownerReferences": others(child)}));
    let mut plan = Plan::nothing();
    plan.each(strays.into_iter().map(|child| release(child)));

    let is_orphan =
        |child: &&Arc<Object>| child.controller().is_none() && matches(child) && !world.is_deleting(child);
    let adopt = |child: &Arc<Object>| {
        let mut owners = others(child);
        owners.push(convert::controller_reference(&resource.gvk, owner));
        let mut metadata = json!({"ownerReferences": owners});
        if of == res::JOBS {
            let kept = child.header.finalizers.iter().map(|one| &**one).filter(|one| *one != FINALIZER);
            metadata["finalizers"] = kept.chain([FINALIZER]).collect();
        }
        convert::patch_metadata(world, children, child, metadata)
    };
    let adoptions: Vec<Action> = world.within(children, namespace).filter(is_orphan).map(adopt).collect();
    if !adoptions.is_empty() {
        // What an owner adopts after its deletion, the garbage collector deletes.
        plan.push(convert::require(world, of, owner));
        plan.each(adoptions);
    }
    if plan.is_nothing() { Ok(own) } else { Err(plan) }
}
