//! Serves the driver's VolumeSnapshots. Upstream: `kubernetes-csi/external-snapshotter`.
//!
//! A VolumeSnapshot gets a VolumeSnapshotContent and mirrors its status. The content owns the provider's snapshot.
//! Contents have upstream's names, so a cluster can also run upstream's snapshot controller for other drivers.
//!
//! Not here: the VolumeSnapshots of automatic snapshots (`mirrors`).

use api_machinery::{Document, Object};
use api_reconcile::EventText;
use base_clock::{Timestamp, rfc3339};
use cloud_interface::{ClientToken, DesiredResource, ResourceKind, ResourceState};
use serde::Deserialize;
use serde_json::{Value, json};

use super::claims::{provisioning_failed, uses_data_source};
use super::install::IS_DEFAULT_SNAPSHOT_CLASS;
use super::objects::{
    CLAIMS, CONTENTS, FINALIZER, SNAPSHOT_CLASSES, SNAPSHOTS, VOLUMES, format_bytes, str_at,
};
use super::resources::fields_of;
use super::{DRIVER, JobProgress, JobResult, StorageError, VolumeController, VolumeKey, mirrors};
use crate::ledger::{LedgerEntry, LedgerPhase, LedgerResource, SetConsistency, SnapshotReason};

/// The fields of a VolumeSnapshot or a VolumeSnapshotContent. Their definitions may not validate anything.
#[derive(Default, Deserialize)]
#[serde(default)]
struct SnapshotView {
    spec: SnapshotSpec,
    status: SnapshotStatus,
}

/// Also the top level of a VolumeSnapshotClass.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct SnapshotSpec {
    source: SnapshotSource,
    volume_snapshot_class_name: String,
    driver: String,
    deletion_policy: String,
    source_volume_mode: String,
    volume_snapshot_ref: SnapshotReference,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct SnapshotSource {
    persistent_volume_claim_name: String,
    volume_snapshot_content_name: String,
    volume_handle: String,
    snapshot_handle: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct SnapshotReference {
    namespace: String,
    name: String,
    uid: String,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct SnapshotStatus {
    bound_volume_snapshot_content_name: String,
    snapshot_handle: String,
    ready_to_use: bool,
    /// A content has these two as numbers, in nanoseconds and bytes.
    creation_time: Value,
    restore_size: Value,
    error: SnapshotError,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct SnapshotError {
    message: String,
}

impl SnapshotView {
    fn of(object: &Document) -> SnapshotView {
        object.view().unwrap_or_default()
    }

    /// Returns the name of a snapshot's content.
    fn content_name(&self, uid: &str) -> String {
        match self.spec.source.volume_snapshot_content_name.as_str() {
            "" => format!("snapcontent-{uid}"),
            name => name.to_owned(),
        }
    }

    /// Returns the ID of a content's snapshot, or an empty string if it has none yet.
    fn handle(&self) -> &str {
        match self.spec.source.snapshot_handle.as_str() {
            "" => &self.status.snapshot_handle,
            handle => handle,
        }
    }
}

pub(super) fn content_name_of(snapshot: &Object) -> String {
    let snapshot = snapshot.to_document().unwrap_or_default();
    SnapshotView::of(&snapshot).content_name(snapshot.uid())
}

/// Returns the key of a content's VolumeSnapshot, or `None` if the content belongs to another driver.
pub(super) fn snapshot_key_of(content: &Object) -> Option<VolumeKey> {
    let spec = SnapshotView::of(&content.to_document().ok()?).spec;
    let SnapshotReference { namespace, name, .. } = spec.volume_snapshot_ref;
    (spec.driver == DRIVER).then_some(VolumeKey::Snapshot { namespace, name })
}

/// Returns true if `content` says that the snapshot `id` must be retained.
pub(super) fn retains(content: &Document, id: &str) -> bool {
    let view = SnapshotView::of(content);
    view.spec.driver == DRIVER
        && view.handle() == id
        && view.spec.deletion_policy != "Delete"
        && !mirrors::is_mirror_content(content.name())
}

/// Returns the name of the VolumeSnapshot in `namespace` that an unbound `claim` has as its data source.
pub(super) fn awaited_name<'a>(claim: &'a Document, namespace: &str) -> Option<&'a str> {
    let is_waiting = claim.namespace() == namespace
        && uses_data_source(claim)
        && str_at(claim, "spec.dataSource.kind") == "VolumeSnapshot"
        && str_at(claim, "spec.volumeName").is_empty()
        && !claim.is_deleting();
    is_waiting.then(|| str_at(claim, "spec.dataSource.name"))
}

/// Checks a claim for the snapshot of a Block volume. The node's kernel would otherwise mount a file system that a pod
/// has forged.
pub(super) fn require_block_mode(claim: &Document) -> Result<(), StorageError> {
    match str_at(claim, "spec.volumeMode") {
        "Block" => Ok(()),
        _ => {
            Err(provisioning_failed("the snapshot of a Block volume can only be restored as a Block volume"))
        }
    }
}

/// Returns true if the merge patch `status` would change the object's status.
fn changes_status(object: &Document, status: &Value) -> bool {
    let current = object.status().unwrap_or(&Value::Null);
    status.as_object().into_iter().flatten().any(|(key, value)| current[key] != *value)
}

fn snapshot_failed(message: impl Into<String>) -> StorageError {
    StorageError::new("SnapshotFailed", message)
}

impl VolumeController {
    pub(super) async fn sync_snapshot(&self, namespace: &str, name: &str) -> JobResult {
        let Some(snapshot) = self.read_snapshot(namespace, name).await? else { return Ok(JobProgress::Done) };
        if snapshot.is_deleting() {
            if self.has_waiting_claim(&snapshot).await? {
                return Ok(JobProgress::Waiting);
            }
            self.set_finalizer(&SNAPSHOTS, &snapshot, false).await?;
            return Ok(JobProgress::Done);
        }

        if mirrors::is_mirror(&snapshot) {
            return Ok(JobProgress::Done);
        }

        let view = SnapshotView::of(&snapshot);
        let Some(content) = self.read(&CONTENTS, "", &view.content_name(snapshot.uid())).await? else {
            // A new snapshot must not take the place of a deleted one.
            let is_new = view.status.bound_volume_snapshot_content_name.is_empty()
                && view.spec.source.volume_snapshot_content_name.is_empty();
            let result =
                if is_new { self.create_content(&snapshot, &view).await } else { Ok(JobProgress::Done) };
            if let Err(error) = &result
                && error.replaces(&view.status.error.message)
            {
                self.record_event(
                    &SNAPSHOTS,
                    "VolumeSnapshot",
                    &snapshot,
                    EventText::warning(error.reason, &error.message),
                );
                let status = json!({"readyToUse": false, "error": {"message": error.status_message()}});
                self.patch(&SNAPSHOTS, &snapshot, json!({"status": status})).await?;
            }
            return result;
        };

        let SnapshotView { spec, status } = SnapshotView::of(&content);
        let reference = &spec.volume_snapshot_ref;
        if spec.driver != DRIVER || reference.namespace != namespace || reference.name != name {
            return Ok(JobProgress::Done);
        }
        if reference.uid.is_empty() {
            self.patch(&CONTENTS, &content, json!({"spec": {"volumeSnapshotRef": {"uid": snapshot.uid()}}}))
                .await?;
        } else if reference.uid != snapshot.uid() {
            return Ok(JobProgress::Done);
        }

        let snapshot = self.set_finalizer(&SNAPSHOTS, &snapshot, true).await?;
        let created_at =
            status.creation_time.as_i64().and_then(|nanos| Timestamp::from_nanosecond(nanos.into()).ok());
        let message = status.error.message;
        let desired = json!({
            "boundVolumeSnapshotContentName": content.name(), "readyToUse": status.ready_to_use,
            "creationTime": created_at.map(rfc3339), "restoreSize": status.restore_size.as_u64().map(format_bytes),
            "error": (!message.is_empty()).then(|| json!({"message": message})),
        });

        if !message.is_empty() && message != view.status.error.message {
            self.record_event(
                &SNAPSHOTS,
                "VolumeSnapshot",
                &snapshot,
                EventText::warning("SnapshotFailed", message),
            );
        }

        if changes_status(&snapshot, &desired) {
            self.patch(&SNAPSHOTS, &snapshot, json!({"status": desired})).await?;
        }
        Ok(JobProgress::Done)
    }

    /// Returns true if a snapshot of the volume `id` was requested and is not ready yet.
    pub(super) async fn has_pending_snapshot(&self, id: &str) -> Result<bool, StorageError> {
        let contents = match self.read_all(&CONTENTS).await {
            Err(status) if status.code == 404 => return Ok(false),
            listed => listed?,
        };
        let requested = contents.iter().filter(|content| !mirrors::is_mirror_content(content.name()));
        let mut views = requested.filter(|content| !content.is_deleting()).map(SnapshotView::of);
        Ok(views.any(|view| {
            view.spec.driver == DRIVER && view.spec.source.volume_handle == id && !view.status.ready_to_use
        }))
    }

    /// Returns true if an unbound claim names `snapshot` as its data source.
    async fn has_waiting_claim(&self, snapshot: &Document) -> Result<bool, StorageError> {
        let claims = self.read_all(&CLAIMS).await?;
        Ok(claims.iter().any(|claim| awaited_name(claim, snapshot.namespace()) == Some(snapshot.name())))
    }

    /// Reads a VolumeSnapshot. One that is being deleted counts only while it has the driver's finalizer.
    async fn read_snapshot(&self, namespace: &str, name: &str) -> Result<Option<Document>, StorageError> {
        if namespace.is_empty() {
            return Ok(None);
        }
        let snapshot = self.read(&SNAPSHOTS, namespace, name).await?;
        Ok(snapshot.filter(|snapshot| !snapshot.is_deleting() || snapshot.finalizers().contains(&FINALIZER)))
    }

    /// Creates the content of a new snapshot, unless it belongs to another driver.
    async fn create_content(&self, snapshot: &Document, view: &SnapshotView) -> JobResult {
        let class_name = view.spec.volume_snapshot_class_name.as_str();
        let mut class = None;
        for candidate in self.read_all(&SNAPSHOT_CLASSES).await? {
            let fields: SnapshotSpec = candidate.view().unwrap_or_default();
            let is_default =
                fields.driver == DRIVER && candidate.annotation(IS_DEFAULT_SNAPSHOT_CLASS) == Some("true");
            if candidate.name() == class_name || (class_name.is_empty() && is_default) {
                class = Some((candidate.name().to_owned(), fields));
            }
        }
        if class.as_ref().is_some_and(|(_, fields)| fields.driver != DRIVER) {
            return Ok(JobProgress::Done);
        }

        let claim_name = &view.spec.source.persistent_volume_claim_name;
        let claim = self.read(&CLAIMS, snapshot.namespace(), claim_name).await?.unwrap_or_default();
        let volume = self.read(&VOLUMES, "", str_at(&claim, "spec.volumeName")).await?.unwrap_or_default();
        // A claim can name the volume of another namespace without being bound to it.
        let is_bound = !claim.uid().is_empty() && claim.uid() == str_at(&volume, "spec.claimRef.uid");
        if !is_bound || str_at(&volume, "spec.csi.driver") != DRIVER {
            return match (class_name.is_empty() || class.is_none(), is_bound) {
                (true, true) => Ok(JobProgress::Done),
                (true, false) => Ok(JobProgress::Waiting),
                (false, _) => {
                    Err(snapshot_failed(format!("claim {claim_name:?} is not bound to a cloud volume")))
                }
            };
        }

        let Some((class_name, class)) = class else {
            return Err(snapshot_failed(format!(
                "set volumeSnapshotClassName to a class whose driver is {DRIVER}"
            )));
        };

        let content = json!({
            "metadata": {"name": view.content_name(snapshot.uid()), "finalizers": [FINALIZER]},
            "spec": {
                "driver": DRIVER, "deletionPolicy": class.deletion_policy, "volumeSnapshotClassName": class_name,
                "source": {"volumeHandle": str_at(&volume, "spec.csi.volumeHandle")},
                "sourceVolumeMode": str_at(&volume, "spec.volumeMode"),
                "volumeSnapshotRef": {
                    "apiVersion": SNAPSHOTS.api_version(), "kind": "VolumeSnapshot", "namespace": snapshot.namespace(),
                    "name": snapshot.name(), "uid": snapshot.uid(),
                },
            },
        });
        self.create(&CONTENTS, "VolumeSnapshotContent", content).await?;
        Ok(JobProgress::Done)
    }

    pub(super) async fn sync_content(&mut self, name: &str) -> JobResult {
        let Some(content) = self.read(&CONTENTS, "", name).await? else { return Ok(JobProgress::Done) };
        let view = SnapshotView::of(&content);
        if view.spec.driver != DRIVER || mirrors::is_mirror_content(name) {
            return Ok(JobProgress::Done);
        }

        let token: ClientToken = content.uid().parse()?;
        let mut entry =
            self.entry(&token).or_else(|| self.entry_with_id(ResourceKind::Snapshot, view.handle()));
        let retain = view.spec.deletion_policy != "Delete";
        if let Some(entry) = &mut entry {
            let size_bytes = fields_of(entry).size_bytes;
            self.update_entry(entry, size_bytes, retain).await?;
        }

        let SnapshotReference { namespace, name, uid } = &view.spec.volume_snapshot_ref;
        let snapshot =
            self.read_snapshot(namespace, name).await?.filter(|snapshot| snapshot.uid() == uid.as_str());
        let is_released = !uid.is_empty() && snapshot.is_none();
        if content.is_deleting()
            && view.status.ready_to_use
            && let Some(snapshot) = &snapshot
            && self.has_waiting_claim(snapshot).await?
        {
            return Ok(JobProgress::Waiting);
        }

        if content.is_deleting() || (is_released && !retain) {
            if !content.is_deleting() {
                // A snapshot is also not found while its API is not served.
                self.context.api.list(&SNAPSHOTS, Default::default()).await?;
            }
            if let Some(entry) = entry.filter(|entry| !retain || entry.id().is_none())
                && self.delete_resource(&entry).await? == JobProgress::Waiting
            {
                return Ok(JobProgress::Waiting);
            }
            self.delete_object(&CONTENTS, &content).await?;
            return Ok(JobProgress::Done);
        }

        let content = self.set_finalizer(&CONTENTS, &content, true).await?;
        let result = self.take_snapshot(&content, &view, token, entry).await;
        if let Err(error) = &result
            && error.replaces(&view.status.error.message)
        {
            self.patch(
                &CONTENTS,
                &content,
                json!({"status": {"error": {"message": error.status_message()}}}),
            )
            .await?;
        }
        result
    }

    async fn take_snapshot(
        &self,
        content: &Document,
        view: &SnapshotView,
        token: ClientToken,
        entry: Option<LedgerEntry>,
    ) -> JobResult {
        let retain = view.spec.deletion_policy != "Delete";
        let volume = self.entry_with_id(ResourceKind::Volume, &view.spec.source.volume_handle);
        let volume_id = volume.as_ref().and_then(LedgerEntry::id).unwrap_or_default().to_owned();

        let entry = match (entry, volume) {
            (Some(entry), _) if !entry.is_deleting() => entry,
            (None, Some(volume)) if view.handle().is_empty() => {
                let SnapshotReference { namespace, name, .. } = &view.spec.volume_snapshot_ref;
                let snapshot = api_machinery::truncate_text(&format!("{namespace}/{name}"), 320).into_owned();
                let origin = Some(Box::new(self.origin_of(&volume, SnapshotReason::Requested).await?));
                let resource = LedgerResource::Snapshot {
                    snapshot,
                    size_bytes: fields_of(&volume).size_bytes,
                    retain,
                    origin,
                };
                let provider = volume.provider;
                let created_at = self.context.now();
                LedgerEntry { token, provider, resource, phase: LedgerPhase::Intended, created_at }
            }
            _ => return Err(snapshot_failed("this cluster does not have the snapshot or its volume")),
        };

        // A finished snapshot costs no further calls. The final drain passes its policy to the provider.
        if view.status.ready_to_use && view.status.error.message.is_empty() && entry.id().is_some() {
            return Ok(JobProgress::Done);
        }

        let resource = self.create_resource(&entry, DesiredResource::Snapshot { volume_id, retain }).await?;
        let is_ready = resource.state == ResourceState::Ready;
        let progress = self.record_snapshot(&entry, &resource.id, is_ready).await?;

        let status = json!({
            "snapshotHandle": resource.id, "readyToUse": is_ready, "error": null,
            "creationTime": entry.created_at.as_second().saturating_mul(1_000_000_000),
            "restoreSize": fields_of(&entry).size_bytes,
        });
        if changes_status(content, &status) {
            self.patch(&CONTENTS, content, json!({"status": status})).await?;
        }
        Ok(progress)
    }

    /// Returns the entry of the snapshot that a claim names as its data source.
    pub(super) async fn snapshot_for(&self, claim: &Document) -> Result<LedgerEntry, StorageError> {
        let name = str_at(claim, "spec.dataSource.name");
        let not_ready = || {
            provisioning_failed(format!("VolumeSnapshot {name} is not a ready snapshot of a cloud volume"))
        };
        let snapshot = self.read_snapshot(claim.namespace(), name).await?;
        let Some(snapshot) = snapshot.filter(|snapshot| !mirrors::is_mirror(snapshot)) else {
            return self.mirrored_snapshot_for(claim).await?.ok_or_else(not_ready);
        };

        let content_name = SnapshotView::of(&snapshot).content_name(snapshot.uid());
        let content =
            SnapshotView::of(&self.read(&CONTENTS, "", &content_name).await?.ok_or_else(not_ready)?);
        // Only the content proves the binding. The claim's owner can write the snapshot.
        if content.spec.volume_snapshot_ref.uid != snapshot.uid() || !content.status.ready_to_use {
            return Err(not_ready());
        }
        if content.spec.source_volume_mode == "Block" {
            require_block_mode(claim)?;
        }

        let entry = self.entry_with_id(ResourceKind::Snapshot, content.handle());
        let entry = entry.filter(|entry| !entry.is_deleting()).ok_or_else(not_ready)?;
        // An admin's own content can name a scheduled snapshot.
        if entry.snapshot_set().is_some_and(|set| set.consistency != SetConsistency::OneMoment) {
            mirrors::require_consent(claim)?;
        }
        Ok(entry)
    }
}
