//! Quotas and keys of clusters' stores. All of it is asked of cells: the manager keeps no quota and sees no key.

use axum::Json;
use axum::extract::Path;
use fleet_model::store::{KeysRewrapped, KeysRotated, QuotaUse, RewrapKeys, StoreStatus, UpdateStore};
use fleet_model::{Cluster, Problem};
use fleet_rpc::{RewrapKeysRequest, RotateDataKeyRequest, StoreRequest};
use futures::future::join_all;
use tonic::{Code, Status};

use super::access::InCluster;
use super::body::{Body, BodyOrDefault};
use super::{Answer, Shared};
use crate::db::CellRow;
use crate::lifecycle::driver::DriveError;
use crate::problem::{Failure, Faults};
use crate::{State, replicas};

#[utoipa::path(get, path = "/api/v1/organizations/{organization}/clusters/{cluster}/store", operation_id = "get_store",
    params(("organization" = String, Path), ("cluster" = String, Path)),
    responses((status = 200, description = "The cluster's storage usage, quota and alarms.", body = StoreStatus), (status = 503, body = Problem)))]
pub(super) async fn get(state: Shared, at: InCluster) -> Answer<Json<StoreStatus>> {
    ask(&state, &at.cluster, UpdateStore::default()).await
}

#[utoipa::path(patch, path = "/api/v1/organizations/{organization}/clusters/{cluster}/store", operation_id = "update_store",
    params(("organization" = String, Path), ("cluster" = String, Path)), request_body = UpdateStore,
    responses((status = 200, description = "The new quota is in effect.", body = StoreStatus), (status = 503, body = Problem)))]
pub(super) async fn update(
    state: Shared,
    at: InCluster,
    Body(change): Body<UpdateStore>,
) -> Answer<Json<StoreStatus>> {
    let mut faults = Faults::default();
    for (field, given) in [("/quota_bytes", change.quota_bytes), ("/quota_keys", change.quota_keys)] {
        let fine = given.is_none_or(|quota| (1..=UpdateStore::MOST).contains(&quota));
        faults.note(field, fine.then_some(()).ok_or(format!("must be between 1 and {}", UpdateStore::MOST)));
    }
    faults.none()?;
    ask(&state, &at.cluster, change).await
}

#[utoipa::path(post, path = "/api/v1/organizations/{organization}/clusters/{cluster}/store/rotate-key", operation_id = "rotate_data_key",
    params(("organization" = String, Path), ("cluster" = String, Path)),
    responses((status = 200, description = "Every replica is encrypted with a new data key.", body = KeysRotated),
        (status = 503, description = "A replica did not finish the rotation. No data is lost, and it is safe to retry.", body = Problem)))]
pub(super) async fn rotate_key(state: Shared, at: InCluster) -> Answer<Json<KeysRotated>> {
    let cells = replicas::cells(&state, &at.cluster).await?;
    let mut rotations = Vec::new();
    for cell in &cells {
        let mut client = state.cells.client(cell).map_err(DriveError::from)?;
        let request = RotateDataKeyRequest { cluster_id: at.cluster.id.to_string() };
        rotations.push(async move { client.rotate_data_key(request).await });
    }
    for (answer, cell) in join_all(rotations).await.into_iter().zip(&cells) {
        answer.map_err(|status| match status.code() {
            Code::NotFound => Failure::Unavailable(format!(
                "{} currently has no replica of the cluster: the replica is being added, moved or removed",
                cell.name
            )),
            _ => in_its_words(cell, &status),
        })?;
    }
    Ok(Json(KeysRotated { replicas: cells.len() }))
}

#[utoipa::path(post, path = "/api/v1/cells/{cell}/rewrap", operation_id = "rewrap_keys",
    params(("cell" = String, Path)), request_body = Option<RewrapKeys>,
    responses((status = 200, description = "The result of rewrapping data keys with the newest key-encryption key.", body = KeysRewrapped),
        (status = 404, body = Problem), (status = 503, body = Problem)))]
pub(super) async fn rewrap(
    state: Shared,
    Path(name): Path<String>,
    BodyOrDefault(request): BodyOrDefault<RewrapKeys>,
) -> Answer<Json<KeysRewrapped>> {
    let is_meant = |cell: &CellRow| cell.name.as_str() == name;
    let cell = state.db.cells().await?.into_iter().find(is_meant).ok_or(Failure::NotFound("cell"))?;
    let mut client = state.cells.client(&cell).map_err(DriveError::from)?;
    let answer =
        client.rewrap_keys(RewrapKeysRequest { after: request.after.map(|id| id.to_string()) }).await;
    let done = answer.map_err(|status| in_its_words(&cell, &status))?.into_inner();
    let next: Result<_, base_ids::ParseIdError> = done.continue_after.map(|id| id.parse()).transpose();
    Ok(Json(KeysRewrapped {
        rewrapped: done.rewrapped,
        current: done.current,
        problems: done.problems,
        continue_after: next.map_err(|error| Failure::Internal(error.into()))?,
    }))
}

async fn ask(state: &State, cluster: &Cluster, change: UpdateStore) -> Answer<Json<StoreStatus>> {
    let asked = replicas::ask(state, cluster, |mut cell| {
        let request = StoreRequest {
            cluster_id: cluster.id.to_string(),
            quota_bytes: change.quota_bytes.map(u64::from),
            quota_keys: change.quota_keys.map(u64::from),
        };
        async move { cell.store(request).await }
    });
    let answer = asked.await?;
    let [bytes, keys] = [answer.bytes, answer.keys].map(|given| {
        let fleet_rpc::QuotaUse { used, quota, alarm } = given.unwrap_or_default();
        QuotaUse { used, quota, alarm }
    });
    Ok(Json(StoreStatus { revision: answer.revision, bytes, keys }))
}

/// Only for routes of the provider: a cell's words name files and sockets.
fn in_its_words(cell: &CellRow, status: &Status) -> Failure {
    Failure::Unavailable(format!("{}: {}", cell.name, status.message()))
}
