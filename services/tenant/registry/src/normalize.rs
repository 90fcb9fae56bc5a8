//! Normalizes a decoded body to the form in which upstream would return it.
//!
//! Upstream decodes into structs and encodes them again. That drops nulls, omitted zero values and empty
//! optional lists and maps, makes quantities canonical and truncates times. Roadstead stores documents as
//! JSON, so this module does the same using the field table. Unknown fields are left alone, because the
//! decoder handles them. The nulls that Go writes are added last, by [`nulls::fill`].

use api_kinds::{Cardinality, FieldInfo, FieldKind, MessageId, MessageInfo, kinds, nulls};
use api_machinery::{Document, Gvk, Quantity, Status};
use base64::engine::general_purpose::STANDARD;
use base64::{DecodeError, Engine};
use jiff::Timestamp;
use serde_json::{Map, Number, Value};

/// The prefix of core types, in which maps of quantities are resource lists.
const CORE: &str = "io.k8s.api.core.v1.";

/// Maximum number of objects in all lists of one document. Without it, a body could hold a million empty
/// containers, each getting defaults and half a dozen errors.
pub const MAX_ITEMS: usize = 50_000;

/// Normalizes `document` in place. Returns 400 for undecodable values, such as malformed quantities and
/// times, and for too many list items.
pub(crate) fn normalize(message: MessageId, gvk: &Gvk, document: &mut Document) -> Result<(), Status> {
    let mut items_left = MAX_ITEMS;
    normalize_message(message, &mut document.0, &mut items_left, false).map_err(|detail| {
        Status::bad_request(format!(
            "{} in version {:?} cannot be handled as a {}: {detail}",
            gvk.kind, gvk.version, gvk.kind
        ))
    })
}

/// Normalizes one message. `items_left` is the remaining budget of list items. `is_forbidden` is true inside one
/// of the [`forbidden_fields`].
fn normalize_message(
    message: MessageId,
    object: &mut Map<String, Value>,
    items_left: &mut usize,
    is_forbidden: bool,
) -> Result<(), String> {
    let message = kinds().message(message);
    let forbidden = forbidden_fields(message, object);
    let mut removed = Vec::new();
    for (name, value) in object.iter_mut() {
        let Some(field) = message.field(name) else { continue };
        let is_forbidden = is_forbidden || forbidden.contains(&field.json);
        match (field.cardinality, &mut *value) {
            (_, Value::Null) => removed.push(name.clone()),
            (Cardinality::One, value) => {
                normalize_value(field, value, items_left, is_forbidden)?;
                if field.is_unset_value(value) && !is_inlined_pointer(message, field) {
                    removed.push(name.clone());
                }
            }
            (Cardinality::List, Value::Array(items)) => {
                if matches!(field.kind, FieldKind::Message(_)) {
                    let too_many = || format!("there are more than {MAX_ITEMS} items in its lists");
                    *items_left = items_left.checked_sub(items.len()).ok_or_else(too_many)?;
                }
                for item in items.iter_mut() {
                    normalize_value(field, item, items_left, is_forbidden)?;
                }
                if items.is_empty() && !is_forbidden && !keeps_empty(message, field) {
                    removed.push(name.clone());
                }
            }
            (Cardinality::Map, Value::Object(items)) => {
                for item in items.values_mut() {
                    normalize_value(field, item, items_left, is_forbidden)?;
                    if field.kind == FieldKind::Quantity && message.name.starts_with(CORE) {
                        let amount = Quantity::from_json(item).map_err(|cause| cause.to_string())?;
                        *item = amount.to_milli().to_string().into();
                    }
                }
                if items.is_empty() && !is_forbidden && !keeps_empty(message, field) {
                    removed.push(name.clone());
                }
            }
            // The type differs from the field table. Either the decoder has rejected it or the kind is
            // schemaless.
            (Cardinality::List | Cardinality::Map, _) => {}
        }
    }
    for name in removed {
        object.remove(&name);
    }
    Ok(())
}

/// Returns the fields of `object` that validation rejects even if they hold only empty lists or maps. Those are
/// kept for it to find, and so are never stored.
fn forbidden_fields(message: &MessageInfo, object: &Map<String, Value>) -> &'static [&'static str] {
    let is_list = |name: &str| object.get(name).is_some_and(Value::is_array);
    match message.short_name() {
        "EphemeralContainer" => &["ports", "resizePolicy", "resources", "restartPolicyRules"],
        "PodSpec" if object.get("resources").is_some_and(|pod_level| pod_level["claims"].is_array()) => {
            &["resources"]
        }
        "ResourceSliceSpec" if is_list("devices") && is_list("sharedCounters") => {
            &["devices", "sharedCounters"]
        }
        _ => &[],
    }
}

/// Returns true for the pointer fields of inlined Go structs, which the field table does not mark as optional.
fn is_inlined_pointer(message: &MessageInfo, field: &FieldInfo) -> bool {
    (field.json == "scope" && message.name.ends_with("RuleWithOperations"))
        || (field.json == "restartPolicy" && message.name.ends_with(".EphemeralContainer"))
}

/// Returns true if an empty list or map differs from an absent one: Go writes it, or validation rejects it.
fn keeps_empty(message: &MessageInfo, field: &FieldInfo) -> bool {
    field.null_when_unset
        || (field.json == "policies" && message.name.ends_with(".HPAScalingRules"))
        || (field.json == "dependencies" && message.name.ends_with(".JSONSchemaProps"))
}

fn normalize_value(
    field: &FieldInfo,
    value: &mut Value,
    items_left: &mut usize,
    is_forbidden: bool,
) -> Result<(), String> {
    match (field.kind, &mut *value) {
        (FieldKind::Message(id), Value::Object(inner)) => {
            normalize_message(id, inner, items_left, is_forbidden)?
        }
        (FieldKind::Quantity, Value::Null) => *value = Value::from("0"),
        (FieldKind::Quantity, raw) => {
            *value = Quantity::from_json(raw).map_err(|cause| cause.to_string())?.to_string().into();
        }
        // Go keeps only the digits of a large integer that a `float64` needs.
        (FieldKind::Double, Value::Number(number)) if !number.is_f64() => {
            if let Some(rounded) = number.as_f64().and_then(|float| float.to_string().parse::<Number>().ok())
            {
                *number = rounded;
            }
        }
        (FieldKind::Bytes, Value::String(text)) => {
            if let Err(cause) = STANDARD.decode(text.as_str()) {
                return Err(format!(
                    "illegal base64 data at input byte {}",
                    error_offset(&cause, text.len())
                ));
            }
        }
        (FieldKind::Time, Value::String(text)) => *value = base_clock::rfc3339(parse_time(text)?).into(),
        (FieldKind::MicroTime, Value::String(text)) => {
            *value = base_clock::rfc3339_micro(parse_time(text)?).into()
        }
        _ => {}
    }
    Ok(())
}

/// Returns `old` in the notation of `new`, or `None` if it already is. `512Mi` becomes `536870912` if `new` has
/// that in the same place, and an absent list becomes `[]`.
///
/// Plain equality between `new` and the result is then upstream's `equality.Semantic`, which decides whether an
/// immutable field or the generation changes.
pub(crate) fn in_notation_of(
    message: MessageId,
    old: &Map<String, Value>,
    new: &Map<String, Value>,
) -> Option<Map<String, Value>> {
    let message = kinds().message(message);
    let mut result = None;
    for (name, new_value) in new {
        let Some(field) = message.field(name) else { continue };
        let replacement = match old.get(name) {
            Some(old_value) => field_in_notation_of(field, old_value, new_value),
            None => nulls::is_unset(field, new_value).then(|| new_value.clone()),
        };
        if let Some(replacement) = replacement {
            result.get_or_insert_with(|| old.clone()).insert(name.clone(), replacement);
        }
    }
    result
}

fn field_in_notation_of(field: &FieldInfo, old: &Value, new: &Value) -> Option<Value> {
    let convert = |old: &Value, new: &Value| match field.kind {
        FieldKind::Message(id) => in_notation_of(id, old.as_object()?, new.as_object()?).map(Value::Object),
        FieldKind::Quantity if old != new => {
            (Quantity::from_json(old).ok()? == Quantity::from_json(new).ok()?).then(|| new.clone())
        }
        _ => None,
    };
    let mut result = None;
    match field.cardinality {
        Cardinality::One => result = convert(old, new),
        Cardinality::List => {
            for (index, (old_item, new_item)) in old.as_array()?.iter().zip(new.as_array()?).enumerate() {
                if let Some(item) = convert(old_item, new_item) {
                    result.get_or_insert_with(|| old.clone())[index] = item;
                }
            }
        }
        Cardinality::Map => {
            for (key, old_item) in old.as_object()? {
                if let Some(item) = new.get(key).and_then(|new_item| convert(old_item, new_item)) {
                    result.get_or_insert_with(|| old.clone())[key] = item;
                }
            }
        }
    }
    result
}

/// Returns the offset at which Go's decoder would report the error.
fn error_offset(cause: &DecodeError, length: usize) -> usize {
    match cause {
        DecodeError::InvalidByte(offset, _) | DecodeError::InvalidLastSymbol(offset, _) => *offset,
        // The last group of four characters is incomplete.
        DecodeError::InvalidLength(_) | DecodeError::InvalidPadding => length - length % 4,
    }
}

fn parse_time(text: &str) -> Result<Timestamp, String> {
    text.parse().map_err(|_| {
        format!("parsing time {text:?} as \"2006-01-02T15:04:05Z07:00\": cannot parse {text:?} as \"2006\"")
    })
}
