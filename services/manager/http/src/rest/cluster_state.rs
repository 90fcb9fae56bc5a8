//! Replaces a server error with a client error if the state of the request's cluster explains it.
//!
//! A cell cannot handle a request for a cluster that is being created, moved or deleted, or that is quarantined. That
//! is no outage, and the state can begin while the request runs, so a check before the handler is not enough.
//!
//! Not here: the proxy, whose Kubernetes clients expect 503, and workflows, which wait in these states.

use std::sync::Arc;

use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use fleet_model::{Cluster, ClusterState};
use manager_core::problem::ApiError;
use manager_lifecycle::LifecycleState;

use super::access::ClusterContext;

/// The middleware. It runs outside the idempotency layer, which must keep the key of a request that may have had an
/// effect.
pub(super) async fn explain_failure(
    state: State<Arc<LifecycleState>>,
    request: Request,
    next: Next,
) -> Response {
    let explain_state = |cluster: &Cluster| {
        explain(cluster, cluster.cells.iter().all(|cell| state.observed.can_write(*cell)))
    };
    let before = request
        .extensions()
        .get::<ClusterContext>()
        .map(|ctx| (ctx.organization.id, ctx.cluster.id, explain_state(&ctx.cluster)));
    let response = next.run(request).await;
    let status = response.status();
    let Some((organization, id, before)) = before.filter(|_| status.is_server_error()) else {
        return response;
    };
    let error = match state.db.cluster(organization, &id.to_string()).await {
        Ok(None) => Some(ApiError::NotFound("cluster")),
        Ok(Some(after)) if status == StatusCode::SERVICE_UNAVAILABLE => explain_state(&after).or(before),
        Ok(Some(_)) | Err(_) => None,
    };
    error.map_or(response, IntoResponse::into_response)
}

/// Returns the error for a cluster whose state can make a request fail.
fn explain(cluster: &Cluster, are_cells_reachable: bool) -> Option<ApiError> {
    let is_on_shared_cells = cluster.effective_isolation.is_shared();
    let is_moving = cluster.cells.len() > usize::from(cluster.replicas)
        || (cluster.isolation.is_dedicated() && is_on_shared_cells);
    let reason = match cluster.state {
        ClusterState::Deleting => return Some(ApiError::Conflict("the cluster is being deleted".to_owned())),
        ClusterState::Creating => "the cluster is being created",
        _ if cluster.quarantine.is_some() && is_on_shared_cells => {
            "the cluster is quarantined, and waits for dedicated cells or for its release"
        }
        _ if is_moving && are_cells_reachable => "the cluster's replicas are being moved",
        _ => return None,
    };
    Some(ApiError::NotReady(reason.to_owned()))
}

#[cfg(test)]
mod tests {
    use base_ids::{CellId, ClusterId};
    use serde_json::json;

    use super::*;

    #[test]
    fn only_states_that_are_no_outage_explain_a_failure() {
        let cells = [CellId::generate(), CellId::generate()];
        let quarantine = json!({"cause": "crash", "since": "2026-12-01T00:00:00Z"});
        for (changes, are_cells_reachable, expected) in [
            (json!({}), true, None),
            (json!({"state": "creating"}), true, Some((409, true))),
            (json!({"state": "deleting"}), true, Some((409, false))),
            (json!({"quarantine": quarantine}), true, Some((409, true))),
            (json!({"quarantine": quarantine, "effective_isolation": "dedicated"}), true, None),
            (json!({"isolation": "dedicated"}), true, Some((409, true))),
            (json!({"cells": cells}), true, Some((409, true))),
            (json!({"cells": cells}), false, None),
        ] {
            let mut cluster = json!({
                "id": ClusterId::generate(), "organization": "acme", "name": "web", "state": "ready",
                "kubernetes_version": "v1.36.0", "server_name": "c1.roadstead.local",
                "created_at": "2026-12-01T00:00:00Z",
            });
            cluster.as_object_mut().unwrap().extend(changes.as_object().unwrap().clone());
            let actual = explain(&serde_json::from_value(cluster).unwrap(), are_cells_reachable)
                .map(IntoResponse::into_response)
                .map(|response| (response.status().as_u16(), response.headers().contains_key("retry-after")));
            assert_eq!(actual, expected, "{changes}");
        }
    }
}
