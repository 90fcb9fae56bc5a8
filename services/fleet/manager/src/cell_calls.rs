//! Sends requests about a cluster to all of its cells, or to the first one that can handle them.
//!
//! Not here: which cells host the cluster (`db`), and when to call them (`driver`, `http`).

use base_ids::CellId;
use fleet_model::Cluster;
use fleet_rpc::cell_client::CellClient;
use fleet_rpc::replica::Role;
use fleet_rpc::{AssignClusterRequest, Assignment, RemoveClusterRequest, Replica};
use futures::future::join_all;
use tonic::transport::Channel;
use tonic::{Code, Response, Status};

use crate::ManagerState;
use crate::db::CellRow;
use crate::lifecycle::driver::DriveError;

/// Returns the cluster's cells, in the order in which they were added.
pub(crate) async fn cells(state: &ManagerState, cluster: &Cluster) -> Result<Vec<CellRow>, DriveError> {
    let all_cells = state.db.cells().await?;
    let row = |id: &CellId| all_cells.iter().find(|cell| cell.id == *id).cloned().ok_or(DriveError::NoCell);
    let cells: Vec<CellRow> = cluster.cells.iter().map(row).collect::<Result<_, _>>()?;
    if cells.is_empty() { Err(DriveError::NoCell) } else { Ok(cells) }
}

/// Fills in the replicas of `assignment` and sends it to all of the cluster's cells concurrently. `Ok` means
/// that all of them have stored it.
pub(crate) async fn assign(
    state: &ManagerState,
    cluster: &Cluster,
    mut assignment: Assignment,
    may_create: bool,
) -> Result<(), DriveError> {
    let cells = cells(state, cluster).await?;
    assignment.founding = may_create;
    let placement = if may_create { None } else { state.db.placement(cluster.id).await? };
    let role = |cell: &CellId| match &placement {
        Some(current) if current.replicas.joining.contains(cell) => Role::Joining,
        Some(current) if !current.replicas.members.contains(cell) => Role::Leaving,
        _ => Role::Member,
    };
    assignment.replicas = cells
        .iter()
        .map(|cell| Replica {
            cell_id: cell.id.to_string(),
            cell_address: cell.rpc_address.to_string(),
            role: role(&cell.id).into(),
        })
        .collect();
    call_all(state, &cells, |mut client| {
        let request = AssignClusterRequest { assignment: Some(assignment.clone()) };
        async move { client.assign_cluster(request).await.map(drop) }
    })
    .await
}

/// Removes the cluster from all of its cells. `Ok` means that all of them have deleted its data.
pub(crate) async fn remove(state: &ManagerState, cluster: &Cluster) -> Result<(), DriveError> {
    let cells = cells(state, cluster).await?;
    call_all(state, &cells, |mut client| {
        let request = RemoveClusterRequest { cluster_id: cluster.id.to_string() };
        async move { client.remove_cluster(request).await.map(drop) }
    })
    .await
}

/// Calls one of the cluster's cells, starting with the leader. It tries the next cell if one is unavailable
/// or cannot handle the request.
pub(crate) async fn call_one<T, F>(
    state: &ManagerState,
    cluster: &Cluster,
    call: impl Fn(CellClient<Channel>) -> F,
) -> Result<T, DriveError>
where
    F: Future<Output = Result<Response<T>, Status>>,
{
    let cells = cells(state, cluster).await?;
    let order = state.observed.by_preference(cluster.id, &cluster.cells);
    let mut failure = DriveError::NoCell;
    for id in order {
        let Some(cell) = cells.iter().find(|cell| cell.id == id) else { continue };
        match call(state.cells.client(cell)?).await {
            Ok(response) => return Ok(response.into_inner()),
            Err(status) => {
                let try_next = matches!(
                    status.code(),
                    Code::Unavailable
                        | Code::NotFound
                        | Code::FailedPrecondition
                        | Code::DeadlineExceeded
                        // These concern only that replica's files or disk.
                        | Code::DataLoss
                        | Code::ResourceExhausted
                );
                failure = DriveError::Cell(status);
                if !try_next {
                    break;
                }
            }
        }
    }
    Err(failure)
}

async fn call_all<F>(
    state: &ManagerState,
    cells: &[CellRow],
    call: impl Fn(CellClient<Channel>) -> F,
) -> Result<(), DriveError>
where
    F: Future<Output = Result<(), Status>>,
{
    let clients: Vec<CellClient<Channel>> =
        cells.iter().map(|cell| state.cells.client(cell)).collect::<Result<_, _>>()?;
    // Call every cell, even if another one fails.
    let results = join_all(clients.into_iter().map(call)).await;
    results.into_iter().collect::<Result<(), Status>>().map_err(DriveError::Cell)
}
