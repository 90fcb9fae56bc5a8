//! The cluster of the maintenance test: its fleet, its pools and the ways to observe them.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use base_poll::Wait;
use client_rest::ManagerClient;
use dev_testkit::{ApiClient, FleetOptions, TestFleet, command_line_of, is_root};
use fleet_model::{MachineState, NodePool, NodePoolRef, NodePoolState};
use serde_json::Value;
use tokio::runtime::Runtime;

use super::plan::MIN_WORKERS;

/// Timeout for each step. The slowest one replaces four machines, one after the other.
const TIMEOUT: Duration = Duration::from_secs(400);

pub(super) const PODS: &str = "/api/v1/namespaces/default/pods";

/// The cluster `shop`, with the pool `workers` for the application and the autoscaled pool `burst`.
pub(super) struct TestCluster {
    pub(super) fleet: TestFleet,
    /// The port of the host from which machines may download agent releases.
    pub(super) release_port: u16,
    manager: ManagerClient,
    api: ApiClient,
    runtime: Runtime,
}

impl TestCluster {
    pub(super) fn start(release_port: u16) -> Result<TestCluster> {
        ensure!(is_root(), "this test creates network namespaces and starts containers: run it as root");
        let options = format!("--local-machines-for demo --local-machines-host-port {release_port}");
        let extra_args = options.split(' ').map(str::to_owned).collect();
        let fleet = TestFleet::start(FleetOptions { demo: false, extra_args, ..FleetOptions::default() })?;
        prioritize_control_plane(&fleet)?;

        // The demo cluster would have the latest version. Its organization is the default of all commands.
        fleet.roadstead(&["fleet", "org", "create", "demo"])?;
        fleet.roadstead(&["cluster", "create", "shop", "--kubernetes-version", "1.35"])?;

        let cluster = TestCluster {
            release_port,
            manager: fleet.client()?,
            api: fetch_kubeconfig(&fleet)?,
            runtime: tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?,
            fleet,
        };
        std::fs::create_dir(cluster.shared_dir())?;
        Ok(cluster)
    }

    pub(super) fn create_pools(&self) -> Result<()> {
        // A volume cannot leave its zone.
        self.nodepool(&format!("create workers --machine-type small --zone local-1 --size {MIN_WORKERS}"))?;
        self.nodepool("create burst --machine-type small --max 5 --taint burst:NoSchedule").map(drop)
    }

    /// Replaces the test's own credentials, which end with a rotation of the CA.
    pub(super) fn renew_credentials(&mut self) -> Result<()> {
        self.api = fetch_kubeconfig(&self.fleet)?;
        Ok(())
    }

    /// Returns the directory that the pods mount. It also keeps the logs of deleted machines.
    pub(super) fn shared_dir(&self) -> PathBuf {
        self.fleet.data().join("maintenance")
    }

    /// Returns the directory in which the provider has a directory for each machine, named by its ID.
    pub(super) fn machines_dir(&self) -> PathBuf {
        self.fleet.data().join("cloud-local/machines")
    }

    pub(super) fn roadstead(&self, line: &str) -> Result<String> {
        self.fleet.cli(line).with_context(|| format!("`roadstead {line}`"))
    }

    pub(super) fn nodepool(&self, line: &str) -> Result<String> {
        self.roadstead(&format!("nodepool {line} --cluster shop"))
    }

    pub(super) fn pool(&self, name: &str) -> Result<NodePool> {
        let organization = "demo".parse()?;
        let cluster: base_ids::Slug = "shop".parse()?;
        let pool: NodePoolRef = name.parse().map_err(anyhow::Error::msg)?;
        Ok(self.runtime.block_on(self.manager.node_pool(&organization, &cluster, pool))?)
    }

    pub(super) fn get(&self, path: &str) -> Result<Value> {
        self.runtime.block_on(self.api.get(path))
    }

    pub(super) fn list(&self, path: &str) -> Result<Vec<Value>> {
        Ok(serde_json::from_value(self.get(path)?["items"].take())?)
    }

    pub(super) fn log_of(&self, pod: &str) -> Result<String> {
        let request = self.api.request(reqwest::Method::GET, &format!("{PODS}/{pod}/log"));
        self.runtime.block_on(async { Ok(request.send().await?.error_for_status()?.text().await?) })
    }

    /// Repeats `attempt` until it succeeds. After the timeout, returns its last error.
    pub(super) fn eventually<T>(&self, mut attempt: impl FnMut() -> Result<T>) -> Result<T> {
        Wait::up_to(TIMEOUT).every_ms(250).blocking_until_ok("the check passes", || {
            self.keep_machine_logs();
            attempt()
        })
    }

    /// Links the machines' logs into the shared directory, because the provider deletes them with their machine.
    fn keep_machine_logs(&self) {
        for id in file_names(&self.machines_dir()) {
            for log in ["node.log", "node/dataplane.log"] {
                let link = self.shared_dir().join(format!("{id}-{}", log.replace('/', "-")));
                // It fails if the log does not exist yet, or has been linked.
                let _ = std::fs::hard_link(self.machines_dir().join(&id).join(log), link);
            }
        }
    }

    /// Checks that the pools have these sizes and are idle, and that no other machine is left anywhere.
    pub(super) fn check_machines(&self, workers: u32, burst: u32) -> Result<()> {
        let mut machines = Vec::new();
        for (name, size) in [("workers", workers), ("burst", burst)] {
            let pool = self.pool(name)?;
            let is_idle = pool.state == NodePoolState::Ready
                && pool.operation.is_none()
                && pool
                    .machines
                    .iter()
                    .all(|machine| machine.state == MachineState::Joined && !machine.outdated);
            ensure!(
                is_idle && pool.machines.len() == size as usize,
                "{name} has not settled at {size}: {pool:#?}"
            );
            machines.extend(pool.machines);
        }

        let nodes = self.list("/api/v1/nodes")?;
        let actual: BTreeSet<String> = nodes.iter().map(name_of).collect();
        let expected: BTreeSet<String> = machines.iter().map(|machine| machine.name.clone()).collect();
        ensure!(actual == expected, "the Nodes are {actual:?}, but the machines are {expected:?}");
        for node in &nodes {
            let mut taints = node["spec"]["taints"].as_array().into_iter().flatten();
            let is_tainted = taints.any(|taint| taint["key"] != "burst");
            ensure!(is_ready(node) && !is_tainted, "{} is not in service: {}", name_of(node), node["spec"]);
        }

        self.check_provider(&machines.into_iter().map(|machine| machine.id).collect())
    }

    /// Checks that the host has the files of exactly the machines `ids`, and no process of another one.
    pub(super) fn check_provider(&self, ids: &BTreeSet<String>) -> Result<()> {
        let directories = file_names(&self.machines_dir());
        ensure!(directories == *ids, "the provider has the machines {directories:?} instead of {ids:?}");

        let prefix = format!("{}/", self.machines_dir().display());
        for pid in file_names(Path::new("/proc")).iter().filter_map(|name| name.parse().ok()) {
            let command = command_line_of(pid).join(" ");
            let id = command.split_once(&prefix).and_then(|(_, path)| path.split('/').next());
            ensure!(
                id.is_none_or(|id| ids.contains(id)),
                "a deleted machine has left process {pid}: {command}"
            );
        }
        Ok(())
    }
}

/// Raises the priority of the cell and the gateway, which in production do not share their cores with nodes. On a busy
/// host, the controllers would otherwise need longer than the `preStop` sleep to remove an endpoint.
fn prioritize_control_plane(fleet: &TestFleet) -> Result<()> {
    for pid in [fleet.children("cell")?, fleet.children("gateway")?].concat() {
        // Each thread has its own priority. The exit status is ignored, because a thread may have ended.
        let threads = file_names(Path::new(&format!("/proc/{pid}/task")));
        Command::new("renice")
            .args(["-n", "-15", "-p"])
            .args(threads)
            .output()
            .context("failed to run renice")?;
    }
    Ok(())
}

/// Writes a new kubeconfig where [`TestFleet::kubectl`] expects it, and returns a client for it.
fn fetch_kubeconfig(fleet: &TestFleet) -> Result<ApiClient> {
    std::fs::write(
        fleet.demo_kubeconfig(),
        fleet.roadstead(&["cluster", "kubeconfig", "shop", "--certificate"])?,
    )?;
    ApiClient::new(&fleet.kubeconfig()?)
}

pub(super) fn file_names(dir: &Path) -> BTreeSet<String> {
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    entries.map(|entry| entry.file_name().to_string_lossy().into_owned()).collect()
}

pub(super) fn name_of(object: &Value) -> String {
    object["metadata"]["name"].as_str().unwrap_or_default().to_owned()
}

/// Returns true if a node or a pod is Ready and is not being deleted.
pub(super) fn is_ready(object: &Value) -> bool {
    let mut conditions = object["status"]["conditions"].as_array().into_iter().flatten();
    object["metadata"]["deletionTimestamp"].is_null()
        && conditions.any(|condition| condition["type"] == "Ready" && condition["status"] == "True")
}
