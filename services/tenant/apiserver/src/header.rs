//! What answers for a cluster that is hibernated.
//!
//! A [`Header`] is a few kilobytes: enough to finish TLS, to tell the cluster's own clients from strangers, and to
//! give anonymous clients what they may commonly have (health, the version, token keys, `cluster-info`) as far as the
//! cluster's RBAC allowed it when the header was made.
//!
//! Not here: where it is kept, and waking (the cell).

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use api_machinery::Status;
use base_clock::Timestamp;
use base_net::pki::Issued;
use http::Method;
use serde::{Deserialize, Serialize};
use store_mvcc::Key;
use tenant_auth::{Credentials, Revocation, Verifier};
use tenant_client::UserInfo;

use crate::body::{Request, Response};
use crate::connection::PeerCertificates;
use crate::negotiate::Accept;
use crate::plane::{ControlPlane, StartError, serving_identity, serving_tls};
use crate::query::Query;
use crate::request::RequestInfo;
use crate::{encode, paths};

/// What a joining node reads before it shows its token.
const CLUSTER_INFO: &str = "/api/v1/namespaces/kube-public/configmaps/cluster-info";

/// Holds the serving certificate's key, and none that signs for the cluster.
#[derive(Serialize, Deserialize)]
pub struct Header {
    cert_pem: String,
    key_pem: String,
    ca_pem: String,
    front_proxy_ca_pem: String,
    verifier: Verifier,
    /// Content type and body by path.
    public: BTreeMap<String, (String, String)>,
}

impl ControlPlane {
    /// The header of the cluster as it is here and now, with a fresh certificate for these names. Asks no other replica.
    pub fn header(&self, dns_names: &[String], ip_addresses: Vec<IpAddr>) -> Result<Header, StartError> {
        const TEXT: &str = "text/plain; charset=utf-8";
        const JSON: &str = "application/json";
        let Issued { cert_pem, key_pem } = serving_identity(&self.pki, dns_names, ip_addresses)?;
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
            ("/version", JSON, Some(paths::version().to_string())),
            ("/.well-known/openid-configuration", JSON, Some(self.pki.issuer().discovery().to_string())),
            ("/openid/v1/jwks", "application/jwk-set+json", Some(self.pki.issuer().jwks().to_string())),
            (CLUSTER_INFO, JSON, self.cluster_info()),
        ] {
            let access = RequestInfo::parse(&Method::GET, path, &Query::parse(None)).access();
            if let (Some(body), Ok(())) = (body, self.authority.require(&anonymous, &access)) {
                public.insert(path.to_owned(), (content_type.to_owned(), body));
            }
        }
        Ok(Header {
            cert_pem,
            key_pem,
            ca_pem: self.pki.ca_pem().to_owned(),
            front_proxy_ca_pem: self.pki.front_proxy_ca().cert_pem().to_owned(),
            verifier: Verifier::new(&self.pki, self.registry.group().space(), self.clock.now()),
            public,
        })
    }

    /// Whether the request is from somebody whom the cluster knows.
    pub fn authenticates(&self, peer: &PeerCertificates, request: &Request) -> bool {
        let credentials = Credentials { peer_certificates: peer, headers: request.headers() };
        !credentials.are_absent() && self.authenticator.authenticate(&credentials, &*self.authority).is_ok()
    }

    fn cluster_info(&self) -> Option<String> {
        let entry = self.registry.group().space().get(&Key::new("configmaps", "kube-public/cluster-info"))?;
        let mut document = tenant_registry::object(&entry).ok()?.to_document().ok()?;
        document.set("apiVersion", "v1");
        document.set("kind", "ConfigMap");
        Some(document.into_value().to_string())
    }
}

impl Header {
    /// The same TLS as the cluster has when it is awake.
    pub fn tls_config(&self) -> Result<Arc<rustls::ServerConfig>, StartError> {
        let identity = Issued { cert_pem: self.cert_pem.clone(), key_pem: self.key_pem.clone() };
        serving_tls(&identity, &format!("{}{}", self.ca_pem, self.front_proxy_ca_pem))
    }

    /// What the cluster's clients trust.
    pub fn ca_pem(&self) -> &str {
        &self.ca_pem
    }

    /// Whether the request is worth waking the cluster for; see [`Verifier`].
    pub fn authenticates(
        &self,
        peer: &PeerCertificates,
        request: &Request,
        revoked: impl IntoIterator<Item = Revocation>,
        now: Timestamp,
    ) -> bool {
        self.verifier.knows(
            &Credentials { peer_certificates: peer, headers: request.headers() },
            revoked,
            now,
        )
    }

    /// The answer to a request that does not authenticate.
    pub fn answer(&self, peer: &PeerCertificates, request: &Request) -> Response {
        let is_anonymous = Credentials { peer_certificates: peer, headers: request.headers() }.are_absent();
        match self.public.get(request.uri().path()) {
            Some((content_type, body)) if is_anonymous && request.method() == Method::GET => {
                let mut response = Response::new(crate::body::full(body.clone()));
                if let Ok(value) = content_type.parse() {
                    response.headers_mut().insert(http::header::CONTENT_TYPE, value);
                }
                response
            }
            _ => refusal(request, &Status::unauthorized()),
        }
    }
}

/// `status` as the answer to a request that reaches no API server, in the encoding that it asks for.
pub fn refusal(request: &Request, status: &Status) -> Response {
    let accept = request.headers().get(http::header::ACCEPT).and_then(|value| value.to_str().ok());
    encode::status(status, Accept::parse(accept, &Query::parse(None), None).choose_for_error())
}
