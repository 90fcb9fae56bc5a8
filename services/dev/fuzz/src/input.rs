//! Helpers for the fuzz targets: selecting a kind by a byte, splitting the input into values, and seed
//! inputs.

use std::sync::LazyLock;

use api_kinds::EmulationVersion;
use api_kinds::{Cardinality, FieldInfo, FieldKind, MessageInfo, kinds};
use api_machinery::{Document, Gvk};
use serde_json::{Map, Value, json};

const KINDS: &[(&str, &str, &str)] = &[
    ("", "v1", "Pod"),
    ("", "v1", "Service"),
    ("", "v1", "Secret"),
    ("", "v1", "Event"),
    ("apps", "v1", "Deployment"),
    ("autoscaling", "v2", "HorizontalPodAutoscaler"),
    ("rbac.authorization.k8s.io", "v1", "ClusterRole"),
    ("apiextensions.k8s.io", "v1", "CustomResourceDefinition"),
    ("certificates.k8s.io", "v1", "CertificateSigningRequest"),
    ("coordination.k8s.io", "v1", "Lease"),
    ("resource.k8s.io", "v1", "ResourceClaim"),
    ("networking.k8s.io", "v1", "Ingress"),
    ("batch", "v1", "CronJob"),
];

/// Returns the kind that the first byte selects, and the rest of the input.
pub fn kind(data: &[u8]) -> Option<(Gvk, &'static MessageInfo, &[u8])> {
    let (first, rest) = data.split_first()?;
    let (group, version, kind) = KINDS[usize::from(*first) % KINDS.len()];
    let gvk = Gvk::new(group, version, kind);
    Some((gvk.clone(), kinds().kind_message(&gvk)?, rest))
}

/// Parses each line as a JSON value and skips invalid lines.
pub fn values(data: &[u8]) -> Vec<Value> {
    data.split(|byte| *byte == b'\n').filter_map(|line| serde_json::from_slice(line).ok()).collect()
}

/// Converts `value` into a normalized object of this kind, as the decoder would.
pub fn object(gvk: &Gvk, message: &MessageInfo, value: Value) -> Option<Document> {
    let mut document = Document::from_value(value)?;
    api_patch::canonicalize(EmulationVersion::LATEST, message.id, &mut document).ok()?;
    set_type_meta(gvk, &mut document);
    Some(document)
}

/// Sets `apiVersion` and `kind`.
pub fn set_type_meta(gvk: &Gvk, document: &mut Document) {
    document.set("apiVersion", gvk.api_version());
    document.set("kind", gvk.kind.to_string());
}

/// Returns small seed objects of every kind, each with the byte that selects its kind. Each object sets one
/// field and its nested fields.
pub fn objects() -> Vec<(u8, Value)> {
    static OBJECTS: LazyLock<Vec<(u8, Value)>> = LazyLock::new(generate_objects);
    OBJECTS.clone()
}

fn generate_objects() -> Vec<(u8, Value)> {
    let mut objects = Vec::new();
    for byte in 0..KINDS.len() as u8 {
        let Some((_, message, _)) = kind(&[byte]) else { continue };
        for field in message.json_fields() {
            let below = match field.kind {
                FieldKind::Message(id) if field.cardinality == Cardinality::One => Some(kinds().message(id)),
                _ => None,
            };
            match below {
                Some(below) => objects.extend(
                    below
                        .json_fields()
                        .map(|inner| (byte, json!({field.json: {inner.json: example(inner)}}))),
                ),
                None => objects.push((byte, json!({field.json: example(field)}))),
            }
        }
    }
    objects
}

/// Returns the most deeply nested example value of a field that fits in a short input.
fn example(field: &FieldInfo) -> Value {
    let mut examples = (0..4).rev().map(|levels| value(field, levels));
    examples.find(|value| value.to_string().len() < 1500).unwrap_or_default()
}

fn value(field: &FieldInfo, levels: usize) -> Value {
    let one = element(field.kind, levels);
    match field.cardinality {
        Cardinality::One => one,
        Cardinality::List => json!([one]),
        Cardinality::Map => json!({"a": one}),
    }
}

fn element(kind: FieldKind, levels: usize) -> Value {
    match kind {
        FieldKind::Message(_) if levels == 0 => json!({}),
        FieldKind::Message(id) => {
            let fields = kinds().message(id).json_fields();
            let members: Map<String, Value> =
                fields.map(|field| (field.json.to_owned(), value(field, levels - 1))).collect();
            members.into()
        }
        FieldKind::Bool => json!(true),
        FieldKind::Int32 | FieldKind::Int64 | FieldKind::IntOrString => json!(1),
        FieldKind::Double => json!(1.5),
        FieldKind::Bytes => json!("YQ=="),
        FieldKind::Quantity => json!("100m"),
        FieldKind::Time => json!("2026-11-30T21:00:00Z"),
        FieldKind::MicroTime => json!("2026-11-30T21:00:00.000001Z"),
        FieldKind::Duration => json!("1s"),
        FieldKind::Strings => json!(["a"]),
        FieldKind::SchemaOrBool | FieldKind::SchemaOrArray | FieldKind::SchemaOrStrings => {
            json!({"type": "string"})
        }
        FieldKind::RawExtension | FieldKind::FieldsV1 | FieldKind::Json => json!({"f:a": {}}),
        _ => json!("a"),
    }
}
