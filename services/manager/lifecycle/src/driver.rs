//! Reconciles the cells with the clusters' rows in the database.
//!
//! The driver is level-triggered: for a cluster that is not in its desired state, it takes the step that
//! `plan::next` returns. Request handlers call [`drive`] for their cluster immediately, which makes creation fast.
//! After a failure, or a crash of a manager or a cell, the work queue (`queue`) finishes the remaining steps.
//!
//! Every step is idempotent. For deletion this depends on the order: the drained resources are recorded
//! before the store that lists them is deleted, and the receipt is written in the transaction that deletes
//! the cluster's row.

use std::pin::pin;
use std::sync::Arc;

use base_brake::{BrakeSource, DeletionPermit};
use base_clock::Timestamp;
use base_ids::{CellId, ClusterId, Slug};
use fleet_model::cloud::RetainedVolume;
use fleet_model::plan::ClusterLimits;
use fleet_model::{ClusterState, Hibernation, OperationKind, ReceiptResource};
use fleet_rpc::{Assignment, DrainClusterRequest, DrainClusterResponse, Revocation};
use futures::future::{BoxFuture, join_all};
use manager_core::problem::ApiError;
use manager_db::{CellRow, ClusterRow, DbError, OperationProgress, RevocationRow, UsageLevel};
use tonic::{Code, Status};

use crate::cloud::accounts;
use crate::observe::{self, ReplicaOutage};
use crate::operations::{new_operation, resume_trace};
use crate::plan::{self, ClusterStep};
use crate::queue::Lane;
use crate::replication::maintenance;
use crate::{LifecycleState, backup, cell_calls, cell_resync, receipts, routing};

/// Maximum number of deletions started concurrently per organization. Each wakes its cluster, and clients do
/// not wait between requests. A thousand at once used so much CPU that a cell's writes timed out.
pub const MAX_CONCURRENT_DELETIONS: usize = 16;

/// A cluster has at most 750 volumes and snapshots. Only a cell that was taken over reports more.
const MAX_RETAINED_VOLUMES: usize = 1000;

/// The note for a cluster that was deleted without its ledger.
const CLOUD_RESOURCES_REMAIN: &str =
    "any machines and load balancers of this cluster remain at the cloud provider";

#[derive(Debug, thiserror::Error)]
pub enum DriveError {
    #[error("database access failed")]
    Db(#[from] DbError),
    #[error("the cluster's cell is not registered")]
    NoCell,
    #[error("the cell's address is invalid")]
    Channel(#[from] base_mtls::MtlsError),
    #[error("the cell returned an error: {}", .0.message())]
    Cell(tonic::Status),
    /// A backup error from a cell. The message is safe to show to the tenant.
    #[error("{message}")]
    Backup { message: String, transient: bool },
    #[error("failed to create the receipt")]
    Receipt(#[from] receipts::ReceiptError),
}

/// Takes steps until the cluster is reconciled or a step must wait. Idempotent.
pub fn drive(state: &LifecycleState, id: ClusterId) -> BoxFuture<'_, Result<(), DriveError>> {
    Box::pin(async move {
        let stop = state.tasks.stopping();
        while let Some(row) = state.db.cluster_row(id).await? {
            if !plan::is_update(&row) {
                return take_steps(state, id).await;
            }
            let sent = stop.run_until_cancelled(state.queue.send_update(&row)).await;
            sent.unwrap_or_else(|| Err(DriveError::Cell(Status::unavailable("the manager is stopping"))))?;
        }
        Ok(())
    })
}

/// Reconciles a cluster now, in a task of its own. The work queue continues if that fails.
pub fn drive_soon(state: &Arc<LifecycleState>, id: ClusterId) -> tokio::task::JoinHandle<()> {
    let state = state.clone();
    let driving = base_telemetry::in_cluster(id, async move {
        if let Err(error) = drive(&state, id).await {
            tracing::warn!(error = %base_error::chain(&error), "failed to reconcile cluster; will retry");
        }
    });
    tokio::spawn(base_telemetry::inherit(driving))
}

/// Takes the steps of a creation or a deletion. Updates are left to the work queue, so that they never wait for
/// the cluster's lock.
pub(crate) async fn take_steps(state: &LifecycleState, id: ClusterId) -> Result<(), DriveError> {
    // The work queue, the routes and the event streams should not wait for the first step.
    state.changes.notify();
    let span = resume_trace(&state.db, id, None, "reconcile cluster").await;
    span.scope(pin!(state.cluster_locks.run(id, run_steps(state, id)))).await
}

async fn run_steps(state: &LifecycleState, id: ClusterId) -> Result<(), DriveError> {
    loop {
        let Some(row) = state.db.cluster_row(id).await? else { return Ok(()) };
        let step = plan::next(&row);

        match cell_resync::check_step(state, &row, step).await {
            Ok(true) => continue,
            Ok(false) => {}
            Err(error) => {
                return report_failure(state, &row, &error).await.map_err(Into::into).and(Err(error));
            }
        }

        let step_result = match step {
            ClusterStep::Nothing => return Ok(()),
            ClusterStep::Assign if plan::is_update(&row) => return Ok(()),
            // The cluster waits for dedicated cells (`replicas::isolation`).
            ClusterStep::Assign if row.cluster.cells.is_empty() => return Ok(()),
            ClusterStep::Assign => assign(state, &row).await,
            ClusterStep::Retain => retain(state, &row).await,
            ClusterStep::Drain | ClusterStep::Remove => match state.deletion_permit() {
                None => wait_for_brake(state, id).await,
                Some(permit) if matches!(step, ClusterStep::Drain) => drain(state, &row, &permit).await,
                Some(permit) => remove(state, &row, &permit).await,
            },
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

/// Sends the current assignment to all of the cluster's cells. Returns the result for each, in their order.
async fn send_assignment(
    state: &LifecycleState,
    row: &ClusterRow,
) -> Result<Vec<Result<(), Status>>, DriveError> {
    let (cells, assignment) = prepare_assignment(state, row).await?;
    let lane = Lane::New(row.organization_id);
    Ok(join_all(cells.iter().map(|cell| cell_calls::assign_one(state, cell, lane, &assignment))).await)
}

/// Returns the cluster's cells and its current assignment.
pub fn prepare_assignment<'a>(
    state: &'a LifecycleState,
    row: &'a ClusterRow,
) -> BoxFuture<'a, Result<(Vec<CellRow>, Assignment), DriveError>> {
    Box::pin(async move {
        let cluster = &row.cluster;
        let pools = state.db.desired_pools(cluster.id).await?;
        // Read after the cluster's row, so that they include every revocation of this generation.
        let revocations = state.db.revocations(row.organization_id).await?;
        let revocation =
            |stored: RevocationRow| Revocation { user: stored.user, before_unix_ms: stored.before_ms };

        let mut directives = row.directives.clone();
        directives.issuer_url = crate::key_rotation::issuer_url(state, cluster);
        let (limits, suspension) = cluster_terms(state, row).await?;
        directives.limits = limits;
        directives.links = Box::pin(crate::edges::cluster_links(state, cluster.id)).await?;
        directives.backup_shard = row.shard.clone();
        directives.is_new_fork =
            row.assigned_generation == 0 && state.db.fork_origin(cluster.id).await?.is_some();
        directives.cloud =
            Box::pin(crate::cloud::directives(state, row.organization_id, cluster.id, &pools)).await?;

        let assignment = Assignment {
            cluster_id: cluster.id.to_string(),
            name: cluster.name.to_string(),
            organization: cluster.organization.to_string(),
            kubernetes_version: cluster.kubernetes_version.clone(),
            spec_json: cluster.spec.to_json(),
            directives_json: directives.to_json(),
            server_name: cluster.server_name.clone(),
            gateway_addresses: state.config.gateway_addresses.iter().map(ToString::to_string).collect(),
            provider: cluster.provider.clone(),
            node_pools: pools,
            revocations: revocations.into_iter().map(revocation).collect(),
            hibernated: match cluster.retention {
                Some(_) => Some(Hibernation::DELETED_REASON.to_owned()),
                None => suspension.or(cluster.hibernation.clone().map(|hibernation| hibernation.reason)),
            },
            generation: row.generation,
            recover_from_backup: row.recover_from_backup,
            quarantined: cluster.is_at_fault() || row.quarantined_with_organization,
            released_generation: row.released_generation,
            ..Assignment::default()
        };

        // Cells may create the cluster only until its creation is confirmed.
        let may_create = row.assigned_generation == 0 || row.recover_from_backup;
        let (cells, mut assignment) =
            cell_calls::add_replicas(state, cluster, assignment, may_create).await?;
        let current_generation = cell_resync::attach_descriptor(state, cluster.id, &mut assignment).await?;
        // A cell's newer state may have been adopted since `row` was read. That cell must still refuse this assignment,
        // which has the replaced node pools and revocations.
        if current_generation != row.generation && assignment.confirmed_generation < row.generation {
            assignment.confirmed_generation = assignment.confirmed_generation.min(row.assigned_generation);
        }
        Ok((cells, assignment))
    })
}

/// Creates the cluster on its cells. An unreachable minority joins later, like replicas that lost their disks. The
/// first cell bootstraps the Raft group, so the creation does wait for that one.
async fn assign(state: &LifecycleState, row: &ClusterRow) -> Result<bool, DriveError> {
    let cluster = &row.cluster;
    let results = send_assignment(state, row).await?;
    let is_partial = cell_calls::only_minority_unreachable(&results);
    if !is_partial {
        cell_calls::all_succeeded(results)?;
    }
    let is_fork = backup::fill_fork(state, row).await?;
    if is_partial || is_fork {
        // The next generation reaches the missing cells when they return, and its descriptor says that a fork is
        // filled.
        state.db.bump_generation(cluster.id).await?;
    }
    // If the cluster was deleted in the meantime, it does not become ready, and the next step drains it.
    if state.db.confirm_assignment(cluster.id, row.generation, state.now()).await? {
        routing::publish_one(state, row.cluster.id).await?;
    }
    Ok(true)
}

/// Drains a deleted cluster and hibernates it. Neither waits for the other: an unreachable replica must not keep
/// machines running, and a failing cloud provider must not keep clients connected.
async fn retain(state: &LifecycleState, row: &ClusterRow) -> Result<bool, DriveError> {
    let outcome = match &row.drained {
        Some(resources) => Ok(DrainOutcome::Drained(resources.clone())),
        None => request_drain(state, row, row.generation).await,
    };
    let assigned = send_assignment(state, row).await.and_then(cell_calls::all_succeeded);

    match outcome? {
        DrainOutcome::Waiting => Ok(false),
        // The cluster is not recorded as drained, so that its purge drains it again.
        DrainOutcome::StorageRemains => {
            state.db.finish_retained_deletion(row, true, "deleted", state.now()).await?;
            assigned?;
            state.db.confirm_assignment(row.cluster.id, row.generation, state.now()).await?;
            Ok(true)
        }
        DrainOutcome::Drained(resources) => {
            if row.drained.is_some() || state.db.set_retained_drained(row, &resources).await? {
                state.db.finish_retained_deletion(row, true, "deleted", state.now()).await?;
                assigned?;
                state.db.confirm_assignment(row.cluster.id, row.generation, state.now()).await?;
            }
            Ok(true)
        }
        // The assignment stays unconfirmed, so the cluster is drained if a replica returns. Its backup is retained.
        DrainOutcome::CellsLost | DrainOutcome::BeyondRepair => {
            let message = format!("deleted; {CLOUD_RESOURCES_REMAIN}");
            state.db.finish_retained_deletion(row, false, &message, state.now()).await?;
            Ok(false)
        }
    }
}

/// Takes a purged cluster away from its clients, and shows why its data remains.
async fn wait_for_brake(state: &LifecycleState, id: ClusterId) -> Result<bool, DriveError> {
    routing::publish_one(state, id).await?;
    let progress = OperationProgress::running(20, fleet_model::safeguards::BRAKE_MESSAGE);
    state.db.update_cluster_operation(id, OperationKind::ClusterDelete, &progress).await?;
    Ok(false)
}

/// Drains a cluster that is being purged.
async fn drain(
    state: &LifecycleState,
    row: &ClusterRow,
    permit: &DeletionPermit<'_>,
) -> Result<bool, DriveError> {
    let id = row.cluster.id;
    match request_drain(state, row, 0).await? {
        DrainOutcome::Waiting | DrainOutcome::StorageRemains => return Ok(false),
        DrainOutcome::Drained(resources) => {
            state.db.set_drained(id, &resources).await?;
            let progress = OperationProgress::running(60, "removing the cluster's data");
            state.db.update_cluster_operation(id, OperationKind::ClusterDelete, &progress).await?;
        }
        // The receipt records that the cluster was not drained.
        DrainOutcome::CellsLost => return remove(state, row, permit).await,
        // Record this first: a cell that has deleted its replica no longer reports it as damaged.
        DrainOutcome::BeyondRepair => {
            for cell in &row.cluster.cells {
                state.db.mark_replica_stale(id, *cell).await?;
            }
        }
    }
    Ok(true)
}

/// The result of one request to delete a cluster's cloud resources.
enum DrainOutcome {
    /// Resources remain, and the operation shows how many.
    Waiting,
    /// No resource remains. Lists all that the cluster ever had.
    Drained(Vec<ReceiptResource>),
    /// Only volumes and snapshots remain, which stay until the purge.
    StorageRemains,
    /// The ledger was lost with the cells.
    CellsLost,
    /// No replica of the ledger is readable.
    BeyondRepair,
}

/// Removes the cluster's route and asks its leader to drain it. `generation` is that of `DrainClusterRequest`.
async fn request_drain(
    state: &LifecycleState,
    row: &ClusterRow,
    generation: i64,
) -> Result<DrainOutcome, DriveError> {
    let id = row.cluster.id;
    // Remove the route first, so that clients cannot write during the deletion.
    routing::publish_one(state, row.cluster.id).await?;

    // The cluster was still waiting for its first cells.
    if row.cluster.cells.is_empty()
        && row.assigned_generation == 0
        && state.db.stale_replicas(Some(id)).await?.is_empty()
    {
        return Ok(DrainOutcome::Drained(Vec::new()));
    }

    let lost = maintenance::lost_cells(state, &state.db.cells().await?);
    if row.cluster.cells.iter().all(|cell| lost.contains(cell)) {
        return Ok(DrainOutcome::CellsLost);
    }

    let response = cell_calls::call_one(state, &row.cluster, |mut cell| async move {
        cell.drain_cluster(DrainClusterRequest { cluster_id: id.to_string(), generation }).await
    })
    .await;
    let drained = match response {
        Ok(response) => response,
        // The assignment was never fully confirmed, and no cell has the cluster, so no cloud resources exist.
        // An unreachable cell is called last, so its error would appear here instead.
        Err(DriveError::Cell(status)) if status.code() == Code::NotFound && row.assigned_generation == 0 => {
            DrainClusterResponse::default()
        }
        // The ledger is in a backup that has not been restored.
        Err(DriveError::Cell(status)) if status.code() == Code::NotFound && row.recover_from_backup => {
            return Ok(DrainOutcome::CellsLost);
        }
        Err(_) if is_beyond_repair(state, row, &lost).await => return Ok(DrainOutcome::BeyondRepair),
        Err(error) => return Err(error),
    };

    Box::pin(record_storage(state, row, &drained)).await?;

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
        return Ok(DrainOutcome::Waiting);
    }

    let resources: Vec<ReceiptResource> = drained.resources.into_iter().map(to_receipt_resource).collect();
    let accounts = accounts::load(state, row.organization_id).await?;
    let mut billed = resources.clone();
    billed.retain(|resource| accounts.is_billed(&resource.provider, resource.created_at));
    state.db.record_drained_resources(row.organization_id, id, &billed, state.now()).await?;
    Ok(if drained.has_storage { DrainOutcome::StorageRemains } else { DrainOutcome::Drained(resources) })
}

/// Meters the volumes and snapshots that a deleted cluster still has. At the end of the final drain, those that it has
/// kept in the operator's accounts become retained volumes of its organization. That must precede the removal of the
/// ledger, which is their only other record.
async fn record_storage(
    state: &LifecycleState,
    row: &ClusterRow,
    drained: &DrainClusterResponse,
) -> Result<(), DbError> {
    let organization = row.organization_id;
    let id = row.cluster.id;
    let now = state.now();
    if drained.left > 0 || drained.has_storage {
        let levels =
            [UsageLevel::volumes(drained.volume_bytes), UsageLevel::snapshots(drained.snapshot_bytes)];
        return state.db.record_remaining_storage(organization, id, levels, now).await;
    }

    let accounts = accounts::load(state, organization).await?;
    let is_retained = |resource: &&fleet_rpc::CloudResource| {
        let created_at = Timestamp::from_millisecond(resource.created_unix_ms).unwrap_or(now);
        resource.kept
            && resource.kind != fleet_model::volumes::HANDED_OVER_KIND
            && resource.provider.parse::<Slug>().is_ok()
            && accounts.is_billed(&resource.provider, created_at)
    };
    let to_volume = |resource: &fleet_rpc::CloudResource| RetainedVolume {
        provider: resource.provider.clone(),
        id: resource.id.clone(),
        kind: resource.kind.clone(),
        name: resource.name.clone(),
        cluster: row.cluster.name.to_string(),
        cluster_id: id,
        size_bytes: resource.size_bytes,
        retained_at: now,
        operator_may_delete_at: None,
        deleting: false,
    };
    let retained: Vec<RetainedVolume> =
        drained.resources.iter().filter(is_retained).take(MAX_RETAINED_VOLUMES).map(to_volume).collect();
    if !retained.is_empty() {
        state.db.insert_retained_volumes(organization, &retained).await?;
    }

    let levels = [UsageLevel::volumes(0), UsageLevel::snapshots(0)];
    state.db.record_remaining_storage(organization, id, levels, now).await
}

/// Returns true if every replica is damaged or on a `lost` cell. A missing key or an unreachable cell does
/// not count, because it may return.
async fn is_beyond_repair(state: &LifecycleState, row: &ClusterRow, lost: &[CellId]) -> bool {
    let is_unrecoverable = |cell: &CellId| {
        state.observed.outage(row.cluster.id, *cell) == Some(ReplicaOutage::Damaged)
            || (lost.contains(cell) && !state.observed.can_write(*cell))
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
        kept: deleted.kept,
        provider: deleted.provider,
        created_at: to_timestamp(deleted.created_unix_ms),
        deleted_at: to_timestamp(deleted.deleted_unix_ms),
        versions_expire_at: None,
    }
}

async fn remove(
    state: &LifecycleState,
    row: &ClusterRow,
    permit: &DeletionPermit<'_>,
) -> Result<bool, DriveError> {
    let cluster = &row.cluster;
    if maintenance::before_removal(state, cluster).await? {
        return Ok(true);
    }

    if !cluster.cells.is_empty() {
        cell_calls::remove(state, cluster, permit).await?;
    }
    let had_backup = Box::pin(backup::destroy(state, row, permit)).await?;

    let now = state.now();
    let mut resources = row.drained.clone().unwrap_or_default();
    // Each replica counts as a resource too, and has just been deleted.
    for cell in &cluster.cells {
        resources.push(ReceiptResource {
            kind: "replica".to_owned(),
            kept: false,
            id: cell.to_string(),
            name: String::new(),
            provider: String::new(),
            created_at: cluster.created_at,
            deleted_at: now,
            versions_expire_at: None,
        });
    }

    let version_retention = state.config.backup_version_retention;
    resources.extend(had_backup.then(|| ReceiptResource {
        kind: "backup".to_owned(),
        kept: false,
        id: cluster.id.to_string(),
        name: String::new(),
        provider: String::new(),
        created_at: cluster.created_at,
        deleted_at: now,
        versions_expire_at: version_retention.map(|retention| receipts::version_expiry(now, retention)),
    }));

    let mut unconfirmed = unconfirmed_deletions(state, row).await?;
    unconfirmed.extend(Box::pin(backup::unchecked_copies(state, row)).await?);
    let receipt = state.receipts.sign(cluster, resources, unconfirmed, now)?;
    state.db.finish_cluster_deletion(row, &receipt, permit).await?;
    routing::publish_one(state, row.cluster.id).await?;
    Ok(true)
}

/// Lists the resources whose deletion could not be confirmed, for the receipt.
async fn unconfirmed_deletions(state: &LifecycleState, row: &ClusterRow) -> Result<Vec<String>, DbError> {
    let stale_replicas = state.db.stale_replicas(Some(row.cluster.id)).await?.into_iter();
    let stale_replicas = stale_replicas.map(|replica| {
        format!("the replica on the lost cell {} is deleted only if that cell returns", replica.cell)
    });
    Ok(stale_replicas.chain(row.drained.is_none().then(|| CLOUD_RESOURCES_REMAIN.to_owned())).collect())
}

/// Records on the running operation why it is not progressing.
async fn report_failure(state: &LifecycleState, row: &ClusterRow, error: &DriveError) -> Result<(), DbError> {
    let (kind, percent) = match row.cluster.state {
        ClusterState::Creating => (OperationKind::ClusterCreate, 10),
        ClusterState::Deleting | ClusterState::Deleted => (OperationKind::ClusterDelete, 20),
        ClusterState::Ready | ClusterState::Unknown => return Ok(()),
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

/// Returns the limits for a cluster's assignment, and the reason to hibernate it if its organization is suspended.
pub(crate) async fn cluster_terms(
    state: &LifecycleState,
    row: &ClusterRow,
) -> Result<(ClusterLimits, Option<String>), DbError> {
    let subscription = state.db.subscription(row.organization_id).await?;
    let limits = state.db.plan_limits(&subscription).await?;
    let granted = match limits.load_balancers {
        Some(_) => state.db.granted_load_balancers(row.cluster.id).await?,
        None => 0,
    };
    let reason = subscription.suspension_reason.map(|reason| format!(": {reason}")).unwrap_or_default();
    let suspension = subscription.suspended.then(|| format!("{}{reason}", Hibernation::SUSPENDED_REASON));

    let mut limits = limits.for_cluster(granted);
    limits.backup_mib = state.db.backup_share(row.organization_id, limits.backup_mib).await?;
    Ok((limits, suspension))
}

/// The message shown to a tenant for a cluster without a readable replica.
pub(crate) const DATA_LOST: &str = "the cluster's data is damaged or lost on its cells; ask the operator to rebuild it, or fork it from its backup";

impl From<DriveError> for ApiError {
    fn from(error: DriveError) -> ApiError {
        match error {
            DriveError::Cell(status) if status.metadata().contains_key(fleet_rpc::KEY_UNAVAILABLE) => {
                tracing::error!(
                    reason = status.message(),
                    "failed to handle request: the cluster's key is not available"
                );
                let reason = "the cluster's encryption key is not available; the cluster will be served again \
                     when the key is restored";
                ApiError::Unavailable(reason.to_owned())
            }
            DriveError::Cell(status) if status.metadata().contains_key(fleet_rpc::CLUSTER_API_ERROR) => {
                let reason = format!("the cluster's API returned an error: {}", status.message());
                let code = status.metadata().get(fleet_rpc::CLUSTER_API_ERROR);
                match code.and_then(|code| code.to_str().ok()?.parse::<u16>().ok()) {
                    // The cluster's state causes these, for example a full store. A retry would not help.
                    Some(400 | 403 | 409 | 413 | 422 | 507) => ApiError::Conflict(reason),
                    _ => ApiError::Unavailable(reason),
                }
            }
            // The cell's message names files and is meant only for the operator.
            DriveError::Cell(status) if status.code() == tonic::Code::DataLoss => {
                tracing::error!(
                    reason = status.message(),
                    "failed to handle request: the cluster's data is damaged"
                );
                ApiError::Unavailable(DATA_LOST.to_owned())
            }
            DriveError::Cell(status) if status.code() == tonic::Code::ResourceExhausted => {
                tracing::error!(reason = status.message(), "failed to handle request: a cell's disk is full");
                ApiError::Unavailable("the disk of the cluster's cell is full; try again later".to_owned())
            }
            DriveError::Cell(_) => {
                // The cell's message contains fleet addresses and is meant only for the operator.
                tracing::warn!(error = %base_error::chain(&error), "failed to reach any cell for a request");
                ApiError::Unavailable("the cluster's cell is not responding; try again".to_owned())
            }
            DriveError::Backup { message: reason, transient: true } => ApiError::Unavailable(reason),
            DriveError::Backup { message: reason, transient: false } => ApiError::Conflict(reason),
            DriveError::Db(error) => error.into(),
            other => ApiError::Internal(Box::new(other)),
        }
    }
}
