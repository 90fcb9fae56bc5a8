//! Asks kubelets for `/stats/summary`, and keeps each answer for a few seconds.
//!
//! The summary rather than `/metrics/resource`, because it holds rates: one answer is enough, and nothing has to be
//! collected while nobody asks. Requests that want the same node share one scrape, which outlives them.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use api_machinery::{Object, Status};
use http::Method;
use jiff::Timestamp;
use parking_lot::Mutex;
use serde::Deserialize;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::time::{Instant, sleep, timeout, timeout_at};
use uuid::Uuid;

use crate::body::read_within;
use crate::kubelet::{self, Kubelet};
use crate::plane::ControlPlane;

/// How long a sample is served: kubelets have no new figures sooner.
const FRESH: Duration = Duration::from_secs(10);
/// How long a kubelet that failed is left alone.
const AFTER_FAILURE: Duration = Duration::from_secs(2);
/// For one kubelet, from dialing to the last byte.
const SCRAPE_TIMEOUT: Duration = Duration::from_secs(8);
/// A request is answered with the nodes that have been heard by then.
const PATIENCE: Duration = Duration::from_secs(10);
/// With [`SUMMARY_BYTES`], what a cluster's nodes can make the cell buffer.
const SCRAPES_AT_ONCE: usize = 16;
/// A pod of two containers takes 1.5 KiB, and a node has some hundred pods.
const SUMMARY_BYTES: usize = 2 << 20;
/// Containers kept per cluster, at about 150 bytes each: as many as upstream supports in one.
const CONTAINERS: usize = 300_000;
/// Scrapes waiting or kept per cluster: as many nodes as upstream supports in one.
const NODES: usize = 5_000;
/// A container's name is a DNS label.
const NAME_BYTES: usize = 63;

/// A cluster's recent scrapes, by node; empty while nobody asks.
pub struct Samples {
    scrapes: Mutex<HashMap<String, Scrape>>,
    turns: Semaphore,
    containers: Arc<Semaphore>,
}

/// Holds `None` until the kubelet has answered or failed.
type Scrape = watch::Receiver<Option<Arc<Sample>>>;

impl Default for Samples {
    fn default() -> Samples {
        Samples {
            scrapes: Mutex::default(),
            turns: Semaphore::new(SCRAPES_AT_ONCE),
            containers: Arc::new(Semaphore::new(CONTAINERS)),
        }
    }
}

/// What one kubelet said; empty when it said nothing.
#[derive(Debug, Default)]
pub struct Sample {
    pub node: Option<Usage>,
    /// Containers by [`kubelet_uid`].
    pub pods: HashMap<Uuid, Vec<(String, Usage)>>,
    /// Its share of [`CONTAINERS`].
    _room: Option<OwnedSemaphorePermit>,
}

#[derive(Debug, Clone, Copy)]
pub struct Usage {
    pub nanocores: u64,
    pub memory_bytes: u64,
    pub time: Timestamp,
}

impl Usage {
    /// The sum, as old as its older part.
    pub fn plus(self, other: Usage) -> Usage {
        Usage {
            nanocores: self.nanocores.saturating_add(other.nanocores),
            memory_bytes: self.memory_bytes.saturating_add(other.memory_bytes),
            time: self.time.min(other.time),
        }
    }
}

/// The uid by which its kubelet knows a pod: a static pod's is not that of its mirror.
pub fn kubelet_uid(pod: &Object) -> Uuid {
    let of_static_pod = || {
        pod.controller().filter(|owner| owner.kind == "Node")?;
        pod.field("metadata.annotations")?["kubernetes.io/config.mirror"].as_str()?.parse().ok()
    };
    of_static_pod().unwrap_or(pod.header.uid)
}

/// Recent samples of those of `nodes` that answer in time.
pub async fn samples(plane: &Arc<ControlPlane>, nodes: BTreeSet<String>) -> HashMap<String, Arc<Sample>> {
    let deadline = Instant::now() + PATIENCE;
    let scrapes: Vec<_> =
        nodes.into_iter().filter_map(|node| Some((join_or_start(plane, &node)?, node))).collect();
    let mut samples = HashMap::new();
    for (mut scrape, node) in scrapes {
        if let Ok(Ok(sample)) = timeout_at(deadline, scrape.wait_for(Option::is_some)).await {
            samples.extend(sample.clone().map(|sample| (node, sample)));
        }
    }
    samples
}

fn join_or_start(plane: &Arc<ControlPlane>, node: &str) -> Option<Scrape> {
    let mut scrapes = plane.samples.scrapes.lock();
    if scrapes.contains_key(node) || scrapes.len() >= NODES {
        return scrapes.get(node).cloned();
    }
    let (sender, scrape) = watch::channel(None);
    scrapes.insert(node.to_owned(), scrape.clone());
    plane.tasks.spawn(plane.in_turn(scrape_and_keep(plane.clone(), node.to_owned(), sender)));
    Some(scrape)
}

async fn scrape_and_keep(plane: Arc<ControlPlane>, node: String, sender: watch::Sender<Option<Arc<Sample>>>) {
    let turn = plane.samples.turns.acquire().await;
    let answer = timeout(SCRAPE_TIMEOUT, Box::pin(ask(&plane, &node))).await;
    drop(turn);
    let (sample, keep) =
        match answer.unwrap_or_else(|_| Err(Status::timeout("the kubelet did not respond in time"))) {
            Ok(sample) => (sample, FRESH),
            Err(status) => {
                tracing::debug!(node, %status, "failed to scrape resource metrics");
                (Sample::default(), AFTER_FAILURE)
            }
        };
    sender.send_replace(Some(Arc::new(sample)));
    sleep(keep).await;
    let mut scrapes = plane.samples.scrapes.lock();
    scrapes.remove(&node);
    if scrapes.is_empty() {
        scrapes.shrink_to_fit();
    }
}

async fn ask(plane: &Arc<ControlPlane>, node: &str) -> Result<Sample, Status> {
    let address = kubelet::address(plane, node).await?;
    let mut kubelet = Kubelet::connect(plane, node, address).await.map_err(|failed| failed.proxying())?;
    let response = kubelet.send(Method::GET, "/stats/summary?only_cpu_and_memory=true").await?;
    if !response.status().is_success() {
        return Err(Status::unavailable(format!("the kubelet responded with {}", response.status())));
    }
    parse(&read_within(response.into_body(), SUMMARY_BYTES).await?, &plane.samples.containers)
}

fn parse(body: &[u8], room: &Arc<Semaphore>) -> Result<Sample, Status> {
    let summary: Summary =
        serde_json::from_slice(body).map_err(|cause| Status::internal(cause.to_string()))?;
    // A pod with figures for only some of its containers would look less busy than it is.
    let complete = |pod: PodStats| {
        let usages = pod.containers?.into_iter().map(|one| {
            let usage = one.usage().filter(|_| one.name.len() <= NAME_BYTES)?;
            Some((one.name, usage))
        });
        let usages = usages.collect::<Option<Vec<_>>>().filter(|all| !all.is_empty())?;
        Some((pod.pod_ref.uid.parse::<Uuid>().ok()?, usages))
    };
    let pods: HashMap<_, _> = summary.pods.into_iter().flatten().filter_map(complete).collect();
    let count = u32::try_from(pods.values().map(Vec::len).sum::<usize>()).unwrap_or(u32::MAX);
    let room =
        room.clone().try_acquire_many_owned(count).map_err(|_| Status::too_large("too many containers"))?;
    Ok(Sample { node: summary.node.usage(), pods, _room: Some(room) })
}

#[derive(Deserialize)]
struct Summary {
    node: Stats,
    pods: Option<Vec<PodStats>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct PodStats {
    pod_ref: PodReference,
    containers: Option<Vec<Stats>>,
}

#[derive(Deserialize)]
struct PodReference {
    uid: String,
}

#[derive(Deserialize)]
struct Stats {
    #[serde(alias = "nodeName")]
    name: String,
    cpu: Option<CpuStats>,
    memory: Option<MemoryStats>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct CpuStats {
    time: Option<Timestamp>,
    usage_nano_cores: Option<u64>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct MemoryStats {
    working_set_bytes: Option<u64>,
}

impl Stats {
    fn usage(&self) -> Option<Usage> {
        let (cpu, memory) = (self.cpu.as_ref()?, self.memory.as_ref()?);
        Some(Usage {
            nanocores: cpu.usage_nano_cores?,
            memory_bytes: memory.working_set_bytes?,
            time: cpu.time?,
        })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_complete_pods_are_kept_and_only_so_many() {
        let stats = |name: &str| {
            json!({"name": name, "cpu": {"time": "2026-01-01T00:00:00Z", "usageNanoCores": 5},
                "memory": {"workingSetBytes": 7}})
        };
        let room = Arc::new(Semaphore::new(2));
        for (what, containers, pods) in [
            ("complete", json!([stats("a"), stats("b")]), Some(1)),
            ("the budget was released", json!([stats("a"), stats("b")]), Some(1)),
            ("one has no rate yet", json!([stats("a"), {"name": "b", "cpu": {}}]), Some(0)),
            ("none runs", json!(null), Some(0)),
            ("invalid container name", json!([stats(&"a".repeat(64))]), Some(0)),
            ("too many", json!([stats("a"), stats("b"), stats("c")]), None),
            ("nonsense", json!(7), None),
        ] {
            let pod = json!({"podRef": {"uid": Uuid::nil()}, "containers": containers});
            let summary = json!({"node": {"nodeName": "n1"}, "pods": [pod]}).to_string();
            assert_eq!(parse(summary.as_bytes(), &room).ok().map(|sample| sample.pods.len()), pods, "{what}");
        }
    }
}
