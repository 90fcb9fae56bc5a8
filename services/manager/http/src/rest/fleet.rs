//! Handlers for the fleet itself: cells, health, metrics and the OpenAPI document.

use std::sync::{Arc, LazyLock};

use axum::Json;
use axum::extract::State;
use axum::http::header;
use axum::response::{IntoResponse, Response};
use fleet_model::replication::CellState;
use fleet_model::status::FleetStatus;
use fleet_model::{CellInfo, Page};
use manager_core::CoreState;
use manager_core::problem::ApiError;
use manager_db::CellRow;
use manager_operations::{OperationsState, replicas};

use super::ApiResult;
use super::extract::{PageQuery, page};
use crate::ApiState;

#[utoipa::path(get, path = "/api/v1/cells", params(PageQuery), operation_id = "list_cells",
    responses((status = 200, body = Page<CellInfo>)))]
pub(super) async fn cells(
    state: State<Arc<OperationsState>>,
    query: PageQuery,
) -> ApiResult<Json<Page<CellInfo>>> {
    let limit = query.limit()?;
    // A fleet has few cells, so paginate in memory.
    let cells = state.db.cells().await?;
    let remaining = cells.into_iter().filter(|cell| cell.name.as_str() > query.after());
    let cells: Vec<CellRow> = remaining.take(usize::try_from(limit + 1).unwrap_or(usize::MAX)).collect();
    let mut items = Vec::new();
    for cell in cells {
        items.push(info(&state, cell).await?);
    }
    Ok(page(items, limit, |item| item.name.to_string()))
}

/// Describes a cell from its cached status, which may be a second old. Querying cells here would be as slow
/// as the slowest one.
pub(super) async fn info(state: &OperationsState, cell: CellRow) -> ApiResult<CellInfo> {
    let is_draining = cell.state != CellState::Active && cell.clusters > 0;
    let reachable = state.observed.is_reachable(cell.id);

    // A drain ends when the cell has also deleted the replicas that have moved, because they prevent its removal.
    let undeleted = if cell.state == CellState::Draining && state.observed.can_write(cell.id) {
        state.db.count_stale_replicas_on(cell.id).await?
    } else {
        0
    };

    Ok(CellInfo {
        stuck: if is_draining { replicas::stuck_clusters(state, cell.id).await? } else { Vec::new() },
        full: state.observed.is_full(cell.id),
        reachable,
        disk_stalled: state.observed.is_disk_stalled(cell.id),
        leaders: state.observed.leaders_on(cell.id),
        resources: state.observed.resources(cell.id),
        id: cell.id,
        name: cell.name,
        zone: cell.zone,
        host: cell.host,
        shard: cell.shard,
        dedicated: cell.dedicated,
        capacity: cell.capacity,
        clusters: cell.clusters.saturating_add(undeleted),
        state: cell.state,
    })
}

pub(super) async fn openapi() -> Response {
    // Anyone can request the document, and building it takes much longer than sending it.
    static DOCUMENT: LazyLock<String> =
        LazyLock::new(|| serde_json::to_string(&super::openapi::document()).unwrap_or_default());
    ([(header::CONTENT_TYPE, "application/json")], DOCUMENT.as_str()).into_response()
}

pub(super) async fn healthy() -> &'static str {
    "ok"
}

pub(super) async fn ready(state: State<Arc<CoreState>>) -> ApiResult<&'static str> {
    state.db.cells().await.map_err(|error| ApiError::Unavailable(error.to_string()))?;
    Ok("ok")
}

pub(super) async fn metrics(state: State<ApiState>) -> Response {
    let text = crate::metrics::collect(state.0).await.encode();
    ([(header::CONTENT_TYPE, base_admin::METRICS_CONTENT_TYPE)], text).into_response()
}

/// Get the health of the fleet
#[utoipa::path(get, path = "/api/v1/fleet/status", operation_id = "get_fleet_status",
    responses((status = 200, body = FleetStatus)))]
pub(super) async fn status(state: State<Arc<OperationsState>>) -> ApiResult<Json<FleetStatus>> {
    Ok(Json(manager_operations::status::with_cell_stats(&state).await?))
}
