//! Reopens the clusters that are waiting for a key, and rewraps data keys.
//!
//! A cluster whose key is unavailable does not count as damaged. It is reported with the missing key and
//! reopens automatically when the key is available again. Open clusters hold their keys in memory and are not
//! affected.
//!
//! Not here: encryption and key rotation (`store-raft`).

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use base_ids::ClusterId;
use fleet_rpc::RewrapKeysResponse;
use futures::stream::{self, StreamExt};
use tonic::Status;

use crate::assignments::ClusterAssignment;
use crate::error::{ReplicaError, key_unavailable_status};
use crate::limits::MAX_CONCURRENT_OPENS;
use crate::state::CellState;

/// Interval between attempts to open clusters that are waiting for a key.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// Time after which a rewrap request returns its progress. The manager's timeout is ten seconds.
const REWRAP_TIME_BUDGET: Duration = Duration::from_secs(2);

/// Periodically reopens clusters whose key is available again. Never returns.
pub(crate) async fn retry_missing_keys(cell: Arc<CellState>) {
    loop {
        tokio::time::sleep(RETRY_INTERVAL).await;
        let waiting_clusters = cell.replicas.ids_where(|state| state.missing_key().is_some());
        stream::iter(waiting_clusters)
            .for_each_concurrent(MAX_CONCURRENT_OPENS, |id| reopen(&cell, id))
            .await;
    }
}

async fn reopen(cell: &CellState, id: ClusterId) {
    let cluster_lock = cell.cluster_lock(id);
    let _guard = cluster_lock.lock().await;
    if cell.replicas.state(id).missing_key().is_none() {
        return;
    }
    // If the cluster was never created, the manager repeats the request.
    let Some(assignment) =
        cell.replicas.assignment(id).filter(|one| !one.may_create || cell.host.has_replica(id))
    else {
        return;
    };
    if cell.open(ClusterAssignment { may_create: false, ..assignment }).await.is_ok() {
        tracing::info!(cluster = %id, "the cluster's key is available again");
    }
}

/// Rewraps one batch of data keys with the newest key-encryption key, in cluster ID order. It does not wake
/// hibernated clusters.
pub(crate) async fn rewrap(cell: &CellState, after: Option<ClusterId>) -> Result<RewrapKeysResponse, Status> {
    let key_provider = cell.key_provider.clone();
    let started = Instant::now();
    #[expect(clippy::disallowed_methods, reason = "the key belongs to the cell")]
    let refreshed =
        tokio::task::spawn_blocking(move || key_provider.refresh()).await.map_err(io::Error::other);
    refreshed.flatten().map_err(|error| key_unavailable_status(error.to_string()))?;

    let tenants: Vec<ClusterId> = cell.host.tenants().into_iter().filter(|id| Some(*id) > after).collect();
    let mut response = RewrapKeysResponse::default();
    if let Err(error) = cell.backups.refresh_keys().await {
        response.problems.push(format!("failed to refresh the backup key: {error}"));
    }

    for batch in tenants.chunks(MAX_CONCURRENT_OPENS) {
        let rewraps: Vec<_> = batch.iter().map(|id| cell.host.rewrap_key(*id)).collect();
        for (id, outcome) in batch.iter().zip(futures::future::join_all(rewraps).await) {
            match outcome {
                Ok(true) => response.rewrapped += 1,
                Ok(false) => response.current += 1,
                // The cluster was deleted in the meantime.
                Err(_) if !cell.host.has_replica(*id) => {}
                Err(error) => response.problems.push(ReplicaError::from(error).full_message()),
            }
        }

        response.problems.extend(cell.backups.rewrap(batch).await);

        if started.elapsed() > REWRAP_TIME_BUDGET {
            response.continue_after = batch.last().map(ToString::to_string);
            break;
        }
    }

    Ok(response)
}
