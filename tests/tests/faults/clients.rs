//! Writers, readers and watchers on every cell. They contend for a few ConfigMaps and record a
//! [`ClusterHistory`].

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use dev_invariants::{
    ClientRequest, ClientResponse, ClusterHistory, HistoryKey, KeyValueState, MutationEvent, VersionedValue,
    WritePrecondition,
};
use dev_testkit::ApiClient;
use parking_lot::Mutex;
use reqwest::Method;
use serde_json::{Value, json};
use tokio::task::JoinSet;

use crate::faults::WAIT;
use crate::faults::cells::{ALL_CELLS, TestCells};

pub const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";
const KEYS: HistoryKey = 4;
const CLIENTS_PER_CELL: usize = 2;
/// Number of writes that a cell must acknowledge for [`ClientLoad::wait_for_progress`].
const PROGRESS_WRITES: u64 = 8;
/// Long enough for a paused cell to respond after it resumes.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(45);

/// The clients of one round. Their objects are labeled with the round number.
pub struct ClientLoad {
    round: Arc<RoundState>,
    clients: JoinSet<Result<()>>,
    watchers: JoinSet<Result<()>>,
}

struct RoundState {
    number: usize,
    apis: Vec<ApiClient>,
    /// The revision before the round's first write.
    start: u64,
    history: Mutex<ClusterHistory>,
    acknowledged: [AtomicU64; 3],
    stop: AtomicBool,
    may_lose_watch_history: AtomicBool,
}

impl ClientLoad {
    /// Starts the clients, and returns once every cell has acknowledged writes.
    pub async fn start(cells: &TestCells, number: usize) -> Result<ClientLoad> {
        let apis = ALL_CELLS.iter().map(|cell| cells.api(*cell)).collect::<Result<Vec<_>>>()?;
        let start = revision(
            &WAIT.until_ok("a list succeeds", async || apis[0].get(&round_list_path(number)).await).await?,
        )?;
        let (history, acknowledged, stop, may_lose_watch_history) = Default::default();
        let round =
            Arc::new(RoundState { number, apis, start, history, acknowledged, stop, may_lose_watch_history });
        let clients =
            ALL_CELLS.repeat(CLIENTS_PER_CELL).into_iter().map(|cell| round.clone().client(cell)).collect();
        let watchers = ALL_CELLS.into_iter().map(|watcher| round.clone().watcher(watcher)).collect();
        let mut load = ClientLoad { round, clients, watchers };
        load.wait_for_progress(&ALL_CELLS).await?;
        Ok(load)
    }

    /// Lets a watcher resume on the next cell after a 410. Every watcher must still receive every event.
    ///
    /// A checkpoint on a full disk has no watch history, so a replica that catches up from it has none either.
    pub fn allow_lost_watch_history(&self) {
        self.round.may_lose_watch_history.store(true, Ordering::Relaxed);
    }

    /// Waits until each of `cells` has acknowledged some more writes.
    pub async fn wait_for_progress(&mut self, cells: &[usize]) -> Result<()> {
        let count = |cell: usize| self.round.acknowledged[cell].load(Ordering::Relaxed);
        let before = ALL_CELLS.map(count);
        let progress = WAIT.until_ok("writes make progress", async || {
            match cells.iter().find(|cell| count(**cell) < before[**cell] + PROGRESS_WRITES) {
                Some(cell) => bail!("no progress through cell {cell}"),
                None => Ok(()),
            }
        });
        tokio::select! {
            progress = progress => progress,
            Some(failed) = self.clients.join_next() => failed?,
            Some(failed) = self.watchers.join_next() => failed?,
        }
    }

    /// Ends the round and checks its history. All faults must be healed first.
    pub async fn check(mut self, cells: &TestCells) -> Result<ClusterHistory> {
        self.wait_for_progress(&ALL_CELLS).await?;
        let round = self.round;
        round.stop.store(true, Ordering::Relaxed);
        self.clients.join_all().await.into_iter().collect::<Result<()>>()?;

        // Overwrite every key. All writes have preconditions, so none that is still in flight can succeed
        // afterwards.
        let mut end = 0;
        for key in 0..KEYS {
            end = WAIT
                .until_ok("a final write succeeds", async || {
                    round.send(0, |_| ClientRequest::List).await?;
                    match round.send(0, |history| put(history, key)).await? {
                        ClientResponse::Put { revision } => Ok(revision),
                        other => bail!("{other:?}"),
                    }
                })
                .await?;
        }

        // A watcher that starts only now receives exactly the committed events.
        let final_watcher = ALL_CELLS.len();
        self.watchers.spawn(round.clone().watcher(final_watcher));
        let arrived = WAIT.until_ok("all watchers have the last write", async || {
            let history = round.history.lock();
            let arrived =
                history.watches.values().filter(|events| events.iter().any(|event| event.revision == end));
            ensure!(arrived.count() == final_watcher + 1);
            Ok(())
        });
        tokio::select! {
            arrived = arrived => arrived?,
            Some(failed) = self.watchers.join_next() => failed??,
        }

        let mut history = round.history.lock().clone();
        history.committed = history.watches[&final_watcher].clone();
        history.leaders =
            cells.terms().into_iter().map(|(term, cell)| (term, format!("cell {cell}"))).collect();
        check_against_replicas(cells, round.number, &mut history).await?;
        Ok(history)
    }
}

/// Checks a round's history together with the current state of the replicas.
pub async fn check_against_replicas(
    cells: &TestCells,
    round: usize,
    history: &mut ClusterHistory,
) -> Result<()> {
    for cell in ALL_CELLS {
        let api = cells.api(cell)?;
        let list = WAIT.until_ok("a list succeeds", async || api.get(&round_list_path(round)).await).await?;
        history.replicas.insert(format!("cell {cell}"), state(&list)?);
    }
    dev_invariants::check(history).map_err(|violations| anyhow!(violations))
}

impl RoundState {
    async fn client(self: Arc<RoundState>, cell: usize) -> Result<()> {
        while !self.stop.load(Ordering::Relaxed) {
            let key = rand::random_range(0..KEYS);
            let choose = |history: &ClusterHistory| match (rand::random_range(0..8), history.last_seen(key)) {
                (0 | 1, _) => ClientRequest::Get { key },
                (2, _) => ClientRequest::List,
                (3, Some(revision)) => ClientRequest::Delete { key, revision },
                _ => put(history, key),
            };
            let pause_ms = match self.send(cell, choose).await? {
                ClientResponse::Put { .. } | ClientResponse::Deleted => {
                    self.acknowledged[cell].fetch_add(1, Ordering::Relaxed);
                    10
                }
                ClientResponse::Conflict | ClientResponse::Got(_) | ClientResponse::Listed { .. } => 10,
                ClientResponse::Refused | ClientResponse::Unknown => 100,
            };
            tokio::time::sleep(Duration::from_millis(pause_ms)).await;
        }
        Ok(())
    }

    async fn send(
        &self,
        cell: usize,
        choose: impl FnOnce(&ClusterHistory) -> ClientRequest,
    ) -> Result<ClientResponse> {
        let (request, number) = {
            let mut history = self.history.lock();
            let request = choose(&history);
            (request, history.invoke(request))
        };
        let (method, path, body) = self.encode(request);
        let response =
            match tokio::time::timeout(REQUEST_TIMEOUT, self.apis[cell].call(method, &path, body.as_ref()))
                .await
            {
                Ok(Ok((code, body))) => {
                    decode(request, code, &body).with_context(|| format!("cell {cell}"))?
                }
                Ok(Err(_)) | Err(_) => ClientResponse::Unknown,
            };
        self.history.lock().complete(number, response.clone());
        Ok(response)
    }

    fn encode(&self, request: ClientRequest) -> (Method, String, Option<Value>) {
        let name = |key| format!("round-{}-key-{key}", self.number);
        let path = |key| format!("{CONFIG_MAPS}/{}", name(key));
        match request {
            ClientRequest::Get { key } => (Method::GET, path(key), None),
            ClientRequest::List => (Method::GET, round_list_path(self.number), None),
            ClientRequest::Delete { key, revision } => (
                Method::DELETE,
                path(key),
                Some(json!({"preconditions": {"resourceVersion": revision.to_string()}})),
            ),
            ClientRequest::Put { key, value, expect, .. } => {
                let mut object = json!({
                    "metadata": {"name": name(key), "labels": {"round": self.number.to_string()}},
                    "data": {"key": key.to_string(), "value": value.to_string()},
                });
                let WritePrecondition::At(revision) = expect else {
                    return (Method::POST, CONFIG_MAPS.to_owned(), Some(object));
                };
                object["metadata"]["resourceVersion"] = revision.to_string().into();
                (Method::PUT, path(key), Some(object))
            }
        }
    }

    /// Cycles through the cells, and resumes on each from the last received revision.
    async fn watcher(self: Arc<RoundState>, watcher: usize) -> Result<()> {
        let mut after = self.start;
        for api in self.apis.iter().cycle().skip(watcher) {
            let path = format!("{}&watch=1&resourceVersion={after}", round_list_path(self.number));
            let response = api.request(Method::GET, &path).timeout(Duration::from_secs(2)).send().await;
            let Ok(mut response) = response.and_then(reqwest::Response::error_for_status) else {
                tokio::time::sleep(Duration::from_millis(100)).await;
                continue;
            };

            let mut buffer = Vec::new();
            while let Ok(Some(chunk)) = response.chunk().await {
                buffer.extend_from_slice(&chunk);
                while let Some(end) = buffer.iter().position(|byte| *byte == b'\n') {
                    let event: Value = serde_json::from_slice(buffer.drain(..=end).as_slice())?;
                    if event["type"] == "ERROR" {
                        let may_expire = self.may_lose_watch_history.load(Ordering::Relaxed);
                        ensure!(
                            may_expire || event["object"]["code"] != 410,
                            "a watch cannot resume at {after}: {event}"
                        );
                        continue;
                    }

                    let (key, VersionedValue { value, revision }) = version(&event["object"])?;
                    let value = (event["type"] != "DELETED").then_some(value);
                    self.history.lock().watches.entry(watcher).or_default().push(MutationEvent {
                        revision,
                        key,
                        value,
                    });
                    after = revision;
                }
            }
        }
        Ok(())
    }
}

fn put(history: &ClusterHistory, key: HistoryKey) -> ClientRequest {
    let expect = history.last_seen(key).map_or(WritePrecondition::Absent, WritePrecondition::At);
    ClientRequest::Put { key, value: history.operations.len() as u64, expect, fence: None }
}

/// Decodes an HTTP response. A response that no fault can explain is an error.
fn decode(request: ClientRequest, code: u16, body: &Value) -> Result<ClientResponse> {
    let message_contains = |text| body["message"].as_str().is_some_and(|message| message.contains(text));
    Ok(match (request, code) {
        (ClientRequest::Get { .. }, 200) => ClientResponse::Got(Some(version(body)?.1)),
        (ClientRequest::Get { .. }, 404) => ClientResponse::Got(None),
        (ClientRequest::List, 200) => {
            ClientResponse::Listed { revision: revision(body)?, state: state(body)? }
        }
        (ClientRequest::Put { .. }, 200 | 201) => ClientResponse::Put { revision: revision(body)? },
        (ClientRequest::Delete { .. }, 200) => ClientResponse::Deleted,
        (ClientRequest::Put { .. } | ClientRequest::Delete { .. }, 404 | 409) => ClientResponse::Conflict,
        (_, 503) if message_contains("no leader") || message_contains("is full") => ClientResponse::Refused,
        (_, 503 | 504) => ClientResponse::Unknown,
        _ => bail!("{request:?}: {code} {body}"),
    })
}

fn round_list_path(round: usize) -> String {
    format!("{CONFIG_MAPS}?labelSelector=round%3D{round}")
}

fn state(list: &Value) -> Result<KeyValueState> {
    list["items"].as_array().context("no items")?.iter().map(version).collect()
}

pub fn version(object: &Value) -> Result<(HistoryKey, VersionedValue)> {
    let field = |name: &str| object["data"][name].as_str().with_context(|| format!("no {name} in {object}"));
    Ok((
        field("key")?.parse()?,
        VersionedValue { value: field("value")?.parse()?, revision: revision(object)? },
    ))
}

pub fn revision(object: &Value) -> Result<u64> {
    Ok(object["metadata"]["resourceVersion"].as_str().context("no resourceVersion")?.parse()?)
}
