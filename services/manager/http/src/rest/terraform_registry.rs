//! Handlers of Terraform's registry protocols. The archives of the provider are served by `clients`.

use std::sync::Arc;

use axum::Json;
use axum::extract::rejection::PathRejection;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use manager_core::problem::ApiError;
use manager_downloads::registry;
use serde_json::Value;

use super::ApiResult;
use super::clients::{catalog, public_url};
use crate::HttpState;

const NO_PROVIDER: ApiError = ApiError::NotFound("provider");
const NO_MODULE: ApiError = ApiError::NotFound("module");

pub(super) async fn discovery() -> Json<Value> {
    Json(registry::discovery())
}

pub(super) async fn provider_versions(state: State<Arc<HttpState>>) -> ApiResult<Json<Value>> {
    let catalog = catalog(&state).await;
    registry::provider_versions(&catalog).map(Json).ok_or(NO_PROVIDER)
}

pub(super) async fn provider_package(
    state: State<Arc<HttpState>>,
    path: Result<Path<(String, String, String)>, PathRejection>,
) -> ApiResult<Json<Value>> {
    let Path((version, os, arch)) = path.map_err(|_| NO_PROVIDER)?;
    let catalog = catalog(&state).await;
    let release = catalog.release(&version).ok_or(NO_PROVIDER)?;
    registry::provider_package(release, &os, &arch).map(Json).ok_or(NO_PROVIDER)
}

pub(super) async fn module_versions(state: State<Arc<HttpState>>) -> ApiResult<Json<Value>> {
    let catalog = catalog(&state).await;
    registry::module_versions(&catalog).map(Json).ok_or(NO_MODULE)
}

pub(super) async fn module_location(
    state: State<Arc<HttpState>>,
    version: Result<Path<String>, PathRejection>,
) -> ApiResult<Response> {
    let version = version.map_err(|_| NO_MODULE)?;
    let catalog = catalog(&state).await;
    let location = catalog.release(&version).and_then(registry::module_location).ok_or(NO_MODULE)?;
    Ok((StatusCode::NO_CONTENT, [("x-terraform-get", location)]).into_response())
}

pub(super) async fn module_archive(
    state: State<Arc<HttpState>>,
    version: Result<Path<String>, PathRejection>,
) -> ApiResult<Vec<u8>> {
    let version = version.map_err(|_| NO_MODULE)?;
    let catalog = catalog(&state).await;
    let release = catalog.release(&version).ok_or(NO_MODULE)?;
    let archive = registry::module_archive(release, public_url(&state)?).ok_or(NO_MODULE)?;
    archive.map_err(|error| ApiError::Internal(Box::new(error)))
}
