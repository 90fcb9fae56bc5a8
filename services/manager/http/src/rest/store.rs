//! Handlers for clusters' storage quotas and keys. All requests are forwarded to cells: the manager stores no
//! quota and sees no key.

use std::sync::Arc;

use axum::Json;
use axum::extract::{Path, State};
use fleet_model::Cluster;
use fleet_model::store::{
    QuotaUsage, RewrapKeys, RewrapKeysResult, RotateKeyResult, StorageStatus, UpdateStorage,
};
use fleet_rpc::{RewrapKeysRequest, RotateDataKeyRequest, StoreRequest};
use futures::future::join_all;
use manager_core::problem::{ApiError, FieldErrors};
use manager_db::CellRow;
use manager_lifecycle::driver::DriveError;
use manager_lifecycle::{LifecycleState, cell_calls};
use tonic::{Code, Status};

use super::ApiResult;
use super::access::ClusterContext;
use super::body::{JsonBody, JsonBodyOrDefault};

#[utoipa::path(get, path = "/api/v1/organizations/{organization}/clusters/{cluster}/storage", operation_id = "get_storage",
    params(("organization" = String, Path), ("cluster" = String, Path)),
    responses((status = 200, description = "The cluster's storage usage, quota and alarms.", body = StorageStatus)))]
pub(super) async fn get(
    state: State<Arc<LifecycleState>>,
    ctx: ClusterContext,
) -> ApiResult<Json<StorageStatus>> {
    call_store(&state, &ctx.cluster, UpdateStorage::default()).await
}

#[utoipa::path(patch, path = "/api/v1/organizations/{organization}/clusters/{cluster}/storage", operation_id = "update_storage",
    params(("organization" = String, Path), ("cluster" = String, Path)), request_body = UpdateStorage,
    responses((status = 200, description = "The new quota is in effect.", body = StorageStatus)))]
pub(super) async fn update(
    state: State<Arc<LifecycleState>>,
    ctx: ClusterContext,
    JsonBody(change): JsonBody<UpdateStorage>,
) -> ApiResult<Json<StorageStatus>> {
    let mut errors = FieldErrors::default();
    for (field, requested) in [("/quota_bytes", change.quota_bytes), ("/quota_keys", change.quota_keys)] {
        let is_valid = requested.is_none_or(|quota| (1..=UpdateStorage::MAX_QUOTA).contains(&quota));
        errors.check(
            field,
            is_valid.then_some(()).ok_or(format!("must be between 1 and {}", UpdateStorage::MAX_QUOTA)),
        );
    }
    let min = UpdateStorage::MIN_MEMORY_MIB;
    let max = UpdateStorage::MAX_QUOTA;
    let is_valid = change.quota_memory_mib.is_none_or(|mib| mib == 0 || (min..=max).contains(&mib));
    errors.check(
        "/quota_memory_mib",
        is_valid.then_some(()).ok_or(format!("must be 0, or at least {min} and at most {max}")),
    );
    errors.into_result()?;
    call_store(&state, &ctx.cluster, change).await
}

#[utoipa::path(post, path = "/api/v1/organizations/{organization}/clusters/{cluster}/storage/rotate-key", operation_id = "rotate_data_key",
    params(("organization" = String, Path), ("cluster" = String, Path)),
    responses((status = 200, description = "Every replica is encrypted with a new data key.", body = RotateKeyResult),
        (status = 503, description = "A replica did not finish the rotation. No data is lost, and it is safe to retry.")))]
pub(super) async fn rotate_key(
    state: State<Arc<LifecycleState>>,
    ctx: ClusterContext,
) -> ApiResult<Json<RotateKeyResult>> {
    cell_calls::require_cells(&ctx.cluster)?;
    let cells = cell_calls::cells(&state, &ctx.cluster).await?;
    let mut rotations = Vec::new();
    for cell in &cells {
        let mut client = state.cells.client(cell).map_err(DriveError::from)?;
        let request = RotateDataKeyRequest { cluster_id: ctx.cluster.id.to_string() };
        rotations.push(async move { client.rotate_data_key(request).await });
    }
    for (response, cell) in join_all(rotations).await.into_iter().zip(&cells) {
        response.map_err(|status| match status.code() {
            Code::NotFound => ApiError::NotReady(format!(
                "{} currently has no replica of the cluster: the replica is being added, moved or removed",
                cell.name
            )),
            _ => cell_error(cell, &status),
        })?;
    }
    Ok(Json(RotateKeyResult { replicas: cells.len() }))
}

#[utoipa::path(post, path = "/api/v1/cells/{cell}/rewrap", operation_id = "rewrap_keys",
    params(("cell" = String, Path)), request_body = Option<RewrapKeys>,
    responses((status = 200, description = "The result of rewrapping data keys with the newest key-encryption key.", body = RewrapKeysResult)))]
pub(super) async fn rewrap(
    state: State<Arc<LifecycleState>>,
    Path(name): Path<String>,
    JsonBodyOrDefault(request): JsonBodyOrDefault<RewrapKeys>,
) -> ApiResult<Json<RewrapKeysResult>> {
    let is_requested = |cell: &CellRow| cell.name.as_str() == name;
    let cell = state.db.cells().await?.into_iter().find(is_requested).ok_or(ApiError::NotFound("cell"))?;
    let mut client = state.cells.client(&cell).map_err(DriveError::from)?;
    let response =
        client.rewrap_keys(RewrapKeysRequest { after: request.after.map(|id| id.to_string()) }).await;
    let result = response.map_err(|status| cell_error(&cell, &status))?.into_inner();
    let next: Result<_, base_ids::ParseIdError> = result.continue_after.map(|id| id.parse()).transpose();
    Ok(Json(RewrapKeysResult {
        rewrapped: result.rewrapped,
        current: result.current,
        problems: result.problems,
        continue_after: next.map_err(|error| ApiError::Internal(error.into()))?,
    }))
}

async fn call_store(
    state: &LifecycleState,
    cluster: &Cluster,
    change: UpdateStorage,
) -> ApiResult<Json<StorageStatus>> {
    cell_calls::require_cells(cluster)?;
    let call = cell_calls::call_one(state, cluster, |mut cell| {
        let request = StoreRequest {
            cluster_id: cluster.id.to_string(),
            quota_bytes: change.quota_bytes.map(u64::from),
            quota_keys: change.quota_keys.map(u64::from),
            quota_memory_bytes: change.quota_memory_mib.map(|mib| u64::from(mib) << 20),
        };
        async move { cell.store(request).await }
    });
    let response = call.await?;
    if change.quota_memory_mib.is_some() && response.memory.is_none() {
        let message = "the cluster's cell must be upgraded before it can set a memory budget";
        return Err(ApiError::Unavailable(message.to_owned()));
    }
    let convert = |fleet_rpc::QuotaUsage { used, quota, alarm }| QuotaUsage { used, quota, alarm };
    let [bytes, keys] = [response.bytes, response.keys].map(|usage| convert(usage.unwrap_or_default()));
    Ok(Json(StorageStatus { revision: response.revision, bytes, keys, memory: response.memory.map(convert) }))
}

/// Passes on a cell's error message. Use it only for operator routes, because the message can name files and
/// sockets.
fn cell_error(cell: &CellRow, status: &Status) -> ApiError {
    ApiError::Unavailable(format!("{}: {}", cell.name, status.message()))
}
