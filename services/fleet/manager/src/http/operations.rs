//! Handlers for operations, receipts, and the available versions and machine types.

use std::sync::Arc;

use axum::Json;
use axum::extract::{FromRequestParts, Path, Query};
use axum::http::request::Parts;
use axum::http::{HeaderName, HeaderValue, header};
use base_ids::{OperationId, TenantId};
use fleet_model::{
    DEFAULT_VERSION, MachineType, NodePool, NodePoolRef, Operation, OperationKind, OperationState, Page,
    Problem, Receipt, Version,
};
use serde::Deserialize;

use super::access::{ClusterContext, OrganizationContext};
use super::extract::{NewId, PageQuery, page};
use super::pools::{delete_pool, new_pool_operation, try_update};
use super::{ApiResult, AppState};
use crate::ManagerState;
use crate::db::{OperationProgress, OperationRow};
use crate::lifecycle::clusters;
use crate::lifecycle::plan::{CancelAction, cancel as plan_cancel};
use crate::problem::ApiError;

/// Filter for the list of operations.
#[derive(Debug, Deserialize, utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
pub(super) struct StateQuery {
    /// Return only operations in this state.
    state: Option<OperationState>,
}

impl<S: Send + Sync> FromRequestParts<S> for StateQuery {
    type Rejection = ApiError;
    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<StateQuery, ApiError> {
        Query::try_from_uri(&parts.uri)
            .map(|Query(query)| query)
            .map_err(|error| ApiError::Invalid(error.body_text()))
    }
}

#[utoipa::path(get, path = "/api/v1/organizations/{organization}/operations", operation_id = "list_operations",
    params(("organization" = String, Path), StateQuery, PageQuery),
    responses((status = 200, description = "The operations, newest first.", body = Page<Operation>), (status = 400, body = Problem),
        (status = 401, body = Problem), (status = 404, body = Problem)))]
pub(super) async fn list(
    state: AppState,
    at: OrganizationContext,
    only: StateQuery,
    query: PageQuery,
) -> ApiResult<Json<Page<Operation>>> {
    let limit = query.limit()?;
    let items = state
        .db
        .operations(at.organization.id, at.only_cluster(), only.state, query.after(), limit + 1)
        .await?;
    Ok(page(items, limit, |item| item.id.to_string()))
}

#[utoipa::path(get, path = "/api/v1/organizations/{organization}/operations/{operation}", operation_id = "get_operation",
    params(("organization" = String, Path), ("operation" = String, Path)),
    responses((status = 200, body = Operation), (status = 401, body = Problem), (status = 404, body = Problem)))]
pub(super) async fn get(
    state: AppState,
    at: OrganizationContext,
    Path(path): Path<(String, String)>,
) -> ApiResult<Json<Operation>> {
    find(&state, &at, &path.1).await.map(|found| Json(found.operation))
}

#[utoipa::path(post, path = "/api/v1/organizations/{organization}/operations/{operation}/cancel", operation_id = "cancel_operation",
    params(("organization" = String, Path), ("operation" = String, Path)),
    responses((status = 200, description = "The operation is canceled. A resource that it was creating is deleted, and a resize is reverted.", body = Operation),
        (status = 400, body = Problem), (status = 401, body = Problem), (status = 403, body = Problem),
        (status = 404, body = Problem), (status = 409, description = "The operation has already finished or cannot be canceled.", body = Problem),
        (status = 422, body = Problem), (status = 503, body = Problem)))]
pub(super) async fn cancel(
    state: AppState,
    at: OrganizationContext,
    new: NewId,
    Path(path): Path<(String, String)>,
) -> ApiResult<Json<Operation>> {
    let found = find(&state, &at, &path.1).await?;
    if new.is_retry && found.operation.state == OperationState::Cancelled {
        return Ok(Json(found.operation));
    }
    let action = match plan_cancel(found.operation.kind, found.operation.state) {
        CancelAction::Refuse(reason) => return Err(ApiError::Conflict(reason.to_owned())),
        action => action,
    };
    let row = state.db.cluster_row(found.cluster_id).await?.ok_or_else(target_missing)?;
    let at = ClusterContext {
        caller: at.caller,
        organization: at.organization,
        role: at.role,
        cluster: row.cluster,
    };
    revert(&state, &at, &found, action).await?;
    // The reversing operation has already ended this one. Replace its generic message with the requester's
    // name.
    let by = OperationProgress {
        state: OperationState::Cancelled,
        percent: found.operation.progress,
        message: format!("cancelled by {}", at.caller.name()),
    };
    state.db.mark_canceled(found.operation.id, &by, state.now()).await?;
    state.changes.notify();
    let ended = state.db.operation(at.organization.id, found.operation.id).await?;
    Ok(Json(ended.ok_or(ApiError::NotFound("operation"))?.operation))
}

/// Starts reversing an operation.
async fn revert(
    state: &Arc<ManagerState>,
    at: &ClusterContext,
    found: &OperationRow,
    action: CancelAction,
) -> ApiResult<()> {
    let pool = async || {
        let id = found.node_pool.ok_or_else(target_missing)?;
        state.db.pool(at.cluster.id, &NodePoolRef::Id(id)).await?.ok_or_else(target_missing)
    };
    match action {
        CancelAction::Refuse(_) => {}
        CancelAction::KeepReplicas => super::replication::reverse(state, at, found).await?,
        CancelAction::DeleteCluster => drop(clusters::delete(state, at.organization.id, &at.cluster).await?),
        CancelAction::DeletePool => {
            let pool = pool().await?;
            let new = new_pool_operation(state, at, OperationKind::NodePoolDelete, &pool, None);
            drop(delete_pool(state, &at.cluster, &pool, new).await?);
        }
        CancelAction::ResizeBack => {
            let before = pool().await?;
            let after = NodePool { size: found.size_before.ok_or_else(target_missing)?, ..before.clone() };
            // A concurrent request has set another size, which also ended this operation.
            if !try_update(state, at, &before, &after).await? {
                return Err(ApiError::Conflict("the node pool was changed at the same time".to_owned()));
            }
        }
    }
    Ok(())
}

fn target_missing() -> ApiError {
    ApiError::Conflict("the operation's target no longer exists".to_owned())
}

async fn find(state: &ManagerState, at: &OrganizationContext, id: &str) -> ApiResult<OperationRow> {
    let missing = || ApiError::NotFound("operation");
    let id: OperationId = id.parse().map_err(|_| missing())?;
    let found = state.db.operation(at.organization.id, id).await?.ok_or_else(missing)?;
    // A token that is limited to one cluster sees only that cluster's operations.
    if at.only_cluster().is_some_and(|only| only != found.cluster_id) {
        return Err(missing());
    }
    Ok(found)
}

#[utoipa::path(get, path = "/api/v1/organizations/{organization}/receipts", operation_id = "list_receipts",
    params(("organization" = String, Path), PageQuery),
    responses((status = 200, body = Page<Receipt>), (status = 400, body = Problem), (status = 401, body = Problem),
        (status = 404, body = Problem)))]
pub(super) async fn receipts(
    state: AppState,
    at: OrganizationContext,
    query: PageQuery,
) -> ApiResult<Json<Page<Receipt>>> {
    let limit = query.limit()?;
    let items = state.db.receipts(at.organization.id, at.only_cluster(), query.after(), limit + 1).await?;
    Ok(page(items, limit, |item| item.cluster.to_string()))
}

#[utoipa::path(get, path = "/api/v1/organizations/{organization}/receipts/{receipt}", operation_id = "get_receipt",
    params(("organization" = String, Path), ("receipt" = String, Path, description = "ID of the deleted cluster")),
    responses((status = 200, body = Receipt), (status = 401, body = Problem), (status = 404, body = Problem)))]
pub(super) async fn receipt(
    state: AppState,
    at: OrganizationContext,
    Path(path): Path<(String, String)>,
) -> ApiResult<Json<Receipt>> {
    let missing = || ApiError::NotFound("receipt");
    let id: TenantId = path.1.parse().map_err(|_| missing())?;
    if at.only_cluster().is_some_and(|only| only != id) {
        return Err(missing());
    }
    let mut found = state.db.receipts(at.organization.id, Some(id), "", 1).await?;
    found.pop().map(Json).ok_or_else(missing)
}

/// Get the public key for verifying receipts. No authentication is required.
#[utoipa::path(get, path = "/api/v1/receipt-key", operation_id = "get_receipt_key", security(()),
    responses((status = 200, description = "The public key (JWK, RFC 7517) that verifies receipt signatures.",
        content_type = "application/jwk+json", body = Object)))]
pub(super) async fn receipt_key(state: AppState) -> ([(HeaderName, HeaderValue); 1], String) {
    let kind = HeaderValue::from_static("application/jwk+json");
    ([(header::CONTENT_TYPE, kind)], state.receipts.public_key().to_string())
}

#[utoipa::path(get, path = "/api/v1/versions", operation_id = "list_versions", params(PageQuery),
    responses((status = 200, body = Page<Version>), (status = 400, body = Problem), (status = 401, body = Problem)))]
pub(super) async fn versions(query: PageQuery) -> ApiResult<Json<Page<Version>>> {
    let limit = query.limit()?;
    let offered = [Version { version: DEFAULT_VERSION.to_owned(), default: true }];
    let items = offered.into_iter().filter(|offer| offer.version.as_str() > query.after()).collect();
    Ok(page(items, limit, |item| item.version.clone()))
}

#[utoipa::path(get, path = "/api/v1/machine-types", operation_id = "list_machine_types", params(PageQuery),
    responses((status = 200, body = Page<MachineType>), (status = 400, body = Problem), (status = 401, body = Problem)))]
pub(super) async fn machine_types(state: AppState, query: PageQuery) -> ApiResult<Json<Page<MachineType>>> {
    let limit = query.limit()?;
    let key = |offer: &MachineType| format!("{}/{}", offer.provider, offer.name);
    let types = state.providers.machine_types().into_iter();
    let items = types
        .filter(|offer| key(offer).as_str() > query.after())
        .take(usize::try_from(limit + 1).unwrap_or(usize::MAX))
        .collect();
    Ok(page(items, limit, key))
}
