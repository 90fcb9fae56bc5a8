//! Handlers for backups: restore points and verification. See also `restores` and `forks`.
//!
//! The manager only forwards requests and responses. Only cells see a backup's contents and its key.

use std::sync::Arc;

use axum::Json;
use axum::extract::{Path, State};
use fleet_model::Cluster;
use fleet_model::backup::{BackupVerification, RequestedPoint, RestorePoint, RestorePoints, RestoreWindow};
use fleet_model::plan::ClusterLimits;
use fleet_rpc::{BackupPoint, BackupWindow, ListRestorePointsRequest, VerifyRestorePointRequest};
use manager_core::problem::ApiError;
use manager_lifecycle::driver::DriveError;
use manager_lifecycle::restore::{to_restore_point, to_rpc_point};
use manager_lifecycle::{LifecycleState, backup};
use manager_recovery::backup_verification;

use super::ApiResult;
use super::access::ClusterContext;
use super::credentials::require_ready;

#[utoipa::path(get, path = "/api/v1/organizations/{organization}/clusters/{cluster}/restore-points", operation_id = "list_restore_points",
    params(("organization" = String, Path), ("cluster" = String, Path)),
    responses((status = 200, body = RestorePoints)))]
pub(super) async fn points(
    state: State<Arc<LifecycleState>>,
    ctx: ClusterContext,
) -> ApiResult<Json<RestorePoints>> {
    require_ready(&ctx.cluster)?;
    let id = ctx.cluster.id;
    let response =
        backup::call_any_cell(&state, &ctx.cluster, backup::StandIn::IfLost, |mut cell| async move {
            cell.list_restore_points(ListRestorePointsRequest { cluster_id: id.to_string() }).await
        })
        .await
        .map_err(backup_error)?;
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
        ("point" = String, Path, description = "`latest`, a revision, an RFC 3339 time, or `before:REVISION`")),
    responses((status = 200, body = RestorePoint),
        (status = 409, description = "The backup does not contain this point, or cannot be read.")))]
pub(super) async fn point(
    state: State<Arc<LifecycleState>>,
    ctx: ClusterContext,
    Path(path): Path<(String, String, String)>,
) -> ApiResult<Json<RestorePoint>> {
    let point = path.2.parse().map_err(|_| ApiError::NotFound("point"))?;
    Ok(Json(to_restore_point(verify(&state, &ctx.cluster, point, None, backup::StandIn::IfLost).await?)))
}

#[utoipa::path(post, path = "/api/v1/fleet/verify-backups", operation_id = "verify_backups",
    description = "Restores the next sample of backups in memory, and those whose last verification failed. No \
     cluster is woken or changed. Waits up to 20 s for the results.",
    responses((status = 200, body = BackupVerification)))]
pub(super) async fn verify_sample(state: State<Arc<LifecycleState>>) -> ApiResult<Json<BackupVerification>> {
    Ok(Json(backup_verification::run_now(&state).await?))
}

/// Verifies the state at `point`. With `must_fit`, rejects a state that exceeds the quota of a new cluster with those
/// limits.
pub(super) async fn verify(
    state: &LifecycleState,
    cluster: &Cluster,
    point: RequestedPoint,
    must_fit: Option<ClusterLimits>,
    stand_in: backup::StandIn,
) -> ApiResult<BackupPoint> {
    require_ready(cluster)?;
    let point = backup::resolve_point(state, cluster, point).await?;
    let response = backup::call_any_cell(state, cluster, stand_in, |mut cell| async move {
        let request = VerifyRestorePointRequest {
            cluster_id: cluster.id.to_string(),
            point: Some(to_rpc_point(point)),
            for_fork: must_fit.is_some(),
            fork_storage_mib: must_fit.and_then(|limits| limits.storage_mib),
            for_recovery: false,
        };
        cell.verify_restore_point(request).await
    });
    response.await.map_err(backup_error)
}

/// A backup that is full or cannot be read is a conflict, as it is for a restore. The cell itself has responded.
fn backup_error(error: DriveError) -> ApiError {
    match error {
        DriveError::Backup { message, .. } => ApiError::Conflict(message),
        other => other.into(),
    }
}
