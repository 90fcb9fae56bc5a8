//! Tests that an unreachable or unresponsive collector is logged once and never blocks the process.

use std::io::Write;
use std::net::{Ipv4Addr, TcpListener};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use base_telemetry::{TelemetryOptions, TraceSpan};
use tracing_subscriber::util::SubscriberInitExt;

/// Several of the SDK's batches of 512.
const SPANS: usize = 3000;

#[derive(Clone, Default)]
pub(crate) struct LogBuffer(pub(crate) Arc<Mutex<Vec<u8>>>);

impl Write for LogBuffer {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        self.0.lock().unwrap().extend_from_slice(bytes);
        Ok(bytes.len())
    }
    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

/// This is a single test because the SDK's thread logs to the global subscriber, which can be set only once.
#[tokio::test(flavor = "multi_thread")]
async fn unavailable_collector_is_logged_once() {
    let silent = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    let log = LogBuffer::default();
    let writer = log.clone();
    let options = TelemetryOptions {
        service: "roadstead-test".to_owned(),
        filter: "info".to_owned(),
        json: true,
        // The kernel accepts connections but nothing responds, which is the worst kind of outage.
        otlp_endpoint: Some(format!("http://{}", silent.local_addr().unwrap())),
    };
    let (subscriber, guard) = base_telemetry::subscriber(&options, move || writer.clone()).unwrap();
    subscriber.init();

    // Each span is timed, because their sum depends on the machine's load. An export blocks for two seconds.
    for _ in 0..SPANS {
        let started = Instant::now();
        drop(TraceSpan::request(&http::HeaderMap::new()));
        let elapsed = started.elapsed();
        assert!(elapsed < Duration::from_secs(1), "a span waited for the collector: {elapsed:?}");
    }

    // From here on, connections are refused. This second kind of outage must not be logged again.
    tokio::time::sleep(Duration::from_millis(2500)).await;
    drop(silent);
    for _ in 0..SPANS {
        drop(TraceSpan::request(&http::HeaderMap::new()));
    }
    let started = Instant::now();
    tokio::task::spawn_blocking(move || drop(guard)).await.unwrap();
    let elapsed = started.elapsed();
    assert!(elapsed < Duration::from_secs(4), "shutdown waited for the collector: {elapsed:?}");

    let output = String::from_utf8(log.0.lock().unwrap().clone()).unwrap();
    let lines: Vec<&str> = output.lines().collect();
    assert_eq!(lines.len(), 1, "{output}");
    assert!(lines[0].contains("WARN") && lines[0].contains("failed to export spans"), "{output}");
}
