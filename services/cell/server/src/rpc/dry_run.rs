//! Tells the manager what a change would disrupt, and which load balancers fail. No query here wakes a cluster or
//! keeps it awake.
//!
//! Not here: the choice of machines (`cloud-controllers`), and previews of restores (`cell-backup`).

use std::sync::Arc;

use api_machinery::Gvr;
use cloud_controllers::{LedgerEntry, LedgerResource, NodePoolSpec, ProposedChange};
use fleet_model::cluster_status::FailingBalancer;
use fleet_model::dry_run::{DisruptionQuery, DisruptionReport, MissingNamespacesQuery, ObjectTally};
use store_mvcc::KeySpace;
use tenant_management::{addons, truncate_message};
use tonic::Status;

use crate::cloud::ledger;
use crate::cluster::hosted::HostedCluster;
use crate::cluster::settings::to_cluster_addon;
use crate::rpc::service::{CellService, parse_cluster_id};

/// A tenant can request any number of load balancers, but the response must fit into one message.
const MAX_FAILING_BALANCERS: usize = 100;

/// Returns the cluster if this replica leads it, and `None` if it is hibernated or quarantined.
pub(super) fn awake_leader(service: &CellService, id: &str) -> Result<Option<Arc<HostedCluster>>, Status> {
    let cell = &service.0;
    let id = parse_cluster_id(id)?;
    match cell.cluster(id) {
        _ if cell.is_quarantined(id) => Ok(None),
        Some(hosted) if hosted.group().leader_term().is_some() => Ok(Some(hosted)),
        None if cell.is_hibernated(id) => Ok(None),
        _ => Err(Status::failed_precondition("this replica is not the cluster's leader")),
    }
}

/// Handles a [`DisruptionQuery`].
pub(crate) async fn disruption(
    service: &CellService,
    id: &str,
    query: DisruptionQuery,
) -> Result<Option<DisruptionReport>, Status> {
    let Some(hosted) = awake_leader(service, id)? else { return Ok(None) };
    hosted.frontend.run("examining a change", examine(&hosted, query)).await.map(Some)
}

async fn examine(hosted: &HostedCluster, query: DisruptionQuery) -> Result<DisruptionReport, Status> {
    let mut report = DisruptionReport::default();
    let change = match query {
        DisruptionQuery::DeleteAddon { name } => return examine_addon(hosted, &name).await,
        DisruptionQuery::DeleteCluster => {
            add_cloud_resources(hosted.group().space(), &mut report);
            ProposedChange::DeleteAllMachines
        }
        DisruptionQuery::DeleteNodePool { id } => ProposedChange::DeletePool(id),
        DisruptionQuery::DrainMachine { name } => ProposedChange::DeleteMachine(name),
        DisruptionQuery::UpdateNodePool { id, size, machine_type, taints, config } => {
            let current = hosted.assignment().node_pools.into_iter().find(|pool| pool.id == id);
            // A pool that has not reached this cell has no machines.
            let Some(current) = current else { return Ok(report) };
            let to_taint = |taint: fleet_model::Taint| cloud_interface::Taint {
                key: taint.key,
                value: taint.value,
                effect: taint.effect.as_str().to_owned(),
            };
            let taints = taints.into_iter().map(to_taint).collect();
            let proposed = NodePoolSpec { size, machine_type, taints, config: *config, ..current };
            ProposedChange::UpdatePool(Box::new(proposed))
        }
    };

    let disruption = hosted.cloud_state().control.preview(&change).await;
    let disruption = disruption.map_err(|status| Status::aborted(truncate_message(&status.message)))?;
    for volume in &disruption.local_volumes {
        report.local_volumes.add(&volume.claim, volume.size_bytes);
    }
    Ok(DisruptionReport {
        machines_replaced: tally(&disruption.replaced),
        machines_deleted: tally(&disruption.deleted),
        machines_held: tally(&disruption.held),
        pods_evicted: u32::try_from(disruption.evicted_pods).unwrap_or(u32::MAX),
        unmanaged_pods: tally(&disruption.unmanaged_pods),
        budgets_refusing: tally(&disruption.budgets.refusing),
        budgets_without_replacements: tally(&disruption.budgets.without_replacements),
        ..report
    })
}

async fn examine_addon(hosted: &HostedCluster, name: &str) -> Result<DisruptionReport, Status> {
    let assignment = hosted.assignment();
    let addon = assignment.directives.addons.iter().find(|addon| addon.name.as_str() == name);
    let Some(addon) = addon.map(to_cluster_addon) else { return Ok(DisruptionReport::default()) };

    let objects = addons::removable_objects(hosted.plane(), &addon).await;
    let objects = objects.map_err(|message| Status::aborted(truncate_message(&message)))?;
    Ok(DisruptionReport { objects: tally(&objects), ..DisruptionReport::default() })
}

/// Adds the load balancers, volumes and snapshots. They come from the ledger, because the deletion follows it too.
fn add_cloud_resources(space: &KeySpace, report: &mut DisruptionReport) {
    let snapshot = space.snapshot(ledger::COLLECTION);
    for stored in snapshot.range(ledger::ENTRY_PREFIX, None) {
        let Ok(entry) = serde_json::from_slice::<LedgerEntry>(&stored.value.body) else { continue };
        let (tally, size_bytes) = match entry.resource {
            _ if entry.is_deleting() || entry.id().is_none() => continue,
            LedgerResource::Machine { .. } | LedgerResource::Network { .. } => continue,
            LedgerResource::Balancer { .. } => (&mut report.load_balancers, 0),
            LedgerResource::Volume { size_bytes, retain: true, .. }
            | LedgerResource::Snapshot { size_bytes, retain: true, .. } => (&mut report.retained, size_bytes),
            LedgerResource::Volume { size_bytes, .. } => (&mut report.volumes, size_bytes),
            LedgerResource::Snapshot { size_bytes, .. } => (&mut report.snapshots, size_bytes),
        };
        tally.add(entry.name(), size_bytes);
    }
}

fn tally<'a>(names: impl IntoIterator<Item = &'a String>) -> ObjectTally {
    let mut tally = ObjectTally::default();
    names.into_iter().for_each(|name| tally.add(name, 0));
    tally
}

/// Handles a [`MissingNamespacesQuery`].
pub(crate) async fn missing_namespaces(
    service: &CellService,
    id: &str,
    query: MissingNamespacesQuery,
) -> Result<Option<Vec<String>>, Status> {
    let Some(hosted) = awake_leader(service, id)? else { return Ok(None) };
    let api = hosted.manager_client();
    let search = async {
        let mut missing = Vec::new();
        for name in query.names {
            match api.get(&Gvr::core("namespaces"), None, &name).await {
                Ok(_) => {}
                Err(status) if status.is_not_found() => missing.push(name),
                Err(status) => return Err(Status::aborted(truncate_message(&status.message))),
            }
        }
        Ok(Some(missing))
    };
    hosted.frontend.run("finding namespaces", search).await
}

/// Handles a `FailingBalancersQuery`.
pub(crate) fn failing_balancers(
    service: &CellService,
    id: &str,
) -> Result<Option<Vec<FailingBalancer>>, Status> {
    let Some(hosted) = awake_leader(service, id)? else { return Ok(None) };
    let errors = hosted.cloud_state().control.balancer_errors(MAX_FAILING_BALANCERS);
    let to_failure = |(service, message): (String, String)| FailingBalancer {
        service,
        message: truncate_message(&message),
    };
    Ok(errors.map(|errors| errors.into_iter().map(to_failure).collect()))
}
