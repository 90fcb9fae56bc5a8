//! Handlers for the operator's name, look and links.

use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use fleet_model::branding::Branding;
use manager_core::{CoreState, branding};
use serde_json::Value;

use super::ApiResult;
use super::body::JsonBody;

#[utoipa::path(get, path = "/api/v1/branding", operation_id = "get_branding", security(()),
    responses((status = 200, body = Branding)))]
pub(super) async fn get_public(state: State<Arc<CoreState>>) -> Json<Branding> {
    Json(Branding::clone(&state.branding()))
}

#[utoipa::path(get, path = "/api/v1/fleet/branding", operation_id = "get_fleet_branding",
    responses((status = 200, body = Branding)))]
pub(super) async fn get(state: State<Arc<CoreState>>) -> ApiResult<Json<Branding>> {
    Ok(Json(branding::read(&state.db).await?))
}

#[utoipa::path(patch, path = "/api/v1/fleet/branding", operation_id = "update_fleet_branding",
    request_body(content = Branding, content_type = "application/merge-patch+json"),
    responses((status = 200, body = Branding)))]
pub(super) async fn update(
    state: State<Arc<CoreState>>,
    JsonBody(patch): JsonBody<Value>,
) -> ApiResult<Json<Branding>> {
    branding::patch(&state, &patch).await.map(Json)
}
