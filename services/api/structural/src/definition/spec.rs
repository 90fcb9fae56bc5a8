//! Validates `spec`: names, versions, printer columns, subresources and selectable fields.

use std::collections::BTreeSet;

use api_machinery::{FieldError, FieldPath};
use serde_json::{Value, json};

use super::ValidationOptions;
use super::conversion;
use super::internal_form::{CrdVersion, InternalCrd, VersionSettings, has_status, list, text};
use super::schema;
use crate::metadata::mixed_case;
use crate::nonstructural;
use crate::path;
use crate::schema::SchemaNode;
use api_machinery::validation;

/// Maximum number of selectable fields per version, as in upstream.
const MAX_SELECTABLE: usize = 8;

/// Maximum number of short names, and of categories. Upstream has no such limit. Every version holds a copy
/// of all names.
const MAX_NAMES: usize = 100;

/// Maximum number of printer columns per version, because every table row has a cell for each. Upstream has
/// no such limit.
const MAX_COLUMNS: usize = 100;

const COLUMN_TYPES: [&str; 5] = ["boolean", "date", "integer", "number", "string"];
const COLUMN_FORMATS: [&str; 8] =
    ["byte", "date", "date-time", "double", "float", "int32", "int64", "password"];

pub(super) fn validate(
    at: &FieldPath,
    crd: &InternalCrd<'_>,
    options: &ValidationOptions,
    errors: &mut Vec<FieldError>,
) {
    let group = at.child("group");
    if crd.group.is_empty() {
        errors.push(group.required(""));
    } else {
        let reasons = validation::dns_subdomain(crd.group);
        if !reasons.is_empty() {
            errors.push(group.invalid(crd.group, reasons.join(",")));
        } else if !crd.group.contains('.') {
            errors.push(group.invalid(crd.group, "should be a domain with at least one dot"));
        }
    }
    match crd.scope {
        "" => errors.push(at.child("scope").required("")),
        "Cluster" | "Namespaced" => {}
        other => errors.push(at.child("scope").not_supported(other, &["Cluster", "Namespaced"])),
    }
    let structural = requires_structural(at, crd, options, errors);
    schemas_present(at, crd, options, errors);

    let versions_at = at.child("versions");
    let mut known = BTreeSet::new();
    let mut unique = true;
    for (index, version) in crd.versions.iter().enumerate() {
        let at = versions_at.index(index);
        unique &= known.insert(version.name);
        let reasons = validation::dns_1035_label(version.name);
        if !reasons.is_empty() {
            errors.push(at.child("name").invalid(version.name, reasons.join(",")));
        }
        let status = has_status(crd.subresources(version));
        validate_version(&at, version, status, structural, options, errors);
    }
    let mut report = |reason: &str| {
        errors.push(versions_at.invalid_without_value(format!("{}: {reason}", crd.format_versions())))
    };
    if !unique {
        report("must contain unique version names");
    }
    if crd.versions.iter().filter(|version| version.storage).count() != 1 {
        report("must have exactly one version marked as storage version");
    }
    let first = crd.versions.first().map(|version| version.name).unwrap_or_default();
    let reasons = validation::dns_1035_label(first);
    if !first.is_empty() && !reasons.is_empty() {
        errors.push(at.child("version").invalid(first, reasons.join(",")));
    }

    let names_at = at.child("names");
    for key in ["plural", "singular", "kind", "listKind"] {
        if text(crd.names, key).is_empty() {
            errors.push(names_at.child(key).required(""));
        }
    }
    validate_names(&names_at, Some(crd.names), errors);
    let any_status = has_status(crd.shared.subresources)
        || crd.versions.iter().any(|version| has_status(version.own.subresources));
    let shared_at = at.child("validation");
    let suppress_cost = options.unchanged_schemas.contains(first);
    validate_schema(&shared_at, &crd.shared, any_status, structural, suppress_cost, options, errors);
    validate_subresources(&at.child("subresources"), crd.shared.subresources, errors);
    validate_columns(&at.child("additionalPrinterColumns"), crd.shared.columns, errors);
    if !crd.shared.selectable.is_empty() {
        let at = at.child("selectableFields");
        if crd.shared.has_validation {
            selectable(&at, &crd.shared, "", options, errors);
        } else {
            errors.push(at.invalid("", "may only be set when validations.schema is included"));
        }
    }
    let conversion_at = at.child("conversion");
    if let Some(conversion) = crd.conversion
        && text(conversion, "strategy") != "None"
        && crd.preserve_unknown_fields
    {
        let reason = "must be None if spec.preserveUnknownFields is true";
        errors.push(conversion_at.child("strategy").invalid(text(conversion, "strategy"), reason));
    }
    conversion::validate(
        &conversion_at,
        crd.conversion,
        options.recognized_review_version,
        options.allow_invalid_ca,
        errors,
    );
}

/// Returns true if the schemas must be structural, which is the case when any feature in use requires it.
fn requires_structural(
    at: &FieldPath,
    crd: &InternalCrd<'_>,
    options: &ValidationOptions,
    errors: &mut Vec<FieldError>,
) -> bool {
    let schemas = crd.schemas();
    let any = |predicate: &dyn Fn(&SchemaNode) -> bool| {
        schemas.iter().any(|schema| schema.any(&mut |schema| predicate(schema)))
    };
    let defaults = any(&|schema| schema.default.is_some());
    if defaults && crd.preserve_unknown_fields {
        let reason = "must be false in order to use defaults in the schema";
        errors.push(at.child("preserveUnknownFields").invalid(true, reason));
    }
    options.structural
        || !crd.preserve_unknown_fields
        || defaults
        || any(&|schema| {
            schema.embedded_resource
                || schema.preserve_unknown.is_some()
                || schema.int_or_string
                || !schema.list_map_keys.is_empty()
                || schema.list_type.is_some()
                || !schema.rules.is_empty()
        })
}

fn schemas_present(
    at: &FieldPath,
    crd: &InternalCrd<'_>,
    options: &ValidationOptions,
    errors: &mut Vec<FieldError>,
) {
    if crd.shared.schema.is_some() {
        return;
    }
    for (index, version) in crd.versions.iter().enumerate() {
        if version.own.schema.is_some() {
            continue;
        }
        let at = at.child("versions").index(index).child("schema").child("openAPIV3Schema");
        if options.openapi_schema {
            errors.push(at.required(""));
        } else if !crd.preserve_unknown_fields && version.served {
            errors.push(at.required("because otherwise all fields are pruned"));
        }
    }
}

fn validate_version(
    at: &FieldPath,
    version: &CrdVersion<'_>,
    status: bool,
    structural: bool,
    options: &ValidationOptions,
    errors: &mut Vec<FieldError>,
) {
    let warning = version.deprecation_warning;
    let shown = warning.map(Value::from).unwrap_or_default();
    let warning_at = at.child("deprecationWarning");
    if !version.deprecated && warning.is_some() {
        errors.push(warning_at.invalid(shown, "can only be set for deprecated versions"));
    } else if let Some(warning) = warning {
        let mut report = |reason: String| errors.push(warning_at.invalid(warning, reason));
        if warning.len() > 256 {
            report("must be <= 256 characters long".to_owned());
        }
        if warning.is_empty() {
            report("must not be an empty string".to_owned());
        }
        let unprintable = |c: char| c != ' ' && (c.is_control() || c.is_whitespace());
        if let Some((index, _)) = warning.char_indices().find(|(_, char)| unprintable(*char)) {
            report(format!(
                "must only contain printable UTF-8 characters; non-printable character found at index {index}"
            ));
        }
    }
    let suppress_cost = options.unchanged_schemas.contains(version.name);
    validate_schema(&at.child("schema"), &version.own, status, structural, suppress_cost, options, errors);
    validate_subresources(&at.child("subresources"), version.own.subresources, errors);
    validate_columns(&at.child("additionalPrinterColumns"), version.own.columns, errors);
    if !version.own.selectable.is_empty() {
        let at = at.child("selectableFields");
        if version.own.schema.is_some() {
            selectable(&at, &version.own, version.name, options, errors);
        } else {
            let reason = "may only be set when `version.schema.openAPIV3Schema` is not included";
            errors.push(at.invalid("", reason));
        }
    }
}

fn validate_schema(
    at: &FieldPath,
    parts: &VersionSettings<'_>,
    status: bool,
    structural: bool,
    suppress_cost: bool,
    options: &ValidationOptions,
    errors: &mut Vec<FieldError>,
) {
    let Some((schema, written)) = &parts.schema else { return };
    match schema {
        Ok(schema) => {
            let schema_options = schema::SchemaOptions { options, status, structural, suppress_cost };
            schema::validate(&at.child("openAPIV3Schema"), schema, written, schema_options, errors);
        }
        Err(error) => errors.push(at.child("openAPIV3Schema").invalid_without_value(error.detail.as_str())),
    }
}

pub(super) fn validate_names(at: &FieldPath, names: Option<&Value>, errors: &mut Vec<FieldError>) {
    let Some(names) = names else { return };
    for key in ["plural", "singular"] {
        let name = text(names, key);
        let reasons = validation::dns_1035_label(name);
        if !name.is_empty() && !reasons.is_empty() {
            errors.push(at.child(key).invalid(name, reasons.join(",")));
        }
    }
    for key in ["kind", "listKind"] {
        let name = text(names, key);
        let reasons = validation::dns_1035_label(&name.to_lowercase());
        if !name.is_empty() && !reasons.is_empty() {
            errors.push(at.child(key).invalid(name, mixed_case(&reasons)));
        }
    }
    let labels = |key: &str, errors: &mut Vec<FieldError>| {
        let all = list(names.get(key));
        if all.len() > MAX_NAMES {
            errors.push(at.child(key).too_many(all.len(), MAX_NAMES));
            return;
        }
        for (index, name) in all.iter().filter_map(Value::as_str).enumerate() {
            let reasons = validation::dns_1035_label(name);
            if !reasons.is_empty() {
                errors.push(at.child(key).index(index).invalid(name, reasons.join(",")));
            }
        }
    };
    labels("shortNames", errors);
    let kind = text(names, "kind");
    if !kind.is_empty() && kind == text(names, "listKind") {
        errors.push(at.child("listKind").invalid(kind, "kind and listKind may not be the same"));
    }
    labels("categories", errors);
}

pub(super) fn validate_immutable(
    at: &FieldPath,
    crd: &InternalCrd<'_>,
    old_crd: &InternalCrd<'_>,
    names: bool,
    errors: &mut Vec<FieldError>,
) {
    let mut same = |at: FieldPath, new: &str, old: &str| {
        if new != old {
            errors.push(at.invalid(new, "field is immutable"));
        }
    };
    let names_at = at.child("names");
    if names {
        same(at.child("scope"), crd.scope, old_crd.scope);
        same(names_at.child("kind"), text(crd.names, "kind"), text(old_crd.names, "kind"));
    }
    same(at.child("group"), crd.group, old_crd.group);
    same(names_at.child("plural"), text(crd.names, "plural"), text(old_crd.names, "plural"));
}

fn validate_columns(at: &FieldPath, columns: &[Value], errors: &mut Vec<FieldError>) {
    if columns.len() > MAX_COLUMNS {
        errors.push(at.too_many(columns.len(), MAX_COLUMNS));
        return;
    }
    for (index, column) in columns.iter().enumerate() {
        let at = at.index(index);
        if text(column, "name").is_empty() {
            errors.push(at.child("name").required(""));
        }
        let types = format!("must be one of {}", COLUMN_TYPES.join(","));
        match text(column, "type") {
            "" => errors.push(at.child("type").required(types)),
            kind if !COLUMN_TYPES.contains(&kind) => errors.push(at.child("type").invalid(kind, types)),
            _ => {}
        }
        let format = text(column, "format");
        if !format.is_empty() && !COLUMN_FORMATS.contains(&format) {
            let reason = format!("must be one of {}", COLUMN_FORMATS.join(","));
            errors.push(at.child("format").invalid(format, reason));
        }
        let path_at = at.child("JSONPath");
        match text(column, "jsonPath") {
            "" => errors.push(path_at.required("")),
            path => drop(is_simple_path(&path_at, path, errors)),
        }
    }
}

fn is_simple_path(at: &FieldPath, path: &str, errors: &mut Vec<FieldError>) -> bool {
    let simple = path.starts_with('.');
    if !simple {
        errors.push(at.invalid(path, "must be a simple json path starting with ."));
    }
    simple
}

fn validate_subresources(at: &FieldPath, subresources: Option<&Value>, errors: &mut Vec<FieldError>) {
    let scale = subresources.and_then(|subresources| subresources.get("scale"));
    let Some(scale) = scale.filter(|scale| !scale.is_null()) else { return };
    for (key, under, reason) in [
        ("specReplicasPath", &[".spec."][..], "should be a json path under .spec"),
        ("statusReplicasPath", &[".status."], "should be a json path under .status"),
        ("labelSelectorPath", &[".spec.", ".status."], "should be a json path under either .spec or .status"),
    ] {
        let at = at.child(&format!("scale.{key}"));
        match text(scale, key) {
            "" if key == "labelSelectorPath" => {}
            "" => errors.push(at.required("")),
            path => {
                let simple = is_simple_path(&at, path, errors);
                if simple && !under.iter().any(|under| path.starts_with(under)) {
                    errors.push(at.invalid(path, reason));
                }
            }
        }
    }
}

fn selectable(
    at: &FieldPath,
    parts: &VersionSettings<'_>,
    version: &str,
    options: &ValidationOptions,
    errors: &mut Vec<FieldError>,
) {
    let Some((Ok(schema), _)) = &parts.schema else { return };
    if nonstructural::unsupported(schema).is_some() {
        // Schema validation reports this error.
        return;
    }
    let mut unique = BTreeSet::new();
    for (index, field) in parts.selectable.iter().enumerate() {
        let at = at.index(index).child("jsonPath");
        let json_path = text(field, "jsonPath");
        if json_path.is_empty() {
            errors.push(at.required(""));
            continue;
        }
        let found = match path::find(json_path, schema, false) {
            Ok(found) => found,
            Err(reason) => {
                errors.push(at.invalid(json_path, format!("is an invalid path: {reason}")));
                continue;
            }
        };
        if found.root == "metadata" {
            errors.push(at.invalid(json_path, "must not point to fields in metadata"));
        }
        let kind = found.schema.map(|schema| schema.kind.as_str()).unwrap_or_default();
        if !["string", "boolean", "integer"].contains(&kind) {
            let reason = "must point to a field of type string, boolean or integer. Enum string fields and strings with formats are allowed.";
            errors.push(at.invalid(json_path, reason));
        }
        if !unique.insert(found.path.as_str().to_owned()) {
            errors.push(at.duplicate(json_path));
        }
    }
    if unique.len() > MAX_SELECTABLE && !options.tolerated_selectable_fields.contains(version) {
        errors.push(at.too_many(unique.len(), MAX_SELECTABLE));
    }
}

/// Returns the versions whose selectable fields exceed the limit but are unchanged, and are therefore
/// tolerated.
pub(super) fn tolerated_selectable_fields(
    crd: &InternalCrd<'_>,
    old_crd: &InternalCrd<'_>,
) -> BTreeSet<String> {
    let unchanged = |new: &[Value], old: &[Value]| old.len() > MAX_SELECTABLE && json!(new) == json!(old);
    let mut found = BTreeSet::new();
    if unchanged(crd.shared.selectable, old_crd.shared.selectable) {
        found.insert(String::new());
    }
    for version in &crd.versions {
        let old = old_crd.versions.iter().find(|old| old.name == version.name);
        if old.is_some_and(|old| unchanged(version.own.selectable, old.own.selectable)) {
            found.insert(version.name.to_owned());
        }
    }
    found
}
