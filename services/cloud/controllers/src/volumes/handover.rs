//! Finishes the handover of a volume, after the manager has had the provider remove the volume's tags.
//!
//! The provider then refuses every call about the volume, so no job and no older ledger can change or delete it. This
//! module only ends its bill and tells the cluster's users.
//!
//! Not here: deciding who may hand over a volume (`manager-lifecycle`).

use api_machinery::{Document, Status};
use cloud_interface::ResourceKind;
use futures::future::BoxFuture;
use serde_json::json;
use tenant_client::{ListOptions, PatchRequest};

use super::objects::{VOLUMES, str_at};
use super::resources::fields_of;
use super::{DRIVER, StorageError};
use crate::ledger::{DeletedResource, LedgerEntry};
use crate::parse::parse_each;
use crate::runner::{CloudContext, CloudControllerHandle};

/// The annotation with the ID of a PersistentVolume's volume, once that has been handed over. `client-transfer` reads it.
const HANDED_OVER: &str = "disk.roadstead.dev/handed-over";

/// The kind of the volume's line in the receipt, as in `fleet_model::volumes`.
const RECEIPT_KIND: &str = "handed-over-volume";

impl CloudControllerHandle {
    /// Closes the ledger entry of the volume `id`, and marks its PersistentVolumes. A repeated call does what is left.
    ///
    /// # Errors
    /// Fails if the controllers are not running, or if the ledger or a PersistentVolume cannot be written.
    pub fn finish_handover<'a>(&'a self, id: &'a str) -> BoxFuture<'a, Result<(), Status>> {
        Box::pin(async move {
            let context = self.running_context().await;
            let context = context.ok_or_else(|| Status::internal("the cloud controllers are not running"))?;

            // The ledger comes first, so that a tenant's webhook cannot prolong the bill.
            close_entry(&context, id).await?;
            mark_volumes(&context, id).await
        })
    }
}

async fn close_entry(context: &CloudContext, id: &str) -> Result<(), Status> {
    // A job that has read the entry could write it back.
    let lock = context.state.lock().volume_job_lock.clone();
    let _guard = lock.lock().await;

    let is_volume =
        |entry: &&LedgerEntry| entry.id() == Some(id) && fields_of(entry).kind == ResourceKind::Volume;
    let Some(entry) = context.state.lock().entries.values().find(is_volume).cloned() else { return Ok(()) };
    let line =
        DeletedResource { kind: RECEIPT_KIND.to_owned(), kept: true, ..entry.to_receipt_line(context.now()) };
    context.ledger.close(&entry.token, &line).await.map_err(|error| Status::internal(error.to_string()))?;
    context.state.lock().entries.remove(&entry.token);
    // This publishes the status.
    context.enqueue([]);

    tracing::info!(cluster = %context.cluster, volume = id, "handed over a volume");
    Ok(())
}

async fn mark_volumes(context: &CloudContext, id: &str) -> Result<(), Status> {
    let listed = context.api.list(&VOLUMES, ListOptions::default()).await?;
    for volume in parse_each(&listed.items, |object| object.to_document().ok()).await {
        if str_at(&volume, "spec.csi.driver") == DRIVER && str_at(&volume, "spec.csi.volumeHandle") == id {
            let patch = PatchRequest::Merge(json!({
                "metadata": {"uid": volume.uid(), "annotations": {HANDED_OVER: id}},
                "spec": {"persistentVolumeReclaimPolicy": "Retain"},
            }));
            context.api.patch(&VOLUMES, None, None, volume.name(), patch).await?;
        }
    }
    Ok(())
}

/// Returns the error for the pods of a volume that the ledger lacks, if `volumes` say that it has been handed over.
pub(super) fn refusal(id: &str, volumes: &[Document]) -> Option<StorageError> {
    volumes.iter().any(|volume| volume.annotation(HANDED_OVER) == Some(id)).then(|| {
        let message = format!(
            "cloud volume {id} has been handed over, and this cluster can no longer use it; for a new, empty volume, \
             delete the claim and create it again"
        );
        StorageError::new("VolumeHandedOver", message)
    })
}
