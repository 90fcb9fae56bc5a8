//! Hibernating and waking a cluster on purpose: a column of its row, which goes to its cells with the assignment.

use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::http::StatusCode;
use base_ids::TenantId;
use fleet_model::{Cluster, Hibernation, Problem};

use super::access::InCluster;
use super::body::{BodyOrDefault, check_description};
use super::clusters::drive_soon;
use super::{Answer, Shared};
use crate::State;
use crate::auth::Caller;
use crate::problem::{Failure, Faults};

/// How long a request waits for the cluster's cells. They are told until they have heard it.
const PATIENCE: Duration = Duration::from_secs(10);

#[utoipa::path(post, path = "/api/v1/organizations/{organization}/clusters/{cluster}/hibernate", operation_id = "hibernate_cluster",
    params(("organization" = String, Path), ("cluster" = String, Path)), request_body = Option<Hibernation>,
    responses((status = 200, description = "The cluster is hibernated. Its API returns 503 with the reason until it is woken. Its pods keep \
     running.", body = Cluster),
        (status = 202, description = "The change is saved but has not reached all of the cluster's cells yet. It is retried automatically.", body = Cluster),
        (status = 400, body = Problem), (status = 401, body = Problem), (status = 403, body = Problem),
        (status = 404, body = Problem), (status = 409, body = Problem), (status = 413, body = Problem),
        (status = 415, body = Problem), (status = 422, body = Problem), (status = 503, body = Problem)))]
pub(super) async fn hibernate(
    state: Shared,
    at: InCluster,
    BodyOrDefault(request): BodyOrDefault<Hibernation>,
) -> Answer<(StatusCode, Json<Cluster>)> {
    let mut faults = Faults::default();
    faults.note("/reason", check_description(&request.reason));
    faults.none()?;
    set(&state, &at, Some(&request.reason)).await
}

#[utoipa::path(post, path = "/api/v1/organizations/{organization}/clusters/{cluster}/wake", operation_id = "wake_cluster",
    params(("organization" = String, Path), ("cluster" = String, Path)),
    responses((status = 200, description = "The cluster is awake and serves requests.", body = Cluster),
        (status = 202, description = "The change is saved but has not reached all of the cluster's cells yet. It is retried automatically.", body = Cluster),
        (status = 400, body = Problem), (status = 401, body = Problem), (status = 403, body = Problem),
        (status = 404, body = Problem), (status = 409, body = Problem), (status = 413, body = Problem),
        (status = 422, body = Problem), (status = 503, body = Problem)))]
pub(super) async fn wake(state: Shared, at: InCluster) -> Answer<(StatusCode, Json<Cluster>)> {
    let answer = set(&state, &at, None).await?;
    if answer.0 == StatusCode::OK {
        // One that hibernated by itself has the same assignment as before.
        let request = fleet_rpc::WakeClusterRequest { cluster_id: at.cluster.id.to_string() };
        crate::replicas::ask(&state, &at.cluster, |mut cell| {
            let request = request.clone();
            async move { cell.wake_cluster(request).await }
        })
        .await?;
    }
    Ok(answer)
}

/// Refuses all but the provider while the cluster is hibernated by the provider.
pub(super) async fn check_not_held(state: &State, caller: &Caller, id: TenantId) -> Answer<()> {
    if !caller.is_provider() && state.db.is_hibernated_by_provider(id).await? {
        return Err(Failure::Forbidden("the operator has hibernated this cluster and must wake it first"));
    }
    Ok(())
}

async fn set(
    state: &Arc<State>,
    at: &InCluster,
    reason: Option<&str>,
) -> Answer<(StatusCode, Json<Cluster>)> {
    let id = at.cluster.id;
    if !state.db.set_hibernation(id, reason, at.caller.is_provider()).await? {
        check_not_held(state, &at.caller, id).await?;
        return Err(Failure::Conflict("the cluster is being created or deleted".to_owned()));
    }
    state.changes.touch();
    let _ = tokio::time::timeout(PATIENCE, drive_soon(state, id)).await;
    let row = state.db.cluster_row(id).await?.ok_or(Failure::NotFound("cluster"))?;
    let code = if row.assigned_generation < row.generation { StatusCode::ACCEPTED } else { StatusCode::OK };
    Ok((code, Json(row.cluster)))
}
