//! Validates `metadata`, which all kinds share.
//!
//! Upstream: `apimachinery/pkg/api/validation/objectmeta.go`.

use std::collections::HashSet;

use api_machinery::{Document, ErrorList, FieldError, FieldPath, go, truncate_value};
use serde_json::{Map, Value};

use super::names;
use crate::resource::ResourceHandle;
use crate::strategy::NameRule;

/// Upstream's limit on the total size of an object's annotations.
pub(crate) const MAX_ANNOTATION_BYTES: usize = 256 << 10;

/// Finalizers that need no domain prefix.
const STANDARD_FINALIZERS: [&str; 3] = ["kubernetes", "orphan", "foregroundDeletion"];

/// Validates the metadata of a new object.
pub(crate) fn validate(new: &Document, resource: &ResourceHandle) -> ErrorList {
    let checks_prefix = !matches!(&*resource.collection, "deviceclasses" | "replicationcontrollers");
    validate_any(new, resource, checks_prefix)
}

/// Validates the metadata of a Scale of `resource`. Its `generateName` is checked for every kind.
pub(crate) fn validate_scale(scale: &Document, resource: &ResourceHandle) -> ErrorList {
    validate_any(scale, resource, true)
}

/// Returns true if upstream applies the name rule of the kind to `generateName` in this update. It does so
/// where the update runs the validation of a create again.
fn update_checks_prefix(resource: &ResourceHandle, subresource: &str) -> bool {
    const COLLECTIONS: [&str; 27] = [
        "apiservices",
        "configmaps",
        "controllerrevisions",
        "csinodes",
        "csistoragecapacities",
        "endpoints",
        "endpointslices",
        "flowschemas",
        "ingressclasses",
        "ingresses",
        "ipaddresses",
        "jobs",
        "limitranges",
        "namespaces",
        "nodes",
        "persistentvolumeclaims",
        "persistentvolumes",
        "pods",
        "prioritylevelconfigurations",
        "resourceclaims",
        "resourceclaimtemplates",
        "runtimeclasses",
        "secrets",
        "serviceaccounts",
        "storageclasses",
        "storageversionmigrations",
        "volumeattributesclasses",
    ];
    match &*resource.collection {
        "volumeattachments" => true,
        _ if !subresource.is_empty() => false,
        collection => {
            COLLECTIONS.contains(&collection) || &*resource.gvr.group == "admissionregistration.k8s.io"
        }
    }
}

/// Validates `name` against `rule`, and `generateName` against `prefix_rule`.
pub(crate) fn validate_names(new: &Document, rule: NameRule, prefix_rule: NameRule) -> ErrorList {
    let meta = FieldPath::new("metadata");
    let mut errors = ErrorList::new();
    let generate_name = new.generate_name();
    if !generate_name.is_empty() {
        let reasons = names::check(prefix_rule, generate_name, true);
        errors.extend(
            reasons.into_iter().map(|detail| meta.child("generateName").invalid(generate_name, detail)),
        );
    }
    if new.name().is_empty() {
        errors.push(meta.child("name").required("name or generateName is required"));
    } else {
        let reasons = names::check(rule, new.name(), false);
        errors.extend(reasons.into_iter().map(|detail| meta.child("name").invalid(new.name(), detail)));
    }
    errors
}

/// Runs the checks of every write. Without `checks_prefix`, `generateName` only has to be a path segment.
fn validate_any(new: &Document, resource: &ResourceHandle, checks_prefix: bool) -> ErrorList {
    let strategy = resource.strategy();
    let rule = strategy.name_rule();
    let meta = FieldPath::new("metadata");
    let mut errors = validate_names(new, rule, if checks_prefix { rule } else { NameRule::PathSegment });

    if resource.namespaced {
        if new.namespace().is_empty() {
            errors.push(meta.child("namespace").required(""));
        } else {
            let reasons = names::dns_label(new.namespace());
            errors.extend(
                reasons.into_iter().map(|detail| meta.child("namespace").invalid(new.namespace(), detail)),
            );
        }
    } else if !new.namespace().is_empty() {
        errors.push(meta.child("namespace").forbidden("not allowed on this type"));
    }

    if new.generation() < 0 {
        errors.push(meta.child("generation").invalid(new.generation(), "must be greater than or equal to 0"));
    }
    errors.extend(validate_labels(new.get("metadata.labels"), &meta.child("labels")));
    errors.extend(validate_annotations(new.get("metadata.annotations"), &meta.child("annotations")));
    errors.extend(validate_owner_references(new, &meta.child("ownerReferences")));
    errors.extend(validate_finalizers(
        new,
        &meta.child("finalizers"),
        strategy.allow_unqualified_finalizers(),
    ));
    errors
}

/// Checks that an update does not change the name, namespace or UID.
pub(crate) fn validate_identity(new: &Document, old: &Document) -> ErrorList {
    let meta = FieldPath::new("metadata");
    let mut errors = ErrorList::new();
    for (path, name) in
        [("metadata.name", "name"), ("metadata.namespace", "namespace"), ("metadata.uid", "uid")]
    {
        let new_value = new.get_str(path).unwrap_or_default();
        let old_value = old.get_str(path).unwrap_or_default();
        if new_value != old_value {
            errors.push(meta.child(name).invalid(new_value, IMMUTABLE));
        }
    }
    errors
}

/// Rejects an update that sets the deletion timestamp or changes the grace period, which only DELETE may do.
/// Omitted fields keep their values.
pub(crate) fn validate_deletion(new: &Document, old: &Document) -> ErrorList {
    let submitted = |name: &str| new.metadata()?.get(name).filter(|value| !value.is_null());
    let stored = |name: &str| old.metadata().and_then(|metadata| metadata.get(name));
    let meta = FieldPath::new("metadata");
    let mut errors = ErrorList::new();
    if let Some(time) = submitted("deletionTimestamp").filter(|_| !old.is_deleting()) {
        errors.push(meta.child("deletionTimestamp").invalid(time.clone(), IMMUTABLE));
    }
    let seconds = submitted("deletionGracePeriodSeconds");
    if let Some(seconds) =
        seconds.filter(|submitted| Some(*submitted) != stored("deletionGracePeriodSeconds"))
    {
        errors.push(meta.child("deletionGracePeriodSeconds").invalid(seconds.clone(), IMMUTABLE));
    }
    errors
}

/// Validates the metadata of an update. The server-managed fields were already copied from `old`.
pub(crate) fn validate_update(
    new: &Document,
    old: &Document,
    resource: &ResourceHandle,
    subresource: &str,
) -> ErrorList {
    let meta = FieldPath::new("metadata");
    let is_new_prefix = new.generate_name() != old.generate_name();
    let mut errors =
        validate_any(new, resource, is_new_prefix && update_checks_prefix(resource, subresource));
    if new.generation() < old.generation() {
        errors.push(meta.child("generation").invalid(new.generation(), "must not be decremented"));
    }
    errors.extend(validate_identity(new, old));
    if old.is_deleting() {
        let old_finalizers: HashSet<&str> = old.finalizers().into_iter().collect();
        let added: Vec<String> = new
            .finalizers()
            .into_iter()
            .filter(|finalizer| !old_finalizers.contains(finalizer))
            .map(|finalizer| format!("{finalizer:?}"))
            .collect();
        if !added.is_empty() {
            errors.push(meta.child("finalizers").forbidden(format!(
                "no new finalizers can be added if the object is being deleted, found new finalizers []string{{{}}}",
                added.join(", ")
            )));
        }
    }
    errors
}

pub(crate) const IMMUTABLE: &str = "field is immutable";

pub(crate) fn validate_labels(value: Option<&Value>, field: &FieldPath) -> ErrorList {
    let mut errors = ErrorList::new();
    for (key, value) in members(value) {
        errors
            .extend(names::qualified_name(key).into_iter().map(|detail| field.invalid(key.as_str(), detail)));
        let value = value.as_str().unwrap_or_default();
        errors.extend(names::label_value(value).into_iter().map(|detail| field.invalid(value, detail)));
    }
    errors
}

pub(crate) fn validate_annotations(value: Option<&Value>, field: &FieldPath) -> ErrorList {
    let mut errors = ErrorList::new();
    let mut bytes = 0;
    for (key, value) in members(value) {
        // Ignore case, because old annotations have capital letters in their domain.
        let reasons = names::qualified_name(&key.to_lowercase());
        errors.extend(reasons.into_iter().map(|detail| field.invalid(key.as_str(), detail)));
        bytes += key.len() + value.as_str().map_or(0, str::len);
    }
    if bytes > MAX_ANNOTATION_BYTES {
        errors.push(field.too_long(MAX_ANNOTATION_BYTES));
    }
    errors
}

fn validate_owner_references(new: &Document, field: &FieldPath) -> ErrorList {
    let mut errors = ErrorList::new();
    let mut controller: Option<String> = None;
    let owners = new.get_array("metadata.ownerReferences");
    // Upstream's errors do not include the index of the owner reference.
    for owner in owners {
        if errors.is_full() {
            break;
        }

        let text = |name: &str| owner.get(name).and_then(Value::as_str).unwrap_or_default();
        let group_version = text("apiVersion");
        let (group, version) = match group_version.split_once('/') {
            None => ("", group_version),
            Some((_, rest)) if rest.contains('/') => ("", ""),
            Some(parts) => parts,
        };

        if version.is_empty() {
            errors.push(field.child("apiVersion").invalid(group_version, "version must not be empty"));
        }
        for name in ["kind", "name", "uid"] {
            if text(name).is_empty() {
                errors.push(field.child(name).invalid("", "must not be empty"));
            }
        }
        if (group, version, text("kind")) == ("", "v1", "Event") {
            let detail = "/v1, Kind=Event is disallowed from being an owner";
            errors.push(field.invalid_formatted(format_owner(owner), detail));
        }

        if owner.get("controller").and_then(Value::as_bool) == Some(true) {
            let owner_name = format!("{}/{}", text("kind"), text("name"));
            match &controller {
                Some(first) => {
                    let formatted: Vec<String> =
                        owners.iter().take(MAX_OWNERS_IN_ERROR).map(format_owner).collect();
                    let detail = format!(
                        "Only one reference can have Controller set to true. Found \"true\" in references for {first} and {owner_name}"
                    );
                    errors.push(field.invalid_formatted(format!("[{}]", formatted.join(",")), detail));
                }
                None => controller = Some(owner_name),
            }
        }
    }
    errors
}

/// Maximum number of owner references in one error. An object can have thousands of them, each causing an
/// error.
const MAX_OWNERS_IN_ERROR: usize = 16;

/// Formats an owner reference as Go does, with the fields in struct order.
fn format_owner(owner: &Value) -> String {
    let text = |name: &str| Some(owner.get(name).cloned().unwrap_or_else(|| "".into()));
    let members = [
        ("apiVersion", text("apiVersion")),
        ("kind", text("kind")),
        ("name", text("name")),
        ("uid", text("uid")),
        ("controller", owner.get("controller").cloned()),
        ("blockOwnerDeletion", owner.get("blockOwnerDeletion").cloned()),
    ];
    let members = members
        .iter()
        .filter_map(|(name, value)| Some(format!("\"{name}\":{}", truncate_value(value.as_ref()?))));
    go::escape_json(&format!("{{{}}}", members.collect::<Vec<_>>().join(",")))
}

fn validate_finalizers(new: &Document, field: &FieldPath, allow_unqualified: bool) -> ErrorList {
    let finalizers = new.finalizers();
    let mut errors: ErrorList =
        finalizers.iter().flat_map(|name| validate_qualified_name(name, field)).collect();
    if finalizers.contains(&"orphan") && finalizers.contains(&"foregroundDeletion") {
        let detail = "finalizer orphan and foregroundDeletion cannot be both set";
        errors.push(field.invalid(truncate_value(&finalizers.clone().into()), detail));
    }
    if !allow_unqualified {
        errors.extend(require_qualified_finalizers(new));
    }
    errors
}

/// Checks that every finalizer is a standard one or has a domain prefix.
pub(crate) fn require_qualified_finalizers(new: &Document) -> ErrorList {
    let field = FieldPath::new("metadata").child("finalizers");
    let names = new.finalizers().into_iter().enumerate();
    names.filter_map(|(index, name)| check_standard_finalizer(name, &field.index(index))).collect()
}

pub(crate) fn validate_finalizer_name(name: &str, field: &FieldPath) -> ErrorList {
    let mut errors = validate_qualified_name(name, field);
    errors.extend(check_standard_finalizer(name, field));
    errors
}

fn validate_qualified_name(name: &str, field: &FieldPath) -> ErrorList {
    names::qualified_name(name).into_iter().map(|detail| field.invalid(name, detail)).collect()
}

fn check_standard_finalizer(name: &str, field: &FieldPath) -> Option<FieldError> {
    let valid = name.contains('/') || STANDARD_FINALIZERS.contains(&name);
    (!valid)
        .then(|| field.invalid(name, "name is neither a standard finalizer name nor is it fully qualified"))
}

/// Returns the warning for a finalizer without a domain, for kinds that allow one.
pub(crate) fn finalizer_warning(name: &str) -> Option<String> {
    if name.contains('/') || STANDARD_FINALIZERS.contains(&name) {
        return None;
    }
    let expected_form = if name.contains('.') { "name including a path (/)" } else { "name" };
    Some(format!(
        "metadata.finalizers: {name:?}: prefer a domain-qualified finalizer {expected_form} to avoid accidental conflicts with other finalizer writers"
    ))
}

fn members(value: Option<&Value>) -> impl Iterator<Item = (&String, &Value)> {
    value.and_then(Value::as_object).into_iter().flat_map(Map::iter)
}

/// Returns an error with the new value if `new` differs from `old`, like upstream's `ValidateImmutableField`.
pub(crate) fn check_immutable(
    new: Option<&Value>,
    old: Option<&Value>,
    field: &FieldPath,
) -> Option<FieldError> {
    let null = Value::Null;
    let new = new.unwrap_or(&null);
    let old = old.unwrap_or(&null);
    (new != old).then(|| field.invalid(truncate_value(new), IMMUTABLE))
}
