//! The role of backups in a cluster's lifecycle: a fork is filled from one before it becomes ready, and
//! purging a cluster deletes its backup. Also chooses the cell that reads a backup, which then has its key.

use std::time::Duration;

use base_brake::DeletionPermit;
use base_ids::{CellId, ClusterId};
use fleet_model::Cluster;
use fleet_model::backup::{
    PreviewAction, RequestedPoint, RestorePreview, RestorePreviewQuery, RestoreTarget, RevisionBeforeQuery,
};
use fleet_model::replication::CellState;
use fleet_model::shard::ShardName;
use fleet_rpc::cell_client::CellClient;
use fleet_rpc::restore_cluster_request::Action;
use fleet_rpc::restore_point_selector::Which;
use fleet_rpc::{DestroyBackupRequest, RestoreClusterRequest, RestoreClusterResponse, RestorePointSelector};
use futures::future::BoxFuture;
use manager_core::problem::ApiError;
use manager_core::time;
use manager_db::{CellRow, ClusterRow, DbError};
use tonic::{Code, Response, Status};

use crate::backup_store::BucketError;
use crate::backup_store::bucket::ManagerBucket;
use crate::cells::CellChannel;
use crate::driver::DriveError;
use crate::replication::maintenance;
use crate::{LifecycleState, cell_calls};

/// Time for which a stand-in may ask for the backup key. It covers the longest verification.
const STAND_IN_LIFETIME: Duration = Duration::from_secs(900);

/// The cases in which a shared cell without a replica handles a request about a cluster's backup. It is always in the
/// shard that has the backup.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StandIn {
    /// Whenever the cluster's cells are unavailable, and without the backup key.
    WithoutKey,
    /// The same with the key. It is only for a rebuild, which the operator has asked for.
    IfUnavailable,
    /// With the key, but only if the operator has marked all of the cluster's cells as lost. An outage is not enough,
    /// because a hostile cell could cause one.
    IfLost,
    Never,
}

/// If the cluster is a fork, fills it from its source's backup and returns true. Idempotent.
pub(crate) async fn fill_fork(state: &LifecycleState, row: &ClusterRow) -> Result<bool, DriveError> {
    let cluster = &row.cluster;
    let Some(origin) = state.db.fork_origin(cluster.id).await? else { return Ok(false) };
    // Shared cells refuse to fill it, and a dedicated cell may not read the source's backup. A fork that was adopted
    // from a cell may be in use, so it waits for its release instead of being deleted.
    if let Some(quarantine) = &cluster.quarantine {
        let message = format!("the fork is quarantined, because {}", quarantine.reason());
        return Err(DriveError::Backup { message, transient: row.assigned_generation > 0 });
    }
    let request = RestoreClusterRequest {
        cluster_id: cluster.id.to_string(),
        request_id: cluster.id.to_string(),
        point: Some(RestorePointSelector { which: Some(Which::Exact(origin.state)) }),
        action: Some(Action::ForkOf(origin.source.to_string())),
        may_raise_quota: origin.by_operator,
        choices_json: origin.choices.to_json(),
        ..Default::default()
    };
    restore(state, cluster, &request).await.map(|_| true)
}

/// Deletes the cluster's backup. Call it only when no replica is left that could write to it. Returns false
/// if backups are disabled.
pub(crate) async fn destroy(
    state: &LifecycleState,
    row: &ClusterRow,
    permit: &DeletionPermit<'_>,
) -> Result<bool, DriveError> {
    let by_cell = destroy_on_cell(state, &row.cluster, permit).await;
    let has_moved = state.db.organization_shard(row.organization_id).await?.has_moved;
    let has_shards = has_moved || !row.shard.is_default() || !state.config.shards.is_empty();
    let by_cell = if has_shards && state.backup_store.bucket.is_some() { true } else { by_cell? };
    let Some((bucket, _)) = &state.backup_store.bucket else { return Ok(by_cell) };

    // A cell reaches only the prefix of its own shard, and may be hostile. That shard may also have no cell left.
    let deleted = match has_moved {
        true => delete_in_all_shards(bucket, row.cluster.id, permit).await,
        false => bucket.delete_backup(row.cluster.id, &row.shard, permit).await,
    };
    deleted.map(|()| by_cell).map_err(|error| store_failure(row, &error))
}

fn store_failure(row: &ClusterRow, error: &BucketError) -> DriveError {
    tracing::warn!(cluster = %row.cluster.id, error = %base_error::chain(error), "failed to delete the backup");
    DriveError::Backup { message: "the backup store is unavailable".to_owned(), transient: true }
}

/// Describes the copies of a destroyed backup that may still exist, for the receipt.
pub async fn unchecked_copies(state: &LifecycleState, row: &ClusterRow) -> Result<Vec<String>, DriveError> {
    let mut copies = Vec::new();
    let since = state.db.backup_store_record().await?.map_or_else(|| state.now(), |record| record.since);
    if row.cluster.created_at < since {
        let since = base_clock::rfc3339(since);
        copies.push(format!("a backup store that the fleet may have used before {since} was not checked"));
    }

    // With a stated retention, the receipt has the time at which the last version expires.
    if let (Some((bucket, fleet)), Some(settings), None) =
        (&state.backup_store.bucket, &state.config.backup, state.config.backup_version_retention)
        && !bucket
            .is_deletion_final(&settings.url, *fleet)
            .await
            .map_err(|error| store_failure(row, &error))?
    {
        copies.push(
            "the backup store may keep deleted objects, and the operator has not stated for how long"
                .to_owned(),
        );
    }
    Ok(copies)
}

/// Also covers the partial copies of a move that was reversed. An error in one shard does not spare the others.
/// An old cell that has returned may have written to its prefix again, and those objects are deleted too.
async fn delete_in_all_shards(
    bucket: &ManagerBucket,
    id: ClusterId,
    permit: &DeletionPermit<'_>,
) -> Result<(), BucketError> {
    let mut outcome = Ok(());
    for shard in bucket.stored_shards().await? {
        outcome = outcome.and(bucket.delete_backup(id, &shard, permit).await);
    }
    outcome
}

async fn destroy_on_cell(
    state: &LifecycleState,
    cluster: &Cluster,
    _: &DeletionPermit<'_>,
) -> Result<bool, DriveError> {
    // A dedicated cell has forgotten the cluster by now, and is not trusted to confirm a deletion.
    let mut on_shared_cells = cluster.clone();
    on_shared_cells.cells.retain(|cell| !state.observed.is_dedicated(*cell));
    let response = call_any_cell(state, &on_shared_cells, StandIn::WithoutKey, |mut cell| async move {
        cell.destroy_backup(DestroyBackupRequest { cluster_id: cluster.id.to_string() }).await
    });
    Ok(response.await?.destroyed)
}

/// Sends `request` to the cluster's leader.
pub(crate) async fn restore(
    state: &LifecycleState,
    cluster: &Cluster,
    request: &RestoreClusterRequest,
) -> Result<RestoreClusterResponse, DriveError> {
    let response = cell_calls::call_one(state, cluster, |mut cell| async move {
        cell.restore_cluster(request.clone()).await
    });
    response.await.map_err(classify_error)
}

/// Asks a cell for the preview of a restore, an undelete or a fork.
///
/// # Errors
/// `Conflict` if the change would fail, and `Unavailable` if no cell responds in time.
pub fn preview<'a>(
    state: &'a LifecycleState,
    cluster: &'a Cluster,
    query: &'a RestorePreviewQuery,
) -> BoxFuture<'a, Result<RestorePreview, ApiError>> {
    Box::pin(async move {
        let is_fork = matches!(query.action, PreviewAction::Fork { .. });
        let stand_in = if is_fork { StandIn::IfLost } else { StandIn::Never };
        let request = cell_calls::query_request(cluster, query)?;
        let response = call_any_cell(state, cluster, stand_in, |mut cell| {
            let request = request.clone();
            async move { cell.query_cluster(request).await }
        });
        cell_calls::parse_query_response::<RestorePreviewQuery>(response.await)
    })
}

/// Replaces `before:REVISION` with the revision that the cluster's backup has for it.
///
/// # Errors
/// `Conflict` if the backup does not have that change.
pub fn resolve_point<'a>(
    state: &'a LifecycleState,
    cluster: &'a Cluster,
    point: RequestedPoint,
) -> BoxFuture<'a, Result<RestoreTarget, ApiError>> {
    Box::pin(async move {
        let revision = match point {
            RequestedPoint::State(target) => return Ok(target),
            RequestedPoint::Before(revision) => revision,
        };

        let request = cell_calls::query_request(cluster, &RevisionBeforeQuery { revision })?;
        let response = call_any_cell(state, cluster, StandIn::IfLost, |mut cell| {
            let request = request.clone();
            async move { cell.query_cluster(request).await }
        });
        cell_calls::parse_query_response::<RevisionBeforeQuery>(response.await).map(RestoreTarget::Revision)
    })
}

/// Calls the cluster's own cells, which have its latest changes, and falls back to a shared cell if they are
/// unavailable and `stand_in` allows it.
pub async fn call_any_cell<T, F>(
    state: &LifecycleState,
    cluster: &Cluster,
    stand_in: StandIn,
    call: impl Fn(CellClient<CellChannel>) -> F,
) -> Result<T, DriveError>
where
    F: Future<Output = Result<Response<T>, Status>>,
{
    let failure = match cell_calls::call_one(state, cluster, &call).await.map_err(classify_error) {
        Err(failure @ (DriveError::Cell(_) | DriveError::NoCell)) => failure,
        response => return response,
    };
    let fallback_cell = choose_stand_in(state, cluster, stand_in).await?.ok_or(failure)?;
    let response = call(state.cells.client(&fallback_cell)?).await;
    response.map(Response::into_inner).map_err(|status| classify_error(DriveError::Cell(status)))
}

/// Returns the cell that stands in for those of `cluster`, after giving it access to the backup key if it needs that.
fn choose_stand_in<'a>(
    state: &'a LifecycleState,
    cluster: &'a Cluster,
    stand_in: StandIn,
) -> BoxFuture<'a, Result<Option<CellRow>, DbError>> {
    Box::pin(async move {
        let Some(ClusterRow { shard, .. }) = state.db.cluster_row(cluster.id).await? else { return Ok(None) };
        let cells = state.db.cells().await?;
        let lost = maintenance::lost_cells(state, &cells);
        let is_lost = cluster.cells.iter().all(|cell| lost.contains(cell));
        match stand_in {
            StandIn::WithoutKey => return Ok(any_shared_cell(state, &cells, &shard, &cluster.cells).cloned()),
            StandIn::IfUnavailable => {}
            StandIn::IfLost if is_lost => {}
            StandIn::IfLost | StandIn::Never => return Ok(None),
        }

        let Some(cell) = stand_in_cell(&cells, &shard, &cluster.cells) else { return Ok(None) };
        let expires_at = time::saturating_add(state.now(), STAND_IN_LIFETIME);
        state.db.put_backup_reader(cluster.id, cell.id, expires_at).await?;
        tracing::info!(cluster = %cluster.id, cell = %cell.name, "a cell without a replica may read the backup");
        Ok(Some(cell.clone()))
    })
}

/// Returns the only cell besides `replicas` that may get a cluster's backup key: the first active shared cell of `shard`
/// by name. The choice ignores all that cells report, and whether they respond, so that no cell can attract it. To use
/// the next cell, the operator drains this one or marks it as lost.
pub(crate) fn stand_in_cell<'a>(
    cells: &'a [CellRow],
    shard: &ShardName,
    replicas: &[CellId],
) -> Option<&'a CellRow> {
    cells.iter().find(|cell| {
        cell.shard == *shard
            && !cell.dedicated
            && cell.state == CellState::Active
            && !replicas.contains(&cell.id)
    })
}

/// Returns a reachable cell other than `excluded` that may be told about any cluster of `shard`. A dedicated cell may
/// not.
pub(crate) fn any_shared_cell<'a>(
    state: &LifecycleState,
    cells: &'a [CellRow],
    shard: &ShardName,
    excluded: &[CellId],
) -> Option<&'a CellRow> {
    cells
        .iter()
        .filter(|cell| !cell.dedicated && cell.shard == *shard)
        .find(|cell| !excluded.contains(&cell.id) && state.observed.can_write(cell.id))
}

/// Converts the status codes whose messages are meant for the tenant (`backup.proto`).
fn classify_error(error: DriveError) -> DriveError {
    match error {
        DriveError::Cell(status) if matches!(status.code(), Code::OutOfRange | Code::Aborted) => {
            DriveError::Backup {
                message: status.message().to_owned(),
                transient: status.code() == Code::Aborted,
            }
        }
        other => other,
    }
}
