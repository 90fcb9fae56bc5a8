//! Handlers for the manager's backups and for disaster recovery, and the middleware that keeps requests away from a
//! restored database.

use std::sync::Arc;

use axum::Json;
use axum::extract::{Request, State};
use axum::http::{Method, StatusCode};
use axum::middleware::Next;
use axum::response::Response;
use fleet_model::Cluster;
use fleet_model::recovery::{
    ChooseReplica, ManagerBackup, QuorumRecoveryPlan, QuorumRecoveryResult, RecoverQuorum, RecoveryStatus,
};
use manager_core::problem::{ApiError, FieldErrors};
use manager_lifecycle::LifecycleState;
use manager_lifecycle::backup_store::BucketError;
use manager_lifecycle::freshness::{self, Freshness};
use manager_recovery::disaster_recovery::{backups, histories, lost_clusters, lost_quorum, ties};
use manager_recovery::{RecoveryError, journal};

use super::ApiResult;
use super::access::ClusterContext;
use super::body::JsonBody;

/// Holds a request back while a restored database is brought up to date, because it may accept revoked credentials
/// until then. Afterwards, gives a change that may have revoked one a moment to reach the bucket.
pub(super) async fn guard(
    State(state): State<Arc<LifecycleState>>,
    request: Request,
    next: Next,
) -> ApiResult<Response> {
    if freshness::wait_until_current(&state).await? == Freshness::Outdated {
        let message = "the manager's database was restored and is being brought up to date; try again";
        return Err(ApiError::Unavailable(message.to_owned()));
    }
    let may_revoke = [Method::DELETE, Method::PATCH, Method::PUT].contains(request.method())
        && !request.uri().path().contains("/clusters/");
    let response = next.run(request).await;
    if may_revoke && response.status().is_success() {
        journal::flush(&state).await;
    }
    Ok(response)
}

#[utoipa::path(post, path = "/api/v1/fleet/backups", operation_id = "back_up_manager",
    responses((status = 201, description = "A dump of the manager's database is in the bucket.", body = ManagerBackup),
        (status = 409, description = "The manager has no bucket.")))]
pub(super) async fn back_up(
    state: State<Arc<LifecycleState>>,
) -> ApiResult<(StatusCode, Json<ManagerBackup>)> {
    match backups::back_up(&state).await {
        Ok(backup) => Ok((StatusCode::CREATED, Json(backup))),
        Err(RecoveryError::Db(error)) => Err(error.into()),
        Err(error @ RecoveryError::NoBucket) => Err(ApiError::Conflict(error.to_string())),
        // Only the operator can call this, so the details may be shown.
        Err(error @ RecoveryError::Bucket(BucketError::Full(_))) => {
            Err(ApiError::Conflict(base_error::chain(&error).to_string()))
        }
        Err(error) => Err(ApiError::Unavailable(base_error::chain(&error).to_string())),
    }
}

#[utoipa::path(get, path = "/api/v1/fleet/recovery", operation_id = "get_recovery_status",
    responses((status = 200, body = RecoveryStatus)))]
pub(super) async fn status(state: State<Arc<LifecycleState>>) -> ApiResult<Json<RecoveryStatus>> {
    Ok(Json(manager_recovery::status(&state).await?))
}

#[utoipa::path(post, path = "/api/v1/organizations/{organization}/clusters/{cluster}/rebuild", operation_id = "rebuild_cluster",
    params(("organization" = String, Path), ("cluster" = String, Path)),
    responses((status = 202, description = "The cluster is restored from its backup, with the same identity. It stays on those of its cells that are not lost.", body = RecoveryStatus),
        (status = 409, description = "The cluster has a replica that is neither damaged nor on a lost cell.")))]
pub(super) async fn rebuild(
    state: State<Arc<LifecycleState>>,
    ctx: ClusterContext,
) -> ApiResult<(StatusCode, Json<RecoveryStatus>)> {
    lost_clusters::recover_cluster(&state, ctx.cluster.id).await?;
    Ok((StatusCode::ACCEPTED, Json(manager_recovery::status(&state).await?)))
}

#[utoipa::path(post, path = "/api/v1/organizations/{organization}/clusters/{cluster}/accept-state", operation_id = "accept_cluster_state",
    params(("organization" = String, Path), ("cluster" = String, Path)),
    responses((status = 200, description = "The cluster continues from the state of its replicas. Another history in its backup stays restorable until it expires.", body = Cluster)))]
pub(super) async fn accept_state(
    state: State<Arc<LifecycleState>>,
    ctx: ClusterContext,
) -> ApiResult<Json<Cluster>> {
    histories::accept_state(&state, &ctx.cluster).await?;
    Ok(Json(ctx.cluster))
}

#[utoipa::path(post, path = "/api/v1/organizations/{organization}/clusters/{cluster}/dismiss-copy", operation_id = "dismiss_cluster_copy",
    description = "Dismisses the copies of replicas that differed from the others. For a deleted cluster, pass its ID.",
    params(("organization" = String, Path), ("cluster" = String, Path)),
    responses((status = 200, description = "Each copy is erased once the cluster has left its cell. The replicas do not change.", body = Cluster)))]
pub(super) async fn dismiss_copy(
    state: State<Arc<LifecycleState>>,
    ctx: ClusterContext,
) -> ApiResult<Json<Cluster>> {
    histories::dismiss_copy(&state, &ctx.cluster).await?;
    Ok(Json(ctx.cluster))
}

#[utoipa::path(post, path = "/api/v1/organizations/{organization}/clusters/{cluster}/choose-replica", operation_id = "choose_cluster_replica",
    params(("organization" = String, Path), ("cluster" = String, Path)), request_body = ChooseReplica,
    responses((status = 200, description = "The cluster continues from the chosen replica. The other cells keep a copy of theirs until it is dismissed.", body = Cluster),
        (status = 409, description = "The replica is not in a tie, a cell that is not lost does not respond, or a copy cannot be kept.")))]
pub(super) async fn choose_replica(
    state: State<Arc<LifecycleState>>,
    ctx: ClusterContext,
    JsonBody(request): JsonBody<ChooseReplica>,
) -> ApiResult<Json<Cluster>> {
    ties::choose_replica(&state, ctx.cluster.id, &request.cell).await?;
    let row = state.db.cluster_row(ctx.cluster.id).await?;
    Ok(Json(row.ok_or(ApiError::NotFound("cluster"))?.cluster))
}

#[utoipa::path(get, path = "/api/v1/fleet/quorum-recovery", operation_id = "preview_quorum_recovery",
    responses((status = 200, description = "The clusters whose majority was on lost cells, and the replica from which each would continue.", body = QuorumRecoveryPlan)))]
pub(super) async fn preview_quorum_recovery(
    state: State<Arc<LifecycleState>>,
) -> ApiResult<Json<QuorumRecoveryPlan>> {
    Ok(Json(lost_quorum::preview(&state).await?))
}

#[utoipa::path(post, path = "/api/v1/fleet/quorum-recovery", operation_id = "recover_quorum", request_body = RecoverQuorum,
    responses((status = 200, description = "The clusters continue from their survivors, except those that are listed. Writes that a survivor lacks are lost.", body = QuorumRecoveryResult)))]
pub(super) async fn recover_quorum(
    state: State<Arc<LifecycleState>>,
    JsonBody(request): JsonBody<RecoverQuorum>,
) -> ApiResult<Json<QuorumRecoveryResult>> {
    let mut errors = FieldErrors::default();
    if request.survivors.len() > RecoverQuorum::MAX_CLUSTERS {
        let too_many: Result<(), String> =
            Err(format!("must have at most {} items", RecoverQuorum::MAX_CLUSTERS));
        errors.check("/survivors", too_many);
    }
    errors.into_result()?;

    Ok(Json(lost_quorum::recover(&state, &request.survivors).await?))
}
