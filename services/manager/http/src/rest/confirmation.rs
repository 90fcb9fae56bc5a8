//! The middleware of the routes that can take access to clusters or links away. It reports success only when every
//! replica and every edge has confirmed the change, and otherwise responds with 202 and names those that have not.
//!
//! It runs outside the audit log, the idempotency keys and the lock of `If-Match`. They see the change itself, and a
//! replayed response is checked again.
//!
//! A manual hibernation waits too, because it suspends a cluster. Deleting a join token does not: a majority has
//! committed that write, and a replica without it cannot commit a node's request either. The suspension of an
//! organization and the revocation of a node wait only for the edges.
//!
//! Not here: the waiting (`confirmation` in `manager-lifecycle` and in `manager-edges`), and the choice of routes
//! (`routes`).

use std::sync::Arc;

use axum::Json;
use axum::body::to_bytes;
use axum::extract::{Request, State};
use axum::http::{StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use fleet_model::confirmation::{UnconfirmedChange, UnconfirmedReplica};
use manager_core::problem::ApiError;
use manager_db::{ConfirmationScope, PendingReplicaRow};
use manager_edges::EdgesState;
use manager_identity::auth::Caller;
use manager_lifecycle::confirmation;
use serde_json::{Map, Value, json};

use super::ApiResult;
use super::access::{ClusterContext, OrganizationContext};
use super::routes::RouteSpec;

/// An extension of a response whose request has taken no access away, although its route can.
#[derive(Debug, Clone, Copy)]
pub(super) struct NothingRevoked;

/// Waits for the cluster or the organization in the path, or else for the whole fleet. A handler can choose another
/// [`ConfirmationScope`] with an extension of its response.
pub(super) async fn wait(
    State((state, route)): State<(Arc<EdgesState>, &'static RouteSpec)>,
    request: Request,
    next: Next,
) -> ApiResult<Response> {
    let is_operator = request.extensions().get::<Caller>().is_some_and(Caller::is_operator);
    let path_scope = scope_of_path(&request);
    let response = next.run(request).await;
    if !response.status().is_success() || response.extensions().get::<NothingRevoked>().is_some() {
        return Ok(response);
    }

    let scope = match response.extensions().get::<ConfirmationScope>().copied().or(path_scope) {
        Some(scope) => scope,
        None if is_operator => ConfirmationScope::Fleet,
        // A tenant must not learn of other organizations' clusters.
        None => return Err(ApiError::Internal("a revocation has no organization".into())),
    };
    let replicas = async {
        if route.revokes_access {
            confirmation::confirm(&state.lifecycle, scope).await
        } else {
            Ok(Vec::new())
        }
    };
    let (pending, edges) = tokio::try_join!(replicas, manager_edges::confirm(&state, scope))?;
    if pending.is_empty() && edges.is_empty() {
        return Ok(response);
    }

    let to_replica = |row: PendingReplicaRow| UnconfirmedReplica {
        organization: row.organization,
        cluster: row.cluster,
        zone: row.zone,
        // Tenants know the IDs of their clusters' cells. A name is usually that of the operator's machine.
        cell: if is_operator { row.cell.to_string() } else { row.cell_id.to_string() },
    };
    let is_revocation = route.revokes_access && !matches!(scope, ConfirmationScope::Cluster(_));
    let subject = if is_revocation { "revocation" } else { "change" };
    let change = UnconfirmedChange::new(subject, pending.into_iter().map(to_replica).collect(), edges);
    mark_unconfirmed(response, &change).await
}

fn scope_of_path(request: &Request) -> Option<ConfirmationScope> {
    let cluster = request.extensions().get::<ClusterContext>();
    let organization = request.extensions().get::<OrganizationContext>();
    cluster
        .map(|ctx| ConfirmationScope::Cluster(ctx.cluster.id))
        .or(organization.map(|ctx| ConfirmationScope::Organization(ctx.organization.id)))
}

/// Sets the status to 202, and adds the field `unconfirmed` to the body, which is a JSON object or empty.
async fn mark_unconfirmed(response: Response, change: &UnconfirmedChange) -> ApiResult<Response> {
    let (mut parts, body) = response.into_parts();
    let bytes = to_bytes(body, usize::MAX).await.map_err(|error| ApiError::Internal(Box::new(error)))?;
    let mut fields: Map<String, Value> = serde_json::from_slice(&bytes).unwrap_or_default();
    fields.insert("unconfirmed".to_owned(), json!(change));

    parts.status = StatusCode::ACCEPTED;
    parts.headers.remove(header::CONTENT_LENGTH);
    Ok((parts, Json(fields)).into_response())
}
