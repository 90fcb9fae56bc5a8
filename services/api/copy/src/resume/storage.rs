//! Shares reserved volumes, and gives empty volumes to the claims whose data is gone.
//!
//! A claim's volume cannot change, and provisioners derive the name of a new one from the claim's UID. A claim that names
//! its lost volume is therefore deleted and created again. Meanwhile a ConfigMap in its namespace, the *record*, has the new
//! claim, so an interruption loses nothing. The old volume gets the policy `Retain` first, and stays.

use std::collections::{HashMap, HashSet};

use api_machinery::Document;
use api_machinery::json::str_at;
use serde_json::json;

use super::{Action, FIELD_MANAGER, HoldReason, ResumeOptions, ResumePlan};
use crate::claims::{
    BIND_COMPLETED, TAKEN_OVER_ANNOTATION, is_provisioned, request_empty_volume, unbind_claim,
};
use crate::marks::{Hold, LOST_VOLUME_ANNOTATION};
use crate::object::{
    ANNOTATIONS, LABELS, built_in_kind, controller_uid, field_managers, remove_key, set_key,
};
use crate::storage::{
    can_be_shared, is_reserved, protect_source, reserved_claim, retain_volume, share_volume,
};

/// The label of a record, and of its new claim until that is complete. Its value is the UID of the old claim.
pub(super) const REPLACES_LABEL: &str = "roadstead.dev/replaces-claim";

const CLAIM: &str = "PersistentVolumeClaim";
const VOLUME: &str = "PersistentVolume";
const MANAGED_FIELDS: &str = "metadata.managedFields";
/// The path of the new claim's JSON in a record.
const RECORDED_CLAIM: &str = "data.claim";

const GETS_EMPTY_VOLUME: &str = "It gets a new, empty volume. No storage is deleted.";
const WAITS_FOR_VOLUME: &str = "No StorageClass provisions it, so it waits until you create a PersistentVolume for it. No storage is deleted.";

fn of_kind<'a>(objects: &'a [Document], kind: &'static str) -> impl Iterator<Item = &'a Document> {
    objects.iter().filter(move |object| built_in_kind(object) == kind)
}

/// Returns the objects of one kind by their namespace and name.
fn index<'a>(objects: &'a [Document], kind: &'static str) -> HashMap<(&'a str, &'a str), &'a Document> {
    of_kind(objects, kind).map(|object| ((object.namespace(), object.name()), object)).collect()
}

fn volume_name(claim: &Document) -> &str {
    claim.get_str("spec.volumeName").unwrap_or_default()
}

fn claim_uid(volume: &Document) -> &str {
    volume.get_str("spec.claimRef.uid").unwrap_or_default()
}

impl ResumePlan {
    pub(super) fn share_volumes(&mut self, objects: &[Document], options: &ResumeOptions) {
        for volume in of_kind(objects, VOLUME).filter(|volume| !volume.is_deleting()) {
            let claim = reserved_claim(volume);
            if !options.includes(claim.map_or("", |(namespace, _)| namespace)) {
                continue;
            }
            if !can_be_shared(volume) {
                // Its user may have ended the reservation by hand.
                self.edit(volume, |volume| Hold::SharedVolume.unmark(volume));
                continue;
            }

            let user =
                claim.map_or("A claim".to_owned(), |(namespace, name)| format!("Claim {namespace}/{name}"));
            if options.consent.share_volumes {
                let message = format!("{user} can bind to it, and change the data of another cluster.");
                self.report(volume, HoldReason::SharedVolume, true, &message);
                self.edit(volume, |volume| {
                    protect_source(volume);
                    share_volume(volume);
                });
            } else {
                let message = format!("{user} cannot bind to it, because another cluster uses its storage.");
                self.report(volume, HoldReason::SharedVolume, false, &message);
            }
        }

        let volumes = index(objects, VOLUME);
        for claim in of_kind(objects, CLAIM).filter(|claim| options.includes(claim.namespace())) {
            if volumes.get(&("", volume_name(claim))).is_some_and(|volume| !is_reserved(volume)) {
                self.edit(claim, |claim| Hold::SharedVolume.unmark(claim));
            }
        }
    }

    /// Returns the namespaces in which a claim is being created again.
    pub(super) fn replace_lost_volumes<'a>(
        &mut self,
        objects: &'a [Document],
        options: &ResumeOptions,
    ) -> HashSet<&'a str> {
        let records = index(objects, "ConfigMap");
        let claims = index(objects, CLAIM);
        let volumes = index(objects, VOLUME);
        let classes = index(objects, "StorageClass");
        let provisioner_of = |name: &str| Some(classes.get(&("", name))?.get_str("provisioner")?.to_owned());
        let promise = |claim: &Document| {
            if is_provisioned(claim, classes.values().copied()) {
                GETS_EMPTY_VOLUME
            } else {
                WAITS_FOR_VOLUME
            }
        };
        let users = pods_by_claim(objects);
        let bound_volumes = volumes_by_claim(objects);
        let has_consent = options.consent.replace_lost_volumes;
        let mut busy_namespaces = HashSet::new();

        for claim in of_kind(objects, CLAIM).filter(|claim| options.includes(claim.namespace())) {
            let record = records.get(&(claim.namespace(), record_name(claim).as_str())).copied();
            if Hold::of(claim) != Some(Hold::LostVolume) || (claim.is_deleting() && record.is_none()) {
                continue;
            }

            let pods = users.get(&(claim.namespace(), claim.name())).map(Vec::as_slice).unwrap_or_default();
            if !has_consent {
                self.report(claim, HoldReason::LostVolume, false, "Its data is gone, or was not copied.");
            } else if claim.annotation(LOST_VOLUME_ANNOTATION) != Some(volume_name(claim)) {
                self.release_claim(claim, promise(claim));
            } else if let Some(obstacle) = pods.iter().copied().find_map(obstacle) {
                self.report(claim, HoldReason::LostVolume, false, &obstacle);
            } else {
                let volume = volumes.get(&("", volume_name(claim))).copied();
                let driver = volume.and_then(|volume| volume.get_str("spec.csi.driver")).unwrap_or_default();
                let mut new = replacement(claim, claim.namespace(), claim.uid());
                request_empty_volume(&mut new, driver, provisioner_of);

                self.report(claim, HoldReason::LostVolume, true, promise(&new));
                let bound = bound_volumes.get(claim.uid()).map(Vec::as_slice).unwrap_or_default();
                if !self.retain_volumes(volume, bound) {
                    self.delete_claim(claim, new, record, pods);
                }
                busy_namespaces.insert(claim.namespace());
            }
        }

        for record in of_kind(objects, "ConfigMap").filter(|record| options.includes(record.namespace())) {
            let Some(recorded) = recorded_claim(record) else { continue };
            let claim = claims.get(&(record.namespace(), recorded.name())).copied();
            match claim {
                None if has_consent => {
                    self.report(&recorded, HoldReason::LostVolume, true, promise(&recorded));
                    let mut body = recorded.clone();
                    body.remove(MANAGED_FIELDS);
                    self.push(&recorded, Action::Create(body));
                    busy_namespaces.insert(record.namespace());
                }
                None => {
                    let message =
                        "An interrupted replacement has deleted it, and has yet to create it again.";
                    self.report(&recorded, HoldReason::LostVolume, false, message);
                }
                Some(claim) if has_consent => self.finish_replacement(claim, record, &recorded),
                Some(_) => {}
            }
        }
        busy_namespaces
    }

    /// Undoes [`hold_claim`](crate::hold_claim) for a claim without a volume. One that the user has released and filled
    /// keeps its volume. The label goes last, so that the next plan finds the claim.
    ///
    /// `promise` is the message for a claim that has no volume yet.
    fn release_claim(&mut self, claim: &Document, promise: &str) {
        let is_lost = claim.get_str("status.phase") == Some("Lost");
        let has_volume = !is_lost && !volume_name(claim).is_empty();
        let message = if has_volume { "It has a volume already, and keeps it." } else { promise };
        self.report(claim, HoldReason::LostVolume, true, message);

        if !has_volume && claim.annotation(BIND_COMPLETED).is_some() {
            self.edit(claim, |claim| {
                remove_key(claim, ANNOTATIONS, BIND_COMPLETED);
            });
        } else if is_lost {
            // A cell of release 0.2.0 would leave the phase, and schedules no pod while it is `Lost`.
            self.patch_status(claim, json!({"phase": "Pending"}));
        } else {
            self.edit(claim, |claim| Hold::LostVolume.unmark(claim));
        }
    }

    /// Retains the volumes that the deletion of a claim could release. Returns false if they are retained already.
    ///
    /// The loss can be only probable, and a provisioner deletes the storage of a released volume. The binder writes a
    /// volume before its claim, so the claim need not name a volume that is `bound` to it, and a free one that it has
    /// `named` can be bound at any time.
    fn retain_volumes(&mut self, named: Option<&Document>, bound: &[&Document]) -> bool {
        let free = named.filter(|volume| claim_uid(volume).is_empty());

        let mut has_planned = false;
        for volume in free.into_iter().chain(bound.iter().copied()) {
            has_planned |= self.edit(volume, retain_volume);
        }
        has_planned
    }

    /// Plans the next step toward the deletion of `claim`, whose place `new` takes.
    fn delete_claim(
        &mut self,
        claim: &Document,
        new: Document,
        record: Option<&Document>,
        pods: &[&Document],
    ) {
        // The pods go after the claim, because their successors are not scheduled while it is being deleted.
        if claim.is_deleting() {
            pods.iter().filter(|pod| !pod.is_deleting()).for_each(|pod| self.delete(pod));
            self.is_waiting = true;
            return;
        }

        let text = new.into_value().to_string();
        let fill = |record: &mut Document| {
            set_key(record, LABELS, REPLACES_LABEL, claim.uid());
            record.set(RECORDED_CLAIM, text);
        };
        let Some(record) = record else {
            let mut record = new_object("ConfigMap", claim.namespace(), &record_name(claim));
            fill(&mut record);
            self.push(&record, Action::Create(record.clone()));
            return;
        };
        if !self.edit(record, fill) {
            self.delete(claim);
        }
    }

    /// Handles a record whose claim exists. That is the old claim, the new one, or one that a StatefulSet has created.
    fn finish_replacement(&mut self, claim: &Document, record: &Document, recorded: &Document) {
        let old_uid = record.label(REPLACES_LABEL);
        if old_uid == Some(claim.uid()) && Hold::of(claim) == Some(Hold::LostVolume) {
            return;
        }
        if claim.label(REPLACES_LABEL) != old_uid {
            self.delete(record);
            return;
        }

        // The creator owns all fields, so a server-side apply that changes one would conflict.
        let managers = field_managers(
            recorded.get_array(MANAGED_FIELDS),
            claim.get_array(MANAGED_FIELDS),
            FIELD_MANAGER,
        );
        self.edit(claim, |claim| {
            claim.set(MANAGED_FIELDS, managers);
            remove_key(claim, LABELS, REPLACES_LABEL);
        });
    }
}

/// Returns the volumes by the UID of the claim to which they are bound.
fn volumes_by_claim(objects: &[Document]) -> HashMap<&str, Vec<&Document>> {
    let mut volumes: HashMap<&str, Vec<&Document>> = HashMap::new();
    for volume in of_kind(objects, VOLUME) {
        volumes.entry(claim_uid(volume)).or_default().push(volume);
    }
    volumes
}

/// Returns the pods that keep a claim from being deleted, by the claim's namespace and name.
fn pods_by_claim(objects: &[Document]) -> HashMap<(&str, &str), Vec<&Document>> {
    let is_scheduled = |pod: &&Document| pod.get_str("spec.nodeName").is_some_and(|node| !node.is_empty());

    let mut pods: HashMap<(&str, &str), Vec<&Document>> = HashMap::new();
    for pod in of_kind(objects, "Pod").filter(is_scheduled) {
        for volume in pod.get_array("spec.volumes") {
            let claim = str_at(volume, "persistentVolumeClaim.claimName");
            if !claim.is_empty() {
                pods.entry((pod.namespace(), claim)).or_default().push(pod);
            }
        }
    }
    pods
}

/// Returns the reason why a pod that uses a lost claim must not be deleted.
fn obstacle(pod: &Document) -> Option<String> {
    let cause = match pod.get_str("status.phase") {
        _ if pod.is_deleting() => return None,
        Some("Running") => "runs with its volume, which may still have the data",
        _ if controller_uid(pod).is_none() => {
            "uses it, and has no controller that would create the pod again"
        }
        _ => return None,
    };
    Some(format!("Pod {} {cause}. To replace the volume, first remove the pod.", pod.name()))
}

fn record_name(claim: &Document) -> String {
    format!("roadstead-claim-{}", claim.uid())
}

/// Returns the new claim in a record. Its namespace's users can edit a record, so it is converted again.
fn recorded_claim(record: &Document) -> Option<Document> {
    let old_uid = record.label(REPLACES_LABEL).filter(|_| !record.is_deleting())?;
    let claim: Document = base_json::from_str_checking_keys(record.get_str(RECORDED_CLAIM)?).ok()?;
    (!claim.name().is_empty()).then(|| replacement(&claim, record.namespace(), old_uid))
}

/// Returns an unbound copy of `claim`, to which its manifest still applies.
fn replacement(claim: &Document, namespace: &str, old_uid: &str) -> Document {
    let mut new = new_object(CLAIM, namespace, claim.name());
    for path in ["spec", LABELS, ANNOTATIONS, MANAGED_FIELDS, "metadata.ownerReferences"] {
        if let Some(value) = claim.get(path) {
            new.set(path, value.clone());
        }
    }

    unbind_claim(&mut new);
    // This annotation would keep a claim that is newer than the class `cloud` from getting any volume.
    remove_key(&mut new, ANNOTATIONS, TAKEN_OVER_ANNOTATION);
    set_key(&mut new, LABELS, REPLACES_LABEL, old_uid);
    new
}

fn new_object(kind: &str, namespace: &str, name: &str) -> Document {
    let mut object = Document::default();
    object.set("apiVersion", "v1");
    object.set("kind", kind);
    object.set("metadata", json!({"namespace": namespace, "name": name}));
    object
}
