//! Validates `spec`: names, versions, printer columns, subresources and selectable fields.

use std::collections::BTreeSet;

use api_machinery::json::{list_at, str_at};
use api_machinery::{FieldError, FieldPath};
use serde_json::{Value, json};

use super::ValidationOptions;
use super::conversion;
use super::internal_form::{CrdVersion, InternalCrd, VersionSettings, has_status};
use super::schema;
use crate::metadata::mixed_case_message;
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
    field_path: &FieldPath,
    crd: &InternalCrd<'_>,
    options: &ValidationOptions,
    errors: &mut Vec<FieldError>,
) {
    let group = field_path.child("group");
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
        "" => errors.push(field_path.child("scope").required("")),
        "Cluster" | "Namespaced" => {}
        other => errors.push(field_path.child("scope").not_supported(other, &["Cluster", "Namespaced"])),
    }
    let structural = requires_structural(field_path, crd, options, errors);
    validate_schemas_present(field_path, crd, options, errors);

    let versions_path = field_path.child("versions");
    let mut version_names = BTreeSet::new();
    let mut names_are_unique = true;
    for (index, version) in crd.versions.iter().enumerate() {
        let field_path = versions_path.index(index);
        names_are_unique &= version_names.insert(version.name);
        let reasons = validation::dns_1035_label(version.name);
        if !reasons.is_empty() {
            errors.push(field_path.child("name").invalid(version.name, reasons.join(",")));
        }
        let status_enabled = has_status(crd.subresources(version));
        validate_version(&field_path, version, status_enabled, structural, options, errors);
    }
    let mut report = |reason: &str| {
        errors.push(versions_path.invalid_without_value(format!("{}: {reason}", crd.format_versions())))
    };
    if !names_are_unique {
        report("must contain unique version names");
    }
    if crd.versions.iter().filter(|version| version.storage).count() != 1 {
        report("must have exactly one version marked as storage version");
    }
    let first_version = crd.versions.first().map(|version| version.name).unwrap_or_default();
    let reasons = validation::dns_1035_label(first_version);
    if !first_version.is_empty() && !reasons.is_empty() {
        errors.push(field_path.child("version").invalid(first_version, reasons.join(",")));
    }

    let names_path = field_path.child("names");
    for key in ["plural", "singular", "kind", "listKind"] {
        if str_at(crd.names, key).is_empty() {
            errors.push(names_path.child(key).required(""));
        }
    }
    validate_names(&names_path, Some(crd.names), errors);
    let any_status = has_status(crd.shared.subresources)
        || crd.versions.iter().any(|version| has_status(version.settings.subresources));
    let shared_schema_path = field_path.child("validation");
    let suppress_cost = options.unchanged_schemas.contains(first_version);
    validate_schema(&shared_schema_path, &crd.shared, any_status, structural, suppress_cost, options, errors);
    validate_subresources(&field_path.child("subresources"), crd.shared.subresources, errors);
    validate_columns(&field_path.child("additionalPrinterColumns"), crd.shared.columns, errors);
    if !crd.shared.selectable_fields.is_empty() {
        let field_path = field_path.child("selectableFields");
        if crd.shared.has_validation {
            validate_selectable_fields(&field_path, &crd.shared, "", options, errors);
        } else {
            errors.push(field_path.invalid("", "may only be set when validations.schema is included"));
        }
    }
    let conversion_path = field_path.child("conversion");
    if let Some(conversion) = crd.conversion
        && str_at(conversion, "strategy") != "None"
        && crd.preserve_unknown_fields
    {
        let reason = "must be None if spec.preserveUnknownFields is true";
        errors.push(conversion_path.child("strategy").invalid(str_at(conversion, "strategy"), reason));
    }
    conversion::validate(
        &conversion_path,
        crd.conversion,
        options.require_recognized_review_version,
        options.allow_invalid_ca,
        errors,
    );
}

/// Returns true if the schemas must be structural, which is the case when any feature in use requires it.
fn requires_structural(
    field_path: &FieldPath,
    crd: &InternalCrd<'_>,
    options: &ValidationOptions,
    errors: &mut Vec<FieldError>,
) -> bool {
    let schemas = crd.schemas();
    let any_node = |predicate: &dyn Fn(&SchemaNode) -> bool| {
        schemas.iter().any(|schema| schema.any(&mut |schema| predicate(schema)))
    };
    let has_defaults = any_node(&|schema| schema.default.is_some());
    if has_defaults && crd.preserve_unknown_fields {
        let reason = "must be false in order to use defaults in the schema";
        errors.push(field_path.child("preserveUnknownFields").invalid(true, reason));
    }
    options.require_structural
        || !crd.preserve_unknown_fields
        || has_defaults
        || any_node(&|schema| {
            schema.embedded_resource
                || schema.preserve_unknown.is_some()
                || schema.int_or_string
                || !schema.list_map_keys.is_empty()
                || schema.list_type.is_some()
                || !schema.rules.is_empty()
        })
}

fn validate_schemas_present(
    field_path: &FieldPath,
    crd: &InternalCrd<'_>,
    options: &ValidationOptions,
    errors: &mut Vec<FieldError>,
) {
    if crd.shared.schema.is_some() {
        return;
    }
    for (index, version) in crd.versions.iter().enumerate() {
        if version.settings.schema.is_some() {
            continue;
        }
        let field_path = field_path.child("versions").index(index).child("schema").child("openAPIV3Schema");
        if options.require_openapi_schema {
            errors.push(field_path.required(""));
        } else if !crd.preserve_unknown_fields && version.served {
            errors.push(field_path.required("because otherwise all fields are pruned"));
        }
    }
}

fn validate_version(
    field_path: &FieldPath,
    version: &CrdVersion<'_>,
    status_enabled: bool,
    structural: bool,
    options: &ValidationOptions,
    errors: &mut Vec<FieldError>,
) {
    let warning = version.deprecation_warning;
    let displayed = warning.map(Value::from).unwrap_or_default();
    let warning_path = field_path.child("deprecationWarning");
    if !version.deprecated && warning.is_some() {
        errors.push(warning_path.invalid(displayed, "can only be set for deprecated versions"));
    } else if let Some(warning) = warning {
        let mut report = |reason: String| errors.push(warning_path.invalid(warning, reason));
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
    validate_schema(
        &field_path.child("schema"),
        &version.settings,
        status_enabled,
        structural,
        suppress_cost,
        options,
        errors,
    );
    validate_subresources(&field_path.child("subresources"), version.settings.subresources, errors);
    validate_columns(&field_path.child("additionalPrinterColumns"), version.settings.columns, errors);

    if !version.settings.selectable_fields.is_empty() {
        let field_path = field_path.child("selectableFields");
        if version.settings.schema.is_some() {
            validate_selectable_fields(&field_path, &version.settings, version.name, options, errors);
        } else {
            let reason = "may only be set when `version.schema.openAPIV3Schema` is not included";
            errors.push(field_path.invalid("", reason));
        }
    }
}

fn validate_schema(
    field_path: &FieldPath,
    settings: &VersionSettings<'_>,
    status_enabled: bool,
    structural: bool,
    suppress_cost: bool,
    options: &ValidationOptions,
    errors: &mut Vec<FieldError>,
) {
    let Some((schema, raw_schema)) = &settings.schema else { return };
    match schema {
        Ok(schema) => {
            let schema_options = schema::SchemaOptions { options, status_enabled, structural, suppress_cost };
            schema::validate(
                &field_path.child("openAPIV3Schema"),
                schema,
                raw_schema,
                schema_options,
                errors,
            );
        }
        Err(error) => {
            errors.push(field_path.child("openAPIV3Schema").invalid_without_value(error.detail.as_str()))
        }
    }
}

pub(super) fn validate_names(field_path: &FieldPath, names: Option<&Value>, errors: &mut Vec<FieldError>) {
    let Some(names) = names else { return };
    for key in ["plural", "singular"] {
        let name = str_at(names, key);
        let reasons = validation::dns_1035_label(name);
        if !name.is_empty() && !reasons.is_empty() {
            errors.push(field_path.child(key).invalid(name, reasons.join(",")));
        }
    }

    for key in ["kind", "listKind"] {
        let name = str_at(names, key);
        let reasons = validation::dns_1035_label(&name.to_lowercase());
        if !name.is_empty() && !reasons.is_empty() {
            errors.push(field_path.child(key).invalid(name, mixed_case_message(&reasons)));
        }
    }

    let validate_name_list = |key: &str, errors: &mut Vec<FieldError>| {
        let entries = list_at(names, key);
        if entries.len() > MAX_NAMES {
            errors.push(field_path.child(key).too_many(entries.len(), MAX_NAMES));
            return;
        }
        for (index, name) in entries.iter().filter_map(Value::as_str).enumerate() {
            let reasons = validation::dns_1035_label(name);
            if !reasons.is_empty() {
                errors.push(field_path.child(key).index(index).invalid(name, reasons.join(",")));
            }
        }
    };

    validate_name_list("shortNames", errors);
    let kind = str_at(names, "kind");
    if !kind.is_empty() && kind == str_at(names, "listKind") {
        errors.push(field_path.child("listKind").invalid(kind, "kind and listKind may not be the same"));
    }
    validate_name_list("categories", errors);
}

pub(super) fn validate_immutable(
    field_path: &FieldPath,
    crd: &InternalCrd<'_>,
    old_crd: &InternalCrd<'_>,
    names_are_immutable: bool,
    errors: &mut Vec<FieldError>,
) {
    let mut require_unchanged = |field_path: FieldPath, new: &str, old: &str| {
        if new != old {
            errors.push(field_path.invalid(new, "field is immutable"));
        }
    };
    let names_path = field_path.child("names");
    if names_are_immutable {
        require_unchanged(field_path.child("scope"), crd.scope, old_crd.scope);
        require_unchanged(names_path.child("kind"), str_at(crd.names, "kind"), str_at(old_crd.names, "kind"));
    }
    require_unchanged(field_path.child("group"), crd.group, old_crd.group);
    require_unchanged(
        names_path.child("plural"),
        str_at(crd.names, "plural"),
        str_at(old_crd.names, "plural"),
    );
}

fn validate_columns(field_path: &FieldPath, columns: &[Value], errors: &mut Vec<FieldError>) {
    if columns.len() > MAX_COLUMNS {
        errors.push(field_path.too_many(columns.len(), MAX_COLUMNS));
        return;
    }

    for (index, column) in columns.iter().enumerate() {
        let field_path = field_path.index(index);
        if str_at(column, "name").is_empty() {
            errors.push(field_path.child("name").required(""));
        }

        let types = format!("must be one of {}", COLUMN_TYPES.join(","));
        match str_at(column, "type") {
            "" => errors.push(field_path.child("type").required(types)),
            kind if !COLUMN_TYPES.contains(&kind) => {
                errors.push(field_path.child("type").invalid(kind, types))
            }
            _ => {}
        }

        let format = str_at(column, "format");
        if !format.is_empty() && !COLUMN_FORMATS.contains(&format) {
            let reason = format!("must be one of {}", COLUMN_FORMATS.join(","));
            errors.push(field_path.child("format").invalid(format, reason));
        }

        let json_path_field = field_path.child("JSONPath");
        match str_at(column, "jsonPath") {
            "" => errors.push(json_path_field.required("")),
            path => drop(is_simple_path(&json_path_field, path, errors)),
        }
    }
}

fn is_simple_path(field_path: &FieldPath, path: &str, errors: &mut Vec<FieldError>) -> bool {
    let simple = path.starts_with('.');
    if !simple {
        errors.push(field_path.invalid(path, "must be a simple json path starting with ."));
    }
    simple
}

fn validate_subresources(field_path: &FieldPath, subresources: Option<&Value>, errors: &mut Vec<FieldError>) {
    let scale = subresources.and_then(|subresources| subresources.get("scale"));
    let Some(scale) = scale.filter(|scale| !scale.is_null()) else { return };
    for (key, prefixes, reason) in [
        ("specReplicasPath", &[".spec."][..], "should be a json path under .spec"),
        ("statusReplicasPath", &[".status."], "should be a json path under .status"),
        ("labelSelectorPath", &[".spec.", ".status."], "should be a json path under either .spec or .status"),
    ] {
        let field_path = field_path.child(&format!("scale.{key}"));
        match str_at(scale, key) {
            "" if key == "labelSelectorPath" => {}
            "" => errors.push(field_path.required("")),
            path => {
                let simple = is_simple_path(&field_path, path, errors);
                if simple && !prefixes.iter().any(|prefixes| path.starts_with(prefixes)) {
                    errors.push(field_path.invalid(path, reason));
                }
            }
        }
    }
}

fn validate_selectable_fields(
    field_path: &FieldPath,
    settings: &VersionSettings<'_>,
    version: &str,
    options: &ValidationOptions,
    errors: &mut Vec<FieldError>,
) {
    let Some((Ok(schema), _)) = &settings.schema else { return };
    if nonstructural::find_unsupported_keyword(schema).is_some() {
        // Schema validation reports this error.
        return;
    }

    let mut unique = BTreeSet::new();
    for (index, field) in settings.selectable_fields.iter().enumerate() {
        let field_path = field_path.index(index).child("jsonPath");
        let json_path = str_at(field, "jsonPath");
        if json_path.is_empty() {
            errors.push(field_path.required(""));
            continue;
        }

        let resolved = match path::resolve(json_path, schema, false) {
            Ok(resolved) => resolved,
            Err(reason) => {
                errors.push(field_path.invalid(json_path, format!("is an invalid path: {reason}")));
                continue;
            }
        };

        if resolved.root == "metadata" {
            errors.push(field_path.invalid(json_path, "must not point to fields in metadata"));
        }
        let kind = resolved.schema.map(|schema| schema.kind.as_str()).unwrap_or_default();
        if !["string", "boolean", "integer"].contains(&kind) {
            let reason = "must point to a field of type string, boolean or integer. Enum string fields and strings with formats are allowed.";
            errors.push(field_path.invalid(json_path, reason));
        }
        if !unique.insert(resolved.path.as_str().to_owned()) {
            errors.push(field_path.duplicate(json_path));
        }
    }

    if unique.len() > MAX_SELECTABLE && !options.tolerated_selectable_fields.contains(version) {
        errors.push(field_path.too_many(unique.len(), MAX_SELECTABLE));
    }
}

/// Returns the versions whose selectable fields exceed the limit but are unchanged, and are therefore
/// tolerated.
pub(super) fn tolerated_selectable_fields(
    crd: &InternalCrd<'_>,
    old_crd: &InternalCrd<'_>,
) -> BTreeSet<String> {
    let unchanged = |new: &[Value], old: &[Value]| old.len() > MAX_SELECTABLE && json!(new) == json!(old);
    let mut tolerated = BTreeSet::new();
    if unchanged(crd.shared.selectable_fields, old_crd.shared.selectable_fields) {
        tolerated.insert(String::new());
    }
    for version in &crd.versions {
        let old = old_crd.versions.iter().find(|old| old.name == version.name);
        if old
            .is_some_and(|old| unchanged(version.settings.selectable_fields, old.settings.selectable_fields))
        {
            tolerated.insert(version.name.to_owned());
        }
    }
    tolerated
}
