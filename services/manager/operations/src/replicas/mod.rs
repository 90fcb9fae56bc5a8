//! Reconciles the replica placement of running clusters.
//!
//! `fleet_model::replication` plans changes. A request, or [`reconcile`] for missing replicas and for draining
//! and dead cells, records a plan as rows of joining and leaving cells. [`rebalance`] adds optional moves.
//! `change` then reconciles the Raft group with those rows. `leaders` balances leaders, [`creation`] fails
//! creations whose cell has died, and `maintenance` deletes stale replicas and records forced recoveries.
//! [`isolation`] records quarantines and starts the moves to dedicated cells.
//! One manager at a time runs all of them.
//!
//! Not here: rebuilding a replica on the cell that lost it, which the cell and the group do on their own.

mod change;
pub mod creation;
pub mod isolation;
mod leaders;
pub mod rebalance;
pub mod reconcile;
pub mod zones;

use std::sync::Arc;

use base_ids::CellId;
use fleet_model::OperationKind;
use fleet_model::placement::ObservedCells;
use fleet_model::replication::{MembershipChange, plan};
use manager_db::{DbError, ReplicaPlacement};
use manager_lifecycle::operations::new_operation;
use manager_lifecycle::replication::{maintenance, observed_cells, observed_replicas, record_placed};

use crate::OperationsState;

/// Maximum number of blocked clusters that a response lists: about one screen, at one query each.
const MAX_BLOCKED_LISTED: usize = 20;

/// Runs the loops of this module. Never returns. Run it under the lease.
pub(crate) async fn run(state: Arc<OperationsState>) {
    // Without the lease, this manager did not watch the cells continuously.
    state.replication.unreachable_since.lock().clear();
    tokio::join!(
        reconcile::run(&state),
        isolation::run(&state),
        leaders::run(&state),
        creation::run(&state),
        maintenance::remove_stale_periodically(&state),
        maintenance::watch_for_recoveries(&state),
    );
}

/// Records a change that the manager started by itself, with an operation that shows it to the tenant. Returns
/// false if the cluster has changed since `placement` was read.
async fn start_automatic_change(
    state: &OperationsState,
    placement: &ReplicaPlacement,
    change: &MembershipChange,
    fleet: &mut ObservedCells,
) -> Result<bool, DbError> {
    let Some(row) = state.db.cluster_row(placement.cluster).await? else { return Ok(false) };
    let operation = new_operation(state, row.organization_id, OperationKind::ClusterMove, &row.cluster);
    // A cluster that has waited for a dedicated cell already has an operation.
    let operation = row.cluster.operation.is_none().then_some(&operation);
    if !state.db.change_replicas(placement, change, operation).await? {
        return Ok(false);
    }
    record_placed(state, &change.join);
    for cell in &change.join {
        fleet.entry(*cell).and_modify(|cell| cell.replicas += 1);
    }
    Ok(true)
}

/// Lists the first clusters that cannot leave `cell` now, each with the reason.
pub async fn stuck_clusters(state: &OperationsState, cell: CellId) -> Result<Vec<String>, DbError> {
    let fleet = observed_cells(state, &state.db.cells().await?);
    let mut placements = state.db.placements_on(cell).await?;
    placements.sort_by_key(|placement| placement.cluster);
    let mut stuck = Vec::new();
    for placement in &placements {
        let reason = if placement.changing {
            let mut targets = placement.replicas.joining.iter().filter_map(|cell| fleet.get(cell));
            targets.find(|target| !target.reachable).map(|target| {
                let fault = if target.disk_stalled { "has a stalled disk" } else { "is unreachable" };
                format!("its new cell {} {fault}", target.name)
            })
        } else {
            plan(&observed_replicas(state, placement, &fleet), &fleet).err().map(|error| error.to_string())
        };
        if let Some(reason) = reason {
            stuck.extend(describe_blocked(state, placement, &reason).await?);
        }
        if stuck.len() == MAX_BLOCKED_LISTED {
            break;
        }
    }
    Ok(stuck)
}

/// Names a cluster and the reason why it cannot change. Returns `None` if it no longer exists.
async fn describe_blocked(
    state: &OperationsState,
    placement: &ReplicaPlacement,
    reason: &str,
) -> Result<Option<String>, DbError> {
    Ok(state.db.cluster_row(placement.cluster).await?.map(|row| {
        let cluster = row.cluster;
        let outage = state.observed.unavailable_reason(&cluster);
        let reason = outage.unwrap_or(reason);
        format!("{} of {} ({}): {reason}", cluster.name, cluster.organization, cluster.id)
    }))
}
