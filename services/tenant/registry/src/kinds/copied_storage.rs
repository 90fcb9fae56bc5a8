//! Lets the manifests of claims and volumes apply without harm after a restore or a fork has changed these objects.
//!
//! Upstream has no such rules. They apply only to the objects with an annotation of `api-copy`, and only keep stored
//! values, so they allow no change that validation or admission would refuse.

use api_copy::{RETAINED_ANNOTATION, original_fields};
use api_machinery::Document;
use api_machinery::json::text;
use serde_json::Value;

const BIND_COMPLETED: &str = "pv.kubernetes.io/bind-completed";
const MANAGED_FIELDS: &str = "metadata.managedFields";
const RECLAIM_POLICY: &str = "spec.persistentVolumeReclaimPolicy";

/// Ignores the fields in which an update of a claim asks for the value from before the copy.
pub(super) fn accept_original_fields(new: &mut Document, old: &Document) {
    // The binder may choose a volume that has the original name.
    let is_binding = new.annotation(BIND_COMPLETED).is_some() && old.annotation(BIND_COMPLETED).is_none();

    for (field, original) in original_fields(old) {
        disown(new, &field);

        let path = format!("spec.{field}");
        if new.get(&path) != Some(&original) || (is_binding && field == "volumeName") {
            continue;
        }
        match old.get(&path) {
            Some(present) => new.set(&path, present.clone()),
            None => drop(new.remove(&path)),
        }
    }
}

/// Takes a field of the spec from all managers. A server-side apply of the manifest would conflict with any other owner.
fn disown(claim: &mut Document, field: &str) {
    let key = format!("f:{field}");
    for entry in claim.get_mut(MANAGED_FIELDS).and_then(Value::as_array_mut).into_iter().flatten() {
        let Some(Value::Object(fields)) = entry.get_mut("fieldsV1") else { continue };
        let Some(Value::Object(spec)) = fields.get_mut("f:spec") else { continue };

        // An empty set would stand for the spec itself.
        if spec.remove(&key).is_some() && spec.is_empty() {
            fields.remove("f:spec");
        }
    }
}

/// Ignores a change of a retained volume's reclaim policy, unless an admin makes it by hand.
pub(super) fn keep_reclaim_policy(new: &mut Document, old: &Document) {
    if old.annotation(RETAINED_ANNOTATION).is_none() || new.annotation(RETAINED_ANNOTATION).is_none() {
        return;
    }

    // A request that changes a field has become its only owner by now.
    let is_by_hand = new.get_array(MANAGED_FIELDS).iter().any(|entry| {
        matches!(text(&entry["manager"]), "kubectl-edit" | "kubectl-patch")
            && entry.pointer("/fieldsV1/f:spec/f:persistentVolumeReclaimPolicy").is_some()
    });
    if !is_by_hand && old.get_str(RECLAIM_POLICY) == Some("Retain") {
        new.set(RECLAIM_POLICY, "Retain");
    }
}
