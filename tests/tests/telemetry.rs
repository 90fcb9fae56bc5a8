//! Follows requests from the client to the operator's collector and logs, through the real processes.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use dev_fakes::collector::{ReceivedSpan, TestCollector, attribute_text};
use dev_testkit::{ApiClient, FleetOptions, TestFleet, WebhookServer, free_port};
use reqwest::Method;
use serde_json::{Value, json};
use tokio::runtime::Runtime;

const TRACE: &str = "4bf92f3577b34da6a3ce929d0e0e4736";
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
const ORGANIZATION: &str = "/api/v1/organizations/demo";
const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";

/// A text that the tests put wherever a tenant could put a secret.
const SECRET: &str = "hunter2";

/// A fleet that sends its traces to a collector.
struct TracedFleet {
    fleet: TestFleet,
    collector: TestCollector,
    runtime: Runtime,
    spans: Vec<ReceivedSpan>,
}

impl TracedFleet {
    fn start(mut options: FleetOptions) -> Result<TracedFleet> {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
        let collector = runtime.block_on(TestCollector::start());
        options.env.push(("OTEL_EXPORTER_OTLP_ENDPOINT", collector.endpoint()));
        options.env.push(("OTEL_BSP_SCHEDULE_DELAY", "200".to_owned()));
        Ok(TracedFleet { fleet: TestFleet::start(options)?, collector, runtime, spans: Vec::new() })
    }

    /// Waits until the last trace with the root `root` is one connected tree that has all of `paths`. A path lists a
    /// span and some of its ancestors, from the top, each as `role: name`.
    fn wait_for_trace(&mut self, root: &str, paths: &[&[&str]]) -> Result<Trace<'_>> {
        let deadline = Instant::now() + WAIT_TIMEOUT;
        loop {
            self.spans.extend(self.collector.take());
            match Trace::find(&self.spans, root).and_then(|trace| trace.check(paths)) {
                Ok(()) => return Trace::find(&self.spans, root),
                Err(error) if Instant::now() > deadline => return Err(error),
                Err(_) => std::thread::sleep(Duration::from_millis(50)),
            }
        }
    }

    /// Stops the fleet, which flushes its spans, and checks that none of them has [`SECRET`].
    fn stop(&mut self) -> Result<()> {
        self.fleet.stop()?;
        self.spans.extend(self.collector.take());
        for received in &self.spans {
            ensure!(!format!("{:?}", received.span).contains(SECRET), "{:?}", received.span);
        }
        Ok(())
    }
}

/// The spans of one trace.
struct Trace<'a> {
    root: &'a ReceivedSpan,
    spans: Vec<&'a ReceivedSpan>,
}

impl<'a> Trace<'a> {
    fn find(all: &'a [ReceivedSpan], root: &str) -> Result<Trace<'a>> {
        let is_root = |received: &&ReceivedSpan| received.span.parent_span_id.is_empty();
        let root =
            all.iter().filter(is_root).rfind(|received| label(received) == root).with_context(|| {
                let roots: BTreeSet<String> = all.iter().filter(is_root).map(label).collect();
                format!("no trace has the root {root}, but only {roots:#?}")
            })?;
        let spans = all.iter().filter(|received| received.span.trace_id == root.span.trace_id).collect();
        Ok(Trace { root, spans })
    }

    /// Returns the labels from the root down to `span`, and fails if a span on the way is missing.
    fn path_to(&self, mut span: &'a ReceivedSpan) -> Result<Vec<String>> {
        let mut path = vec![label(span)];
        while span.span.span_id != self.root.span.span_id {
            let parent = self.spans.iter().find(|parent| parent.span.span_id == span.span.parent_span_id);
            span = parent.with_context(|| format!("{path:?} is not connected to the root"))?;
            path.insert(0, label(span));
        }
        Ok(path)
    }

    fn check(&self, expected: &[&[&str]]) -> Result<()> {
        let actual: BTreeSet<Vec<String>> =
            self.spans.iter().map(|span| self.path_to(span)).collect::<Result<_>>()?;
        for path in expected {
            let has_path = |labels: &Vec<String>| {
                let mut labels = labels.iter();
                path.iter().all(|step| labels.any(|label| label == step))
            };
            ensure!(actual.iter().any(has_path), "the trace lacks {path:?}: {actual:#?}");
        }
        Ok(())
    }

    /// Returns the longest of the spans that have no children.
    fn longest_step(&self) -> Result<&'a ReceivedSpan> {
        let is_leaf = |span: &&ReceivedSpan| {
            self.spans.iter().all(|child| child.span.parent_span_id != span.span.span_id)
        };
        let leaves = self.spans.iter().copied().filter(is_leaf);
        leaves
            .max_by_key(|leaf| leaf.span.end_time_unix_nano.saturating_sub(leaf.span.start_time_unix_nano))
            .context("the trace is empty")
    }
}

fn label(received: &ReceivedSpan) -> String {
    let service = attribute_text(&received.resource, "service.name").unwrap_or_default();
    let name = received.span.name.replace("/api/v1/organizations/{organization}", "");
    let name = name.strip_prefix("roadstead.").and_then(|method| method.rsplit('/').next()).unwrap_or(&name);
    format!("{}: {name}", service.trim_start_matches("roadstead-"))
}

fn attribute(received: &ReceivedSpan, key: &str) -> String {
    attribute_text(&received.span.attributes, key).unwrap_or_default()
}

#[test]
#[ignore = "needs the binaries and kubectl; run `cargo xtask test`"]
fn a_trace_follows_each_change_of_a_cluster() -> Result<()> {
    // The machines are simulated, and take seconds to boot. Traces do not depend on the log's filter.
    let env = vec![("ROADSTEAD_LOG", "warn".to_owned())];
    let mut traced = TracedFleet::start(FleetOptions { unprivileged: true, env, ..FleetOptions::default() })?;
    let result = follow_cluster(&mut traced);
    traced.fleet.with_diagnostics(result)
}

fn follow_cluster(traced: &mut TracedFleet) -> Result<()> {
    traced
        .fleet
        .cli(&format!("cluster create shop --kubernetes-version 1.35 --nodes 1 --label password={SECRET}"))?;
    let assignment = ["manager: reconcile cluster", "manager: AssignCluster", "cell: AssignCluster"];
    let creation = traced.wait_for_trace("manager: POST /clusters", &[&["manager: INSERT"], &assignment])?;
    let cluster = attribute(creation.root, "cluster");
    for key in ["request_id", "organization", "cluster"] {
        ensure!(attribute(creation.root, key).len() == 36, "the request has no {key}");
    }

    let machine = [
        "manager: update cluster",
        "cell: AssignCluster",
        "cell: CreateMachine",
        "cloud-local: CreateMachine",
    ];
    let boot = ["cell: AssignCluster", "cell: boot and join"];
    let pool = traced.wait_for_trace("manager: POST /clusters/{cluster}/nodepools", &[&machine, &boot])?;
    let longest = label(pool.longest_step()?);
    ensure!(longest == "cell: boot and join", "{longest}");
    for called in pool.spans.iter().filter(|span| label(span) == "cloud-local: CreateMachine") {
        ensure!(attribute(called, "cluster") == cluster);
    }

    traced.fleet.cli("cluster fork shop --name copy")?;
    traced.wait_for_trace("manager: POST /forks", &[&assignment])?;

    // No task of the request takes part in an upgrade. Its trace comes from the database.
    traced.fleet.cli("cluster upgrade copy --to 1.36 --yes")?;
    let upgrade = ["manager: advance operation", "cell: QueryCluster"];
    traced.wait_for_trace("manager: POST /clusters/{cluster}/upgrade", &[&upgrade])?;

    traced.fleet.cli("cluster delete shop --yes")?;
    let drain = ["manager: reconcile cluster", "cell: DrainCluster", "cloud-local: DeleteMachine"];
    traced.wait_for_trace("manager: DELETE /clusters/{cluster}", &[&drain])?;
    traced.stop()
}

#[test]
#[ignore = "needs the binaries and kubectl; run `cargo xtask test`"]
fn a_slow_webhook_is_the_longest_step_of_a_write() -> Result<()> {
    let address = free_port()?;
    let server = WebhookServer::start(address, &["127.0.0.1"], |path, review| {
        if path.starts_with("/slow") {
            std::thread::sleep(Duration::from_secs(3));
        }
        let response = json!({"uid": review["request"]["uid"], "allowed": true});
        json!({"kind": "AdmissionReview", "apiVersion": "admission.k8s.io/v1", "response": response})
    })?;
    let env = vec![("ROADSTEAD_EGRESS_ALLOW", address.to_string())];
    let mut traced = TracedFleet::start(FleetOptions { env, ..FleetOptions::default() })?;
    let result = follow_write(&mut traced, &server);
    traced.fleet.with_diagnostics(result)
}

fn follow_write(traced: &mut TracedFleet, server: &WebhookServer) -> Result<()> {
    let api = ApiClient::new(&traced.fleet.kubeconfig()?)?;
    let webhook = |name: &str| {
        json!({
            "name": format!("{name}.example.com"), "admissionReviewVersions": ["v1"], "sideEffects": "None",
            "clientConfig": {"url": format!("https://{}/{name}/{SECRET}", server.address), "caBundle": server.ca_base64},
            "objectSelector": {"matchLabels": {"checked": "true"}},
            "rules": [{"apiGroups": [""], "apiVersions": ["v1"], "resources": ["configmaps"], "operations": ["CREATE"]}],
        })
    };
    let configuration =
        json!({"metadata": {"name": "checks"}, "webhooks": [webhook("fast"), webhook("slow")]});
    let configurations = "/apis/admissionregistration.k8s.io/v1/validatingwebhookconfigurations";
    traced.runtime.block_on(api.create(configurations, &configuration))?;

    let object =
        json!({"metadata": {"name": "a", "labels": {"checked": "true"}}, "data": {"password": SECRET}});
    let write = api.request(Method::POST, &format!("{CONFIG_MAPS}?fieldManager={SECRET}")).json(&object);
    ensure!(traced.runtime.block_on(async { with_traceparent(write).send().await })?.status() == 201);

    let steps: [&[&str]; 3] = [&["cell: authorize"], &["cell: POST webhook"], &["cell: commit"]];
    let trace = traced.wait_for_trace("cell: POST v1/configmaps", &steps)?;
    ensure!(attribute(trace.longest_step()?, "webhook") == "slow.example.com");
    ensure!(attribute(trace.root, "http.response.status_code") == "201");
    ensure!(attribute(trace.root, "cluster").len() == 36);
    ensure!(hex(&trace.root.span.trace_id) != TRACE, "the caller chose the trace ID");
    ensure!(trace.root.span.links.iter().any(|link| hex(&link.trace_id) == TRACE));

    // Each webhook can continue the trace below its own span.
    let calls = trace.spans.iter().filter(|span| label(span) == "cell: POST webhook");
    let expected: BTreeSet<String> =
        calls.map(|call| format!("00-{}-{}-01", hex(&call.span.trace_id), hex(&call.span.span_id))).collect();
    ensure!(expected.len() == 2 && expected == server.take_traceparents().into_iter().collect());

    // Buffered spans are flushed when the process exits.
    let last = "/api/v1/namespaces/default/services/last/proxy";
    ensure!(traced.runtime.block_on(api.call(Method::GET, &format!("{last}/{SECRET}"), None))?.0 == 404);
    traced.stop()?;
    ensure!(traced.spans.iter().any(|received| attribute(received, "url.path") == last), "not flushed");
    Ok(())
}

#[test]
#[ignore = "needs the binaries and kubectl; run `cargo xtask test`"]
fn a_tenant_cannot_force_sampling() -> Result<()> {
    // This sampler records a trace only if its parent is sampled.
    let env = vec![("OTEL_TRACES_SAMPLER", "parentbased_always_off".to_owned())];
    let mut traced = TracedFleet::start(FleetOptions { env, ..FleetOptions::default() })?;
    let api = ApiClient::new(&traced.fleet.kubeconfig()?)?;

    // Upstream trusts these groups, and a cluster's owner can impersonate them.
    for group in ["system:masters", "system:monitoring"] {
        let request = api.request(Method::GET, "/version").header("impersonate-user", "ada");
        let request = with_traceparent(request.header("impersonate-group", group));
        ensure!(traced.runtime.block_on(async { request.send().await })?.status() == 200);
    }
    let request = with_traceparent(rest_request(&traced.fleet, "/api/v1/organizations")?);
    ensure!(traced.runtime.block_on(async { request.send().await })?.status() == 200);

    traced.stop()?;
    ensure!(traced.spans.is_empty(), "{:?}", traced.spans.iter().map(label).collect::<Vec<_>>());
    Ok(())
}

#[test]
#[ignore = "needs the binaries and kubectl; run `cargo xtask test`"]
fn log_lines_name_their_cluster_and_request() -> Result<()> {
    let env = vec![("ROADSTEAD_LOG", "info,openraft=error".to_owned())];
    let log = tempfile::NamedTempFile::new()?;
    let manager_log = Some(log.path().to_owned());
    let fleet = TestFleet::start(FleetOptions { env, manager_log, ..FleetOptions::default() })?;
    fleet.with_diagnostics(find_log_lines(&fleet, log.path()))
}

fn find_log_lines(fleet: &TestFleet, manager_log: &Path) -> Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let get = |path: &str| {
        let request = rest_request(fleet, path)?;
        anyhow::Ok(runtime.block_on(async { request.send().await?.json::<Value>().await })?)
    };
    let text =
        |value: Value, key: &str| value[key].as_str().map(str::to_owned).with_context(|| value.to_string());
    let organization = text(get(ORGANIZATION)?, "id")?;
    let cluster = text(get(&format!("{ORGANIZATION}/clusters/demo"))?, "id")?;
    let cluster = format!("cluster={cluster}");

    let kubectl = fleet.kubectl();
    kubectl.ok("create quota none --hard=pods=0")?;
    kubectl.wait_for_output("get quota none", "0/0", WAIT_TIMEOUT)?;
    kubectl.ok("create deployment web --image=any")?;
    wait_for_line(&fleet.data().join("logs/cell-1.log"), &["failed to reconcile", "quota", &cluster])?;

    let request = text(get(&format!("{ORGANIZATION}/clusters/demo/nodepools/missing"))?, "request_id")?;
    let ids = [format!("request_id={request}"), format!("organization={organization}")];
    wait_for_line(manager_log, &["request failed", "code=404", &ids[0], &ids[1], &cluster])
}

fn wait_for_line(file: &Path, parts: &[&str]) -> Result<()> {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    loop {
        let log = std::fs::read_to_string(file)?;
        if log.lines().any(|line| parts.iter().all(|part| line.contains(part))) {
            return Ok(());
        }
        ensure!(Instant::now() < deadline, "no line has {parts:?}:\n{log}");
        std::thread::sleep(Duration::from_millis(50));
    }
}

/// Returns the operator's request for `path` of the REST API.
fn rest_request(fleet: &TestFleet, path: &str) -> Result<reqwest::RequestBuilder> {
    let token = std::fs::read_to_string(fleet.data().join("admin.token"))?;
    Ok(ApiClient::with_token(&format!("https://{}", fleet.manager), token.trim())?.request(Method::GET, path))
}

fn with_traceparent(request: reqwest::RequestBuilder) -> reqwest::RequestBuilder {
    request.header("traceparent", format!("00-{TRACE}-00f067aa0ba902b7-01"))
}

#[test]
#[ignore = "needs the binaries and kubectl; run `cargo xtask test`"]
fn fleet_serves_and_stops_with_an_unresponsive_collector() -> Result<()> {
    // Accepts connections but never responds.
    let silent = std::net::TcpListener::bind("127.0.0.1:0")?;
    let env = vec![
        ("OTEL_EXPORTER_OTLP_ENDPOINT", format!("http://{}", silent.local_addr()?)),
        ("OTEL_BSP_SCHEDULE_DELAY", "200".to_owned()),
    ];

    let mut fleet = TestFleet::start(FleetOptions { env, ..FleetOptions::default() })?;
    let api = ApiClient::new(&fleet.kubeconfig()?)?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;

    let deadline = Instant::now() + Duration::from_secs(6);
    let mut slow_requests = Vec::new();
    while Instant::now() < deadline {
        let started = Instant::now();
        ensure!(runtime.block_on(api.call(Method::GET, "/api/v1/namespaces", None))?.0 == 200);
        slow_requests.extend(Some(started.elapsed()).filter(|elapsed| *elapsed >= Duration::from_secs(2)));
        std::thread::sleep(Duration::from_millis(20));
    }

    // Every export times out, so waiting for them would delay several requests. A busy machine may delay one.
    let waited: Duration = slow_requests.iter().sum();
    ensure!(slow_requests.len() <= 1 && waited < Duration::from_secs(6), "requests waited {slow_requests:?}");

    let started = Instant::now();
    fleet.stop()?;
    ensure!(started.elapsed() < Duration::from_secs(15), "stopping took {:?}", started.elapsed());

    let warning = "failed to export spans";
    for file in std::fs::read_dir(fleet.data().join("logs"))? {
        let path = file?.path();
        let log = std::fs::read_to_string(&path)?;
        let warnings = log.lines().filter(|line| line.contains(warning)).count();
        let is_cell = path.file_name().is_some_and(|name| name.to_string_lossy().starts_with("cell"));
        ensure!(warnings == usize::from(is_cell), "{warnings} warnings in {}:\n{log}", path.display());
    }
    Ok(())
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}
