//! Runs the patterns that hostile workloads are made of, and counts their outcomes.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use futures::future::join_all;
use futures::stream::{self, StreamExt, TryStreamExt};
use tokio::io::AsyncReadExt;
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::pki_types::ServerName;

use super::client::{Call, Client, Endpoint, Reply};

/// Pause between the requests of one worker. Without it, cheap rejections would make the attacker use a whole core.
const WORKER_PAUSE: Duration = Duration::from_millis(10);
/// Concurrent HTTP/2 streams that the attacker opens on one connection. Cells and managers allow more, so no
/// request waits in the client.
const STREAMS_PER_CONNECTION: usize = 100;
/// Connections that are opened at the same time. It stays below the listen backlogs.
const MAX_CONCURRENT_CONNECTS: usize = 32;
/// Pause before an idle connection that the server has closed is opened again.
const RECONNECT_PAUSE: Duration = Duration::from_secs(2);
/// Time that one request of a setup may take, with retries.
const SETUP_TIMEOUT: Duration = Duration::from_secs(60);
/// Concurrent requests of a setup. More large bodies than this would only be throttled.
const MAX_CONCURRENT_SETUP_CALLS: usize = 8;

/// The statuses with which a server defends itself. An attack that receives them has reached its target.
const DEFENSIVE_STATUSES: [u16; 3] = [429, 504, 507];

/// Something that an attacker does until it is stopped.
pub enum Pattern {
    /// Each worker sends the next of `calls` when it has read its previous response.
    Flood { calls: Vec<Call>, workers: usize },
    /// Sends `call` `count` times, with a flow control window of 0, and keeps the streams open.
    Unread { call: Call, count: usize },
    /// Keeps connections open without sending a request. Without `tls`, it sends nothing at all.
    Idle { count: usize, tls: bool },
    /// Each worker completes a TLS handshake, disconnects, and starts again.
    Handshakes { workers: usize },
}

/// The outcomes of a workload's requests and connections.
#[derive(Default)]
pub struct Outcomes {
    /// By status, or else `connected` or `failed`.
    counts: RefCell<BTreeMap<String, u64>>,
    /// Attempts that have no outcome yet.
    pending: Cell<u64>,
    has_expected: Cell<bool>,
    has_defensive: Cell<bool>,
    first_unexpected: RefCell<Option<String>>,
}

impl Outcomes {
    fn begin(&self) {
        self.pending.set(self.pending.get() + 1);
    }

    fn end(&self, outcome: &str) {
        self.pending.set(self.pending.get() - 1);
        *self.counts.borrow_mut().entry(outcome.to_owned()).or_default() += 1;
    }

    fn end_request(&self, call: &Call, reply: Option<Reply>) {
        let Some(reply) = reply else { return self.end("failed") };
        self.end(&reply.status.to_string());
        if call.is_expected(&reply) {
            self.has_expected.set(true);
        } else if DEFENSIVE_STATUSES.contains(&reply.status) {
            self.has_defensive.set(true);
        } else {
            self.first_unexpected.borrow_mut().get_or_insert_with(|| call.describe(&reply));
        }
    }

    fn end_connect(&self, is_connected: bool) {
        self.end(if is_connected { "connected" } else { "failed" });
        self.has_expected.set(self.has_expected.get() || is_connected);
    }

    /// Fails unless the attack has reached the code that it aims at, was throttled, or hangs in the server.
    pub fn check(&self) -> Result<()> {
        if self.has_expected.get() {
            return Ok(());
        }
        if let Some(response) = &*self.first_unexpected.borrow() {
            bail!("unexpected response to {response}");
        }
        let hangs = self.pending.get() > 0 && self.counts.borrow().is_empty();
        ensure!(self.has_defensive.get() || hangs, "no attempt reached the server");
        Ok(())
    }

    /// Formats the counts, for example `200: 31, 429: 5, pending: 16`.
    pub fn summary(&self) -> String {
        let counts = self.counts.borrow();
        let mut parts: Vec<String> =
            counts.iter().map(|(outcome, count)| format!("{outcome}: {count}")).collect();
        parts.extend((self.pending.get() > 0).then(|| format!("pending: {}", self.pending.get())));
        parts.join(", ")
    }
}

impl Pattern {
    /// Runs until the future is dropped. It opens at most `max_connections` idle connections.
    ///
    /// # Errors
    /// Fails if no client can be built for `endpoint`.
    pub async fn run(&self, endpoint: &Endpoint, max_connections: usize, outcomes: &Outcomes) -> Result<()> {
        match self {
            Pattern::Flood { calls, workers } => {
                let clients = clients(endpoint, *workers, None)?;
                let next = Cell::new(0);
                let worker = |number: usize| flood(&clients[number % clients.len()], calls, &next, outcomes);
                join_all((0..*workers).map(worker)).await;
            }
            Pattern::Unread { call, count } => {
                let clients = clients(endpoint, *count, Some(0))?;
                // An unoptimized build needs longer to queue all requests than the server waits for a handshake.
                let greeting = Call::get("/version");
                join_all(clients.iter().map(|client| client.start(&greeting))).await;

                join_all((0..*count).map(|number| hold(&clients[number % clients.len()], call, outcomes)))
                    .await;
            }
            Pattern::Idle { count, tls } => {
                let dialer = Dialer::new(endpoint, *tls, outcomes)?;
                join_all((0..max_connections.min(*count)).map(|_| dialer.repeat(true, RECONNECT_PAUSE)))
                    .await;
            }
            Pattern::Handshakes { workers } => {
                let dialer = Dialer::new(endpoint, true, outcomes)?;
                join_all((0..*workers).map(|_| dialer.repeat(false, WORKER_PAUSE))).await;
            }
        }
        Ok(())
    }
}

fn clients(endpoint: &Endpoint, streams: usize, window_bytes: Option<u32>) -> Result<Vec<Client>> {
    (0..streams.div_ceil(STREAMS_PER_CONNECTION)).map(|_| endpoint.client_with_window(window_bytes)).collect()
}

async fn flood(client: &Client, calls: &[Call], next: &Cell<usize>, outcomes: &Outcomes) {
    loop {
        let call = &calls[next.replace(next.get() + 1) % calls.len()];
        outcomes.begin();
        outcomes.end_request(call, client.send(call).await.ok());
        sleep(WORKER_PAUSE + call.upload_time()).await;
    }
}

async fn hold(client: &Client, call: &Call, outcomes: &Outcomes) {
    outcomes.begin();
    let response = client.start(call).await.ok();
    let reply = response.as_ref().map(|one| Reply { status: one.status().as_u16(), text: String::new() });
    outcomes.end_request(call, reply);
    std::future::pending().await
}

struct Dialer<'a> {
    endpoint: &'a Endpoint,
    tls: Option<(TlsConnector, ServerName<'static>)>,
    connecting: Semaphore,
    outcomes: &'a Outcomes,
}

impl<'a> Dialer<'a> {
    fn new(endpoint: &'a Endpoint, tls: bool, outcomes: &'a Outcomes) -> Result<Dialer<'a>> {
        let connector = TlsConnector::from(base_net::tls::client(&endpoint.ca_pem, None, &["http/1.1"])?);
        let tls = tls.then_some((connector, ServerName::try_from(endpoint.server_name.clone())?));
        Ok(Dialer { endpoint, tls, connecting: Semaphore::new(MAX_CONCURRENT_CONNECTS), outcomes })
    }

    /// Connects again and again. With `wait_for_close`, each connection stays open until the server ends it.
    async fn repeat(&self, wait_for_close: bool, pause: Duration) {
        loop {
            let permit = self.connecting.acquire().await;
            self.outcomes.begin();
            let connection = self.connect().await;
            self.outcomes.end_connect(connection.is_ok());
            drop(permit);
            if let Some(mut connection) = connection.ok().filter(|_| wait_for_close) {
                // Any result means that the server has given up on the connection.
                let _ = connection.read_u8().await;
            }
            sleep(pause).await;
        }
    }

    async fn connect(&self) -> std::io::Result<Box<dyn tokio::io::AsyncRead + Unpin>> {
        let stream = self.endpoint.connect_tcp().await?;
        let Some((connector, name)) = &self.tls else { return Ok(Box::new(stream)) };
        Ok(Box::new(connector.connect(name.clone(), stream).await?))
    }
}

/// Sends each of `calls` until it gets its expected response. It retries while a new resource is not served yet, and
/// while the server throttles.
///
/// # Errors
/// Fails on any other response, or after a minute.
pub async fn send_all(client: &Client, calls: &[Call]) -> Result<()> {
    let sends = stream::iter(calls).map(|call| send_with_retries(client, call));
    sends.buffer_unordered(MAX_CONCURRENT_SETUP_CALLS).try_collect().await
}

async fn send_with_retries(client: &Client, call: &Call) -> Result<()> {
    let deadline = Instant::now() + SETUP_TIMEOUT;
    loop {
        let reply = timeout(SETUP_TIMEOUT, client.send(call)).await.context("no response")??;
        if call.is_expected(&reply) {
            return Ok(());
        }
        ensure!(matches!(reply.status, 404 | 429) && Instant::now() < deadline, "{}", call.describe(&reply));
        sleep(10 * WORKER_PAUSE).await;
    }
}
