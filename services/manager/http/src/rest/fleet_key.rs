//! Handlers for the rotation of the fleet key.

use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use fleet_model::fleet_key::{FleetKeyStatus, RetireFleetKeys, RotateFleetKey};
use manager_lifecycle::LifecycleState;
use manager_operations::fleet_key;

use super::ApiResult;
use super::body::JsonBody;

#[utoipa::path(get, path = "/api/v1/fleet/key", operation_id = "get_fleet_key",
    responses((status = 200, body = FleetKeyStatus)))]
pub(super) async fn status(state: State<Arc<LifecycleState>>) -> ApiResult<Json<FleetKeyStatus>> {
    Ok(Json(fleet_key::status(&state).await?))
}

#[utoipa::path(post, path = "/api/v1/fleet/key/rotate", request_body = RotateFleetKey, operation_id = "rotate_fleet_key",
    responses((status = 202, description = "The key is active. The managers move all stored data to it.", body = FleetKeyStatus),
        (status = 409, description = "The key is not new, or a manager does not have it.")))]
pub(super) async fn rotate(
    state: State<Arc<LifecycleState>>,
    JsonBody(request): JsonBody<RotateFleetKey>,
) -> ApiResult<(StatusCode, Json<FleetKeyStatus>)> {
    fleet_key::rotate(&state, &request.key_id).await?;
    Ok((StatusCode::ACCEPTED, Json(fleet_key::status(&state).await?)))
}

#[utoipa::path(post, path = "/api/v1/fleet/key/retire", request_body = RetireFleetKeys, operation_id = "retire_fleet_keys",
    responses((status = 200, description = "Nothing needs the old keys. Managers accept them until they are removed from \
     the key file.", body = FleetKeyStatus),
        (status = 409, description = "The old keys are still needed.")))]
pub(super) async fn retire(
    state: State<Arc<LifecycleState>>,
    JsonBody(request): JsonBody<RetireFleetKeys>,
) -> ApiResult<Json<FleetKeyStatus>> {
    Ok(Json(fleet_key::retire(&state, request.delete_old_dumps).await?))
}
