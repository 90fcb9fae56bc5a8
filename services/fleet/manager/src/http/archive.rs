//! A cluster's history: restore points, restores, forks and undone deletions.
//!
//! The manager names points and passes answers on. What is in an archive, and its key, only cells see.

use axum::Json;
use axum::extract::Path;
use axum::http::{HeaderMap, StatusCode};
use base_clock::Timestamp;
use base_ids::TenantId;
use fleet_model::archive::{
    CreateFork, Fork, Point, RestoreCluster, RestorePoint, RestorePoints, RestoreWindow, Restored, Undelete,
};
use fleet_model::{Cluster, CreateCluster, Problem};
use fleet_rpc::archive_point::Which;
use fleet_rpc::restore_cluster_request::Action;
use fleet_rpc::{
    ArchivePoint, ArchiveWindow, ArchivedState, DeletedObject, ListRestorePointsRequest,
    RestoreClusterRequest, RestoreInPlace, VerifyRestorePointRequest,
};
use tonic::Code;

use super::access::{InCluster, InOrganization};
use super::body::Body;
use super::extract::NewId;
use super::joining::serves;
use super::{Answer, Shared, clusters};
use crate::State;
use crate::db::Origin;
use crate::lifecycle::archive;
use crate::lifecycle::driver::DriveError;
use crate::problem::{DATA_LOST, Failure};

#[utoipa::path(get, path = "/api/v1/organizations/{organization}/clusters/{cluster}/restore-points", operation_id = "list_restore_points",
    params(("organization" = String, Path), ("cluster" = String, Path)),
    responses((status = 200, body = RestorePoints), (status = 409, body = Problem)))]
pub(super) async fn points(state: Shared, at: InCluster) -> Answer<Json<RestorePoints>> {
    serves(&at.cluster)?;
    let id = at.cluster.id;
    let found = archive::ask_any(&state, &at.cluster, |mut cell| async move {
        cell.list_restore_points(ListRestorePointsRequest { cluster_id: id.to_string() }).await
    })
    .await?;
    let window =
        |one: ArchiveWindow| Some(RestoreWindow { first: shown(one.first?), last: shown(one.last?) });
    let windows = found.windows.into_iter().filter_map(window).collect();
    Ok(Json(RestorePoints {
        windows,
        failing: found.failing,
        restoring: found.restoring,
        incomplete: found.incomplete,
    }))
}

#[utoipa::path(get, path = "/api/v1/organizations/{organization}/clusters/{cluster}/restore-points/{point}", operation_id = "get_restore_point",
    description = "Reads and verifies the complete state at this point. The cluster's Kubernetes API serves it \
     read-only under `/history/{revision}`.",
    params(("organization" = String, Path), ("cluster" = String, Path),
        ("point" = String, Path, description = "`latest`, a revision, or an RFC 3339 time")),
    responses((status = 200, body = RestorePoint),
        (status = 409, description = "The backup does not contain this point, or cannot be read.", body = Problem)))]
pub(super) async fn point(
    state: Shared,
    at: InCluster,
    Path(path): Path<(String, String, String)>,
) -> Answer<Json<RestorePoint>> {
    let point = path.2.parse().map_err(|_| Failure::NotFound("point"))?;
    Ok(Json(shown(verify(&state, &at.cluster, point, false).await?)))
}

#[utoipa::path(post, path = "/api/v1/organizations/{organization}/clusters/{cluster}/restore", operation_id = "restore_cluster",
    request_body = RestoreCluster, params(("organization" = String, Path), ("cluster" = String, Path)),
    responses((status = 200, body = Restored),
        (status = 409, description = "The backup does not contain this point, or cannot be read.", body = Problem)))]
pub(super) async fn restore(
    state: Shared,
    at: InCluster,
    new: NewId,
    Body(request): Body<RestoreCluster>,
) -> Answer<Json<Restored>> {
    let action = Action::InPlace(RestoreInPlace { with_rbac: request.with_rbac });
    carry_out(&state, &at, new, request.point, action).await
}

#[utoipa::path(post, path = "/api/v1/organizations/{organization}/clusters/{cluster}/undelete", operation_id = "undelete",
    request_body = Undelete, params(("organization" = String, Path), ("cluster" = String, Path)),
    responses((status = 200, body = Restored),
        (status = 409, description = "The backup contains no such deleted object, or it cannot be restored.", body = Problem)))]
pub(super) async fn undelete(
    state: Shared,
    at: InCluster,
    new: NewId,
    Body(request): Body<Undelete>,
) -> Answer<Json<Restored>> {
    let Undelete { resource, namespace, name } = request;
    let action = Action::Undelete(DeletedObject { resource, namespace, name });
    carry_out(&state, &at, new, Point::Latest, action).await
}

#[utoipa::path(post, path = "/api/v1/organizations/{organization}/forks", operation_id = "fork_cluster",
    request_body = CreateFork, params(("organization" = String, Path)),
    responses((status = 201, description = "The new cluster is ready. If creation takes longer than 10 s, its state is `creating` and \
     `operation` identifies the running operation.", body = Fork,
            headers(("Roadstead-Operation" = String, description = "ID of the operation that creates the cluster"))),
        (status = 409, description = "The name is already in use, or the backup does not contain this point or cannot be read.", body = Problem)))]
pub(super) async fn fork(
    state: Shared,
    at: InOrganization,
    new: NewId,
    Body(request): Body<CreateFork>,
) -> Answer<(StatusCode, HeaderMap, Json<Fork>)> {
    let source =
        state.db.cluster(at.organization.id, &request.source).await?.ok_or(Failure::NotFound("cluster"))?;
    super::hibernation::check_not_held(&state, &at.caller, source.id).await?;
    // Before anything is made, so that a point that cannot be read leaves no cluster behind.
    let origin = match state.db.origin(TenantId::from_uuid(new.id)).await? {
        Some(earlier) => earlier,
        None => {
            let by_provider = at.caller.is_provider();
            let found = verify(&state, &source, request.point, !by_provider).await?;
            Origin { source: source.id, state: found, by_provider }
        }
    };
    let provider = Some(source.provider).filter(|name| !name.is_empty());
    let cluster = CreateCluster {
        replicas: request.replicas,
        provider,
        dual_stack: source.dual_stack,
        ..CreateCluster::named(request.name)
    };
    let (status, headers, Json(cluster)) =
        clusters::create_from(state, at, new, cluster, Some(origin)).await?;
    Ok((status, headers, Json(Fork { cluster, point: shown(origin.state) })))
}

/// With `must_fit`, a state over the quota of a new cluster is refused.
async fn verify(state: &State, cluster: &Cluster, point: Point, must_fit: bool) -> Answer<ArchivedState> {
    serves(cluster)?;
    let found = archive::ask_any(state, cluster, |mut cell| async move {
        let request = VerifyRestorePointRequest {
            cluster_id: cluster.id.to_string(),
            point: Some(asked(point)),
            for_fork: must_fit,
        };
        cell.verify_restore_point(request).await
    });
    Ok(found.await?)
}

async fn carry_out(
    state: &State,
    at: &InCluster,
    new: NewId,
    point: Point,
    action: Action,
) -> Answer<Json<Restored>> {
    serves(&at.cluster)?;
    tracing::info!(tenant = %at.cluster.id, by = at.caller.name(), %point, ?action, "restore requested");
    let request = RestoreClusterRequest {
        cluster_id: at.cluster.id.to_string(),
        request_id: new.id.to_string(),
        point: Some(asked(point)),
        action: Some(action),
        may_raise_quota: false,
    };
    let done = archive::restore(state, &at.cluster, &request).await.map_err(|error| match error {
        DriveError::Cell(status) if status.code() == Code::DataLoss => {
            Failure::Conflict(DATA_LOST.to_owned())
        }
        DriveError::Cell(status) => {
            tracing::warn!(tenant = %at.cluster.id, why = status.message(), "failed to get confirmation of a restore from any cell");
            let why = "the cluster's cell did not confirm the restore. If it has started, it will run to \
             completion, and the cluster's restore points show `restoring` until then. It is safe to \
             retry";
            Failure::Unavailable(why.to_owned())
        }
        other => other.into(),
    })?;
    Ok(Json(Restored {
        point: shown(done.state.unwrap_or_default()),
        previous_revision: done.previous_revision,
        written: done.written,
        deleted: done.deleted,
        rbac_withheld: done.rbac_withheld,
    }))
}

fn asked(point: Point) -> ArchivePoint {
    let which = match point {
        Point::Latest => None,
        Point::Revision(revision) => Some(Which::Revision(revision)),
        Point::Time(time) => Some(Which::UnixMs(time.as_millisecond())),
    };
    ArchivePoint { which }
}

fn shown(state: ArchivedState) -> RestorePoint {
    RestorePoint {
        revision: state.revision,
        time: Timestamp::from_millisecond(state.unix_ms).unwrap_or_default(),
    }
}
