//! Reads and writes the Kubernetes objects that all jobs use.

use api_machinery::{Document, Gvr, Quantity, Status, truncate_text};
use api_reconcile::{EventText, InvolvedObject};
use serde_json::{Value, json};
use tenant_client::{CreateOptions, DeleteOptions, ListOptions, PatchRequest};

use super::{DRIVER, JobResult, StorageError, VolumeController};
use crate::runner::CloudContext;

pub(super) const NAMESPACES: Gvr = Gvr::core("namespaces");
pub(super) const CLAIMS: Gvr = Gvr::core("persistentvolumeclaims");
pub(super) const VOLUMES: Gvr = Gvr::core("persistentvolumes");
pub(super) const ATTACHMENTS: Gvr = Gvr::new("storage.k8s.io", "v1", "volumeattachments");
pub(super) const CLASSES: Gvr = Gvr::new("storage.k8s.io", "v1", "storageclasses");
pub(super) const SNAPSHOT_GROUP: &str = "snapshot.storage.k8s.io";
pub(super) const SNAPSHOTS: Gvr = Gvr::new(SNAPSHOT_GROUP, "v1", "volumesnapshots");
pub(super) const CONTENTS: Gvr = Gvr::new(SNAPSHOT_GROUP, "v1", "volumesnapshotcontents");
pub(super) const SNAPSHOT_CLASSES: Gvr = Gvr::new(SNAPSHOT_GROUP, "v1", "volumesnapshotclasses");

/// The finalizer on PersistentVolumes, VolumeAttachments, VolumeSnapshots and their contents. `tenant-restore` removes
/// it from the copies in a fork.
pub(super) const FINALIZER: &str = "disk.roadstead.dev/cleanup";

/// The condition that a claim has while its volume cannot be provisioned, attached or expanded.
pub const FAILED_CONDITION: &str = "CloudVolumeFailed";
/// The condition that a claim has from a failed automatic snapshot until the next one is ready.
pub const SNAPSHOT_FAILED_CONDITION: &str = "CloudSnapshotFailed";

/// A VolumeAttachment's error has at most 1,024 bytes.
const MAX_MESSAGE_BYTES: usize = 900;

/// Returns the string at `path`, or an empty one.
pub(super) fn str_at<'a>(object: &'a Document, path: &str) -> &'a str {
    object.get_str(path).unwrap_or_default()
}

/// Returns the quantity at `path` in bytes, or 0.
pub(super) fn bytes_at(object: &Document, path: &str) -> u64 {
    let quantity = object.get(path).and_then(|value| Quantity::from_json(value).ok());
    quantity.and_then(|quantity| u64::try_from(quantity.value()).ok()).unwrap_or_default()
}

/// Returns `bytes` as a quantity in the largest unit that is exact.
pub(super) fn format_bytes(bytes: u64) -> String {
    match bytes.trailing_zeros() {
        30.. => format!("{}Gi", bytes >> 30),
        20..30 => format!("{}Mi", bytes >> 20),
        _ => bytes.to_string(),
    }
}

/// Returns a claim's conditions without those of the given types.
pub(super) fn conditions_except(claim: &Document, types: &[&str]) -> Vec<Value> {
    let conditions = claim.get_array("status.conditions").iter();
    conditions.filter(|condition| !types.iter().any(|name| condition["type"] == *name)).cloned().collect()
}

/// Reads all objects of a resource.
pub(super) async fn read_documents(context: &CloudContext, resource: &Gvr) -> Result<Vec<Document>, Status> {
    let listed = context.api.list(resource, ListOptions::default()).await?;
    Ok(crate::parse::parse_each(&listed.items, |object| object.to_document().ok()).await)
}

fn namespace_of(object: &Document) -> Option<&str> {
    Some(object.namespace()).filter(|namespace| !namespace.is_empty())
}

impl StorageError {
    /// Returns the message for an object's status.
    pub(super) fn status_message(&self) -> String {
        format!("{}: {}", self.reason, truncate_text(&self.message, MAX_MESSAGE_BYTES))
    }

    /// Returns true if this error should replace `previous` in a status. The write triggers the next attempt, so a
    /// message that differs every time must not cause one.
    pub(super) fn replaces(&self, previous: &str) -> bool {
        self.reason != StorageError::CONFLICT && !previous.starts_with(self.reason)
    }
}

impl VolumeController {
    /// Reads an object. `namespace` is empty for a cluster-scoped one.
    pub(super) async fn read(
        &self,
        resource: &Gvr,
        namespace: &str,
        name: &str,
    ) -> Result<Option<Document>, Status> {
        if name.is_empty() {
            return Ok(None);
        }
        let namespace = if namespace.is_empty() { None } else { Some(namespace) };
        match self.context.api.get(resource, namespace, name).await {
            Ok(object) => object.to_document().map(Some).map_err(|error| Status::internal(error.to_string())),
            Err(status) if status.is_not_found() => Ok(None),
            Err(status) => Err(status),
        }
    }

    pub(super) async fn read_all(&self, resource: &Gvr) -> Result<Vec<Document>, Status> {
        read_documents(&self.context, resource).await
    }

    /// Creates a cluster-scoped object, unless it exists.
    pub(super) async fn create(&self, resource: &Gvr, kind: &str, object: Value) -> Result<(), Status> {
        let mut object = Document::from_value(object).unwrap_or_default();
        object.set("apiVersion", resource.api_version());
        object.set("kind", kind);
        match self.context.api.create(resource, object, CreateOptions::default()).await {
            Err(status) if !status.is_already_exists() => Err(status),
            _ => Ok(()),
        }
    }

    /// Applies a merge patch, if `object` has not changed since it was read. Returns the new version.
    pub(super) async fn patch(
        &self,
        resource: &Gvr,
        object: &Document,
        mut patch: Value,
    ) -> Result<Document, Status> {
        let subresource = patch.get("status").map(|_| "status");
        patch["metadata"]["resourceVersion"] = json!(object.resource_version());
        let patch = PatchRequest::Merge(patch);
        let patched =
            self.context.api.patch(resource, subresource, namespace_of(object), object.name(), patch).await?;
        patched.to_document().map_err(|error| Status::internal(error.to_string()))
    }

    /// Adds or removes the driver's finalizer. Returns the new version.
    pub(super) async fn set_finalizer(
        &self,
        resource: &Gvr,
        object: &Document,
        is_desired: bool,
    ) -> Result<Document, Status> {
        let mut finalizers = object.finalizers();
        if finalizers.contains(&FINALIZER) == is_desired {
            return Ok(object.clone());
        }
        finalizers.retain(|finalizer| *finalizer != FINALIZER);
        finalizers.extend(is_desired.then_some(FINALIZER));
        let patch = json!({"metadata": {"finalizers": finalizers}});
        self.patch(resource, object, patch).await
    }

    /// Deletes a cluster-scoped object that the driver no longer needs.
    pub(super) async fn delete_object(&self, resource: &Gvr, object: &Document) -> Result<(), Status> {
        self.set_finalizer(resource, object, false).await?;
        if object.is_deleting() {
            return Ok(());
        }
        let options = DeleteOptions { uid: Some(object.uid().to_owned()), ..DeleteOptions::default() };
        match self.context.api.delete(resource, None, object.name(), options).await {
            Err(status) if !status.is_not_found() => Err(status),
            _ => Ok(()),
        }
    }

    pub(super) fn record_event(&self, resource: &Gvr, kind: &str, object: &Document, text: EventText) {
        let regarding = InvolvedObject {
            api_version: resource.api_version(),
            kind: kind.to_owned(),
            namespace: namespace_of(object).map(str::to_owned),
            name: object.name().to_owned(),
            uid: object.uid().to_owned(),
            resource_version: object.resource_version().to_owned(),
        };
        self.context.record_event(DRIVER, regarding, text);
    }

    /// Shows a failure as an Event and a condition of the claim, or removes the condition after a success.
    pub(super) async fn report_on_claim(&self, claim: &Document, result: &JobResult) -> Result<(), Status> {
        self.set_condition(claim, FAILED_CONDITION, result).await
    }

    /// Like [`Self::report_on_claim`], for the condition of the type `name`.
    pub(super) async fn set_condition(
        &self,
        claim: &Document,
        name: &str,
        result: &JobResult,
    ) -> Result<(), Status> {
        let Some(claim) = self.read(&CLAIMS, claim.namespace(), claim.name()).await? else { return Ok(()) };
        let current = claim.get_array("status.conditions").iter().find(|item| item["type"] == name);
        let current_reason = current.and_then(|item| item["reason"].as_str()).unwrap_or_default();
        let mut conditions = conditions_except(&claim, &[name]);
        match result {
            Ok(_) if current_reason.is_empty() => return Ok(()),
            Ok(_) => {}
            Err(error) if error.reason == StorageError::CONFLICT => return Ok(()),
            Err(error) => {
                let message = truncate_text(&error.message, MAX_MESSAGE_BYTES).into_owned();
                let event = EventText::warning(error.reason, message.as_str());
                self.record_event(&CLAIMS, "PersistentVolumeClaim", &claim, event);
                if !error.replaces(current_reason) {
                    return Ok(());
                }
                conditions.push(json!({
                    "type": name, "status": "True", "reason": error.reason, "message": message,
                    "lastTransitionTime": base_clock::rfc3339(self.context.now()),
                }));
            }
        }
        let patch = json!({"status": {"conditions": conditions}});
        self.patch(&CLAIMS, &claim, patch).await.map(drop)
    }
}
