//! Handlers for backups: restore points, restores, forks and undeletes.
//!
//! The manager only forwards requests and responses. Only cells see a backup's contents and its key.

use axum::Json;
use axum::extract::Path;
use axum::http::{HeaderMap, StatusCode};
use base_clock::Timestamp;
use base_ids::ClusterId;
use fleet_model::backup::{
    BackupVerification, CreateFork, Fork, RestoreCluster, RestorePoint, RestorePoints, RestoreResult,
    RestoreTarget, RestoreWindow, Undelete,
};
use fleet_model::{Cluster, CreateCluster, Problem};
use fleet_rpc::restore_cluster_request::Action;
use fleet_rpc::restore_point_selector::Which;
use fleet_rpc::{
    BackupPoint, BackupWindow, DeletedObject, ListRestorePointsRequest, RestoreClusterRequest,
    RestoreInPlace, RestorePointSelector, VerifyRestorePointRequest,
};
use tonic::Code;

use super::access::{ClusterContext, OrganizationContext};
use super::body::JsonBody;
use super::credentials::require_ready;
use super::extract::NewId;
use super::{ApiResult, AppState, clusters};
use crate::db::ForkOrigin;
use crate::lifecycle::driver::DriveError;
use crate::lifecycle::{backup, isolation};
use crate::problem::{ApiError, DATA_LOST};
use crate::{ManagerState, backup_verification};

#[utoipa::path(get, path = "/api/v1/organizations/{organization}/clusters/{cluster}/restore-points", operation_id = "list_restore_points",
    params(("organization" = String, Path), ("cluster" = String, Path)),
    responses((status = 200, body = RestorePoints), (status = 409, body = Problem)))]
pub(super) async fn points(state: AppState, ctx: ClusterContext) -> ApiResult<Json<RestorePoints>> {
    require_ready(&ctx.cluster)?;
    let id = ctx.cluster.id;
    let response = backup::call_any_cell(&state, &ctx.cluster, |mut cell| async move {
        cell.list_restore_points(ListRestorePointsRequest { cluster_id: id.to_string() }).await
    })
    .await?;
    let to_window = |window: BackupWindow| {
        Some(RestoreWindow { first: to_restore_point(window.first?), last: to_restore_point(window.last?) })
    };
    let windows = response.windows.into_iter().filter_map(to_window).collect();
    Ok(Json(RestorePoints {
        windows,
        failing: response.failing,
        restoring: response.restoring,
        incomplete: response.incomplete,
    }))
}

#[utoipa::path(get, path = "/api/v1/organizations/{organization}/clusters/{cluster}/restore-points/{point}", operation_id = "get_restore_point",
    description = "Reads and verifies the complete state at this point. The cluster's Kubernetes API serves it \
     read-only under `/history/{revision}`.",
    params(("organization" = String, Path), ("cluster" = String, Path),
        ("point" = String, Path, description = "`latest`, a revision, or an RFC 3339 time")),
    responses((status = 200, body = RestorePoint),
        (status = 409, description = "The backup does not contain this point, or cannot be read.", body = Problem)))]
pub(super) async fn point(
    state: AppState,
    ctx: ClusterContext,
    Path(path): Path<(String, String, String)>,
) -> ApiResult<Json<RestorePoint>> {
    let point = path.2.parse().map_err(|_| ApiError::NotFound("point"))?;
    Ok(Json(to_restore_point(verify(&state, &ctx.cluster, point, false).await?)))
}

#[utoipa::path(post, path = "/api/v1/organizations/{organization}/clusters/{cluster}/restore", operation_id = "restore_cluster",
    request_body = RestoreCluster, params(("organization" = String, Path), ("cluster" = String, Path)),
    responses((status = 200, body = RestoreResult),
        (status = 409, description = "The backup does not contain this point, or cannot be read.", body = Problem)))]
pub(super) async fn restore(
    state: AppState,
    ctx: ClusterContext,
    new_id: NewId,
    JsonBody(request): JsonBody<RestoreCluster>,
) -> ApiResult<Json<RestoreResult>> {
    let action = Action::InPlace(RestoreInPlace { with_rbac: request.with_rbac });
    run_restore(&state, &ctx, new_id, request.point, action).await
}

#[utoipa::path(post, path = "/api/v1/organizations/{organization}/clusters/{cluster}/undelete", operation_id = "undelete",
    request_body = Undelete, params(("organization" = String, Path), ("cluster" = String, Path)),
    responses((status = 200, body = RestoreResult),
        (status = 409, description = "The backup contains no such deleted object, or it cannot be restored.", body = Problem)))]
pub(super) async fn undelete(
    state: AppState,
    ctx: ClusterContext,
    new_id: NewId,
    JsonBody(request): JsonBody<Undelete>,
) -> ApiResult<Json<RestoreResult>> {
    let Undelete { resource, namespace, name } = request;
    let action = Action::Undelete(DeletedObject { resource, namespace, name });
    run_restore(&state, &ctx, new_id, RestoreTarget::Latest, action).await
}

#[utoipa::path(post, path = "/api/v1/organizations/{organization}/forks", operation_id = "fork_cluster",
    request_body = CreateFork, params(("organization" = String, Path)),
    responses((status = 201, description = "The new cluster is ready. If creation takes longer than 10 s, its state is `creating` and \
     `operation` identifies the running operation.", body = Fork,
            headers(("Roadstead-Operation" = String, description = "ID of the operation that creates the cluster"))),
        (status = 409, description = "The name is already in use, the source is quarantined, or the backup does not contain this point or cannot be read.", body = Problem)))]
pub(super) async fn fork(
    state: AppState,
    ctx: OrganizationContext,
    new_id: NewId,
    JsonBody(request): JsonBody<CreateFork>,
) -> ApiResult<(StatusCode, HeaderMap, Json<Fork>)> {
    let source =
        state.db.cluster(ctx.organization.id, &request.source).await?.ok_or(ApiError::NotFound("cluster"))?;
    crate::cluster_access::require_cluster_admin(&state, &ctx.caller, ctx.role, source.id).await?;
    crate::cluster_access::require_grant(&state, &ctx.caller, &ctx.organization, source.id).await?;
    super::hibernation::check_not_hibernated_by_operator(&state, &ctx.caller, source.id).await?;
    // The copy would cause the same fault in a shared cell.
    isolation::check_not_quarantined(&source, "be forked")?;
    // Verify first, so that an unreadable point does not leave a cluster behind.
    let origin = match state.db.fork_origin(ClusterId::from_uuid(new_id.id)).await? {
        Some(stored_origin) => stored_origin,
        None => {
            let by_operator = ctx.caller.is_operator();
            let verified_point = verify(&state, &source, request.point, !by_operator).await?;
            ForkOrigin { source: source.id, state: verified_point, by_operator }
        }
    };
    let provider = Some(source.provider).filter(|name| !name.is_empty());
    let cluster = CreateCluster {
        replicas: request.replicas,
        provider,
        isolation: source.isolation,
        kubernetes_version: Some(source.kubernetes_version),
        spec: source.spec,
        ..CreateCluster::named(request.name)
    };
    let (status, headers, Json(cluster)) =
        clusters::create_from(state, ctx, new_id, cluster, Some(origin)).await?;
    Ok((status, headers, Json(Fork { cluster, point: to_restore_point(origin.state) })))
}

#[utoipa::path(post, path = "/api/v1/fleet/verify-backups", operation_id = "verify_backups",
    description = "Restores the next sample of backups in memory, and those whose last verification failed. No \
     cluster is woken or changed. Waits up to 20 s for the results.",
    responses((status = 200, body = BackupVerification)))]
pub(super) async fn verify_sample(state: AppState) -> ApiResult<Json<BackupVerification>> {
    Ok(Json(backup_verification::run_now(&state).await?))
}

/// Verifies the state at `point`. With `must_fit`, rejects a state that exceeds a new cluster's quota.
async fn verify(
    state: &ManagerState,
    cluster: &Cluster,
    point: RestoreTarget,
    must_fit: bool,
) -> ApiResult<BackupPoint> {
    require_ready(cluster)?;
    let response = backup::call_any_cell(state, cluster, |mut cell| async move {
        let request = VerifyRestorePointRequest {
            cluster_id: cluster.id.to_string(),
            point: Some(to_rpc_point(point)),
            for_fork: must_fit,
            for_recovery: false,
        };
        cell.verify_restore_point(request).await
    });
    Ok(response.await?)
}

async fn run_restore(
    state: &ManagerState,
    ctx: &ClusterContext,
    new_id: NewId,
    point: RestoreTarget,
    action: Action,
) -> ApiResult<Json<RestoreResult>> {
    require_ready(&ctx.cluster)?;
    tracing::info!(tenant = %ctx.cluster.id, by = ctx.caller.name(), %point, ?action, "restore requested");
    let request = RestoreClusterRequest {
        cluster_id: ctx.cluster.id.to_string(),
        request_id: new_id.id.to_string(),
        point: Some(to_rpc_point(point)),
        action: Some(action),
        may_raise_quota: false,
    };
    let response = backup::restore(state, &ctx.cluster, &request).await.map_err(|error| match error {
        DriveError::Cell(status) if status.code() == Code::DataLoss => {
            ApiError::Conflict(DATA_LOST.to_owned())
        }
        DriveError::Cell(status) => {
            tracing::warn!(tenant = %ctx.cluster.id, why = status.message(), "failed to get confirmation of a restore from any cell");
            let reason = "the cluster's cell did not confirm the restore. If it has started, it will run to \
             completion, and the cluster's restore points show `restoring` until then. It is safe to \
             retry";
            ApiError::Unavailable(reason.to_owned())
        }
        other => other.into(),
    })?;
    Ok(Json(RestoreResult {
        point: to_restore_point(response.state.unwrap_or_default()),
        previous_revision: response.previous_revision,
        written: response.written,
        deleted: response.deleted,
        rbac_withheld: response.rbac_withheld,
    }))
}

fn to_rpc_point(point: RestoreTarget) -> RestorePointSelector {
    let which = match point {
        RestoreTarget::Latest => None,
        RestoreTarget::Revision(revision) => Some(Which::Revision(revision)),
        RestoreTarget::Time(time) => Some(Which::UnixMs(time.as_millisecond())),
    };
    RestorePointSelector { which }
}

fn to_restore_point(state: BackupPoint) -> RestorePoint {
    RestorePoint {
        revision: state.revision,
        time: Timestamp::from_millisecond(state.unix_ms).unwrap_or_default(),
    }
}
