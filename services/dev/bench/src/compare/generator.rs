//! Sends a load to a server and measures the server's CPU time. It treats all servers alike.

use std::collections::HashSet;
use std::ops::Range;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use dev_testkit::ApiClient;
use futures::stream::{self, StreamExt, TryStreamExt};
use reqwest::Method;
use serde_json::{Value, json};

use super::watch::{ResumingWatch, string_field};
use crate::load::{IN_FLIGHT, micros};
use crate::scheduling;
use crate::subject::ServerUnderTest;
use crate::table::quantile;

/// Scheduling has failed if no pod changes for this long.
const BINDING_TIMEOUT: Duration = Duration::from_secs(60);

/// Numbered requests, of which `in_flight` are sent concurrently.
pub struct Requests {
    pub method: Method,
    pub headers: Vec<(&'static str, &'static str)>,
    pub numbers: Range<usize>,
    pub in_flight: usize,
    /// Returns the path and the body for a number. A null body is not sent.
    pub build: Box<dyn Fn(usize) -> (String, Value)>,
}

/// Creates objects at a fixed rate. Every watcher has its own connection and receives every event.
pub struct FanOut {
    pub collection: String,
    pub object: fn(usize) -> Value,
    pub numbers: Range<usize>,
    pub watchers: usize,
    /// True if the watchers are spread over the followers, on a server that has any.
    pub on_followers: bool,
    /// Without a fixed rate, a server with faster writes would get more events at once.
    pub interval: Duration,
}

pub enum Load {
    /// One operation is one request.
    Requests(Requests),
    /// One operation is one event that one watcher receives.
    FanOut(FanOut),
    /// One operation is one pod, from its creation until a watch of `collection` shows its binding.
    Scheduling { collection: String, nodes: usize, creates: Requests },
}

pub struct Measurement {
    pub cpu_per_operation: Duration,
    pub per_second: f64,
    /// The latencies are `None` if the operations are not timed one by one.
    pub p50: Option<Duration>,
    pub p99: Option<Duration>,
    /// The body of the last response, which the floor sends too.
    pub response: Bytes,
}

/// The result of a load, as its client observed it.
#[derive(Default)]
struct Outcome {
    operations: usize,
    latencies: Vec<Duration>,
    response: Bytes,
}

impl Load {
    /// Sends the load without measuring it.
    pub async fn run(&self, server: &ServerUnderTest) -> Result<()> {
        let (api, mut watches) = self.connect(server).await?;
        self.send(&api, &mut watches).await.map(drop)
    }

    /// Sends the load and measures it, including the work that the server does after its last response.
    pub async fn measure(&self, server: &ServerUnderTest) -> Result<Measurement> {
        let (api, mut watches) = self.connect(server).await?;
        measure(server, self.send(&api, &mut watches)).await
    }

    /// Opens the load's connections and watches, and creates its nodes.
    async fn connect(&self, server: &ServerUnderTest) -> Result<(ApiClient, Vec<ResumingWatch>)> {
        let api = connect(server).await?;
        let (collection, watchers) = match self {
            Load::Requests(_) => return Ok((api, Vec::new())),
            Load::FanOut(fan_out) => (&fan_out.collection, fan_out.watchers),
            Load::Scheduling { collection, nodes, .. } => {
                scheduling::add_nodes(&api, *nodes).await?;
                (collection, 1)
            }
        };
        let list = api.get(&format!("{collection}?limit=1")).await?;
        let resource_version = list["metadata"]["resourceVersion"].as_str().context("no resourceVersion")?;
        let mut watches = Vec::new();
        for number in 0..watchers {
            let client = match self {
                Load::FanOut(FanOut { on_followers: true, .. }) => server.follower_client(number)?,
                _ => server.client()?,
            };
            watches.push(ResumingWatch::open(client, collection, resource_version).await?);
        }
        Ok((api, watches))
    }

    /// Leaves the watches in `watches`, so that closing their connections is not measured.
    async fn send(&self, api: &ApiClient, watches: &mut Vec<ResumingWatch>) -> Result<Outcome> {
        match self {
            Load::Requests(requests) => requests.send(api).await,
            Load::FanOut(fan_out) => fan_out.send(api, watches).await,
            Load::Scheduling { creates, .. } => {
                let watch = watches.first_mut().context("no watch is open")?;
                let bindings = wait_for_bindings(watch, creates.numbers.len());
                let (outcome, ()) = tokio::try_join!(creates.send(api), bindings)?;
                Ok(Outcome { latencies: Vec::new(), ..outcome })
            }
        }
    }
}

/// Returns a client whose TLS handshake is complete.
async fn connect(server: &ServerUnderTest) -> Result<ApiClient> {
    let api = server.client()?;
    api.request(Method::GET, "/version").send().await?.error_for_status()?.bytes().await?;
    Ok(api)
}

async fn measure(
    server: &ServerUnderTest,
    work: impl Future<Output = Result<Outcome>>,
) -> Result<Measurement> {
    server.cpu_when_idle().await?;
    let before = server.cpu()?;
    let started = Instant::now();
    let Outcome { operations, mut latencies, response } = work.await?;
    let elapsed = started.elapsed();
    let cpu = server.cpu_when_idle().await?.since(&before);
    Ok(Measurement {
        cpu_per_operation: cpu / u32::try_from(operations)?,
        per_second: operations as f64 / elapsed.as_secs_f64(),
        p50: quantile(&mut latencies, 0.5),
        p99: quantile(&mut latencies, 0.99),
        response,
    })
}

impl Requests {
    /// Returns requests with one header, of which [`IN_FLIGHT`] are sent concurrently.
    pub fn new(
        method: Method,
        header: (&'static str, &'static str),
        numbers: Range<usize>,
        build: impl Fn(usize) -> (String, Value) + 'static,
    ) -> Requests {
        Requests { method, headers: vec![header], numbers, in_flight: IN_FLIGHT, build: Box::new(build) }
    }

    /// Sends each request only after the response to the previous one.
    pub fn one_at_a_time(self) -> Requests {
        Requests { in_flight: 1, ..self }
    }

    /// Measures the requests alone, as [`Load::measure`] does.
    pub async fn measure(&self, server: &ServerUnderTest) -> Result<Measurement> {
        measure(server, self.send(&connect(server).await?)).await
    }

    async fn send(&self, api: &ApiClient) -> Result<Outcome> {
        let mut outcome = Outcome { operations: self.numbers.len(), ..Outcome::default() };
        let mut responses = stream::iter(self.numbers.clone())
            .map(|number| async move {
                let (path, body) = (self.build)(number);
                let started = Instant::now();
                let response = call(api, &self.method, &path, &self.headers, &body).await?;
                anyhow::Ok((started.elapsed(), response))
            })
            .buffer_unordered(self.in_flight);
        while let Some((latency, response)) = responses.try_next().await? {
            outcome.latencies.push(latency);
            outcome.response = response;
        }
        Ok(outcome)
    }
}

async fn call(
    api: &ApiClient,
    method: &Method,
    path: &str,
    headers: &[(&str, &str)],
    body: &Value,
) -> Result<Bytes> {
    let mut request = api.request(method.clone(), path).header("user-agent", "bench");
    for (name, value) in headers {
        request = request.header(*name, *value);
    }
    if !body.is_null() {
        request = request.body(serde_json::to_vec(body)?);
    }
    let response = request.send().await?;
    let status = response.status();
    let body = response.bytes().await?;
    ensure!(status.is_success(), "{method} {path}: {status} {}", String::from_utf8_lossy(&body));
    Ok(body)
}

impl FanOut {
    async fn send(&self, api: &ApiClient, watches: &mut Vec<ResumingWatch>) -> Result<Outcome> {
        let origin = Instant::now();
        let events = self.numbers.len();
        let readers: Vec<_> =
            watches.drain(..).map(|watch| tokio::spawn(delays(watch, events, origin))).collect();
        let mut outcome = Outcome { operations: self.watchers * events, ..Outcome::default() };
        let mut pace = tokio::time::interval(self.interval);
        pace.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        for number in self.numbers.clone() {
            let mut object = (self.object)(number);
            pace.tick().await;
            object["metadata"]["annotations"] = json!({"at": micros(origin.elapsed()).to_string()});
            let headers = [("content-type", "application/json")];
            outcome.response = call(api, &Method::POST, &self.collection, &headers, &object).await?;
        }
        for reader in readers {
            let (watch, delays) = reader.await??;
            watches.push(watch);
            outcome.latencies.extend(delays);
        }
        Ok(outcome)
    }
}

/// Reads `count` events. Returns the watch, and the delay between the write and the receipt of each event.
async fn delays(
    mut watch: ResumingWatch,
    count: usize,
    origin: Instant,
) -> Result<(ResumingWatch, Vec<Duration>)> {
    let mut delays = Vec::with_capacity(count);
    while delays.len() < count {
        let events = watch.next_events().await?;
        let now = origin.elapsed();
        // Events from other writers have no time and are skipped.
        for written in events.lines().filter_map(|event| string_field(event, "\"at\":\"")) {
            delays.push(now.saturating_sub(Duration::from_micros(written.parse()?)));
        }
    }
    Ok((watch, delays))
}

async fn wait_for_bindings(watch: &mut ResumingWatch, pods: usize) -> Result<()> {
    let mut bound = HashSet::new();
    while bound.len() < pods {
        let events = tokio::time::timeout(BINDING_TIMEOUT, watch.next_events()).await;
        let events = events.with_context(|| format!("only {} of {pods} pods were bound", bound.len()))??;
        for event in events.lines().filter(|event| event.contains("\"nodeName\":\"")) {
            bound.insert(string_field(event, "\"uid\":\"").context("a pod has no UID")?.to_owned());
        }
    }
    Ok(())
}
