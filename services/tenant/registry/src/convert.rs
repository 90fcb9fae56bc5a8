//! Converts built-in objects between the served version and the storage version.
//!
//! Most kinds have the same body in every served version. The exceptions are Events, which are served in two
//! API groups, and HorizontalPodAutoscalers, whose v1 keeps newer fields in annotations.
//!
//! Not here: custom resources (`custom/versions.rs`).

mod autoscaler;

use std::sync::Arc;

use api_kinds::{ResourceInfo, defaults, kinds, nulls};
use api_machinery::{Document, Object, Status};

use crate::normalize::normalize;

/// Converts a stored object to the version of `resource`. Returns the same `Arc` if the body does not change.
pub(crate) fn served_object(resource: &ResourceInfo, object: &Arc<Object>) -> Result<Arc<Object>, Status> {
    if !changes_body(resource) {
        return Ok(object.clone());
    }
    let mut document = object.to_document().map_err(|cause| Status::internal(cause.to_string()))?;
    to_served(resource, &mut document);
    nulls::fill(resource.message, &mut document.0);
    let converted = Object::from_document(&document).map_err(|cause| Status::internal(cause.to_string()))?;
    Ok(Arc::new(converted))
}

/// Converts a served object back to its storage version. Returns the same `Arc` if the body does not change
/// or cannot be parsed.
pub fn stored_object(resource: &ResourceInfo, object: &Arc<Object>) -> Arc<Object> {
    if !changes_body(resource) {
        return object.clone();
    }
    let Ok(mut document) = object.to_document() else { return object.clone() };
    to_storage(resource, &mut document);
    Object::from_document(&document).map_or_else(|_| object.clone(), Arc::new)
}

pub(crate) fn to_served(resource: &ResourceInfo, document: &mut Document) {
    document.set("apiVersion", resource.gvk.api_version());
    document.set("kind", resource.gvk.kind.to_string());
    match conversion(resource) {
        BuiltinConversion::None => return,
        BuiltinConversion::Event => rename_fields(document, EVENT_FIELDS, false),
        BuiltinConversion::Autoscaler => autoscaler::to_v1(document),
    }
    adjust_zero_values(resource, document);
}

pub(crate) fn to_storage(resource: &ResourceInfo, document: &mut Document) {
    if resource.is_custom() {
        // Custom resources are processed in the requested version. See `custom/versions.rs`.
        return;
    }
    document.set("apiVersion", resource.storage.api_version());
    document.set("kind", resource.gvk.kind.to_string());
    match conversion(resource) {
        BuiltinConversion::None => return,
        BuiltinConversion::Event => rename_fields(document, EVENT_FIELDS, true),
        BuiltinConversion::Autoscaler => autoscaler::to_v2(document),
    }
    adjust_zero_values(kinds().stored(resource).unwrap_or(resource), document);
}

/// Drops the zero values that the version of `resource` omits, and adds those that it always has. For example,
/// an autoscaler's `currentReplicas: 0` appears only in v1.
fn adjust_zero_values(resource: &ResourceInfo, document: &mut Document) {
    // Only a value from an annotation can be malformed here, and it stays as it is.
    let _normalized = normalize(resource.message, &resource.gvk, document);
    defaults::apply(resource.message, document);
}

enum BuiltinConversion {
    None,
    Event,
    Autoscaler,
}

fn conversion(resource: &ResourceInfo) -> BuiltinConversion {
    if resource.is_custom() {
        return BuiltinConversion::None;
    }
    match (&*resource.gvk.group, &*resource.gvk.version, &*resource.gvk.kind) {
        ("events.k8s.io", _, "Event") => BuiltinConversion::Event,
        ("autoscaling", "v1", "HorizontalPodAutoscaler") => BuiltinConversion::Autoscaler,
        _ => BuiltinConversion::None,
    }
}

/// Returns true if the version of `resource` has different fields than the storage version.
pub(crate) fn changes_body(resource: &ResourceInfo) -> bool {
    !matches!(conversion(resource), BuiltinConversion::None)
}

/// Event fields whose names differ, as pairs of the core name and the `events.k8s.io` name.
const EVENT_FIELDS: &[(&str, &str)] = &[
    ("involvedObject", "regarding"),
    ("message", "note"),
    ("source", "deprecatedSource"),
    ("firstTimestamp", "deprecatedFirstTimestamp"),
    ("lastTimestamp", "deprecatedLastTimestamp"),
    ("count", "deprecatedCount"),
    ("reportingComponent", "reportingController"),
];

fn rename_fields(document: &mut Document, fields: &[(&str, &str)], to_storage: bool) {
    for (core_name, events_name) in fields {
        let (from, to) = if to_storage { (events_name, core_name) } else { (core_name, events_name) };
        if let Some(value) = document.0.remove(*from) {
            document.0.insert((*to).to_owned(), value);
        }
    }
}
