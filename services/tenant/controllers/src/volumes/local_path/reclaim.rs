//! Has a node remove the directory of a released volume.
//!
//! A node may not read a volume that none of its pods uses, and data is never deleted on a guess. So it is told, on
//! its own Node: the annotation `local-path.roadstead.dev/<volume>` says `delete`, and the kubelet changes it to
//! `deleted` or `failed: <why>`. A stock kubelet does not answer; its volumes stay Released until somebody deletes them.

use std::time::Duration;

use api_reconcile::{Action, Deletion, PatchKind, Plan};
use serde_json::{Map, Value, json};

use super::{PROVISIONER, node_of};
use crate::catalog::res;
use crate::convert;
use crate::draft::Draft;
use crate::volumes::claim_of;
use crate::world::World;

/// What the annotation's key begins with.
pub(super) const REQUEST: &str = "local-path.roadstead.dev/";
/// Requests on one Node: a seventh of the room for annotations, which a node that never answers would fill.
const REQUESTS_PER_NODE: usize = 512;
const RETRY_AFTER: Duration = Duration::from_secs(60);

/// For a volume. It asks to be looked at again only while its node reports a failure, seen `failed_for` ago.
pub(super) fn plan(world: &World, mut volume: Draft<'_>, failed_for: Duration) -> Plan {
    let Some(node) = node_of(volume.object) else { return Plan::nothing() };
    if is_to_be_removed(world, &volume)
        && let Some(node) = Draft::at(world, &node)
    {
        let key = format!("{REQUEST}{}", volume.name());
        // The update changes nothing, and fails if the policy has become Retain since it was seen.
        let ask = || Plan::of(vec![volume.update(), annotate(world, &node, json!({&key: "delete"}))]);
        match node.annotation(&key) {
            None if requests(&node).count() < REQUESTS_PER_NODE => return ask(),
            Some("deleted") => {}
            // The request outlives the volume, so nobody has to wait for the node.
            _ if volume.is_deleting() => {}
            None | Some("delete") => return Plan::nothing(),
            Some(_) if failed_for >= RETRY_AFTER => return ask(),
            Some(why) => {
                let actions =
                    vec![volume.warning("VolumeFailedDelete", format!("node {}: {why}", node.name()))];
                return Plan { actions, again_after: Some(RETRY_AFTER - failed_for) };
            }
        }
    }
    let mut plan = Plan::nothing();
    if is_to_be_removed(world, &volume) && !world.is_deleting(volume.object) {
        let resource_version = Some(volume.resource_version().to_owned());
        plan.push(Action::Delete(Deletion {
            resource_version,
            ..convert::deletion(world, res::VOLUMES, volume.object)
        }));
    } else if volume.is_deleting()
        && volume.text("status.phase") != "Bound"
        && volume.set_finalizer(PROVISIONER, false)
    {
        plan.push(volume.update());
    }
    plan
}

/// For a Node: drops answers about volumes that are gone, and withdraws requests for those that are to stay.
pub(super) fn tidy(world: &World, node: &Draft<'_>) -> Plan {
    let obsolete = requests(node).filter(|(name, state)| match Draft::named(world, res::VOLUMES, name) {
        Some(volume) => !is_to_be_removed(world, &volume),
        None => *state != "delete",
    });
    let removed: Map<String, Value> =
        obsolete.map(|(name, _)| (format!("{REQUEST}{name}"), Value::Null)).collect();
    if removed.is_empty() { Plan::nothing() } else { Plan::of(vec![annotate(world, node, removed.into())]) }
}

/// A released volume is reused by taking the uid off `claimRef`, by naming another claim there, or by undoing its
/// claim's deletion; its phase follows a moment later.
fn is_to_be_removed(world: &World, volume: &Draft<'_>) -> bool {
    let holds = |claim: Draft<'_>| {
        claim.uid() == volume.text("spec.claimRef.uid")
            && ["", volume.name()].contains(&claim.text("spec.volumeName"))
    };
    volume.text("status.phase") == "Released"
        && volume.text("spec.persistentVolumeReclaimPolicy") == "Delete"
        && !volume.text("spec.claimRef.uid").is_empty()
        && !claim_of(volume.object).and_then(|claim| Draft::at(world, &claim)).is_some_and(holds)
}

/// Volumes' names, and how far their removal is.
fn requests<'a>(node: &'a Draft<'_>) -> impl Iterator<Item = (&'a str, &'a str)> {
    let annotations = node.get("metadata.annotations").and_then(Value::as_object).into_iter().flatten();
    annotations.filter_map(|(key, state)| Some((key.strip_prefix(REQUEST)?, state.as_str()?)))
}

fn annotate(world: &World, node: &Draft<'_>, annotations: Value) -> Action {
    Action::Patch {
        of: world.catalog().get(res::NODES).gvr.clone(),
        subresource: None,
        namespace: None,
        name: node.name().to_owned(),
        kind: PatchKind::Merge,
        patch: json!({"metadata": {"annotations": annotations}}),
    }
}
