//! The role of backups in a cluster's lifecycle: a fork is filled from one before it becomes ready, and
//! purging a cluster deletes its backup.

use base_ids::CellId;
use fleet_manager_db::{CellRow, ClusterRow};
use fleet_model::Cluster;
use fleet_rpc::cell_client::CellClient;
use fleet_rpc::restore_cluster_request::Action;
use fleet_rpc::restore_point_selector::Which;
use fleet_rpc::{DestroyBackupRequest, RestoreClusterRequest, RestoreClusterResponse, RestorePointSelector};
use tonic::transport::Channel;
use tonic::{Code, Response, Status};

use crate::driver::DriveError;
use crate::{LifecycleState, cell_calls};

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
    };
    restore(state, cluster, &request).await.map(|_| true)
}

/// Deletes the cluster's backup. Call it only when no replica is left that could write to it. Returns false
/// if backups are disabled.
pub(crate) async fn destroy(state: &LifecycleState, cluster: &Cluster) -> Result<bool, DriveError> {
    // A dedicated cell has forgotten the cluster by now, and is not trusted to confirm a deletion.
    let mut on_shared_cells = cluster.clone();
    on_shared_cells.cells.retain(|cell| !state.observed.is_dedicated(*cell));
    let response = call_any_cell(state, &on_shared_cells, |mut cell| async move {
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

/// Calls the cluster's own cells, which have its latest changes, and falls back to a shared cell if they are
/// unavailable.
pub async fn call_any_cell<T, F>(
    state: &LifecycleState,
    cluster: &Cluster,
    call: impl Fn(CellClient<Channel>) -> F,
) -> Result<T, DriveError>
where
    F: Future<Output = Result<Response<T>, Status>>,
{
    let failure = match cell_calls::call_one(state, cluster, &call).await.map_err(classify_error) {
        Err(failure @ (DriveError::Cell(_) | DriveError::NoCell)) => failure,
        response => return response,
    };
    let cells = state.db.cells().await?;
    let fallback_cell = any_shared_cell(state, &cells, &cluster.cells);
    let response = call(state.cells.client(fallback_cell.ok_or(failure)?)?).await;
    response.map(Response::into_inner).map_err(|status| classify_error(DriveError::Cell(status)))
}

/// Returns a reachable cell other than `excluded` that may be told about any cluster. A dedicated cell may not.
pub(crate) fn any_shared_cell<'a>(
    state: &LifecycleState,
    cells: &'a [CellRow],
    excluded: &[CellId],
) -> Option<&'a CellRow> {
    cells
        .iter()
        .find(|cell| !cell.dedicated && !excluded.contains(&cell.id) && state.observed.can_write(cell.id))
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
