//! Measures what a tenant notices while another tenant of the same cells and manager is hostile. Start at
//! [`NeighborsBench::run`].
//!
//! `workloads` lists the attacks, `attack` runs them, and `victim` is the steady load that is measured. Each workload
//! gets a new organization and cluster. The fleet is restarted in between, because the allocator keeps freed memory
//! for a while, which would hide the next workload's growth.

mod attack;
mod client;
mod victim;
mod workloads;

use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use base_ids::Slug;
use base_poll::Wait;
use dev_testkit::usage::raise_file_limit;
use dev_testkit::{FleetOptions, Kubeconfig, TestFleet, WebhookServer, command_line_of};
use fleet_model::plan::SIGN_UP_PLAN;
use fleet_model::{CreateCluster, CreateToken, Role};
use futures::future::try_join_all;
use tokio::runtime::Runtime;
use tokio::time::{Instant, timeout};

use self::attack::{Outcomes, send_all};
use self::client::{Call, Endpoint};
use self::victim::{RunningVictim, VictimReport, p99, send_once};
use self::workloads::{Plan, Probe, Target, WORKLOADS, config_maps};
use crate::at_least_one;
use crate::table::{ResultRow, print_cells};

const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";

/// Each cluster's memory budget. It is small enough for an attack to reach it within seconds.
const BUDGET_MIB: u64 = 256;

/// Time for which the victim runs before an attack, to open its connection.
const WARM_UP_TIME: Duration = Duration::from_millis(500);
/// Time for which the victim goes on after an attack, because the server's work may outlive the attacker's requests.
const AFTERMATH_TIME: Duration = Duration::from_secs(1);
/// Time limit for a restarted fleet to serve the victim, and for a cluster to be purged.
const FLEET_TIMEOUT: Duration = Duration::from_secs(60);
/// File descriptors that connection floods leave to the victim and the rest of this process.
const RESERVED_FILES: u64 = 1024;

#[derive(Debug, clap::Args)]
pub struct NeighborsBench {
    /// Run only these hostile workloads
    #[arg(long, value_delimiter = ',', value_name = "NAME",
        value_parser = clap::builder::PossibleValuesParser::new(WORKLOADS.iter().map(|workload| workload.0)))]
    neighbors_workloads: Vec<String>,
    /// Seconds for which each hostile workload runs
    #[arg(long, default_value_t = 5, value_parser = at_least_one)]
    neighbors_seconds: usize,
}

/// A cluster in an organization, and the ways to reach it.
struct Tenant {
    org: Slug,
    name: Slug,
    cluster: Endpoint,
    /// The cluster's path at the manager, with an admin's token.
    manager: Endpoint,
    viewer_token: String,
}

impl Tenant {
    /// Creates a cluster with a replica in each shared cell.
    async fn create(fleet: &TestFleet, org: &Slug, name: &str, source: IpAddr) -> Result<Tenant> {
        let (operator, name): (_, Slug) = (fleet.client()?, name.parse()?);
        let replicas = Some(u8::try_from(shared_cell_pids(fleet)?.len())?);
        operator
            .create_cluster(org, &CreateCluster { replicas, ..CreateCluster::named(name.clone()) })
            .await?;

        let config = Kubeconfig::parse(&operator.kubeconfig(org, &name).await?.kubeconfig)?;
        let manager = Endpoint {
            token: Some(create_token(fleet, Role::Admin, Some(org)).await?),
            path_prefix: format!("/api/v1/organizations/{org}/clusters/{name}"),
            ..manager_endpoint(fleet, source)?
        };
        let viewer_token = create_token(fleet, Role::Viewer, Some(org)).await?;
        Ok(Tenant {
            org: org.clone(),
            name,
            cluster: Endpoint::cluster(config, source),
            manager,
            viewer_token,
        })
    }

    /// Creates an organization on the plan `sign-up`, with one cluster.
    async fn sign_up(fleet: &TestFleet, org: &Slug, source: IpAddr) -> Result<Tenant> {
        fleet.client()?.create_organization(org).await?;
        let tenant = Tenant::create(fleet, org, "first", source).await?;

        fleet.client()?.lower_subscription(org, &serde_json::json!({"plan": SIGN_UP_PLAN})).await?;
        Ok(tenant)
    }

    fn proxy(&self) -> Endpoint {
        let path_prefix = format!("{}/proxy", self.manager.path_prefix);
        Endpoint { path_prefix, token: Some(self.viewer_token.clone()), ..self.manager.clone() }
    }

    fn probe(&self, probe: &Probe) -> (Endpoint, Call) {
        match probe {
            Probe::Cluster(call) => (self.cluster.clone(), call.clone()),
            Probe::Manager => (self.manager.clone(), Call::get("")),
            Probe::Proxy => (self.proxy(), Call::get(&format!("{CONFIG_MAPS}/m1"))),
        }
    }

    /// Returns the endpoint at which this tenant attacks `target`.
    fn endpoint(&self, target: Target, victim: &Tenant) -> Endpoint {
        let source = self.cluster.source;
        match target {
            Target::OwnCluster => self.cluster.clone(),
            Target::OwnClusterAnonymously => self.cluster.anonymous(source),
            Target::VictimCluster => victim.cluster.anonymous(source),
            Target::Manager => Endpoint { path_prefix: String::new(), ..self.manager.anonymous(source) },
            Target::OwnClusterAtManager => self.manager.clone(),
            Target::Proxy => self.proxy(),
        }
    }

    async fn purge(&self, fleet: &TestFleet) -> Result<()> {
        let operator = fleet.client()?;
        let operation = operator.purge_cluster(&self.org, &self.name).await?;
        operator.wait_for_operation(&self.org, operation.id, FLEET_TIMEOUT, |_| {}).await?;
        Ok(())
    }
}

/// The fleet and everything else that all workloads share.
struct Testbed {
    fleet: TestFleet,
    victim: Tenant,
    webhook_calls: Arc<AtomicU64>,
    max_connections: usize,
    attack_time: Duration,
}

/// The result of one workload.
struct Measurement {
    /// The outcomes of the attacker's requests.
    outcomes: String,
    /// The victim's requests and probes, including those during the setup.
    requests: usize,
    failures: Vec<anyhow::Error>,
    p99: Duration,
    manager_p99: Duration,
    probe_p99: Option<Duration>,
    growth_mib: u64,
    has_cell_restarted: bool,
    /// Set if the attack did not happen as planned.
    error: Option<anyhow::Error>,
}

impl NeighborsBench {
    /// Prints a table with one row per workload, and returns a summary.
    ///
    /// # Errors
    /// Fails after the table if a workload did not run as planned. A slow or failing victim is only a result.
    pub fn run(&self, binary: &Path, replicas: u8) -> Result<Vec<ResultRow>> {
        let webhook_calls = Arc::new(AtomicU64::new(0));
        let webhook = start_hanging_webhook(webhook_calls.clone())?;
        let attack_time = Duration::from_secs(self.neighbors_seconds as u64);
        let mut testbed = Testbed::start(binary, replicas, &webhook, webhook_calls, attack_time)?;
        let alone = testbed.measure_alone()?;

        let selected = |name: &str| {
            self.neighbors_workloads.is_empty() || self.neighbors_workloads.iter().any(|one| one == name)
        };

        let mut rows = Vec::new();
        let mut errors = Vec::new();
        let mut with_failures = 0;
        for (number, (name, description, plan)) in (1u8..).zip(WORKLOADS).filter(|(_, one)| selected(one.0)) {
            // Each attacker has its own address, so that none inherits the limits or ports of another.
            let source = IpAddr::from([127, 0, 1, number]);
            let mut row: [String; 10] = Default::default();
            (row[0], row[9]) = (format!("`{name}`: {description}"), "no".to_owned());

            let error = match testbed.restart().and_then(|()| testbed.measure(name, &plan(&webhook), source))
            {
                Ok(measurement) => {
                    row[1..].clone_from_slice(&measurement.cells(alone));
                    if let Some(failure) = measurement.failures.first() {
                        with_failures += 1;
                        eprintln!("{name}: the victim's first failure: {failure:#}");
                    }
                    measurement.error
                }
                Err(error) => Some(error),
            };

            eprintln!("{name}: {}", row[1..].join(" | "));
            errors.extend(error.map(|error| format!("{name}: {error:#}")));
            rows.push(row);
        }

        let header = [
            "workload",
            "attack outcomes",
            "victim failures",
            "p99",
            "times alone",
            "manager p99",
            "probe p99",
            "memory growth",
            "cell restarted",
            "ran as planned",
        ];
        print_cells(header, &rows);
        println!("\nThe victim's p99 alone is {}.\n", millis(alone));

        ensure!(errors.is_empty(), "{}", errors.join("\n"));
        let value = format!("{with_failures} of {}", rows.len());
        Ok(vec![ResultRow::new("hostile workloads in which a request of the victim failed", value)])
    }
}

impl Testbed {
    fn start(
        binary: &Path,
        cells: u8,
        webhook: &WebhookServer,
        webhook_calls: Arc<AtomicU64>,
        attack_time: Duration,
    ) -> Result<Testbed> {
        base_net::tls::install_crypto_provider();
        let max_connections = usize::try_from(raise_file_limit()?.saturating_sub(RESERVED_FILES))?;
        let extra_args =
            vec![format!("--cluster-memory={BUDGET_MIB}Mi"), format!("--egress-allow={}", webhook.address)];
        let fleet = TestFleet::start_binary(
            binary,
            FleetOptions { cells, demo: false, extra_args, ..FleetOptions::default() },
        )?;
        let victim = runtime()?.block_on(async {
            let org: Slug = "victim".parse()?;
            fleet.client()?.create_organization(&org).await?;
            let victim = Tenant::create(&fleet, &org, "victim", Ipv4Addr::LOCALHOST.into()).await?;
            let objects: Vec<Call> = config_maps(100, 1000).collect();
            send_all(&victim.cluster.client()?, &objects).await?;
            anyhow::Ok(victim)
        })?;
        Ok(Testbed { fleet, victim, webhook_calls, max_connections, attack_time })
    }

    /// Restarts the fleet and waits until the victim's cluster accepts writes, and the manager responds.
    fn restart(&mut self) -> Result<()> {
        if let Err(error) = self.fleet.stop() {
            eprintln!("failed to stop the fleet cleanly: {error:#}");
        }
        self.fleet.restart()?;
        let write = Call::patch(&format!("{CONFIG_MAPS}/m0"), serde_json::json!({"data": {"tick": "-"}}));
        runtime()?.block_on(async {
            wait_until_served(&self.victim.cluster, &write).await?;
            wait_until_served(&self.victim.manager, &Call::get("")).await
        })
    }

    /// Returns the victim's p99 without an attacker, over twice the time of an attack.
    fn measure_alone(&self) -> Result<Duration> {
        let victim = RunningVictim::start(&self.victim, None, shared_cell_pids(&self.fleet)?);
        let since = Instant::now() + WARM_UP_TIME;
        std::thread::sleep(WARM_UP_TIME + 2 * self.attack_time);
        let report = victim.finish()?;
        let p99 = p99(&report.requests, since).context("the victim sent no request")?;
        match report.requests.into_iter().chain(report.manager_requests).find_map(|sample| sample.error) {
            Some(error) => Err(error.context("the victim fails without an attacker")),
            None => Ok(p99),
        }
    }

    /// Runs one workload from new clusters, and purges them.
    fn measure(&self, name: &str, plan: &Plan, source: IpAddr) -> Result<Measurement> {
        let attackers = runtime()?.block_on(async {
            if plan.sign_ups > 0 {
                let mut attackers = Vec::new();
                for number in 0..plan.sign_ups {
                    attackers.push(
                        Tenant::sign_up(&self.fleet, &format!("{name}-{number}").parse()?, source).await?,
                    );
                }
                return Ok(attackers);
            }

            // Repeated quarantines in one organization would block its new clusters.
            let org: Slug = name.parse()?;
            self.fleet.client()?.create_organization(&org).await?;
            let mut attackers = vec![Tenant::create(&self.fleet, &org, "first", source).await?];
            if plan.has_second_cluster {
                attackers.push(Tenant::create(&self.fleet, &org, "second", source).await?);
            }
            anyhow::Ok(attackers)
        })?;
        let measurement = self.measure_attack(plan, &attackers);
        let purged = runtime()?.block_on(try_join_all(attackers.iter().map(|one| one.purge(&self.fleet))));
        let mut measurement = measurement?;
        measurement.error = measurement.error.take().or(purged.context("failed to purge the attacker").err());
        Ok(measurement)
    }

    fn measure_attack(&self, plan: &Plan, attackers: &[Tenant]) -> Result<Measurement> {
        let cell_pids = shared_cell_pids(&self.fleet)?;
        let runtime = runtime()?;
        let outcomes = Outcomes::default();
        let probe = plan.probe.as_ref().map(|probe| self.victim.probe(probe));
        if let Some((endpoint, call)) = &probe {
            runtime.block_on(wait_until_served(endpoint, call))?;
        }

        let victim = RunningVictim::start(&self.victim, probe, cell_pids.clone());
        std::thread::sleep(WARM_UP_TIME);

        let prepared = runtime.block_on(try_join_all(attackers.iter().map(|one| prepare(plan, one))));
        let since = Instant::now();
        let attacked = prepared
            .context("the setup failed")
            .and_then(|_| runtime.block_on(self.attack(plan, attackers, &outcomes)));

        // This closes the attacker's connections.
        drop(runtime);
        std::thread::sleep(AFTERMATH_TIME);
        let VictimReport { requests, manager_requests, probes, memory_growth_bytes } = victim.finish()?;

        Ok(Measurement {
            outcomes: outcomes.summary(),
            requests: requests.len() + manager_requests.len() + probes.len(),
            p99: p99(&requests, since).context("the victim sent no request")?,
            manager_p99: p99(&manager_requests, since).context("the victim sent no request")?,
            probe_p99: p99(&probes, since),
            failures: [requests, manager_requests, probes]
                .into_iter()
                .flatten()
                .filter_map(|sample| sample.error)
                .collect(),
            growth_mib: memory_growth_bytes.div_ceil(1 << 20),
            has_cell_restarted: shared_cell_pids(&self.fleet).ok() != Some(cell_pids),
            error: attacked.err(),
        })
    }

    /// Attacks for the configured time. Fails if the attack did not happen as planned.
    async fn attack(&self, plan: &Plan, attackers: &[Tenant], outcomes: &Outcomes) -> Result<()> {
        let earlier_webhook_calls = self.webhook_calls.load(Ordering::Relaxed);
        let mut patterns = Vec::new();
        for attacker in attackers {
            send_all(&attacker.cluster.client()?, &plan.trigger).await.context("the trigger failed")?;
            for (target, pattern) in &plan.patterns {
                let endpoint = attacker.endpoint(*target, &self.victim);
                patterns.push(async move { pattern.run(&endpoint, self.max_connections, outcomes).await });
            }
        }
        // Patterns end only with an error.
        if let Ok(result) = timeout(self.attack_time, try_join_all(patterns)).await {
            result?;
        }
        if !plan.calls_webhook {
            return outcomes.check();
        }
        let webhook_calls = self.webhook_calls.load(Ordering::Relaxed) - earlier_webhook_calls;
        ensure!(webhook_calls > 0, "the webhook was never called");
        Ok(())
    }
}

impl Measurement {
    /// Returns the row's cells after the name. `alone` is the victim's p99 without an attacker.
    fn cells(&self, alone: Duration) -> [String; 9] {
        [
            self.outcomes.clone(),
            format!("{} of {}", self.failures.len(), self.requests),
            millis(self.p99),
            format!("{:.1}", self.p99.div_duration_f64(alone)),
            millis(self.manager_p99),
            self.probe_p99.map(millis).unwrap_or_default(),
            format!("{} MiB", self.growth_mib),
            if self.has_cell_restarted { "yes" } else { "no" }.to_owned(),
            if self.error.is_none() { "yes" } else { "no" }.to_owned(),
        ]
    }
}

/// Returns the process IDs of the shared cells, in order. A quarantine adds other cells.
fn shared_cell_pids(fleet: &TestFleet) -> Result<Vec<i32>> {
    let mut pids = fleet.children("cell")?;
    pids.retain(|pid| command_line_of(*pid).iter().any(|argument| argument.contains("/cell-")));
    pids.sort_unstable();
    ensure!(!pids.is_empty(), "no shared cell is running");
    Ok(pids)
}

/// Returns the manager's endpoint without credentials, for a client at `source`.
fn manager_endpoint(fleet: &TestFleet, source: IpAddr) -> Result<Endpoint> {
    Ok(Endpoint {
        address: fleet.manager,
        server_name: fleet.manager.ip().to_string(),
        ca_pem: std::fs::read_to_string(fleet.data().join("fleet-ca.pem"))?,
        identity_pem: None,
        token: None,
        path_prefix: String::new(),
        source,
    })
}

async fn create_token(fleet: &TestFleet, role: Role, organization: Option<&Slug>) -> Result<String> {
    let token = CreateToken {
        description: "benchmark".to_owned(),
        role,
        organization: organization.cloned(),
        cluster: None,
        expires_in_seconds: None,
    };
    Ok(fleet.client()?.create_token(&token).await?.secret)
}

async fn prepare(plan: &Plan, attacker: &Tenant) -> Result<()> {
    // The gateway learns a new cluster's route a moment after its creation.
    wait_until_served(&attacker.cluster, &Call::get(CONFIG_MAPS)).await?;
    let client = attacker.cluster.client()?;
    for calls in &plan.setup {
        send_all(&client, calls).await?;
    }
    Ok(())
}

async fn wait_until_served(endpoint: &Endpoint, call: &Call) -> Result<()> {
    let client = endpoint.client()?;
    let send = async || send_once(&client, call).await;
    Wait::up_to(FLEET_TIMEOUT).every_ms(100).until_ok("the request is served", send).await
}

/// Starts a webhook that counts its calls, and responds only after the longest timeout that a caller can have.
fn start_hanging_webhook(calls: Arc<AtomicU64>) -> Result<WebhookServer> {
    WebhookServer::start((Ipv4Addr::LOCALHOST, 0).into(), &["127.0.0.1"], move |_, _| {
        calls.fetch_add(1, Ordering::Relaxed);
        std::thread::sleep(Duration::from_secs(31));
        serde_json::Value::Null
    })
}

/// Returns a runtime on the calling thread. An attacker on it cannot take more than one core from the fleet.
fn runtime() -> Result<Runtime> {
    Ok(tokio::runtime::Builder::new_current_thread().enable_all().build()?)
}

fn millis(duration: Duration) -> String {
    crate::rows::millis(crate::load::micros(duration))
}
