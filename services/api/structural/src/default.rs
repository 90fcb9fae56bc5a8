//! Applies schema defaults.
//!
//! Upstream: `apiserver/schema/defaulting/algorithm.go` in `k8s.io/apiextensions-apiserver`.

use serde_json::Value;

use crate::schema::SchemaNode;

/// Maximum number of bytes that defaults may add to one object. This is far more than can be stored. Without
/// a limit, a list of nulls and one large default could exhaust memory.
const MAX_ADDED_BYTES: usize = 8 << 20;

/// Applies defaults from the top down, because a default may contain fields that have their own defaults.
/// Call `prune_nulls` first. Returns false if the defaults exceeded the size limit.
pub(crate) fn apply_defaults(value: &mut Value, schema: &SchemaNode) -> bool {
    let mut defaulter = Defaulter(MAX_ADDED_BYTES);
    defaulter.fill(value, schema);
    defaulter.0 > 0
}

/// Applies defaults, and holds the number of bytes that may still be added.
struct Defaulter(usize);

impl Defaulter {
    fn clone_within_budget(&mut self, default: &Value) -> Option<Value> {
        self.0 = self.0.saturating_sub(approximate_size(default));
        (self.0 > 0).then(|| default.clone())
    }

    fn fill(&mut self, value: &mut Value, schema: &SchemaNode) {
        match value {
            Value::Object(members) => {
                for (key, property) in &schema.properties {
                    let Some(default) = &property.default else { continue };
                    if members.get(key).is_none_or(|current| current.is_null() && !property.nullable)
                        && let Some(default) = self.clone_within_budget(default)
                    {
                        members.insert(key.clone(), default);
                    }
                }
                for (key, value) in members {
                    if let Some(property) = schema.property(key) {
                        self.fill(value, property);
                    } else if let Some(additional) = schema.additional() {
                        self.fill_null(value, additional);
                        self.fill(value, additional);
                    }
                }
            }
            Value::Array(items) => {
                let Some(item_schema) = schema.items() else { return };
                for item in items {
                    self.fill_null(item, item_schema);
                    self.fill(item, item_schema);
                }
            }
            _ => {}
        }
    }

    fn fill_null(&mut self, value: &mut Value, schema: &SchemaNode) {
        if value.is_null()
            && !schema.nullable
            && let Some(default) =
                schema.default.as_ref().and_then(|default| self.clone_within_budget(default))
        {
            *value = default;
        }
    }
}

/// Returns the approximate memory size of a value in bytes.
fn approximate_size(value: &Value) -> usize {
    32 + match value {
        Value::String(text) => text.len(),
        Value::Array(items) => items.iter().map(approximate_size).sum(),
        Value::Object(members) => {
            members.iter().map(|(key, value)| 32 + key.len() + approximate_size(value)).sum()
        }
        _ => 0,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn defaults_are_filled_in() {
        let nested = json!({"properties": {"a": {"default": {}, "properties": {"b": {"default": 1}}}}});
        let list =
            json!({"properties": {"l": {"items": {"default": "x", "properties": {"b": {"default": 1}}}}}});
        let map = json!({"properties": {"m": {"additionalProperties": {"default": 7}}}});
        let nullable = json!({"properties": {"a": {"nullable": true, "default": 1}}});
        for (schema, mut value, filled) in [
            (&nested, json!({}), json!({"a": {"b": 1}})),
            (&nested, json!({"a": {"b": 2}}), json!({"a": {"b": 2}})),
            (&nested, json!({"a": {"b": null}}), json!({"a": {"b": 1}})),
            (&nested, json!({"a": 5}), json!({"a": 5})),
            (&list, json!({"l": [null, {}, "y"]}), json!({"l": ["x", {"b": 1}, "y"]})),
            (&map, json!({"m": {"a": null, "b": 1}}), json!({"m": {"a": 7, "b": 1}})),
            (&nullable, json!({"a": null}), json!({"a": null})),
            (&nullable, json!({}), json!({"a": 1})),
        ] {
            apply_defaults(&mut value, &SchemaNode::from_props(schema).unwrap());
            assert_eq!(value, filled, "{schema}");
        }
    }

    #[test]
    fn size_of_defaults_is_limited() {
        let large = json!("x".repeat(1 << 20));
        let schema = json!({"properties": {"l": {"items": {"default": large}}}});
        let mut value = json!({"l": vec![Value::Null; 1000]});
        assert!(!apply_defaults(&mut value, &SchemaNode::from_props(&schema).unwrap()));
        assert!(approximate_size(&value) < 2 * MAX_ADDED_BYTES);
    }
}
