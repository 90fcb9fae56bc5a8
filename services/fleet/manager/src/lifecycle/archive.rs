//! The archive's part in a cluster's life: a fork is filled before it is ready, and a deletion destroys it.

use fleet_model::Cluster;
use fleet_rpc::archive_point::Which;
use fleet_rpc::cell_client::CellClient;
use fleet_rpc::restore_cluster_request::Action;
use fleet_rpc::{ArchivePoint, DestroyArchiveRequest, RestoreClusterRequest, RestoreClusterResponse};
use tonic::transport::Channel;
use tonic::{Code, Response, Status};

use super::driver::DriveError;
use crate::{State, replicas};

/// Fills a new cluster from its source's archive, if it is a fork. May be repeated.
pub(super) async fn fill(state: &State, cluster: &Cluster) -> Result<(), DriveError> {
    let Some(origin) = state.db.origin(cluster.id).await? else { return Ok(()) };
    let request = RestoreClusterRequest {
        cluster_id: cluster.id.to_string(),
        request_id: cluster.id.to_string(),
        point: Some(ArchivePoint { which: Some(Which::Exact(origin.state)) }),
        action: Some(Action::ForkOf(origin.source.to_string())),
        may_raise_quota: origin.by_provider,
    };
    restore(state, cluster, &request).await.map(drop)
}

/// Once no replica is left that could write to it. False where the fleet keeps no archive.
pub(super) async fn destroy(state: &State, cluster: &Cluster) -> Result<bool, DriveError> {
    let answer = ask_any(state, cluster, |mut cell| async move {
        cell.destroy_archive(DestroyArchiveRequest { cluster_id: cluster.id.to_string() }).await
    });
    Ok(answer.await?.destroyed)
}

/// Has the cluster's leader carry out `request`.
pub(crate) async fn restore(
    state: &State,
    cluster: &Cluster,
    request: &RestoreClusterRequest,
) -> Result<RestoreClusterResponse, DriveError> {
    let answer =
        replicas::ask(state, cluster, |mut cell| async move { cell.restore_cluster(request.clone()).await });
    answer.await.map_err(recognize)
}

/// Asks the cluster's own cells, which have its newest changes, and any other when those are away.
pub(crate) async fn ask_any<T, F>(
    state: &State,
    cluster: &Cluster,
    call: impl Fn(CellClient<Channel>) -> F,
) -> Result<T, DriveError>
where
    F: Future<Output = Result<Response<T>, Status>>,
{
    let failure = match replicas::ask(state, cluster, &call).await.map_err(recognize) {
        Err(failure @ (DriveError::Cell(_) | DriveError::NoCell)) => failure,
        answer => return answer,
    };
    let cells = state.db.cells().await?;
    let other =
        cells.iter().find(|cell| !cluster.cells.contains(&cell.id) && state.observed.is_reachable(cell.id));
    let answer = call(state.cells.client(other.ok_or(failure)?)?).await;
    answer.map(Response::into_inner).map_err(|status| recognize(DriveError::Cell(status)))
}

/// Picks out the answers that are meant for the tenant (`archive.proto`).
fn recognize(error: DriveError) -> DriveError {
    match error {
        DriveError::Cell(status) if matches!(status.code(), Code::OutOfRange | Code::Aborted) => {
            DriveError::Archive {
                why: status.message().to_owned(),
                transient: status.code() == Code::Aborted,
            }
        }
        other => other,
    }
}
