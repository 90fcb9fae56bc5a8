//! Scrapes `/stats/summary` from kubelets and caches each result for a few seconds.
//!
//! The summary is used instead of `/metrics/resource` because it contains rates. One scrape is therefore
//! enough, and no background collection is needed. Concurrent requests for the same node share one scrape,
//! which continues even if they are canceled.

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

use crate::control_plane::ControlPlane;
use crate::proxy::dial::StreamPurpose;
use crate::proxy::kubelet::{self, KubeletConnection};
use crate::transport::body::read_within;

/// Cache lifetime of a sample. Kubelets do not refresh their statistics more often.
const SAMPLE_TTL: Duration = Duration::from_secs(10);
/// Delay before a kubelet is scraped again after a failure.
const FAILURE_BACKOFF: Duration = Duration::from_secs(2);
/// Timeout of one scrape, from dialing to the last byte.
const SCRAPE_TIMEOUT: Duration = Duration::from_secs(8);
/// Maximum time that a request waits for scrapes. Nodes that have not responded by then are omitted.
const COLLECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Together with `MAX_SUMMARY_BYTES`, bounds the memory that one cluster's nodes can make the cell buffer.
const MAX_CONCURRENT_SCRAPES: usize = 16;
/// Maximum size of a summary. A pod with two containers takes 1.5 KiB, and a node has up to a few hundred
/// pods.
const MAX_SUMMARY_BYTES: usize = 2 << 20;
/// Maximum number of cached containers per cluster, at about 150 bytes each. Matches upstream's supported
/// cluster size.
const MAX_CONTAINERS: usize = 300_000;
/// Maximum number of pending or cached scrapes per cluster. Matches upstream's supported number of nodes.
const MAX_NODES: usize = 5_000;
/// Maximum length of a container name, which is a DNS label.
const MAX_CONTAINER_NAME_BYTES: usize = 63;

/// A cluster's pending and recent scrapes, by node name. Empty when there are no metrics requests.
pub struct ScrapeCache {
    scrapes: Mutex<HashMap<String, ScrapeReceiver>>,
    scrape_permits: Semaphore,
    container_budget: Arc<Semaphore>,
}

/// Holds `None` until the scrape has succeeded or failed.
type ScrapeReceiver = watch::Receiver<Option<Arc<NodeSample>>>;

impl Default for ScrapeCache {
    fn default() -> ScrapeCache {
        ScrapeCache {
            scrapes: Mutex::default(),
            scrape_permits: Semaphore::new(MAX_CONCURRENT_SCRAPES),
            container_budget: Arc::new(Semaphore::new(MAX_CONTAINERS)),
        }
    }
}

/// The usage that one kubelet reported. Empty if the scrape failed.
#[derive(Debug, Default)]
pub struct NodeSample {
    pub node: Option<ResourceUsage>,
    /// Container usage, keyed by the pod's [`kubelet_uid`].
    pub pods: HashMap<Uuid, Vec<(String, ResourceUsage)>>,
    /// This sample's share of `MAX_CONTAINERS`.
    _permit: Option<OwnedSemaphorePermit>,
}

#[derive(Debug, Clone, Copy)]
pub struct ResourceUsage {
    pub nanocores: u64,
    pub memory_bytes: u64,
    pub time: Timestamp,
}

impl ResourceUsage {
    /// Returns the sum, with the older of the two timestamps.
    pub fn plus(self, other: ResourceUsage) -> ResourceUsage {
        ResourceUsage {
            nanocores: self.nanocores.saturating_add(other.nanocores),
            memory_bytes: self.memory_bytes.saturating_add(other.memory_bytes),
            time: self.time.min(other.time),
        }
    }
}

/// Returns the UID under which the kubelet reports a pod. A static pod's UID differs from that of its mirror
/// pod.
pub fn kubelet_uid(pod: &Object) -> Uuid {
    let static_pod_uid = || {
        pod.controller().filter(|owner| owner.kind == "Node")?;
        pod.field("metadata.annotations")?["kubernetes.io/config.mirror"].as_str()?.parse().ok()
    };
    static_pod_uid().unwrap_or(pod.header.uid)
}

/// Returns recent samples of `nodes`, omitting nodes that do not respond in time.
pub async fn collect_samples(
    plane: &Arc<ControlPlane>,
    nodes: BTreeSet<String>,
) -> HashMap<String, Arc<NodeSample>> {
    let deadline = Instant::now() + COLLECT_TIMEOUT;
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

fn join_or_start(plane: &Arc<ControlPlane>, node: &str) -> Option<ScrapeReceiver> {
    let mut scrapes = plane.scrape_cache.scrapes.lock();
    if scrapes.contains_key(node) || scrapes.len() >= MAX_NODES {
        return scrapes.get(node).cloned();
    }
    let (sender, scrape) = watch::channel(None);
    scrapes.insert(node.to_owned(), scrape.clone());
    plane.spawn(scrape_and_cache(plane.clone(), node.to_owned(), sender));
    Some(scrape)
}

async fn scrape_and_cache(
    plane: Arc<ControlPlane>,
    node: String,
    sender: watch::Sender<Option<Arc<NodeSample>>>,
) {
    let permit = plane.scrape_cache.scrape_permits.acquire().await;
    let result = timeout(SCRAPE_TIMEOUT, Box::pin(scrape_node(&plane, &node))).await;
    drop(permit);
    let (sample, ttl) =
        match result.unwrap_or_else(|_| Err(Status::timeout("the kubelet did not respond in time"))) {
            Ok(sample) => (sample, SAMPLE_TTL),
            Err(status) => {
                tracing::debug!(
                    node,
                    error = %base_error::chain(&status),
                    "failed to scrape resource metrics"
                );
                (NodeSample::default(), FAILURE_BACKOFF)
            }
        };
    sender.send_replace(Some(Arc::new(sample)));
    sleep(ttl).await;
    let mut scrapes = plane.scrape_cache.scrapes.lock();
    scrapes.remove(&node);
    if scrapes.is_empty() {
        scrapes.shrink_to_fit();
    }
}

async fn scrape_node(plane: &Arc<ControlPlane>, node: &str) -> Result<NodeSample, Status> {
    let address = kubelet::address(plane, node).await?;
    let mut kubelet = KubeletConnection::connect(plane, node, address, StreamPurpose::ControlPlane)
        .await
        .map_err(|error| error.to_proxy_status())?;
    let response = kubelet.send(Method::GET, "/stats/summary?only_cpu_and_memory=true").await?;
    if !response.status().is_success() {
        return Err(Status::unavailable(format!("the kubelet responded with {}", response.status())));
    }
    parse(&read_within(response.into_body(), MAX_SUMMARY_BYTES).await?, &plane.scrape_cache.container_budget)
}

fn parse(body: &[u8], budget: &Arc<Semaphore>) -> Result<NodeSample, Status> {
    let summary: StatsSummary =
        base_json::from_slice(body).map_err(|cause| Status::internal(cause.to_string()))?;
    // Skip pods that have data for only some of their containers, because their usage would be underreported.
    let complete_pod_usage = |pod: PodStats| {
        let usages = pod.containers?.into_iter().map(|container| {
            let usage = container.usage().filter(|_| container.name.len() <= MAX_CONTAINER_NAME_BYTES)?;
            Some((container.name, usage))
        });
        let usages = usages.collect::<Option<Vec<_>>>().filter(|all| !all.is_empty())?;
        Some((pod.pod_ref.uid.parse::<Uuid>().ok()?, usages))
    };
    let pods: HashMap<_, _> = summary.pods.into_iter().flatten().filter_map(complete_pod_usage).collect();
    let count = u32::try_from(pods.values().map(Vec::len).sum::<usize>()).unwrap_or(u32::MAX);
    let budget =
        budget.clone().try_acquire_many_owned(count).map_err(|_| Status::too_large("too many containers"))?;
    Ok(NodeSample { node: summary.node.usage(), pods, _permit: Some(budget) })
}

#[derive(Deserialize)]
struct StatsSummary {
    node: UsageStats,
    pods: Option<Vec<PodStats>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct PodStats {
    pod_ref: PodReference,
    containers: Option<Vec<UsageStats>>,
}

#[derive(Deserialize)]
struct PodReference {
    uid: String,
}

#[derive(Deserialize)]
struct UsageStats {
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

impl UsageStats {
    fn usage(&self) -> Option<ResourceUsage> {
        let cpu = self.cpu.as_ref()?;
        let memory = self.memory.as_ref()?;
        Some(ResourceUsage {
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
    fn parse_skips_incomplete_pods_and_limits_containers() {
        let stats = |name: &str| {
            json!({"name": name, "cpu": {"time": "2026-01-01T00:00:00Z", "usageNanoCores": 5},
                "memory": {"workingSetBytes": 7}})
        };
        let budget = Arc::new(Semaphore::new(2));
        for (case, containers, pods) in [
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
            assert_eq!(
                parse(summary.as_bytes(), &budget).ok().map(|sample| sample.pods.len()),
                pods,
                "{case}"
            );
        }
    }
}
