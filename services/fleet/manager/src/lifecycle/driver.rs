//! Reconciles the cells with the clusters' rows in the database.
//!
//! The loop is level-triggered: for every cluster that is not in its desired state, it takes the step that
//! [`plan::next`] returns. Request handlers call the same [`drive`] for their cluster immediately, which
//! makes creation fast. After a crash of a manager or a cell, the loop finishes the remaining steps.
//!
//! Every step is idempotent. For deletion this depends on the order: the drained resources are recorded
//! before the store that lists them is deleted, and the receipt is written in the transaction that deletes
//! the cluster's row.

use std::sync::Arc;
use std::time::Duration;

use base_clock::Timestamp;
use base_ids::{CellId, ClusterId};
use fleet_model::{ClusterState, OperationKind, ReceiptResource};
use fleet_rpc::{Assignment, DrainClusterRequest, DrainClusterResponse, Revocation};
use futures::stream::{self, StreamExt};
use tonic::Code;

use super::backup;
use super::operations::new_operation;
use super::plan::{self, ClusterStep};
use super::receipts;
use crate::db::{ClusterRow, DbError, OperationProgress, RevocationRow};
use crate::observe::{self, ReplicaOutage};
use crate::replication::maintenance;
use crate::{ManagerState, cell_calls, routing};

/// Interval between rounds when no operation is running and nothing wakes the loop.
const ROUND_INTERVAL: Duration = Duration::from_secs(5);

/// Interval between rounds while an operation is running.
const BUSY_INTERVAL: Duration = Duration::from_millis(500);

/// Maximum number of clusters per round, and of clusters reconciled concurrently. This is enough to catch up
/// after an outage without flooding a cell that has just restarted.
const MAX_CLUSTERS_PER_ROUND: i64 = 1000;
const CONCURRENCY: usize = 8;

/// Maximum number of deletions started concurrently per organization. Each wakes its cluster, and clients do
/// not wait between requests. A thousand at once used so much CPU that a cell's writes timed out.
pub(crate) const MAX_CONCURRENT_DELETIONS: usize = 16;

#[derive(Debug, thiserror::Error)]
pub enum DriveError {
    #[error("database access failed")]
    Db(#[from] DbError),
    #[error("the cluster's cell is not registered")]
    NoCell,
    #[error("the cell's address is invalid")]
    Channel(#[from] tonic::transport::Error),
    #[error("the cell returned an error: {}", .0.message())]
    Cell(tonic::Status),
    /// A backup error from a cell. The message is safe to show to the tenant.
    #[error("{message}")]
    Backup { message: String, transient: bool },
    #[error("failed to create the receipt")]
    Receipt(#[from] receipts::ReceiptError),
}

pub(crate) async fn run(state: Arc<ManagerState>) {
    loop {
        let busy = match run_round(&state).await {
            Ok(busy) => busy,
            Err(error) => {
                tracing::error!(error = %base_error::chain(&error), "failed to list unfinished clusters");
                false
            }
        };
        let interval = if busy { BUSY_INTERVAL } else { ROUND_INTERVAL };
        let _ = tokio::time::timeout(interval, state.wake_driver.notified()).await;
    }
}

/// Reconciles all unfinished clusters once. Returns true if an operation is still running.
async fn run_round(state: &Arc<ManagerState>) -> Result<bool, DbError> {
    let clusters = state.db.unfinished_clusters(MAX_CLUSTERS_PER_ROUND).await?;
    stream::iter(clusters)
        .for_each_concurrent(CONCURRENCY, |id| {
            let state = state.clone();
            async move {
                if let Err(error) = drive(&state, id).await {
                    tracing::warn!(
                        tenant = %id,
                        error = %base_error::chain(&error),
                        "failed to reconcile cluster; will retry"
                    );
                }
            }
        })
        .await;
    state.db.has_running_operation().await
}

/// Takes steps until the cluster is reconciled or a step must wait. Idempotent.
pub(crate) async fn drive(state: &ManagerState, id: ClusterId) -> Result<(), DriveError> {
    state.cluster_locks.run(id, run_steps(state, id)).await
}

/// Reconciles a cluster now instead of in the driver's next round.
pub(crate) fn drive_soon(state: &Arc<ManagerState>, id: ClusterId) -> tokio::task::JoinHandle<()> {
    let state = state.clone();
    tokio::spawn(async move {
        if let Err(error) = drive(&state, id).await {
            tracing::warn!(
                tenant = %id,
                error = %base_error::chain(&error),
                "failed to reconcile cluster; will retry"
            );
        }
        // Wake the driver loop to handle any remaining work.
        state.wake_driver.notify_one();
    })
}

async fn run_steps(state: &ManagerState, id: ClusterId) -> Result<(), DriveError> {
    loop {
        let Some(row) = state.db.cluster_row(id).await? else { return Ok(()) };
        let step_result = match plan::next(&row) {
            ClusterStep::Nothing => return Ok(()),
            ClusterStep::Assign => assign(state, &row).await,
            ClusterStep::Drain => drain(state, &row).await,
            ClusterStep::Remove => remove(state, &row).await,
        };
        state.changes.notify();
        match step_result {
            Ok(true) => {}
            Ok(false) => return Ok(()),
            // The fork can never be filled. It has not served any client, so deleting it loses nothing.
            Err(DriveError::Backup { message: reason, transient: false })
                if row.cluster.state == ClusterState::Creating =>
            {
                let deletion =
                    new_operation(state, row.organization_id, OperationKind::ClusterDelete, &row.cluster);
                state.db.fail_creation(&deletion, &reason, state.now()).await?;
            }
            Err(error) => {
                report_failure(state, &row, &error).await?;
                return Err(error);
            }
        }
    }
}

async fn assign(state: &ManagerState, row: &ClusterRow) -> Result<bool, DriveError> {
    let cluster = &row.cluster;
    let pools = state.db.desired_pools(cluster.id).await?;
    // Read after the cluster's row, so that they include every revocation of this generation.
    let revocations = state.db.revocations(row.organization_id).await?;
    let revocation =
        |stored: RevocationRow| Revocation { user: stored.user, before_unix_ms: stored.before_ms };
    let assignment = Assignment {
        cluster_id: cluster.id.to_string(),
        name: cluster.name.to_string(),
        organization: cluster.organization.to_string(),
        kubernetes_version: cluster.kubernetes_version.clone(),
        spec_json: cluster.spec.to_json(),
        legacy_dual_stack: cluster.spec.dual_stack,
        server_name: cluster.server_name.clone(),
        gateway_addresses: state.config.gateway_addresses.iter().map(ToString::to_string).collect(),
        provider: cluster.provider.clone(),
        node_pools: pools,
        revocations: revocations.into_iter().map(revocation).collect(),
        hibernated: cluster.hibernation.clone().map(|hibernation| hibernation.reason),
        generation: row.generation,
        ..Assignment::default()
    };
    // Cells may create the cluster only until all of them have confirmed it once.
    cell_calls::assign(state, cluster, assignment, row.assigned_generation == 0).await?;
    if row.assigned_generation == 0 {
        backup::fill_fork(state, cluster).await?;
    }
    // If the cluster was deleted in the meantime, it does not become ready, and the next step drains it.
    if state.db.confirm_assignment(cluster.id, row.generation, state.now()).await? {
        routing::publish_one(state, row.cluster.id).await?;
    }
    Ok(true)
}

async fn drain(state: &ManagerState, row: &ClusterRow) -> Result<bool, DriveError> {
    let id = row.cluster.id;
    // Remove the route first, so that clients cannot write during the deletion.
    routing::publish_one(state, row.cluster.id).await?;
    let lost = maintenance::lost_cells(state, &state.db.cells().await?);
    if row.cluster.cells.iter().all(|cell| lost.contains(cell)) {
        // The ledger was lost with the cells. The cluster cannot be drained, and the receipt records that.
        return remove(state, row).await;
    }
    let response = cell_calls::call_one(state, &row.cluster, |mut cell| async move {
        cell.drain_cluster(DrainClusterRequest { cluster_id: id.to_string() }).await
    })
    .await;
    let drained = match response {
        Ok(response) => response,
        // The assignment was never fully confirmed, and no cell has the cluster, so no cloud resources exist.
        // An unreachable cell is called last, so its error would appear here instead.
        Err(DriveError::Cell(status)) if status.code() == Code::NotFound && row.assigned_generation == 0 => {
            DrainClusterResponse::default()
        }
        Err(_) if is_beyond_repair(state, row, &lost).await => {
            // Record this first: a cell that has deleted its replica no longer reports it as damaged.
            for cell in &row.cluster.cells {
                state.db.mark_replica_stale(id, *cell).await?;
            }
            return Ok(true);
        }
        Err(error) => return Err(error),
    };
    if drained.left > 0 {
        let noun = if drained.left == 1 { "resource" } else { "resources" };
        let mut message = format!("{} {noun} left at the cloud provider", drained.left);
        if !drained.message.is_empty() {
            message += &format!(": {}", drained.message);
        }
        state
            .db
            .update_cluster_operation(
                id,
                OperationKind::ClusterDelete,
                &OperationProgress::running(20, message),
            )
            .await?;
        return Ok(false);
    }
    let resources: Vec<ReceiptResource> = drained.resources.into_iter().map(to_receipt_resource).collect();
    state.db.set_drained(id, &resources).await?;
    let progress = OperationProgress::running(60, "removing the cluster's data");
    state.db.update_cluster_operation(id, OperationKind::ClusterDelete, &progress).await?;
    Ok(true)
}

/// Returns true if every replica is damaged or on a `lost` cell. A missing key or an unreachable cell does
/// not count, because it may return.
async fn is_beyond_repair(state: &ManagerState, row: &ClusterRow, lost: &[CellId]) -> bool {
    let is_unrecoverable = |cell: &CellId| match state.observed.outage(row.cluster.id, *cell) {
        Some(ReplicaOutage::Damaged) => true,
        Some(ReplicaOutage::Unreachable) => lost.contains(cell),
        Some(ReplicaOutage::NoKey) | None => false,
    };
    if !row.cluster.cells.iter().all(is_unrecoverable) {
        return false;
    }
    // Refresh first, because the cached status may be a second old.
    observe::refresh(state).await;
    row.cluster.cells.iter().all(is_unrecoverable)
}

fn to_receipt_resource(deleted: fleet_rpc::CloudResource) -> ReceiptResource {
    let to_timestamp = |unix_ms| Timestamp::from_millisecond(unix_ms).unwrap_or(Timestamp::UNIX_EPOCH);
    ReceiptResource {
        kind: deleted.kind,
        id: deleted.id,
        name: deleted.name,
        provider: deleted.provider,
        created_at: to_timestamp(deleted.created_unix_ms),
        deleted_at: to_timestamp(deleted.deleted_unix_ms),
    }
}

async fn remove(state: &ManagerState, row: &ClusterRow) -> Result<bool, DriveError> {
    let cluster = &row.cluster;
    if maintenance::before_removal(state, cluster).await? {
        return Ok(true);
    }
    if !cluster.cells.is_empty() {
        cell_calls::remove(state, cluster).await?;
    }
    let had_backup = backup::destroy(state, cluster).await?;
    let now = state.now();
    let mut resources = row.drained.clone().unwrap_or_default();
    // Each replica counts as a resource too, and has just been deleted.
    for cell in &cluster.cells {
        resources.push(ReceiptResource {
            kind: "replica".to_owned(),
            id: cell.to_string(),
            name: String::new(),
            provider: String::new(),
            created_at: cluster.created_at,
            deleted_at: now,
        });
    }
    resources.extend(had_backup.then(|| ReceiptResource {
        kind: "backup".to_owned(),
        id: cluster.id.to_string(),
        name: String::new(),
        provider: String::new(),
        created_at: cluster.created_at,
        deleted_at: now,
    }));
    let receipt = state.receipts.sign(cluster, resources, unconfirmed_deletions(state, row).await?, now)?;
    state.db.finish_cluster_deletion(row, &receipt).await?;
    routing::publish_one(state, row.cluster.id).await?;
    Ok(true)
}

/// Lists the resources whose deletion could not be confirmed, for the receipt.
async fn unconfirmed_deletions(state: &ManagerState, row: &ClusterRow) -> Result<Vec<String>, DbError> {
    let stale_replicas = state.db.stale_replicas(Some(row.cluster.id)).await?.into_iter();
    let stale_replicas = stale_replicas.map(|replica| {
        format!("the replica on the lost cell {} is deleted only if that cell returns", replica.cell)
    });
    let cloud_note = "any machines and load balancers of this cluster remain at the cloud provider";
    Ok(stale_replicas.chain(row.drained.is_none().then(|| cloud_note.to_owned())).collect())
}

/// Records on the running operation why it is not progressing.
async fn report_failure(state: &ManagerState, row: &ClusterRow, error: &DriveError) -> Result<(), DbError> {
    let (kind, percent) = match row.cluster.state {
        ClusterState::Creating => (OperationKind::ClusterCreate, 10),
        ClusterState::Deleting => (OperationKind::ClusterDelete, 20),
        ClusterState::Ready => return Ok(()),
    };
    // Tenants see only a summary, without the fleet's addresses or internal errors.
    let message = match error {
        DriveError::Cell(status) if status.code() == Code::DataLoss => {
            "a replica's data is damaged; trying again"
        }
        DriveError::Cell(status) if status.metadata().contains_key(fleet_rpc::KEY_UNAVAILABLE) => {
            "the cluster's encryption key is not available; trying again"
        }
        DriveError::Cell(status) if status.code() == Code::ResourceExhausted => {
            "the disk of the cluster's cell is full; trying again"
        }
        DriveError::Backup { message: reason, .. } => reason,
        DriveError::Db(_) | DriveError::Receipt(_) => {
            "the manager's database is not responding; trying again"
        }
        _ => "the cluster's cell is not responding; trying again",
    };
    state
        .db
        .update_cluster_operation(row.cluster.id, kind, &OperationProgress::running(percent, message))
        .await
}
