//! Handlers for clusters. They change the database first and then reconcile the cells.

use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode};
use base_ids::{CellId, OperationId, OrgId, Slug, TenantId};
use fleet_model::labels::check_labels;
use fleet_model::membership::{CellState, check_replicas};
use fleet_model::placement::{CandidateCell, PlacementError, place};
use fleet_model::{
    Cluster, ClusterState, CreateCluster, DEFAULT_VERSION, Operation, OperationKind, OperationState,
    Organization, Page, Problem, UpdateCluster, looks_like_id, server_name,
};

use super::access::{ClusterContext, OrganizationContext};
use super::body::JsonBody;
use super::extract::{NewId, PageQuery, page};
use super::pools::check_identifier;
use super::{ApiResult, AppState};
use crate::ManagerState;
use crate::db::{DbError, DeletionOutcome, ForkOrigin, OperationRow};
use crate::lifecycle::driver;
use crate::problem::{ApiError, FieldErrors};
use crate::{observe, routing};

/// Time that a create request waits for the cluster to become ready. Creation continues in the background
/// afterwards.
const CREATE_WAIT_TIMEOUT: Duration = Duration::from_secs(10);

/// Response header with the ID of the operation that a request started.
const OPERATION_HEADER: HeaderName = HeaderName::from_static("roadstead-operation");

/// Maximum number of attempts to apply a patch when it conflicts with concurrent changes.
pub(super) const MAX_PATCH_ATTEMPTS: usize = 5;

#[utoipa::path(get, path = "/api/v1/organizations/{organization}/clusters", operation_id = "list_clusters",
    params(("organization" = String, Path), PageQuery),
    responses((status = 200, body = Page<Cluster>), (status = 400, body = Problem), (status = 401, body = Problem),
        (status = 404, body = Problem)))]
pub(super) async fn list(
    state: AppState,
    at: OrganizationContext,
    query: PageQuery,
) -> ApiResult<Json<Page<Cluster>>> {
    let limit = query.limit()?;
    let items = state.db.clusters(at.organization.id, at.only_cluster(), query.after(), limit + 1).await?;
    let items = items.into_iter().map(|cluster| observe::with_status(&state, cluster)).collect();
    Ok(page(items, limit, |item| item.name.to_string()))
}

#[utoipa::path(post, path = "/api/v1/organizations/{organization}/clusters", operation_id = "create_cluster", request_body = CreateCluster,
    params(("organization" = String, Path)),
    responses((status = 201, description = "The cluster is ready. If creation takes longer than 10 s, its state is `creating` and `operation` \
     identifies the running operation.", body = Cluster,
            headers(("Roadstead-Operation" = String, description = "ID of the operation that creates the cluster"))),
        (status = 400, body = Problem), (status = 401, body = Problem), (status = 403, body = Problem),
        (status = 404, body = Problem), (status = 409, body = Problem), (status = 413, body = Problem),
        (status = 415, body = Problem), (status = 422, body = Problem), (status = 503, body = Problem)))]
pub(super) async fn create(
    state: AppState,
    at: OrganizationContext,
    new: NewId,
    JsonBody(request): JsonBody<CreateCluster>,
) -> ApiResult<(StatusCode, HeaderMap, Json<Cluster>)> {
    create_from(state, at, new, request, None).await
}

/// Creates a cluster. If it has an `origin`, it is filled from that backup before it becomes ready.
pub(super) async fn create_from(
    state: AppState,
    at: OrganizationContext,
    new: NewId,
    request: CreateCluster,
    origin: Option<ForkOrigin>,
) -> ApiResult<(StatusCode, HeaderMap, Json<Cluster>)> {
    check(&request)?;
    let id = TenantId::from_uuid(new.id);
    let began = if new.is_retry && state.db.cluster_row(id).await?.is_some() {
        None
    } else {
        insert(&state, &at.organization, id, request, origin).await?
    };
    // This runs in a separate task, so it continues if the client disconnects.
    let driven = drive_soon(&state, id);
    let _ = tokio::time::timeout(CREATE_WAIT_TIMEOUT, driven).await;
    let row = state.db.cluster_row(id).await?;
    if let Some(began) = began.filter(|_| origin.is_some())
        && let Some(found) = state.db.operation(at.organization.id, began).await?
        && found.operation.state == OperationState::Failed
    {
        return Err(ApiError::Conflict(found.operation.message));
    }
    let row = row.ok_or(ApiError::NotFound("cluster"))?;
    let headers = row.cluster.operation.or(began).map(operation_header).unwrap_or_default();
    Ok((StatusCode::CREATED, headers, Json(row.cluster)))
}

/// Validates the constraints that the request's types do not express.
fn check(request: &CreateCluster) -> ApiResult<()> {
    let mut errors = FieldErrors::default();
    errors.check("/name", check_name(&request.name));
    errors.add_nested("/labels", check_labels(&request.labels));
    if let Some(version) =
        request.kubernetes_version.as_deref().filter(|version_name| *version_name != DEFAULT_VERSION)
    {
        let fault = format!("version {version:?} is not offered; the available version is {DEFAULT_VERSION}");
        errors.check::<(), _>("/kubernetes_version", Err(fault));
    }
    errors.check("/replicas", request.replicas.map_or(Ok(()), check_replicas));
    errors.check("/provider", request.provider.as_deref().map_or(Ok(()), check_identifier));
    errors.into_result()
}

/// Inserts a new cluster and its creation operation, and returns the operation's ID. Returns `None` if an
/// earlier attempt of the same request has already done so.
async fn insert(
    state: &Arc<ManagerState>,
    organization: &Organization,
    id: TenantId,
    request: CreateCluster,
    origin: Option<ForkOrigin>,
) -> ApiResult<Option<OperationId>> {
    let replicas = request.replicas.unwrap_or(1);
    let cells = place_cluster(state, replicas).await?;
    if let Some(name) = &request.provider {
        let mut errors = FieldErrors::default();
        // Any of the cells may become the leader, so all of them must have the cloud provider.
        if let Some(fault) =
            cells.iter().find_map(|cell| state.providers.check(*cell, Some(name), None).err())
        {
            errors.add_nested("", vec![fault]);
        }
        errors.into_result()?;
    }
    let first = || state.providers.default_of(*cells.first()?);
    let provider = request.provider.or_else(first).unwrap_or_default();
    let cluster = Cluster {
        id,
        organization: organization.name.clone(),
        name: request.name,
        state: ClusterState::Creating,
        activity: fleet_model::ActivityState::Active,
        hibernation: None,
        unavailable: None,
        kubernetes_version: request.kubernetes_version.unwrap_or_else(|| DEFAULT_VERSION.to_owned()),
        dual_stack: request.dual_stack,
        replicas,
        cells,
        provider,
        labels: request.labels,
        operation: None,
        server_name: server_name(&id),
        created_at: state.now(),
    };
    let operation = new_operation(state, organization.id, OperationKind::ClusterCreate, &cluster);
    match state.db.insert_cluster(organization.id, &cluster, &operation, origin).await {
        Ok(()) => {
            state.changes.notify();
            Ok(Some(operation.operation.id))
        }
        // An earlier attempt that lost the idempotency key's lease may have inserted it concurrently.
        Err(DbError::Constraint) if state.db.cluster_row(id).await?.is_some() => Ok(None),
        Err(DbError::Constraint) => Err(name_in_use(&cluster.organization, &cluster.name)),
        Err(error) => Err(error.into()),
    }
}

#[utoipa::path(get, path = "/api/v1/organizations/{organization}/clusters/{cluster}", operation_id = "get_cluster",
    params(("organization" = String, Path), ("cluster" = String, Path)),
    responses((status = 200, body = Cluster), (status = 401, body = Problem), (status = 404, body = Problem)))]
pub(super) async fn get(state: AppState, at: ClusterContext) -> ApiResult<Json<Cluster>> {
    Ok(Json(observe::with_status(&state, at.cluster)))
}

#[utoipa::path(patch, path = "/api/v1/organizations/{organization}/clusters/{cluster}", operation_id = "update_cluster",
    params(("organization" = String, Path), ("cluster" = String, Path)),
    request_body(content = UpdateCluster, content_type = "application/merge-patch+json"),
    responses((status = 200, body = Cluster), (status = 400, body = Problem), (status = 401, body = Problem),
        (status = 403, body = Problem), (status = 404, body = Problem), (status = 409, body = Problem),
        (status = 413, body = Problem), (status = 415, body = Problem), (status = 503, body = Problem)))]
pub(super) async fn update(
    state: AppState,
    at: ClusterContext,
    JsonBody(change): JsonBody<UpdateCluster>,
) -> ApiResult<Json<Cluster>> {
    let mut before = observe::with_status(&state, at.cluster);
    // Apply the patch to the latest state, and retry if a concurrent request changed it.
    for _ in 0..MAX_PATCH_ATTEMPTS {
        let mut after = before.clone();
        if let Some(name) = &change.name {
            after.name = name.clone();
        }
        change.labels.apply(&mut after.labels);
        let mut errors = FieldErrors::default();
        errors.check("/name", check_name(&after.name));
        errors.add_nested("/labels", check_labels(&after.labels));
        errors.into_result()?;
        if after == before {
            return Ok(Json(after));
        }
        match state.db.update_cluster(&before, &after).await {
            Ok(true) => {
                state.changes.notify();
                // Do not wait for the cells. They use the name only in messages.
                drop(drive_soon(&state, after.id));
                return Ok(Json(after));
            }
            Ok(false) => {}
            Err(DbError::Constraint) => return Err(name_in_use(&after.organization, &after.name)),
            Err(error) => return Err(error.into()),
        }
        before = state.db.cluster_row(before.id).await?.ok_or(ApiError::NotFound("cluster"))?.cluster;
        if before.state == ClusterState::Deleting {
            return Err(ApiError::Conflict("the cluster is being deleted".to_owned()));
        }
    }
    Err(concurrent_modification())
}

#[utoipa::path(delete, path = "/api/v1/organizations/{organization}/clusters/{cluster}", operation_id = "delete_cluster",
    params(("organization" = String, Path), ("cluster" = String, Path)),
    responses((status = 202, description = "Deletion has started. The operation finishes with a receipt once all of the cluster's resources are \
     deleted.", body = Operation,
            headers(("Roadstead-Operation" = String, description = "ID of the operation"))),
        (status = 401, body = Problem), (status = 403, body = Problem), (status = 404, body = Problem),
        (status = 503, body = Problem)))]
pub(super) async fn delete(
    state: AppState,
    at: ClusterContext,
) -> ApiResult<(StatusCode, HeaderMap, Json<Operation>)> {
    let operation = delete_cluster(&state, at.organization.id, &at.cluster).await?;
    Ok(accepted(operation))
}

/// Starts deleting a cluster, or returns the deletion that is already running.
pub(super) async fn delete_cluster(
    state: &Arc<ManagerState>,
    organization: OrgId,
    cluster: &Cluster,
) -> ApiResult<Operation> {
    let new = new_operation(state, organization, OperationKind::ClusterDelete, cluster);
    match state.db.delete_cluster(cluster.id, &new, state.now()).await? {
        DeletionOutcome::Started => {
            state.changes.notify();
            let (state, id) = (state.clone(), cluster.id);
            tokio::spawn(async move {
                // Remove the route immediately, before waiting for a deletion slot. If this fails, the driver
                // retries it.
                let _ = routing::publish_one(&state, id).await;
                state.deletions.run(organization, async { drive_soon(&state, id).await }).await
            });
            Ok(new.operation)
        }
        DeletionOutcome::Running(operation) => Ok(*operation),
        DeletionOutcome::NotFound => Err(ApiError::NotFound("cluster")),
    }
}

/// Chooses the cells for a new cluster, refreshing their status once if none has room.
async fn place_cluster(state: &ManagerState, replicas: u8) -> ApiResult<Vec<CellId>> {
    let cells = match choose_cells(state, replicas).await? {
        Err(PlacementError::NoRoom { .. }) => {
            observe::refresh(state).await;
            choose_cells(state, replicas).await?
        }
        chosen => chosen,
    };
    cells.map_err(|error| match error {
        PlacementError::TooFewCells { .. } => ApiError::Conflict(error.to_string()),
        PlacementError::NoCells | PlacementError::NoRoom { .. } => ApiError::Unavailable(error.to_string()),
    })
}

/// Chooses cells from their cached status, which may be a second old.
async fn choose_cells(
    state: &ManagerState,
    replicas: u8,
) -> Result<Result<Vec<CellId>, PlacementError>, DbError> {
    let cells = state.db.cells().await?;
    let candidates: Vec<CandidateCell> = cells
        .into_iter()
        .map(|cell| CandidateCell {
            id: cell.id,
            reachable: state.observed.is_reachable(cell.id),
            clusters: cell.clusters,
            capacity: if cell.state == CellState::Active { state.observed.capacity(&cell) } else { 0 },
        })
        .collect();
    Ok(place(&candidates, replicas).map(|mut chosen| {
        // The first cell creates the Raft group and becomes its leader. Rotate the list to spread leaders
        // over equally loaded cells.
        let first = candidates.iter().find(|cell| Some(&cell.id) == chosen.first());
        let turn = first.map_or(0, |cell| cell.clusters as usize % chosen.len());
        chosen.rotate_left(turn);
        chosen
    }))
}

/// Builds a new running operation on a cluster.
pub(crate) fn new_operation(
    state: &ManagerState,
    organization_id: OrgId,
    kind: OperationKind,
    cluster: &Cluster,
) -> OperationRow {
    let operation = Operation {
        id: OperationId::generate(),
        kind,
        organization: cluster.organization.clone(),
        cluster: Some(cluster.id.to_string()),
        target: cluster.name.to_string(),
        state: OperationState::Running,
        progress: 0,
        message: "started".to_owned(),
        created_at: state.now(),
        finished_at: None,
    };
    OperationRow { operation, organization_id, cluster_id: cluster.id, node_pool: None, size_before: None }
}

/// Builds the 202 response for an operation that continues in the background.
pub(super) fn accepted(operation: Operation) -> (StatusCode, HeaderMap, Json<Operation>) {
    (StatusCode::ACCEPTED, operation_header(operation.id), Json(operation))
}

/// Builds the header that carries an operation's ID.
pub(super) fn operation_header(id: OperationId) -> HeaderMap {
    // A UUID is always a valid header value.
    let value = HeaderValue::from_str(&id.to_string()).ok();
    value.map(|value| (OPERATION_HEADER, value)).into_iter().collect()
}

/// Reconciles a cluster now instead of in the driver's next round.
pub(crate) fn drive_soon(state: &Arc<ManagerState>, id: TenantId) -> tokio::task::JoinHandle<()> {
    let state = state.clone();
    tokio::spawn(async move {
        if let Err(error) = driver::drive(&state, id).await {
            tracing::warn!(tenant = %id, error = &error as &dyn std::error::Error, "failed to reconcile cluster; will retry");
        }
        // Wake the driver loop to handle any remaining work.
        state.wake_driver.notify_one();
    })
}

/// Rejects names that look like IDs. Paths accept both, so such a name could never be looked up.
pub(super) fn check_name(name: &Slug) -> Result<(), String> {
    if looks_like_id(name.as_str()) {
        return Err(format!("{name} looks like an ID; choose another name"));
    }
    Ok(())
}

/// The error for a patch that kept conflicting with concurrent changes.
pub(super) fn concurrent_modification() -> ApiError {
    ApiError::Unavailable("the resource was modified concurrently; try again".to_owned())
}

fn name_in_use(organization: &Slug, name: &Slug) -> ApiError {
    ApiError::Conflict(format!("organization {organization} already has a cluster named {name}"))
}
