//! Benchmarks a manager and its gateways in a large fleet.
//!
//! PostgreSQL, the manager and the gateways are real processes. The cells are fakes in this process, which enroll
//! and send heartbeats like real ones. Their clusters are inserted with SQL while the manager is stopped.

mod search;

use std::fmt::Write;
use std::fs::File;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use base_ids::{CellId, ClusterId, OrgId, Slug};
use base_net::tasks::TaskGroup;
use client_rest::ManagerClient;
use dev_fake_cell::{FakeCell, connect_through};
use dev_testkit::{TestPostgres, children_of, command_with_death_signal, free_port, output_of, spawn_child};
use fleet_member::{JoinOptions, MemberReport};
use fleet_model::enrollment::{CreateEnrollmentToken, EnrollmentToken};
use fleet_model::fleet::FleetRole;
use fleet_model::{Cluster, ClusterState, CreateCluster, DEFAULT_VERSION, Page, server_name};
use futures::future::try_join_all;
use futures::stream::{self, StreamExt, TryStreamExt};
use hdrhistogram::Histogram;
use nix::sys::signal::Signal;
use tokio::net::TcpListener;

use crate::at_least_one;
use crate::load::micros;
use crate::rows::millis;
use crate::subject::{cpu_ticks, proc_status_bytes};
use crate::table::ResultRow;

const ZONES: [&str; 3] = ["a", "b", "c"];

/// Time limit for a process to start, or a route to appear. A debug build needs most of it at full size.
const START_TIMEOUT: Duration = Duration::from_secs(180);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Connections that are opened at the same time. It stays below the gateway's listen backlog.
const CONCURRENT_CONNECTS: usize = 32;

#[derive(Debug, clap::Args)]
pub struct FleetBench {
    /// Number of clusters in the simulated fleet, each with three replicas
    #[arg(long, default_value_t = 100_000, value_parser = at_least_one)]
    fleet_clusters: usize,
    /// Number of simulated cells. It is rounded up to a multiple of three zones
    #[arg(long, default_value_t = 300, value_parser = at_least_one)]
    fleet_cells: usize,
    /// Number of gateways in the simulated fleet
    #[arg(long, default_value_t = 2, value_parser = at_least_one)]
    fleet_gateways: usize,
    /// Number of creations and of list pages to time in the simulated fleet
    #[arg(long, default_value_t = 300, value_parser = at_least_one)]
    fleet_samples: usize,
    /// Number of idle connections to hold through one gateway
    #[arg(long, default_value_t = 8_000, value_parser = at_least_one)]
    fleet_connections: usize,
    /// Seconds for which the simulated fleet settles, and then for which its idle CPU is measured
    #[arg(long, default_value_t = 60, value_parser = at_least_one)]
    fleet_idle_seconds: usize,
}

/// A `roadstead` process that is killed on drop.
struct RoleProcess {
    child: Child,
    log: PathBuf,
}

impl RoleProcess {
    fn pid(&self) -> Result<i32> {
        Ok(i32::try_from(self.child.id())?)
    }

    /// Waits until `condition` holds. The error includes the process's log.
    async fn wait_until(&mut self, what: &str, condition: impl AsyncFn() -> bool) -> Result<()> {
        let deadline = Instant::now() + START_TIMEOUT;
        while !condition().await {
            ensure!(
                Instant::now() < deadline && self.child.try_wait()?.is_none(),
                "gave up waiting until {what}\n{}",
                std::fs::read_to_string(&self.log).unwrap_or_default()
            );
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }
}

impl Drop for RoleProcess {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// The binary under test, and the directory with the configuration files, data and logs of its processes.
struct Installation<'a> {
    binary: &'a Path,
    dir: &'a Path,
}

impl Installation<'_> {
    fn config(&self, name: &str) -> PathBuf {
        self.dir.join(format!("{name}.yaml"))
    }

    /// Writes the configuration file of the process `name`.
    fn configure(&self, name: &str, settings: &str) -> Result<()> {
        let common = format!("name: {name}\ndataDir: {name}\nadmin: {{ listen: '{}' }}\n", free_port()?);
        Ok(std::fs::write(self.config(name), common + settings)?)
    }

    /// Configures a manager, and creates a fleet in `database`. Also returns the address at which members join.
    fn init(&self, database: &str) -> Result<(OperatorAccess, SocketAddr)> {
        let api = free_port()?;
        let rpc = free_port()?;
        self.configure(
            "manager",
            &format!(
                "database: {{ url: '{database}' }}\napi: {{ listen: '{api}' }}\nfleet: {{ listen: '{rpc}' }}\n\
                 clusters: {{ domain: bench.example }}\n"
            ),
        )?;
        self.run("manager", &["fleet", "init"])?;

        let read = |file: &str| std::fs::read_to_string(self.dir.join("manager").join(file));
        let url = format!("https://{api}");
        let ca_pem = read("fleet-ca.pem")?;
        let token = read("admin.token")?.trim().to_owned();
        let client = ManagerClient::new(&url, &ca_pem, &token)?;
        Ok((OperatorAccess { client, url, ca_pem, token }, rpc))
    }

    /// Runs a command with the configuration of `name` to completion.
    fn run(&self, name: &str, args: &[&str]) -> Result<()> {
        let mut command = command_with_death_signal(self.binary, Signal::SIGKILL);
        command.args(args).arg("--config").arg(self.config(name));
        let output = output_of(command)?;
        ensure!(output.status.success(), "{args:?}: {}", String::from_utf8_lossy(&output.stderr));
        Ok(())
    }

    fn start(&self, role: &str, name: &str) -> Result<RoleProcess> {
        let log = self.dir.join(format!("{name}.log"));
        let mut command = command_with_death_signal(self.binary, Signal::SIGKILL);
        command.args([role, "run", "--config"]).arg(self.config(name));
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(File::create(&log)?);
        Ok(RoleProcess { child: spawn_child(command)?, log })
    }
}

/// The operator's access to the REST API.
struct OperatorAccess {
    url: String,
    ca_pem: String,
    token: String,
    client: ManagerClient,
}

impl FleetBench {
    pub async fn run(&self, binary: &Path) -> Result<Vec<ResultRow>> {
        let tasks = TaskGroup::new();
        let rows = self.measure(binary, &tasks).await;
        tasks.stop(START_TIMEOUT).await;
        rows
    }

    async fn measure(&self, binary: &Path, tasks: &TaskGroup) -> Result<Vec<ResultRow>> {
        base_net::tls::install_crypto_provider();
        let dir = tempfile::tempdir()?;
        let mut postgres = TestPostgres::start()?;
        let fleet = Installation { binary, dir: dir.path() };
        let database = postgres.database()?;
        let (operator, rpc) = fleet.init(&database)?;
        let client = &operator.client;

        let mut manager = fleet.start("manager", "manager")?;
        manager.wait_until("the manager responds", async || client.organizations().await.is_ok()).await?;
        let organization = client.create_organization(&"bench".parse()?).await?;
        let mut cells = Vec::new();
        for number in 0..self.fleet_cells.next_multiple_of(ZONES.len()) {
            cells.push(self.enroll_cell(client, rpc, dir.path(), number, tasks).await?);
        }
        drop(manager);
        let (clusters, script) = seed(organization.id, &cells, self.fleet_clusters)?;
        postgres.run_script(&database, &script)?;

        let started = Instant::now();
        let mut manager = fleet.start("manager", "manager")?;
        manager
            .wait_until("the manager responds again", async || client.organizations().await.is_ok())
            .await?;
        let size = format!("{} clusters on {} cells", clusters.len(), cells.len());
        let mut rows =
            vec![ResultRow::new(format!("manager start, {size}"), millis(micros(started.elapsed())))];

        let mut gateways = Vec::new();
        let mut slowest_start = Duration::ZERO;
        for number in 0..self.fleet_gateways {
            let name = format!("gateway-{number}");
            let address = free_port()?;
            fleet.configure(&name, &format!("managers: ['{rpc}']\nlisten: ['{address}']\n"))?;
            let token = enrollment_token(client, FleetRole::Gateway, ZONES[0]).await?;
            fleet.run(&name, &["gateway", "join", "--token", &token.token, "--ca-hash", &token.ca_hash])?;
            let started = Instant::now();
            let mut gateway = fleet.start("gateway", &name)?;
            // The oldest cluster is in the last page, and a gateway applies only a complete table.
            let oldest = server_name(&clusters[0]);
            gateway
                .wait_until("the gateway routes", async || connect_through(address, &oldest).await.is_ok())
                .await?;
            slowest_start = slowest_start.max(started.elapsed());
            gateways.push((gateway, address));
        }
        rows.push(ResultRow::new("gateway start with all routes", millis(micros(slowest_start))));

        rows.extend(self.idle_cost(&manager, &postgres).await?);
        let addresses: Vec<SocketAddr> = gateways.iter().map(|(_, address)| *address).collect();
        rows.extend(self.creations(client, &organization.name, &addresses).await?);
        rows.extend(self.list_pages(&operator, &organization.name).await?);
        rows.push(self.idle_connections(&gateways[0].0, addresses[0], &clusters).await?);
        Ok(rows)
    }

    async fn enroll_cell(
        &self,
        client: &ManagerClient,
        manager: SocketAddr,
        dir: &Path,
        number: usize,
        tasks: &TaskGroup,
    ) -> Result<(CellId, FakeCell)> {
        let name: Slug = format!("cell-{number}").parse()?;
        let token = enrollment_token(client, FleetRole::Cell, ZONES[number % ZONES.len()]).await?;

        let rpc = std::net::TcpListener::bind("127.0.0.1:0")?;
        let api = std::net::TcpListener::bind("127.0.0.1:0")?;
        let share = |listener: &std::net::TcpListener| {
            listener.set_nonblocking(true)?;
            TcpListener::from_std(listener.try_clone()?)
        };

        let replicas = (self.fleet_clusters * ZONES.len()).div_ceil(self.fleet_cells);
        let report = MemberReport {
            host: name.to_string(),
            rpc_address: Some(rpc.local_addr()?.into()),
            api_address: Some(api.local_addr()?.into()),
            admin_address: None,
            max_replicas: u32::try_from(2 * (replicas + self.fleet_samples))?,
            unconfined: false,
        };

        let data_dir = dir.join(name.as_str());
        std::fs::create_dir(&data_dir)?;
        let options = JoinOptions {
            dedicated: false,
            managers: vec![manager.into()],
            token: token.token,
            ca_hash: token.ca_hash,
            role: FleetRole::Cell,
            name,
            id: None,
            report: report.clone(),
        };
        let member = fleet_member::join(&data_dir, &options, vec![share(&rpc)?, share(&api)?]).await?;

        let cell = FakeCell::start(&member.link().identity, share(&rpc)?, share(&api)?, tasks)?;
        member.heartbeat(&report).await?;
        member.spawn_heartbeats(report, tasks);
        Ok((CellId::from_uuid(*member.id().as_uuid()), cell))
    }

    async fn idle_cost(&self, manager: &RoleProcess, postgres: &TestPostgres) -> Result<Vec<ResultRow>> {
        let period = Duration::from_secs(u64::try_from(self.fleet_idle_seconds)?);
        tokio::time::sleep(period).await;
        let manager = manager.pid()?;
        let postgres = postgres.pid()?;
        let before = (cpu_ticks(manager)?, family_cpu_ticks(postgres)?);
        tokio::time::sleep(period).await;
        let percent = |ticks: u64| ticks as f64 / period.as_secs_f64();
        let manager_cpu = percent(cpu_ticks(manager)? - before.0);
        let postgres_cpu = percent(family_cpu_ticks(postgres)?.saturating_sub(before.1));
        let cpu = |value: f64| format!("{value:.1} % of a core");
        Ok(vec![
            ResultRow::new("idle CPU of the manager plus PostgreSQL", cpu(manager_cpu + postgres_cpu)),
            ResultRow::new("the same, PostgreSQL alone", cpu(postgres_cpu)),
            ResultRow::new("memory of the idle manager", megabytes(proc_status_bytes(manager, "VmRSS:")?)),
        ])
    }

    async fn creations(
        &self,
        client: &ManagerClient,
        org: &Slug,
        gateways: &[SocketAddr],
    ) -> Result<Vec<ResultRow>> {
        let mut times = Histogram::<u64>::new(3)?;
        for number in 0..self.fleet_samples {
            let request =
                CreateCluster { replicas: Some(3), ..CreateCluster::named(format!("new-{number}").parse()?) };
            let started = Instant::now();
            let cluster = client.create_cluster(org, &request).await?;
            ensure!(cluster.state == ClusterState::Ready, "cluster {} did not become ready", cluster.name);
            let name = &cluster.server_name;
            let routed = gateways.iter().map(|gateway| async move {
                while let Err(error) = connect_through(*gateway, name).await {
                    ensure!(started.elapsed() < START_TIMEOUT, error);
                }
                Ok(())
            });
            try_join_all(routed).await?;
            times.record(micros(started.elapsed()))?;
        }
        let label =
            format!("create until routed on {} gateways, {} clusters", gateways.len(), self.fleet_samples);
        Ok(percentiles(&label, &times))
    }

    /// Times consecutive pages of the default size, and starts over after the last one.
    async fn list_pages(&self, operator: &OperatorAccess, org: &Slug) -> Result<Vec<ResultRow>> {
        let ca = reqwest::Certificate::from_pem_bundle(operator.ca_pem.as_bytes())?;
        let http = reqwest::Client::builder().tls_certs_only(ca).build()?;
        let mut times = Histogram::<u64>::new(3)?;
        let mut after = None::<String>;
        let mut largest_page = 0;
        for _ in 0..self.fleet_samples {
            let query = after.map(|after| format!("?continue={after}")).unwrap_or_default();
            let url = format!("{}/api/v1/organizations/{org}/clusters{query}", operator.url);
            let started = Instant::now();
            let body =
                http.get(url).bearer_auth(&operator.token).send().await?.error_for_status()?.bytes().await?;
            times.record(micros(started.elapsed()))?;
            let page: Page<Cluster> = serde_json::from_slice(&body)?;
            (largest_page, after) = (largest_page.max(page.items.len()), page.next);
        }
        Ok(percentiles(&format!("a page of {largest_page} clusters of one organization"), &times))
    }

    async fn idle_connections(
        &self,
        gateway: &RoleProcess,
        address: SocketAddr,
        clusters: &[ClusterId],
    ) -> Result<ResultRow> {
        let connect = |cluster| async move { connect_through(address, &server_name(cluster)).await };
        let connections: Vec<_> = stream::iter(clusters.iter().cycle().take(self.fleet_connections))
            .map(connect)
            .buffer_unordered(CONCURRENT_CONNECTS)
            .try_collect()
            .await?;
        let memory = proc_status_bytes(gateway.pid()?, "VmRSS:")?;
        for (connection, _) in &connections {
            let is_idle = connection
                .try_read(&mut [0])
                .is_err_and(|error| error.kind() == std::io::ErrorKind::WouldBlock);
            ensure!(is_idle, "the gateway closed an idle connection");
        }
        let label = format!("memory of a gateway with all routes and {} idle connections", connections.len());
        Ok(ResultRow::new(label, megabytes(memory)))
    }
}

async fn enrollment_token(client: &ManagerClient, role: FleetRole, zone: &str) -> Result<EnrollmentToken> {
    let request = CreateEnrollmentToken {
        role,
        zone: zone.to_owned(),
        host: None,
        dedicated: false,
        expires_in_seconds: None,
        shard: None,
    };
    Ok(client.create_enrollment_token(&request).await?)
}

/// Gives `count` clusters to the cells, with one replica in each zone and the leaders spread evenly. Returns their
/// IDs in ascending order, and the SQL script that inserts their rows.
fn seed(organization: OrgId, cells: &[(CellId, FakeCell)], count: usize) -> Result<(Vec<ClusterId>, String)> {
    let mut ids: Vec<ClusterId> = (0..count).map(|_| ClusterId::generate()).collect();
    ids.sort();

    let groups: Vec<_> = cells.chunks(ZONES.len()).collect();
    let mut clusters = String::new();
    let mut replicas = String::new();
    for (number, id) in ids.iter().enumerate() {
        let group = groups[number % groups.len()];
        let leader = number / groups.len() % ZONES.len();
        writeln!(clusters, "{id}\t{organization}\tseeded-{number}\tready\t{DEFAULT_VERSION}\t0\t3\t1")?;
        for (index, (cell_id, cell)) in group.iter().enumerate() {
            writeln!(replicas, "{id}\t{}\t{cell_id}", index + 1)?;
            cell.add_replica(*id, u64::from(index == leader));
        }
    }

    // The first statement turns off the triggers: these rows stand for clusters that were created long ago.
    let script = format!(
        "SET session_replication_role = replica;\n\
         COPY clusters (id, organization_id, name, state, kubernetes_version, created_ms, replicas, \
         assigned_generation) FROM STDIN;\n{clusters}\\.\n\
         COPY cluster_replicas (cluster_id, number, cell_id) FROM STDIN;\n{replicas}\\.\n\
         VACUUM ANALYZE;\nCHECKPOINT;\n"
    );
    Ok((ids, script))
}

/// Returns the CPU time of a process and of its running and exited children, in ticks of 10 ms.
fn family_cpu_ticks(parent: i32) -> Result<u64> {
    // A child that exits during the scan is counted among the exited ones.
    let running: u64 = children_of(parent)?.into_iter().filter_map(|child| cpu_ticks(child).ok()).sum();
    let stat = std::fs::read_to_string(format!("/proc/{parent}/stat"))?;
    let (_, fields) = stat.rsplit_once(") ").context("no stat")?;
    // utime, stime, cutime and cstime.
    let own = fields.split(' ').skip(11).take(4).map(str::parse::<u64>).sum::<Result<u64, _>>()?;
    Ok(running + own)
}

fn percentiles(label: &str, times: &Histogram<u64>) -> Vec<ResultRow> {
    vec![
        ResultRow::new(format!("{label}, p50"), millis(times.value_at_quantile(0.5))),
        ResultRow::new("the same, p99", millis(times.value_at_quantile(0.99))),
    ]
}

fn megabytes(bytes: u64) -> String {
    format!("{:.0} MB", bytes as f64 / 1e6)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[ignore = "needs the binaries; run `cargo xtask test --system`"]
    async fn measures_a_small_fleet() {
        let binary =
            std::env::var_os("ROADSTEAD_BINARY").expect("ROADSTEAD_BINARY is set by `cargo xtask test`");
        let bench = FleetBench {
            fleet_clusters: 300,
            fleet_cells: 6,
            fleet_gateways: 2,
            fleet_samples: 5,
            fleet_connections: 50,
            fleet_idle_seconds: 1,
        };
        let rows = bench.run(Path::new(&binary)).await.unwrap();
        crate::table::print(&rows);
        assert_eq!(rows.iter().filter(|row| row.label == "the same, p99").count(), 2);
    }
}
