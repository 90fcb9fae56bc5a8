//! Tells the manager how far the source or the fork has come with the copies of volumes.

use api_machinery::{Document, Object};
use cloud_controllers::{
    LedgerEntry, LedgerResource, SNAPSHOT_FAILED_CONDITION, VOLUME_FAILED_CONDITION, is_being_restored,
};
use fleet_model::VolumeCopy;
use fleet_model::volume_snapshots::{CopyProgress, VolumeCopyQuery};
use store_mvcc::{KeySpace, StoreKey};
use tenant_management::truncate_message;
use tonic::Status;

use crate::cloud::ledger;
use crate::rpc::service::CellService;

/// Handles a [`VolumeCopyQuery`].
pub(crate) async fn progress(
    service: &CellService,
    id: &str,
    query: VolumeCopyQuery,
) -> Result<Vec<CopyProgress>, Status> {
    let hosted = service.served(id).await?;
    if hosted.manual_hibernation_reason().is_some() {
        let problem = Some("the cluster is hibernated; wake it".to_owned());
        return Ok(vec![CopyProgress::Pending { problem }; query.copies.len()]);
    }

    // A replica that lags would miss the fork's claims, and report that they need no volumes.
    hosted.group().read_index().await.map_err(|error| Status::unavailable(error.to_string()))?;
    let space = hosted.group().space();
    let stored = space.snapshot(ledger::COLLECTION);
    let entries: Vec<LedgerEntry> = stored
        .range(ledger::ENTRY_PREFIX, None)
        .filter_map(|entry| serde_json::from_slice(&entry.value.body).ok())
        .collect();

    let progress_of = |copy: &VolumeCopy| {
        let claim = read_claim(space, &copy.claim);
        match copy.source == hosted.id() {
            true => snapshot_progress(copy, &entries, &claim),
            false if is_being_restored(&claim) => pending(&claim, VOLUME_FAILED_CONDITION),
            false => CopyProgress::Finished,
        }
    };
    Ok(query.copies.iter().map(progress_of).collect())
}

/// Returns an empty document if there is no such claim.
fn read_claim(space: &KeySpace, name: &str) -> Document {
    let entry = space.get(&StoreKey::new("persistentvolumeclaims", name));
    let object = entry.and_then(|entry| {
        Object::from_stored(entry.value.body.clone(), &entry.value.stamp, entry.modified.0).ok()
    });
    object.and_then(|object| object.to_document().ok()).unwrap_or_default()
}

fn snapshot_progress(copy: &VolumeCopy, entries: &[LedgerEntry], claim: &Document) -> CopyProgress {
    let mut existing = entries.iter().filter(|entry| !entry.is_deleting());
    let snapshot = existing.clone().find(|entry| match &copy.snapshot_token {
        Some(token) => entry.token.as_str() == token,
        None => entry.snapshot_origin().is_some() && entry.id() == copy.snapshot_id.as_deref(),
    });
    let is_ready = snapshot.and_then(LedgerEntry::snapshot_origin).is_some_and(|origin| origin.is_ready);
    if let Some(id) = snapshot.and_then(LedgerEntry::id).filter(|_| is_ready) {
        return CopyProgress::SnapshotReady { id: id.to_owned() };
    }

    let has_volume = existing.any(|entry| {
        matches!(entry.resource, LedgerResource::Volume { .. }) && entry.id() == Some(&copy.volume_id)
    });
    match snapshot.is_some() || (has_volume && copy.snapshot_token.is_some()) {
        true => pending(claim, SNAPSHOT_FAILED_CONDITION),
        false => CopyProgress::VolumeGone,
    }
}

fn pending(claim: &Document, condition_type: &str) -> CopyProgress {
    let condition =
        claim.get_array("status.conditions").iter().find(|condition| condition["type"] == condition_type);
    CopyProgress::Pending {
        problem: condition.and_then(|condition| condition["message"].as_str()).map(truncate_message),
    }
}
