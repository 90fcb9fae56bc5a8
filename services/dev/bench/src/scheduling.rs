//! Pods per second, through the API, on nodes that only exist there.
//!
//! The pods are there first, for a scheduler name that nobody answers to; one write then gives the cluster's
//! scheduler a profile of that name, and the time runs from there until a watch shows the last binding. A task
//! that does the kubelets' part reports what is bound as running, on the same machine and at the scheduler's
//! expense. The workloads are those of upstream's `test/integration/scheduler_perf`, each in a fleet of its own.

use std::collections::HashSet;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use clap::ValueEnum;
use dev_testkit::{ApiClient, Fleet, Options};
use futures::channel::mpsc::{UnboundedSender, unbounded};
use futures::stream::{self, StreamExt, TryStreamExt};
use reqwest::Method;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::at_least_one;
use crate::load::IN_FLIGHT;
use crate::server::cluster;
use crate::subject::cpu_ticks;
use crate::table::Row;

const PODS: &str = "/api/v1/namespaces/default/pods";
const NODES: &str = "/api/v1/nodes";
const SERVICES: &str = "/api/v1/namespaces/default/services";
const HELD: &str = "held";
const PATIENCE: Duration = Duration::from_secs(120);

#[derive(Debug, clap::Args)]
pub struct Scheduling {
    /// Pods to schedule, and nodes to schedule them to
    #[arg(long, default_value_t = 5_000, value_parser = at_least_one)]
    scheduled: usize,
    /// Workloads to schedule; all if none is named
    #[arg(long, value_delimiter = ',')]
    scheduled_workloads: Vec<Workload>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Workload {
    Basic,
    /// The same while no pod is reported as running, which is how upstream measures.
    Unacknowledged,
    AntiAffinity,
    Affinity,
    Spreading,
    /// Upstream's PreemptionAsync: on full nodes, while five pods a second each preempt three others.
    Preemption,
    /// While five important pods a second arrive that fit nowhere.
    Unschedulable,
    /// While a node, a Service and a pod that fits nowhere come and go every second.
    MixedChurn,
    /// Every pod has to preempt another. Upstream sets no floor for its like, PreemptionBasic.
    Displacement,
}

impl Scheduling {
    pub async fn figures(&self, binary: &Path) -> Result<Vec<Row>> {
        let named = &self.scheduled_workloads;
        let mut rows = Vec::new();
        for workload in if named.is_empty() { Workload::value_variants() } else { named } {
            let measured = workload.measure(binary, self.scheduled).await;
            rows.extend(measured.with_context(|| format!("{workload:?}"))?);
        }
        Ok(rows)
    }
}

impl Workload {
    async fn measure(self, binary: &Path, count: usize) -> Result<Vec<Row>> {
        let fleet = Fleet::start_binary(binary, Options { demo: false, ..Options::default() })?;
        let cells = fleet.children("cell")?;
        let ticks = || cells.iter().map(|pid| cpu_ticks(*pid)).sum::<Result<u64>>();
        let api = cluster(&fleet, "scheduling").await?;
        let class = json!({"metadata": {"name": "high"}, "value": 1000});
        api.create("/apis/scheduling.k8s.io/v1/priorityclasses", &class).await?;

        let before = ticks()?;
        create_all(&api, PODS, (0..count).map(|number| self.measured_pod(number))).await?;
        let creating = at_rest(ticks).await? - before;
        // Nodes as late as can be: they send no heartbeats, and are taken for dead in under a minute.
        add_nodes(&api, count).await?;
        let (each, cpu) = match self {
            Workload::Preemption => (4, "900m"),
            Workload::Displacement => (1, "3"),
            _ => (0, ""),
        };
        let resident =
            |at: usize| pod(&format!("low{at}"), cpu, json!({"nodeName": format!("n{}", at % count)}));
        create_all(&api, PODS, (0..each * count).map(resident)).await?;

        let before = at_rest(ticks).await?;
        let took = tokio::select! {
            took = release(&api, count, self != Workload::Unacknowledged) => took?,
            Err(error) = self.churn(&api) => return Err(error.context("churn")),
        };
        let binding = ticks()? - before;
        let per_cpu_second = |ticks: u64| count as u64 * 100 / ticks.max(1);
        let (what, aim) = self.title();
        let rate = count as f64 / took.as_secs_f64();
        let figure = format!("{rate:.0}/s, {} per CPU-second", per_cpu_second(binding));
        let mut rows =
            vec![Row::new(format!("scheduling of {count} pods to {count} nodes: {what}"), figure, aim)];
        if self == Workload::Basic {
            let figure = format!("{} per CPU-second", per_cpu_second(creating + binding));
            rows.push(Row::new("the same, from creation to binding", figure, ""));
        }
        Ok(rows)
    }

    fn title(self) -> (&'static str, &'static str) {
        match self {
            Workload::Basic => ("plain pods", "3000/s"),
            Workload::Unacknowledged => ("plain pods, none reported as running", ""),
            Workload::AntiAffinity => ("required anti-affinity", "1000/s"),
            Workload::Affinity => ("required affinity", "1000/s"),
            Workload::Spreading => ("topology spreading", "1000/s"),
            Workload::Preemption => ("with concurrent preemption", "1600/s"),
            Workload::Unschedulable => ("with unschedulable pods", "1400/s"),
            Workload::MixedChurn => ("with mixed churn", "2650/s"),
            Workload::Displacement => ("every pod preempts another", ""),
        }
    }

    fn measured_pod(self, number: usize) -> Value {
        let app = json!({"matchLabels": {"app": "web"}});
        let (zone, host) = ("topology.kubernetes.io/zone", "kubernetes.io/hostname");
        let required = |key: &str| json!({"requiredDuringSchedulingIgnoredDuringExecution": [{"topologyKey": key, "labelSelector": app}]});
        let mut spec = match self {
            Workload::AntiAffinity => json!({"affinity": {"podAntiAffinity": required(host)}}),
            Workload::Affinity => json!({"affinity": {"podAffinity": required(zone)}}),
            Workload::Spreading => json!({"topologySpreadConstraints":
                [{"maxSkew": 5, "topologyKey": zone, "whenUnsatisfiable": "DoNotSchedule", "labelSelector": app}]}),
            Workload::Displacement => json!({"priorityClassName": "high"}),
            _ => json!({}),
        };
        spec["schedulerName"] = json!(HELD);
        let mut pod =
            pod(&format!("p{number}"), if self == Workload::Displacement { "3" } else { "100m" }, spec);
        pod["metadata"]["labels"] = json!({"app": "web"});
        pod
    }

    /// What else goes on, for as long as it is polled.
    async fn churn(self, api: &ApiClient) -> Result<()> {
        let (every_ms, cpu) = match self {
            Workload::Preemption => (200, "3"),
            Workload::Unschedulable => (200, "9"),
            Workload::MixedChurn => (1000, "9"),
            _ => return Ok(()),
        };
        let mut beat = tokio::time::interval(Duration::from_millis(every_ms));
        beat.tick().await;
        for round in 0..u32::MAX {
            let name = format!("churn{round}");
            api.create(PODS, &pod(&name, cpu, json!({"priorityClassName": "high"}))).await?;
            if self == Workload::MixedChurn {
                api.create(NODES, &node(&name, 0, "0")).await?;
                let spec = json!({"selector": {"app": "churn"}, "ports": [{"port": 80}]});
                api.create(SERVICES, &json!({"metadata": {"name": name}, "spec": spec})).await?;
                beat.tick().await;
                for path in [PODS, NODES, SERVICES] {
                    api.call(Method::DELETE, &format!("{path}/{name}"), None).await?;
                }
            }
            beat.tick().await;
        }
        Ok(())
    }
}

/// The cell's CPU time once it has caught up with what was created, or after five seconds.
async fn at_rest(ticks: impl Fn() -> Result<u64>) -> Result<u64> {
    for _ in 0..50 {
        let before = ticks()?;
        tokio::time::sleep(Duration::from_millis(100)).await;
        if ticks()? == before {
            break;
        }
    }
    ticks()
}

/// How long the held pods take to be bound.
async fn release(api: &ApiClient, count: usize, acknowledged: bool) -> Result<Duration> {
    let from = api.get(&format!("{PODS}?limit=1")).await?;
    let from = from["metadata"]["resourceVersion"].as_str().context("no resourceVersion")?;
    let path = format!("{PODS}?watch=true&labelSelector=app%3Dweb&resourceVersion={from}");
    let events = api.request(Method::GET, &path).timeout(PATIENCE).send().await?.error_for_status()?;
    let configuration = json!({"apiVersion": "kubescheduler.config.k8s.io/v1", "kind": "KubeSchedulerConfiguration",
        "profiles": [{"schedulerName": "default-scheduler"}, {"schedulerName": HELD}]});
    let map =
        json!({"metadata": {"name": "kube-scheduler"}, "data": {"config.yaml": configuration.to_string()}});
    // Holds `count` names at most.
    let (bound, names) = unbounded();
    let kubelets = names.map(Ok).try_for_each_concurrent(IN_FLIGHT, |name| acknowledge(api, name));
    let started = Instant::now();
    api.create("/api/v1/namespaces/kube-system/configmaps", &map).await?;
    tokio::select! {
        all = follow(events, count, bound) => all.map(|()| started.elapsed()),
        Err(error) = kubelets, if acknowledged => Err(error),
    }
}

/// The little of a watch event that is read: the bench shares its cores with what it measures.
#[derive(Deserialize)]
struct Event {
    object: Pod,
}
#[derive(Deserialize)]
struct Pod {
    metadata: Metadata,
    spec: Spec,
}
#[derive(Deserialize)]
struct Metadata {
    name: String,
}
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Spec {
    node_name: Option<String>,
}

/// Until `count` pods have a node.
async fn follow(mut events: reqwest::Response, count: usize, bound: UnboundedSender<String>) -> Result<()> {
    let (mut rest, mut seen) = (Vec::new(), HashSet::new());
    while seen.len() < count {
        let Ok(Some(chunk)) = events.chunk().await else {
            bail!("{} pods of {count} were bound", seen.len())
        };
        rest.extend_from_slice(&chunk);
        let Some(end) = rest.iter().rposition(|byte| *byte == b'\n') else { continue };
        for event in serde_json::Deserializer::from_slice(&rest[..end]).into_iter::<Event>() {
            let Pod { metadata, spec } = event.context("the watch sent an object that is not a pod")?.object;
            if spec.node_name.is_some() && seen.insert(metadata.name.clone()) {
                bound.unbounded_send(metadata.name)?;
            }
        }
        rest.drain(..=end);
    }
    Ok(())
}

async fn acknowledge(api: &ApiClient, name: String) -> Result<()> {
    let request = api.request(Method::PATCH, &format!("{PODS}/{name}/status"));
    let request = request.header("content-type", "application/merge-patch+json");
    let answer = request.body(r#"{"status":{"phase":"Running"}}"#).send().await?;
    // It may have been preempted since.
    ensure!(answer.status().is_success() || answer.status() == 404, "{name}: {}", answer.status());
    answer.bytes().await?;
    Ok(())
}

/// Until the taint that every new node gets is gone from all.
async fn add_nodes(api: &ApiClient, count: usize) -> Result<()> {
    create_all(api, NODES, (0..count).map(|number| node(&format!("n{number}"), number % 3, "110"))).await?;
    let started = Instant::now();
    while api
        .request(Method::GET, NODES)
        .send()
        .await?
        .error_for_status()?
        .text()
        .await?
        .contains("NoSchedule")
    {
        ensure!(started.elapsed() < PATIENCE, "nodes are still tainted");
        tokio::time::sleep(Duration::from_millis(250)).await;
    }
    Ok(())
}

fn node(name: &str, zone: usize, pods: &str) -> Value {
    let amounts = json!({"cpu": "4", "memory": "32Gi", "pods": pods});
    let labels = json!({"kubernetes.io/hostname": name, "topology.kubernetes.io/zone": format!("z{zone}")});
    json!({"metadata": {"name": name, "labels": labels},
        "status": {"capacity": amounts, "allocatable": amounts, "conditions": [{"type": "Ready", "status": "True"}]}})
}

fn pod(name: &str, cpu: &str, mut spec: Value) -> Value {
    spec["automountServiceAccountToken"] = json!(false);
    spec["terminationGracePeriodSeconds"] = json!(0);
    spec["containers"] =
        json!([{"name": "c", "image": "web", "resources": {"requests": {"cpu": cpu, "memory": "100Mi"}}}]);
    json!({"metadata": {"name": name}, "spec": spec})
}

async fn create_all(api: &ApiClient, path: &str, bodies: impl Iterator<Item = Value>) -> Result<()> {
    stream::iter(bodies)
        .map(|body| async move { api.create(path, &body).await })
        .buffer_unordered(IN_FLIGHT)
        .try_for_each(|_| std::future::ready(Ok(())))
        .await
}
