//! Handlers for a cluster's access entries.

use axum::Json;
use axum::extract::Path;
use axum::http::StatusCode;
use fleet_model::Page;
use fleet_model::access::{AccessEntry, UpdateAccessEntry};

use super::access::ClusterContext;
use super::body::JsonBody;
use super::extract::{NewId, PageQuery, page};
use super::{ApiResult, AppState};
use crate::cluster_access::{admit_lasting_access, change_entries, entries};
use crate::problem::{ApiError, FieldErrors};

const NOT_FOUND: ApiError = ApiError::NotFound("access entry");

#[utoipa::path(get, path = "/api/v1/organizations/{organization}/clusters/{cluster}/access-entries", operation_id = "list_access_entries",
    params(("organization" = String, Path), ("cluster" = String, Path), PageQuery),
    responses((status = 200, body = Page<AccessEntry>)))]
pub(super) async fn list(
    state: AppState,
    ctx: ClusterContext,
    query: PageQuery,
) -> ApiResult<Json<Page<AccessEntry>>> {
    let limit = query.limit()?;
    let mut items = entries(&state, ctx.cluster.id).await?.0;
    items.retain(|entry| entry.name.as_str() > query.after());
    Ok(page(items, limit, |entry| entry.name.to_string()))
}

#[utoipa::path(post, path = "/api/v1/organizations/{organization}/clusters/{cluster}/access-entries", operation_id = "create_access_entry",
    params(("organization" = String, Path), ("cluster" = String, Path)), request_body = AccessEntry,
    responses((status = 201, description = "All replicas enforce the entry, also for existing kubeconfigs.", body = AccessEntry),
        (status = 202, description = "The change is saved but has not reached all of the cluster's cells yet. It is retried automatically.", body = AccessEntry)))]
pub(super) async fn create(
    state: AppState,
    ctx: ClusterContext,
    new_id: NewId,
    JsonBody(entry): JsonBody<AccessEntry>,
) -> ApiResult<(StatusCode, Json<AccessEntry>)> {
    validate(&entry)?;
    admit_lasting_access(&state, &ctx.caller, &ctx.organization, Some(ctx.cluster.id)).await?;
    let ((), is_applied) = change_entries(&state, ctx.cluster.id, |entries| {
        match entries.iter().position(|existing| existing.name == entry.name) {
            None => entries.push(entry.clone()),
            Some(index) if new_id.is_retry && entries[index] == entry => {}
            Some(_) => {
                return Err(ApiError::Conflict(format!("the access entry {} already exists", entry.name)));
            }
        }
        Ok(())
    })
    .await?;
    Ok((if is_applied { StatusCode::CREATED } else { StatusCode::ACCEPTED }, Json(entry)))
}

#[utoipa::path(get, path = "/api/v1/organizations/{organization}/clusters/{cluster}/access-entries/{name}", operation_id = "get_access_entry",
    params(("organization" = String, Path), ("cluster" = String, Path), ("name" = String, Path)),
    responses((status = 200, body = AccessEntry)))]
pub(super) async fn get(
    state: AppState,
    ctx: ClusterContext,
    Path((_organization, _cluster, name)): Path<(String, String, String)>,
) -> ApiResult<Json<AccessEntry>> {
    let all = entries(&state, ctx.cluster.id).await?.0;
    all.into_iter().find(|entry| entry.name.as_str() == name).map(Json).ok_or(NOT_FOUND)
}

#[utoipa::path(patch, path = "/api/v1/organizations/{organization}/clusters/{cluster}/access-entries/{name}", operation_id = "update_access_entry",
    params(("organization" = String, Path), ("cluster" = String, Path), ("name" = String, Path)),
    request_body(content = UpdateAccessEntry, content_type = "application/merge-patch+json"),
    responses((status = 200, description = "All replicas enforce the entry, also for existing kubeconfigs.", body = AccessEntry),
        (status = 202, description = "The change is saved but has not reached all of the cluster's cells yet. It is retried automatically.", body = AccessEntry)))]
pub(super) async fn update(
    state: AppState,
    ctx: ClusterContext,
    Path((_organization, _cluster, name)): Path<(String, String, String)>,
    JsonBody(patch): JsonBody<UpdateAccessEntry>,
) -> ApiResult<(StatusCode, Json<AccessEntry>)> {
    admit_lasting_access(&state, &ctx.caller, &ctx.organization, Some(ctx.cluster.id)).await?;
    let (entry, is_applied) = change_entries(&state, ctx.cluster.id, |entries| {
        let entry = entries.iter_mut().find(|entry| entry.name.as_str() == name).ok_or(NOT_FOUND)?;
        if let Some(principal) = &patch.principal {
            entry.principal.clone_from(principal);
        }
        if let Some(namespaces) = &patch.namespaces {
            entry.namespaces.clone_from(namespaces);
        }
        entry.policy = patch.policy.unwrap_or(entry.policy);
        validate(entry)?;
        Ok(entry.clone())
    })
    .await?;
    Ok((if is_applied { StatusCode::OK } else { StatusCode::ACCEPTED }, Json(entry)))
}

#[utoipa::path(delete, path = "/api/v1/organizations/{organization}/clusters/{cluster}/access-entries/{name}", operation_id = "delete_access_entry",
    params(("organization" = String, Path), ("cluster" = String, Path), ("name" = String, Path)),
    responses((status = 204, description = "No replica accepts the entry any more, and the streams that it allowed have ended."),
        (status = 202, description = "The change is saved but has not reached all of the cluster's cells yet. It is retried automatically.")))]
pub(super) async fn delete(
    state: AppState,
    ctx: ClusterContext,
    Path((_organization, _cluster, name)): Path<(String, String, String)>,
) -> ApiResult<StatusCode> {
    if !entries(&state, ctx.cluster.id).await?.0.iter().any(|entry| entry.name.as_str() == name) {
        return Err(NOT_FOUND);
    }
    // A principal without entries gets those of its role, which may allow more.
    admit_lasting_access(&state, &ctx.caller, &ctx.organization, Some(ctx.cluster.id)).await?;
    let (_, is_applied) = change_entries(&state, ctx.cluster.id, |entries| {
        let index = entries.iter().position(|entry| entry.name.as_str() == name).ok_or(NOT_FOUND)?;
        Ok(entries.remove(index))
    })
    .await?;
    Ok(if is_applied { StatusCode::NO_CONTENT } else { StatusCode::ACCEPTED })
}

fn validate(entry: &AccessEntry) -> ApiResult<()> {
    let mut errors = FieldErrors::default();
    errors.add_nested("", entry.validate());
    errors.into_result()
}
