//! Adds and removes the nulls that Go writes for unset fields, such as `"lastProbeTime": null`.
//!
//! Stored and served objects have these nulls, because JSON patches and field ownership depend on them. The
//! registry removes them while it works on an object, so that an unset field has one form there: absent.
//! Admission therefore sees objects without them. The objects that a cluster is created with get the nulls
//! with their next change.

use serde_json::{Map, Value};

use crate::{Cardinality, FieldInfo, FieldKind, MessageId, kinds};

/// Sets absent fields to null if they are [`FieldInfo::null_when_unset`].
pub fn fill(message: MessageId, object: &mut Map<String, Value>) {
    visit(message, object, |field, object| {
        if !object.contains_key(field.json) {
            object.insert(field.json.to_owned(), Value::Null);
        }
    });
}

/// Returns true if [`fill`] would change nothing.
pub fn is_filled(message: MessageId, object: &Map<String, Value>) -> bool {
    let message = kinds().message(message);
    let is_member_filled = |(name, value): (&String, &Value)| {
        let Some(&FieldInfo { kind: FieldKind::Message(id), cardinality, .. }) = message.field(name) else {
            return true;
        };
        let is_value_filled = |value: &Value| value.as_object().is_none_or(|inner| is_filled(id, inner));
        match (cardinality, value) {
            (Cardinality::One, value) => is_value_filled(value),
            (Cardinality::List, Value::Array(items)) => items.iter().all(is_value_filled),
            (Cardinality::Map, Value::Object(members)) => members.values().all(is_value_filled),
            _ => true,
        }
    };
    message.nullable.fields().all(|field| object.contains_key(field.json))
        && (!message.nullable.has_nested || object.iter().all(is_member_filled))
}

/// Reverses [`fill`]. It also removes empty lists and maps from those fields, because upstream's storage
/// does not distinguish them from null.
pub fn strip(message: MessageId, object: &mut Map<String, Value>) {
    visit(message, object, |field, object| {
        if object.get(field.json).is_some_and(|value| is_unset(field, value)) {
            object.remove(field.json);
        }
    });
}

/// Returns true if `value` is null, or if `field` is a list or map and `value` is empty.
pub fn is_unset(field: &FieldInfo, value: &Value) -> bool {
    match (field.cardinality, value) {
        (_, Value::Null) => true,
        (Cardinality::List, Value::Array(items)) => items.is_empty(),
        (Cardinality::Map, Value::Object(members)) => members.is_empty(),
        _ => false,
    }
}

/// Calls `change` for every field that is written as null, with the object that has it.
fn visit(
    message: MessageId,
    object: &mut Map<String, Value>,
    change: fn(&FieldInfo, &mut Map<String, Value>),
) {
    let message = kinds().message(message);
    for field in message.nullable.fields() {
        change(field, object);
    }
    if message.nullable.has_nested {
        message.for_each_nested(object, |id, inner| visit(id, inner, change));
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn unset_fields_become_null_and_absent_again() {
        for (name, absent, null) in [
            (
                "core.v1.Event",
                json!({}),
                json!({"eventTime": null, "firstTimestamp": null, "lastTimestamp": null}),
            ),
            ("discovery.v1.EndpointSlice", json!({}), json!({"endpoints": null, "ports": null})),
            ("core.v1.ConfigMap", json!({"metadata": {}}), json!({"metadata": {}})),
            // An empty struct is set.
            ("apps.v1.DeploymentSpec", json!({"selector": {}}), json!({"selector": {}})),
            (
                "core.v1.PodStatus",
                json!({"conditions": [{"lastTransitionTime": "t"}]}),
                json!({"conditions": [{"lastTransitionTime": "t", "lastProbeTime": null}]}),
            ),
            // The source of a volume is inlined in JSON.
            ("core.v1.Volume", json!({"projected": {}}), json!({"projected": {"sources": null}})),
            (
                "resource.v1.Device",
                json!({"capacity": {"a": {"requestPolicy": {}}}}),
                json!({"capacity": {"a": {"requestPolicy": {"default": null}}}}),
            ),
        ] {
            let message = kinds().message_named(&format!("io.k8s.api.{name}")).expect(name).id;
            let mut value = absent.clone();
            fill(message, value.as_object_mut().unwrap());
            assert_eq!(value, null, "{name}");

            assert!(is_filled(message, null.as_object().unwrap()), "{name}");
            assert_eq!(is_filled(message, absent.as_object().unwrap()), absent == null, "{name}");

            strip(message, value.as_object_mut().unwrap());
            assert_eq!(value, absent, "{name}");
        }
    }
}
