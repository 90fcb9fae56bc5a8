//! Defaulting and validation of CustomResourceDefinitions (CRDs).
//!
//! [`default_definition`] applies the server-side defaults. [`validate_definition`] validates a create or an
//! update. An update skips the checks that the existing CRD already fails.
//!
//! Errors use the field paths of upstream's internal form, because users know those from upstream's messages.
//! Settings that all versions share are reported under `spec.validation`, `spec.subresources` and so on. The
//! `spec` module validates the whole spec, `schema` validates one schema, and `defaults` validates its
//! default values.
//!
//! Upstream: `apis/apiextensions/{v1/defaults,validation/validation}.go` in `k8s.io/apiextensions-apiserver`.
//!
//! Not here: metadata other than the name, and conditions (`tenant-controllers`).

mod conversion;
mod defaults;
mod internal_form;
mod schema;
mod spec;

use std::collections::BTreeSet;

use api_machinery::json::str_at;
use api_machinery::{FieldError, FieldPath};
use serde_json::{Value, json};

use crate::bounds::{self, MAX_ERRORS};
use crate::nonstructural;
use crate::publish::has_unknown_types;
use crate::schema::SchemaNode;
use crate::value;
pub use conversion::validate_client_config;
use internal_form::InternalCrd;

/// Maximum number of versions. Upstream has no such limit. Here each version is a separate resource with a
/// copy of all names, and tenants share a process.
const MAX_VERSIONS: usize = 100;

/// Applies defaults to a CRD, given as `apiextensions.k8s.io/v1` JSON.
///
/// Sets `spec.names.singular`, `spec.names.listKind`, the conversion strategy, the webhook service port and
/// `status.storedVersions` if they are missing.
pub fn default_definition(definition: &mut Value) {
    let Some(spec) = definition.get_mut("spec").and_then(Value::as_object_mut) else { return };
    let storage_version: Option<Value> = spec
        .get("versions")
        .and_then(Value::as_array)
        .into_iter()
        .flatten()
        .find(|version| version.get("storage") == Some(&Value::Bool(true)))
        .and_then(|version| version.get("name").cloned());

    if let Some(names) = spec.entry("names").or_insert_with(|| json!({})).as_object_mut() {
        let is_empty = |value: Option<&Value>| value.and_then(Value::as_str).is_none_or(str::is_empty);
        let kind = names.get("kind").and_then(Value::as_str).unwrap_or_default().to_owned();
        if is_empty(names.get("singular")) && !kind.is_empty() {
            names.insert("singular".to_owned(), kind.to_lowercase().into());
        }
        if is_empty(names.get("listKind")) && !kind.is_empty() {
            names.insert("listKind".to_owned(), format!("{kind}List").into());
        }
    }

    let conversion = spec.entry("conversion").or_insert(Value::Null);
    if conversion.is_null() {
        *conversion = json!({"strategy": "None"});
    }
    let service = conversion.pointer_mut("/webhook/clientConfig/service").and_then(Value::as_object_mut);
    if let Some(service) = service
        && service.get("port").is_none_or(Value::is_null)
    {
        service.insert("port".to_owned(), 443.into());
    }

    let stored = definition.pointer("/status/storedVersions").and_then(Value::as_array);
    if stored.is_none_or(Vec::is_empty)
        && let (Some(storage_version), Some(definition)) = (storage_version, definition.as_object_mut())
    {
        let status = definition.entry("status").or_insert(Value::Null);
        if !status.is_object() {
            *status = json!({});
        }
        status["storedVersions"] = json!([storage_version]);
    }
}

/// Returns `Warning` header texts for unknown formats, which are ignored when values are validated. Formats
/// that `old` already used are not reported again.
pub fn definition_warnings(definition: &Value, old: Option<&Value>) -> Vec<String> {
    let unknown_formats = |definition: &Value| {
        let mut formats = Vec::new();
        let mut unique = BTreeSet::new();
        for schema in InternalCrd::from_json(definition).schemas() {
            schema.any(&mut |schema| {
                let format = &schema.format;
                if value::effective_format(schema) != format && unique.insert(format.clone()) {
                    formats.push(format.clone());
                }
                false
            });
        }
        formats
    };
    let already_reported: BTreeSet<String> = old.map(unknown_formats).into_iter().flatten().collect();
    let new = unknown_formats(definition).into_iter().filter(|format| !already_reported.contains(format));
    new.map(|format| format!("unrecognized format {format:?}")).collect()
}

/// Selects the checks to apply. A new CRD gets all of them. An update skips the checks that the existing CRD
/// already fails.
struct ValidationOptions {
    require_recognized_review_version: bool,
    require_immutable_names: bool,
    require_openapi_schema: bool,
    require_valid_types: bool,
    require_structural: bool,
    require_pruned_defaults: bool,
    require_atomic_set_items: bool,
    require_valid_map_keys: bool,
    allow_invalid_ca: bool,
    /// Versions whose schema is unchanged, so the cost of their rules was already accepted.
    unchanged_schemas: BTreeSet<String>,
    /// Versions that may keep more selectable fields than the limit. `""` stands for the fields that all
    /// versions share.
    tolerated_selectable_fields: BTreeSet<String>,
}

/// Validates a CRD, given as `apiextensions.k8s.io/v1` JSON with defaults applied. `old` is the stored CRD on
/// update, and `None` on create.
///
/// Returns at most 1000 errors, or an empty list if the CRD is valid. In `metadata`, only the CRD-specific
/// rules for the name and the approval annotation are checked.
pub fn validate_definition(definition: &Value, old: Option<&Value>) -> Vec<FieldError> {
    let crd = InternalCrd::from_json(definition);
    let old_crd = old.map(InternalCrd::from_json);
    let max_versions = old_crd.as_ref().map_or(0, |old_crd| old_crd.versions.len()).max(MAX_VERSIONS);
    if crd.versions.len() > max_versions {
        return vec![FieldPath::new("spec").child("versions").too_many(crd.versions.len(), max_versions)];
    }
    if let Some(reason) = bounds::total_compile_limit_error(&crd.schemas()) {
        return vec![FieldPath::new("spec").child("versions").forbidden(reason)];
    }

    let options = match (&old_crd, old) {
        (Some(old_crd), Some(old)) => options_for_update(&crd, old_crd, old),
        _ => options_for_create(),
    };

    let mut errors = Vec::new();
    if old_crd.is_none() {
        let name = definition.pointer("/metadata/name").and_then(Value::as_str).unwrap_or_default();
        if name != format!("{}.{}", str_at(crd.names, "plural"), crd.group) {
            let reason = "must be spec.names.plural+\".\"+spec.group";
            errors.push(FieldPath::new("metadata").child("name").invalid(name, reason));
        }
    }

    let field_path = FieldPath::new("spec");
    spec::validate(&field_path, &crd, &options, &mut errors);
    if let Some(old_crd) = &old_crd {
        spec::validate_immutable(&field_path, &crd, old_crd, options.require_immutable_names, &mut errors);
    }

    let status = definition.get("status").unwrap_or(&Value::Null);
    let field_path = FieldPath::new("status");
    spec::validate_names(&field_path.child("acceptedNames"), status.get("acceptedNames"), &mut errors);
    validate_stored_versions(&field_path.child("storedVersions"), status, &crd, &mut errors);

    validate_approval(definition, old, crd.group, &mut errors);
    if crd.preserve_unknown_fields && old_crd.as_ref().is_none_or(|old_crd| !old_crd.preserve_unknown_fields)
    {
        let reason = "cannot set to true, set x-kubernetes-preserve-unknown-fields to true in spec.versions[*].schema instead";
        errors.push(FieldPath::new("spec").child("preserveUnknownFields").invalid(true, reason));
    }

    errors.truncate(MAX_ERRORS);
    errors
}

/// Validates an update of a CRD's status subresource. Only `status.acceptedNames` is checked.
pub fn validate_definition_status(definition: &Value) -> Vec<FieldError> {
    let mut errors = Vec::new();
    let field_path = FieldPath::new("status").child("acceptedNames");
    spec::validate_names(&field_path, definition.pointer("/status/acceptedNames"), &mut errors);
    errors
}

fn options_for_create() -> ValidationOptions {
    ValidationOptions {
        require_recognized_review_version: true,
        require_immutable_names: false,
        require_openapi_schema: true,
        require_valid_types: true,
        require_structural: true,
        require_pruned_defaults: true,
        require_atomic_set_items: true,
        require_valid_map_keys: true,
        // No client depends on a new CRD yet.
        allow_invalid_ca: true,
        unchanged_schemas: BTreeSet::new(),
        tolerated_selectable_fields: BTreeSet::new(),
    }
}

fn options_for_update(crd: &InternalCrd<'_>, old_crd: &InternalCrd<'_>, old: &Value) -> ValidationOptions {
    let schemas = old_crd.schemas();
    let no_old_schema =
        |violates: &dyn Fn(&SchemaNode) -> bool| !schemas.iter().any(|schema| violates(schema));
    let is_non_structural = |schema: &SchemaNode| {
        nonstructural::find_unsupported_keyword(schema).is_some()
            || !nonstructural::violations(&FieldPath::default(), schema).is_empty()
    };

    let established =
        old.pointer("/status/conditions").and_then(Value::as_array).into_iter().flatten().any(|condition| {
            str_at(condition, "type") == "Established" && str_at(condition, "status") == "True"
        });

    ValidationOptions {
        require_recognized_review_version: conversion::has_recognized_version_or_none(old_crd.conversion),
        require_immutable_names: established,
        require_openapi_schema: old_crd.every_version_has_schema(),
        require_valid_types: no_old_schema(&has_unknown_types),
        require_structural: no_old_schema(&is_non_structural),
        require_pruned_defaults: no_old_schema(&|schema| {
            !is_non_structural(schema) && defaults::have_unknown_fields(schema)
        }),
        require_atomic_set_items: no_old_schema(&|schema| schema.any(&mut schema::has_non_atomic_set_items)),
        require_valid_map_keys: no_old_schema(&|schema| {
            schema.any(&mut |schema| {
                let mut errors = Vec::new();
                schema::validate_map_keys_and_set_items(&FieldPath::default(), schema, &mut errors);
                !errors.is_empty()
            })
        }),
        allow_invalid_ca: !established || conversion::has_invalid_ca(old_crd.conversion),
        unchanged_schemas: crd.versions_with_schema_of(old_crd),
        tolerated_selectable_fields: spec::tolerated_selectable_fields(crd, old_crd),
    }
}

fn validate_stored_versions(
    field_path: &FieldPath,
    status: &Value,
    crd: &InternalCrd<'_>,
    errors: &mut Vec<FieldError>,
) {
    let stored: Vec<&str> = status
        .get("storedVersions")
        .and_then(Value::as_array)
        .into_iter()
        .flatten()
        .filter_map(Value::as_str)
        .collect();
    if stored.is_empty() {
        let displayed = status.get("storedVersions").cloned().unwrap_or_default();
        errors.push(field_path.invalid(displayed, "must have at least one stored version"));
        return;
    }

    let displayed = bounds::truncate_value(&json!(stored));
    for version in crd.versions.iter().filter(|version| version.storage) {
        if !stored.contains(&version.name) {
            let reason = format!("must have the storage version {}", version.name);
            errors.push(field_path.invalid(displayed.clone(), reason));
        }
    }

    for (index, name) in stored.iter().enumerate() {
        if errors.len() < MAX_ERRORS && !crd.versions.iter().any(|version| version.name == *name) {
            let reason = format!(
                "missing from spec.versions; {name} was previously a storage version, and must remain in spec.versions until a storage migration ensures no data remains persisted in {name} and removes {name} from status.storedVersions"
            );
            errors.push(field_path.index(index).invalid(*name, reason));
        }
    }
}

/// Checks that a CRD in a group owned by the Kubernetes project has the approval annotation.
fn validate_approval(definition: &Value, old: Option<&Value>, group: &str, errors: &mut Vec<FieldError>) {
    if !is_protected_group(group) {
        return;
    }
    let (state, reason) = approval_state(definition);
    if old.is_some_and(|old| approval_state(old).0 == state) {
        return;
    }
    let field_path = FieldPath::new("metadata").child("annotations").key(APPROVAL_ANNOTATION);
    match state {
        ApprovalState::Approved | ApprovalState::Bypassed => {}
        ApprovalState::Missing => errors.push(field_path.required(reason)),
        ApprovalState::Invalid => errors.push(field_path.invalid(approval_annotation(definition), reason)),
    }
}

const APPROVAL_ANNOTATION: &str = "api-approved.kubernetes.io";

/// The state of the `api-approved.kubernetes.io` annotation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ApprovalState {
    Approved,
    Bypassed,
    Missing,
    Invalid,
}

/// Returns true for `k8s.io`, `kubernetes.io` and their subdomains.
pub fn is_protected_group(group: &str) -> bool {
    ["k8s.io", "kubernetes.io"]
        .iter()
        .any(|domain| group == *domain || group.strip_suffix(domain).is_some_and(|rest| rest.ends_with('.')))
}

fn approval_annotation(definition: &Value) -> &str {
    let annotations = definition.pointer("/metadata/annotations");
    annotations
        .and_then(|by_name| by_name.get(APPROVAL_ANNOTATION))
        .and_then(Value::as_str)
        .unwrap_or_default()
}

/// Returns the approval state of a CRD in a protected group, with a message. Also used for the
/// `KubernetesAPIApprovalPolicyConformant` condition.
pub fn approval_state(definition: &Value) -> (ApprovalState, String) {
    let annotation = approval_annotation(definition);
    let is_url_with_host = api_cel::is_request_uri(annotation)
        && annotation
            .split_once("://")
            .is_some_and(|(scheme, rest)| !scheme.is_empty() && !rest.is_empty() && !rest.starts_with('/'));
    if annotation.is_empty() {
        let reason = format!(
            "protected groups must have approval annotation {APPROVAL_ANNOTATION:?}, see https://github.com/kubernetes/enhancements/pull/1111"
        );
        (ApprovalState::Missing, reason)
    } else if annotation.starts_with("unapproved") {
        (ApprovalState::Bypassed, format!("not approved: {annotation:?}"))
    } else if is_url_with_host {
        (ApprovalState::Approved, format!("approved in {annotation}"))
    } else {
        let reason = format!(
            "protected groups must have approval annotation {APPROVAL_ANNOTATION:?} with either a URL or a reason starting with \"unapproved\", see https://github.com/kubernetes/enhancements/pull/1111"
        );
        (ApprovalState::Invalid, reason)
    }
}

#[cfg(test)]
mod tests;
