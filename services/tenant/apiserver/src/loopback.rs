//! Loopback for outbound calls to the cluster's own API server.
//!
//! A webhook that is itself an aggregated API is configured as the Service `default/kubernetes` with a path
//! below `/apis`. Such calls need no node and use the API server's identity, as upstream
//! (`NewLoopbackServiceResolver`, `NewDefaultAuthenticationInfoResolverWrapper`).
//!
//! Loopback calls cannot nest. Otherwise a webhook that matches its own call would recurse without end, on
//! the stack of a thread that all clusters share.

use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use http_body_util::{BodyExt, LengthLimitError, Limited};
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;
use tenant_client::UserInfo;
use tenant_outbound::{
    CallLimits, Destination, DestinationLocation, Outbound, OutboundConnection, OutboundError,
};

use crate::control_plane::ControlPlane;
use crate::pipeline;
use crate::transport::body::full;

tokio::task_local! {
    /// Set while a loopback request is being handled.
    static IN_LOOPBACK_REQUEST: ();
}

/// Lifetime of the client certificate that is issued for each call.
const CERTIFICATE_LIFETIME: Duration = Duration::from_secs(3600);

/// Handles calls to the cluster's own API server in process and delegates all others.
pub struct LoopbackOutbound {
    delegate: Arc<dyn Outbound>,
    plane: OnceLock<Weak<ControlPlane>>,
}

impl LoopbackOutbound {
    pub fn new(delegate: Arc<dyn Outbound>) -> Arc<LoopbackOutbound> {
        Arc::new(LoopbackOutbound { delegate, plane: OnceLock::new() })
    }

    /// Sets the control plane, which is constructed after this value.
    pub fn attach(&self, plane: &Arc<ControlPlane>) {
        self.plane.get_or_init(|| Arc::downgrade(plane));
    }

    async fn handle(
        &self,
        request: http::Request<Bytes>,
        max_bytes: usize,
    ) -> Result<http::Response<Bytes>, OutboundError> {
        let http_error = |cause: String| OutboundError::Http(cause);
        let plane = self.plane.get().and_then(Weak::upgrade);
        let plane = plane.ok_or_else(|| http_error("the server is not running".to_owned()))?;
        let identity =
            plane.pki().issue_client("system:apiserver", &[UserInfo::MASTERS], CERTIFICATE_LIFETIME);
        let identity = identity.map_err(|cause| http_error(cause.to_string()))?;
        let certificate = CertificateDer::from_pem_slice(identity.cert_pem.as_bytes());
        let certificate = certificate.map_err(|cause| http_error(cause.to_string()))?;
        let response = pipeline::handle(plane, Arc::new([certificate]), request.map(full)).await;
        let (parts, body) = response.into_parts();
        let body = Limited::new(body, max_bytes).collect().await.map_err(|cause| {
            match cause.downcast_ref::<LengthLimitError>() {
                Some(_) => OutboundError::TooLarge(max_bytes),
                None => http_error(cause.to_string()),
            }
        })?;
        Ok(http::Response::from_parts(parts, body.to_bytes()))
    }
}

/// Returns the host that the tenant configured, without a path or credentials.
fn host_label(destination: &Destination) -> String {
    const MAX_HOST_CHARS: usize = 253;
    match &destination.location {
        DestinationLocation::Url(url) => {
            url.host().unwrap_or_default().chars().take(MAX_HOST_CHARS).collect()
        }
        DestinationLocation::Service { namespace, name, port, .. } => {
            format!("{name:.63}.{namespace:.63}.svc:{port}")
        }
    }
}

/// Returns true if `destination` is the cluster's own API server.
pub fn is_loopback(destination: &Destination) -> bool {
    matches!(&destination.location, DestinationLocation::Service { namespace, name, port: 443, .. } if namespace == "default" && name == "kubernetes")
}

#[async_trait]
impl Outbound for LoopbackOutbound {
    async fn call(
        &self,
        destination: &Destination,
        request: http::Request<Bytes>,
        limits: CallLimits,
    ) -> Result<http::Response<Bytes>, OutboundError> {
        if !is_loopback(destination) {
            let method = request.method().clone();
            let result = self.delegate.call(destination, request, limits).await;
            if let Some(plane) = self.plane.get().and_then(Weak::upgrade) {
                let code = result.as_ref().ok().map(|response| response.status().as_u16());
                plane.metrics.record_outbound_request(&host_label(destination), &method, code);
            }
            return result;
        }
        if IN_LOOPBACK_REQUEST.try_with(|()| ()).is_ok() {
            return Err(OutboundError::Http("nested loopback calls are not allowed".to_owned()));
        }
        let response = IN_LOOPBACK_REQUEST.scope((), self.handle(request, limits.response_bytes));
        tokio::time::timeout(limits.timeout, response).await.map_err(|_| OutboundError::Timeout)?
    }

    async fn connect(
        &self,
        destination: &Destination,
        timeout: Duration,
    ) -> Result<OutboundConnection, OutboundError> {
        self.delegate.connect(destination, timeout).await
    }
}
