//! The mutable JSON representation of an object.

use std::collections::BTreeMap;

use bytes::Bytes;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use uuid::Uuid;

use crate::json::string_map;
use crate::object::{BODY_START, ObjectStamp, OwnerReference};

/// One Kubernetes object as a mutable JSON tree, similar to upstream's `Unstructured`.
///
/// A document keeps every field that the client sent; pruning and validation happen elsewhere. Most accessors
/// take a dot-separated path such as `spec.nodeName`. Metadata accessors return an empty or zero value if the
/// field is missing. Use [`Document::to_stored`] to get the compact stored form.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Document(pub Map<String, Value>);

/// Maximum nesting depth of arrays and objects in a document.
///
/// Many recursive walks and parsers process a document, especially after it is stored. JSON parsers stop at
/// depth 128, and lists and watch events add a few levels of their own.
pub const MAX_DEPTH: usize = 100;

/// Returns true if arrays and objects in `value` are nested more than `levels` deep. Recurses no deeper than
/// that.
pub fn is_deeper_than(value: &Value, levels: usize) -> bool {
    match value {
        Value::Array(items) => levels == 0 || items.iter().any(|inner| is_deeper_than(inner, levels - 1)),
        Value::Object(members) => {
            levels == 0 || members.values().any(|inner| is_deeper_than(inner, levels - 1))
        }
        _ => false,
    }
}

impl Document {
    /// Wraps a JSON object. Returns `None` for any other JSON value.
    pub fn from_value(value: Value) -> Option<Document> {
        match value {
            Value::Object(map) => Some(Document(map)),
            _ => None,
        }
    }
    pub fn into_value(self) -> Value {
        Value::Object(self.0)
    }
    /// Deserializes a copy of the document into a typed struct.
    ///
    /// # Errors
    /// Fails if a field's JSON type does not match the struct.
    pub fn view<T: serde::de::DeserializeOwned>(&self) -> Result<T, serde_json::Error> {
        T::deserialize(Value::Object(self.0.clone()))
    }

    // ---- Access by path ----

    /// Returns the value at a dot-separated path such as `spec.template.metadata`. Use [`Document::pointer`]
    /// for keys that contain dots.
    pub fn get(&self, path: &str) -> Option<&Value> {
        let mut parts = split_path(path);
        let mut current = self.0.get(parts.next()?)?;
        for part in parts {
            current = current.as_object()?.get(part)?;
        }
        Some(current)
    }
    /// Returns the value at a JSON Pointer (RFC 6901).
    pub fn pointer(&self, pointer: &str) -> Option<&Value> {
        let rest = pointer.strip_prefix('/')?;
        let (first, rest) = rest.split_once('/').unwrap_or((rest, ""));
        let value = self.0.get(&first.replace("~1", "/").replace("~0", "~"))?;
        if rest.is_empty() { Some(value) } else { value.pointer(&format!("/{rest}")) }
    }
    pub fn get_str(&self, path: &str) -> Option<&str> {
        self.get(path)?.as_str()
    }
    pub fn get_i64(&self, path: &str) -> Option<i64> {
        self.get(path)?.as_i64()
    }
    pub fn get_array(&self, path: &str) -> &[Value] {
        self.get(path).and_then(Value::as_array).map_or(&[], Vec::as_slice)
    }
    /// Returns the object at `path`. Missing objects along the path are created, and non-object values are
    /// replaced.
    pub fn object_mut(&mut self, path: &str) -> &mut Map<String, Value> {
        let mut current = &mut self.0;
        for part in split_path(path) {
            if !current.get(part).is_some_and(Value::is_object) {
                current.insert(part.to_owned(), Value::Object(Map::new()));
            }
            current = current.get_mut(part).and_then(Value::as_object_mut).expect("the member is an object");
        }
        current
    }
    pub fn get_mut(&mut self, path: &str) -> Option<&mut Value> {
        let mut parts = split_path(path);
        let mut current = self.0.get_mut(parts.next()?)?;
        for part in parts {
            current = current.as_object_mut()?.get_mut(part)?;
        }
        Some(current)
    }
    pub fn set(&mut self, path: &str, value: impl Into<Value>) {
        match path.rsplit_once('.') {
            Some((parent, last)) => self.object_mut(parent).insert(last.to_owned(), value.into()),
            None => self.0.insert(path.to_owned(), value.into()),
        };
    }
    /// Sets `path` if it is missing or null.
    pub fn set_default(&mut self, path: &str, value: impl Into<Value>) {
        if self.get(path).is_none_or(Value::is_null) {
            self.set(path, value);
        }
    }
    pub fn remove(&mut self, path: &str) -> Option<Value> {
        match path.rsplit_once('.') {
            Some((parent, last)) => self.get_mut(parent)?.as_object_mut()?.remove(last),
            None => self.0.remove(path),
        }
    }

    // ---- Fields common to all objects ----

    pub fn api_version(&self) -> &str {
        self.get_str("apiVersion").unwrap_or_default()
    }
    pub fn kind(&self) -> &str {
        self.get_str("kind").unwrap_or_default()
    }
    pub fn metadata(&self) -> Option<&Map<String, Value>> {
        self.0.get("metadata")?.as_object()
    }
    pub fn metadata_mut(&mut self) -> &mut Map<String, Value> {
        self.object_mut("metadata")
    }
    fn metadata_text(&self, name: &str) -> &str {
        self.metadata().and_then(|metadata| metadata.get(name)?.as_str()).unwrap_or_default()
    }
    pub fn name(&self) -> &str {
        self.metadata_text("name")
    }
    pub fn namespace(&self) -> &str {
        self.metadata_text("namespace")
    }
    pub fn generate_name(&self) -> &str {
        self.metadata_text("generateName")
    }
    pub fn uid(&self) -> &str {
        self.metadata_text("uid")
    }
    pub fn resource_version(&self) -> &str {
        self.metadata_text("resourceVersion")
    }
    pub fn generation(&self) -> i64 {
        self.get_i64("metadata.generation").unwrap_or_default()
    }
    pub fn set_generation(&mut self, generation: i64) {
        self.set("metadata.generation", generation);
    }
    pub fn label(&self, key: &str) -> Option<&str> {
        self.get("metadata.labels")?.as_object()?.get(key)?.as_str()
    }
    pub fn annotation(&self, key: &str) -> Option<&str> {
        self.get("metadata.annotations")?.as_object()?.get(key)?.as_str()
    }
    pub fn labels(&self) -> BTreeMap<String, String> {
        self.get("metadata.labels").map(string_map).unwrap_or_default()
    }
    pub fn owners(&self) -> Vec<OwnerReference> {
        let owners = self.get("metadata.ownerReferences").cloned().unwrap_or_default();
        serde_json::from_value(owners).unwrap_or_default()
    }
    pub fn finalizers(&self) -> Vec<&str> {
        self.get_array("metadata.finalizers").iter().filter_map(Value::as_str).collect()
    }
    pub fn is_deleting(&self) -> bool {
        self.get("metadata.deletionTimestamp").is_some_and(|timestamp| !timestamp.is_null())
    }
    pub fn spec(&self) -> Option<&Value> {
        self.0.get("spec")
    }
    pub fn status(&self) -> Option<&Value> {
        self.0.get("status")
    }
    /// Replaces `status` with the status of `old`. Used in `prepare_for_update` of a main resource, because
    /// only the status subresource may change the status.
    pub fn keep_status_of(&mut self, old: &Document) {
        match old.0.get("status") {
            status if status == self.0.get("status") => return,
            Some(status) => self.0.insert("status".to_owned(), status.clone()),
            None => self.0.remove("status"),
        };
    }
    pub fn clear_status(&mut self) {
        self.0.remove("status");
    }

    // ---- Storage ----

    /// Converts the document to its stored form, a body and a stamp (see `object.rs`). Set the UID first: a
    /// document without one gets the nil UUID.
    pub fn to_stored(&self) -> (Bytes, ObjectStamp) {
        let stamp = ObjectStamp {
            uid: Uuid::parse_str(self.uid()).unwrap_or_default(),
            created: self
                .get_str("metadata.creationTimestamp")
                .and_then(|timestamp| timestamp.parse().ok())
                .unwrap_or(Timestamp::UNIX_EPOCH),
            api_version: self.api_version().to_owned(),
        };

        // Most objects fit, so the buffer does not grow.
        let mut out = Vec::with_capacity(4000);
        out.extend_from_slice(BODY_START);
        let mut first = true;
        let spliced = ["uid", "creationTimestamp", "resourceVersion"];
        for (key, value) in self.metadata().into_iter().flatten() {
            if !spliced.contains(&key.as_str()) {
                write_member(&mut out, &mut first, key, value);
            }
        }
        out.push(b'}');

        first = false;
        for (key, value) in &self.0 {
            if !["apiVersion", "kind", "metadata"].contains(&key.as_str()) {
                write_member(&mut out, &mut first, key, value);
            }
        }
        out.push(b'}');

        // The body is long-lived, so release the spare capacity of `out`.
        (out.into_boxed_slice().into(), stamp)
    }
}

/// Splits a path at its dots. For texts this short, a plain loop is faster than `str::split`.
pub(crate) fn split_path(path: &str) -> impl Iterator<Item = &str> {
    let mut rest = Some(path);
    std::iter::from_fn(move || {
        let text = rest?;
        let end = text.bytes().position(|byte| byte == b'.');
        rest = end.map(|end| &text[end + 1..]);
        Some(&text[..end.unwrap_or(text.len())])
    })
}

fn write_member(out: &mut Vec<u8>, first: &mut bool, key: &str, value: &Value) {
    if !std::mem::replace(first, false) {
        out.push(b',');
    }
    // Serialization cannot fail: JSON keys are strings, and writing to a `Vec` always succeeds.
    serde_json::to_writer(&mut *out, key).expect("serializing a string cannot fail");
    out.push(b':');
    serde_json::to_writer(out, value).expect("serializing a JSON value cannot fail");
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn numbers_round_trip_exactly() {
        for number in ["2.638344616030823e-256", "0.1", "122.416294033786585", "9007199254740993", "1e23"] {
            let value: serde_json::Value = serde_json::from_str(number).unwrap();
            let float: f64 = number.parse().unwrap();
            assert_eq!(value.as_f64(), Some(float), "{number}");
        }
    }

    #[test]
    fn depth_counts_arrays_and_objects() {
        for (value, levels) in [
            (json!(1), 0),
            (json!({}), 1),
            (json!([1, 2]), 1),
            (json!({"a": 1, "b": [{}]}), 3),
            (json!([[], [[]]]), 3),
        ] {
            assert!(!is_deeper_than(&value, levels), "{value}");
            assert!(levels == 0 || is_deeper_than(&value, levels - 1), "{value}");
        }
    }
}
