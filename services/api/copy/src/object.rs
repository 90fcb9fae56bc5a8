//! Identifies the kind of an object, finds the spec of a workload's pods, and reads and edits metadata.

use api_machinery::Document;
use api_machinery::json::text;
use serde_json::{Value, json};

/// Returns the object's API group, which is empty for the core group.
pub fn api_group(object: &Document) -> &str {
    object.api_version().split_once('/').map_or("", |(group, _)| group)
}

/// Returns true for the API groups that Kubernetes itself serves.
pub fn is_built_in_group(group: &str) -> bool {
    const DOMAIN_GROUPS: [&str; 15] = [
        "admissionregistration",
        "apiextensions",
        "apiregistration",
        "certificates",
        "coordination",
        "discovery",
        "events",
        "flowcontrol.apiserver",
        "networking",
        "node",
        "rbac.authorization",
        "resource",
        "scheduling",
        "storage",
        "storagemigration",
    ];
    match group.strip_suffix(".k8s.io") {
        Some(name) => DOMAIN_GROUPS.contains(&name),
        None => !group.contains('.'),
    }
}

/// Returns the kind, or an empty string if it is not one of Kubernetes. A custom kind can also be named `Service`.
pub fn built_in_kind(object: &Document) -> &str {
    if is_built_in_group(api_group(object)) { object.kind() } else { "" }
}

/// Returns the path of the pods' spec in a pod or a workload of this built-in kind.
pub fn pod_spec_path(kind: &str) -> Option<&'static str> {
    match kind {
        "Pod" => Some("spec"),
        "CronJob" => Some("spec.jobTemplate.spec.template.spec"),
        "DaemonSet" | "Deployment" | "Job" | "ReplicaSet" | "ReplicationController" | "StatefulSet" => {
            Some("spec.template.spec")
        }
        _ => None,
    }
}

/// Returns the spec of a pod or of a workload's pods.
pub fn pod_spec(object: &Document) -> Option<&Value> {
    object.get(pod_spec_path(built_in_kind(object))?)
}

pub(crate) fn controller_uid(object: &Document) -> Option<&str> {
    let mut owners = object.get_array("metadata.ownerReferences").iter();
    owners.find(|owner| owner["controller"] == true).map(|owner| text(&owner["uid"]))
}

/// Returns the `managedFields` for an object that `creator` has created from another one: the `original` entries, and those
/// that others have added to the `current` ones since.
pub fn field_managers(original: &[Value], current: &[Value], creator: &str) -> Vec<Value> {
    let identity = |entry: &Value| ["manager", "operation", "subresource"].map(|field| entry[field].clone());
    let mut entries = original.to_vec();
    for entry in current {
        if !entries.iter().any(|known| identity(known) == identity(entry)) {
            entries.push(entry.clone());
        }
    }

    entries.retain(|entry| entry["manager"] != creator);
    // An empty list would leave the field unchanged.
    if entries.is_empty() { vec![json!({})] } else { entries }
}

pub(crate) const LABELS: &str = "metadata.labels";
pub(crate) const ANNOTATIONS: &str = "metadata.annotations";

/// Sets a member of the map at `path`. Unlike a path, `key` may contain dots.
pub(crate) fn set_key(object: &mut Document, path: &str, key: &str, value: &str) {
    object.object_mut(path).insert(key.to_owned(), value.into());
}

/// Removes a member of the map at `path`, and the map if it becomes empty. Returns true if the member existed.
pub(crate) fn remove_key(object: &mut Document, path: &str, key: &str) -> bool {
    let Some(map) = object.get_mut(path).and_then(Value::as_object_mut) else { return false };
    let existed = map.remove(key).is_some();

    if existed && map.is_empty() {
        object.remove(path);
    }
    existed
}
