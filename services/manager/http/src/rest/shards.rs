//! Handlers for shards, and for the moves of organizations between them.

use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use fleet_model::Page;
use fleet_model::shard::{MoveOrganization, OrganizationShard, ShardInfo};
use manager_lifecycle::LifecycleState;
use manager_operations::shards;

use super::ApiResult;
use super::access::OrganizationContext;
use super::body::JsonBody;
use super::extract::{PageQuery, page};

#[utoipa::path(get, path = "/api/v1/fleet/shards", operation_id = "list_shards", params(PageQuery),
    responses((status = 200, body = Page<ShardInfo>)))]
pub(super) async fn list(
    state: State<Arc<LifecycleState>>,
    query: PageQuery,
) -> ApiResult<Json<Page<ShardInfo>>> {
    let limit = query.limit()?;
    let mut items = shards::list(&state).await?;
    items.retain(|shard| shard.name.as_str() > query.after());
    Ok(page(items, limit, |shard| shard.name.to_string()))
}

#[utoipa::path(get, path = "/api/v1/organizations/{organization}/shard", operation_id = "get_organization_shard",
    params(("organization" = String, Path)),
    responses((status = 200, body = OrganizationShard)))]
pub(super) async fn organization_shard(
    state: State<Arc<LifecycleState>>,
    ctx: OrganizationContext,
) -> ApiResult<Json<OrganizationShard>> {
    Ok(Json(shards::status(&state, ctx.organization.id).await?))
}

#[utoipa::path(post, path = "/api/v1/organizations/{organization}/move", operation_id = "move_organization",
    params(("organization" = String, Path)), request_body = MoveOrganization,
    responses((status = 202, description = "New clusters start in the shard. The others move there while they serve.", body = OrganizationShard),
        (status = 409, description = "The shard does not exist, or has no shared cell.")))]
pub(super) async fn move_organization(
    state: State<Arc<LifecycleState>>,
    ctx: OrganizationContext,
    JsonBody(request): JsonBody<MoveOrganization>,
) -> ApiResult<(StatusCode, Json<OrganizationShard>)> {
    shards::move_organization(&state, ctx.organization.id, &request.shard).await?;
    Ok((StatusCode::ACCEPTED, Json(shards::status(&state, ctx.organization.id).await?)))
}
