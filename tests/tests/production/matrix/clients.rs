//! A writer, a reader and a watcher for each gateway of one cluster. The three share one HTTP/2 connection.
//!
//! Like client-go, they have no request timeout, and keep their connection until it ends, gets GOAWAY or misses a ping.
//! A client that reconnects by itself would hide a replica that keeps clients which it cannot serve.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail, ensure};
use dev_invariants::{
    ClientRequest, ClientResponse, ClusterHistory, HistoryKey, KeyValueState, MutationEvent, VersionedValue,
    WritePrecondition,
};
use parking_lot::Mutex;
use reqwest::{Method, StatusCode};
use serde_json::{Value, json};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::model::Machine;
use crate::faults::{revision, version};
use crate::production::lab::{WAIT_TIMEOUT, address_of};
use crate::production::probe::{CONFIG_MAPS, ClusterClient};

pub const GATEWAY_PORT: u16 = 443;

/// The pause between two requests of one client. More requests would compete with the fleet for two cores.
const REQUEST_INTERVAL: Duration = Duration::from_millis(500);

/// The defaults of client-go.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
const PING_INTERVAL: Duration = Duration::from_secs(30);
const PING_TIMEOUT: Duration = Duration::from_secs(15);

/// A client with one connection to one address. Clones share the connection.
#[derive(Clone)]
pub struct Connection {
    http: reqwest::Client,
    server: String,
}

impl Connection {
    /// Connects with the first request.
    pub fn new(credentials: &ClusterClient, machine: Machine, port: u16) -> Result<Connection> {
        let url = reqwest::Url::parse(&credentials.server)?;
        let host = url.host_str().context("no host")?;
        let http = credentials
            .builder()
            .resolve(host, SocketAddr::from((address_of(machine), port)))
            .http2_prior_knowledge()
            .connect_timeout(HANDSHAKE_TIMEOUT)
            .pool_idle_timeout(None)
            .http2_keep_alive_interval(PING_INTERVAL)
            .http2_keep_alive_timeout(PING_TIMEOUT)
            .http2_keep_alive_while_idle(true)
            .build()?;
        Ok(Connection { http, server: format!("https://{host}:{port}") })
    }

    pub fn request(&self, method: Method, path: &str) -> reqwest::RequestBuilder {
        self.http.request(method, format!("{}{path}", self.server))
    }

    /// For requests that are not measured, and therefore have a time limit.
    pub async fn get(&self, path: &str) -> Result<Value> {
        let response = self.request(Method::GET, path).timeout(WAIT_TIMEOUT).send().await?;
        Ok(response.error_for_status()?.json().await?)
    }
}

/// The times at which the clients of one connection noticed something.
#[derive(Debug, Clone, Default)]
pub struct Activity {
    pub writes: Vec<Instant>,
    pub reads: Vec<Instant>,
    pub events: Vec<Instant>,
    pub watch_ends: Vec<Instant>,
    pub failures: Vec<(Instant, String)>,
}

/// The running clients of one cluster.
pub struct ClusterLoad {
    pub cluster: &'static str,
    state: Arc<LoadState>,
    requesters: JoinSet<()>,
    watchers: JoinSet<Result<()>>,
    is_replaying: bool,
}

struct LoadState {
    /// Labels this load's ConfigMaps. Each writer has one, whose key is the index of its connection.
    label: String,
    /// The revision before the first write.
    start: u64,
    connections: Vec<(Machine, Connection, Mutex<Activity>)>,
    history: Mutex<ClusterHistory>,
    is_stopping: AtomicBool,
}

impl ClusterLoad {
    /// Starts the clients on a connection through each gateway.
    pub async fn start(
        cluster: &'static str,
        connections: Vec<(Machine, Connection)>,
    ) -> Result<ClusterLoad> {
        let label = rand::random::<u32>().to_string();
        let start = revision(&connections[0].1.get(&list_path(&label)).await?)?;
        let connections =
            connections.into_iter().map(|(gateway, connection)| (gateway, connection, Mutex::default()));
        let state = Arc::new(LoadState {
            label,
            start,
            connections: connections.collect(),
            history: Mutex::default(),
            is_stopping: AtomicBool::new(false),
        });

        let count = state.connections.len();
        let mut load = ClusterLoad {
            cluster,
            state,
            requesters: JoinSet::new(),
            watchers: JoinSet::new(),
            is_replaying: false,
        };
        for index in 0..count {
            let key = HistoryKey::try_from(index)?;
            let created =
                load.state.send(index, |history| put(history, key, WritePrecondition::Absent)).await;
            ensure!(created, "the first write failed: {:?}", load.state.connections[index].2.lock().failures);

            // Each reader reads what is written through another gateway, and so usually through another replica.
            let other_key = HistoryKey::try_from((index + 1) % count)?;
            let write = move |history: &ClusterHistory| put(history, key, WritePrecondition::Any);
            let read = move |_: &ClusterHistory| ClientRequest::Get { key: other_key };
            load.requesters.spawn(load.state.clone().keep_sending(index, write));
            load.requesters.spawn(load.state.clone().keep_sending(index, read));
            load.watchers.spawn(load.state.clone().keep_watching(index, index));
        }
        Ok(load)
    }

    pub fn connections(&self) -> impl Iterator<Item = &Connection> {
        self.state.connections.iter().map(|(_, connection, _)| connection)
    }

    /// Returns what the clients of each gateway have noticed so far.
    pub fn activity(&self) -> impl Iterator<Item = (Machine, Activity)> {
        self.state.connections.iter().map(|(gateway, _, activity)| (*gateway, activity.lock().clone()))
    }

    /// Starts one more watcher from the beginning, unless it runs already. It receives exactly the committed events,
    /// without resuming. Call this in a runtime, and before writing more than the cluster's watch history holds.
    pub fn start_replay(&mut self) {
        if !std::mem::replace(&mut self.is_replaying, true) {
            self.watchers.spawn(self.state.clone().keep_watching(0, self.state.connections.len()));
        }
    }

    /// Stops the clients. Fails if an acknowledged write is lost, a read was not linearizable, or a watch has a gap.
    pub async fn check_history(mut self) -> Result<()> {
        self.start_replay();
        let state = self.state;
        state.is_stopping.store(true, Ordering::Relaxed);
        timeout(WAIT_TIMEOUT, self.requesters.join_all()).await.context("a request never ended")?;

        let mut last_revision = 0;
        for (gateway, connection, _) in &state.connections {
            let list = connection.get(&list_path(&state.label)).await?;
            let items = list["items"].as_array().context("no items")?;
            let stored = items.iter().map(version).collect::<Result<KeyValueState>>()?;
            last_revision = stored.values().map(|version| version.revision).fold(last_revision, u64::max);
            state.history.lock().replicas.insert(format!("the replica behind {gateway}"), stored);
        }

        let last_watcher = state.connections.len();
        let has_all_events = |watcher: usize| {
            let history = state.history.lock();
            let last = history.watches.get(&watcher).and_then(|events| events.last());
            last.is_some_and(|event| event.revision >= last_revision)
        };
        let deadline = Instant::now() + WAIT_TIMEOUT;
        while !(0..=last_watcher).all(has_all_events) {
            if let Some(outcome) = self.watchers.try_join_next() {
                outcome??;
            }
            ensure!(Instant::now() < deadline, "a watch never delivered revision {last_revision}");
            sleep(Duration::from_millis(20)).await;
        }

        let mut history = state.history.lock().clone();
        history.committed = history.watches[&last_watcher].clone();
        dev_invariants::check(&history).map_err(|violations| anyhow!(violations))
    }
}

impl LoadState {
    async fn keep_sending(
        self: Arc<LoadState>,
        index: usize,
        choose: impl Fn(&ClusterHistory) -> ClientRequest + Copy,
    ) {
        while !self.is_stopping.load(Ordering::Relaxed) {
            self.send(index, choose).await;
            sleep(REQUEST_INTERVAL).await;
        }
    }

    /// Sends a request on the connection `index`, and records it. Returns true if it succeeded.
    async fn send(&self, index: usize, choose: impl FnOnce(&ClusterHistory) -> ClientRequest) -> bool {
        let (_, connection, activity) = &self.connections[index];
        let (request, number) = {
            let mut history = self.history.lock();
            let request = choose(&history);
            (request, history.invoke(request))
        };

        match self.call(connection, request).await {
            Ok(response) => {
                let is_write = matches!(response, ClientResponse::Put { .. });
                self.history.lock().complete(number, response);
                let activity = &mut *activity.lock();
                if is_write { &mut activity.writes } else { &mut activity.reads }.push(Instant::now());
                true
            }
            Err(error) => {
                let failure = format!("{:.3}: {error:#}", jiff::Timestamp::now());
                activity.lock().failures.push((Instant::now(), failure));
                false
            }
        }
    }

    async fn call(&self, connection: &Connection, request: ClientRequest) -> Result<ClientResponse> {
        let name = |key: HistoryKey| format!("matrix-{}-{key}", self.label);
        let path = |key: HistoryKey| format!("{CONFIG_MAPS}/{}", name(key));
        let http_request = match request {
            ClientRequest::Get { key } => connection.request(Method::GET, &path(key)),
            ClientRequest::Put { key, value, expect, .. } => {
                let object = json!({
                    "metadata": {"name": name(key), "labels": {"matrix": self.label}},
                    "data": {"key": key.to_string(), "value": value.to_string()},
                });
                match expect {
                    WritePrecondition::Absent => connection.request(Method::POST, CONFIG_MAPS).json(&object),
                    _ => connection.request(Method::PUT, &path(key)).json(&object),
                }
            }
            ClientRequest::List | ClientRequest::Delete { .. } => bail!("{request:?} is not supported"),
        };

        let response = http_request.send().await?;
        let status = response.status();
        let body: Value = response.json().await?;
        match request {
            ClientRequest::Get { .. } if status == StatusCode::NOT_FOUND => Ok(ClientResponse::Got(None)),
            _ if !status.is_success() => bail!("{status}: {}", body["message"]),
            ClientRequest::Get { .. } => Ok(ClientResponse::Got(Some(version(&body)?.1))),
            _ => Ok(ClientResponse::Put { revision: revision(&body)? }),
        }
    }

    /// Watches like an informer that never lists again. Returns only if the watch cannot resume.
    async fn keep_watching(self: Arc<LoadState>, index: usize, watcher: usize) -> Result<()> {
        let (gateway, connection, activity) = &self.connections[index];
        // The replay must not make a silent watch look alive.
        let unused = Mutex::default();
        let activity = if watcher == index { activity } else { &unused };
        let mut after = self.start;
        loop {
            let path = format!("{}&watch=true&resourceVersion={after}", list_path(&self.label));
            let response = connection.request(Method::GET, &path).send().await;
            let is_gone = response.as_ref().is_ok_and(|response| response.status() == StatusCode::GONE);
            ensure!(!is_gone, "the watch through {gateway} cannot resume at {after}");

            if let Ok(mut response) = response.and_then(reqwest::Response::error_for_status) {
                let mut buffer = Vec::new();
                while let Ok(Some(chunk)) = response.chunk().await {
                    buffer.extend_from_slice(&chunk);
                    while let Some(end) = memchr::memchr(b'\n', &buffer) {
                        let event: Value = serde_json::from_slice(buffer.drain(..=end).as_slice())?;
                        if event["type"] == "ERROR" {
                            ensure!(
                                event["object"]["code"] != 410,
                                "the watch through {gateway} got {event}"
                            );
                            continue;
                        }

                        let (key, VersionedValue { value, revision }) = version(&event["object"])?;
                        let event = MutationEvent { revision, key, value: Some(value) };
                        self.history.lock().watches.entry(watcher).or_default().push(event);
                        activity.lock().events.push(Instant::now());
                        after = revision;
                    }
                }
                activity.lock().watch_ends.push(Instant::now());
            }
            sleep(REQUEST_INTERVAL).await;
        }
    }
}

fn put(history: &ClusterHistory, key: HistoryKey, expect: WritePrecondition) -> ClientRequest {
    ClientRequest::Put { key, value: history.operations.len() as u64, expect, fence: None }
}

fn list_path(label: &str) -> String {
    format!("{CONFIG_MAPS}?labelSelector=matrix%3D{label}")
}
