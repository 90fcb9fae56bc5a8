//! Handlers that list and serve the clients, and the headers that tell a CLI whether it is too old.
//!
//! Not here: the registry protocols (`terraform_registry`).

use std::sync::Arc;

use axum::extract::rejection::PathRejection;
use axum::extract::{Path, State};
use axum::http::{HeaderValue, header};
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use fleet_model::version::BuildVersion;
use manager_core::config::HttpsConfig;
use manager_core::problem::ApiError;
use manager_downloads::{Catalog, ClientDownloads, Download, FleetAddress, MIN_CLI_VERSION, installer};
use manager_operations::OperationsState;

use super::{ApiResult, PeerAddress, node_binary};
use crate::HttpState;

pub(super) async fn catalog(state: &HttpState) -> Arc<Catalog> {
    match &state.clients {
        Some(store) => store.catalog().await,
        None => Arc::default(),
    }
}

/// Returns the configured URL. The `Host` header is never used, because its value would end up in a script.
pub(super) fn public_url(state: &HttpState) -> ApiResult<&str> {
    state.mail.manager_url().ok_or_else(|| ApiError::Unavailable("the manager is starting".to_owned()))
}

pub(super) async fn add_version_headers(mut response: Response) -> Response {
    let headers = response.headers_mut();
    headers.insert("roadstead-min-cli-version", HeaderValue::from_static(MIN_CLI_VERSION));
    if let Ok(version) = HeaderValue::from_str(&BuildVersion::current().version) {
        headers.insert("roadstead-version", version);
    }
    response
}

/// List the downloads of the CLI and the Terraform provider
#[utoipa::path(get, path = "/api/v1/clients", operation_id = "get_clients",
    responses((status = 200, body = ClientDownloads)))]
pub(super) async fn describe(state: State<Arc<HttpState>>) -> ApiResult<Json<ClientDownloads>> {
    let fleet = FleetAddress {
        url: public_url(&state)?.to_owned(),
        ca_pem: (state.config.https == HttpsConfig::FleetCa).then(|| state.authority.bundle_pem()),
    };
    let catalog = catalog(&state).await;
    Ok(Json(ClientDownloads::new(&catalog, &fleet, state.config.documentation_url.clone())))
}

pub(super) async fn install_script(state: State<Arc<HttpState>>) -> ApiResult<Response> {
    let not_found = || ApiError::NotFound("installer");
    let store = state.clients.as_ref().ok_or_else(not_found)?;
    let catalog = store.catalog().await;
    let script =
        installer::script(&catalog, public_url(&state)?, store.public_key()).ok_or_else(not_found)?;
    Ok(([(header::CACHE_CONTROL, "no-cache")], script).into_response())
}

pub(super) async fn download(
    state: State<Arc<HttpState>>,
    operations: State<Arc<OperationsState>>,
    Extension(peer): Extension<PeerAddress>,
    path: Result<Path<(String, String)>, PathRejection>,
) -> ApiResult<Response> {
    let not_found = || ApiError::NotFound("download");
    let Path((version, name)) = path.map_err(|_| not_found())?;
    let catalog = catalog(&state).await;
    let release = catalog.release(&version).ok_or_else(not_found)?;
    match release.open(&name).await.ok_or_else(not_found)? {
        Download::InMemory(content) => Ok(content.to_vec().into_response()),
        Download::File { file, size_bytes } => node_binary::stream_file(&operations, peer, file, size_bytes),
    }
}
