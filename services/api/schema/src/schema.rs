//! Generates the JSON schemas of request and response bodies.

use std::collections::BTreeSet;

use api_kinds::{Cardinality, EmulationVersion, FieldInfo, FieldKind, ListType, MessageInfo, kinds};
use serde_json::{Map, Value, json};

use crate::descriptions::FieldDescriptions;
use crate::enums;

const META: &str = "io.k8s.apimachinery.pkg.apis.meta.v1";
const APIEXTENSIONS: &str = "io.k8s.apiextensions-apiserver.pkg.apis.apiextensions.v1";

/// The OpenAPI version to generate. v2 stores schemas in a different section, omits `default` (its clients
/// never received one) and allows `$ref` to have sibling keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum OpenApiVersion {
    V2,
    V3,
}

impl OpenApiVersion {
    pub fn reference(self, name: &str) -> Value {
        json!({"$ref": match self {
            OpenApiVersion::V2 => format!("#/definitions/{name}"),
            OpenApiVersion::V3 => format!("#/components/schemas/{name}"),
        }})
    }
}

/// Returns true if a message gets its own schema. `PartialObjectMetadata`, wrappers of inline structs and
/// aggregated discovery types do not.
pub(crate) fn is_published(message: &MessageInfo) -> bool {
    !message.name.starts_with("dev.roadstead.")
        && !message.short_name().starts_with(|c: char| c.is_ascii_lowercase())
        && !message.short_name().starts_with("PartialObjectMetadata")
        && !message.name.contains(".apidiscovery.")
        && !is_unstable(message.name)
}

/// Returns true for a message of an alpha or beta version. Those are not served, but are in the table because
/// request bodies may name them.
fn is_unstable(name: &str) -> bool {
    name.split('.').any(|part| part.starts_with('v') && (part.contains("alpha") || part.contains("beta")))
}

/// Returns the schema name for a type that has its own schema but is not a message.
pub(crate) fn special_schema_name(kind: FieldKind) -> Option<String> {
    let (package, name) = match kind {
        FieldKind::Quantity => ("io.k8s.apimachinery.pkg.api.resource", "Quantity"),
        FieldKind::IntOrString => ("io.k8s.apimachinery.pkg.util.intstr", "IntOrString"),
        FieldKind::RawExtension => ("io.k8s.apimachinery.pkg.runtime", "RawExtension"),
        FieldKind::Time => (META, "Time"),
        FieldKind::MicroTime => (META, "MicroTime"),
        FieldKind::FieldsV1 => (META, "FieldsV1"),
        FieldKind::Json => (APIEXTENSIONS, "JSON"),
        FieldKind::SchemaOrArray => (APIEXTENSIONS, "JSONSchemaPropsOrArray"),
        FieldKind::SchemaOrBool => (APIEXTENSIONS, "JSONSchemaPropsOrBool"),
        FieldKind::SchemaOrStrings => (APIEXTENSIONS, "JSONSchemaPropsOrStringArray"),
        _ => return None,
    };
    Some(format!("{package}.{name}"))
}

fn special_schema(name: &str, openapi_version: OpenApiVersion) -> Value {
    match (name.rsplit('.').next().unwrap_or_default(), openapi_version) {
        ("Quantity", OpenApiVersion::V3) => json!({"oneOf": [{"type": "string"}, {"type": "number"}]}),
        ("Quantity", OpenApiVersion::V2) => json!({"type": "string"}),
        ("IntOrString", OpenApiVersion::V3) => {
            json!({"format": "int-or-string", "oneOf": [{"type": "integer"}, {"type": "string"}]})
        }
        ("IntOrString", OpenApiVersion::V2) => json!({"format": "int-or-string", "type": "string"}),
        ("Time" | "MicroTime", _) => json!({"format": "date-time", "type": "string"}),
        ("RawExtension" | "FieldsV1" | "Patch", _) => json!({"type": "object"}),
        _ => json!({}),
    }
}

/// Returns the schema with this name, and the names of the schemas that it refers to.
pub(crate) fn schema(
    emulated: EmulationVersion,
    name: &str,
    openapi_version: OpenApiVersion,
    descriptions: &FieldDescriptions,
    group: Option<&str>,
) -> (Value, BTreeSet<String>) {
    let (mut message_description, mut fields) = descriptions.for_message(name);
    if let Some(item) = name.rsplit('.').next().and_then(|name| name.strip_suffix("List")) {
        // Most list types have no description, so generate one.
        if message_description.is_empty() {
            message_description = format!("{item}List is a list of {item}.");
        }
        fields.entry("items").or_insert_with(|| format!("List of {item} objects."));
        fields.entry("metadata").or_insert_with(|| "Standard list metadata.".to_owned());
    }

    let mut referenced = BTreeSet::new();
    let mut out = match kinds().message_named(name) {
        None => special_schema(name, openapi_version),
        Some(message) => {
            let mut properties = Map::new();
            let mut required = Vec::new();
            let enums = enums::for_message(name);
            for field in message.json_fields().filter(|field| emulated.has_field(field)) {
                let description = fields.get(field.json).map_or("", String::as_str);
                let enum_values = enums.get(field.json).map(Vec::as_slice);
                properties.insert(
                    field.json.to_owned(),
                    property(field, openapi_version, description, enum_values, &mut referenced),
                );
                if field.required {
                    required.push(field.json);
                }
            }

            let mut out = json!({"type": "object"});
            if !properties.is_empty() {
                out["properties"] = Value::Object(properties);
            }
            if !required.is_empty() {
                out["required"] = json!(required);
            }
            if message.map_atomic {
                out["x-kubernetes-map-type"] = "atomic".into();
            }
            if !message.unions.is_empty() {
                out["x-kubernetes-unions"] = json!(message.unions);
            }
            let gvks = group_version_kinds(message, group);
            if !gvks.is_empty() {
                out["x-kubernetes-group-version-kind"] = gvks.into();
            }
            out
        }
    };

    if !message_description.is_empty() {
        out["description"] = message_description.into();
    }
    (out, referenced)
}

/// Types that exist in every group, such as `DeleteOptions` and `WatchEvent`, list only the core group and
/// the document's own group.
fn group_version_kinds(message: &MessageInfo, group: Option<&str>) -> Vec<Value> {
    let in_every_group = message.kinds.len() > 10;
    let listed = message.kinds.iter().filter(|gvk| match group {
        Some(group) if in_every_group => {
            let version_of = |gvk: &api_machinery::Gvk| format!("{}/{}", gvk.group, gvk.version);
            version_of(gvk) == group || version_of(gvk) == "/v1"
        }
        _ => true,
    });
    listed.map(|gvk| json!({"group": gvk.group, "version": gvk.version, "kind": gvk.kind})).collect()
}

fn property(
    field: &FieldInfo,
    openapi_version: OpenApiVersion,
    description: &str,
    enum_values: Option<&[&str]>,
    referenced: &mut BTreeSet<String>,
) -> Value {
    let mut value = value_schema(field.kind, openapi_version, referenced);
    if let Some(values) = enum_values {
        value["enum"] = json!(values);
    }

    let mut out = match field.cardinality {
        Cardinality::List => json!({"type": "array", "items": value}),
        Cardinality::Map => json!({"type": "object", "additionalProperties": value}),
        Cardinality::One => value,
    };

    // OpenAPI v3 ignores the siblings of `$ref`, so a reference that has any is wrapped in `allOf`.
    let default = match openapi_version {
        OpenApiVersion::V2 => None,
        OpenApiVersion::V3 => field.default.as_ref().or(field.openapi_hints.zero_default.as_ref()),
    };
    let has_siblings = !description.is_empty() || default.is_some() || field.map_granular;
    if openapi_version == OpenApiVersion::V3 && has_siblings && out["$ref"].is_string() {
        out = json!({"allOf": [out]});
    }

    if !description.is_empty() {
        out["description"] = description.into();
    }
    if let Some(default) = default {
        out["default"] = default.clone();
    }

    match &field.list_type {
        ListType::Set => out["x-kubernetes-list-type"] = "set".into(),
        ListType::Map { keys } => {
            out["x-kubernetes-list-type"] = "map".into();
            out["x-kubernetes-list-map-keys"] = json!(keys);
        }
        ListType::Atomic if field.openapi_hints.atomic => out["x-kubernetes-list-type"] = "atomic".into(),
        ListType::Atomic => {}
    }

    if field.map_atomic {
        out["x-kubernetes-map-type"] = "atomic".into();
    }
    if field.map_granular {
        out["x-kubernetes-map-type"] = "granular".into();
    }

    let patch = &field.patch;
    let strategies = [(patch.merge, "merge"), (patch.replace, "replace"), (patch.retain_keys, "retainKeys")];
    let strategies: Vec<&str> =
        strategies.iter().filter(|(enabled, _)| *enabled).map(|(_, name)| *name).collect();
    if !strategies.is_empty() {
        out["x-kubernetes-patch-strategy"] = strategies.join(",").into();
    }
    if let Some(key) = patch.merge_key {
        out["x-kubernetes-patch-merge-key"] = key.into();
    }

    out
}

fn value_schema(
    kind: FieldKind,
    openapi_version: OpenApiVersion,
    referenced: &mut BTreeSet<String>,
) -> Value {
    let (typ, format) = match kind {
        FieldKind::Message(id) => {
            let name = kinds().message(id).name;
            referenced.insert(name.to_owned());
            return openapi_version.reference(name);
        }
        FieldKind::Strings => return json!({"type": "array", "items": {"type": "string"}}),
        FieldKind::String | FieldKind::Duration => ("string", ""),
        FieldKind::Bool => ("boolean", ""),
        FieldKind::Int32 => ("integer", "int32"),
        FieldKind::Int64 => ("integer", "int64"),
        FieldKind::Double => ("number", "double"),
        FieldKind::Bytes => ("string", "byte"),
        kind => {
            let name = special_schema_name(kind).unwrap_or_default();
            let reference = openapi_version.reference(&name);
            referenced.insert(name);
            return reference;
        }
    };
    if format.is_empty() { json!({"type": typ}) } else { json!({"type": typ, "format": format}) }
}
