//! Injects faults into real cells: the cluster at fault is quarantined the first time, and its neighbors lose no
//! write. The tests need a debug build, because only that has the fault injection.
//!
//! They print the measured times. Set `ROADSTEAD_EXACT_LIMITS` on an idle machine to check the exact limits.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use base_ids::Slug;
use base_poll::Wait;
use client_rest::ManagerClient;
use dev_testkit::{ApiClient, FleetOptions, Kubeconfig, Scenarios, TestFleet, check_time, has_exact_limits};
use fleet_model::{Cluster, ClusterState, CreateCluster, Isolation, QuarantineCause, UpdateCluster};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use reqwest::Method;
use serde_json::{Value, json};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";
/// The name of the header and of the ConfigMap that cause a fault.
const INJECT_FAULT: &str = "roadstead-inject-fault";

/// The default of release builds.
const STALL_TIMEOUT: Duration = Duration::from_secs(5);
const MAX_DETECTION_TIME: Duration = Duration::from_secs(10);
const MAX_OUTAGE: Duration = Duration::from_secs(5);
const MAX_REPLICATED_OUTAGE: Duration = Duration::from_secs(3);

/// It only ends a test that hangs.
const WAIT_TIMEOUT: Duration = Duration::from_secs(120);
const WAIT: Wait = Wait::up_to(WAIT_TIMEOUT).every_ms(100);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; run `cargo xtask test --system`"]
async fn every_kind_of_fault_is_quarantined_the_first_time() -> Result<()> {
    let fleet = start_fleet(1)?;
    let outcome = async {
        let neighbor = Tenant::create(&fleet, "neighbor", "web", 1).await?;
        let scenarios = Scenarios::from_env();
        let mut restarts = 0;
        for (fault, cause) in [
            ("abort", QuarantineCause::Crash),
            ("overflow", QuarantineCause::Crash),
            ("spin", QuarantineCause::Stall),
            ("allocate", QuarantineCause::OutOfMemory),
        ] {
            scenarios
                .run_async(fault, fault_is_quarantined(&fleet, &neighbor, fault, cause, &mut restarts))
                .await;
        }
        scenarios.finish()
    };
    with_logs(&fleet, outcome.await)
}

/// `restarts` counts the restarts of the cell that the test has caused.
async fn fault_is_quarantined(
    fleet: &TestFleet,
    neighbor: &Tenant,
    fault: &'static str,
    cause: QuarantineCause,
    restarts: &mut usize,
) -> Result<()> {
    let tenant = Tenant::create(fleet, fault, "web", 1).await?;
    let probe = Probe::start(neighbor, fault).await?;
    let config = fleet.cell_files(1).config_path().display().to_string();
    let cell = *fleet.children(&config)?.first().context("the cell is not running")?;

    *restarts += 1;
    let sent_at = Instant::now();
    let (response, cpu_time) = with_max_cpu_time(cell, inject(&tenant.api, fault)).await;
    ensure!(response.is_err(), "the cell survived: {response:?}");
    if cause == QuarantineCause::Stall && !has_exact_limits() {
        // A stall is measured in CPU time, so on a busy machine the elapsed time has no bound.
        ensure!(cpu_time <= MAX_DETECTION_TIME, "detection took {cpu_time:?} of CPU time");
    } else {
        check_time(&format!("{fault}: detection"), sent_at.elapsed(), MAX_DETECTION_TIME)?;
    }

    let quarantine = tenant.wait_for(Isolation::Dedicated).await?.quarantine.context("no quarantine")?;
    ensure!(quarantine.cause == cause && quarantine.activity.contains(fault), "{quarantine:?}");
    check_time(&format!("{fault}: outage"), probe.finish().await?, MAX_OUTAGE)?;

    fleet.roadstead(&["fleet", "cluster", "release", "web", "--org", fault])?;
    ensure!(tenant.wait_for(Isolation::Shared).await?.quarantine.is_none());
    ensure!(count_restarts(fleet, 1)? == *restarts, "the cell did not restart exactly once");
    ensure!(neighbor.cluster().await?.quarantine.is_none());
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the binaries and kubectl; run `cargo xtask test`"]
async fn stored_fault_does_not_loop_and_a_second_fault_isolates_the_organization() -> Result<()> {
    let fleet = start_fleet(1)?;
    let outcome = async {
        let first = Tenant::create(&fleet, "acme", "first", 1).await?;
        let second = Tenant::create(&fleet, "acme", "second", 1).await?;
        let innocent = Tenant::create(&fleet, "acme", "innocent", 1).await?;

        // The cell may end before it responds.
        let _ = first.api.create(CONFIG_MAPS, &config_map(INJECT_FAULT, "abort")).await;
        first.wait_for(Isolation::Dedicated).await?;
        // The dedicated cell keeps crashing, but serves the API in between.
        WAIT.until_ok("the tenant deletes the ConfigMap", async || {
            let (code, body) =
                first.api.call(Method::DELETE, &format!("{CONFIG_MAPS}/{INJECT_FAULT}"), None).await?;
            ensure!(matches!(code, 200 | 404), "{code} {body}");
            Ok(())
        })
        .await?;
        ensure!(count_restarts(&fleet, 1)? == 1, "the shared cell did not restart exactly once");
        ensure!(innocent.cluster().await?.quarantine.is_none());

        second.wait_for(Isolation::Shared).await?;
        ensure!(inject(&second.api, "abort").await.is_err());
        second.wait_for(Isolation::Dedicated).await?;
        let cause = innocent.wait_for(Isolation::Dedicated).await?.quarantine.map(|found| found.cause);
        ensure!(cause == Some(QuarantineCause::Organization), "{cause:?}");
        let request = CreateCluster::named("another".parse()?);
        let refusal =
            first.manager.create_cluster(&first.org, &request).await.err().context("not refused")?;
        ensure!(refusal.to_string().contains("quarantine"), "{refusal}");
        Ok(())
    };
    with_logs(&fleet, outcome.await)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the binaries and kubectl; run `cargo xtask test`"]
async fn retry_on_other_replicas_takes_down_only_one_cell() -> Result<()> {
    let fleet = start_fleet(3)?;
    let outcome = async {
        let neighbor = Tenant::create(&fleet, "neighbor", "web", 3).await?;
        let tenant = Tenant::create(&fleet, "acme", "web", 3).await?;
        let mut replicas = Vec::new();
        for cell in 1..=3 {
            let address = fleet.cell_files(cell).address("api")?;
            let api = ApiClient::new(&Kubeconfig { address, ..tenant.kubeconfig.clone() })?;
            WAIT.until_ok("the replica serves", async || api.get(CONFIG_MAPS).await).await?;
            replicas.push(api);
        }
        let probe = Probe::start(&neighbor, "probe").await?;
        ensure!(inject(&replicas[0], "abort").await.is_err());
        for replica in &replicas[1..] {
            let (code, body) = inject(replica, "abort").await.context("the retry took down another cell")?;
            ensure!(code == 503 && body.contains("quarantined"), "{code} {body}");
        }
        tenant.wait_for(Isolation::Dedicated).await?;
        check_time("outage with three replicas", probe.finish().await?, MAX_REPLICATED_OUTAGE)?;
        let restarts = [count_restarts(&fleet, 1)?, count_restarts(&fleet, 2)?, count_restarts(&fleet, 3)?];
        ensure!(restarts == [1, 0, 0], "{restarts:?}");
        Ok(())
    };
    with_logs(&fleet, outcome.await)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the binaries and kubectl; run `cargo xtask test`"]
async fn signals_quarantine_no_cluster_and_isolation_changes_while_serving() -> Result<()> {
    let fleet = start_fleet(1)?;
    let outcome = async {
        let tenant = Tenant::create(&fleet, "acme", "web", 1).await?;
        let probe = Probe::start(&tenant, "signals").await?;
        let config = fleet.cell_files(1).config_path().display().to_string();
        let cell = Pid::from_raw(*fleet.children(&config)?.first().context("the cell is not running")?);
        kill(cell, Signal::SIGSTOP)?;
        tokio::time::sleep(STALL_TIMEOUT + Duration::from_secs(1)).await;
        kill(cell, Signal::SIGCONT)?;
        tenant.wait_for(Isolation::Shared).await?;
        ensure!(count_restarts(&fleet, 1)? == 0, "the pause counted as a stall");
        kill(cell, Signal::SIGKILL)?;
        probe.finish().await?;
        ensure!(tenant.wait_for(Isolation::Shared).await?.quarantine.is_none());

        for isolation in [Isolation::Dedicated, Isolation::Shared] {
            let probe = Probe::start(&tenant, isolation.as_str()).await?;
            let change = UpdateCluster { isolation: Some(isolation), ..UpdateCluster::default() };
            tenant.manager.update_cluster(&tenant.org, &tenant.name, &change).await?;
            ensure!(tenant.wait_for(isolation).await?.quarantine.is_none());
            WAIT.until_ok("the cluster has the budget of --cluster-memory", async || {
                let usage = tenant.manager.cluster_usage(&tenant.org, &tenant.name).await?;
                ensure!(usage.memory.budget_bytes == Some(256 << 20), "{usage:?}");
                Ok(())
            })
            .await?;
            let label = format!("pause during the change to {}", isolation.as_str());
            check_time(&label, probe.finish().await?, MAX_REPLICATED_OUTAGE)?;
        }
        Ok(())
    };
    with_logs(&fleet, outcome.await)
}

fn start_fleet(cells: u8) -> Result<TestFleet> {
    let stall_timeout = format!("{}s", STALL_TIMEOUT.as_secs());
    let args = ["--stall-timeout", &stall_timeout, "--cluster-memory", "256Mi", "--max-dedicated-cells", "4"];
    TestFleet::start(FleetOptions {
        cells,
        demo: false,
        extra_args: args.map(str::to_owned).to_vec(),
        env: vec![("ROADSTEAD_FAULT_INJECTION", "1".to_owned())],
        ..FleetOptions::default()
    })
}

fn with_logs(fleet: &TestFleet, outcome: Result<()>) -> Result<()> {
    outcome.with_context(|| fleet.logs())
}

fn count_restarts(fleet: &TestFleet, cell: u8) -> Result<usize> {
    let log = std::fs::read_to_string(fleet.data().join(format!("logs/cell-{cell}.log")))?;
    log.matches("starting the cell").count().checked_sub(1).context("the log shows no start")
}

/// Returns the CPU time that each thread of a process has used.
fn thread_cpu_times(pid: i32) -> BTreeMap<PathBuf, Duration> {
    let threads = std::fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    let with_cpu_time = |thread: std::fs::DirEntry| {
        let statistics = std::fs::read_to_string(thread.path().join("schedstat")).ok()?;
        Some((thread.path(), Duration::from_nanos(statistics.split(' ').next()?.parse().ok()?)))
    };
    threads.filter_map(with_cpu_time).collect()
}

/// Runs `work`, and also returns the most CPU time that one thread of a process has used meanwhile.
async fn with_max_cpu_time<T>(pid: i32, work: impl Future<Output = T>) -> (T, Duration) {
    let before = thread_cpu_times(pid);
    let mut max = Duration::ZERO;
    let mut work = Box::pin(work);
    loop {
        if let Ok(output) = tokio::time::timeout(Duration::from_millis(100), &mut work).await {
            return (output, max);
        }
        for (thread, total) in thread_cpu_times(pid) {
            max = max.max(total.saturating_sub(before.get(&thread).copied().unwrap_or_default()));
        }
    }
}

/// Sends a request that causes `fault`, and returns the response's status and body.
async fn inject(api: &ApiClient, fault: &str) -> Result<(u16, String)> {
    let request = api.request(Method::GET, "/api").header(INJECT_FAULT, fault);
    let response = request.timeout(WAIT_TIMEOUT).send().await?;
    Ok((response.status().as_u16(), response.text().await?))
}

fn config_map(name: &str, fault: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "data": {"fault": fault}})
}

/// A cluster that holds the ConfigMap `data`.
struct Tenant {
    manager: ManagerClient,
    org: Slug,
    name: Slug,
    kubeconfig: Kubeconfig,
    api: ApiClient,
}

impl Tenant {
    async fn create(fleet: &TestFleet, org: &str, name: &str, replicas: u8) -> Result<Tenant> {
        let (manager, org, name): (_, Slug, Slug) = (fleet.client()?, org.parse()?, name.parse()?);
        if manager.organization(&org).await.is_err() {
            manager.create_organization(&org).await?;
        }
        let request = CreateCluster { replicas: Some(replicas), ..CreateCluster::named(name.clone()) };
        manager.create_cluster(&org, &request).await?;
        WAIT.until_ok("the cluster is ready", async || {
            ensure!(manager.cluster(&org, &name).await?.state == ClusterState::Ready);
            Ok(())
        })
        .await?;
        let kubeconfig = Kubeconfig::parse(&manager.kubeconfig(&org, &name).await?.kubeconfig)?;
        let api = ApiClient::new(&kubeconfig)?;
        api.create(CONFIG_MAPS, &config_map("data", "")).await?;
        Ok(Tenant { manager, org, name, kubeconfig, api })
    }

    async fn cluster(&self) -> Result<Cluster> {
        Ok(self.manager.cluster(&self.org, &self.name).await?)
    }

    /// Waits until the cluster is served with its data, and only by cells of this kind.
    async fn wait_for(&self, isolation: Isolation) -> Result<Cluster> {
        WAIT.until_ok(&format!("{}/{} is {}", self.org, self.name, isolation.as_str()), async || {
            let cluster = self.cluster().await?;
            let cells = self.manager.cells().await?;
            let mut own_cells = cells.iter().filter(|cell| cluster.cells.contains(&cell.id));
            let has_moved = own_cells.all(|cell| cell.dedicated == isolation.is_dedicated());
            ensure!(has_moved && cluster.effective_isolation == isolation, "{cluster:?}");
            self.api.get(&format!("{CONFIG_MAPS}/data")).await?;
            Ok(cluster)
        })
        .await
    }
}

/// Writes to a cluster continuously.
struct Probe {
    api: ApiClient,
    stop: oneshot::Sender<()>,
    /// Returns the acknowledged names, and the longest time between two of them.
    task: JoinHandle<(Vec<String>, Duration)>,
}

impl Probe {
    async fn start(tenant: &Tenant, prefix: &str) -> Result<Probe> {
        WAIT.until_ok("the probe's cluster serves", async || tenant.api.get(CONFIG_MAPS).await).await?;
        let (api, prefix, (stop, mut stopped)) = (tenant.api.clone(), prefix.to_owned(), oneshot::channel());
        let task = tokio::spawn(async move {
            let mut acknowledged = Vec::new();
            let mut longest = Duration::ZERO;
            let mut last = Instant::now();
            for number in 0_u64.. {
                // The last write starts after the signal, so an outage cannot be cut short.
                let is_last = stopped.try_recv() != Err(oneshot::error::TryRecvError::Empty);
                let name = format!("{prefix}-{number}");
                if api.create(CONFIG_MAPS, &config_map(&name, "")).await.is_ok() {
                    longest = longest.max(last.elapsed());
                    last = Instant::now();
                    acknowledged.push(name);
                    if is_last {
                        break;
                    }
                }
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
            (acknowledged, longest)
        });
        Ok(Probe { api: tenant.api.clone(), stop, task })
    }

    /// Checks that every acknowledged write is stored, and returns the longest time without one.
    async fn finish(self) -> Result<Duration> {
        let Probe { api, stop, task } = self;
        drop(stop);
        let (acknowledged, longest) =
            tokio::time::timeout(WAIT_TIMEOUT, task).await.context("not served")??;
        let list = WAIT.until_ok("the probe's cluster serves", async || api.get(CONFIG_MAPS).await).await?;
        let items = list["items"].as_array().context("no items")?;
        let stored: BTreeSet<&str> =
            items.iter().filter_map(|item| item["metadata"]["name"].as_str()).collect();
        let lost: Vec<_> = acknowledged.iter().filter(|name| !stored.contains(name.as_str())).collect();
        ensure!(lost.is_empty(), "acknowledged and lost: {lost:?}");
        Ok(longest)
    }
}
