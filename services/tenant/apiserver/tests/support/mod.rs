//! Test support: a cluster on a loopback port, and a client that uses real TLS and HTTP.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use base_clock::SystemClock;
use base_ids::ClusterId;
use base_net::pki::CertificateAndKey;
use base_net::tasks::TaskGroup;
use bytes::Bytes;
use http::{HeaderMap, Method};
use http_body_util::{BodyExt, Full};
use hyper_util::rt::TokioIo;
use rustls_pki_types::ServerName;
use serde_json::Value;
use store_mvcc::KeySpaceLimits;
use store_raft::RaftGroup;
use tenant_apiserver::{ControlPlane, ControlPlaneConfig};
use tenant_auth::{ClusterPki, policy};
use tenant_client::NodeDialer;
use tenant_outbound::{EgressConfig, EgressDialer};
use tenant_registry::bootstrap;
use tokio::net::{TcpListener, TcpStream};

/// A running cluster. It stops when the test's runtime shuts down.
pub struct TestCluster {
    pub address: SocketAddr,
    pub pki: ClusterPki,
    pub plane: Arc<ControlPlane>,
}

/// An HTTP response with its complete body.
pub struct TestResponse {
    pub code: u16,
    pub headers: HeaderMap,
    pub body: Bytes,
}

impl TestResponse {
    pub fn json(&self) -> Value {
        serde_json::from_slice(&self.body)
            .unwrap_or_else(|cause| panic!("{cause} in {:?}", String::from_utf8_lossy(&self.body)))
    }
    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }
    pub fn header(&self, name: &str) -> &str {
        self.headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
    }
}

pub async fn cluster() -> TestCluster {
    cluster_with_dialer(None).await
}

pub async fn cluster_with_dialer(dialer: Option<Arc<dyn NodeDialer>>) -> TestCluster {
    let clock = SystemClock::shared();
    let pki = ClusterPki::generate().unwrap();
    cluster_with_pki(pki, dialer, clock).await
}

/// Starts a cluster with an existing PKI, for tests whose nodes need certificates.
pub async fn cluster_with_pki(
    pki: ClusterPki,
    dialer: Option<Arc<dyn NodeDialer>>,
    clock: base_clock::SharedClock,
) -> TestCluster {
    cluster_with_egress(pki, dialer, clock, &EgressConfig::default()).await
}

/// Starts a cluster with the given egress policy, which describes the operator's network.
pub async fn cluster_with_egress(
    pki: ClusterPki,
    dialer: Option<Arc<dyn NodeDialer>>,
    clock: base_clock::SharedClock,
    network: &EgressConfig,
) -> TestCluster {
    let group = RaftGroup::in_memory(KeySpaceLimits::default());
    let bootstrap_command = bootstrap::command(&bootstrap::BootstrapOptions {
        now: clock.now(),
        keys: pki.to_entries(),
        client_ca_pem: pki.ca_pem().to_owned(),
        front_proxy_ca_pem: pki.front_proxy_ca().cert_pem().to_owned(),
        defaults: policy::default_objects(),
        dual_stack: false,
    })
    .unwrap();
    group.write(bootstrap_command).await.unwrap();

    let tasks = TaskGroup::new();
    let plane = ControlPlane::start(ControlPlaneConfig {
        tenant: ClusterId::generate(),
        group,
        pki: pki.clone(),
        clock,
        dialer,
        egress: EgressDialer::new(network).unwrap(),
        mount: None,
        dns_names: Vec::new(),
        ip_addresses: Vec::new(),
        tasks: tasks.clone(),
    })
    .unwrap();

    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let address = listener.local_addr().unwrap();
    let serving = plane.clone();
    let spawner = tasks.clone();
    tasks.spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            // As in a cell, small responses must not wait for a delayed ACK.
            let _ = stream.set_nodelay(true);
            let plane = serving.clone();
            spawner.spawn(async move {
                let _ = plane.accept(stream).await;
            });
        }
    });

    TestCluster { address, pki, plane }
}

impl TestCluster {
    pub fn admin(&self) -> CertificateAndKey {
        self.pki.issue_client("admin", &["system:masters"], Duration::from_secs(3600)).unwrap()
    }

    pub async fn connect(
        &self,
        identity: Option<&CertificateAndKey>,
    ) -> std::io::Result<tokio_rustls::client::TlsStream<TcpStream>> {
        let config = base_net::tls::client(self.pki.ca_pem(), identity, &["http/1.1"]).unwrap();
        let stream = TcpStream::connect(self.address).await?;
        let name = ServerName::try_from("kubernetes.default.svc").unwrap();
        tokio_rustls::TlsConnector::from(config).connect(name, stream).await
    }

    /// Sends one request on a new connection and reads the whole response.
    pub async fn send(
        &self,
        identity: Option<&CertificateAndKey>,
        method: &str,
        path: &str,
        headers: &[(&str, &str)],
        body: impl Into<Bytes>,
    ) -> TestResponse {
        let response = self.send_streaming(identity, method, path, headers, body).await;
        let (parts, body) = response.into_parts();
        let body = body.collect().await.unwrap().to_bytes();
        TestResponse { code: parts.status.as_u16(), headers: parts.headers, body }
    }

    /// Like `send`, but returns before the response body is read.
    pub async fn send_streaming(
        &self,
        identity: Option<&CertificateAndKey>,
        method: &str,
        path: &str,
        headers: &[(&str, &str)],
        body: impl Into<Bytes>,
    ) -> http::Response<hyper::body::Incoming> {
        let stream = self.connect(identity).await.unwrap();
        let (mut sender, connection) =
            hyper::client::conn::http1::handshake(TokioIo::new(stream)).await.unwrap();
        tokio::spawn(connection.with_upgrades());
        let mut request = http::Request::builder()
            .method(Method::from_bytes(method.as_bytes()).unwrap())
            .uri(path)
            .header("host", "kubernetes");
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        sender.send_request(request.body(Full::new(body.into())).unwrap()).await.unwrap()
    }

    /// Sends a JSON request as an administrator.
    pub async fn admin_send(&self, method: &str, path: &str, body: Value) -> TestResponse {
        let body = if body.is_null() { String::new() } else { body.to_string() };
        let content_type = match method {
            "PATCH" => "application/merge-patch+json",
            _ => "application/json",
        };
        self.send(Some(&self.admin()), method, path, &[("content-type", content_type)], body).await
    }

    /// Creates an object as an administrator, and returns it. Panics unless the response is 201.
    pub async fn create(&self, path: &str, object: Value) -> Value {
        let created = self.admin_send("POST", path, object).await;
        assert_eq!(created.code, 201, "{path}: {}", created.text());
        created.json()
    }
}
