//! Reports a cluster's billable resources to the manager.
//!
//! Not here: the limits of a plan (`cluster::storage_limit`, `process::memory`, `cell-backup` and
//! `cloud-controllers`).

use std::hash::{DefaultHasher, Hash, Hasher};

use cloud_controllers::{DeletedResource, LedgerEntry, LedgerResource};
use fleet_model::billing::{BalancerDemand, MeteredResource, MeteringQuery, MeteringReport};
use store_mvcc::KeySpace;
use tonic::Status;

use crate::cloud::ledger;
use crate::cluster::hosted::HostedCluster;
use crate::rpc::service::{CellService, parse_cluster_id};

/// Returns a value that changes whenever the leader's [`MeteringReport`] may have, except for the backup. It is 0 for
/// a cluster that has nothing to report.
pub(crate) fn usage_digest(hosted: &HostedCluster) -> u64 {
    let demand = hosted.cloud_state().balancer_demand();
    let mut hasher = DefaultHasher::new();
    let mut is_empty = demand == BalancerDemand::default();
    let snapshot = hosted.group().space().snapshot(ledger::COLLECTION);
    for entry in snapshot.range("", None) {
        entry.modified.0.hash(&mut hasher);
        is_empty = false;
    }
    (demand.desired, demand.granted, hosted.limits().load_balancers).hash(&mut hasher);
    if is_empty { 0 } else { hasher.finish().max(1) }
}

/// Handles a [`MeteringQuery`]. A hibernated cluster reports only its backup.
pub(crate) async fn report(
    service: &CellService,
    id: &str,
    query: MeteringQuery,
) -> Result<MeteringReport, Status> {
    let cell = &service.0;
    let id = parse_cluster_id(id)?;
    let mut report = MeteringReport::default();
    match cell.cluster(id) {
        Some(hosted) if hosted.group().leader_term().is_some() => {
            let demand = hosted.cloud_state().balancer_demand();
            let (resources, existing) = read_ledger(hosted.group().space());
            report.resources = Some(resources);
            report.load_balancers = Some(BalancerDemand { existing, ..demand });
            let (volume_bytes, snapshot_bytes) = storage_bytes(&hosted);
            report.snapshot_bytes = Some(snapshot_bytes);
            report.volume_bytes = Some(volume_bytes);
        }
        None if cell.is_hibernated(id) => {}
        _ => return Err(Status::failed_precondition("this replica is not the cluster's leader")),
    }
    if query.with_backup {
        report.backup_bytes = cell.backups.size_bytes(id).await;
    }
    Ok(report)
}

/// Returns the resources that a provider has confirmed, and the number of load balancers that may exist.
fn read_ledger(space: &KeySpace) -> (Vec<MeteredResource>, u32) {
    let snapshot = space.snapshot(ledger::COLLECTION);
    let mut resources = Vec::new();
    let mut balancers = 0;
    for stored in snapshot.range(ledger::ENTRY_PREFIX, None) {
        let Ok(entry) = serde_json::from_slice::<LedgerEntry>(&stored.value.body) else { continue };
        balancers += u32::from(matches!(entry.resource, LedgerResource::Balancer { .. }));
        if entry.id().is_some() {
            resources.push(MeteredResource {
                deleted_at: None,
                ..to_metered(entry.to_receipt_line(entry.created_at))
            });
        }
    }
    for stored in snapshot.range(ledger::DELETED_PREFIX, None) {
        resources.extend(serde_json::from_slice(&stored.value.body).ok().map(to_metered));
    }
    (resources, balancers)
}

/// Returns the sizes of the volumes and of the snapshots in the operator's accounts. They come from the ledger,
/// because tenants can edit PersistentVolumes, and these also describe storage that the operator does not provide.
pub(crate) fn storage_bytes(hosted: &HostedCluster) -> (u64, u64) {
    let own_accounts = hosted.assignment().directives.cloud.own_accounts;
    let snapshot = hosted.group().space().snapshot(ledger::COLLECTION);
    let entries = snapshot
        .range(ledger::ENTRY_PREFIX, None)
        .filter_map(|stored| serde_json::from_slice::<LedgerEntry>(&stored.value.body).ok())
        .filter(|entry| entry.id().is_some())
        .map(|entry| entry.to_receipt_line(entry.created_at));
    // A purge moves retained resources to the receipt, and may then wait for others.
    let kept = snapshot
        .range(ledger::DELETED_PREFIX, None)
        .filter_map(|stored| serde_json::from_slice::<DeletedResource>(&stored.value.body).ok())
        .filter(|line| line.kept);

    let mut volumes = 0u64;
    let mut snapshots = 0u64;
    for resource in entries.chain(kept).filter(|resource| !own_accounts.contains(&resource.provider)) {
        match resource.kind.as_str() {
            "volume" => volumes = volumes.saturating_add(resource.size_bytes),
            "snapshot" => snapshots = snapshots.saturating_add(resource.size_bytes),
            _ => {}
        }
    }
    (volumes, snapshots)
}

fn to_metered(line: DeletedResource) -> MeteredResource {
    MeteredResource {
        kind: line.kind,
        id: line.id,
        provider: line.provider,
        machine_type: line.machine_type,
        spot: line.spot,
        created_at: line.created_at,
        deleted_at: Some(line.deleted_at),
    }
}
