//! Handlers for the brake, the modes of the safeguards, and the confirmation of the clock.

use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use fleet_model::clock::ConfirmClock;
use fleet_model::safeguards::{ApplyBrake, Brake, EnforcedSafeguards};
use manager_core::problem::ApiError;
use manager_core::{CoreState, safeguards};
use manager_operations::{OperationsState, clocks};
use manager_recovery::journal;
use serde_json::Value;

use super::ApiResult;
use super::body::JsonBody;

/// Shorter than the timeout of clients.
const JOURNAL_TIMEOUT: Duration = Duration::from_secs(10);

/// Every member stores the reason. The schema of [`ApplyBrake`] has the same limit.
const MAX_REASON_CHARS: usize = 200;

#[utoipa::path(get, path = "/api/v1/fleet/safeguards", operation_id = "get_safeguards",
    responses((status = 200, body = EnforcedSafeguards)))]
pub(super) async fn get(state: State<Arc<CoreState>>) -> ApiResult<Json<EnforcedSafeguards>> {
    Ok(Json(safeguards::read(&state.db).await?.enforced()))
}

#[utoipa::path(patch, path = "/api/v1/fleet/safeguards", operation_id = "update_safeguards",
    request_body(content = EnforcedSafeguards, content_type = "application/merge-patch+json"),
    responses((status = 200, description = "Members follow within ten seconds.", body = EnforcedSafeguards)))]
pub(super) async fn update(
    state: State<Arc<CoreState>>,
    JsonBody(patch): JsonBody<Value>,
) -> ApiResult<Json<EnforcedSafeguards>> {
    safeguards::patch(&state, &patch).await.map(Json)
}

#[utoipa::path(post, path = "/api/v1/fleet/brake", operation_id = "apply_brake", request_body = ApplyBrake,
    responses((status = 200, description = "Purging, pruning and the deletion of cloud resources pause within ten seconds. A brake that was already applied keeps its reason.", body = Brake)))]
pub(super) async fn apply_brake(
    state: State<Arc<OperationsState>>,
    JsonBody(request): JsonBody<ApplyBrake>,
) -> ApiResult<Json<Brake>> {
    if !(1..=MAX_REASON_CHARS).contains(&request.reason.chars().count()) {
        return Err(ApiError::field("/reason", format!("must have 1 to {MAX_REASON_CHARS} characters")));
    }

    safeguards::apply_brake(&state, &request.reason).await?;
    // The operator's next step may be a restore of the database, which only the journal outlasts.
    if !matches!(tokio::time::timeout(JOURNAL_TIMEOUT, journal::sync(&state)).await, Ok(Ok(()))) {
        return Err(ApiError::Unavailable(
            "the brake is applied, but has not reached the backup store, so a restore of the database would release it"
                .to_owned(),
        ));
    }
    safeguards::read(&state.db).await?.brake.map(Json).ok_or(ApiError::ConcurrentModification)
}

#[utoipa::path(delete, path = "/api/v1/fleet/brake", operation_id = "release_brake",
    responses((status = 204, description = "Everything that has expired in the meantime is deleted."),
        (status = 409, description = "Two copies of the managers' database exist.")))]
pub(super) async fn release_brake(state: State<Arc<OperationsState>>) -> ApiResult<StatusCode> {
    if state.ownership.needs_brake() {
        let reason = "the brake stays applied while two copies of the managers' database exist; see `roadstead fleet \
                      status`";
        return Err(ApiError::Conflict(reason.to_owned()));
    }
    safeguards::release_brake(&state).await.map(|()| StatusCode::NO_CONTENT)
}

#[utoipa::path(post, path = "/api/v1/fleet/confirm-clock", operation_id = "confirm_clock", request_body = ConfirmClock,
    responses((status = 200, description = "Everything that has expired by this time is deleted.", body = ConfirmClock),
        (status = 409, description = "The manager's clock differs from the caller's.")))]
pub(super) async fn confirm_clock(
    state: State<Arc<OperationsState>>,
    JsonBody(request): JsonBody<ConfirmClock>,
) -> ApiResult<Json<ConfirmClock>> {
    clocks::confirm(&state, request.now).await?;
    Ok(Json(ConfirmClock { now: state.now() }))
}
