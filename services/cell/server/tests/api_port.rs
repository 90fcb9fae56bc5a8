//! Tests the port on which a cell serves clients and gateways.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use base_ids::{CellId, ClusterId};
use base_net::pki::Ca;
use base_poll::Wait;
use base_preamble::probe::{ProbeRequest, ProbeResponse};
use base_preamble::proxy_protocol;
use base_preamble::{CLOSE, cluster_line, signed_header};
use fleet_model::AddressRange;
use fleet_model::fleet::FleetRole;
use fleet_model::probes::PROBE_HEADER;
use fleet_model::status::CellStats;
use fleet_model::usage::ClusterUsage;
use fleet_rpc::{Assignment, GetUsageRequest, IssueTokenRequest};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_rustls::client::TlsStream;

use crate::{TestCell, start_cell, start_cell_with};

const TEST_TIMEOUT: Duration = Duration::from_secs(30);
const CLUSTER_INFO: &str = "/api/v1/namespaces/kube-public/configmaps/cluster-info";

/// A cell with one cluster.
struct TestCluster {
    fixture: TestCell,
    id: ClusterId,
    ca_pem: String,
}

impl TestCluster {
    async fn start() -> TestCluster {
        TestCluster::start_in(start_cell().await).await
    }

    async fn start_in(fixture: TestCell) -> TestCluster {
        let mut cluster = TestCluster { fixture, id: ClusterId::generate(), ca_pem: String::new() };
        cluster.ca_pem = cluster.assign(1, None).await;
        cluster
    }

    /// Returns the CA certificate of the cluster.
    async fn assign(&self, generation: i64, hibernated: Option<String>) -> String {
        self.assign_spec(generation, hibernated, "{}".to_owned()).await
    }

    async fn assign_spec(&self, generation: i64, hibernated: Option<String>, spec_json: String) -> String {
        let assignment = Assignment {
            spec_json,
            gateway_addresses: vec!["127.0.0.1:6443".to_owned()],
            founding: generation == 1,
            generation,
            hibernated,
            ..crate::empty_assignment()
        };
        self.fixture.assign(self.id, assignment).await
    }

    /// Returns a token for a user without roles. This wakes the cluster.
    async fn issue_token(&self) -> String {
        let request = IssueTokenRequest {
            cluster_id: self.id.to_string(),
            user: "ann".to_owned(),
            lifetime_seconds: 600,
            ..Default::default()
        };
        self.fixture.manager().issue_token(request).await.unwrap().into_inner().token
    }

    async fn is_hibernated(&self) -> bool {
        let usage =
            self.fixture.manager().get_usage(GetUsageRequest { cluster_id: self.id.to_string() }).await;
        // Only an open cluster reports its budget. The call can fail while the cluster closes.
        usage.is_ok_and(|usage| {
            let usage: ClusterUsage = serde_json::from_str(&usage.into_inner().json).unwrap();
            usage.memory.budget_bytes.is_none()
        })
    }

    /// Posts a SelfSubjectReview, which needs no role, and returns the whole response.
    async fn post_review(&self, token: &str, body: &str) -> String {
        let request = format!(
            "POST /apis/authentication.k8s.io/v1/selfsubjectreviews HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\
             Authorization: Bearer {token}\r\nContent-Type: application/json\r\nContent-Length: {}\r\n\r\n{body}",
            body.len()
        );
        let mut stream = self.connect_as(None).await;
        // The cell may respond and close before it has read the body.
        let _ = stream.write_all(request.as_bytes()).await;
        let _ = stream.flush().await;
        read_until_closed(&mut stream).await
    }

    /// Sends a manager's probe as a gateway passes it on, and returns the status code.
    async fn probe_from(&self, source: &str) -> String {
        let mut stream = self.connect_as(Some(source)).await;
        let request =
            format!("GET /readyz HTTP/1.1\r\nHost: x\r\n{PROBE_HEADER}: 1\r\nConnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).await.unwrap();
        read_until_closed(&mut stream).await.split(' ').nth(1).unwrap_or_default().to_owned()
    }

    async fn stats(&self) -> CellStats {
        let response = self.fixture.manager().get_stats(fleet_rpc::GetStatsRequest {}).await.unwrap();
        serde_json::from_str(&response.into_inner().json).unwrap()
    }

    fn set_endpoint(&self, endpoint: &str) {
        self.fixture.settings.send_modify(|settings| settings.clusters.endpoint = endpoint.parse().ok());
    }

    async fn send(&self, bytes: &[u8]) -> io::Result<TcpStream> {
        let mut stream = TcpStream::connect(self.fixture.cell.api_address).await?;
        stream.write_all(bytes).await?;
        Ok(stream)
    }

    /// Performs a handshake for the cluster's name under `domain`, without a preamble.
    async fn connect(&self, domain: &str) -> io::Result<TlsStream<TcpStream>> {
        self.connect_with(&format!("{}.{domain}", self.id.dns_label()), &|_| Vec::new()).await
    }

    /// Performs a handshake for `name`, after the preamble that `make_preamble` returns for the ClientHello.
    async fn connect_with(
        &self,
        name: &str,
        make_preamble: &dyn Fn(&[u8]) -> Vec<u8>,
    ) -> io::Result<TlsStream<TcpStream>> {
        let config = base_net::tls::client(&self.ca_pem, None, &["http/1.1"]).unwrap();
        let name = name.to_owned().try_into().unwrap();
        let mut hello = Vec::new();
        let stream = self.send(&[]).await?;
        let mut connecting =
            tokio_rustls::TlsConnector::from(config).connect_with(name, stream, |connection| {
                connection.write_tls(&mut hello).unwrap();
            });
        connecting.get_mut().unwrap().write_all(&[make_preamble(&hello), hello].concat()).await?;
        connecting.await
    }

    /// Returns the header with which a gateway sends `following` for `client`, or else that of a manager.
    fn signed(&self, client: Option<&str>, following: &[u8]) -> Vec<u8> {
        let role = if client.is_some() { FleetRole::Gateway } else { FleetRole::Manager };
        let identity = crate::identity(&self.fixture.ca, role, CellId::generate());
        signed_header(&identity, client.map(|client| client.parse().unwrap()), following).unwrap()
    }

    /// Connects as a gateway does for `client`, or else as a manager.
    async fn connect_as(&self, client: Option<&str>) -> TlsStream<TcpStream> {
        let name = fleet_model::server_name(&self.id);
        self.connect_with(&name, &|hello| self.signed(client, hello)).await.unwrap()
    }

    /// Connects as a gateway does for a `client` that has dialed the cluster's own `address`.
    async fn connect_by_address(&self, client: &str, address: &str) -> TlsStream<TcpStream> {
        let line = cluster_line(self.id).into_bytes();
        let preamble =
            |hello: &[u8]| [self.signed(Some(client), &[&line, hello].concat()), line.clone()].concat();
        self.connect_with(address, &preamble).await.unwrap()
    }

    async fn wait_for_server_in_cluster_info(&self, domain: &str, port: u16) {
        let expected = format!("server: https://{}.{domain}:{port}", self.id.dns_label());
        let is_published = async || {
            let mut stream = self.connect(domain).await.unwrap();
            let request = format!("GET {CLUSTER_INFO} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n");
            stream.write_all(request.as_bytes()).await.unwrap();
            read_until_closed(&mut stream).await.contains(&expected)
        };
        Wait::up_to(TEST_TIMEOUT).every_ms(20).assert(&expected, is_published).await;
    }
}

async fn read_until_closed(stream: &mut TlsStream<TcpStream>) -> String {
    let mut response = Vec::new();
    // Shorter than the server's own timeout for an idle connection.
    let _ =
        tokio::time::timeout(TEST_TIMEOUT / 2, stream.read_to_end(&mut response)).await.expect("still open");
    String::from_utf8_lossy(&response).into_owned()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn domain_reaches_open_and_hibernated_clusters() {
    let cluster = TestCluster::start().await;
    cluster.wait_for_server_in_cluster_info("roadstead.local", 6443).await;
    assert!(cluster.connect("k8s.example.com").await.is_err());
    cluster.set_endpoint("k8s.example.com:443");
    cluster.wait_for_server_in_cluster_info("k8s.example.com", 443).await;
    cluster.connect("roadstead.local").await.expect("old kubeconfigs keep working");

    cluster.assign(2, Some(String::new())).await;
    cluster.set_endpoint("other.example.com:443");
    cluster.connect("other.example.com").await.expect("the stub's certificate is replaced");
    cluster.fixture.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn own_address_reaches_a_cluster_that_hibernated_without_one() {
    let cluster = TestCluster::start().await;
    cluster.assign(2, Some(String::new())).await;
    let range = AddressRange::LOOPBACK;
    cluster.fixture.settings.send_modify(|settings| settings.clusters.address_range = Some(range));
    cluster.connect_by_address("192.0.2.7:1", &range.address_of(cluster.id).to_string()).await;
    cluster.fixture.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gateway_passes_the_client_address_and_closes_its_connection() {
    let log = tempfile::NamedTempFile::new().unwrap();
    tracing_subscriber::fmt()
        .with_env_filter(format!("tenant_apiserver=debug,{}=info", base_telemetry::SPAN_TARGET))
        .with_ansi(false)
        .with_writer(std::sync::Mutex::new(log.reopen().unwrap()))
        .init();
    let cluster = TestCluster::start().await;
    let mut streams = Vec::new();
    for client in ["192.0.2.7:1", "192.0.2.7:2"] {
        let mut stream = cluster.connect_as(Some(client)).await;
        stream.write_all(b"GET /api HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer x\r\n\r\n").await.unwrap();
        let mut status = [0; 12];
        stream.read_exact(&mut status).await.unwrap();
        assert_eq!(&status, b"HTTP/1.1 401");
        streams.push(stream);
    }
    let logged = std::fs::read_to_string(log.path()).unwrap();
    assert!(logged.contains("client.address=192.0.2.7"), "{logged}");

    let _request =
        cluster.send(&[cluster.signed(Some("192.0.2.7:1"), CLOSE).as_slice(), CLOSE].concat()).await.unwrap();
    read_until_closed(&mut streams[0]).await;
    streams[1].write_all(b"GET /livez HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n").await.unwrap();
    assert!(read_until_closed(&mut streams[1]).await.contains("HTTP/1.1 200"), "another client was closed");
    cluster.fixture.stop().await;
}

/// Sends the header that `make_header` returns for the ClientHello, and then a probe. Returns its status, or `refused`.
async fn probe_with_header(cluster: &TestCluster, make_header: &dyn Fn(&[u8]) -> Vec<u8>) -> String {
    let name = fleet_model::server_name(&cluster.id);
    let Ok(mut stream) = cluster.connect_with(&name, make_header).await else { return "refused".to_owned() };

    let request =
        format!("GET /readyz HTTP/1.1\r\nHost: x\r\n{PROBE_HEADER}: 1\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await.unwrap();
    read_until_closed(&mut stream).await.split(' ').nth(1).unwrap_or_default().to_owned()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_gateways_and_managers_state_an_address() {
    let cluster = TestCluster::start().await;
    let spec = serde_json::json!({"settings": {"allowed_sources": ["192.0.2.0/24"]}});
    cluster.assign_spec(2, None, spec.to_string()).await;

    // The cell samples its replicas periodically, and the last sample may be from before the cluster had opened.
    let is_serving = async || cluster.probe_from("192.0.2.7:1").await == "200";
    Wait::up_to(TEST_TIMEOUT).every_ms(20).assert("the replica serves", is_serving).await;

    let allowed: SocketAddr = "192.0.2.7:1".parse().unwrap();
    let excluded: SocketAddr = "198.51.100.7:1".parse().unwrap();
    let member = |role| crate::identity(&cluster.fixture.ca, role, CellId::generate());
    let [gateway, manager, cell] = [FleetRole::Gateway, FleetRole::Manager, FleetRole::Cell].map(member);
    let stranger = crate::identity(&Ca::generate("fleet").unwrap(), FleetRole::Gateway, CellId::generate());
    let removed_id = CellId::generate();
    let removed = crate::identity(&cluster.fixture.ca, FleetRole::Gateway, removed_id);
    cluster.fixture.identity.set_removed_members([crate::member_id(removed_id)].into());

    let sign = |identity, client, hello: &[u8]| signed_header(identity, client, hello).unwrap();
    let with_changed_address = |hello: &[u8]| {
        let mut header = sign(&gateway, Some(excluded), hello);
        header[16..20].copy_from_slice(&[192, 0, 2, 7]);
        header
    };
    type Case<'a> = (&'a str, &'a dyn Fn(&[u8]) -> Vec<u8>, &'a str);
    let cases: [Case<'_>; 12] = [
        ("a gateway", &|hello| sign(&gateway, Some(allowed), hello), "200"),
        ("a gateway's excluded client", &|hello| sign(&gateway, Some(excluded), hello), "403"),
        ("a manager", &|hello| sign(&manager, None, hello), "200"),
        ("no header", &|_| Vec::new(), "403"),
        ("a gateway as a manager", &|hello| sign(&gateway, None, hello), "403"),
        ("a cell as a manager", &|hello| sign(&cell, None, hello), "403"),
        ("no signature", &|_| proxy_protocol::header(allowed).unwrap(), "refused"),
        ("a cell", &|hello| sign(&cell, Some(allowed), hello), "refused"),
        ("another fleet", &|hello| sign(&stranger, Some(allowed), hello), "refused"),
        ("a removed gateway", &|hello| sign(&removed, Some(allowed), hello), "refused"),
        ("another connection", &|hello| sign(&gateway, Some(allowed), &vec![0; hello.len()]), "refused"),
        ("a changed address", &with_changed_address, "refused"),
    ];
    for (case, make_header, expected) in cases {
        assert_eq!(probe_with_header(&cluster, make_header).await, expected, "{case}");
    }
    cluster.fixture.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stopping_cell_refuses_connections_but_responds_to_probes() {
    let fixture = start_cell().await;
    let mut health_check = TcpStream::connect(fixture.cell.api_address).await.unwrap();
    let mut is_full = async || {
        health_check.write_all(&ProbeRequest::default().encode()).await.unwrap();
        ProbeResponse::read(&mut health_check).await.unwrap().is_full
    };
    assert_eq!([is_full().await, is_full().await], [false; 2]);
    fixture.cell.stop().await;
    assert!(is_full().await);
    assert!(TcpStream::connect(fixture.cell.api_address).await.is_err());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn anonymous_floods_do_not_lock_out_the_owner() {
    const MAX_CONNECTIONS: usize = 32;
    let fixture = start_cell_with(|config| config.max_connections = Some(MAX_CONNECTIONS)).await;
    let cluster = TestCluster::start_in(fixture).await;
    let token = cluster.issue_token().await;
    let request = format!("GET /livez HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer {token}\r\n");
    let mut owner = cluster.connect("roadstead.local").await.unwrap();
    owner.write_all(format!("{request}\r\n").as_bytes()).await.unwrap();
    owner.read_u8().await.unwrap();

    let mut idle = Vec::new();
    let mut silent = Vec::new();
    for _ in 0..MAX_CONNECTIONS {
        idle.push(cluster.connect("roadstead.local").await.unwrap());
        silent.push(cluster.send(&[]).await.unwrap());
    }
    read_until_closed(&mut idle[0]).await;
    for mut stream in [cluster.connect("roadstead.local").await.unwrap(), owner] {
        stream.write_all(format!("{request}Connection: close\r\n\r\n").as_bytes()).await.unwrap();
        assert!(read_until_closed(&mut stream).await.contains("HTTP/1.1 200"));
    }
    cluster.fixture.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cell_without_memory_refuses_wakes_and_lowers_limits() {
    let fixture = start_cell_with(|config| {
        // The process is always larger than this.
        config.memory_limit_bytes = Some(1 << 20);
        (config.activity.idle_after_seconds, config.activity.hibernate_after_seconds) = (1, 1);
    });
    let cluster = TestCluster::start_in(fixture.await).await;
    let token = cluster.issue_token().await;
    let is_hibernated = async || cluster.is_hibernated().await;
    Wait::up_to(2 * TEST_TIMEOUT).every_ms(100).assert("the cluster hibernates", is_hibernated).await;
    let refused = cluster.post_review(&token, "{}").await;
    assert!(refused.contains("too little memory to wake the cluster"), "{refused}");

    // The manager can still wake the cluster. This body needs about a quarter of the default budget.
    let body = serde_json::json!({"items": vec![serde_json::json!({"a": 0}); 60_000]}).to_string();
    let is_limited =
        async || cluster.post_review(&cluster.issue_token().await, &body).await.contains("into the 64 MiB");
    Wait::up_to(TEST_TIMEOUT).every_ms(100).assert("the cluster's limit is lowered", is_limited).await;
    cluster.fixture.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn settings_apply_to_open_and_hibernated_clusters() {
    let issuer = tenant_outbound::testing::FakeIssuer::start().await;
    let fixture =
        start_cell_with(|config| config.egress.allow = vec![issuer.server.address.to_string()]).await;
    let mut cluster = TestCluster { fixture, id: ClusterId::generate(), ca_pem: String::new() };
    let spec = serde_json::json!({"service_cidr": "172.20.0.0/16", "settings": {
        "allowed_sources": ["192.0.2.0/24"],
        "oidc_issuers": [{"url": issuer.url, "ca_pem": issuer.server.ca_pem, "audiences": ["app"], "prefix": "corp:"}],
    }});
    cluster.ca_pem = cluster.assign_spec(1, None, spec.to_string()).await;
    let token =
        issuer.sign(&serde_json::json!({"iss": issuer.url, "aud": "app", "sub": "ann", "exp": u32::MAX}));
    let review = r#"{"apiVersion": "authentication.k8s.io/v1", "kind": "SelfSubjectReview"}"#;
    let response = cluster.post_review(&token, review).await;
    assert!(response.contains("corp:ann"), "a manager's connection is exempt: {response}");

    // Only an authenticated client learns the reason of a hibernation.
    for (generation, hibernated, expected) in
        [(2, None, "HTTP/1.1 200"), (3, Some("lunch".to_owned()), "(lunch)")]
    {
        cluster.assign_spec(generation, hibernated, spec.to_string()).await;
        for (source, expected) in [("192.0.2.7:1", expected), ("198.51.100.7:1", "allowed sources")] {
            // Pods verify the address of the Service `kubernetes`.
            let mut stream = cluster.connect_by_address(source, "172.20.0.1").await;
            let request = format!(
                "GET /api HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer {token}\r\nConnection: close\r\n\r\n"
            );
            stream.write_all(request.as_bytes()).await.unwrap();
            let response = read_until_closed(&mut stream).await;
            assert!(response.contains(expected), "{source} in generation {generation}: {response}");
        }
    }
    cluster.fixture.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn probes_are_not_requests_and_keep_no_cluster_awake() {
    const ALLOWED: &str = "192.0.2.7:1";
    let cluster = TestCluster::start().await;
    let spec = serde_json::json!({"settings": {
        "allowed_sources": ["192.0.2.0/24"], "idle_after_seconds": 1, "hibernate_after_seconds": 1,
    }});
    cluster.assign_spec(2, None, spec.to_string()).await;
    assert_eq!(cluster.probe_from("198.51.100.7:1").await, "403");

    let hibernated = async {
        while !cluster.is_hibernated().await {
            cluster.probe_from(ALLOWED).await;
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, hibernated).await.expect("the probes keep the cluster awake");
    assert_eq!(cluster.probe_from(ALLOWED).await, "200");
    assert!(cluster.is_hibernated().await, "a probe has woken the cluster");

    // A cluster that its tenant has turned off responds to all other requests with 503.
    cluster.assign_spec(3, Some("lunch".to_owned()), spec.to_string()).await;
    assert_eq!(cluster.probe_from(ALLOWED).await, "200");
    assert_eq!(cluster.stats().await.requests_total, 0);
    cluster.fixture.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_canary_is_in_no_report_and_is_new_after_a_restart() {
    let fixture = start_cell().await;
    // The cell cannot derive the ID from its own.
    let id = ClusterId::canary_of(base_ids::CellId::generate());
    let mut canary = TestCluster { id, fixture, ca_pem: String::new() };
    canary.ca_pem = canary.assign(1, None).await;
    let review = r#"{"apiVersion": "authentication.k8s.io/v1", "kind": "SelfSubjectReview"}"#;
    let response = canary.post_review(&canary.issue_token().await, review).await;
    assert!(response.starts_with("HTTP/1.1 201"), "{response}");

    let mut manager = canary.fixture.manager();
    let descriptors = manager.list_descriptors(fleet_rpc::ListDescriptorsRequest::default()).await.unwrap();
    assert_eq!(descriptors.into_inner().descriptors, []);
    assert_eq!(manager.report(fleet_rpc::ReportRequest::default()).await.unwrap().into_inner().clusters, []);
    let stats = canary.stats().await;
    assert_eq!((stats.replicas.values().sum::<u64>(), stats.leaders, stats.requests_total), (0, 0, 0));
    drop(manager);

    let fixture = &mut canary.fixture;
    fixture.cell.stop().await;
    fixture.tasks.stop(TEST_TIMEOUT).await;
    fixture.tasks = base_net::tasks::TaskGroup::new();
    let config = crate::cell_config(fixture.id, fixture._dir.path());
    let link = fleet_member::FleetLink::fixed(fixture.identity.clone(), Default::default());
    let restarted =
        cell_server::Cell::start(config, link, base_clock::SystemClock::shared(), &fixture.tasks).await;
    fixture.cell = restarted.unwrap();
    assert_ne!(canary.assign(1, None).await, canary.ca_pem);
    canary.fixture.stop().await;
}
