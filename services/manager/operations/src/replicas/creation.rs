//! Fails creations that cannot finish because a cell died after it was chosen.
//!
//! A creation does not start over on other cells, because the dead cell may hold a Raft group with the same ID
//! and different keys.
//!
//! Not here: a creation of which a majority serves. The driver completes it without the dead cell.

use std::sync::Arc;
use std::time::Duration;

use base_ids::{CellId, ClusterId};
use fleet_model::OperationKind;
use fleet_rpc::GetMembershipRequest;
use futures::future::join_all;
use futures::stream::{self, StreamExt};
use manager_db::{CellRow, DbError};
use manager_lifecycle::driver::drive_soon;
use manager_lifecycle::operations::new_operation;
use manager_lifecycle::replication::{membership_client, unreachable_for};

use crate::OperationsState;

const ROUND_INTERVAL: Duration = Duration::from_secs(3);
/// Time for which a cell must have been unreachable before a creation fails: about a reboot.
const FAIL_AFTER: Duration = Duration::from_secs(120);
/// Only younger clusters fail. An older row may come from a database dump, and its cluster may be in use.
const MAX_AGE_TO_FAIL: Duration = Duration::from_secs(600);
/// A cell reports from memory whether it serves a cluster.
const QUERY_TIMEOUT: Duration = Duration::from_secs(2);
const CONCURRENCY: usize = 8;

/// Never returns.
pub(super) async fn run(state: &Arc<OperationsState>) {
    loop {
        tokio::time::sleep(ROUND_INTERVAL).await;
        if let Err(error) = run_round(state).await {
            tracing::warn!(error = %base_error::chain(&error), "failed to check for stalled creations");
        }
    }
}

pub async fn run_round(state: &Arc<OperationsState>) -> Result<(), DbError> {
    let clusters = state.db.creating_clusters().await?;
    let checks = stream::iter(clusters).map(|cluster| check(state, cluster)).buffer_unordered(CONCURRENCY);
    checks.collect::<Vec<_>>().await.into_iter().collect()
}

async fn check(state: &Arc<OperationsState>, id: ClusterId) -> Result<(), DbError> {
    let Some(row) = state.db.cluster_row(id).await? else { return Ok(()) };
    let cluster = &row.cluster;
    let is_dead = |cell: &CellId| unreachable_for(state, *cell).is_some_and(|outage| outage >= FAIL_AFTER);
    let (dead, others): (Vec<CellId>, Vec<CellId>) = cluster.cells.iter().partition(|cell| is_dead(cell));
    let age = state.now().duration_since(cluster.created_at).unsigned_abs();
    // A fork that was adopted from a cell may have been filled, and may be in use.
    let is_adopted = row.assigned_generation > 0;
    if dead.is_empty() || age >= MAX_AGE_TO_FAIL || row.recover_from_backup || is_adopted {
        return Ok(());
    }
    let cells = state.db.cells().await?;
    let serving = join_all(others.iter().map(|cell| serves(state, &cells, *cell, id))).await;
    // A fork may still be filling.
    if others.len() > dead.len() && serving.contains(&true) {
        return Ok(());
    }
    let deletion = new_operation(state, row.organization_id, OperationKind::ClusterDelete, cluster);
    let reason = "the cluster's cell failed during the creation; create the cluster again";
    state.db.fail_creation(&deletion, reason, state.now()).await?;
    drop(drive_soon(&state.lifecycle, id));
    Ok(())
}

async fn serves(state: &OperationsState, cells: &[CellRow], cell: CellId, cluster: ClusterId) -> bool {
    let Ok(mut client) = membership_client(state, cells, cell) else { return false };
    let request = GetMembershipRequest { cluster_id: cluster.to_string() };
    matches!(tokio::time::timeout(QUERY_TIMEOUT, client.get_membership(request)).await, Ok(Ok(_)))
}
