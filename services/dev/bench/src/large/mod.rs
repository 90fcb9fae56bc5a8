//! Measures one very large cluster, by default at upstream's documented limit of 5,000 nodes and 150,000 pods.
//!
//! Simulated nodes join (`node`), and Deployments fill the cluster through its controllers and its scheduler. Then
//! upstream's SLOs are measured under a steady load, and finally the cell is killed. A small cluster in the same cell
//! gets requests all the time.
//!
//! Not here: the watches of Services, EndpointSlices and other nodes that a node's network components add.

mod calls;
mod node;
mod objects;

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use base_ids::Slug;
use dev_testkit::{ApiClient, FleetOptions, Kubeconfig, TestFleet};
use fleet_model::CreateCluster;
use fleet_model::store::UpdateStorage;
use futures::stream::{self, StreamExt, TryStreamExt};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use reqwest::Method;
use serde_json::{Value, json};
use tokio::task::JoinSet;
use tokio::time::sleep;
use tokio_util::sync::{CancellationToken, DropGuard};

use self::calls::{CallLog, ClusterClient};
use self::node::{NodeCounters, SimulatedNode};
use crate::client_path::cell_addresses;
use crate::load::IN_FLIGHT;
use crate::table::ResultRow;
use crate::{at_least_one, cell};

/// The sizes of upstream's load test: its medium Deployments, and its limit for one namespace.
const PODS_PER_DEPLOYMENT: usize = 30;
const DEPLOYMENTS_PER_NAMESPACE: usize = 100;
const DEPLOYMENTS_PER_SERVICE: usize = 4;
/// Maximum pods that are requested and not yet running while the cluster fills. This keeps the server busy.
const MAX_STARTING_PODS: usize = 600;
/// Under the steady load, a Deployment of this size is created and another is deleted twice a second.
const CHURN_PODS: usize = 5;
const CHURN_INTERVAL: Duration = Duration::from_millis(500);
const LIST_INTERVAL: Duration = Duration::from_secs(10);
const NODE_LISTS: u32 = 200;
const NEIGHBOR_INTERVAL: Duration = Duration::from_millis(20);
/// The budget is generous, so that a high use of memory shows as a figure and not as refused writes.
const MEMORY_BUDGET_MIB: u32 = 4096;
const STORAGE_QUOTA_BYTES: u32 = 1 << 30;
/// Time limit for each wait for the cluster.
const TIMEOUT: Duration = Duration::from_secs(180);
const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";

#[derive(Debug, clap::Args)]
pub struct LargeClusterBench {
    /// Number of simulated nodes in the large cluster
    #[arg(long, default_value_t = 5_000, value_parser = at_least_one)]
    large_nodes: usize,
    /// Number of pods in the large cluster. It is rounded up to a multiple of 120
    #[arg(long, default_value_t = 150_000, value_parser = at_least_one)]
    large_pods: usize,
    /// Seconds of steady load on the large cluster
    #[arg(long, default_value_t = 20, value_parser = at_least_one)]
    large_seconds: usize,
}

/// A running benchmark.
struct LargeCluster<'a> {
    fleet: &'a TestFleet,
    admin: ClusterClient,
    counters: Arc<NodeCounters>,
    neighbor: CallLog,
    rows: Vec<ResultRow>,
}

impl LargeClusterBench {
    pub async fn run(&self, binary: &Path) -> Result<Vec<ResultRow>> {
        let max_files = dev_testkit::usage::raise_file_limit()?;
        let mut fleet =
            TestFleet::start_binary(binary, FleetOptions { demo: false, ..FleetOptions::default() })?;
        // A gateway has one connection for two files, and gives a cluster an eighth of its free connections.
        let fits_gateway = max_files / 20 > self.large_nodes as u64;
        if !fits_gateway {
            // A cluster may hold half of the cell's connections, and a direct one needs only one file.
            fleet.stop()?;
            fleet.cell_files(1).set_max_connections(3 * self.large_nodes.max(1000))?;
            fleet.restart()?;
        }
        let neighbor_api = crate::server::create_cluster(&fleet, "neighbor").await?;
        let (manager, name): (_, Slug) = (fleet.client()?, "large".parse()?);
        manager.create_organization(&name).await?;
        let mut request = CreateCluster::named(name.clone());
        request.spec.pod_cidr = "10.128.0.0/9".to_owned();
        manager.create_cluster(&name, &request).await?;
        let quota = UpdateStorage {
            quota_bytes: Some(STORAGE_QUOTA_BYTES),
            quota_keys: None,
            quota_memory_mib: Some(MEMORY_BUDGET_MIB),
        };
        manager.update_store(&name, &name, &quota).await?;
        let config = Kubeconfig::parse(&manager.kubeconfig(&name, &name).await?.kubeconfig)?;

        let counters = Arc::<NodeCounters>::default();
        let admin = ClusterClient::new(&config, config.address, counters.writes.clone())?;
        let (neighbor, _stop_neighbor) = start_neighbor(neighbor_api)?;
        let mut cluster = LargeCluster { fleet: &fleet, admin, counters, neighbor, rows: Vec::new() };
        sleep(Duration::from_secs(2)).await;
        cluster.report("p99 of a small cluster that is alone in its cell", cluster.neighbor.take().summary());

        let (address, route) = match fits_gateway {
            true => (config.address, "through the gateway"),
            false => {
                (cell_addresses(&fleet, &config).await?[0], "directly, because of the limit on open files")
            }
        };
        let mut nodes = JoinSet::new();
        let started = Instant::now();
        let mut joins = stream::iter(0..self.large_nodes)
            .map(|number| {
                SimulatedNode::join(number, &cluster.admin, (&config, address), cluster.counters.clone())
            })
            .buffer_unordered(IN_FLIGHT);
        while let Some(node) = joins.next().await {
            nodes.spawn(node.context("failed to join a node")?.run());
        }
        drop(joins);
        cluster.report(format!("{} nodes join {route}", self.large_nodes), seconds(started.elapsed()));
        cluster.report_memory("the cell's memory with these nodes")?;

        let pods = cluster.fill(self.large_pods).await.context("failed to fill the cluster")?;
        cluster.steady_load(Duration::from_secs(self.large_seconds as u64), pods).await?;
        cluster.list_pods_by_node(self.large_nodes).await?;
        let stored = manager.store(&name, &name).await?;
        cluster.report("stored objects", mebibytes(stored.bytes.used));
        cluster.restart(self.large_nodes).await.context("failed to recover from a restart")?;
        Ok(cluster.rows)
    }
}

impl LargeCluster<'_> {
    /// Adds a row. It is also printed at once, because a later step may fail after minutes.
    fn report(&mut self, label: impl Into<String>, value: String) {
        let row = ResultRow::new(label, value);
        eprintln!("{}: {}", row.label, row.value);
        self.rows.push(row);
    }

    fn report_memory(&mut self, label: &str) -> Result<()> {
        let current = cell::resident_bytes(self.fleet)?;
        let peak = cell::peak_bytes(self.fleet)?;
        self.report(label, format!("{}, peak {}", mebibytes(current), mebibytes(peak)));
        Ok(())
    }

    /// Reports the calls since the previous report.
    fn report_calls(&mut self, phase: &str) {
        let writes = self.counters.writes.take();
        let neighbor = self.neighbor.take();
        for failure in writes.last_failure.iter().chain(&neighbor.last_failure) {
            eprintln!("last failed call: {failure}");
        }
        self.report(format!("p99 of mutating calls {phase}"), writes.summary());
        self.report(format!("p99 of the small neighbor {phase}"), neighbor.summary());
    }

    fn started_pods(&self) -> usize {
        self.counters.started_pods.load(Relaxed)
    }

    async fn wait_until(&self, what: &str, condition: impl Fn() -> bool) -> Result<()> {
        let started = Instant::now();
        while !condition() {
            if started.elapsed() > TIMEOUT {
                let failure = self.counters.writes.take().last_failure.unwrap_or_default();
                bail!("gave up waiting until {what}; last failed call: {failure}\n{}", self.fleet.logs());
            }
            sleep(Duration::from_millis(5)).await;
        }
        Ok(())
    }

    /// Creates Deployments until at least `pods` pods run, and returns their number. Each quarter is reported on its
    /// own, which shows whether a pod costs more in a larger cluster.
    async fn fill(&mut self, pods: usize) -> Result<usize> {
        let per_quarter = pods.div_ceil(4 * PODS_PER_DEPLOYMENT);
        for quarter in 0..4 {
            if quarter == 2 {
                self.delete_events(2 * per_quarter).await?;
            }
            let started = Instant::now();
            let ticks = cell::cpu_ticks(self.fleet)?;
            for number in quarter * per_quarter..(quarter + 1) * per_quarter {
                let requested = number * PODS_PER_DEPLOYMENT;
                self.wait_until("pods start", || self.started_pods() + MAX_STARTING_PODS > requested).await?;
                self.deploy(number).await?;
            }
            let count = per_quarter * PODS_PER_DEPLOYMENT;
            let total = (quarter + 1) * count;
            self.wait_until("all pods run", || self.started_pods() >= total).await?;
            let rate = count as f64 / started.elapsed().as_secs_f64();
            let micros = (cell::cpu_ticks(self.fleet)? - ticks) * 10_000 / count as u64;
            let label = format!("pods created, scheduled and running, up to {total}");
            self.report(label, format!("{rate:.0}/s, {micros} µs of CPU each"));
        }
        self.report_calls("while the cluster fills at full speed");
        Ok(self.started_pods())
    }

    /// Deletes the Events in the namespaces of the first `deployments`, as if they had expired. The fill takes minutes
    /// and Events are kept for an hour, so those of 150,000 pods would otherwise exceed the largest storage quota.
    async fn delete_events(&self, deployments: usize) -> Result<()> {
        for number in 0..deployments.div_ceil(DEPLOYMENTS_PER_NAMESPACE) {
            let path = format!("/api/v1/namespaces/load-{number}/events");
            let list: Value = serde_json::from_slice(&self.admin.get(&path).await?)?;
            let names = list["items"].as_array().into_iter().flatten();
            let paths =
                names.filter_map(|event| Some(format!("{path}/{}", event["metadata"]["name"].as_str()?)));
            let delete = |path: String| async move {
                self.admin.write(Method::DELETE, &path, &json!({})).await.map(drop)
            };
            stream::iter(paths).map(delete).buffer_unordered(IN_FLIGHT).try_collect::<()>().await?;
        }
        Ok(())
    }

    async fn deploy(&self, number: usize) -> Result<()> {
        let namespace = format!("load-{}", number / DEPLOYMENTS_PER_NAMESPACE);
        let name = format!("app-{number}");
        if number.is_multiple_of(DEPLOYMENTS_PER_NAMESPACE) {
            self.admin
                .write(Method::POST, "/api/v1/namespaces", &json!({"metadata": {"name": namespace}}))
                .await?;
        }
        if number.is_multiple_of(DEPLOYMENTS_PER_SERVICE) {
            let path = format!("/api/v1/namespaces/{namespace}/services");
            self.admin.write(Method::POST, &path, &objects::service(&name)).await?;
        }
        let deployment = objects::deployment(&name, number, PODS_PER_DEPLOYMENT);
        self.admin.write(Method::POST, &deployments_path(&namespace), &deployment).await.map(drop)
    }

    async fn steady_load(&mut self, duration: Duration, pods: usize) -> Result<()> {
        let started = Instant::now();
        let ticks = cell::cpu_ticks(self.fleet)?;
        let startups = CallLog::default();
        let lists = CallLog::default();

        let list_repeatedly = async {
            let mut ticker = tokio::time::interval(LIST_INTERVAL);
            for _ in 0..duration.as_secs().div_ceil(LIST_INTERVAL.as_secs()) {
                ticker.tick().await;
                let started = Instant::now();
                lists.record(started, &self.list_pods().await);
            }
        };

        let (churned, ()) = tokio::join!(self.churn(duration, &startups), list_repeatedly);
        churned?;
        let percent = (cell::cpu_ticks(self.fleet)? - ticks) as f64 / started.elapsed().as_secs_f64();

        self.report_calls("under the steady load");
        self.report(format!("p99 of listing all {pods} pods"), lists.take().summary());
        self.report("p99 from a new Deployment to its running pods", startups.take().summary());
        self.report("the cell's CPU under the steady load", format!("{percent:.0} % of a core"));
        self.report(
            "lists of a node's pods before the restart",
            self.counters.pod_lists.load(Relaxed).to_string(),
        );
        self.report_memory("the cell's memory")
    }

    /// Replaces one small Deployment after another, and records how long the pods of each take to start.
    async fn churn(&self, duration: Duration, startups: &CallLog) -> Result<()> {
        let started = Instant::now();
        let mut ticker = tokio::time::interval(CHURN_INTERVAL);
        let mut round = 0;
        while started.elapsed() < duration {
            ticker.tick().await;
            let name = format!("churn-{round}");
            let created = Instant::now();
            self.start_small_deployment(&name).await?;
            startups.record(created, &Ok(()));
            self.admin
                .write(Method::DELETE, &format!("{}/{name}", deployments_path("default")), &json!({}))
                .await?;
            round += 1;
        }
        Ok(())
    }

    async fn start_small_deployment(&self, name: &str) -> Result<()> {
        let expected = self.started_pods() + CHURN_PODS;
        let deployment = objects::deployment(name, 0, CHURN_PODS);
        self.admin.write(Method::POST, &deployments_path("default"), &deployment).await?;
        self.wait_until("the pods of a new Deployment run", || self.started_pods() >= expected).await
    }

    /// Reads all pods in one response, in the format that client-go asks for.
    async fn list_pods(&self) -> Result<()> {
        let mut response = self.admin.open("/api/v1/pods", "application/vnd.kubernetes.protobuf").await?;
        while response.chunk().await?.is_some() {}
        Ok(())
    }

    /// Sends the list with which a kubelet starts, for one node after another.
    async fn list_pods_by_node(&mut self, nodes: usize) -> Result<()> {
        let started = Instant::now();
        for number in 0..NODE_LISTS {
            let node = objects::node_name(number as usize % nodes);
            self.admin.get(&format!("/api/v1/pods?fieldSelector=spec.nodeName%3D{node}")).await?;
        }
        let mean = crate::rows::millis(crate::load::micros(started.elapsed() / NODE_LISTS));
        self.report("mean time to list one node's pods", mean);
        Ok(())
    }

    async fn restart(&mut self, nodes: usize) -> Result<()> {
        let cell = *self.fleet.children("cell")?.first().context("no cell is running")?;
        let killed = Instant::now();
        let opened = self.counters.opened_watches.load(Relaxed);
        kill(Pid::from_raw(cell), Signal::SIGKILL)?;

        let config_map = json!({"metadata": {"generateName": "after-"}});
        while let Err(error) = self.admin.write(Method::POST, CONFIG_MAPS, &config_map).await {
            ensure!(killed.elapsed() < TIMEOUT, error);
            sleep(Duration::from_millis(10)).await;
        }
        self.report("kill -9 of the cell to the first write", seconds(killed.elapsed()));

        let NodeCounters { opened_watches, watching, .. } = &*self.counters;
        let is_recovered =
            || opened_watches.load(Relaxed) >= opened + nodes && watching.load(Relaxed) == nodes;
        self.wait_until("all nodes watch their pods", is_recovered).await?;
        self.report("the same, until all nodes watch their pods", seconds(killed.elapsed()));

        self.start_small_deployment("after-restart").await?;
        self.report("the same, until the pods of a new Deployment run", seconds(killed.elapsed()));

        self.report(
            "lists of a node's pods in the whole run",
            self.counters.pod_lists.load(Relaxed).to_string(),
        );
        self.report_memory("the restarted cell's memory")?;

        let path = "/api/v1/namespaces/default/events?fieldSelector=reason%3DNodeNotReady";
        let events: Value = serde_json::from_slice(&self.admin.get(path).await?)?;
        let count = events["items"].as_array().map_or(0, Vec::len);
        self.report("NodeNotReady Events of the whole run", count.to_string());
        Ok(())
    }
}

/// Sends a write and a read in turns to another cluster until the guard is dropped. It has a thread of its own, so
/// that its requests do not wait behind those of the simulated nodes.
fn start_neighbor(api: ApiClient) -> Result<(CallLog, DropGuard)> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let log = CallLog::default();
    let stop = CancellationToken::new();
    let handles = (log.clone(), stop.clone().drop_guard());
    let requests = async move {
        let mut ticker = tokio::time::interval(NEIGHBOR_INTERVAL);
        for round in 0..u64::MAX {
            let due_at = ticker.tick().await.into_std();
            let api = api.clone();
            let log = log.clone();
            tokio::spawn(async move {
                let result = match round % 2 {
                    0 => api.create(CONFIG_MAPS, &json!({"metadata": {"name": format!("c{round}")}})).await,
                    _ => api.get("/api/v1/namespaces/default").await,
                };
                log.record(due_at, &result);
            });
        }
    };
    std::thread::spawn(move || runtime.block_on(stop.run_until_cancelled(requests)));
    Ok(handles)
}

fn deployments_path(namespace: &str) -> String {
    format!("/apis/apps/v1/namespaces/{namespace}/deployments")
}

fn seconds(duration: Duration) -> String {
    format!("{:.1} s", duration.as_secs_f64())
}

fn mebibytes(bytes: u64) -> String {
    format!("{} MiB", bytes >> 20)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn measures_a_small_cluster() {
        let binary = dev_testkit::binary_under_test().unwrap();
        let bench = LargeClusterBench { large_nodes: 3, large_pods: 120, large_seconds: 1 };
        let rows = bench.run(&binary).await.unwrap();
        assert!(rows.iter().any(|row| row.label == "p99 of listing all 120 pods"));
    }
}
