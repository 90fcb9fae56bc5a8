//! The next step for a volume.

use std::time::Duration;

use api_reconcile::{Action, Plan};

use super::BOUND_BY_CONTROLLER;
use super::matching::Terms;
use crate::catalog::res;
use crate::draft::Draft;
use crate::volumes::{PROVISIONED_BY, claim_of};
use crate::world::World;

const POLICY: &str = "spec.persistentVolumeReclaimPolicy";
/// For the watch to show a claim that the API has.
const WATCH_LAG: Duration = Duration::from_secs(5);

pub(super) fn is_available(volume: &Draft<'_>) -> bool {
    volume.get("spec.claimRef").is_none()
        && volume.text("status.phase") == "Available"
        && !volume.is_deleting()
}

/// `verified` is the API's word on a claim: its uid, and whether it exists.
pub(super) fn plan(world: &World, volume: Draft<'_>, verified: Option<(String, bool)>) -> Plan {
    let uid = volume.text("spec.claimRef.uid").to_owned();
    let Some(key) = claim_of(volume.object).filter(|_| !uid.is_empty()) else {
        return Plan::of(enter_phase(volume, "Available"));
    };
    if let Some(claim) = Draft::at(world, &key).filter(|claim| claim.uid() == uid) {
        return Plan::of(follow_claim(volume, &claim));
    }
    // Releasing has the data deleted, so a claim that the watch has merely not shown yet must not count as gone.
    match verified.filter(|(asked, _)| *asked == uid) {
        Some((_, true)) => Plan::after(WATCH_LAG),
        None if !matches!(volume.text("status.phase"), "Released" | "Failed") => {
            Plan::of(vec![Action::Verify {
                of: world.catalog().get(res::CLAIMS).gvr.clone(),
                namespace: Some(key.namespace.to_string()),
                name: key.name.to_string(),
                uid,
            }])
        }
        _ => Plan::of(release(volume)),
    }
}

fn follow_claim(mut volume: Draft<'_>, claim: &Draft<'_>) -> Vec<Action> {
    match claim.text("spec.volumeName") {
        "" if Terms::of_claim(claim).is_block == Terms::of_volume(&volume).is_block => Vec::new(),
        "" => {
            let say = |volume: &str, claim: &str| {
                format!(
                    "Cannot bind PersistentVolume{volume} to requested PersistentVolumeClaim{claim} due to \
                     incompatible volumeMode."
                )
            };
            vec![
                volume.warning("VolumeMismatch", say("", &format!(" {:?}", claim.name()))),
                claim.warning("VolumeMismatch", say(&format!(" {:?}", volume.name()), "")),
            ]
        }
        name if name == volume.name() => enter_phase(volume, "Bound"),
        // The claim has taken another one.
        _ if volume.annotation(PROVISIONED_BY).is_some() && volume.text(POLICY) == "Delete" => {
            release(volume)
        }
        _ => {
            let is_ours = volume.remove_annotation(BOUND_BY_CONTROLLER);
            volume.remove(if is_ours { "spec.claimRef" } else { "spec.claimRef.uid" });
            vec![volume.update()]
        }
    }
}

/// A provisioner deletes its volumes once they are Released. One that nobody will reclaim as it asks has Failed.
fn release(mut volume: Draft<'_>) -> Vec<Action> {
    let has_deleter = volume.get("spec.csi").is_some()
        || volume.annotation(PROVISIONED_BY).is_some_and(|name| !name.starts_with("kubernetes.io/"));
    let (reason, message) = match (volume.text("status.phase"), volume.text(POLICY)) {
        ("Failed", _) => return Vec::new(),
        ("Released", "Recycle") => {
            ("VolumeFailedRecycle", "No recycler plugin found for the volume!".to_owned())
        }
        ("Released", "Delete") if !has_deleter => {
            let (name, why) = (volume.name(), "no deletable volume plugin matched");
            ("VolumeFailedDelete", format!("error getting deleter volume plugin for volume {name:?}: {why}"))
        }
        _ => return enter_phase(volume, "Released"),
    };
    volume.set("status.phase", "Failed");
    volume.set("status.message", message.as_str());
    vec![volume.update_status(), volume.warning(reason, message)]
}

pub(super) fn enter_phase(mut volume: Draft<'_>, phase: &str) -> Vec<Action> {
    if volume.text("status.phase") == phase {
        return Vec::new();
    }
    volume.set("status.phase", phase);
    volume.remove("status.message");
    vec![volume.update_status()]
}
