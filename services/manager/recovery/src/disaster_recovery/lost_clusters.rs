//! Restores clusters whose replicas are all lost or damaged: on new cells, or in place on the cells that remain. The
//! driver assigns them with `recover_from_backup`.
//!
//! Not here: reading the backup (`cell-backup`), and placing clusters on dedicated cells (`replicas::isolation`).

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use base_ids::{CellId, ClusterId};
use fleet_model::shard::ShardName;
use fleet_rpc::{SetAsideReplicaRequest, VerifyRestorePointRequest};
use futures::future::BoxFuture;
use manager_core::changefeed::{self, Topic};
use manager_core::problem::{ApiError, concurrent_modification};
use manager_db::{CellRow, ClusterRow, DbError};
use manager_lifecycle::backup::StandIn;
use manager_lifecycle::replication::maintenance;
use manager_lifecycle::{LifecycleState, backup, placement, routing};
use tonic::Code;

use super::recovery_client;

/// Interval between rounds. It is also the time for which no cell must have joined, so that the first of several
/// new cells does not receive all clusters.
const ROUND_INTERVAL: Duration = Duration::from_secs(3);

/// Never returns. Run it under a lease.
pub(super) async fn run(state: &LifecycleState) {
    let mut cell_count = 0;
    loop {
        tokio::time::sleep(ROUND_INTERVAL).await;
        if let Err(error) = run_round(state, &mut cell_count).await {
            tracing::warn!(error = %base_error::chain(&error), "failed to place recovering clusters; will retry");
        }
    }
}

async fn run_round(state: &LifecycleState, cell_count: &mut usize) -> Result<(), DbError> {
    let unplaced = state.db.unplaced_clusters().await?;
    if unplaced.is_empty() {
        return Ok(());
    }
    let previous_count = std::mem::replace(cell_count, state.db.cells().await?.len());
    if previous_count == *cell_count { place(state, unplaced).await } else { Ok(()) }
}

/// Places each cluster for which its shard has enough cells.
pub(crate) async fn place(
    state: &LifecycleState,
    unplaced: Vec<(ClusterId, ShardName, u8)>,
) -> Result<(), DbError> {
    let mut impossible_sizes = HashSet::new();
    let mut has_placed = false;
    for (id, shard, replicas) in unplaced {
        if impossible_sizes.contains(&(shard.clone(), replicas)) {
            continue;
        }
        let Ok(cells) = placement::place_cluster(state, &shard, replicas).await else {
            impossible_sizes.insert((shard.clone(), replicas));
            continue;
        };
        state.db.insert_first_replicas(id, &cells).await?;
        routing::publish_one(state, id).await?;
        state.wake_driver.notify_one();
        has_placed = true;
    }
    if has_placed {
        state.db.delete_unused_removed_cells().await?;
        changefeed::announce(state, Topic::Cells).await;
    }
    Ok(())
}

/// Starts restoring one cluster from its backup, with the same identity. It stays on those of its cells that are not
/// lost, which keep their damaged files.
///
/// # Errors
/// `Conflict` unless each replica is damaged or on a cell that the operator has marked as lost. Fails if the backup
/// cannot be read. Nothing is changed in these cases, and after any other error the call can be repeated.
pub fn recover_cluster(state: &Arc<LifecycleState>, id: ClusterId) -> BoxFuture<'_, Result<(), ApiError>> {
    Box::pin(async move {
        let row = state.db.cluster_row(id).await?.ok_or(ApiError::NotFound("cluster"))?;
        let mut remaining = state.db.cells().await?;
        let lost = maintenance::stopped_lost_cells(state, &remaining).await;
        remaining.retain(|cell| row.cluster.cells.contains(&cell.id) && !lost.contains(&cell.id));
        for cell in &remaining {
            set_aside(state, &row, cell, true).await?;
        }

        // The old replicas are deleted if their cells return, so they must not be the only copies.
        backup::call_any_cell(state, &row.cluster, StandIn::IfUnavailable, |mut cell| async move {
            cell.verify_restore_point(VerifyRestorePointRequest {
                cluster_id: id.to_string(),
                for_recovery: true,
                ..Default::default()
            })
            .await
        })
        .await?;

        // This precedes the change of the rows, so that no old replica can open again and meet the new group.
        for cell in &remaining {
            set_aside(state, &row, cell, false).await?;
        }

        // A cell in another shard cannot read the backup.
        remaining.retain(|cell| cell.shard == row.shard);
        let kept_cells: Vec<CellId> = remaining.iter().map(|cell| cell.id).collect();
        if !state.db.start_cluster_recovery(id, row.generation, &kept_cells, state.now()).await? {
            return Err(concurrent_modification());
        }
        state.changes.notify();

        if row.isolated || !kept_cells.is_empty() {
            return Ok(());
        }
        Ok(place(state, vec![(id, row.replica_shard().clone(), row.cluster.replicas)]).await?)
    })
}

/// Asks a cell to set its damaged replica aside, or with `dry_run` only to confirm the damage.
async fn set_aside(
    state: &LifecycleState,
    row: &ClusterRow,
    cell: &CellRow,
    dry_run: bool,
) -> Result<(), ApiError> {
    let request = SetAsideReplicaRequest {
        cluster_id: row.cluster.id.to_string(),
        generation: row.generation,
        dry_run,
    };
    let response = async { recovery_client(state, cell)?.set_aside_replica(request).await }.await;

    // Only the operator can call this, so the cell's message may be shown.
    response.map(drop).map_err(|status| match status.code() {
        Code::FailedPrecondition => ApiError::Conflict(format!(
            "only a cluster whose replicas are all damaged or lost can be rebuilt; cell {}: {}",
            cell.name,
            status.message()
        )),
        _ => ApiError::Unavailable(format!("cell {}: {}; try again", cell.name, status.message())),
    })
}
