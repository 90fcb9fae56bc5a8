//! The admin port of a service: `/metrics`, `/livez`, `/readyz` and `/readyz/rollout` over plain HTTP.
//!
//! Start with [`AdminServer::bind`]. Components add their metrics with [`AdminServer::add_collector`]. The
//! port has no authentication, so it serves nothing secret and changes nothing.
//!
//! ```
//! # #[tokio::main] async fn main() -> Result<(), base_admin::AdminError> {
//! let tasks = base_net::tasks::TaskGroup::new();
//! let admin = base_admin::AdminServer::bind(([127, 0, 0, 1], 0).into(), &tasks).await?;
//! admin.add_collector(|| async {
//!     let mut metrics = base_admin::MetricSet::default();
//!     metrics.gauge("example_queue_length", "Items in the queue", 3);
//!     metrics
//! });
//! admin.set_ready(true);
//! # Ok(()) }
//! ```
//!
//! Not here: a cluster's own `/metrics`, which its API server serves to its tenant.

mod clock;
mod metric_set;
mod process;

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::Router;
use axum::extract::State;
use axum::http::{StatusCode, header};
use axum::response::IntoResponse;
use axum::routing::get;
use base_net::tasks::TaskGroup;
use futures::FutureExt;
use futures::future::{BoxFuture, join_all};
use hyper::server::conn::http1;
use hyper_util::rt::TokioIo;
use hyper_util::service::TowerToHyperService;
use parking_lot::Mutex;
use tokio::net::TcpListener;
use tokio::sync::Semaphore;

pub use clock::read_clock;
pub use metric_set::{MetricSet, MetricValue, latency_histogram};
pub use prometheus_client::metrics::histogram::Histogram;

/// The clients are a few scrapers and load balancers. Further ones wait in the kernel's backlog.
const MAX_CONNECTIONS: usize = 64;

/// A connection serves one request and ends after this time, so that idle clients cannot hold all slots.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(10);

/// Time limit for one collector or readiness check. It is half of Prometheus's default scrape timeout.
const CALLBACK_TIMEOUT: Duration = Duration::from_secs(5);

/// The content type of [`MetricSet::encode`].
pub const METRICS_CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

#[derive(Debug, thiserror::Error)]
#[error("failed to listen on the admin address {address}")]
pub struct AdminError {
    address: SocketAddr,
    source: std::io::Error,
}

type Callback<T> = Box<dyn Fn() -> BoxFuture<'static, T> + Send + Sync>;

/// A handle to a running admin port. Clones refer to the same server.
#[derive(Clone)]
pub struct AdminServer {
    state: Arc<AdminState>,
    address: SocketAddr,
}

#[derive(Default)]
struct AdminState {
    is_ready: AtomicBool,
    collectors: Mutex<Vec<Callback<MetricSet>>>,
    readiness_checks: Mutex<Vec<Callback<Result<(), String>>>>,
    rollout_checks: Mutex<Vec<Callback<Result<(), String>>>>,
    /// Allows one scrape at a time, because collectors may query a database.
    scrape_lock: tokio::sync::Mutex<()>,
}

impl AdminServer {
    /// Listens on `address` and serves until `tasks` is stopped. `/readyz` fails until
    /// [`AdminServer::set_ready`] is called.
    ///
    /// # Errors
    /// Fails if the address cannot be bound.
    pub fn bind(address: SocketAddr, tasks: &TaskGroup) -> BoxFuture<'_, Result<AdminServer, AdminError>> {
        Box::pin(async move {
            let listener =
                TcpListener::bind(address).await.map_err(|source| AdminError { address, source })?;
            let address = listener.local_addr().map_err(|source| AdminError { address, source })?;
            let server = AdminServer { state: Arc::default(), address };
            let started = std::time::SystemTime::now();
            server.add_collector(move || async move { process::collect(started) });
            let router = Router::new()
                .route("/livez", get(async || "ok\n"))
                .route("/readyz", get(readiness))
                .route("/readyz/rollout", get(rollout_readiness))
                .route("/clock", get(clock::serve))
                .route("/metrics", get(metrics))
                .with_state(server.state.clone());
            tasks.spawn(accept_all(listener, router, tasks.clone()));
            Ok(server)
        })
    }

    /// Returns the address that was bound.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Sets whether the service has started and is not stopping.
    pub fn set_ready(&self, is_ready: bool) {
        self.state.is_ready.store(is_ready, Ordering::Relaxed);
    }

    /// Adds a function that runs at every scrape. If it takes more than five seconds, its metrics are omitted.
    pub fn add_collector<F>(&self, collect: impl Fn() -> F + Send + Sync + 'static)
    where
        F: Future<Output = MetricSet> + Send + 'static,
    {
        self.state.collectors.lock().push(Box::new(move || collect().boxed()));
    }

    /// Adds a condition for `/readyz`. Its error message is sent to the client.
    pub fn add_readiness_check<F>(&self, check: impl Fn() -> F + Send + Sync + 'static)
    where
        F: Future<Output = Result<(), String>> + Send + 'static,
    {
        self.state.readiness_checks.lock().push(Box::new(move || check().boxed()));
    }

    /// Adds a condition for `/readyz/rollout`, which says that the service is ready and that another one may stop.
    pub fn add_rollout_check<F>(&self, check: impl Fn() -> F + Send + Sync + 'static)
    where
        F: Future<Output = Result<(), String>> + Send + 'static,
    {
        self.state.rollout_checks.lock().push(Box::new(move || check().boxed()));
    }
}

/// Runs all callbacks concurrently. A result is `None` if its callback timed out.
async fn run_all<T>(callbacks: &Mutex<Vec<Callback<T>>>) -> Vec<Option<T>> {
    let calls: Vec<_> = callbacks.lock().iter().map(|callback| callback()).collect();
    join_all(calls.into_iter().map(|call| tokio::time::timeout(CALLBACK_TIMEOUT, call).map(Result::ok))).await
}

async fn metrics(State(state): State<Arc<AdminState>>) -> impl IntoResponse {
    let _guard = state.scrape_lock.lock().await;
    let text: String = run_all(&state.collectors).await.iter().flatten().map(MetricSet::encode).collect();
    ([(header::CONTENT_TYPE, METRICS_CONTENT_TYPE)], text)
}

async fn readiness(State(state): State<Arc<AdminState>>) -> (StatusCode, String) {
    if !state.is_ready.load(Ordering::Relaxed) {
        return (StatusCode::SERVICE_UNAVAILABLE, "the service is starting or stopping\n".to_owned());
    }
    run_checks(&state.readiness_checks).await
}

async fn rollout_readiness(state: State<Arc<AdminState>>) -> (StatusCode, String) {
    match readiness(state.clone()).await {
        (StatusCode::OK, _) => run_checks(&state.rollout_checks).await,
        not_ready => not_ready,
    }
}

async fn run_checks(checks: &Mutex<Vec<Callback<Result<(), String>>>>) -> (StatusCode, String) {
    let timed_out = || Err("a readiness check timed out".to_owned());
    let results = run_all(checks).await;
    match results.into_iter().try_for_each(|result| result.unwrap_or_else(timed_out)) {
        Ok(()) => (StatusCode::OK, "ok\n".to_owned()),
        Err(reason) => (StatusCode::SERVICE_UNAVAILABLE, format!("{reason}\n")),
    }
}

async fn accept_all(listener: TcpListener, router: Router, tasks: TaskGroup) {
    let slots = Arc::new(Semaphore::new(MAX_CONNECTIONS));
    while let Ok(slot) = slots.clone().acquire_owned().await {
        match listener.accept().await {
            Ok((stream, _)) => {
                let service = TowerToHyperService::new(router.clone());
                tasks.spawn(async move {
                    let connection = http1::Builder::new()
                        .keep_alive(false)
                        .serve_connection(TokioIo::new(stream), service);
                    // A failed connection concerns only its client.
                    let _ = tokio::time::timeout(CONNECTION_TIMEOUT, connection).await;
                    drop(slot);
                });
            }
            Err(error) => {
                // The process is probably out of file descriptors, so an immediate retry would not help.
                tracing::warn!(error = %base_error::chain(&error), "failed to accept an admin connection");
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    async fn request(admin: &AdminServer, line: &str) -> String {
        let mut stream = tokio::net::TcpStream::connect(admin.address()).await.unwrap();
        stream.write_all(format!("{line} HTTP/1.1\r\nhost: admin\r\n\r\n").as_bytes()).await.unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).await.unwrap();
        response
    }

    async fn start(tasks: &TaskGroup) -> AdminServer {
        AdminServer::bind(([127, 0, 0, 1], 0).into(), tasks).await.unwrap()
    }

    #[tokio::test]
    async fn readiness_follows_the_flag_and_the_checks() {
        let tasks = TaskGroup::new();
        let admin = start(&tasks).await;
        assert!(request(&admin, "GET /livez").await.starts_with("HTTP/1.1 200"));
        assert!(request(&admin, "GET /readyz").await.starts_with("HTTP/1.1 503"));
        assert!(request(&admin, "GET /readyz/rollout").await.starts_with("HTTP/1.1 503"));
        admin.set_ready(true);
        assert!(request(&admin, "GET /readyz/rollout").await.starts_with("HTTP/1.1 200"));
        admin.add_rollout_check(|| async { Err("a replica is behind".to_owned()) });
        assert!(request(&admin, "GET /readyz/rollout").await.starts_with("HTTP/1.1 503"));
        assert!(request(&admin, "GET /readyz").await.starts_with("HTTP/1.1 200"));
        admin.add_readiness_check(|| async { Err("the database is unreachable".to_owned()) });
        let response = request(&admin, "GET /readyz").await;
        assert!(response.starts_with("HTTP/1.1 503") && response.ends_with("the database is unreachable\n"));
        assert!(request(&admin, "POST /readyz").await.starts_with("HTTP/1.1 405"));
        assert!(request(&admin, "GET /other").await.starts_with("HTTP/1.1 404"));
    }

    #[tokio::test]
    async fn metrics_include_the_process_and_all_collectors() {
        let tasks = TaskGroup::new();
        let admin = start(&tasks).await;
        admin.add_collector(|| async {
            let mut metrics = MetricSet::default();
            metrics.counter("test_events", "Events", 7);
            metrics.labeled_gauge("test_items", "Items", "state", [("open", 2)]);
            metrics
        });
        let text = request(&admin, "GET /metrics").await;
        for expected in [
            "\nprocess_resident_memory_bytes ",
            "\nprocess_cpu_seconds_total ",
            "\nprocess_open_fds ",
            "\ntest_events_total 7",
            "\ntest_items{state=\"open\"} 2",
        ] {
            assert!(text.contains(expected), "{expected} is missing from {text}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_stuck_collector_does_not_hide_the_others() {
        let callbacks: Vec<Callback<u8>> =
            vec![Box::new(|| std::future::pending().boxed()), Box::new(|| async { 1 }.boxed())];
        assert_eq!(run_all(&Mutex::new(callbacks)).await, [None, Some(1)]);
    }
}
