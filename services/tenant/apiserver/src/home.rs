//! The cluster's own API server as a place that it may be told to call.
//!
//! Webhooks that are aggregated APIs themselves are configured as the Service `kubernetes` of `default` with a path
//! below `/apis`. No node is needed for that, and whoever asks is this server, as upstream has it
//! (`NewLoopbackServiceResolver`, `NewDefaultAuthenticationInfoResolverWrapper`).
//!
//! A call to the server itself never leads to another one. Whoever configures a webhook for what the webhook's own call
//! does would otherwise have requests within requests without end, on the stack of a thread that all clusters share.

use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use http_body_util::{BodyExt, LengthLimitError, Limited};
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;
use tenant_client::UserInfo;
use tenant_outbound::{Connection, Destination, Limits, Outbound, OutboundError, Place};

use crate::body::full;
use crate::pipeline;
use crate::plane::ControlPlane;

tokio::task_local! {
    /// Set while a request is handled that the server has made to itself.
    static OWN_REQUEST: ();
}

/// Of the certificate a call shows, made for it alone.
const LIFETIME: Duration = Duration::from_secs(3600);

/// Calls to the cluster itself are answered here; all others go where they went.
pub struct Home {
    elsewhere: Arc<dyn Outbound>,
    plane: OnceLock<Weak<ControlPlane>>,
}

impl Home {
    pub fn new(elsewhere: Arc<dyn Outbound>) -> Arc<Home> {
        Arc::new(Home { elsewhere, plane: OnceLock::new() })
    }

    /// The server it is part of; known once that is made.
    pub fn is(&self, plane: &Arc<ControlPlane>) {
        self.plane.get_or_init(|| Arc::downgrade(plane));
    }

    async fn answer(
        &self,
        request: http::Request<Bytes>,
        most: usize,
    ) -> Result<http::Response<Bytes>, OutboundError> {
        let failed = |cause: String| OutboundError::Http(cause);
        let plane = self.plane.get().and_then(Weak::upgrade);
        let plane = plane.ok_or_else(|| failed("the server is not running".to_owned()))?;
        let identity = plane.pki().issue_client("system:apiserver", &[UserInfo::MASTERS], LIFETIME);
        let identity = identity.map_err(|cause| failed(cause.to_string()))?;
        let certificate = CertificateDer::from_pem_slice(identity.cert_pem.as_bytes());
        let certificate = certificate.map_err(|cause| failed(cause.to_string()))?;
        let response = pipeline::handle(plane, Arc::new([certificate]), request.map(full)).await;
        let (parts, body) = response.into_parts();
        let body = Limited::new(body, most).collect().await.map_err(|cause| {
            match cause.downcast_ref::<LengthLimitError>() {
                Some(_) => OutboundError::TooLarge(most),
                None => failed(cause.to_string()),
            }
        })?;
        Ok(http::Response::from_parts(parts, body.to_bytes()))
    }
}

/// Whether this is the cluster's own API server.
pub fn is_here(to: &Destination) -> bool {
    matches!(&to.place, Place::Service { namespace, name, port: 443, .. } if namespace == "default" && name == "kubernetes")
}

#[async_trait]
impl Outbound for Home {
    async fn call(
        &self,
        to: &Destination,
        request: http::Request<Bytes>,
        limits: Limits,
    ) -> Result<http::Response<Bytes>, OutboundError> {
        if !is_here(to) {
            return self.elsewhere.call(to, request, limits).await;
        }
        if OWN_REQUEST.try_with(|()| ()).is_ok() {
            return Err(OutboundError::Http("nested loopback calls are not allowed".to_owned()));
        }
        let answer = OWN_REQUEST.scope((), self.answer(request, limits.response_bytes));
        tokio::time::timeout(limits.timeout, answer).await.map_err(|_| OutboundError::Timeout)?
    }

    async fn connect(&self, to: &Destination, timeout: Duration) -> Result<Connection, OutboundError> {
        self.elsewhere.connect(to, timeout).await
    }
}
