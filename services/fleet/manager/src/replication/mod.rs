//! Reconciles the replica placement of running clusters.
//!
//! `fleet_model::replication` plans changes. A request, or [`run`] for draining and dead cells, records a plan
//! as rows of joining and leaving cells. [`change`] then reconciles the Raft group with those rows.
//! [`maintenance`] balances leaders, deletes stale replicas and records forced recoveries.
//!
//! Not here: rebuilding a replica on the cell that lost it, which the cell and the group do on their own.

mod change;
pub(crate) mod maintenance;

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use base_ids::{CellId, ClusterId};
use fleet_model::OperationKind;
use fleet_model::replication::{
    CellState, ClusterReplicas, MembershipChange, ObservedCell, ObservedCells, PlanError, plan,
};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::ManagerState;
use crate::db::{CellRow, DbError, ReplicaPlacement};
use crate::lifecycle::operations::new_operation;
use crate::observe::ReplicaOutage;

/// Interval between rounds when nothing wakes the loop, and the minimum interval.
const ROUND_INTERVAL: Duration = Duration::from_secs(2);
const MIN_ROUND_INTERVAL: Duration = Duration::from_millis(200);
/// A cell that is unreachable from this manager for this long has its replicas replaced. It is longer than a
/// reboot.
const DEAD_AFTER: Duration = Duration::from_secs(600);
/// No automatic change starts while this many are running, because each copies a whole cluster to another
/// cell.
const MAX_CONCURRENT_CHANGES: usize = 16;
/// A change that runs longer is stuck or very large, and stops counting against the limit
/// (`docs/architecture.md`).
const SLOW_CHANGE_THRESHOLD: Duration = Duration::from_secs(30);
/// Maximum number of clusters that [`stuck_clusters`] lists: about one screen, at one query each.
const MAX_STUCK_LISTED: usize = 20;

/// This manager's state between rounds. Concurrent work by another manager on the same cluster is harmless.
#[derive(Debug, Default)]
pub(crate) struct ReplicationState {
    pub(crate) wake: Notify,
    /// The changes that have a running task, with their start times.
    running: Mutex<HashMap<ClusterId, Instant>>,
    /// The monotonic time at which each cell became unreachable.
    unreachable_since: Mutex<HashMap<CellId, Duration>>,
}

pub(crate) async fn run(state: Arc<ManagerState>) {
    loop {
        if let Err(error) = run_round(&state).await {
            tracing::warn!(error = %base_error::chain(&error), "failed to check for replicas to move");
        }
        tokio::time::sleep(MIN_ROUND_INTERVAL).await;
        let _ = tokio::time::timeout(ROUND_INTERVAL, state.replication.wake.notified()).await;
    }
}

async fn run_round(state: &Arc<ManagerState>) -> Result<(), DbError> {
    let mut fleet = observed_cells(state, &state.db.cells().await?);
    let mut placements = state.db.unsettled_placements().await?;
    for (id, cell) in &fleet {
        if cell.evacuating && cell.replicas > 0 {
            placements.extend(state.db.placements_on(*id).await?);
        }
    }
    let mut visited = HashSet::new();
    placements.retain(|placement| visited.insert(placement.cluster));
    for placement in placements {
        if placement.changing || start_change_if_needed(state, &placement, &mut fleet).await? {
            spawn_change(state, placement.cluster);
        }
    }
    Ok(())
}

/// Starts the change that a cluster needs, if there is one and it is possible now.
async fn start_change_if_needed(
    state: &ManagerState,
    placement: &ReplicaPlacement,
    fleet: &mut ObservedCells,
) -> Result<bool, DbError> {
    let active_changes = state
        .replication
        .running
        .lock()
        .values()
        .filter(|since| since.elapsed() < SLOW_CHANGE_THRESHOLD)
        .count();
    let change = plan(&observed_replicas(state, placement, fleet), fleet).unwrap_or_default();
    if active_changes >= MAX_CONCURRENT_CHANGES || change == MembershipChange::default() {
        return Ok(false);
    }
    let Some(row) = state.db.cluster_row(placement.cluster).await? else { return Ok(false) };
    let operation = new_operation(state, row.organization_id, OperationKind::ClusterMove, &row.cluster);
    for cell in &change.join {
        fleet.entry(*cell).and_modify(|cell| cell.replicas += 1);
    }
    state.db.change_replicas(placement, &change, Some(&operation)).await
}

/// Spawns the task for a cluster's change, unless it is already running.
pub(crate) fn spawn_change(state: &Arc<ManagerState>, cluster: ClusterId) {
    let mut running = state.replication.running.lock();
    if running.contains_key(&cluster) {
        return;
    }
    running.insert(cluster, Instant::now());
    let shared = state.clone();
    state.tasks.spawn(async move {
        change::run(&shared, cluster).await;
        shared.replication.running.lock().remove(&cluster);
        shared.replication.wake.notify_one();
    });
}

/// Lists the first clusters that cannot leave `cell` because they have no quorum, each with the reason.
pub(crate) async fn stuck_clusters(state: &ManagerState, cell: CellId) -> Result<Vec<String>, DbError> {
    let fleet = observed_cells(state, &state.db.cells().await?);
    let mut placements = state.db.placements_on(cell).await?;
    placements.retain(|candidate| {
        plan(&observed_replicas(state, candidate, &fleet), &fleet) == Err(PlanError::NoQuorum)
    });
    placements.sort_by_key(|candidate| candidate.cluster);
    placements.truncate(MAX_STUCK_LISTED);
    let mut stuck = Vec::new();
    for placement in placements {
        let Some(cluster) = state.db.cluster_row(placement.cluster).await?.map(|row| row.cluster) else {
            continue;
        };
        if let Some(reason) = state.observed.unavailable_reason(&cluster) {
            stuck.push(format!("{} of {} ({}): {reason}", cluster.name, cluster.organization, cluster.id));
        }
    }
    Ok(stuck)
}

/// Builds the planner's view of the cells.
pub(crate) fn observed_cells(state: &ManagerState, cells: &[CellRow]) -> ObservedCells {
    let (mut unreachable_since, now) = (state.replication.unreachable_since.lock(), state.clock.monotonic());
    let to_planner_cell = |row: &CellRow| {
        let reachable = state.observed.is_reachable(row.id);
        if reachable {
            unreachable_since.remove(&row.id);
        }
        let dead =
            !reachable && now.saturating_sub(*unreachable_since.entry(row.id).or_insert(now)) > DEAD_AFTER;
        let evacuating = dead || row.state != CellState::Active;
        (
            row.id,
            ObservedCell {
                reachable,
                evacuating,
                replicas: row.clusters,
                capacity: state.observed.capacity(row),
            },
        )
    };
    cells.iter().map(to_planner_cell).collect()
}

/// Builds the planner's view of a cluster from its rows and the cells' reports.
pub(crate) fn observed_replicas(
    state: &ManagerState,
    placement: &ReplicaPlacement,
    fleet: &ObservedCells,
) -> ClusterReplicas {
    let mut replicas = placement.replicas.clone();
    replicas.leader = state.observed.leader(placement.cluster);
    let is_unreadable = |cell: &CellId| {
        matches!(
            state.observed.outage(placement.cluster, *cell),
            Some(ReplicaOutage::Damaged | ReplicaOutage::NoKey)
        )
    };
    replicas.unreadable = replicas.members.iter().copied().filter(is_unreadable).collect();
    if !placement.provider.is_empty() {
        let lacks_provider =
            |cell: &&CellId| state.providers.check(**cell, Some(&placement.provider), None).is_err();
        replicas.excluded.extend(fleet.keys().filter(lacks_provider));
    }
    replicas
}
