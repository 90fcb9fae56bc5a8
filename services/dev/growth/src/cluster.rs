//! A control plane with its controllers and scheduler, on the calling thread.
//!
//! The store is in memory and time is paused. Everything else is production code. A paused clock advances only when
//! no task can run, so a short sleep waits for all the work that a request has caused.

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use base_clock::{Clock, SharedClock, Timestamp};
use base_ids::ClusterId;
use base_net::tasks::TaskGroup;
use bytes::Bytes;
use http::Request;
use http_body_util::{BodyExt, Full};
use hyper_util::rt::TokioIo;
use serde_json::{Value, json};
use store_mvcc::KeySpaceLimits;
use store_raft::RaftGroup;
use tenant_apiserver::{ControlPlane, ControlPlaneConfig, PeerCertificates};
use tenant_auth::{ClusterPki, policy};
use tenant_controllers::{ControllerManager, ControllerManagerConfig};
use tenant_outbound::{EgressConfig, EgressDialer};
use tenant_registry::bootstrap;
use tenant_scheduler::{Scheduler, SchedulerOptions};
use tokio::runtime::Runtime;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// Simulated time that the controllers get after a request. It is short, so that few retries fall into it.
const SETTLE_TIME: Duration = Duration::from_millis(100);
/// Simulated time that the controllers get to start.
const STARTUP_TIME: Duration = Duration::from_secs(2);
/// The node has no kubelet, so it stays ready for only 50 seconds.
const MAX_AGE: Duration = Duration::from_secs(40);

pub(crate) const JSON: &str = "application/json";

static PKI: LazyLock<ClusterPki> = LazyLock::new(|| ClusterPki::generate().expect("keys can be generated"));

/// The sender of a request.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Caller {
    /// A member of `system:masters`.
    Admin,
    /// A user who may read and write everything, but passes through RBAC and its escalation checks.
    Developer,
}

/// Follows tokio's paused clock. It starts at the real time, at which the certificates are valid.
struct PausedClock {
    epoch: Timestamp,
    started: Instant,
}

impl Clock for PausedClock {
    fn now(&self) -> Timestamp {
        self.epoch + self.started.elapsed()
    }

    fn monotonic(&self) -> Duration {
        self.started.elapsed()
    }
}

/// A running cluster with one ready node. Dropping it stops all its tasks.
pub struct TestCluster {
    plane: Arc<ControlPlane>,
    clock: SharedClock,
    admin: PeerCertificates,
    developer: PeerCertificates,
    last_serial: usize,
    runtime: Runtime,
}

impl TestCluster {
    /// Starts a cluster and waits until its controllers are idle.
    pub fn start() -> TestCluster {
        let [admin, developer] =
            [("admin", "system:masters"), ("developer", "developers")].map(|(user, group)| {
                let issued = PKI.issue_client(user, &[group], Duration::from_secs(3600)).unwrap();
                PeerCertificates::from(base_net::pki::certs_from_pem(&issued.cert_pem).unwrap())
            });

        let runtime =
            tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build().unwrap();
        let (plane, clock) = runtime.block_on(start_control_plane());
        let cluster = TestCluster { plane, clock, admin, developer, last_serial: 0, runtime };

        let rbac = "/apis/rbac.authorization.k8s.io/v1";
        let verbs = ["get", "list", "watch", "create", "update", "patch", "delete"];
        let amounts = json!({"cpu": "64", "memory": "256Gi", "pods": "1000"});
        cluster.create(&format!("{rbac}/clusterroles"), json!({
            "apiVersion": "rbac.authorization.k8s.io/v1", "kind": "ClusterRole", "metadata": {"name": "developer"},
            "rules": [{"apiGroups": ["*"], "resources": ["*"], "verbs": verbs}],
        }));
        cluster.create(&format!("{rbac}/clusterrolebindings"), json!({
            "apiVersion": "rbac.authorization.k8s.io/v1", "kind": "ClusterRoleBinding",
            "metadata": {"name": "developer"},
            "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "developer"},
            "subjects": [{"kind": "User", "name": "developer"}],
        }));

        cluster.create(
            "/api/v1/nodes",
            json!({
                "apiVersion": "v1", "kind": "Node", "metadata": {"name": "node", "labels": {"zone": "a"}},
                "status": {"capacity": amounts, "allocatable": amounts,
                    "conditions": [{"type": "Ready", "status": "True"}]},
            }),
        );

        cluster.runtime.block_on(async { tokio::time::sleep(STARTUP_TIME).await });
        cluster
    }

    /// Returns true if the cluster must be replaced because its node is about to become unready.
    pub fn is_expired(&self) -> bool {
        let _context = self.runtime.enter();
        self.clock.monotonic() > MAX_AGE
    }

    /// Returns a number that this cluster has not used in a name yet.
    pub(crate) fn next_serial(&mut self) -> usize {
        self.last_serial += 1;
        self.last_serial
    }

    pub(crate) fn create(&self, path: &str, object: Value) {
        let (code, body) = self.send(Caller::Admin, request("POST", path, JSON, object.to_string()));
        assert_eq!(code, 201, "{}", String::from_utf8_lossy(&body));
    }

    /// Sends a request over HTTP, and returns the status code and the body.
    pub(crate) fn send(&self, caller: Caller, request: Request<Full<Bytes>>) -> (u16, Bytes) {
        let peer = match caller {
            Caller::Admin => self.admin.clone(),
            Caller::Developer => self.developer.clone(),
        };
        let plane = self.plane.clone();
        self.runtime.block_on(async move {
            let (client, server) = tokio::io::duplex(64 << 10);
            tokio::spawn(async move { plane.serve(server, peer).await });
            let (mut sender, connection) =
                hyper::client::conn::http1::handshake(TokioIo::new(client)).await.unwrap();
            tokio::spawn(connection);
            // The server may close the connection instead of reading a body that is too large.
            let Ok(response) = sender.send_request(request).await else { return (0, Bytes::new()) };
            let code = response.status().as_u16();
            (code, response.into_body().collect().await.map(|body| body.to_bytes()).unwrap_or_default())
        })
    }

    /// Lets the controllers and the scheduler react to the requests so far.
    pub(crate) fn settle(&self) {
        self.runtime.block_on(async { tokio::time::sleep(SETTLE_TIME).await });
    }
}

/// Builds a request. `media_type` is the format of the response for a GET, and otherwise that of `body`.
pub(crate) fn request(
    method: &str,
    path: &str,
    media_type: &str,
    body: impl Into<Bytes>,
) -> Request<Full<Bytes>> {
    let header = if method == "GET" { "accept" } else { "content-type" };
    let builder = Request::builder().method(method).uri(path).header("host", "kubernetes");
    builder.header(header, media_type).body(Full::new(body.into())).unwrap()
}

async fn start_control_plane() -> (Arc<ControlPlane>, SharedClock) {
    let clock: SharedClock = Arc::new(PausedClock { epoch: Timestamp::now(), started: Instant::now() });
    let group = RaftGroup::in_memory(KeySpaceLimits::default());
    let options = bootstrap::BootstrapOptions {
        now: clock.now(),
        keys: PKI.to_entries(),
        client_ca_pem: PKI.ca_pem().to_owned(),
        front_proxy_ca_pem: PKI.front_proxy_ca().cert_pem().to_owned(),
        defaults: policy::default_objects(),
        dual_stack: false,
    };
    group.write(bootstrap::command(&options).unwrap()).await.unwrap();

    let plane = ControlPlane::start(ControlPlaneConfig {
        tenant: ClusterId::generate(),
        group,
        pki: PKI.clone(),
        clock: clock.clone(),
        dialer: None,
        egress: EgressDialer::new(&EgressConfig::default()).unwrap(),
        mount: None,
        dns_names: Vec::new(),
        ip_addresses: Vec::new(),
        tasks: TaskGroup::new(),
    })
    .unwrap();

    let version = api_kinds::EmulationVersion::LATEST;
    plane.registry().set_emulation_version(version);
    let served = plane.clone();
    let stop = CancellationToken::new();
    let api_for = move |component: &str| served.client(tenant_controllers::identity(component), None);
    let scheduler = SchedulerOptions { holder: "cell".to_owned(), version };
    tokio::spawn(Scheduler::run(api_for("kube-scheduler"), clock.clone(), scheduler, stop.clone()));
    let config = ControllerManagerConfig { version, ..ControllerManagerConfig::new("cell", PKI.ca_pem()) };
    tokio::spawn(ControllerManager::run(api_for, clock.clone(), config, stop));

    (plane, clock)
}
