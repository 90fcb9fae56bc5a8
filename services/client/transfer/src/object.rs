//! Reads and edits Kubernetes objects of any kind as JSON.

use std::fmt;

use api_copy::{is_built_in_group, pod_spec_path};
use api_machinery::Document;
use api_machinery::json::{items, str_at, text, value_at};
use serde_json::Value;

/// Holds an object's owner references without their UIDs, with which the garbage collector would delete the copy.
pub(crate) const OWNERS_ANNOTATION: &str = "roadstead.dev/exported-owners";

pub(crate) const RBAC_GROUP: &str = "rbac.authorization.k8s.io";
pub(crate) const ADMISSION_GROUP: &str = "admissionregistration.k8s.io";

/// Identifies an object in any cluster and API version. The namespace of a cluster-scoped object is empty.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct ObjectKey {
    pub group: String,
    pub kind: String,
    pub namespace: String,
    pub name: String,
}

impl ObjectKey {
    pub(crate) fn new(group: &str, kind: &str, namespace: &str, name: &str) -> ObjectKey {
        ObjectKey {
            group: group.to_owned(),
            kind: kind.to_owned(),
            namespace: namespace.to_owned(),
            name: name.to_owned(),
        }
    }

    pub(crate) fn of(object: &Value) -> ObjectKey {
        ObjectKey::new(group_of(object), text(&object["kind"]), namespace_of(object), name_of(object))
    }

    /// Returns the keys that `owner` can mean. A reference does not say whether its owner has a namespace.
    pub(crate) fn of_owner(owner: &Value, namespace: &str) -> [ObjectKey; 2] {
        [namespace, ""].map(|namespace| {
            ObjectKey::new(group_of(owner), text(&owner["kind"]), namespace, text(&owner["name"]))
        })
    }
}

impl fmt::Display for ObjectKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.namespace.as_str() {
            "" => write!(f, "{} {}", self.kind, self.name),
            namespace => write!(f, "{} {namespace}/{}", self.kind, self.name),
        }
    }
}

pub(crate) fn name_of(object: &Value) -> &str {
    str_at(object, "metadata.name")
}

pub(crate) fn namespace_of(object: &Value) -> &str {
    str_at(object, "metadata.namespace")
}

pub(crate) fn group_of(object: &Value) -> &str {
    text(&object["apiVersion"]).split_once('/').map_or("", |(group, _)| group)
}

pub(crate) fn label<'a>(object: &'a Value, key: &str) -> &'a str {
    text(&object["metadata"]["labels"][key])
}

pub(crate) fn annotation<'a>(object: &'a Value, key: &str) -> &'a str {
    text(&object["metadata"]["annotations"][key])
}

/// Sets an annotation. A file can have any value in the place of the metadata, which is then left for the target to refuse.
pub(crate) fn annotate(object: &mut Value, key: &str, value: impl Into<String>) {
    let Some(metadata) = object.get_mut("metadata").and_then(Value::as_object_mut) else { return };
    let annotations = metadata.entry("annotations").or_insert(Value::Null);
    if annotations.is_null() || annotations.is_object() {
        annotations[key] = Value::String(value.into());
    }
}

/// Returns a copy of `object` for the functions of `api_copy` that read it.
pub(crate) fn document(object: &Value) -> Document {
    Document::from_value(object.clone()).unwrap_or_default()
}

/// Lets a function of `api_copy` change `object`.
pub(crate) fn edit<T>(object: &mut Value, change: impl FnOnce(&mut Document) -> T) -> T {
    let mut document = Document::from_value(object.take()).unwrap_or_default();
    let output = change(&mut document);
    *object = document.into_value();
    output
}

/// Returns the kind, or an empty string if it is not one of Kubernetes. A custom kind can also be named `Service`.
pub(crate) fn built_in_kind(object: &Value) -> &str {
    if is_built_in_group(group_of(object)) { text(&object["kind"]) } else { "" }
}

/// Returns the owner references of an object of a cluster or of an export.
pub(crate) fn owners_of(object: &Value) -> Vec<Value> {
    match items(&object["metadata"]["ownerReferences"]) {
        [] => serde_json::from_str(annotation(object, OWNERS_ANNOTATION)).unwrap_or_default(),
        owners => owners.to_vec(),
    }
}

/// Returns the spec of a pod or of a workload's pods.
pub(crate) fn pod_spec(object: &Value) -> Option<&Value> {
    pod_spec_path(built_in_kind(object)).map(|path| value_at(object, path))
}

/// Removes `fields` from the object at the JSON pointer, if there is one.
pub(crate) fn remove(object: &mut Value, pointer: &str, fields: &[&str]) {
    if let Some(Value::Object(members)) = object.pointer_mut(pointer) {
        members.retain(|name, _| !fields.contains(&name.as_str()));
    }
}

/// Returns the items of the array at the JSON pointer, if there is one.
pub(crate) fn items_mut<'a>(
    object: &'a mut Value,
    pointer: &str,
) -> impl Iterator<Item = &'a mut Value> + use<'a> {
    object.pointer_mut(pointer).and_then(Value::as_array_mut).into_iter().flatten()
}

/// Keeps the items of the array at the JSON pointer for which `keep` is true.
pub(crate) fn retain_items(object: &mut Value, pointer: &str, keep: impl Fn(&Value) -> bool) {
    if let Some(Value::Array(items)) = object.pointer_mut(pointer) {
        items.retain(keep);
    }
}

/// Sets `field` of the object at the JSON pointer, if there is one.
pub(crate) fn set(object: &mut Value, pointer: &str, field: &str, value: impl Into<Value>) {
    if let Some(Value::Object(members)) = object.pointer_mut(pointer) {
        members.insert(field.to_owned(), value.into());
    }
}
