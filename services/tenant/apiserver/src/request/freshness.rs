//! Brings a replica up to date before it decides what a request may do. Start at [`must_catch_up`].
//!
//! Roles, service accounts and admission policies are read from this replica's copy of the cluster, which may lag. A
//! request that reads or changes the current state must not be allowed by an older one. Otherwise a user whose binding
//! was deleted could read a newer Secret, or create the binding again.
//!
//! Not here: credentials that a manager has revoked, which do not travel in the log.

use std::sync::Arc;

use api_machinery::Status;
use tenant_auth::{CertificateCache, RequestCredentials};

use crate::aggregation;
use crate::control_plane::ControlPlane;
use crate::pipeline::{impersonated_action, limit_impersonation};
use crate::request::info::RequestInfo;
use crate::request::query::QueryParams;
use crate::transport::body::Request;
use crate::transport::connection::PeerCertificates;

/// The inputs of an authentication that may have to be repeated.
pub struct AuthenticationBasis {
    peer: PeerCertificates,
    revision: u64,
}

impl AuthenticationBasis {
    /// Call this before the request is authenticated.
    pub fn record(plane: &ControlPlane, peer: &PeerCertificates) -> AuthenticationBasis {
        AuthenticationBasis { peer: peer.clone(), revision: applied_revision(plane) }
    }

    /// Authenticates the request again if the cluster has changed since the first time.
    ///
    /// # Errors
    /// 401 if its token is no longer valid, or 403 if its sender may no longer impersonate.
    pub fn confirm(self, plane: &ControlPlane, request: &Request, info: &RequestInfo) -> Result<(), Status> {
        if applied_revision(plane) == self.revision {
            return Ok(());
        }

        let credentials = RequestCredentials { peer_certificates: &self.peer, headers: request.headers() };
        let cache: Arc<CertificateCache> = request.extensions().get().cloned().unwrap_or_default();
        let action = || impersonated_action(plane, info);
        let identity = limit_impersonation(|| {
            plane.authenticator.authenticate_on_connection(&cache, &credentials, &*plane.authorizer, action)
        });
        identity.map(drop).map_err(|error| error.to_status())
    }
}

/// Returns true if this replica must apply all acknowledged writes before it authorizes a request for objects.
pub fn must_catch_up(
    plane: &ControlPlane,
    request: &Request,
    info: &RequestInfo,
    query: &QueryParams,
) -> bool {
    if !request.method().is_safe() && !info.is_long_running() {
        // The leader applies a write before it acknowledges it.
        return plane.registry.group().leader_term().is_none();
    }

    // Logs, exec and the like ignore `resourceVersion`. A continue token and an aggregated API have revisions of
    // their own.
    let is_plain_read = info.resource.as_ref().is_some_and(|target| target.subresource.is_empty())
        && query.non_empty("continue").is_none()
        && aggregation::api_for_path(plane, &info.path).is_none();
    match query.non_empty("resourceVersion").filter(|_| is_plain_read) {
        None => true,
        // These reads accept an old state, and work without a quorum.
        Some(_) if info.verb == "watch" => false,
        Some(text) => text.parse().is_ok_and(|requested: u64| requested > applied_revision(plane)),
    }
}

fn applied_revision(plane: &ControlPlane) -> u64 {
    plane.registry.group().space().revision().0
}
