//! Writers, readers and watchers on every cell, who contend for a few ConfigMaps and record a [`History`].

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use dev_invariants::{Event, Expect, History, Key, Request, Response, State, Version};
use dev_testkit::ApiClient;
use parking_lot::Mutex;
use reqwest::Method;
use serde_json::{Value, json};
use tokio::task::JoinSet;

use crate::cells::{ALL, Cells};
use crate::eventually;

pub const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";
const KEYS: Key = 4;
const CLIENTS_PER_CELL: usize = 2;
/// Writes that a cell has to acknowledge for [`Load::progress`].
const PROGRESS: u64 = 8;
/// Long enough for a request to a stopped cell to be answered when it goes on.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(45);

/// The clients of one round, whose objects carry its number.
pub struct Load {
    round: Arc<Round>,
    clients: JoinSet<Result<()>>,
    watchers: JoinSet<Result<()>>,
}

struct Round {
    number: usize,
    apis: Vec<ApiClient>,
    /// The revision before its first write.
    start: u64,
    history: Mutex<History>,
    acknowledged: [AtomicU64; 3],
    stop: AtomicBool,
}

impl Load {
    /// Every cell has acknowledged writes when it returns.
    pub async fn start(cells: &Cells, number: usize) -> Result<Load> {
        let apis = ALL.iter().map(|cell| cells.api(*cell)).collect::<Result<Vec<_>>>()?;
        let start =
            revision(&eventually("a list succeeds", async || apis[0].get(&selected(number)).await).await?)?;
        let (history, acknowledged, stop) = Default::default();
        let round = Arc::new(Round { number, apis, start, history, acknowledged, stop });
        let clients =
            ALL.repeat(CLIENTS_PER_CELL).into_iter().map(|cell| round.clone().client(cell)).collect();
        let watchers = ALL.into_iter().map(|watcher| round.clone().watcher(watcher)).collect();
        let mut load = Load { round, clients, watchers };
        load.progress(&ALL).await?;
        Ok(load)
    }

    /// Waits until each of `cells` has acknowledged some more writes.
    pub async fn progress(&mut self, cells: &[usize]) -> Result<()> {
        let count = |cell: usize| self.round.acknowledged[cell].load(Ordering::Relaxed);
        let before = ALL.map(count);
        let waited = eventually("writes make progress", async || {
            match cells.iter().find(|cell| count(**cell) < before[**cell] + PROGRESS) {
                Some(cell) => bail!("no progress through cell {cell}"),
                None => Ok(()),
            }
        });
        tokio::select! {
            waited = waited => waited,
            Some(failed) = self.clients.join_next() => failed?,
            Some(failed) = self.watchers.join_next() => failed?,
        }
    }

    /// Ends the round, whose faults must be healed, and checks its history.
    pub async fn check(mut self, cells: &Cells) -> Result<History> {
        self.progress(&ALL).await?;
        let round = self.round;
        round.stop.store(true, Ordering::Relaxed);
        self.clients.join_all().await.into_iter().collect::<Result<()>>()?;
        // All writes have preconditions, so after this none that is still on its way can succeed.
        let mut end = 0;
        for key in 0..KEYS {
            end = eventually("a final write succeeds", async || {
                round.ask(0, |_| Request::List).await?;
                match round.ask(0, |history| put(history, key)).await? {
                    Response::Put { revision } => Ok(revision),
                    other => bail!("{other:?}"),
                }
            })
            .await?;
        }
        // A watcher that begins only now tells what was committed.
        let latecomer = ALL.len();
        self.watchers.spawn(round.clone().watcher(latecomer));
        let arrived = eventually("all watchers have the last write", async || {
            let history = round.history.lock();
            let arrived =
                history.watches.values().filter(|events| events.iter().any(|event| event.revision == end));
            ensure!(arrived.count() == latecomer + 1);
            Ok(())
        });
        tokio::select! {
            arrived = arrived => arrived?,
            Some(failed) = self.watchers.join_next() => failed??,
        }
        let mut history = round.history.lock().clone();
        history.committed = history.watches[&latecomer].clone();
        history.leaders =
            cells.terms().into_iter().map(|(term, cell)| (term, format!("cell {cell}"))).collect();
        check_against_replicas(cells, round.number, &mut history).await?;
        Ok(history)
    }
}

/// Checks the history of a round with what the replicas hold of it now.
pub async fn check_against_replicas(cells: &Cells, round: usize, history: &mut History) -> Result<()> {
    for cell in ALL {
        let api = cells.api(cell)?;
        let list = eventually("a list succeeds", async || api.get(&selected(round)).await).await?;
        history.replicas.insert(format!("cell {cell}"), state(&list)?);
    }
    dev_invariants::check(history).map_err(|violations| anyhow!(violations))
}

impl Round {
    async fn client(self: Arc<Round>, cell: usize) -> Result<()> {
        while !self.stop.load(Ordering::Relaxed) {
            let key = rand::random_range(0..KEYS);
            let choose = |history: &History| match (rand::random_range(0..8), history.last_seen(key)) {
                (0 | 1, _) => Request::Get { key },
                (2, _) => Request::List,
                (3, Some(revision)) => Request::Delete { key, revision },
                _ => put(history, key),
            };
            let pause_ms = match self.ask(cell, choose).await? {
                Response::Put { .. } | Response::Deleted => {
                    self.acknowledged[cell].fetch_add(1, Ordering::Relaxed);
                    10
                }
                Response::Conflict | Response::Got(_) | Response::Listed { .. } => 10,
                Response::Refused | Response::Unknown => 100,
            };
            tokio::time::sleep(Duration::from_millis(pause_ms)).await;
        }
        Ok(())
    }

    async fn ask(&self, cell: usize, choose: impl FnOnce(&History) -> Request) -> Result<Response> {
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
                Ok(Err(_)) | Err(_) => Response::Unknown,
            };
        self.history.lock().complete(number, response.clone());
        Ok(response)
    }

    fn encode(&self, request: Request) -> (Method, String, Option<Value>) {
        let name = |key| format!("round-{}-key-{key}", self.number);
        let path = |key| format!("{CONFIG_MAPS}/{}", name(key));
        match request {
            Request::Get { key } => (Method::GET, path(key), None),
            Request::List => (Method::GET, selected(self.number), None),
            Request::Delete { key, revision } => (
                Method::DELETE,
                path(key),
                Some(json!({"preconditions": {"resourceVersion": revision.to_string()}})),
            ),
            Request::Put { key, value, expect, .. } => {
                let mut object = json!({
                    "metadata": {"name": name(key), "labels": {"round": self.number.to_string()}},
                    "data": {"key": key.to_string(), "value": value.to_string()},
                });
                let Expect::At(revision) = expect else {
                    return (Method::POST, CONFIG_MAPS.to_owned(), Some(object));
                };
                object["metadata"]["resourceVersion"] = revision.to_string().into();
                (Method::PUT, path(key), Some(object))
            }
        }
    }

    /// Goes from cell to cell, each time resuming at the last revision that it has received.
    async fn watcher(self: Arc<Round>, watcher: usize) -> Result<()> {
        let mut after = self.start;
        for api in self.apis.iter().cycle().skip(watcher) {
            let path = format!("{}&watch=1&resourceVersion={after}", selected(self.number));
            let answer = api.request(Method::GET, &path).timeout(Duration::from_secs(2)).send().await;
            let Ok(mut answer) = answer.and_then(reqwest::Response::error_for_status) else {
                tokio::time::sleep(Duration::from_millis(100)).await;
                continue;
            };
            let mut buffer = Vec::new();
            while let Ok(Some(chunk)) = answer.chunk().await {
                buffer.extend_from_slice(&chunk);
                while let Some(end) = buffer.iter().position(|byte| *byte == b'\n') {
                    let event: Value = serde_json::from_slice(buffer.drain(..=end).as_slice())?;
                    if event["type"] == "ERROR" {
                        ensure!(event["object"]["code"] != 410, "a watch cannot resume at {after}: {event}");
                        continue;
                    }
                    let (key, Version { value, revision }) = version(&event["object"])?;
                    let value = (event["type"] != "DELETED").then_some(value);
                    self.history.lock().watches.entry(watcher).or_default().push(Event {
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

fn put(history: &History, key: Key) -> Request {
    let expect = history.last_seen(key).map_or(Expect::Absent, Expect::At);
    Request::Put { key, value: history.operations.len() as u64, expect, fence: None }
}

/// An answer that no fault excuses is an error.
fn decode(request: Request, code: u16, body: &Value) -> Result<Response> {
    let says = |words| body["message"].as_str().is_some_and(|message| message.contains(words));
    Ok(match (request, code) {
        (Request::Get { .. }, 200) => Response::Got(Some(version(body)?.1)),
        (Request::Get { .. }, 404) => Response::Got(None),
        (Request::List, 200) => Response::Listed { revision: revision(body)?, state: state(body)? },
        (Request::Put { .. }, 200 | 201) => Response::Put { revision: revision(body)? },
        (Request::Delete { .. }, 200) => Response::Deleted,
        (Request::Put { .. } | Request::Delete { .. }, 404 | 409) => Response::Conflict,
        (_, 503) if says("no leader") || says("is full") => Response::Refused,
        (_, 503 | 504) => Response::Unknown,
        _ => bail!("{request:?}: {code} {body}"),
    })
}

fn selected(round: usize) -> String {
    format!("{CONFIG_MAPS}?labelSelector=round%3D{round}")
}

fn state(list: &Value) -> Result<State> {
    list["items"].as_array().context("no items")?.iter().map(version).collect()
}

fn version(object: &Value) -> Result<(Key, Version)> {
    let field = |name: &str| object["data"][name].as_str().with_context(|| format!("no {name} in {object}"));
    Ok((field("key")?.parse()?, Version { value: field("value")?.parse()?, revision: revision(object)? }))
}

pub fn revision(object: &Value) -> Result<u64> {
    Ok(object["metadata"]["resourceVersion"].as_str().context("no resourceVersion")?.parse()?)
}
