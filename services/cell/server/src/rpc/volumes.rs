//! Lists a cluster's cloud volumes and snapshots for the manager, deletes snapshots and finishes handovers. Also lists
//! its inherited cloud resources.
//!
//! Not here: the steps of a handover in the cluster (`cloud-controllers`).

use std::collections::BTreeMap;
use std::sync::Arc;

use cloud_controllers::{
    DeletedResource, LedgerEntry, LedgerPhase, LedgerResource, SetConsistency, SnapshotReason, recorded_sets,
};
use fleet_model::volumes::{
    ClusterVolume, DeleteSnapshotQuery, FinishHandoverQuery, HANDED_OVER_KIND, VolumesQuery,
};
use fleet_model::{InheritedCloudResource, InheritedResourcesQuery};
use tenant_management::truncate_message;
use tonic::Status;

use crate::cloud::ledger;
use crate::cluster::hosted::HostedCluster;
use crate::rpc::service::CellService;

/// Wakes the cluster, and returns it if this replica leads it.
async fn leader(service: &CellService, id: &str) -> Result<Arc<HostedCluster>, Status> {
    let hosted = service.served(id).await?;
    match hosted.group().leader_term() {
        Some(_) => Ok(hosted),
        None => Err(Status::failed_precondition("this replica is not the cluster's leader")),
    }
}

/// Handles a [`VolumesQuery`].
pub(crate) async fn list(
    service: &CellService,
    id: &str,
    _: VolumesQuery,
) -> Result<Vec<ClusterVolume>, Status> {
    let hosted = leader(service, id).await?;
    let snapshot = hosted.group().space().snapshot(ledger::COLLECTION);
    let entries = snapshot.range(ledger::ENTRY_PREFIX, None);
    let entries: Vec<LedgerEntry> =
        entries.filter_map(|stored| serde_json::from_slice(&stored.value.body).ok()).collect();
    let consistencies = set_consistencies(&entries);
    let entries = entries.into_iter().filter_map(|entry| from_entry(entry, &consistencies));
    let lines = snapshot.range(ledger::DELETED_PREFIX, None);
    let lines =
        lines.filter_map(|stored| from_receipt_line(serde_json::from_slice(&stored.value.body).ok()?));

    let mut volumes: Vec<ClusterVolume> = entries.chain(lines).collect();
    volumes.sort_by_key(|volume| volume.created_at);
    Ok(volumes)
}

/// Handles a [`FinishHandoverQuery`].
pub(crate) async fn finish_handover(
    service: &CellService,
    id: &str,
    query: FinishHandoverQuery,
) -> Result<(), Status> {
    let hosted = leader(service, id).await?;
    let finish = hosted.cloud_state().control.finish_handover(&query.volume_id);
    hosted.frontend.run("handing over a volume", finish).await.map_err(|status| {
        let message =
            format!("the handover has begun, so repeat it; failed to record it: {}", status.message);
        Status::aborted(truncate_message(&message))
    })
}

/// Handles a [`DeleteSnapshotQuery`].
pub(crate) async fn delete_snapshot(
    service: &CellService,
    id: &str,
    query: DeleteSnapshotQuery,
) -> Result<bool, Status> {
    let hosted = leader(service, id).await?;
    let delete = hosted.cloud_state().control.delete_snapshot(&query.id);
    hosted.frontend.run("deleting a snapshot", delete).await.map_err(|status| {
        let message = truncate_message(&status.message);
        if status.is_conflict() { Status::out_of_range(message) } else { Status::aborted(message) }
    })
}

/// Handles an [`InheritedResourcesQuery`].
pub(crate) async fn inherited_resources(
    service: &CellService,
    id: &str,
    _: InheritedResourcesQuery,
) -> Result<Vec<InheritedCloudResource>, Status> {
    let hosted = leader(service, id).await?;
    let users = hosted.cloud_state().control.inherited_resources().await;
    let users = users.map_err(|status| Status::aborted(truncate_message(&status.message)))?;
    Ok(users.into_iter().map(|(name, service)| InheritedCloudResource { name, service }).collect())
}

/// Returns the value of `ClusterVolume::consistency` for each set, by its ID.
fn set_consistencies(entries: &[LedgerEntry]) -> BTreeMap<String, &'static str> {
    let mut consistencies = BTreeMap::new();
    for set in recorded_sets(entries) {
        let Some((record, consistency)) = set.record().zip(set.consistency()) else { continue };
        let name = match consistency {
            SetConsistency::Pending => "pending",
            _ if !set.is_whole() => "incomplete",
            SetConsistency::OneMoment => "one_moment",
            SetConsistency::Separate => "separate",
        };
        consistencies.insert(record.id.clone(), name);
    }
    consistencies
}

/// Returns `None` for other resources than volumes and snapshots.
fn from_entry(entry: LedgerEntry, consistencies: &BTreeMap<String, &str>) -> Option<ClusterVolume> {
    let state = match entry.phase {
        LedgerPhase::Intended => "creating",
        LedgerPhase::Created { .. } if entry.snapshot_origin().is_some_and(|origin| !origin.is_ready) => {
            "creating"
        }
        LedgerPhase::Created { .. } => "ready",
        LedgerPhase::Deleting { .. } => "deleting",
    };
    let volume = to_volume(entry.to_receipt_line(entry.created_at), state);

    match entry.resource {
        LedgerResource::Volume { zone, retain, .. } => Some(ClusterVolume { zone, retain, ..volume }),
        LedgerResource::Snapshot { retain, origin: Some(origin), .. } => {
            let reason = match origin.reason {
                SnapshotReason::Requested => "requested",
                SnapshotReason::Scheduled => "scheduled",
                SnapshotReason::BeforeDeletion => "before_deletion",
                SnapshotReason::Fork => "fork",
            };
            let set = origin.set.map(|set| set.id);
            let consistency =
                set.as_ref().and_then(|id| consistencies.get(id)).map(|name| (*name).to_owned());
            Some(ClusterVolume {
                set,
                consistency,
                claim: origin.claim,
                zone: origin.zone,
                retain,
                reason: Some(reason.to_owned()),
                source_volume: Some(origin.volume_id),
                ..volume
            })
        }
        LedgerResource::Snapshot { retain, .. } => {
            Some(ClusterVolume { claim: String::new(), retain, ..volume })
        }
        _ => None,
    }
}

/// Returns `None` unless the line is that of a handover.
fn from_receipt_line(line: DeletedResource) -> Option<ClusterVolume> {
    (line.kind == HANDED_OVER_KIND)
        .then(|| ClusterVolume { kind: "volume".to_owned(), ..to_volume(line, "handed_over") })
}

fn to_volume(line: DeletedResource, state: &str) -> ClusterVolume {
    ClusterVolume {
        id: line.id,
        kind: line.kind,
        provider: line.provider,
        state: state.to_owned(),
        claim: line.name,
        size_bytes: line.size_bytes,
        zone: String::new(),
        retain: line.kept,
        created_at: line.created_at,
        reason: None,
        source_volume: None,
        set: None,
        consistency: None,
    }
}
