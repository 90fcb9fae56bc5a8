//! Handlers that list a cluster's cloud volumes and snapshots, delete a snapshot and hand over a volume.

use std::sync::Arc;

use axum::Json;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use fleet_model::Page;
use fleet_model::volumes::{ClusterVolume, DeleteSnapshotQuery, VolumesQuery};
use manager_core::problem::ApiError;
use manager_lifecycle::cloud::handover;
use manager_lifecycle::{LifecycleState, cell_calls};

use super::ApiResult;
use super::access::ClusterContext;

/// List a cluster's cloud volumes and snapshots. This wakes the cluster.
#[utoipa::path(get, path = "/api/v1/organizations/{organization}/clusters/{cluster}/volumes", operation_id = "list_cluster_volumes",
    params(("organization" = String, Path), ("cluster" = String, Path)),
    responses((status = 200, description = "All of them in one page, oldest first, with the volumes that were handed over.", body = Page<ClusterVolume>)))]
pub(super) async fn list(
    state: State<Arc<LifecycleState>>,
    ctx: ClusterContext,
) -> ApiResult<Json<Page<ClusterVolume>>> {
    Ok(Json(Page { items: cell_calls::query(&state, &ctx.cluster, &VolumesQuery {}).await?, next: None }))
}

/// Delete a scheduled or last snapshot before it expires, with the rest of its set. No undo or restore can use their
/// data afterwards.
#[utoipa::path(delete, path = "/api/v1/organizations/{organization}/clusters/{cluster}/snapshots/{snapshot}", operation_id = "delete_volume_snapshot",
    params(("organization" = String, Path), ("cluster" = String, Path),
        ("snapshot" = String, Path, description = "The provider's ID of the snapshot")),
    responses((status = 204, description = "The deletion has started. The snapshot is listed as `deleting` until it is gone."),
        (status = 409, description = "The snapshot has a VolumeSnapshot, is not ready, or is being copied into a volume.")))]
pub(super) async fn delete_snapshot(
    state: State<Arc<LifecycleState>>,
    ctx: ClusterContext,
    Path((_organization, _cluster, id)): Path<(String, String, String)>,
) -> ApiResult<StatusCode> {
    let exists = cell_calls::query(&state, &ctx.cluster, &DeleteSnapshotQuery { id }).await?;
    exists.then_some(StatusCode::NO_CONTENT).ok_or(ApiError::NotFound("snapshot"))
}

/// Hand over a detached volume, so that a cluster outside the fleet can use it. This cannot be undone.
#[utoipa::path(post, path = "/api/v1/organizations/{organization}/clusters/{cluster}/volumes/{volume}/hand-over", operation_id = "hand_over_volume",
    params(("organization" = String, Path), ("cluster" = String, Path),
        ("volume" = String, Path, description = "The provider's ID of the volume")),
    responses((status = 204, description = "The volume no longer belongs to the fleet. A repeated request finishes an interrupted one."),
        (status = 409, description = "The volume is attached, or it is in the operator's account and lacks the operator's approval.")))]
pub(super) async fn hand_over(
    state: State<Arc<LifecycleState>>,
    ctx: ClusterContext,
    Path((_organization, _cluster, volume)): Path<(String, String, String)>,
) -> ApiResult<StatusCode> {
    handover::hand_over(&state, ctx.organization.id, &ctx.cluster, &volume).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Allow the organization's admins to hand over a volume in the operator's account.
#[utoipa::path(post, path = "/api/v1/organizations/{organization}/clusters/{cluster}/volumes/{volume}/approve-handover", operation_id = "approve_volume_handover",
    params(("organization" = String, Path), ("cluster" = String, Path),
        ("volume" = String, Path, description = "The provider's ID of the volume")),
    responses((status = 204, description = "The handover is approved. The volume has not changed.")))]
pub(super) async fn approve_handover(
    state: State<Arc<LifecycleState>>,
    ctx: ClusterContext,
    Path((_organization, _cluster, volume)): Path<(String, String, String)>,
) -> ApiResult<StatusCode> {
    handover::approve(&state, &ctx.cluster, &volume).await?;
    Ok(StatusCode::NO_CONTENT)
}
