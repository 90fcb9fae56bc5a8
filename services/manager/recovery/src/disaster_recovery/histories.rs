//! Keeps a cluster to one history: tells replaced replicas to stop, and passes on the operator's choice after a conflict.
//!
//! A cell that no manager reaches may still reach the backup store. So one of the cluster's present cells stores a signed
//! notice there.
//!
//! Not here: finding conflicts and reading the notices (`cell-backup`).

use std::collections::HashSet;
use std::time::Duration;

use base_ids::{CellId, ClusterId};
use fleet_model::Cluster;
use fleet_pki::{ReplacementSigner, ReplicaGeneration};
use fleet_rpc::{AcceptStateRequest, PublishReplacementRequest};
use futures::future::BoxFuture;
use futures::stream::{self, StreamExt};
use manager_core::problem::ApiError;
use manager_db::{CellRow, DbError, StaleReplica};
use manager_lifecycle::LifecycleState;

use super::recovery_client;

const ROUND_INTERVAL: Duration = Duration::from_secs(5);
/// Time that a recovery waits for its notices. It must not depend on a failing bucket.
const FIRST_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(3);
const MAX_CONCURRENT_NOTICES: usize = 16;

/// The cluster, the cell and the generation of each notice that this process has published.
type PublishedNotices = HashSet<(ClusterId, CellId, i64)>;

/// Never returns. Run it under a lease.
pub(super) async fn run(state: &LifecycleState) {
    let mut published = PublishedNotices::new();
    loop {
        tokio::time::sleep(ROUND_INTERVAL).await;
        if let Err(error) = run_round(state, &mut published).await {
            tracing::warn!(error = %base_error::chain(&error), "failed to list replaced replicas; will retry");
        }
    }
}

async fn run_round(state: &LifecycleState, published: &mut PublishedNotices) -> Result<(), DbError> {
    let key = |replica: &StaleReplica| (replica.cluster, replica.cell, replica.generation);
    let mut replaced = state.db.replaced_replicas().await?;
    *published = replaced.iter().map(key).filter(|notice| published.contains(notice)).collect();

    // A reachable cell is told to delete its replica.
    replaced.retain(|replica| !published.contains(&key(replica)) && !state.observed.can_write(replica.cell));
    if !replaced.is_empty() {
        published.extend(publish_all(state, &state.db.cells().await?, replaced).await.iter().map(key));
    }
    Ok(())
}

/// Publishes the notices of a cluster that has just been recovered. [`run`] makes up for a failure.
pub(super) async fn publish_now(state: &LifecycleState, cells: &[CellRow], id: ClusterId) {
    let replaced = state.db.stale_replicas(Some(id)).await.unwrap_or_default();
    let _ = tokio::time::timeout(FIRST_ATTEMPT_TIMEOUT, publish_all(state, cells, replaced)).await;
}

/// Returns the replicas whose notices are stored.
async fn publish_all(
    state: &LifecycleState,
    cells: &[CellRow],
    replaced: Vec<StaleReplica>,
) -> Vec<StaleReplica> {
    let attempts: Vec<_> = replaced.into_iter().map(|replica| publish(state, cells, replica)).collect();
    let outcomes: Vec<_> = stream::iter(attempts).buffer_unordered(MAX_CONCURRENT_NOTICES).collect().await;
    outcomes.into_iter().flatten().collect()
}

async fn publish(state: &LifecycleState, cells: &[CellRow], replaced: StaleReplica) -> Option<StaleReplica> {
    let settings = state.fleet_settings.settings();
    let StaleReplica { cluster, cell, generation } = replaced;
    let notice = ReplacementSigner::new(&state.config.fleet_key, &settings).sign(ReplicaGeneration {
        cluster,
        cell,
        generation,
    });
    let request = PublishReplacementRequest {
        cluster_id: cluster.to_string(),
        replaced_cell_id: cell.to_string(),
        notice: notice.into(),
    };

    for id in state.db.cluster_row(cluster).await.ok()??.cluster.cells {
        let Some(host) = cells.iter().find(|host| host.id == id) else { continue };
        match async { recovery_client(state, host)?.publish_replacement(request.clone()).await }.await {
            Ok(_) => return Some(replaced),
            Err(status) => {
                tracing::debug!(%cluster, error = status.message(), "failed to publish a replacement notice; will retry")
            }
        }
    }
    None
}

/// Tells each cell of a cluster that the replicas' present state counts, and not the backup's.
///
/// # Errors
/// `Unavailable` if a cell has not confirmed it. The others have acted, and the call can be repeated.
pub fn accept_state<'a>(
    state: &'a LifecycleState,
    cluster: &'a Cluster,
) -> BoxFuture<'a, Result<(), ApiError>> {
    let request = AcceptStateRequest { cluster_id: cluster.id.to_string(), has_left: false };
    Box::pin(tell_cells(state, cluster.cells.clone(), request))
}

/// Lets a cluster's cells, and the reachable ones that it has left, erase their set-aside copies with their replicas.
///
/// # Errors
/// As [`accept_state`].
pub fn dismiss_copy<'a>(
    state: &'a LifecycleState,
    cluster: &'a Cluster,
) -> BoxFuture<'a, Result<(), ApiError>> {
    Box::pin(async move {
        let stale = state.db.stale_replicas(Some(cluster.id)).await?;
        let mut targets = cluster.cells.clone();
        targets
            .extend(stale.iter().map(|replica| replica.cell).filter(|cell| state.observed.can_write(*cell)));

        let request = AcceptStateRequest { cluster_id: cluster.id.to_string(), has_left: true };
        tell_cells(state, targets, request).await
    })
}

async fn tell_cells(
    state: &LifecycleState,
    targets: Vec<CellId>,
    request: AcceptStateRequest,
) -> Result<(), ApiError> {
    let mut cells = state.db.cells().await?;
    cells.retain(|cell| targets.contains(&cell.id));

    let mut failures = Vec::new();
    for cell in &cells {
        if let Err(status) = async { recovery_client(state, cell)?.accept_state(request.clone()).await }.await
        {
            // Only the operator can call this, so the cell's message may be shown.
            failures.push(format!("cell {}: {}", cell.name, status.message()));
        }
    }
    if failures.is_empty() { Ok(()) } else { Err(ApiError::Unavailable(failures.join("; "))) }
}
