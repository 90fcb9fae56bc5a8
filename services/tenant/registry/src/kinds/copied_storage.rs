//! Lets the manifests of claims, volumes and cloud resources apply without harm after a copy has changed these objects.
//!
//! Upstream has no such rules. They apply only to the objects with an annotation of `api-copy`, and only keep stored
//! values, so they allow no change that validation or admission would refuse.

use api_copy::{BIND_COMPLETED, DeletionPolicy, RETAINED_ANNOTATION, original_fields};
use api_machinery::Document;
use api_machinery::json::text;
use serde_json::Value;

const MANAGED_FIELDS: &str = "metadata.managedFields";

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
pub(super) fn disown(object: &mut Document, field: &str) {
    let key = format!("f:{field}");
    for entry in object.get_mut(MANAGED_FIELDS).and_then(Value::as_array_mut).into_iter().flatten() {
        let Some(Value::Object(fields)) = entry.get_mut("fieldsV1") else { continue };
        let Some(Value::Object(spec)) = fields.get_mut("f:spec") else { continue };

        // An empty set would stand for the spec itself.
        if spec.remove(&key).is_some() && spec.is_empty() {
            fields.remove("f:spec");
        }
    }
}

/// Ignores a change of a retained object's deletion policy, unless an admin makes it by hand.
///
/// A request that also removes the annotation is no exception, because replacing the object with its manifest does that.
pub(crate) fn keep_deletion_policy(new: &mut Document, old: &Document) {
    let was_marked = old.annotation(RETAINED_ANNOTATION).is_some();
    if !was_marked && new.annotation(RETAINED_ANNOTATION).is_none() {
        return;
    }
    let Some(policy) = DeletionPolicy::of(old) else { return };

    if was_marked && policy.retains(old) && !policy.retains(new) && !is_set_by_hand(new, policy) {
        policy.retain(new);
    }
    if policy.retains(new) && policy.parent == "spec" {
        disown(new, policy.key);
    }
}

/// A request that changes a field has become its only owner by now.
fn is_set_by_hand(new: &Document, policy: DeletionPolicy) -> bool {
    new.get_array(MANAGED_FIELDS).iter().any(|entry| {
        let mut names = policy.parent.split('.').chain([policy.key]);
        matches!(text(&entry["manager"]), "kubectl-edit" | "kubectl-patch")
            && names.try_fold(&entry["fieldsV1"], |fields, name| fields.get(format!("f:{name}"))).is_some()
    })
}
