//! The resources that a plan reads, and the requests that it makes.

use api_machinery::{Document, Gvr};
use serde_json::{Map, Value, json};

use super::ResumePlan;
use super::storage::REPLACES_LABEL;
use crate::custom_work::{CUSTOM_WORK, CustomWork};
use crate::marks::{HELD_LABEL, SUSPENDED_LABEL, gates_path};
use crate::object::built_in_kind;

/// The field manager with which the requests must be sent.
pub const FIELD_MANAGER: &str = "roadstead-resume";

/// A resource that [`plan`](super::plan) reads.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Resource {
    pub api_version: &'static str,
    pub kind: &'static str,
    pub plural: &'static str,
    /// Only the objects with this label need to be listed.
    pub label: Option<&'static str>,
}

impl Resource {
    const fn new(api_version: &'static str, kind: &'static str, plural: &'static str) -> Resource {
        Resource { api_version, kind, plural, label: None }
    }

    const fn custom(work: CustomWork) -> Resource {
        Resource { label: Some(SUSPENDED_LABEL), ..Resource::new(work.api_version, work.kind, work.plural) }
    }

    pub(super) fn of(object: &Document) -> Option<Resource> {
        let built_in = BUILT_IN.iter().copied().find(|resource| resource.kind == built_in_kind(object));
        built_in.or(CustomWork::of(object).map(Resource::custom))
    }

    pub fn gvr(&self) -> Gvr {
        let (group, version) = self.api_version.split_once('/').unwrap_or(("", self.api_version));
        Gvr::new(group, version, self.plural)
    }
}

const ADMISSION: &str = "admissionregistration.k8s.io/v1";

/// The resources to list for [`plan`](super::plan), in this order. A cluster does not serve all of them.
pub const RESOURCES: &[Resource] = &{
    let mut all = [BUILT_IN[0]; BUILT_IN.len() + CUSTOM_WORK.len()];
    let mut index = 0;
    while index < all.len() {
        all[index] = match index.checked_sub(BUILT_IN.len()) {
            None => BUILT_IN[index],
            Some(position) => Resource::custom(CUSTOM_WORK[position]),
        };
        index += 1;
    }
    all
};

const BUILT_IN: &[Resource] = &[
    Resource::new(ADMISSION, "MutatingAdmissionPolicyBinding", "mutatingadmissionpolicybindings"),
    Resource::new(ADMISSION, "MutatingWebhookConfiguration", "mutatingwebhookconfigurations"),
    Resource::new(ADMISSION, "ValidatingAdmissionPolicyBinding", "validatingadmissionpolicybindings"),
    Resource::new(ADMISSION, "ValidatingWebhookConfiguration", "validatingwebhookconfigurations"),
    Resource { label: Some(REPLACES_LABEL), ..Resource::new("v1", "ConfigMap", "configmaps") },
    Resource::new("v1", "PersistentVolumeClaim", "persistentvolumeclaims"),
    Resource::new("v1", "PersistentVolume", "persistentvolumes"),
    Resource::new("storage.k8s.io/v1", "StorageClass", "storageclasses"),
    Resource::new("apps/v1", "DaemonSet", "daemonsets"),
    Resource::new("apps/v1", "Deployment", "deployments"),
    Resource::new("apps/v1", "StatefulSet", "statefulsets"),
    Resource::new("batch/v1", "CronJob", "cronjobs"),
    Resource::new("batch/v1", "Job", "jobs"),
    Resource::new("v1", "ReplicationController", "replicationcontrollers"),
    // Controllers create these, so they are listed after their owners.
    Resource::new("apps/v1", "ControllerRevision", "controllerrevisions"),
    Resource::new("apps/v1", "ReplicaSet", "replicasets"),
    Resource::new("v1", "Pod", "pods"),
];

/// The fields that a plan reads of an object that is neither marked, a volume nor a class, apart from its scheduling
/// gates.
const READ_FIELDS: [&str; 13] = [
    "apiVersion",
    "kind",
    "metadata.deletionTimestamp",
    "metadata.generation",
    "metadata.name",
    "metadata.namespace",
    "metadata.ownerReferences",
    "metadata.resourceVersion",
    "metadata.uid",
    "spec.nodeName",
    "spec.volumes",
    "status.observedGeneration",
    "status.phase",
];

/// Drops the fields that [`plan`](super::plan) does not read, so that the pods of a large cluster fit in memory.
pub fn trim(mut object: Document) -> Document {
    let is_marked =
        [HELD_LABEL, SUSPENDED_LABEL, REPLACES_LABEL].iter().any(|label| object.label(label).is_some());
    if is_marked || matches!(object.kind(), "PersistentVolume" | "StorageClass") {
        return object;
    }

    let gates = gates_path(&object);
    let mut trimmed = Document::default();
    for path in READ_FIELDS.into_iter().chain(gates.as_deref()) {
        if let Some(value) = object.remove(path) {
            trimmed.set(path, value);
        }
    }
    trimmed
}

/// One write to the cluster. The statuses 404 and 409 mean that the cluster has changed, and the next plan sees that.
#[derive(Debug, Clone, PartialEq)]
pub struct Request {
    pub resource: Resource,
    /// Empty for a cluster-scoped object.
    pub namespace: String,
    pub name: String,
    pub action: Action,
}

impl Request {
    /// Describes the failure of this request.
    pub fn failure(&self, cause: &str) -> String {
        let separator = if self.namespace.is_empty() { "" } else { "/" };
        format!("failed to write {} {}{separator}{}: {cause}", self.resource.kind, self.namespace, self.name)
    }
}

/// The verb and the body of a [`Request`].
#[derive(Debug, Clone, PartialEq)]
pub enum Action {
    Create(Document),
    /// A JSON merge patch. It has the object's `resourceVersion`, so it conflicts if the object has changed.
    Patch(Value),
    /// The same for the subresource `status`.
    PatchStatus(Value),
    /// Deletes the object if it still has this UID. Its dependents are orphaned, or else deleted in the background.
    Delete {
        uid: String,
        orphans_dependents: bool,
    },
}

impl ResumePlan {
    pub(super) fn push(&mut self, object: &Document, action: Action) {
        self.requests.extend(Resource::of(object).map(|resource| Request {
            resource,
            namespace: object.namespace().to_owned(),
            name: object.name().to_owned(),
            action,
        }));
    }

    /// Plans the patch that makes `change` to `object`. Returns false if `object` needs none.
    pub(super) fn edit(&mut self, object: &Document, change: impl FnOnce(&mut Document)) -> bool {
        let mut changed = object.clone();
        change(&mut changed);
        if changed == *object {
            return false;
        }

        let mut patch = Document(merge_patch(&object.0, &changed.0));
        patch.set("metadata.resourceVersion", object.resource_version());
        self.push(object, Action::Patch(patch.into_value()));
        true
    }

    pub(super) fn patch_status(&mut self, object: &Document, status: Value) {
        let patch = json!({"metadata": {"resourceVersion": object.resource_version()}, "status": status});
        self.push(object, Action::PatchStatus(patch));
    }

    pub(super) fn delete(&mut self, object: &Document) {
        // The dependents of a claim can be snapshots.
        let orphans_dependents = object.kind() == "PersistentVolumeClaim";
        self.push(object, Action::Delete { uid: object.uid().to_owned(), orphans_dependents });
    }
}

/// Returns the JSON merge patch (RFC 7386) that turns `before` into `after`.
fn merge_patch(before: &Map<String, Value>, after: &Map<String, Value>) -> Map<String, Value> {
    let removed = before.keys().filter(|key| !after.contains_key(key.as_str()));
    let mut patch: Map<String, Value> = removed.map(|key| (key.clone(), Value::Null)).collect();

    for (key, new) in after {
        let change = match (before.get(key), new) {
            (Some(old), _) if old == new => continue,
            (Some(Value::Object(old)), Value::Object(new)) => Value::Object(merge_patch(old, new)),
            _ => new.clone(),
        };
        patch.insert(key.clone(), change);
    }
    patch
}
