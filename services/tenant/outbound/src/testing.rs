//! Test helpers: a loopback TLS server that counts requests, and a fake node dialer.

#![allow(clippy::disallowed_methods, reason = "tests serve no tenants")]

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use api_machinery::Document;
use async_trait::async_trait;
use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, KeyPair};
use base_net::pki::{Ca, CertificateAndKey, CertificateProfile, YEAR};
use base_net::tls::ClientAuth;
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use http::{Request, Response};
use http_body_util::{BodyExt, Full};
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tenant_client::{NodeDialer, NodeStream};
use tokio::net::{TcpListener, TcpStream};

use crate::endpoints::ServiceResolver;

type RequestHandler = Arc<dyn Fn(Request<Bytes>) -> Response<Bytes> + Send + Sync>;

/// A TLS server that runs until it is dropped.
pub struct TlsServer {
    pub address: SocketAddr,
    /// The CA that signed the server's certificate.
    pub ca_pem: String,
    connections: Arc<AtomicUsize>,
    requests: Arc<AtomicUsize>,
    task: tokio::task::JoinHandle<()>,
}

impl Drop for TlsServer {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Returns a certificate for `names` and the new CA that issued it.
pub fn certificate(names: &[&str]) -> (CertificateAndKey, Ca) {
    let ca = Ca::generate("test").expect("failed to generate a CA");
    let profile = CertificateProfile {
        common_name: names[0].to_owned(),
        dns_names: names
            .iter()
            .filter(|name| name.parse::<std::net::IpAddr>().is_err())
            .map(|&n| n.to_owned())
            .collect(),
        ip_addresses: names.iter().filter_map(|name| name.parse().ok()).collect(),
        server: true,
        lifetime: YEAR,
        ..CertificateProfile::default()
    };
    (ca.issue(&profile).expect("failed to issue a certificate"), ca)
}

impl TlsServer {
    /// Starts a server that responds with `handler`. A `Duration` in the response's extensions delays it.
    pub async fn start(
        names: &[&str],
        handler: impl Fn(Request<Bytes>) -> Response<Bytes> + Send + Sync + 'static,
    ) -> TlsServer {
        let (identity, ca) = certificate(names);
        TlsServer::start_with_identity(&identity, ca.cert_pem(), None, handler).await
    }

    /// Like `start`, with a given certificate. If `client_ca` is set, clients must present a certificate
    /// signed by it.
    pub async fn start_with_identity(
        identity: &CertificateAndKey,
        ca_pem: &str,
        client_ca: Option<&str>,
        handler: impl Fn(Request<Bytes>) -> Response<Bytes> + Send + Sync + 'static,
    ) -> TlsServer {
        let config =
            base_net::tls::server(identity, client_ca.map(|ca| (ca, ClientAuth::Required)), &["http/1.1"])
                .expect("a usable identity");
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("loopback has a port");
        let address = listener.local_addr().expect("bound");

        let connections = Arc::new(AtomicUsize::new(0));
        let requests = Arc::new(AtomicUsize::new(0));
        let opened = connections.clone();
        let request_count = requests.clone();
        let handler: RequestHandler = Arc::new(handler);
        let acceptor = tokio_rustls::TlsAcceptor::from(config);

        let task = tokio::spawn(async move {
            let mut served = tokio::task::JoinSet::new();
            while let Ok((tcp, _)) = listener.accept().await {
                opened.fetch_add(1, Ordering::SeqCst);
                let acceptor = acceptor.clone();
                let handler = handler.clone();
                let request_count = request_count.clone();
                served.spawn(async move {
                    let Ok(tls) = acceptor.accept(tcp).await else { return };
                    let service = service_fn(move |request: Request<hyper::body::Incoming>| {
                        let handler = handler.clone();
                        let request_count = request_count.clone();
                        async move {
                            request_count.fetch_add(1, Ordering::SeqCst);
                            let (parts, body) = request.into_parts();
                            let body = body.collect().await?.to_bytes();
                            let response = handler(Request::from_parts(parts, body));
                            if let Some(delay) = response.extensions().get::<std::time::Duration>() {
                                tokio::time::sleep(*delay).await;
                            }
                            Ok::<_, hyper::Error>(response.map(Full::new))
                        }
                    });

                    let http = hyper::server::conn::http1::Builder::new();
                    let _ = http.serve_connection(TokioIo::new(tls), service).with_upgrades().await;
                });
            }
        });

        TlsServer { address, ca_pem: ca_pem.to_owned(), connections, requests, task }
    }

    pub fn connections(&self) -> usize {
        self.connections.load(Ordering::SeqCst)
    }
    pub fn requests(&self) -> usize {
        self.requests.load(Ordering::SeqCst)
    }
}

/// An OpenID Connect issuer on a loopback address, which signs any claims with ES256.
pub struct FakeIssuer {
    pub url: String,
    pub server: TlsServer,
    key: EcdsaKeyPair,
    next_id_token: Arc<Mutex<String>>,
}

impl FakeIssuer {
    /// Serves the discovery document, the keys and a token endpoint.
    pub async fn start() -> FakeIssuer {
        let key = EcdsaKeyPair::generate(&ECDSA_P256_SHA256_FIXED_SIGNING).expect("failed to generate a key");
        let (x, y) = key.public_key().as_ref()[1..].split_at(32);
        let x = URL_SAFE_NO_PAD.encode(x);
        let y = URL_SAFE_NO_PAD.encode(y);
        let keys = json!({"keys": [{"kty": "EC", "crv": "P-256", "kid": "test", "x": x, "y": y}]});
        let next_id_token = Arc::new(Mutex::new(String::new()));
        let id_token = next_id_token.clone();
        let server = TlsServer::start(&["127.0.0.1"], move |request| {
            let host = request.headers().get(http::header::HOST).and_then(|host| host.to_str().ok());
            let url = format!("https://{}", host.unwrap_or_default());
            let body = match request.uri().path() {
                "/keys" => keys.clone(),
                "/token" => json!({"token_type": "Bearer", "id_token": id_token.lock().clone()}),
                _ => json!({
                    "issuer": url,
                    "jwks_uri": format!("{url}/keys"),
                    "authorization_endpoint": format!("{url}/authorize"),
                    "token_endpoint": format!("{url}/token"),
                }),
            };
            Response::new(Bytes::from(body.to_string()))
        })
        .await;
        FakeIssuer { url: format!("https://{}", server.address), server, key, next_id_token }
    }

    /// Returns a token with exactly these claims.
    pub fn sign(&self, claims: &Value) -> String {
        let header = URL_SAFE_NO_PAD.encode(r#"{"alg":"ES256","kid":"test"}"#);
        let message = format!("{header}.{}", URL_SAFE_NO_PAD.encode(claims.to_string()));
        let signature = self.key.sign(&SystemRandom::new(), message.as_bytes()).expect("failed to sign");
        format!("{message}.{}", URL_SAFE_NO_PAD.encode(signature.as_ref()))
    }

    /// Makes the token endpoint return an ID token with these claims.
    pub fn issue_next(&self, claims: &Value) {
        *self.next_id_token.lock() = self.sign(claims);
    }
}

/// A fake dialer with one node. It records each requested address and always connects to `target`.
pub struct FakeNodeDialer {
    pub node: &'static str,
    pub target: SocketAddr,
    pub dialed: Mutex<Vec<SocketAddr>>,
}

impl FakeNodeDialer {
    pub fn new(node: &'static str, target: SocketAddr) -> Arc<FakeNodeDialer> {
        Arc::new(FakeNodeDialer { node, target, dialed: Mutex::default() })
    }
}

#[async_trait]
impl NodeDialer for FakeNodeDialer {
    async fn dial(
        &self,
        node: &str,
        address: SocketAddr,
        _: Option<&str>,
    ) -> io::Result<Box<dyn NodeStream>> {
        if node != self.node {
            return Err(io::Error::other(format!("no tunnel to node {node:?}")));
        }
        self.dialed.lock().push(address);
        Ok(Box::new(TcpStream::connect(self.target).await?))
    }
    fn connected(&self) -> Vec<String> {
        vec![self.node.to_owned()]
    }
}

/// A directory with one Service, `ns/web` on port 443, and the given EndpointSlices.
pub struct FakeServiceDirectory(pub Vec<Value>);

impl ServiceResolver for FakeServiceDirectory {
    fn service(&self, namespace: &str, name: &str) -> Option<Document> {
        let is_known = (namespace, name) == ("ns", "web");
        let service = serde_json::json!({"spec": {"type": "ClusterIP", "ports": [{"port": 443}]}});
        is_known.then(|| Document::from_value(service)).flatten()
    }
    fn endpoint_slices(&self, _namespace: &str, _service: &str) -> Vec<Document> {
        self.0.iter().cloned().filter_map(Document::from_value).collect()
    }
}
