//! Replicas of a running cluster: how many, and on which cells.

use std::sync::Arc;

use axum::Json;
use axum::extract::Path;
use axum::http::{HeaderMap, StatusCode};
use base_ids::{OperationId, Slug};
use fleet_model::membership::{
    Change, Fleet, MoveReplica, PlanError, Replicas, ResizeCluster, UpdateCell, check_replicas, plan,
    plan_move,
};
use fleet_model::{CellInfo, Operation, OperationKind, Problem, Role};

use super::access::InCluster;
use super::body::Body;
use super::clusters::{PATCH_TRIES, accepted, begin, changed_meanwhile};
use super::extract::NewId;
use super::{Answer, Shared};
use crate::db::{CellRow, OperationRow};
use crate::problem::{Failure, Faults};
use crate::{State, membership, observe};

type Accepted = (StatusCode, HeaderMap, Json<Operation>);

#[utoipa::path(post, path = "/api/v1/organizations/{organization}/clusters/{cluster}/resize", operation_id = "resize_cluster",
    params(("organization" = String, Path), ("cluster" = String, Path)), request_body = ResizeCluster,
    responses((status = 202, description = "Replicas are being added or removed. The cluster stays available.", body = Operation,
            headers(("Roadstead-Operation" = String, description = "ID of the operation"))),
        (status = 400, body = Problem), (status = 401, body = Problem), (status = 403, body = Problem),
        (status = 404, body = Problem), (status = 409, description = "Another change is in progress, or there are not enough cells.", body = Problem),
        (status = 413, body = Problem), (status = 415, body = Problem), (status = 422, body = Problem), (status = 503, body = Problem)))]
pub(super) async fn resize(
    state: Shared,
    at: InCluster,
    new: NewId,
    Body(request): Body<ResizeCluster>,
) -> Answer<Accepted> {
    let mut faults = Faults::default();
    faults.note("/replicas", check_replicas(request.replicas));
    faults.none()?;
    change(&state, &at, new, Some(request.replicas), plan).await.map(accepted)
}

#[utoipa::path(post, path = "/api/v1/organizations/{organization}/clusters/{cluster}/move", operation_id = "move_replica",
    params(("organization" = String, Path), ("cluster" = String, Path)), request_body = MoveReplica,
    responses((status = 202, description = "The replica is being moved. The cluster stays available.", body = Operation,
            headers(("Roadstead-Operation" = String, description = "ID of the operation"))),
        (status = 400, body = Problem), (status = 401, body = Problem), (status = 403, body = Problem),
        (status = 404, body = Problem), (status = 409, description = "Another change is in progress, or the source or target cell is not suitable.", body = Problem),
        (status = 413, body = Problem), (status = 415, body = Problem), (status = 422, body = Problem), (status = 503, body = Problem)))]
pub(super) async fn move_replica(
    state: Shared,
    at: InCluster,
    new: NewId,
    Body(request): Body<MoveReplica>,
) -> Answer<Accepted> {
    let cells = state.db.cells().await?;
    let id = |name: &Slug| {
        let found = cells.iter().find(|cell| cell.name == *name).map(|cell| cell.id);
        found.ok_or_else(|| Failure::Conflict(format!("the fleet has no cell named {name}")))
    };
    let (from, to) = (id(&request.from)?, request.to.as_ref().map(id).transpose()?);
    change(&state, &at, new, None, |replicas, fleet| plan_move(replicas, fleet, from, to)).await.map(accepted)
}

#[utoipa::path(patch, path = "/api/v1/cells/{cell}", operation_id = "update_cell",
    params(("cell" = String, Path, description = "Name of the cell")),
    request_body(content = UpdateCell, content_type = "application/merge-patch+json"),
    responses((status = 200, description = "The cell's state is updated. Replicas and leaders are moved in the background.", body = CellInfo),
        (status = 400, body = Problem), (status = 401, body = Problem), (status = 404, body = Problem),
        (status = 413, body = Problem), (status = 415, body = Problem), (status = 503, body = Problem)))]
pub(super) async fn update_cell(
    state: Shared,
    Path(name): Path<String>,
    Body(request): Body<UpdateCell>,
) -> Answer<Json<CellInfo>> {
    let cells = state.db.cells().await?;
    let cell = cells.into_iter().find(|cell| cell.name.as_str() == name).ok_or(Failure::NotFound("cell"))?;
    state.db.set_cell_state(&cell.name, request.state).await?;
    state.memberships.nudge.notify_one();
    Ok(Json(super::fleet::info(&state, CellRow { state: request.state, ..cell }).await?))
}

/// Takes a change back, as long as no replica has been given up for it.
pub(super) async fn reverse(state: &State, at: &InCluster, found: &OperationRow) -> Answer<()> {
    if found.operation.kind == OperationKind::ClusterMove && at.role != Role::Provider {
        return Err(Failure::Conflict("only the operator can cancel a move".to_owned()));
    }
    let seen = state.db.placement(at.cluster.id).await?.filter(|seen| !seen.replicas.is_settled());
    let mut seen = seen.ok_or_else(|| {
        Failure::Conflict("the change can no longer be canceled: the voters have changed already".to_owned())
    })?;
    if let Some(before) = found.size_before.and_then(|size| u8::try_from(size).ok()) {
        seen.replicas.wanted = before;
    }
    if state.db.reverse_change(&seen).await? { Ok(()) } else { Err(changed_meanwhile()) }
}

/// Begins what `decide` says: a resize if another number is `wanted`, else a move.
async fn change(
    state: &Arc<State>,
    at: &InCluster,
    new: NewId,
    wanted: Option<u8>,
    decide: impl Fn(&Replicas, &Fleet) -> Result<Change, PlanError>,
) -> Answer<Operation> {
    let kind = if wanted.is_some() { OperationKind::ClusterResize } else { OperationKind::ClusterMove };
    let mut row = begin(state, at.organization.id, kind, &at.cluster);
    row.operation.id = OperationId::from_uuid(new.id);
    if new.again
        && let Some(begun) = state.db.operation(at.organization.id, row.operation.id).await?
    {
        return Ok(begun.operation);
    }
    for attempt in 0..PATCH_TRIES {
        let seen = state.db.placement(at.cluster.id).await?;
        let mut seen =
            seen.ok_or_else(|| Failure::Conflict("the cluster is being created or deleted".to_owned()))?;
        if seen.changing {
            return Err(Failure::Conflict(
                "another change of the cluster's replicas is in progress".to_owned(),
            ));
        }
        row.size_before = Some(u32::from(seen.replicas.wanted));
        seen.replicas.wanted = wanted.unwrap_or(seen.replicas.wanted);
        let fleet = membership::fleet(state, &state.db.cells().await?);
        match decide(&membership::observed(state, &seen, &fleet), &fleet) {
            Ok(change) if state.db.change_replicas(&seen, &change, Some(&row)).await? => {
                membership::carry_out(state, seen.cluster);
                return Ok(row.operation);
            }
            Ok(_) => {}
            // A cell that was away a second ago may be back.
            Err(PlanError::NoQuorum) if attempt == 0 => observe::look(state).await,
            Err(_) if attempt == 0 && fleet.values().any(|cell| !cell.reachable) => {
                observe::look(state).await
            }
            Err(error) => return Err(Failure::Conflict(error.to_string())),
        }
    }
    Err(changed_meanwhile())
}
