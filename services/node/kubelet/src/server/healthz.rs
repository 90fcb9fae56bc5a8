//! `/healthz`, on the kubelet's HTTPS port and on its loopback port.

use std::net::Ipv4Addr;

use axum::Router;
use axum::extract::State;
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use http::StatusCode;
use tokio::net::TcpListener;

use super::ServerState;
use crate::metrics::record_health_check;

pub(super) async fn check(State(app): State<ServerState>) -> Response {
    let version = app.kubelet.cri.version().await;
    record_health_check("ping", true);
    record_health_check("container-runtime", version.is_ok());
    match version {
        Ok(_) => "ok".into_response(),
        Err(error) => {
            (StatusCode::INTERNAL_SERVER_ERROR, base_error::chain(&error).to_string()).into_response()
        }
    }
}

/// Serves `/healthz` to the machine's own programs, such as node-problem-detector. The node also works without it.
pub(super) async fn serve_on_loopback(port: u16, app: ServerState) {
    let served = async {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await?;
        axum::serve(listener, Router::new().route("/healthz", get(check)).with_state(app)).await
    };
    if let Err(error) = served.await {
        tracing::warn!(port, error = %base_error::chain(&error), "failed to serve /healthz on loopback");
    }
}
