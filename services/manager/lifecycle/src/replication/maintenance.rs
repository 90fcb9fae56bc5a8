//! Deletes stale replicas, and records groups that the operator has recovered by force.

use std::collections::HashSet;
use std::time::Duration;

use base_brake::BrakeSource;
use base_ids::{CellId, ClusterId};
use fleet_model::replication::CellState;
use fleet_model::{Cluster, ClusterState};
use fleet_rpc::{DestroyBackupRequest, ListRecoveredRequest, RemoveClusterRequest, RemoveReplicaRequest};
use futures::future::BoxFuture;
use futures::stream::{self, StreamExt};
use manager_db::{CellRow, DbError, StaleReplica};
use tokio::sync::broadcast::error::RecvError;

use super::membership_client;
use crate::driver::DriveError;
use crate::observe::CellEvent;
use crate::{LifecycleState, backup, routing};

/// Time in which peers and other managers report that a cell has stopped: 1.5 s of silence, and two rounds of reports.
const STOP_CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(5);
const STOP_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Interval between attempts to delete stale replicas, and to ask a cell for its recoveries.
const ROUND_INTERVAL: Duration = Duration::from_secs(3);
/// Maximum number of concurrent calls. Deleting a replica syncs the cell's disk.
const CONCURRENCY: usize = 8;
/// Time after which a round starts over without the cells that have become unreachable.
const ROUND_TIMEOUT: Duration = Duration::from_secs(20);
/// Interval at which all cells are asked for their recoveries again while a cell is lost.
const RECOVERY_RECHECK_INTERVAL: Duration = Duration::from_secs(15);
/// Attempts to record a recovery while other changes of the cluster get ahead of it.
const MAX_RECORD_ATTEMPTS: usize = 5;

/// Never returns.
pub async fn remove_stale_periodically(state: &LifecycleState) {
    loop {
        tokio::time::sleep(ROUND_INTERVAL).await;
        if let Ok(Err(error)) = tokio::time::timeout(ROUND_TIMEOUT, remove_stale(state, None)).await {
            tracing::warn!(error = %base_error::chain(&error), "failed to list stale replicas");
        }
    }
}

/// Asks each cell for its forced recoveries once per connection, which finds those of a stopped cell. A manager records
/// the recoveries that it orders, but may crash before that, so the question is repeated while a cell is lost. Never
/// returns.
pub fn watch_for_recoveries(state: &LifecycleState) -> BoxFuture<'_, ()> {
    Box::pin(async move {
        let mut events = state.observed.subscribe();
        let mut asked = HashSet::new();
        let mut recheck_at = tokio::time::Instant::now();
        loop {
            let known = state.replication.cells.lock().clone();
            let has_lost_replicas =
                known.iter().any(|cell| cell.state == CellState::Lost && cell.clusters > 0);
            if has_lost_replicas && recheck_at <= tokio::time::Instant::now() {
                asked.clear();
                recheck_at = tokio::time::Instant::now() + RECOVERY_RECHECK_INTERVAL;
            }

            let mut due: Vec<CellId> = known.iter().map(|cell| cell.id).collect();
            due.retain(|cell| !asked.contains(cell) && state.observed.is_reachable(*cell));
            if !due.is_empty()
                && let Ok(cells) = &state.db.cells().await
            {
                let ask = |cell: CellId| async move {
                    let responded = record_recoveries(state, cells, cell).await.inspect_err(|error| {
                        tracing::warn!(%cell, error = %base_error::chain(error), "failed to record recoveries; will retry");
                    });
                    responded.unwrap_or(false).then_some(cell)
                };
                asked.extend(futures::future::join_all(due.into_iter().map(ask)).await.into_iter().flatten());
            }
            match tokio::time::timeout(ROUND_INTERVAL, events.recv()).await {
                Ok(Ok(CellEvent::Connected(cell))) => drop(asked.remove(&cell)),
                Ok(Err(RecvError::Lagged(_))) => asked.clear(),
                Ok(Err(RecvError::Closed)) => return,
                Ok(Ok(_)) | Err(_) => {}
            }
        }
    })
}

/// Deletes stale replicas on reachable cells, for one cluster or for all.
pub fn remove_stale(
    state: &LifecycleState,
    only_cluster: Option<ClusterId>,
) -> BoxFuture<'_, Result<(), DbError>> {
    Box::pin(async move {
        let mut stale = state.db.stale_replicas(only_cluster).await?;
        stale.retain(|replica| state.observed.can_write(replica.cell));
        if stale.is_empty() {
            return Ok(());
        }
        let cells = &state.db.cells().await?;
        let remove = |replica: StaleReplica| async move {
            if let Err(error) = remove_stale_replica(state, cells, replica).await {
                tracing::info!(
                    cluster = %replica.cluster,
                    cell = %replica.cell,
                    error = %base_error::chain(&error),
                    "failed to delete stale replica; will retry"
                );
            }
        };
        stream::iter(stale).for_each_concurrent(CONCURRENCY, remove).await;
        Ok(())
    })
}

async fn remove_stale_replica(
    state: &LifecycleState,
    cells: &[CellRow],
    stale: StaleReplica,
) -> Result<(), DriveError> {
    // The replica of a purged cluster, and one that was declared lost, may have data that no other has.
    let row = state.db.cluster_row(stale.cluster).await?;
    let is_lost = cells.iter().any(|cell| cell.id == stale.cell && cell.state == CellState::Lost);
    let is_purged = row.as_ref().is_none_or(|row| row.cluster.state == ClusterState::Deleting);
    if (is_lost || is_purged) && state.deletion_permit().is_none() {
        return Ok(());
    }

    // Until a rebuild from the backup has succeeded, this replica may be the only copy. The exception is a cell that
    // is back in service while the cluster has no place, because the rebuild may need that cell.
    if let Some(row) = &row
        && row.recover_from_backup
        && !is_purged
        && (is_lost || !row.cluster.cells.is_empty())
    {
        return Ok(());
    }

    let mut cell = cells.iter().find(|cell| cell.id == stale.cell).ok_or(DriveError::NoCell)?;
    let cluster_id = stale.cluster.to_string();
    if row.is_some() {
        let request = RemoveReplicaRequest { cluster_id, generation: stale.generation };
        membership_client(state, cells, cell.id)?.remove_replica(request).await.map_err(DriveError::Cell)?;
    } else {
        // This also erases set-aside copies, which no command can dismiss after the purge.
        let request = RemoveClusterRequest { cluster_id };
        state.cells.client(cell)?.remove_cluster(request).await.map_err(DriveError::Cell)?;
    }
    state.observed.await_restart(cell).await;

    // A replica that outlived its cluster's deletion may have started a new backup when its cell returned.
    if state.db.cluster_row(stale.cluster).await?.is_none() {
        if cell.dedicated {
            cell = backup::any_shared_cell(state, cells, &cell.shard, &[]).ok_or(DriveError::NoCell)?;
        }
        let request = DestroyBackupRequest { cluster_id: stale.cluster.to_string() };
        state.cells.client(cell)?.destroy_backup(request).await.map_err(DriveError::Cell)?;
    }

    state.db.delete_stale_replica(stale).await?;
    state.replication.wake_isolation.notify_one();
    Ok(())
}

/// Returns the cells that the operator has marked as lost, and that are unreachable or have a stalled disk.
pub fn lost_cells(state: &LifecycleState, cells: &[CellRow]) -> Vec<CellId> {
    let is_lost = |cell: &&CellRow| cell.state == CellState::Lost && !state.observed.can_write(cell.id);
    cells.iter().filter(is_lost).map(|cell| cell.id).collect()
}

/// Returns the cells that the operator has marked as lost, and that no manager or peer reaches. Only their replicas
/// may be left behind by a recovery: those of a running cell could go on as a group of their own.
pub async fn stopped_lost_cells(state: &LifecycleState, cells: &[CellRow]) -> Vec<CellId> {
    let mut lost = lost_cells(state, cells);
    lost.retain(|cell| !state.observed.is_reachable(*cell));

    // The others report a cell that has just stopped later than this manager notices it.
    let confirmed = async {
        while !lost.iter().all(|cell| state.observed.is_down(*cell)) {
            tokio::time::sleep(STOP_POLL_INTERVAL).await;
        }
    };
    let _ = tokio::time::timeout(STOP_CONFIRMATION_TIMEOUT, confirmed).await;
    lost.retain(|cell| state.observed.is_down(*cell));
    lost
}

/// Prepares a deletion's receipt: deletes stale replicas, and marks replicas on lost cells as stale so that
/// the receipt does not list them as deleted. Returns true if that removed a cell from the cluster.
pub async fn before_removal(state: &LifecycleState, cluster: &Cluster) -> Result<bool, DriveError> {
    let cells = state.db.cells().await?;
    let lost = lost_cells(state, &cells);
    for stale in state.db.stale_replicas(Some(cluster.id)).await? {
        let is_removed = cells.iter().all(|cell| cell.id != stale.cell);
        if !is_removed && !lost.contains(&stale.cell) {
            remove_stale_replica(state, &cells, stale).await?;
        }
    }
    let lost_cell = cluster.cells.iter().find(|cell| lost.contains(cell));
    if let Some(cell) = lost_cell {
        state.db.mark_replica_stale(cluster.id, *cell).await?;
    }
    Ok(lost_cell.is_some())
}

/// Makes `cell` the only replica of each cluster that was recovered by force there. If two cells were
/// recovered at the same epoch, the first to report wins. A replica that was already stale never wins.
/// Returns false if the cell must be asked again.
pub fn record_recoveries<'a>(
    state: &'a LifecycleState,
    cells: &'a [CellRow],
    cell: CellId,
) -> BoxFuture<'a, Result<bool, DbError>> {
    Box::pin(async move {
        let Ok(mut client) = membership_client(state, cells, cell) else { return Ok(false) };
        let response = match client.list_recovered(ListRecoveredRequest {}).await {
            Ok(response) => response,
            Err(status) => return Ok(status.code() == tonic::Code::Unimplemented),
        };
        let epochs = response.into_inner().epochs;
        if epochs.is_empty() {
            return Ok(true);
        }

        // A hostile cell can name any number of clusters, which must not cost a query each.
        let mut is_complete = true;
        for cluster in state.db.clusters_on_cell(cell).await? {
            let Some(epoch) = epochs.get(&cluster.to_string()) else { continue };
            // The manager that has ordered the recovery also knows which replicas rejoin.
            if state.db.has_resource_lock(&recovery_lock(cluster), state.now()).await? {
                is_complete = false;
            } else {
                record_recovery(state, cluster, cell, Vec::new(), *epoch).await?;
            }
        }
        Ok(is_complete)
    })
}

/// Returns the name of the lock that a manager holds while it orders and records a recovery.
pub fn recovery_lock(cluster: ClusterId) -> String {
    format!("quorum-recovery/{cluster}")
}

/// Like [`record_recoveries`], for one cluster. Returns true if the cluster now continues from `cell` in `epoch`.
/// The replicas on `rejoining` are rebuilt in place, and the others become stale.
pub fn record_recovery(
    state: &LifecycleState,
    cluster: ClusterId,
    cell: CellId,
    rejoining: Vec<CellId>,
    epoch: u32,
) -> BoxFuture<'_, Result<bool, DbError>> {
    Box::pin(async move {
        for _ in 0..MAX_RECORD_ATTEMPTS {
            let Some(placement) = state.db.placement(cluster).await? else { break };
            let is_replica =
                placement.replicas.staying().contains(&cell) || placement.replicas.leaving.contains(&cell);
            if !is_replica || epoch <= placement.epoch {
                return Ok(is_replica && epoch == placement.epoch);
            }

            if state.db.record_recovery(&placement, cell, &rejoining, epoch, state.now()).await? {
                tracing::warn!(%cluster, %cell, epoch, "cluster was recovered by force and continues from one replica");
                routing::publish_one(state, cluster).await?;
                state.replication.wake.notify_one();
                return Ok(true);
            }
        }
        Ok(false)
    })
}
