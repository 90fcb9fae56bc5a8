//! Follows one request's trace from the client's header to the operator's collector, through the real
//! processes.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use dev_fakes::collector::{ReceivedSpan, TestCollector, attribute_text};
use dev_testkit::{ApiClient, FleetOptions, TestFleet};
use reqwest::Method;

const TRACE: &str = "4bf92f3577b34da6a3ce929d0e0e4736";
const WAIT_TIMEOUT: Duration = Duration::from_secs(20);

#[test]
#[ignore = "needs the binaries and kubectl; run `cargo xtask test`"]
fn collector_receives_the_request_span() -> Result<()> {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    let collector = runtime.block_on(TestCollector::start());
    let env = vec![
        ("OTEL_EXPORTER_OTLP_ENDPOINT", collector.endpoint()),
        ("OTEL_BSP_SCHEDULE_DELAY", "200".to_owned()),
    ];
    let mut fleet = TestFleet::start(FleetOptions { env, ..FleetOptions::default() })?;

    // The owner's certificate is not in `system:masters`, so the request starts a new trace that links to the
    // caller's.
    let api = ApiClient::new(&fleet.kubeconfig()?)?;
    let sent = api
        .request(Method::GET, "/api/v1/namespaces/default/configmaps")
        .header("traceparent", format!("00-{TRACE}-00f067aa0ba902b7-01"));
    ensure!(runtime.block_on(async { sent.send().await })?.status() == 200);
    let mut spans = Vec::new();
    let deadline = Instant::now() + WAIT_TIMEOUT;
    let request = loop {
        spans.extend(collector.take());
        if let Some(linked) = spans.iter().find(|received| is_linked(received)) {
            break linked;
        }
        ensure!(Instant::now() < deadline, "no span is linked to the request's trace");
        std::thread::sleep(Duration::from_millis(50));
    };
    ensure!(request.span.name == "LIST v1/configmaps", "{}", request.span.name);
    ensure!(attribute_text(&request.resource, "service.name").as_deref() == Some("roadstead-cell"));
    ensure!(attribute_text(&request.span.attributes, "http.response.status_code").as_deref() == Some("200"));
    ensure!(attribute_text(&request.span.attributes, "tenant").is_some_and(|tenant| tenant.len() == 36));
    ensure!(hex(&request.span.trace_id) != TRACE, "an untrusted caller chose the trace ID");

    // Buffered spans are flushed when the process exits.
    ensure!(runtime.block_on(api.call(Method::GET, "/api/v1/namespaces/last", None))?.0 == 404);
    fleet.stop()?;
    let last = "/api/v1/namespaces/last";
    let flushed = collector.take();
    ensure!(
        flushed
            .iter()
            .any(|received| attribute_text(&received.span.attributes, "path").as_deref() == Some(last)),
        "not flushed"
    );
    Ok(())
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

fn is_linked(received: &ReceivedSpan) -> bool {
    received.span.links.iter().any(|link| hex(&link.trace_id) == TRACE)
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}
