//! Responds to the managers' anonymous probes of a cluster's readiness.
//!
//! The response comes from the cell's latest sample of the replica. The API server's own `/readyz` would send a Raft
//! message, which wakes the other replicas and restarts their idle time. It would also appear in the tenant's metrics
//! and audit log, and depend on the tenant's RBAC rules.
//!
//! Not here: the gateways' probes of the whole cell (`probes`).

use api_machinery::{Status, StatusReason};
use base_ids::ClusterId;
use fleet_model::probes::PROBE_HEADER;
use tenant_apiserver::{Request, Response, error_response};

use crate::state::CellState;

pub(crate) fn is_probe(request: &Request) -> bool {
    request.uri().path() == "/readyz" && request.headers().contains_key(PROBE_HEADER)
}

/// Anybody can send a probe, so the response gives no reason. `is_excluded` is true if the cluster's allowed sources
/// refuse the client.
pub(crate) fn respond(cell: &CellState, id: ClusterId, is_excluded: bool, request: &Request) -> Response {
    if is_excluded {
        error_response(request, &Status::failure(403, StatusReason::Forbidden, "the source is not allowed"))
    } else if cell.is_quarantined(id) || cell.serving_report().unserved.contains(&id) {
        error_response(request, &Status::unavailable("the replica cannot serve"))
    } else {
        Response::default()
    }
}
