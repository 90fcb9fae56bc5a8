//! Handlers for the fleet's members, their enrollment tokens and the fleet CA.

use std::sync::Arc;

use axum::Json;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use fleet_model::Page;
use fleet_model::enrollment::{
    CreateEnrollmentToken, EnrollmentToken, EnrollmentTokenInfo, FleetCa, MAX_TOKEN_LIFETIME_SECONDS,
    RotateFleetCa, check_host, check_zone,
};
use fleet_model::fleet::{FleetMember, FleetRole};
use fleet_model::member_disk::ChooseDisk;
use manager_core::CoreState;
use manager_core::problem::{ApiError, FieldErrors};
use manager_db::DbError;
use manager_identity::auth::Caller;
use manager_operations::{OperationsState, ca_rotation, members};

use super::ApiResult;
use super::body::JsonBody;
use super::conditional::PriorRepresentation;
use super::extract::{NewId, PageQuery, page};

#[utoipa::path(get, path = "/api/v1/fleet/members", params(PageQuery), operation_id = "list_fleet_members",
    responses((status = 200, body = Page<FleetMember>)))]
pub(super) async fn list(
    state: State<Arc<OperationsState>>,
    query: PageQuery,
) -> ApiResult<Json<Page<FleetMember>>> {
    let limit = query.limit()?;
    let key = |member: &FleetMember| format!("{}.{}", member.role, member.name);
    // A fleet has few members, so paginate in memory.
    let mut items = members::list(&state).await?;
    items.retain(|member| key(member).as_str() > query.after());
    items.sort_by_cached_key(key);
    items.truncate(usize::try_from(limit + 1).unwrap_or(usize::MAX));
    Ok(page(items, limit, key))
}

#[utoipa::path(delete, path = "/api/v1/fleet/members/{member}", operation_id = "remove_fleet_member",
    params(("member" = String, Path, description = "ID of the member")),
    responses((status = 204, description = "The member is removed, and its certificate is refused from now on."),
        (status = 409, description = "The member is a cell that holds replicas, or a manager that is online.")))]
pub(super) async fn remove(
    state: State<Arc<OperationsState>>,
    Path(id): Path<String>,
) -> ApiResult<(axum::Extension<PriorRepresentation>, StatusCode)> {
    let id = id.parse().map_err(|_| ApiError::NotFound("member"))?;
    let member = members::list(&state).await?.into_iter().find(|member| member.id == id);
    members::remove(&state, id).await?;
    Ok((PriorRepresentation::of(&member), StatusCode::NO_CONTENT))
}

#[utoipa::path(post, path = "/api/v1/fleet/members/{member}/choose-disk", request_body = ChooseDisk,
    operation_id = "choose_member_disk",
    params(("member" = String, Path, description = "ID of the member")),
    responses((status = 204, description = "The member serves from this disk, and its other disks are refused.")))]
pub(super) async fn choose_disk(
    state: State<Arc<OperationsState>>,
    Path(id): Path<String>,
    JsonBody(request): JsonBody<ChooseDisk>,
) -> ApiResult<StatusCode> {
    let id = id.parse().map_err(|_| ApiError::NotFound("member"))?;
    members::disks::choose(&state, id, &request.disk).await?;
    Ok(StatusCode::NO_CONTENT)
}

#[utoipa::path(get, path = "/api/v1/fleet/tokens", params(PageQuery), operation_id = "list_enrollment_tokens",
    responses((status = 200, body = Page<EnrollmentTokenInfo>)))]
pub(super) async fn list_tokens(
    state: State<Arc<CoreState>>,
    query: PageQuery,
) -> ApiResult<Json<Page<EnrollmentTokenInfo>>> {
    let limit = query.limit()?;
    let rows = state.db.enrollment_tokens(query.after(), limit + 1).await?;
    let items: Vec<EnrollmentTokenInfo> = rows.into_iter().map(|row| row.info).collect();
    Ok(page(items, limit, |item| item.id.clone()))
}

#[utoipa::path(post, path = "/api/v1/fleet/tokens", request_body = CreateEnrollmentToken,
    operation_id = "create_enrollment_token",
    responses((status = 201, body = EnrollmentToken)))]
pub(super) async fn create_token(
    state: State<Arc<OperationsState>>,
    caller: Caller,
    new_id: NewId,
    JsonBody(request): JsonBody<CreateEnrollmentToken>,
) -> ApiResult<(StatusCode, Json<EnrollmentToken>)> {
    let mut errors = FieldErrors::default();
    errors.check("/zone", check_zone(&request.zone));
    errors.check("/host", request.host.as_deref().map_or(Ok(()), check_host));
    if request.expires_in_seconds.is_some_and(|seconds| !(1..=MAX_TOKEN_LIFETIME_SECONDS).contains(&seconds))
    {
        errors.check::<(), _>("/expires_in_seconds", Err("must be between 1 second and 7 days"));
    }
    errors.into_result()?;
    if request.role == FleetRole::Manager {
        let reason = "a manager needs no token: it joins with the database URL and the fleet key";
        return Err(ApiError::Contradiction { field: "/role", reason });
    }
    // The previous release could not read the token's row.
    members::check_role_is_available(&state, request.role)
        .map_err(|reason| ApiError::Conflict(reason.to_owned()))?;
    if request.dedicated && request.role != FleetRole::Cell {
        return Err(ApiError::Contradiction { field: "/dedicated", reason: "only a cell can be dedicated" });
    }
    if let Some(shard) = &request.shard {
        if request.role != FleetRole::Cell && !shard.is_default() {
            return Err(ApiError::Contradiction {
                field: "/shard",
                reason: "only a cell belongs to a shard",
            });
        }
        state.config.check_shard(shard)?;
    }

    match members::create_token(&state, new_id.id.simple().to_string(), &request, false, caller.token_id())
        .await
    {
        Ok(token) => Ok((StatusCode::CREATED, Json(token))),
        Err(DbError::Constraint) => {
            Err(ApiError::Conflict("the token of this request was used already".to_owned()))
        }
        Err(error) => Err(error.into()),
    }
}

#[utoipa::path(delete, path = "/api/v1/fleet/tokens/{token}", operation_id = "delete_enrollment_token",
    params(("token" = String, Path, description = "ID of the token")),
    responses((status = 204)))]
pub(super) async fn delete_token(
    state: State<Arc<CoreState>>,
    Path(id): Path<String>,
) -> ApiResult<StatusCode> {
    let is_valid = id.bytes().all(|byte| byte.is_ascii_hexdigit());
    match is_valid && state.db.delete_enrollment_token(&id).await? {
        true => Ok(StatusCode::NO_CONTENT),
        false => Err(ApiError::NotFound("token")),
    }
}

#[utoipa::path(get, path = "/api/v1/fleet/ca", operation_id = "get_fleet_ca",
    responses((status = 200, body = FleetCa)))]
pub(super) async fn ca(state: State<Arc<CoreState>>) -> ApiResult<Json<FleetCa>> {
    Ok(Json(ca_rotation::status(&state).await?))
}

#[utoipa::path(post, path = "/api/v1/fleet/ca/rotate", request_body = RotateFleetCa, operation_id = "rotate_fleet_ca",
    responses((status = 202, description = "The rotation is in progress. It advances as members confirm.", body = FleetCa), (status = 409, description = "The fleet CA has another hash.")))]
pub(super) async fn rotate_ca(
    state: State<Arc<CoreState>>,
    JsonBody(request): JsonBody<RotateFleetCa>,
) -> ApiResult<(StatusCode, Json<FleetCa>)> {
    ca_rotation::start_rotation(&state, &request.ca_hash).await?;
    Ok((StatusCode::ACCEPTED, Json(ca_rotation::status(&state).await?)))
}
