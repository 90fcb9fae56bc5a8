//! Decides how a request is admitted to its cluster's memory budget.
//!
//! Not here: the budget itself (`tenant-request-budget`).

use std::sync::Arc;

use api_machinery::{Status, truncate_text};
use http_body::Body as _;
use tenant_auth::CredentialKind;
use tenant_client::UserInfo;
use tenant_request_budget::{AdmittedRequest, RequestBudget, RequestPriority};

use crate::handlers::health::HealthEndpoint;
use crate::request::info::RequestInfo;
use crate::transport::body::{Request, Response};
use crate::transport::connection::STREAM_WINDOW_BYTES;
use crate::transport::delivery::head_bytes;

/// The first reservation of a request. It covers the body that a client may send before the handler reads any, and
/// is all that most requests need.
const REQUEST_BYTES: usize = STREAM_WINDOW_BYTES as usize;

/// Maximum length of an error's message. It is enough for several hundred validation errors.
pub const MAX_ERROR_BYTES: usize = 64 * 1024;
/// Maximum length of an error's message for a client that has not authenticated.
pub const MAX_UNAUTHENTICATED_ERROR_BYTES: usize = 512;

/// Anonymous responses up to this size give up their reservation. The connection limits those that are not read.
const MAX_UNRESERVED_BYTES: u64 = 16 * 1024;

/// Maximum length of each part of an activity.
const MAX_ACTIVITY_PART_BYTES: usize = 128;

/// Returns the priority of a request. Deletes, health checks, Leases and Nodes keep a full cluster alive and let its
/// owner free memory.
pub fn priority(credential: CredentialKind, info: &RequestInfo) -> RequestPriority {
    if credential == CredentialKind::Anonymous {
        return RequestPriority::Anonymous;
    }
    let is_essential = match &info.resource {
        None => HealthEndpoint::from_path(&info.path).is_some(),
        Some(_) if info.is_long_running() => false,
        Some(target) => match info.verb.as_str() {
            "delete" | "deletecollection" => true,
            "get" | "update" | "patch" => {
                matches!(
                    (&*target.group, &*target.resource),
                    ("coordination.k8s.io", "leases") | ("", "nodes")
                )
            }
            _ => false,
        },
    };
    if is_essential { RequestPriority::Essential } else { RequestPriority::Normal }
}

/// Admits a request, or returns 429 at once.
pub fn admit(
    budget: &RequestBudget,
    request: &Request,
    long_running: bool,
) -> Result<AdmittedRequest, Status> {
    let bytes = REQUEST_BYTES + head_bytes(request);
    // Such a request would keep its part of the allowance for a long time.
    if long_running && !budget.has_room(bytes as u64) {
        return Err(Status::too_many_requests(
            "the cluster's memory budget is exhausted; please try again later",
            1,
        ));
    }
    budget.admit(bytes)
}

/// Returns true if `response` must keep its request's part of an allowance until it has been sent. Errors and small
/// anonymous responses do not, because a client without permissions could then take the allowance from all others.
pub fn keeps_allowance(priority: RequestPriority, response: &Response) -> bool {
    let is_small = response.body().size_hint().upper().is_some_and(|bytes| bytes <= MAX_UNRESERVED_BYTES);
    response.status().is_success() && !(priority == RequestPriority::Anonymous && is_small)
}

/// Names a request for the watchdog. The query is left out, because it may contain secrets.
pub fn activity(user: &UserInfo, info: &RequestInfo) -> Arc<str> {
    let [verb, path, user] =
        [&info.verb, &info.path, &user.name].map(|text| truncate_text(text, MAX_ACTIVITY_PART_BYTES));
    format!("{verb} {path} by {user}").into()
}
