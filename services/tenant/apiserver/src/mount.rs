//! Lets the host process serve additional paths on a cluster's port.
//!
//! Nodes open their tunnel to the endpoint that they already trust, with the same certificate, name and
//! address. The API server authenticates the request and hands it over.
//!
//! Not here: the tunnel itself (`base-tunnel`).

use async_trait::async_trait;
use tenant_client::UserInfo;

use crate::transport::body::{Request, Response};

#[async_trait]
pub trait MountedService: Send + Sync + 'static {
    /// Returns true if this service handles `path`. Called for every non-resource request.
    fn handles_path(&self, path: &str) -> bool;
    /// Returns true if requests for `path` stay open. Flow control and the request timeout apply to all others.
    fn is_long_running(&self, path: &str) -> bool;
    /// Handles a request. The service must authorize `user` itself.
    async fn serve(&self, user: UserInfo, request: Request) -> Response;
}
