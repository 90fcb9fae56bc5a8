//! Quarantines the clusters that shared cells blame for a fault, and hands out the dedicated cells.
//!
//! One loop admits clusters to dedicated cells and starts their moves, most urgent first, so a quarantine never
//! loses a cell to a request. It is level-triggered, and reads only the few clusters that are concerned. A cluster
//! that must wait has a running operation that says why. Start reading at [`run_round`].
//!
//! Not here: checking requests (`lifecycle::isolation`), the order of admission (`fleet_model::isolation`), and the
//! steps of a move (`change`).

use std::collections::hash_map::Entry;
use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use base_ids::{CellId, ClusterId, OrgId};
use fleet_model::isolation::{IsolationDemand, IsolationReason, IsolationStatus, QuarantinedCluster, admit};
use fleet_model::placement::ObservedCells;
use fleet_model::replication::{CellState, ClusterReplicas, LeaderTransfer, PlanError, plan, reserve_cells};
use fleet_model::{Cluster, ClusterState, Isolation, OperationKind, Quarantine, QuarantineCause};
use fleet_rpc::ClusterFault;
use fleet_rpc::cluster_fault::Cause;
use futures::future::BoxFuture;
use manager_core::changefeed::{self, Topic};
use manager_db::{CellRow, ClusterRow, DbError, ReplicaPlacement};
use manager_lifecycle::driver::drive_soon;
use manager_lifecycle::isolation::cells_per_organization;
use manager_lifecycle::operations::new_operation;
use manager_lifecycle::replication::{observed_cells, observed_replicas};
use manager_lifecycle::routing;

use super::start_automatic_change;
use crate::OperationsState;

/// Interval between rounds when nothing wakes the loop, and the minimum interval.
const ROUND_INTERVAL: Duration = Duration::from_secs(2);
const MIN_ROUND_INTERVAL: Duration = Duration::from_millis(100);
/// The limit of `ClusterFault.activity`, which is enforced again because the text is stored and shown.
const MAX_ACTIVITY_CHARS: usize = 512;
/// Maximum number of quarantined clusters, and of organizations, that the fleet's status names: about one screen.
const MAX_LISTED: u8 = 20;

const WAITING_FOR_CELL: &str = "waiting for a free dedicated cell";
const WAITING_FOR_LIMIT: &str = "waiting, because the organization has reached its limit of dedicated cells";

/// A cluster that needs or uses dedicated cells, or did so until recently.
struct Candidate {
    row: ClusterRow,
    reason: Option<IsolationReason>,
    /// True if the cluster belongs on dedicated cells. `row.isolated` may not say so yet.
    admitted: bool,
}

impl Candidate {
    fn is_over_limit(&self) -> bool {
        self.reason.is_some() && !self.admitted
    }

    /// Returns the organization and whether it is quarantined, if the cluster's assignment does not say so yet.
    fn organization_change(&self) -> Option<(OrgId, bool)> {
        let row = &self.row;
        let quarantined = self.row.cluster.quarantine.is_some();
        let is_outdated = match row.quarantined_with_organization {
            true => !quarantined && row.cluster.state != ClusterState::Deleting,
            false => self.reason == Some(IsolationReason::Organization),
        };
        is_outdated.then_some((row.organization_id, quarantined))
    }

    /// Returns the replicas as if all were members. That is exact for a cluster that is being created or restored.
    fn placement_from_row(&self) -> ReplicaPlacement {
        let cluster = &self.row.cluster;
        ReplicaPlacement {
            cluster: cluster.id,
            generation: self.row.generation,
            epoch: 0,
            changing: false,
            rebalance_started: None,
            provider: cluster.provider.clone(),
            replicas: ClusterReplicas {
                desired: cluster.replicas,
                shard: self.row.replica_shard().clone(),
                isolation: Isolation::dedicated_if(self.admitted),
                members: cluster.cells.clone(),
                ..ClusterReplicas::default()
            },
        }
    }

    /// Returns true if this loop must find cells for the cluster, or is still moving it.
    fn needs_cells(&self, fleet: &ObservedCells) -> bool {
        let cluster = &self.row.cluster;
        if cluster.state == ClusterState::Deleting {
            return false;
        }
        if self.admitted {
            return self.placement_from_row().replicas.needs_cells(fleet);
        }
        (cluster.state == ClusterState::Creating && cluster.cells.is_empty())
            || cluster.cells.iter().any(|cell| fleet.get(cell).is_some_and(|cell| cell.dedicated))
    }

    /// Reserves the free cells that the cluster gets, and returns a host for each replica that still waits.
    async fn waiting_hosts(
        &self,
        state: &OperationsState,
        fleet: &mut ObservedCells,
    ) -> Result<Vec<String>, DbError> {
        if !self.admitted || !self.needs_cells(fleet) {
            return Ok(Vec::new());
        }
        let stored = state.db.placement(self.row.cluster.id).await?;
        let mut replicas =
            observed_replicas(state, &stored.unwrap_or_else(|| self.placement_from_row()), fleet);
        replicas.isolation = Isolation::Dedicated;
        Ok(reserve_cells(&replicas, fleet).1)
    }
}

fn isolation_reason(cluster: &Cluster) -> Option<IsolationReason> {
    // A deleted cluster has no clients, so it returns its dedicated cells. One that is quarantined stays marked in its
    // assignment, and shared cells only store it.
    if matches!(cluster.state, ClusterState::Deleted | ClusterState::Deleting) {
        return None;
    }
    match &cluster.quarantine {
        Some(quarantine) if quarantine.is_at_fault() => Some(IsolationReason::Fault(quarantine.since)),
        Some(_) => Some(IsolationReason::Organization),
        None => cluster.isolation.is_dedicated().then_some(IsolationReason::Requested),
    }
}

/// Returns the candidates in the order in which they get cells.
async fn candidates(state: &OperationsState) -> Result<Vec<Candidate>, DbError> {
    let mut rows = state.db.isolation_candidates().await?;
    rows.sort_by_key(|row| (isolation_reason(&row.cluster), row.cluster.id));

    let mut plan_limits = HashMap::new();
    for row in &rows {
        if let Entry::Vacant(entry) = plan_limits.entry(row.organization_id) {
            entry.insert(state.db.dedicated_cell_limit(row.organization_id).await?);
        }
    }

    let to_demand = |row: &ClusterRow| IsolationDemand {
        organization: row.organization_id,
        replicas: row.cluster.replicas,
        reason: isolation_reason(&row.cluster),
        admitted: row.isolated,
        plan_limit: plan_limits[&row.organization_id],
    };
    let demands: Vec<IsolationDemand> = rows.iter().map(to_demand).collect();
    let decided = rows.into_iter().zip(admit(&demands, cells_per_organization(state)));
    Ok(decided
        .map(|(row, admitted)| Candidate { reason: isolation_reason(&row.cluster), row, admitted })
        .collect())
}

/// Never returns.
pub(super) async fn run(state: &Arc<OperationsState>) {
    let mut clusters_changed = state.feed.subscribe(Topic::Clusters);
    let mut cell_events = state.observed.subscribe();
    loop {
        if let Err(error) = run_round(state).await {
            tracing::warn!(error = %base_error::chain(&error), "failed to check for clusters to isolate");
        }
        tokio::time::sleep(MIN_ROUND_INTERVAL).await;
        tokio::select! {
            () = tokio::time::sleep(ROUND_INTERVAL) => {}
            () = state.replication.wake_isolation.notified() => {}
            Ok(()) = clusters_changed.changed() => {}
            _ = cell_events.recv() => cell_events = cell_events.resubscribe(),
        }
    }
}

/// Takes the next step for every cluster. A round in which nothing changes writes nothing.
///
/// # Errors
/// Returns the first error. One that concerns a single cluster does not hold up the others.
pub fn run_round(state: &Arc<OperationsState>) -> BoxFuture<'_, Result<(), DbError>> {
    Box::pin(async move {
        let mut outcome = Ok(());
        // A cell that was taken over can blame any number of clusters, which must not cost a query each.
        let mut hosted: HashMap<CellId, HashSet<ClusterId>> = HashMap::new();
        for (cell, id, fault) in state.observed.faults() {
            if let Entry::Vacant(entry) = hosted.entry(cell) {
                entry.insert(state.db.clusters_on_cell(cell).await?.into_iter().collect());
            }
            if hosted[&cell].contains(&id) {
                outcome = outcome.and(record_fault(state, cell, id, &fault).await);
            }
        }

        let candidates = candidates(state).await?;
        if candidates.is_empty() {
            return outcome;
        }

        let changed: HashMap<OrgId, bool> =
            candidates.iter().filter_map(Candidate::organization_change).collect();
        for (organization, quarantined) in changed {
            outcome = outcome.and(state.db.set_organization_quarantined(organization, quarantined).await);
            state.changes.notify();
        }

        let mut fleet = observed_cells(state, &state.db.cells().await?);
        let messages = state.db.waiting_messages().await?;
        for candidate in &candidates {
            let shown = messages.get(&candidate.row.cluster.id).map(String::as_str);
            outcome = outcome.and(take_step(state, candidate, shown, &mut fleet).await);
        }
        outcome
    })
}

/// Admits, places or moves one cluster. `shown` is the message of its running creation, resize or move.
async fn take_step(
    state: &Arc<OperationsState>,
    candidate: &Candidate,
    shown: Option<&str>,
    fleet: &mut ObservedCells,
) -> Result<(), DbError> {
    let row = &candidate.row;
    if candidate.admitted != row.isolated && row.cluster.state != ClusterState::Deleting {
        state.db.set_isolated(row.cluster.id, candidate.admitted).await?;
        state.changes.notify();
    }
    let waiting = if !candidate.needs_cells(fleet) {
        candidate.is_over_limit().then(|| WAITING_FOR_LIMIT.to_owned())
    } else if row.cluster.cells.is_empty() {
        place(state, candidate, fleet).await?
    } else {
        start_move(state, candidate, fleet).await?
    };
    match waiting {
        Some(message) => report_waiting(state, row, shown, message).await,
        None if shown.is_some() && !candidate.needs_cells(fleet) => {
            state.db.finish_waiting_operation(row, state.now()).await
        }
        None => Ok(()),
    }
}

/// Quarantines a cluster if one of its own shared cells reports a new fault.
async fn record_fault(
    state: &OperationsState,
    cell: CellId,
    id: ClusterId,
    fault: &ClusterFault,
) -> Result<(), DbError> {
    let Some(row) = state.db.cluster_row(id).await? else { return Ok(()) };
    let is_new = !row.cluster.is_at_fault() && fault.generation >= row.released_generation;
    if !is_new || !row.cluster.cells.contains(&cell) || state.observed.is_dedicated(cell) {
        return Ok(());
    }
    let quarantine = to_quarantine(state, fault);
    let mut operation =
        new_operation(state, row.organization_id, OperationKind::ClusterQuarantine, &row.cluster);
    operation.operation.message = format!("the cluster is quarantined, because {}", quarantine.reason());
    if state.db.quarantine_cluster(&quarantine, fault.generation, &operation).await? {
        tracing::warn!(cluster = %id, %cell, reason = quarantine.reason(), "cluster was quarantined");
        state.changes.notify();
    }
    Ok(())
}

fn to_quarantine(state: &OperationsState, fault: &ClusterFault) -> Quarantine {
    let cause = match fault.cause() {
        Cause::Crash => QuarantineCause::Crash,
        Cause::Stall => QuarantineCause::Stall,
        Cause::OutOfMemory => QuarantineCause::OutOfMemory,
    };
    let printable = fault.activity.chars().filter(|character| !character.is_control());
    Quarantine { cause, activity: printable.take(MAX_ACTIVITY_CHARS).collect(), since: state.now() }
}

/// Places a new or recovering cluster that has no replicas. Returns the reason if it must wait.
async fn place(
    state: &Arc<OperationsState>,
    candidate: &Candidate,
    fleet: &mut ObservedCells,
) -> Result<Option<String>, DbError> {
    let cluster = &candidate.row.cluster;
    if candidate.is_over_limit() {
        return Ok(Some(WAITING_FOR_LIMIT.to_owned()));
    }
    if cluster.state != ClusterState::Creating && !candidate.row.recover_from_backup {
        return Ok(None);
    }

    let (cells, _) = reserve_cells(&observed_replicas(state, &candidate.placement_from_row(), fleet), fleet);
    // Cells that start on demand appear one after the other, so a new cluster waits for all of them.
    let desired = usize::from(cluster.replicas);
    let needed =
        if candidate.admitted && !candidate.row.recover_from_backup { desired } else { desired / 2 + 1 };
    if cells.len() < needed {
        return Ok(Some(
            if candidate.admitted { WAITING_FOR_CELL } else { "waiting for cells with room" }.to_owned(),
        ));
    }

    state.db.insert_first_replicas(cluster.id, &cells).await?;
    routing::publish_one(state, cluster.id).await?;
    drop(drive_soon(&state.lifecycle, cluster.id));
    if candidate.row.recover_from_backup {
        state.db.delete_unused_removed_cells().await?;
        changefeed::announce(state, Topic::Cells).await;
    }
    Ok(None)
}

/// Moves as many of a cluster's replicas as possible. Returns the reason if none can move.
async fn start_move(
    state: &Arc<OperationsState>,
    candidate: &Candidate,
    fleet: &mut ObservedCells,
) -> Result<Option<String>, DbError> {
    let id = candidate.row.cluster.id;
    let Some(placement) = state.db.placement(id).await?.filter(|placement| !placement.changing) else {
        return Ok(None);
    };
    match plan(&observed_replicas(state, &placement, fleet), fleet) {
        Ok(change) => {
            if !change.is_empty() && start_automatic_change(state, &placement, &change, fleet).await? {
                drop(drive_soon(&state.lifecycle, id));
                state.replication.wake.notify_one();
            }
            Ok(None)
        }
        Err(PlanError::NoDedicatedCell { .. }) => Ok(Some(WAITING_FOR_CELL.to_owned())),
        Err(error) => Ok(Some(format!("waiting, because {error}"))),
    }
}

async fn report_waiting(
    state: &OperationsState,
    row: &ClusterRow,
    shown: Option<&str>,
    message: String,
) -> Result<(), DbError> {
    if shown.is_some_and(|shown| shown != message) {
        return state.db.set_waiting_message(row.cluster.id, &message).await;
    }
    if shown.is_some() || row.cluster.operation.is_some() || row.cluster.state != ClusterState::Ready {
        return Ok(());
    }
    let mut operation = new_operation(state, row.organization_id, OperationKind::ClusterMove, &row.cluster);
    operation.operation.message = message;
    state.db.insert_waiting_operation(row, &operation).await?;
    state.changes.notify();
    Ok(())
}

/// Returns the transfers that give quarantined clusters a leader on a dedicated cell, while some of their replicas
/// wait for one. A leader on a shared cell runs no controllers.
pub(super) async fn leader_transfers(state: &OperationsState) -> Result<Vec<LeaderTransfer>, DbError> {
    let mut transfers = Vec::new();
    let is_dedicated = |cell: &CellId| state.observed.is_dedicated(*cell);
    for ClusterRow { cluster, .. } in state.db.isolation_candidates().await? {
        if cluster.quarantine.is_some()
            && cluster.cells.iter().any(is_dedicated)
            && let Some(from) =
                state.observed.leader(cluster.id, &cluster.cells).filter(|leader| !is_dedicated(leader))
            && let Some(placement) = state.db.placement(cluster.id).await?
            && !placement.changing
        {
            let mut targets = placement.replicas.members.into_iter().filter(is_dedicated);
            let to = targets.find(|cell| state.observed.outage(cluster.id, *cell).is_none());
            transfers.extend(to.map(|to| LeaderTransfer { cluster: cluster.id, from, to }));
        }
    }
    Ok(transfers)
}

/// Returns one host for each replica that waits for a free dedicated cell, most urgent first.
pub async fn waiting_hosts(state: &OperationsState) -> Result<Vec<String>, DbError> {
    let candidates = candidates(state).await?;
    let mut hosts = Vec::new();
    if candidates.iter().any(|candidate| candidate.admitted) {
        let mut fleet = observed_cells(state, &state.db.cells().await?);
        for candidate in &candidates {
            hosts.extend(candidate.waiting_hosts(state, &mut fleet).await?);
        }
    }
    Ok(hosts)
}

/// Counts the dedicated cells, and the clusters that are quarantined or wait for a cell.
pub(crate) async fn status(state: &OperationsState, cells: &[CellRow]) -> Result<IsolationStatus, DbError> {
    let quarantined_organizations =
        state.db.organizations_quarantined_by_deleted_clusters(MAX_LISTED.into()).await?;
    let mut fleet = observed_cells(state, cells);
    let dedicated = || fleet.values().filter(|cell| cell.dedicated && cell.state != CellState::Lost);
    let mut status = IsolationStatus {
        dedicated_cells: dedicated().count() as u64,
        free_dedicated_cells: dedicated().filter(|cell| cell.is_free_dedicated()).count() as u64,
        quarantined_organizations,
        ..IsolationStatus::default()
    };

    for candidate in candidates(state).await? {
        let has_no_cell = !candidate.waiting_hosts(state, &mut fleet).await?.is_empty();
        // A cluster over its organization's limit keeps serving, unless it is quarantined.
        let is_stopped = candidate.is_over_limit() && candidate.row.cluster.quarantine.is_some();
        status.waiting_clusters += u64::from(has_no_cell || is_stopped);

        let is_at_fault = matches!(candidate.reason, Some(IsolationReason::Fault(_)));
        let Cluster { id, organization, name, quarantine, effective_isolation, .. } = candidate.row.cluster;
        if let Some(quarantine) = quarantine.filter(|_| is_at_fault) {
            status.quarantined_clusters += 1;
            status.quarantined.push(QuarantinedCluster {
                id,
                organization,
                name,
                quarantine,
                effective_isolation,
            });
        }
    }

    status.quarantined.truncate(MAX_LISTED.into());
    Ok(status)
}
