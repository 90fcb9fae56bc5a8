//! Tests that requests and responses stay within the cluster's memory budget and end when they should.
//!
//! Connections are in memory and the clock is paused, so timeouts take no time.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use base_fair_cpu::TenantShare;
use base_memory::{AccountingAllocator, MemoryAccount};
use bytes::Bytes;
use futures::StreamExt;
use futures::future::join_all;
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::client::conn::http2::{Builder, SendRequest};
use hyper_util::rt::{TokioExecutor, TokioIo};
use serde_json::{Value, json};
use tenant_apiserver::{Body, PeerCertificates, Response, erase, serve_connection};
use tenant_registry::CRD_COLLECTION;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::support::{self, TestCluster};

#[global_allocator]
static ALLOCATOR: AccountingAllocator<std::alloc::System> = AccountingAllocator(std::alloc::System);

const MIB: u64 = 1 << 20;
const BUDGET_BYTES: u64 = 32 * MIB;
const CONFIGMAPS: &str = "/api/v1/namespaces/default/configmaps";
const REVISIONS: &str = "/apis/apps/v1/namespaces/default/controllerrevisions";
const LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases";
const CRDS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
const JSON: &str = "application/json";
const YAML: &str = "application/yaml";
const PROTOBUF: &str = "application/vnd.kubernetes.protobuf";
const TABLE: &str = "application/json;as=Table;v=v1;g=meta.k8s.io";

/// HTTP/2 flow control windows of a client that reads its responses, and of one that does not.
const READS: u32 = 1 << 20;
const NEVER_READS: u32 = 0;

#[derive(Clone)]
struct Client(SendRequest<Body>);

impl Client {
    async fn connect(stream: DuplexStream, window_bytes: u32) -> Client {
        let mut builder = Builder::new(TokioExecutor::new());
        builder.initial_stream_window_size(window_bytes);
        let (sender, connection) = builder.handshake(TokioIo::new(stream)).await.unwrap();
        tokio::spawn(connection);
        Client(sender)
    }

    /// Sends a request and returns when the response's headers have arrived. The body has no `Content-Length`.
    async fn send(&self, method: &str, path: &str, media: &str, body: Vec<u8>) -> http::Response<Incoming> {
        let content_type = if method == "PATCH" { "application/merge-patch+json" } else { media };
        let request = http::Request::builder()
            .method(method)
            .uri(format!("https://kubernetes{path}"))
            .header("accept", media)
            .header("content-type", content_type)
            .body(erase(Full::new(Bytes::from(body)).map_frame(|frame| frame)));
        self.0.clone().send_request(request.unwrap()).await.unwrap()
    }

    async fn get(&self, path: &str, media: &str) -> http::Response<Incoming> {
        self.send("GET", path, media, Vec::new()).await
    }

    /// Sends JSON, reads the whole response and returns its code.
    async fn call(&self, method: &str, path: &str, body: &Value) -> u16 {
        let body = if body.is_null() { Vec::new() } else { body.to_string().into_bytes() };
        let (head, body) = self.send(method, path, JSON, body).await.into_parts();
        body.collect().await.unwrap();
        head.status.as_u16()
    }
}

/// A cluster with a small budget, and a thread that samples its memory.
struct BudgetedCluster {
    cluster: TestCluster,
    memory: MemoryAccount,
    peak_bytes: Arc<AtomicU64>,
}

impl BudgetedCluster {
    async fn start() -> BudgetedCluster {
        let cluster = support::cluster().await;
        let share = cluster.plane.with_cpu_share(async { TenantShare::current().unwrap() }).await;
        let memory = share.memory().clone();
        let peak_bytes = Arc::new(AtomicU64::new(0));
        memory.set_limit_bytes(BUDGET_BYTES);
        let peak = Arc::downgrade(&peak_bytes);
        std::thread::spawn(move || {
            while let Some(peak) = peak.upgrade() {
                peak.fetch_max(share.memory().allocated_bytes(), Ordering::Relaxed);
                std::thread::sleep(Duration::from_millis(1));
            }
        });
        BudgetedCluster { cluster, memory, peak_bytes }
    }

    async fn connect(&self, peer: PeerCertificates, window_bytes: u32) -> Client {
        let ((client, server), plane) = (tokio::io::duplex(64 * 1024), self.cluster.plane.clone());
        tokio::spawn(async move { plane.serve(server, peer).await });
        Client::connect(client, window_bytes).await
    }

    async fn admin(&self, window_bytes: u32) -> Client {
        let certificates = base_net::pki::certs_from_pem(&self.cluster.admin().cert_pem).unwrap();
        self.connect(certificates.into(), window_bytes).await
    }

    fn assert_within_budget(&self, case: &str) {
        let peak = self.peak_bytes.load(Ordering::Relaxed).max(self.memory.allocated_bytes());
        assert!(peak <= BUDGET_BYTES / 5 * 6, "{case}: {} MiB", peak / MIB);
    }
}

fn config_map(name: &str, bytes: usize) -> Value {
    json!({"metadata": {"name": name}, "data": {"x": "x".repeat(bytes)}})
}

/// Returns an object that takes about 700 bytes per item when it is decoded, and 8 as JSON.
fn dense_object(name: &str, items: usize) -> Value {
    json!({"metadata": {"name": name}, "revision": 1, "data": {"items": vec![json!({"a": 0}); items]}})
}

fn count(responses: &[http::Response<Incoming>], code: u16) -> usize {
    responses.iter().filter(|response| response.status() == code).count()
}

#[tokio::test(start_paused = true)]
async fn unread_responses_are_refused_and_then_dropped() {
    let cluster = BudgetedCluster::start().await;
    let admin = cluster.admin(READS).await;
    assert_eq!(admin.call("POST", CONFIGMAPS, &config_map("large", 500_000)).await, 201);
    for (path, media) in [("/large", JSON), ("/large", PROTOBUF), ("?includeObject=Object", TABLE)] {
        let path = format!("{CONFIGMAPS}{path}");
        let stalled = cluster.admin(NEVER_READS).await;
        let unread = join_all((0..150).map(|_| stalled.get(&path, media))).await;
        cluster.assert_within_budget(media);
        assert!(count(&unread, 429) > 0 && count(&unread, 200) + count(&unread, 429) == 150, "{media}");

        sleep(Duration::from_secs(70)).await;
        assert!(cluster.memory.used_bytes() < BUDGET_BYTES / 2, "{media}: the responses are still held");
        assert_eq!(admin.call("GET", &path, &Value::Null).await, 200);
    }
}

#[tokio::test(start_paused = true)]
async fn unread_responses_of_a_user_without_rights_leave_room_for_the_others() {
    let cluster = BudgetedCluster::start().await;
    let admin = cluster.admin(READS).await;
    let stranger = cluster.cluster.pki.issue_client("stranger", &[], Duration::from_secs(3600)).unwrap();
    let certificates: PeerCertificates = base_net::pki::certs_from_pem(&stranger.cert_pem).unwrap().into();
    let document = "/openapi/v3/apis/batch/v1";
    assert_eq!(admin.call("GET", document, &Value::Null).await, 200);

    // The review repeats its request, and is no GET.
    let reviews = "/apis/authorization.k8s.io/v1/selfsubjectaccessreviews";
    let review = json!({"spec": {"resourceAttributes": {"verb": "get", "name": "x".repeat(300_000)}}});
    for (method, path, body, burst) in
        [("GET", document, String::new(), 50), ("POST", reviews, review.to_string(), 1)]
    {
        let stalled = cluster.connect(certificates.clone(), NEVER_READS).await;
        let mut unread = Vec::new();
        while unread.len() < 100 {
            unread.extend(
                join_all((0..burst).map(|_| stalled.send(method, path, JSON, body.clone().into()))).await,
            );
        }
        assert!(unread[0].status().is_success() && count(&unread, 429) > 0, "{path}");
        assert!(cluster.memory.used_bytes() < BUDGET_BYTES / 2, "{path}: {}", cluster.memory.used_bytes());

        let large = config_map(&method.to_lowercase(), 500_000);
        assert_eq!(admin.call("POST", CONFIGMAPS, &large).await, 201, "{path}");
        assert_eq!(admin.call("GET", document, &Value::Null).await, 200, "{path}");

        drop(unread);
        sleep(Duration::from_secs(1)).await;
        let reading = cluster.connect(certificates.clone(), READS).await;
        assert_eq!(reading.call("GET", document, &Value::Null).await, 200, "{path}");
    }
}

#[tokio::test(start_paused = true)]
async fn unread_watches_and_lists_are_ended() {
    let cluster = BudgetedCluster::start().await;
    let admin = cluster.admin(READS).await;
    let stalled = cluster.admin(NEVER_READS).await;
    let path = format!("{CONFIGMAPS}?watch=1&includeObject=Object");
    let watches = join_all((0..100).map(|_| stalled.get(&path, TABLE))).await;
    assert_eq!(count(&watches, 200), 100);
    // Each watcher gets a copy of its own.
    assert_eq!(admin.call("POST", CONFIGMAPS, &config_map("large", 500_000)).await, 201);
    sleep(Duration::from_secs(1)).await;
    cluster.assert_within_budget("watches");
    sleep(Duration::from_secs(70)).await;
    assert!(cluster.memory.used_bytes() < BUDGET_BYTES / 2);

    let list = stalled.get(CONFIGMAPS, JSON).await;
    sleep(Duration::from_secs(70)).await;
    assert!(list.into_body().collect().await.is_err());
    assert_eq!(stalled.get("/readyz", JSON).await.status(), 200, "only the streams were reset");
}

#[tokio::test(start_paused = true)]
async fn partly_sent_response_resets_only_its_stream() {
    let cluster = BudgetedCluster::start().await;
    let client = cluster.admin(65_535).await;
    assert_eq!(client.call("POST", CONFIGMAPS, &config_map("large", 500_000)).await, 201);
    for path in [format!("{CONFIGMAPS}/large"), CONFIGMAPS.to_owned()] {
        let unread = client.get(&path, JSON).await;
        sleep(Duration::from_secs(70)).await;
        assert!(unread.into_body().collect().await.is_err(), "{path}");
        assert_eq!(client.call("GET", &path, &Value::Null).await, 200, "{path}");
    }
}

#[tokio::test(start_paused = true)]
async fn large_objects_are_patched_and_converted_within_the_budget() {
    let cluster = BudgetedCluster::start().await;
    let admin = cluster.admin(READS).await;
    assert_eq!(admin.call("POST", REVISIONS, &dense_object("dense", 2000)).await, 201);
    let path = format!("{REVISIONS}/dense?dryRun=All");
    let patch = json!({"metadata": {"labels": {"a": "b"}}});
    let codes = join_all((0..32).map(|_| admin.call("PATCH", &path, &patch))).await;
    assert!(codes.contains(&200) && codes.iter().all(|code| matches!(code, 200 | 429)), "{codes:?}");
    cluster.assert_within_budget("patches");

    // Decoded as a whole, this list would take 42 MB.
    for number in 0..30 {
        assert_eq!(admin.call("POST", REVISIONS, &dense_object(&format!("d{number}"), 2000)).await, 201);
    }
    let list = admin.get(REVISIONS, YAML).await.into_body().collect().await.unwrap().to_bytes();
    assert_eq!(String::from_utf8_lossy(&list).matches("- a: 0").count(), 31 * 2000);
    cluster.assert_within_budget("YAML list");
}

#[tokio::test(start_paused = true)]
async fn bodies_that_can_never_fit_are_refused_before_decoding() {
    let cluster = BudgetedCluster::start().await;
    let admin = cluster.admin(READS).await;
    let aliases = format!("a: &a [{}]\nb: [{}]", "{x: 0},".repeat(1000), "*a,".repeat(90));
    // Field 2 of the envelope has 2^18 bytes of empty messages.
    let messages = [b"k8s\0\x12\x80\x80\x10".to_vec(), b"\x0a\x00".repeat(1 << 17)].concat();
    for (media, body) in [
        (JSON, dense_object("dense", 60_000).to_string().into_bytes()),
        (YAML, aliases.into_bytes()),
        (PROTOBUF, messages),
    ] {
        let response = admin.send("POST", REVISIONS, media, body).await;
        assert_eq!(response.status(), 413, "{media}");
        assert!(!response.headers().contains_key("retry-after"), "{media}");
        cluster.assert_within_budget(media);
    }
}

#[tokio::test(start_paused = true)]
async fn rules_review_does_not_copy_a_role_for_each_binding() {
    let cluster = BudgetedCluster::start().await;
    let admin = cluster.admin(READS).await;
    let rbac = "/apis/rbac.authorization.k8s.io/v1/namespaces/default";
    let names: Vec<String> = (0..2000).map(|number| format!("{number:0200}")).collect();
    let role = json!({"metadata": {"name": "large"},
        "rules": [{"apiGroups": [""], "resources": ["pods"], "verbs": ["get"], "resourceNames": names}]});
    assert_eq!(admin.call("POST", &format!("{rbac}/roles"), &role).await, 201);
    for number in 0..100 {
        let binding = json!({"metadata": {"name": format!("b{number}")}, "roleRef": {"kind": "Role", "name": "large"},
            "subjects": [{"kind": "User", "name": "admin"}]});
        assert_eq!(admin.call("POST", &format!("{rbac}/rolebindings"), &binding).await, 201);
    }
    let review = json!({"spec": {"namespace": "default"}});
    assert_eq!(
        admin.call("POST", "/apis/authorization.k8s.io/v1/selfsubjectrulesreviews", &review).await,
        201
    );
    cluster.assert_within_budget("review");
}

#[tokio::test(start_paused = true)]
async fn full_cluster_keeps_its_nodes_and_can_delete() {
    let cluster = BudgetedCluster::start().await;
    let admin = cluster.admin(READS).await;
    let large = config_map("large", 500_000);
    assert_eq!(admin.call("POST", CONFIGMAPS, &large).await, 201);
    assert_eq!(admin.call("POST", REVISIONS, &dense_object("dense", 2000)).await, 201);
    assert_eq!(admin.call("POST", LEASES, &json!({"metadata": {"name": "n1"}})).await, 201);
    // Background writes must not change the list's revision.
    sleep(Duration::from_secs(1)).await;
    let streamed = admin.get(CONFIGMAPS, PROTOBUF).await.into_body().collect().await.unwrap().to_bytes();

    // Without spare memory, the items of a protobuf list are encoded twice.
    let half = cluster.memory.try_reserve(BUDGET_BYTES / 2).unwrap();
    assert!(
        admin.get(CONFIGMAPS, PROTOBUF).await.into_body().collect().await.unwrap().to_bytes() == streamed
    );
    let rest = cluster.memory.try_reserve(BUDGET_BYTES - cluster.memory.used_bytes()).unwrap();
    cluster.memory.set_limit_bytes(BUDGET_BYTES - 4 * MIB);
    for (method, path, body, expected) in [
        ("PUT", format!("{CONFIGMAPS}/large"), large.clone(), 429),
        ("PATCH", format!("{REVISIONS}/dense"), json!({}), 429),
        ("GET", format!("{CONFIGMAPS}?watch=1"), Value::Null, 429),
        ("GET", LEASES.to_owned(), Value::Null, 200),
        ("GET", "/readyz".to_owned(), Value::Null, 200),
        ("PATCH", format!("{LEASES}/n1"), json!({"spec": {"holderIdentity": "n1"}}), 200),
        ("DELETE", format!("{REVISIONS}/dense"), Value::Null, 200),
    ] {
        assert_eq!(admin.call(method, &path, &body).await, expected, "{method} {path}");
    }
    let refused = admin.get(&format!("{CONFIGMAPS}/large"), YAML).await;
    assert_eq!((refused.status().as_u16(), refused.headers()["retry-after"].as_bytes()), (429, &b"1"[..]));
    drop((half, rest));
    assert_eq!(admin.call("PUT", &format!("{CONFIGMAPS}/large"), &large).await, 200);
}

#[tokio::test(start_paused = true)]
async fn full_cluster_decompresses_its_crds_only_to_delete_one() {
    let cluster = BudgetedCluster::start().await;
    let admin = cluster.admin(READS).await;
    let names = |kind: &str| {
        let singular = kind.to_lowercase();
        json!({"plural": format!("{singular}s"), "singular": singular, "kind": kind, "listKind": format!("{kind}List")})
    };
    for (name, kind, bytes) in
        [("gadgets.example.com", "Gadget", 1_000_000), ("widgets.example.com", "Widget", 1)]
    {
        let schema = json!({"openAPIV3Schema": {"type": "object", "description": "x".repeat(bytes)}});
        let definition = json!({"metadata": {"name": name},
            "spec": {"group": "example.com", "scope": "Namespaced", "names": names(kind),
                "versions": [{"name": "v1", "served": true, "storage": true, "schema": schema}]}});
        assert_eq!(admin.call("POST", CRDS, &definition).await, 201);
    }
    let widgets = format!("{CRDS}/widgets.example.com");
    let conditions = ["NamesAccepted", "Established"].map(|kind| json!({"type": kind, "status": "True"}));
    let status = json!({"status": {"acceptedNames": names("Widget"), "conditions": conditions}});
    assert_eq!(admin.call("PATCH", &format!("{widgets}/status"), &status).await, 200);
    let registry = cluster.cluster.plane.registry();
    assert!(!registry.crd_catalog().is_empty());
    let space = registry.group().space();
    assert_eq!([0; 2].map(|_| space.compress_unused_where(|name| name == CRD_COLLECTION)), [0, 1]);

    let _rest = cluster.memory.try_reserve(BUDGET_BYTES - 2 * MIB - cluster.memory.used_bytes()).unwrap();
    cluster.memory.set_limit_bytes(BUDGET_BYTES - 6 * MIB);
    for (method, path, body) in [
        ("GET", CRDS, Value::Null),
        ("GET", widgets.as_str(), Value::Null),
        ("PATCH", widgets.as_str(), json!({})),
        ("GET", "/openapi/v3/apis/example.com/v1", Value::Null),
    ] {
        assert_eq!(admin.call(method, path, &body).await, 429, "{method} {path}");
        assert!(space.size_if_compressed(CRD_COLLECTION).is_some(), "{method} {path}");
    }
    assert_eq!(admin.call("DELETE", &widgets, &Value::Null).await, 200);
}

#[tokio::test(start_paused = true)]
async fn anonymous_flood_does_not_affect_authenticated_clients() {
    let cluster = BudgetedCluster::start().await;
    let admin = cluster.admin(READS).await;
    assert_eq!(admin.call("POST", CONFIGMAPS, &config_map("large", 500_000)).await, 201);
    let before = cluster.memory.allocated_bytes();
    let path = format!("/{}", "x".repeat(8000));
    let mut flood = Vec::new();
    for path in [path.as_str(), path.as_str(), "/version", "/version"] {
        let anonymous = cluster.connect(Arc::default(), NEVER_READS).await;
        flood.push((join_all((0..200).map(|_| anonymous.get(path, JSON))).await, anonymous));
    }
    let held = cluster.memory.allocated_bytes().saturating_sub(before);
    assert!(held < 4 * MIB, "{held}");
    assert_eq!(admin.call("PUT", &format!("{CONFIGMAPS}/large"), &config_map("large", 400_000)).await, 200);
    let health_check = cluster.connect(Arc::default(), READS).await;
    assert_eq!(health_check.call("GET", "/readyz", &Value::Null).await, 200);
    cluster.assert_within_budget("flood");

    sleep(Duration::from_secs(15)).await;
    assert!(flood.iter().all(|(_, anonymous)| anonymous.0.is_closed()) && !health_check.0.is_closed());
    sleep(Duration::from_secs(30)).await;
    assert!(health_check.0.is_closed() && !admin.0.is_closed());
}

#[tokio::test(start_paused = true)]
async fn anonymous_burst_of_tiny_frames_leaves_little_memory_behind() {
    let cluster = BudgetedCluster::start().await;
    let anonymous = cluster.connect(Arc::default(), READS).await;
    assert_eq!(anonymous.call("POST", "/", &Value::Null).await, 403);
    sleep(Duration::from_secs(1)).await;
    let before = cluster.memory.allocated_bytes();
    let ((mut client, server), plane) = (tokio::io::duplex(1 << 20), cluster.cluster.plane.clone());
    // The preface, empty SETTINGS, the HEADERS of `POST https://k/`, and DATA frames of one byte each.
    let head = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0\0\0\x06\x01\x04\0\0\0\x01\x83\x87\x84\x01\x01k";
    client.write_all(head).await.unwrap();
    client.write_all(&b"\0\0\x01\0\0\0\0\0\x01x".repeat(12_000)).await.unwrap();
    let serving = tokio::spawn(async move { plane.serve(server, Arc::default()).await });
    sleep(Duration::from_secs(3)).await;
    let held = cluster.memory.allocated_bytes().saturating_sub(before);
    assert!(!serving.is_finished() && held < MIB, "{held}");
}

#[tokio::test(start_paused = true)]
async fn slowly_read_list_has_a_deadline() {
    let cluster = BudgetedCluster::start().await;
    let admin = cluster.admin(READS).await;
    for number in 0..60 {
        assert_eq!(admin.call("POST", CONFIGMAPS, &config_map(&format!("c{number}"), 20_000)).await, 201);
    }
    let mut chunks =
        cluster.admin(16 * 1024).await.get(CONFIGMAPS, JSON).await.into_body().into_data_stream();
    let started = tokio::time::Instant::now();
    while chunks.next().await.expect("the list must not be complete").is_ok() {
        sleep(Duration::from_secs(4)).await;
    }
    assert!((290..400).contains(&started.elapsed().as_secs()), "{:?}", started.elapsed());
}

#[tokio::test(start_paused = true)]
async fn idle_http1_connection_lasts_as_long_as_upstreams_once_authenticated() {
    let cluster = support::cluster().await;
    let admin = base_net::pki::certs_from_pem(&cluster.admin().cert_pem).unwrap();
    for (certificates, expected_seconds) in [(admin, 80..100), (Vec::new(), 20..40)] {
        let ((mut client, server), plane) = (tokio::io::duplex(64 * 1024), cluster.plane.clone());
        let peer: PeerCertificates = certificates.into();
        tokio::spawn(async move { plane.serve(server, peer).await });
        client.write_all(b"GET /api HTTP/1.1\r\nhost: k\r\n\r\n").await.unwrap();
        client.read_u8().await.unwrap();
        let started = tokio::time::Instant::now();
        client.read_to_end(&mut Vec::new()).await.unwrap();
        let idle_seconds = started.elapsed().as_secs();
        assert!(expected_seconds.contains(&idle_seconds), "{idle_seconds} is not in {expected_seconds:?}");
    }
}

/// Serves one connection with `handler`, and returns the client's end.
fn connect_to<F>(handler: impl Fn() -> F + Send + Sync + 'static) -> DuplexStream
where
    F: Future<Output = Response> + Send + 'static,
{
    let (client, server) = tokio::io::duplex(4096);
    tokio::spawn(async move {
        let tenant = base_ids::ClusterId::generate();
        let share = TenantShare::new();
        serve_connection(tenant, server, &[], &share, CancellationToken::new(), move |_| handler()).await;
    });
    client
}

#[tokio::test(start_paused = true)]
async fn handler_is_dropped_when_its_client_leaves() {
    for is_http2 in [false, true] {
        let dropped = CancellationToken::new();
        let token = dropped.clone();
        let mut stream = connect_to(move || {
            let guard = token.clone().drop_guard();
            async move {
                let _running = guard;
                std::future::pending::<Response>().await
            }
        });
        let mut open_client = None;
        if is_http2 {
            // Only the stream is reset. The connection stays open.
            let client = open_client.insert(Client::connect(stream, READS).await);
            assert!(timeout(Duration::from_secs(1), client.get("/", JSON)).await.is_err());
        } else {
            stream.write_all(b"GET / HTTP/1.1\r\nhost: k\r\n\r\n").await.unwrap();
            sleep(Duration::from_secs(1)).await;
            assert!(!dropped.is_cancelled());
            drop(stream);
        }
        assert!(timeout(Duration::from_secs(1), dropped.cancelled()).await.is_ok(), "HTTP/2: {is_http2}");
    }
}

/// A hibernated cluster's stub responds like this handler.
#[tokio::test(start_paused = true)]
async fn unread_http1_response_closes_the_connection() {
    let mut stream =
        connect_to(|| async { Response::new(erase(Full::new(Bytes::from(vec![0u8; 1 << 20])))) });
    stream.write_all(b"GET / HTTP/1.1\r\nhost: k\r\n\r\n").await.unwrap();
    sleep(Duration::from_secs(15)).await;
    assert!(stream.read_to_end(&mut Vec::new()).await.unwrap() <= 4096);
}
