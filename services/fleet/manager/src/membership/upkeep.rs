//! What is looked after beside changes of members: leaders spread over cells, stale copies deleted, and groups that an
//! operator has forced anew taken into the rows.

use std::sync::Arc;
use std::time::Duration;

use base_ids::{CellId, TenantId};
use fleet_model::Cluster;
use fleet_model::membership::{CellState, Replicas, Transfer, balance};
use fleet_rpc::{
    DestroyArchiveRequest, ListRecoveredRequest, RemoveReplicaRequest, TransferLeadershipRequest,
};
use futures::stream::{self, StreamExt};

use super::change::client;
use crate::db::{CellRow, DbError, StaleReplica};
use crate::lifecycle::driver::DriveError;
use crate::{State, routing};

/// Long enough for the last round's transfers to have been observed.
const ROUND_INTERVAL: Duration = Duration::from_secs(3);
/// Calls at the same time. A new leader starts its controllers, so a cell is given a few at a time.
const CONCURRENCY: usize = 8;
/// After so long, what a round has planned is out of date.
const ROUND_PATIENCE: Duration = Duration::from_secs(20);

pub(crate) async fn run(state: Arc<State>) {
    loop {
        tokio::time::sleep(ROUND_INTERVAL).await;
        if let Ok(Err(error)) = tokio::time::timeout(ROUND_PATIENCE, round(&state)).await {
            tracing::warn!(error = &error as &dyn std::error::Error, "failed to run replica maintenance");
        }
    }
}

async fn round(state: &State) -> Result<(), DbError> {
    let cells = state.db.cells().await?;
    for cell in &cells {
        if state.observed.is_reachable(cell.id) {
            note_recoveries(state, &cells, cell.id).await?;
        }
    }
    tokio::try_join!(remove_stale(state, None), balance_leaders(state, &cells)).map(drop)
}

async fn balance_leaders(state: &State, cells: &[CellRow]) -> Result<(), DbError> {
    let placements = state.db.replicated_placements().await?.into_iter();
    let clusters: Vec<_> = placements
        .map(|one| (one.cluster, Replicas { leader: state.observed.leader(one.cluster), ..one.replicas }))
        .collect();
    let transfer = |Transfer { cluster, from, to }| async move {
        let Ok(mut leader) = client(state, cells, from) else { return };
        let request = TransferLeadershipRequest { cluster_id: cluster.to_string(), cell_id: to.to_string() };
        if let Err(status) = leader.transfer_leadership(request).await {
            tracing::debug!(tenant = %cluster, %status, "failed to transfer leadership");
        }
    };
    stream::iter(balance(&clusters, &super::fleet(state, cells)))
        .for_each_concurrent(CONCURRENCY, transfer)
        .await;
    Ok(())
}

/// Has the cells that answer delete their stale copies, of one cluster or of all.
pub(super) async fn remove_stale(state: &State, of: Option<TenantId>) -> Result<(), DbError> {
    let mut stale = state.db.stale_replicas(of).await?;
    stale.retain(|one| state.observed.is_reachable(one.cell));
    let cells = &state.db.cells().await?;
    let remove = |one: StaleReplica| async move {
        if let Err(error) = remove_one(state, cells, one).await {
            tracing::info!(tenant = %one.cluster, cell = %one.cell, %error, "failed to delete stale replica; will retry");
        }
    };
    stream::iter(stale).for_each_concurrent(CONCURRENCY, remove).await;
    Ok(())
}

async fn remove_one(state: &State, cells: &[CellRow], stale: StaleReplica) -> Result<(), DriveError> {
    let request =
        RemoveReplicaRequest { cluster_id: stale.cluster.to_string(), generation: stale.generation };
    client(state, cells, stale.cell)?.remove_replica(request).await.map_err(DriveError::Cell)?;
    // A copy that outlived its cluster's deletion may have begun a new archive when its cell returned.
    if state.db.cluster_row(stale.cluster).await?.is_none() {
        let cell = cells.iter().find(|cell| cell.id == stale.cell).ok_or(DriveError::NoCell)?;
        let request = DestroyArchiveRequest { cluster_id: stale.cluster.to_string() };
        state.cells.client(cell)?.destroy_archive(request).await.map_err(DriveError::Cell)?;
    }
    Ok(state.db.forget_stale(stale).await?)
}

/// The cells that an operator has called lost, and that do not answer.
pub(crate) fn lost(state: &State, cells: &[CellRow]) -> Vec<CellId> {
    let is_lost = |cell: &&CellRow| cell.state == CellState::Lost && !state.observed.is_reachable(cell.id);
    cells.iter().filter(is_lost).map(|cell| cell.id).collect()
}

/// Before a deletion's receipt: stale copies go too, and replicas on lost cells are written off, so that the receipt
/// does not call them deleted. True when the cluster's cells are fewer for that.
pub(crate) async fn before_removal(state: &State, cluster: &Cluster) -> Result<bool, DriveError> {
    let cells = state.db.cells().await?;
    let lost = lost(state, &cells);
    for stale in state.db.stale_replicas(Some(cluster.id)).await? {
        if !lost.contains(&stale.cell) {
            remove_one(state, &cells, stale).await?;
        }
    }
    let gone = cluster.cells.iter().find(|cell| lost.contains(cell));
    if let Some(cell) = gone {
        state.db.write_off(cluster.id, *cell).await?;
    }
    Ok(gone.is_some())
}

/// Makes `cell` the only one of each cluster whose group was forced anew there. Of two that were forced alike, the
/// first to say so wins; a copy that was stale already never does.
pub(crate) async fn note_recoveries(state: &State, cells: &[CellRow], cell: CellId) -> Result<(), DbError> {
    let Ok(mut client) = client(state, cells, cell) else { return Ok(()) };
    let Ok(answer) = client.list_recovered(ListRecoveredRequest {}).await else { return Ok(()) };
    for (cluster, epoch) in answer.into_inner().epochs {
        let Ok(cluster) = cluster.parse::<TenantId>() else { continue };
        let Some(seen) = state.db.placement(cluster).await? else { continue };
        let is_replica = seen.replicas.staying().contains(&cell) || seen.replicas.leaving.contains(&cell);
        if epoch > seen.epoch && is_replica && state.db.recovered(&seen, cell, epoch, state.now()).await? {
            tracing::warn!(tenant = %cluster, %cell, epoch, "cluster was recovered by force and continues from one replica");
            routing::publish_one(state, cluster).await?;
            state.memberships.nudge.notify_one();
        }
    }
    Ok(())
}
