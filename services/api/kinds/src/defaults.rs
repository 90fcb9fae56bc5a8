//! Applies the defaults that are recorded in the kind table.
//!
//! These are the few defaults that OpenAPI declares (`protocol: TCP`, `fsType: ext4`) and the zero values
//! that Go always serializes (`resources: {}`, `replicas: 0`). Defaults that need logic are hand-written in
//! the registry's strategies, which run afterward.

use api_machinery::Document;
use serde_json::{Map, Value};

use crate::{MessageId, kinds};

/// Recursion limit that bounds stack use. Decoding already rejects deeper bodies.
const MAX_DEPTH: usize = 64;

/// Sets absent and null fields to their defaults, in all objects that exist in the document. A missing parent
/// object is created only if Go always serializes it.
pub fn apply(message: MessageId, document: &mut Document) {
    fill_defaults(message, &mut document.0, 0);
}

/// Like [`apply`], but only inside the top-level field `name`.
pub fn apply_to(message: MessageId, document: &mut Document, name: &str) {
    let field = kinds().message(message).field(name);
    if let (Some(field), Some(value)) = (field, document.0.get_mut(name)) {
        field.for_each_message(value, |id, inner| fill_defaults(id, inner, 1));
    }
}

fn fill_defaults(message: MessageId, object: &mut Map<String, Value>, depth: usize) {
    if depth > MAX_DEPTH {
        return;
    }
    let message = kinds().message(message);
    for field in message.defaulted.fields() {
        if object.get(field.json).is_none_or(Value::is_null) {
            object.extend(field.default_value().map(|default| (field.json.to_owned(), default.clone())));
        }
    }
    if message.defaulted.has_nested {
        message.for_each_nested(object, |id, inner| fill_defaults(id, inner, depth + 1));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use api_machinery::Gvk;
    use serde_json::json;

    #[test]
    fn fills_defaults_only_in_existing_objects() {
        for (gvk, pointer, body, expected) in [
            (
                Gvk::new("", "v1", "Service"),
                "/spec/ports",
                json!({"spec": {"ports": [{"port": 80}, {"port": 53, "protocol": "UDP"}, {"port": 1, "protocol": null}]}}),
                json!([{"port": 80, "protocol": "TCP"}, {"port": 53, "protocol": "UDP"}, {"port": 1, "protocol": "TCP"}]),
            ),
            // Go always serializes non-pointer structs and fields without `omitempty`.
            (Gvk::new("", "v1", "Service"), "/status", json!({}), json!({"loadBalancer": {}})),
            (
                Gvk::new("apps", "v1", "ReplicaSet"),
                "/status",
                json!({"status": null}),
                json!({"replicas": 0}),
            ),
            (
                Gvk::new("", "v1", "Pod"),
                "/spec/imagePullSecrets",
                json!({"spec": {"imagePullSecrets": [{}]}}),
                json!([{}]),
            ),
            (
                Gvk::new("apps", "v1", "Deployment"),
                "/spec/template/spec/volumes/0/azureDisk",
                // The path passes through a struct that is inlined in JSON.
                json!({"spec": {"template": {"spec": {"volumes": [{"name": "v", "azureDisk": {"kind": "Dedicated"}}]}}}}),
                json!({
                    "diskName": "", "diskURI": "", "kind": "Dedicated", "cachingMode": "ReadWrite", "fsType": "ext4",
                    "readOnly": false,
                }),
            ),
            // Defaulting leaves a body of the wrong shape unchanged; it is rejected elsewhere.
            (Gvk::new("", "v1", "Service"), "/spec", json!({"spec": [1]}), json!([1])),
        ] {
            let message = kinds().kind_message(&gvk).expect("a built-in kind").id;
            let mut document = Document::from_value(body).expect("an object");
            apply(message, &mut document);
            assert_eq!(document.pointer(pointer).cloned().unwrap_or_default(), expected, "{gvk} {pointer}");
        }
    }
}
