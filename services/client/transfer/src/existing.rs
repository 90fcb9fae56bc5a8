//! Decides what happens to an object that the target has already. The plan and the writer both ask here.
//!
//! Such an object stays as it is, with three exceptions: an interrupted transfer has left it unfinished, it is a volume
//! that has been handed over since, or every cluster has it.

use api_machinery::json::list_at;
use serde_json::Value;

use crate::object::{OWNERS_ANNOTATION, built_in_kind, name_of, remove};
use crate::report::{TransferOutcome, TransferResult};
use crate::storage::release_patch;

/// The field manager of the writes that create a copy. A finished copy does not have it.
pub(crate) const FIELD_MANAGER: &str = "roadstead-import";

pub(crate) fn is_unfinished(existing: &Value) -> bool {
    list_at(existing, "metadata.managedFields").iter().any(|entry| entry["manager"] == FIELD_MANAGER)
}

/// Returns true for the objects whose fields are added to the target's own, which lack the source's labels and image
/// pull secrets.
pub(crate) fn is_in_every_cluster(object: &Value) -> bool {
    name_of(object) == "default" && matches!(built_in_kind(object), "Namespace" | "ServiceAccount")
}

/// Returns `desired` without the parts that only a later request can write.
pub(crate) fn request_body(desired: &Value) -> Value {
    let mut body = desired.clone();
    remove(&mut body, "/metadata", &["managedFields"]);
    remove(&mut body, "/metadata/annotations", &[OWNERS_ANNOTATION]);
    body
}

/// Returns the merge patch with the fields of `desired` that `existing` lacks. The existing values may be safeguards.
pub(crate) fn missing_fields(desired: &Value, existing: &Value) -> Value {
    let mut patch = request_body(desired);
    remove_present_fields(&mut patch, existing);
    patch
}

/// Returns true if the transfer writes to the `existing` object.
pub(crate) fn is_changed(desired: &Value, existing: &Value) -> bool {
    is_unfinished(existing)
        || release_patch(desired, existing).is_some()
        || (is_in_every_cluster(desired) && !is_empty(&missing_fields(desired, existing)))
}

/// Returns the result for an object that the transfer does not write to.
pub(crate) fn unchanged(object: &Value) -> TransferResult {
    let detail = if is_in_every_cluster(object) { "" } else { "was left unchanged" };
    TransferResult::new(object, TransferOutcome::Exists, detail)
}

fn remove_present_fields(patch: &mut Value, existing: &Value) {
    let Value::Object(fields) = patch else { return };
    fields.retain(|name, value| {
        remove_present_fields(value, &existing[name]);
        existing[name].is_null() || value.as_object().is_some_and(|rest| !rest.is_empty())
    });
}

/// Returns true for a value that an API server does not store.
fn is_empty(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Array(items) => items.is_empty(),
        Value::Object(fields) => fields.values().all(is_empty),
        _ => false,
    }
}
