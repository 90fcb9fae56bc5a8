//! Holds back what would act a second time, or would start too early, unless the user consents.
//!
//! An export has every hold, so that it is harmless even with `kubectl apply`. A load therefore lifts the holds of its
//! objects first, and then decides again.
//!
//! A workload on an empty volume is held twice. Its claim is `Lost`, which also stops the pods that an operator creates.
//! Its gate lets the user release the claim and fill the volume before the workload starts.

use std::collections::BTreeMap;

use api_copy::blocked::{BlockReason, Cause};
use api_copy::resume::resume_work;
use api_copy::{
    Consent, CopyRules, CustomWork, EMPTY_VOLUME_GATE, HELD_LABEL, Hold, SHARED_VOLUME_GATE, WORKLOAD_GATES,
    await_webhooks, gate_workload, has_finished, hold_claim, reserve_volume, share_volume, suspend_work,
    ungate_workload,
};
use api_machinery::json::{items, list_at, str_at};
use serde_json::Value;

use crate::blocked::WILL_NOT_START;
use crate::object::{ObjectKey, built_in_kind, edit, label, name_of, namespace_of, pod_spec, remove};
use crate::plan::PlannedObject;
use crate::storage::{is_cloud_disk, is_handed_over, is_shared_inline_volume};
use crate::target::TargetFacts;
use crate::webhooks::WebhookIndex;

const CLAIM: &str = "PersistentVolumeClaim";

/// The way in which a claim can use a volume that is copied.
#[derive(Clone, Copy)]
enum VolumeAccess {
    Free,
    /// Until `--share-volumes`.
    Reserved,
    /// Until the source hands it over. The source's fleet would otherwise still detach and delete it.
    AwaitsHandover,
}

/// Applies the holds to the volumes, the claims and the workloads among `objects`.
pub(crate) fn hold_back(
    objects: &mut [PlannedObject],
    target: &TargetFacts,
    rules: CopyRules,
    consent: Consent,
) {
    let mut volumes = BTreeMap::new();
    for planned in objects.iter_mut().filter(|planned| built_in_kind(&planned.object) == "PersistentVolume") {
        let access = hold_volume(planned, rules, consent);
        volumes.insert(name_of(&planned.object).to_owned(), access);
    }

    for planned in objects.iter_mut().filter(|planned| built_in_kind(&planned.object) == CLAIM) {
        let access = volumes.get(str_at(&planned.object, "spec.volumeName")).copied();
        hold_claim_on(planned, access, rules, consent);
    }

    for planned in objects.iter_mut().filter(|planned| built_in_kind(&planned.object).is_empty()) {
        hold_custom_work(planned, rules, consent);
    }

    hold_workloads(objects, target, rules, consent);
}

fn hold_custom_work(planned: &mut PlannedObject, rules: CopyRules, consent: Consent) {
    let is_suspended = edit(&mut planned.object, |work| {
        if CustomWork::of(work).is_none() {
            return false;
        }
        resume_work(work);
        !consent.run_jobs && suspend_work(work, rules)
    });

    if is_suspended {
        planned.result.add_detail(&format!(
            "{WILL_NOT_START}, so that its work is not done twice; see --run-jobs, and later `roadstead cluster resume`"
        ));
    }
}

fn hold_volume(planned: &mut PlannedObject, rules: CopyRules, consent: Consent) -> VolumeAccess {
    let volume = &mut planned.object;
    let (access, note) = if is_handed_over(volume) {
        remove(volume, "/spec/claimRef", &["uid"]);
        edit(volume, |volume| Hold::SharedVolume.unmark(volume));
        (VolumeAccess::Free, "was handed over, and has the reclaim policy Retain")
    } else if is_cloud_disk(volume) {
        // With the label, `cluster resume --share-volumes` would bind it.
        edit(volume, |volume| {
            reserve_volume(volume, rules);
            Hold::SharedVolume.unmark(volume);
        });
        (VolumeAccess::AwaitsHandover, "still belongs to the source, so its claim is not bound to it")
    } else if consent.share_volumes {
        edit(volume, share_volume);
        (VolumeAccess::Free, "uses the same storage as the source, with the reclaim policy Retain")
    } else {
        edit(volume, |volume| reserve_volume(volume, rules));
        (
            VolumeAccess::Reserved,
            "is reserved, because the source uses its storage; see --share-volumes, and later `roadstead cluster resume`",
        )
    };

    planned.result.add_detail(note);
    access
}

/// `access` is `None` if the claim's volume is not copied.
fn hold_claim_on(
    planned: &mut PlannedObject,
    access: Option<VolumeAccess>,
    rules: CopyRules,
    consent: Consent,
) {
    let claim = &mut planned.object;
    edit(claim, |claim| {
        Hold::LostVolume.unmark(claim);
        Hold::SharedVolume.unmark(claim);
    });

    match access {
        Some(VolumeAccess::Free) => {}
        Some(VolumeAccess::Reserved) => edit(claim, |claim| hold_claim(claim, Hold::SharedVolume, rules)),
        Some(VolumeAccess::AwaitsHandover) => {
            let message = format!("Claim {} stays unbound until its volume is handed over.", name_of(claim));
            planned.obstacles.push(Cause::new(BlockReason::ClaimReserved, message));
        }
        None if consent.replace_lost_volumes => {
            planned.result.add_detail("does not get the source's data, but a new, empty volume");
        }
        None => {
            edit(claim, |claim| hold_claim(claim, Hold::LostVolume, rules));
            planned
                .result
                .add_detail("does not get the source's data, and gets no volume; see --replace-lost-volumes, and later `roadstead cluster resume`");
        }
    }
}

fn hold_workloads(objects: &mut [PlannedObject], target: &TargetFacts, rules: CopyRules, consent: Consent) {
    // A claim that the target has already stays as it is, so it comes last.
    let all = objects.iter().map(|planned| &planned.object).chain(target.existing.values());
    let mut is_lost = BTreeMap::new();
    for claim in all.filter(|object| built_in_kind(object) == CLAIM) {
        is_lost.insert(ObjectKey::of(claim), label(claim, HELD_LABEL) == Hold::LostVolume.as_str());
    }

    let index = WebhookIndex::new(objects.iter().map(|planned| &planned.object));
    let mut webhooks = index.webhooks_by_workload(target);
    let needed_by_servers = index.needed_by_servers();

    for planned in objects.iter_mut() {
        let Some(spec) = pod_spec(&planned.object) else { continue };
        let key = ObjectKey::of(&planned.object);
        let shares_storage = items(&spec["volumes"]).iter().any(is_shared_inline_volume);
        let starts_empty = starts_empty(&planned.object, spec, &is_lost);

        let mut awaited = webhooks.remove(&key).unwrap_or_default();
        if !awaited.is_empty() && needed_by_servers.contains(&key) {
            planned.result.add_detail("starts before the webhooks, because their servers need it");
            awaited.clear();
        }

        edit(&mut planned.object, |workload| {
            if has_finished(workload) {
                return;
            }

            for gate in WORKLOAD_GATES {
                ungate_workload(workload, gate);
            }
            if consent.run_jobs {
                resume_work(workload);
            } else {
                suspend_work(workload, rules);
            }

            if starts_empty && !consent.replace_lost_volumes {
                gate_workload(workload, EMPTY_VOLUME_GATE);
            }
            if shares_storage && !consent.share_volumes {
                gate_workload(workload, SHARED_VOLUME_GATE);
            }
            if !awaited.is_empty() {
                await_webhooks(workload, &awaited);
            }
        });
    }
}

/// Returns true if a pod of `workload` would get an empty volume. `is_lost` has every claim that the target will have.
fn starts_empty(workload: &Value, spec: &Value, is_lost: &BTreeMap<ObjectKey, bool>) -> bool {
    let claim = |name: &str| is_lost.get(&ObjectKey::new("", CLAIM, namespace_of(workload), name)).copied();
    let mounts_lost_claim =
        |volume: &Value| claim(str_at(volume, "persistentVolumeClaim.claimName")) == Some(true);

    // A StatefulSet creates the claims that are missing. The search ends at the first one.
    let first = workload["spec"]["ordinals"]["start"].as_i64().unwrap_or(0);
    let end = first.saturating_add(workload["spec"]["replicas"].as_i64().unwrap_or(1));
    let lacks_data = |template: &Value| {
        let prefix = format!("{}-{}", name_of(template), name_of(workload));
        (first..end).any(|ordinal| claim(&format!("{prefix}-{ordinal}")) != Some(false))
    };

    items(&spec["volumes"]).iter().any(mounts_lost_claim)
        || list_at(workload, "spec.volumeClaimTemplates").iter().any(lacks_data)
}
