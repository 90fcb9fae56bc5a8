//! Gives claims new cloud volumes from snapshots.
//!
//! The plan only rewrites the claim. It gets a new UID, is bound in advance to the name that its volume will have, and
//! names its data in annotations. `cloud-controllers` then creates the volume, and never an empty one.
//!
//! Not here: the choice of the snapshots (`snapshot_sets`).

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use api_copy::BIND_COMPLETED;
use api_copy::snapshot_source::{
    COPY_OF, FROM_SNAPSHOT, NONCE, PREVIOUS_FS_TYPE, PREVIOUS_POLICY, new_volume_bytes,
};
use api_machinery::json::text;
use api_machinery::{Document, Quantity};
use serde_json::Value;
use store_mvcc::{EntryMap, StoreKey};
use uuid::Uuid;

use super::ledger::{LedgerIndex, created_entries, handed_over_ids};
use super::snapshot_sets::{PlannedVolume, SnapshotChooser, SnapshotError};
use super::volumes::{CLAIMS, RECLAIM_POLICY, VOLUME_ID, VOLUMES, binding_of, claim_key_of, is_cloud};
use super::{Review, document_at, documents, str_at};
use crate::warnings::{WarningReason, WarningSet};
use crate::{RestorePlan, entries_of, rules};

/// Gives the volumes of a fork's `plan` their snapshots for the `past` state, from those that the `source` still has, or
/// sets the plan's refusal. `deleted_volumes` is the result of a [`DeletedVolumeSearch`](crate::DeletedVolumeSearch).
pub fn choose_earlier_snapshots(
    plan: &mut RestorePlan,
    source: &EntryMap,
    past: &EntryMap,
    deleted_volumes: &BTreeSet<String>,
    allows_inconsistent: bool,
) {
    // A fork's other claims are held back, unless the user has agreed to what they get.
    let chooser = SnapshotChooser::new(source, past, allows_inconsistent);
    let choice = chooser.choose_for_point(&mut plan.volumes, deleted_volumes, &HashMap::new());
    let claims = choice.undeleted;
    plan.refusal =
        choice.refusal.or((!claims.is_empty()).then_some(SnapshotError::LastSnapshotPending { claims }));

    let mut warnings = WarningSet::default();
    for volume in &mut plan.volumes {
        if let Some(claim) = document_at(past, &StoreKey::new(CLAIMS, volume.claim.as_str())) {
            let earlier = document_at(past, &StoreKey::new(VOLUMES, str_at(&claim, "spec.volumeName")));
            grow_to_request(volume, &claim, &earlier.unwrap_or_default());
        }
        report_choice(volume, &mut warnings);
    }
    add_warnings(plan, warnings);
}

/// Names the claims of the running pods that write to several volumes of a fork's `plan`. It is for a fork that takes
/// new snapshots of `state`, needs them from one moment, and may not pause pods.
pub fn report_forbidden_pauses(plan: &mut RestorePlan, state: &EntryMap) {
    let copied: HashSet<&str> = plan.volumes.iter().map(|volume| volume.claim.as_str()).collect();
    let mut affected = BTreeSet::new();
    for (_, pod) in documents(entries_of(state, "pods")).filter(|(_, pod)| is_running(pod)) {
        let sources = pod.get_array("spec.volumes").iter().map(|volume| &volume["persistentVolumeClaim"]);
        let written: BTreeSet<String> = sources
            .filter(|source| source["readOnly"] != true)
            .map(|source| format!("{}/{}", pod.namespace(), text(&source["claimName"])))
            .filter(|claim| copied.contains(claim.as_str()))
            .collect();
        if written.len() > 1 {
            affected.extend(written);
        }
    }

    let mut warnings = WarningSet::default();
    for claim in affected {
        warnings.add(WarningReason::PauseForbidden, &StoreKey::new(CLAIMS, claim.as_str()));
    }
    add_warnings(plan, warnings);
}

fn add_warnings(plan: &mut RestorePlan, warnings: WarningSet) {
    plan.warnings.extend(warnings.into_warnings(false));
    plan.warnings.sort_by_key(|warning| warning.reason);
}

fn is_running(pod: &Document) -> bool {
    !str_at(pod, "spec.nodeName").is_empty() && !matches!(str_at(pod, "status.phase"), "Succeeded" | "Failed")
}

/// A new volume gets the size that its claim requests, if that is above the size of its data. `past` is the earlier
/// PersistentVolume.
fn grow_to_request(volume: &mut PlannedVolume, claim: &Document, past: &Document) {
    let bytes_at = |object: &Document, path: &str| {
        u64::try_from(Quantity::from_json(object.get(path)?).ok()?.value()).ok()
    };
    let request = bytes_at(claim, "spec.resources.requests.storage").unwrap_or_default();

    // During an expansion, the ledger has the requested size, which the provider has not rounded yet.
    let granted = bytes_at(past, "spec.capacity.storage").unwrap_or(u64::MAX).min(volume.size_bytes);
    volume.size_bytes = new_volume_bytes(granted, volume.size_bytes.max(request));
}

fn report_choice(volume: &PlannedVolume, warnings: &mut WarningSet) {
    let Some(snapshot) = &volume.snapshot else { return };
    let key = StoreKey::new(CLAIMS, volume.claim.as_str());
    if !snapshot.is_consistent {
        warnings.add(WarningReason::SnapshotsInconsistent, &key);
    } else if !snapshot.is_latest {
        warnings.add(WarningReason::NewerSnapshotsSkipped, &key);
    }
}

/// The volumes that a plan creates from snapshots.
#[derive(Default)]
pub(super) struct NewVolumes {
    pub planned: Vec<PlannedVolume>,
    /// Each rewritten claim with the volumes that it had. One without the others could release a volume for deletion.
    pub inseparable: Vec<Vec<StoreKey>>,
    pub refusal: Option<SnapshotError>,
}

/// The claims that were bound in the past state, by the fate of their volumes.
#[derive(Default)]
pub(super) struct ClaimFates {
    /// The IDs of the cloud volumes that were deleted. Those that were handed over are left out: their workload runs
    /// elsewhere, so a second copy needs a request for earlier data.
    deleted: HashMap<String, String>,
    /// The IDs of the volumes that still exist, or may exist. One without a CSI driver has an empty ID.
    available: HashMap<String, String>,
}

impl Review<'_> {
    pub(super) fn claim_fates(&self, cloud_volumes: &LedgerIndex) -> ClaimFates {
        let handed_over = handed_over_ids(self.current);
        let mut fates = ClaimFates::default();
        for (key, volume) in documents(entries_of(self.past, VOLUMES)) {
            let claim = claim_key_of(&volume);
            if document_at(self.past, &claim)
                .is_none_or(|claim| str_at(&claim, "spec.volumeName") != volume.name())
            {
                continue;
            }

            let id = str_at(&volume, VOLUME_ID);
            match self.loss_of(key, &volume, cloud_volumes) {
                None | Some(WarningReason::VolumeStateUnknown) => {
                    fates.available.insert(claim.name.to_string(), id.to_owned());
                }
                Some(WarningReason::VolumeDeleted) if !handed_over.contains(id) => {
                    fates.deleted.insert(claim.name.to_string(), id.to_owned());
                }
                Some(_) => {}
            }
        }
        fates
    }

    /// Returns the latest data of the deleted volumes, by claim. It is `None` if it needs the user's consent.
    pub(super) fn snapshots_of_deleted_volumes(
        &self,
        fates: &ClaimFates,
    ) -> HashMap<String, Option<PlannedVolume>> {
        if fates.deleted.is_empty() {
            return HashMap::new();
        }

        let chooser = SnapshotChooser::new(self.current, self.past, self.options.allow_inconsistent_volumes);
        let chosen = chooser.choose_latest(&fates.deleted, &fates.available).into_iter();
        chosen.map(|(claim, volume)| (claim, chooser.is_allowed(&volume).then_some(volume))).collect()
    }

    /// Gives new volumes to all claims that had a cloud volume in the past state, and takes them out of `claims`.
    pub(super) fn replace_cloud_volumes(
        &mut self,
        claims: &mut BTreeMap<(String, String), StoreKey>,
        fates: &ClaimFates,
        cloud_volumes: &LedgerIndex,
        new_volumes: &mut NewVolumes,
    ) {
        let past_ledger: HashMap<String, Value> =
            created_entries(self.past).map(|entry| (entry.id, entry.body)).collect();
        let mut bindings = Vec::new();
        let mut planned = Vec::new();
        for (key, volume) in documents(entries_of(self.past, VOLUMES)).filter(|(_, volume)| is_cloud(volume))
        {
            let volume_id = str_at(&volume, VOLUME_ID);
            let Some(entry) = past_ledger.get(volume_id) else { continue };
            let Some(claim) = claims.remove(&binding_of(&volume)) else { continue };

            planned.push(PlannedVolume {
                claim: claim.name.to_string(),
                volume_id: volume_id.to_owned(),
                provider: text(&entry["provider"]).to_owned(),
                zone: text(&entry["resource"]["volume"]["zone"]).to_owned(),
                size_bytes: entry["resource"]["volume"]["sizeBytes"].as_u64().unwrap_or_default(),
                is_block: str_at(&volume, "spec.volumeMode") == "Block",
                snapshot: None,
            });
            bindings.push((claim, key, volume));
        }

        // The snapshots of a fork are in its source's ledger.
        let mut undeleted = HashSet::new();
        if !self.is_fork() {
            let chooser =
                SnapshotChooser::new(self.current, self.past, self.options.allow_inconsistent_volumes);
            let choice = chooser.choose_for_point(&mut planned, self.deleted_volumes, &fates.available);
            undeleted.extend(choice.undeleted);
            new_volumes.refusal = choice.refusal;
        }

        let mut current_volumes: HashMap<StoreKey, Vec<StoreKey>> = HashMap::new();
        for (key, volume) in documents(entries_of(self.current, VOLUMES)) {
            current_volumes.entry(claim_key_of(&volume)).or_default().push(key.clone());
        }

        for ((claim, key, volume), planned) in bindings.into_iter().zip(planned) {
            // The past claim and its past volume are desired already.
            if undeleted.contains(&planned.claim) {
                self.warnings.add(WarningReason::VolumeDeletionCanceled, &claim);
                continue;
            }

            let exists = cloud_volumes.sizes.contains_key(&planned.volume_id);
            self.fill_claim(&claim, &volume, planned, new_volumes);

            // A volume without an object would be billed unseen, so one that an earlier restore has removed comes back.
            let mut replaced = current_volumes.remove(&claim).unwrap_or_default();
            if !exists {
                self.abandon_volume(key);
            } else if !replaced.contains(key) {
                replaced.push(key.clone());
            }
            for key in &replaced {
                self.keep_replaced(key);
            }
            replaced.push(claim);
            new_volumes.inseparable.push(replaced);
        }
    }

    /// Reports the claims that were still waiting for a snapshot in the source. A fork has no grant for it.
    pub(super) fn report_claims_without_data(&mut self) {
        let is_waiting = |claim: &Document| {
            claim.annotation(NONCE).is_some() && claim.annotation(BIND_COMPLETED).is_none()
        };
        let claims = documents(entries_of(&self.desired, CLAIMS)).filter(|(_, claim)| is_waiting(claim));
        for key in claims.map(|(key, _)| key.clone()).collect::<Vec<_>>() {
            self.warnings.add(WarningReason::VolumeNotForked, &key);
            self.set_lost(&key, !self.options.replace_lost_volumes);
            if self.options.replace_lost_volumes {
                self.give_empty_volume(&key);
            }
        }
    }

    /// Keeps a volume whose claim gets another one, until an admin deletes it.
    fn keep_replaced(&mut self, key: &StoreKey) {
        let Some(mut volume) = document_at(self.current, key).or_else(|| document_at(self.past, key)) else {
            return;
        };
        api_copy::retain_volume(&mut volume);
        self.write(key, &volume);
        self.warnings.add_with_detail(WarningReason::VolumeReplaced, key, str_at(&volume, VOLUME_ID));
    }

    /// Turns a desired claim into a new one that gets the data of its `past` volume.
    pub(super) fn fill_claim(
        &mut self,
        key: &StoreKey,
        past: &Document,
        mut planned: PlannedVolume,
        new_volumes: &mut NewVolumes,
    ) {
        self.unbind(key);
        let Some(mut claim) = document_at(&self.desired, key) else { return };
        grow_to_request(&mut planned, &claim, past);

        let snapshot_id = planned.snapshot.as_ref().map_or("", |snapshot| &snapshot.id);
        // A fork's copies are deleted with it, however well the source's volumes are protected.
        let (source, policy) = match self.is_fork() {
            true => ((COPY_OF, planned.volume_id.as_str()), "Delete"),
            false => ((FROM_SNAPSHOT, snapshot_id), str_at(past, RECLAIM_POLICY)),
        };

        // No user can choose a claim's UID, so this one proves that a plan has named the data.
        let nonce = Uuid::new_v4();
        let uid = Uuid::new_v5(&nonce, source.1.as_bytes());
        claim.set("metadata.uid", uid.to_string());
        claim.set("spec.volumeName", format!("pvc-{uid}"));
        for (name, value) in [
            source,
            (NONCE, &nonce.to_string()),
            (PREVIOUS_POLICY, policy),
            (PREVIOUS_FS_TYPE, str_at(past, "spec.csi.fsType")),
        ] {
            claim.object_mut("metadata.annotations").insert(name.to_owned(), value.into());
        }

        self.write(key, &claim);
        self.warnings.add(WarningReason::VolumeFromSnapshot, key);
        report_choice(&planned, &mut self.warnings);
        new_volumes.planned.push(planned);
    }

    /// Replaces the pods whose claims get other volumes. They would otherwise go on writing to the previous ones.
    pub(super) fn restart_pods_of_changed_claims(&mut self, new_volumes: &NewVolumes) {
        // A resumed plan finds its claims rewritten already.
        let mut changed: HashSet<String> =
            new_volumes.planned.iter().map(|volume| volume.claim.clone()).collect();
        let switched = self.written(CLAIMS).into_iter().filter(|claim| self.switches_volume(&claim.key));
        changed.extend(switched.map(|claim| claim.key.name.to_string()));
        if changed.is_empty() {
            return;
        }

        for (key, pod) in documents(entries_of(self.current, "pods")) {
            if is_running(&pod)
                && crate::claims_of(&pod).iter().any(|claim| changed.contains(claim))
                && self.desired.remove(key).is_some()
            {
                // A pod with a controller is replaced by that controller.
                self.desired.extend(
                    self.past
                        .get(key)
                        .and_then(|past| rules::restored_entry(past, None))
                        .map(|entry| (key.clone(), entry)),
                );
                self.warnings.add(WarningReason::PodRestarted, key);
            }
        }
    }
}
