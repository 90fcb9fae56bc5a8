//! Responds on behalf of a hibernated cluster.
//!
//! A [`HibernationStub`] takes a few kilobytes. It can complete TLS, recognize the cluster's clients, and
//! serve common anonymous endpoints (health, version, token keys, `cluster-info`) if the cluster's RBAC
//! allowed them when the stub was created.
//!
//! Not here: storing the stub and waking the cluster (the cell does both).

use std::collections::BTreeMap;
use std::net::IpAddr;

use api_machinery::Status;
use base_clock::Timestamp;
use base_net::deferred_auth::DeferredAuthServer;
use base_net::pki::CertificateAndKey;
use http::Method;
use serde::{Deserialize, Serialize};
use store_mvcc::StoreKey;
use tenant_auth::{CredentialVerifier, RequestCredentials, UserRevocation};
use tenant_client::UserInfo;

use crate::codec::encode;
use crate::codec::negotiate::Accept;
use crate::control_plane::{ControlPlane, StartError, serving_identity};
use crate::handlers::non_resource;
use crate::pipeline::{impersonated_action, limit_impersonation};
use crate::request::info::RequestInfo;
use crate::request::query::QueryParams;
use crate::transport::body::{Request, Response};
use crate::transport::connection::PeerCertificates;

/// Read by a joining node before it presents its token.
const CLUSTER_INFO: &str = "/api/v1/namespaces/kube-public/configmaps/cluster-info";

/// The state needed to accept connections for a hibernated cluster. It holds the serving certificate's key,
/// but none of the cluster's signing keys.
#[derive(Serialize, Deserialize)]
pub struct HibernationStub {
    cert_pem: String,
    key_pem: String,
    /// The names that were requested for the certificate.
    dns_names: Vec<String>,
    /// The same for IP addresses.
    ip_addresses: Vec<IpAddr>,
    ca_pem: String,
    front_proxy_ca_pem: String,
    verifier: CredentialVerifier,
    /// Content type and body by path.
    public_responses: BTreeMap<String, (String, String)>,
}

impl ControlPlane {
    /// Builds a stub from this replica's current state, with a new serving certificate for the given names.
    /// Does not contact other replicas.
    pub fn hibernation_stub(
        &self,
        dns_names: &[String],
        ip_addresses: Vec<IpAddr>,
    ) -> Result<HibernationStub, StartError> {
        const TEXT: &str = "text/plain; charset=utf-8";
        const JSON: &str = "application/json";

        let pki = self.pki();
        let CertificateAndKey { cert_pem, key_pem } =
            serving_identity(&pki, dns_names, ip_addresses.clone())?;

        let anonymous = UserInfo {
            name: "system:anonymous".to_owned(),
            groups: vec![UserInfo::UNAUTHENTICATED.to_owned()],
            ..UserInfo::default()
        };
        let mut public = BTreeMap::new();
        for (path, content_type, body) in [
            ("/healthz", TEXT, Some("ok".to_owned())),
            ("/livez", TEXT, Some("ok".to_owned())),
            ("/readyz", TEXT, Some("ok".to_owned())),
            ("/version", JSON, Some(non_resource::version(self.registry.emulation_version()).to_string())),
            ("/.well-known/openid-configuration", JSON, Some(pki.issuer().discovery().to_string())),
            ("/openid/v1/jwks", "application/jwk-set+json", Some(pki.issuer().jwks().to_string())),
            (CLUSTER_INFO, JSON, self.cluster_info()),
        ] {
            let access =
                RequestInfo::parse(&Method::GET, path, &QueryParams::parse(None)).authorization_attributes();
            if let (Some(body), Ok(())) = (body, self.authorizer.require(&anonymous, &access)) {
                public.insert(path.to_owned(), (content_type.to_owned(), body));
            }
        }

        Ok(HibernationStub {
            cert_pem,
            key_pem,
            dns_names: dns_names.to_vec(),
            ip_addresses,
            ca_pem: pki.ca_pem().to_owned(),
            front_proxy_ca_pem: pki.front_proxy_ca().cert_pem().to_owned(),
            verifier: CredentialVerifier::new(&pki, self.registry.group().space(), self.clock.now()),
            public_responses: public,
        })
    }

    /// Returns true if the request has valid credentials for this cluster.
    pub fn authenticates(&self, peer: &PeerCertificates, request: &Request) -> bool {
        let credentials = RequestCredentials { peer_certificates: peer, headers: request.headers() };
        let action = || {
            let query = QueryParams::parse(request.uri().query());
            impersonated_action(self, &RequestInfo::parse(request.method(), request.uri().path(), &query))
        };
        let authenticate = || self.authenticator.authenticate(&credentials, &*self.authorizer, action);
        !credentials.is_empty() && limit_impersonation(authenticate).is_ok()
    }

    fn cluster_info(&self) -> Option<String> {
        let entry =
            self.registry.group().space().get(&StoreKey::new("configmaps", "kube-public/cluster-info"))?;
        let mut document = tenant_registry::object_from_entry(&entry).ok()?.to_document().ok()?;
        document.set("apiVersion", "v1");
        document.set("kind", "ConfigMap");
        Some(document.into_value().to_string())
    }
}

impl HibernationStub {
    /// Returns the same TLS configuration that the active cluster uses.
    pub fn tls_config(&self) -> Result<DeferredAuthServer, StartError> {
        let identity = CertificateAndKey { cert_pem: self.cert_pem.clone(), key_pem: self.key_pem.clone() };
        let client_ca_bundle = format!("{}{}", self.ca_pem, self.front_proxy_ca_pem);
        DeferredAuthServer::new(&identity, &client_ca_bundle).map_err(StartError::Tls)
    }

    /// Returns true if the stub was built with `name` among its `dns_names`.
    pub fn has_dns_name(&self, name: &str) -> bool {
        self.dns_names.iter().any(|dns_name| dns_name == name)
    }

    /// Returns true if the stub was built with `address` among its `ip_addresses`.
    pub fn has_ip_address(&self, address: IpAddr) -> bool {
        self.ip_addresses.contains(&address)
    }

    /// Returns the CA certificate that the cluster's clients trust.
    pub fn ca_pem(&self) -> &str {
        &self.ca_pem
    }

    /// Returns true if the request's credentials justify waking the cluster.
    pub fn authenticates(
        &self,
        peer: &PeerCertificates,
        request: &Request,
        revoked: impl IntoIterator<Item = UserRevocation>,
        now: Timestamp,
    ) -> bool {
        self.verifier.recognizes(
            &RequestCredentials { peer_certificates: peer, headers: request.headers() },
            revoked,
            now,
        )
    }

    /// Responds to an unauthenticated request with a public document or 401.
    pub fn handle_unauthenticated(&self, peer: &PeerCertificates, request: &Request) -> Response {
        let is_anonymous =
            RequestCredentials { peer_certificates: peer, headers: request.headers() }.is_empty();
        match self.public_responses.get(request.uri().path()) {
            Some((content_type, body)) if is_anonymous && request.method() == Method::GET => {
                let mut response = Response::new(crate::transport::body::full(body.clone()));
                if let Ok(value) = content_type.parse() {
                    response.headers_mut().insert(http::header::CONTENT_TYPE, value);
                }
                response
            }
            _ => error_response(request, &Status::unauthorized()),
        }
    }
}

/// Encodes `status` in the requested format, for a request that does not reach an API server.
pub fn error_response(request: &Request, status: &Status) -> Response {
    let accept = request.headers().get(http::header::ACCEPT).and_then(|value| value.to_str().ok());
    encode::status(status, Accept::parse(accept, &QueryParams::parse(None), None).choose_for_error())
}
