//! Handlers for the volumes and snapshots that purged clusters have left in the operator's accounts.

use std::sync::Arc;

use axum::Json;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use fleet_model::Page;
use fleet_model::cloud::RetainedVolume;
use manager_core::CoreState;
use manager_core::problem::ApiError;
use manager_lifecycle::LifecycleState;
use manager_operations::retained_volumes;

use super::ApiResult;
use super::access::OrganizationContext;
use super::extract::{PageQuery, page};

type VolumePath = Path<(String, String, String)>;

async fn find(state: &CoreState, ctx: &OrganizationContext, path: VolumePath) -> ApiResult<RetainedVolume> {
    let Path((_organization, provider, id)) = path;
    let volume = state.db.retained_volume(ctx.organization.id, &provider, &id).await?;
    volume.ok_or(ApiError::NotFound("retained volume"))
}

/// List the volumes and snapshots that purged clusters have left in the operator's accounts
#[utoipa::path(get, path = "/api/v1/organizations/{organization}/retained-volumes", operation_id = "list_retained_volumes",
    params(("organization" = String, Path), PageQuery), responses((status = 200, body = Page<RetainedVolume>)))]
pub(super) async fn list(
    state: State<Arc<CoreState>>,
    ctx: OrganizationContext,
    query: PageQuery,
) -> ApiResult<Json<Page<RetainedVolume>>> {
    let limit = query.limit()?;
    let items = state.db.retained_volumes(ctx.organization.id, query.after(), limit + 1).await?;
    Ok(page(items, limit, |volume| format!("{}/{}", volume.provider, volume.id)))
}

#[utoipa::path(get, path = "/api/v1/organizations/{organization}/retained-volumes/{provider}/{id}", operation_id = "get_retained_volume",
    params(("organization" = String, Path), ("provider" = String, Path), ("id" = String, Path)),
    responses((status = 200, body = RetainedVolume)))]
pub(super) async fn get(
    state: State<Arc<CoreState>>,
    ctx: OrganizationContext,
    path: VolumePath,
) -> ApiResult<Json<RetainedVolume>> {
    find(&state, &ctx, path).await.map(Json)
}

/// Delete a retained volume with its data
#[utoipa::path(delete, path = "/api/v1/organizations/{organization}/retained-volumes/{provider}/{id}", operation_id = "delete_retained_volume",
    params(("organization" = String, Path), ("provider" = String, Path), ("id" = String, Path)),
    responses((status = 204, description = "The provider has accepted the deletion. The volume stays listed until it is gone."),
        (status = 409, description = "The caller is an operator, and the admins were not notified 30 days ago.")))]
pub(super) async fn delete(
    state: State<Arc<LifecycleState>>,
    ctx: OrganizationContext,
    path: VolumePath,
) -> ApiResult<StatusCode> {
    let volume = find(&state, &ctx, path).await?;
    retained_volumes::delete(&state, &ctx.organization, &volume, ctx.caller.is_operator()).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Tell the organization's admins that the operator may delete its retained volumes in 30 days
#[utoipa::path(post, path = "/api/v1/organizations/{organization}/retained-volume-notices", operation_id = "create_retained_volume_notice",
    params(("organization" = String, Path)),
    responses((status = 200, description = "All retained volumes of the organization, in one page.", body = Page<RetainedVolume>)))]
pub(super) async fn notify(
    state: State<Arc<LifecycleState>>,
    ctx: OrganizationContext,
) -> ApiResult<Json<Page<RetainedVolume>>> {
    Ok(Json(Page { items: retained_volumes::notify_admins(&state, &ctx.organization).await?, next: None }))
}
