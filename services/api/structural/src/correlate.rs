//! Correlates parts of the new object with the old object, and detects whether they changed.
//!
//! Validation ratcheting ignores errors in unchanged values, even if the schema has become stricter. Only
//! values that the schema describes can be correlated, and list items only if they have keys.
//!
//! Upstream: `k8s.io/apiserver/pkg/cel/common/equality.go`.

use std::collections::HashMap;

use serde_json::Value;

use crate::schema::{ListType, SchemaNode};

/// A value paired with its previous version.
#[derive(Debug, Clone, Copy)]
pub(crate) struct CorrelatedValue<'a> {
    pub new: &'a Value,
    pub old: &'a Value,
    schema: &'a SchemaNode,
}

impl<'a> CorrelatedValue<'a> {
    pub fn new(new: &'a Value, old: &'a Value, schema: &'a SchemaNode) -> CorrelatedValue<'a> {
        CorrelatedValue { new, old, schema }
    }

    pub fn key(self, key: &str) -> Option<CorrelatedValue<'a>> {
        let schema = self.schema.member(key)?;
        Some(CorrelatedValue::new(self.new.get(key)?, self.old.get(key)?, schema))
    }

    /// Correlates all list items at once, because correlating one item requires an index of all of them.
    pub fn items(self) -> Vec<Option<CorrelatedValue<'a>>> {
        let Value::Array(new) = self.new else { return Vec::new() };
        let item_schema = self.schema.items();
        let (Some(item_schema), Value::Array(old), ListType::Map(keys)) =
            (item_schema, self.old, self.schema.list_type())
        else {
            return vec![None; new.len()];
        };
        let old = ItemsByKey::new(keys, old);
        new.iter().map(|item| old.get(item).map(|old| CorrelatedValue::new(item, old, item_schema))).collect()
    }

    pub fn is_unchanged(self) -> bool {
        match (self.new, self.old) {
            (Value::Null, Value::Null) => true,
            (Value::Null, _) | (_, Value::Null) => false,
            (Value::Array(new), Value::Array(old)) => {
                if new.len() != old.len() {
                    return false;
                }
                if !matches!(self.schema.list_type(), ListType::Map(_)) || self.schema.items.is_none() {
                    return new == old;
                }
                self.items().into_iter().all(|item| item.is_some_and(CorrelatedValue::is_unchanged))
            }
            (Value::Object(new), Value::Object(old)) => {
                new.len() == old.len()
                    && new.keys().all(|key| self.key(key).is_some_and(CorrelatedValue::is_unchanged))
            }
            (new, old) => new == old,
        }
    }
}

/// An index of list items by their map keys. If several items have the same keys, the first one wins.
pub(crate) struct ItemsByKey<'a> {
    keys: &'a [String],
    items: HashMap<String, &'a Value>,
}

impl<'a> ItemsByKey<'a> {
    pub fn new(keys: &'a [String], items: &'a [Value]) -> ItemsByKey<'a> {
        let mut by_key = ItemsByKey { keys, items: HashMap::new() };
        for item in items {
            if let Some(key) = by_key.key_of(item) {
                by_key.items.entry(key).or_insert(item);
            }
        }
        by_key
    }
    pub fn get(&self, item: &Value) -> Option<&'a Value> {
        self.items.get(&self.key_of(item)?).copied()
    }
    /// Returns `None` if a key is missing or is not a scalar.
    fn key_of(&self, item: &Value) -> Option<String> {
        let item = item.as_object()?;
        let mut joined_key = String::new();
        for key in self.keys {
            match item.get(key)? {
                Value::Null | Value::Array(_) | Value::Object(_) => return None,
                scalar => {
                    joined_key.push_str(&scalar.to_string());
                    joined_key.push('\0');
                }
            }
        }
        Some(joined_key)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_correlated_values_count_as_unchanged() {
        let map = json!({"x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["k"],
            "items": {"properties": {"k": {}, "v": {}}}});
        let schema = json!({"properties": {"a": {}, "atomic": {"items": {}}, "map": map,
            "labels": {"additionalProperties": {}}}});
        let schema = SchemaNode::from_props(&schema).unwrap();
        for (old, new, unchanged) in [
            (json!({"a": 1}), json!({"a": 1}), true),
            (json!({"a": 1}), json!({"a": 1.0}), false),
            (json!({"a": 1}), json!({}), false),
            (json!({"a": null}), json!({"a": null}), true),
            // A value without a schema cannot be correlated.
            (json!({"z": 1}), json!({"z": 1}), false),
            (json!({"labels": {"x": 1}}), json!({"labels": {"x": 1}}), true),
            (json!({"atomic": [1, 2]}), json!({"atomic": [1, 2]}), true),
            (json!({"atomic": [1, 2]}), json!({"atomic": [2, 1]}), false),
            // Items are matched by key, not by position.
            (json!({"map": [{"k": 1}, {"k": 2}]}), json!({"map": [{"k": 2}, {"k": 1}]}), true),
            (json!({"map": [{"k": 1, "v": 1}]}), json!({"map": [{"k": 1, "v": 2}]}), false),
        ] {
            assert_eq!(CorrelatedValue::new(&new, &old, &schema).is_unchanged(), unchanged, "{old} {new}");
        }
    }
}
