//! Adds and removes the nulls that Go writes for unset fields, such as `"lastProbeTime": null`.
//!
//! Stored and served objects have these nulls, because JSON patches and field ownership depend on them. The
//! registry removes them while it works on an object, so that an unset field has one form there: absent.
//! Admission therefore sees objects without them. The objects that a cluster is created with, and those that
//! an earlier release stored, get the nulls with their next change.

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
    for field in kinds().message(message).json_fields() {
        if field.null_when_unset {
            change(field, object);
        }
        let FieldKind::Message(id) = field.kind else { continue };
        let visit_value = |value: &mut Value| {
            if let Value::Object(inner) = value {
                visit(id, inner, change);
            }
        };
        match (field.cardinality, object.get_mut(field.json)) {
            (Cardinality::One, Some(value)) => visit_value(value),
            (Cardinality::List, Some(Value::Array(items))) => items.iter_mut().for_each(visit_value),
            (Cardinality::Map, Some(Value::Object(members))) => members.values_mut().for_each(visit_value),
            _ => {}
        }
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
            strip(message, value.as_object_mut().unwrap());
            assert_eq!(value, absent, "{name}");
        }
    }
}
