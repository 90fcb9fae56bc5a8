//! Gives each request its spans, counts it, and logs it if it fails.
//!
//! Requests are described by their route's pattern. A path contains names, and sometimes a secret.

use std::pin::pin;
use std::sync::Arc;
use std::time::Instant;

use axum::extract::{MatchedPath, Request, State};
use axum::middleware::Next;
use axum::response::Response;
use base_telemetry::{LazySpan, SPAN_TARGET, TraceSpan};
use fleet_model::Problem;
use tracing::field::{Empty, display};

use super::PeerAddress;
use crate::HttpState;
use crate::metrics::RequestLabels;
use crate::request_id::RequestId;

/// The middleware. `access` adds the IDs of the organization and the cluster once the caller may know them, so that a
/// stranger cannot use up their budget of log lines.
pub(super) async fn observe(state: State<Arc<HttpState>>, request: Request, next: Next) -> Response {
    // A client can send any method name, and each would create a new metric series.
    let method = match request.method().as_str() {
        standard @ ("GET" | "HEAD" | "POST" | "PUT" | "PATCH" | "DELETE" | "OPTIONS") => standard.to_owned(),
        _ => "other".to_owned(),
    };
    let route = request.extensions().get::<MatchedPath>().map_or("none", MatchedPath::as_str).to_owned();
    let id = request.extensions().get::<RequestId>().copied();

    let log_span = LazySpan::new(move || {
        let request_id = id.map(display);
        tracing::info_span!(target: SPAN_TARGET, "request", request_id, organization = Empty, cluster = Empty)
    });
    let trace = TraceSpan::request(request.headers());
    if trace.is_recording() {
        describe(&trace, &request, &method);
    }

    let started = Instant::now();
    let response = {
        let responding = pin!(next.run(request));
        log_span.instrument(pin!(trace.scope(responding))).await
    };

    let code = response.status().as_u16();
    trace.set_status_code(code);
    if code >= 400 {
        let problem = response.extensions().get::<Problem>().map(|problem| problem.kind.as_str());
        log_span.force().in_scope(|| tracing::info!(%method, %route, code, problem, "request failed"));
    } else if tracing::enabled!(tracing::Level::DEBUG) {
        log_span.force().in_scope(|| tracing::debug!(%method, %route, code, "request"));
    }
    state.metrics.record(&RequestLabels { method, route, code }, started.elapsed());
    response
}

/// Sets the name and the attributes of a request's span in its trace.
fn describe(span: &TraceSpan, request: &Request, method: &str) {
    let extensions = request.extensions();
    span.set_method(request.method());
    span.set("url.scheme", &"https");
    match extensions.get::<MatchedPath>() {
        Some(route) => {
            span.rename(format!("{method} {}", route.as_str()));
            span.set("http.route", &route.as_str());
        }
        None => span.rename(method.to_owned()),
    }

    if let Some(id) = extensions.get::<RequestId>() {
        span.set("request_id", id);
    }
    if let Some(PeerAddress(address)) = extensions.get() {
        span.set("client.address", &address.ip().to_canonical());
    }
}
