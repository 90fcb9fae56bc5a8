//! Tests a fleet on many machines: two managers, two gateways and six cells in three zones, with PostgreSQL,
//! S3, DNS, and a node behind NAT.
//!
//! The fleet is built with the systemd guide's commands (`guide`) in network namespaces (`lab`). It then goes
//! through the events in [`EVENTS`], one after another, because building it takes longer than most of them. The
//! fault matrix (`matrix`) uses the same fleet.
//!
//! - `ROADSTEAD_SCENARIO=zone,upgrade` runs only these events.
//! - `ROADSTEAD_TEST_LOGS=DIR` keeps the logs of all processes.
//!
//! Requires root and the tools that `cargo xtask packages` installs.

mod clock;
mod disks;
mod failures;
mod guide;
mod lab;
mod matrix;
mod monitoring;
mod probe;
mod recovery;
mod upgrade;

use std::fs::{self, File};
use std::path::Path;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use dev_testkit::{Kubectl, Scenarios, TestMachine, is_root, rerun_in_namespaces, spawn_child};
use reqwest::Method;
use serde_json::Value;

use lab::{Lab, NAT_ROUTER, WAIT_TIMEOUT, eventually};
use probe::{CONFIG_MAPS, ClusterClient, Probe, ProbeReport};

type Event = fn(&mut ProductionFleet) -> Result<()>;

/// The clock comes last, because the test's own clients keep the real time.
const EVENTS: [(&str, Event); 13] = [
    ("refusals", failures::bad_joins_are_refused),
    ("monitoring", monitoring::metrics_match_the_alerts_and_the_reference),
    ("zone", failures::zone_is_cut_off_and_returns),
    ("matrix", matrix::sample_of_cases_passes),
    ("kills", failures::processes_are_killed),
    ("upgrade", failures::upgrade_and_rollback),
    ("bad-release", failures::bad_release_stops_at_the_first_cell),
    ("deletion", recovery::deleted_cluster_is_brought_back),
    ("wrong-clock", clock::one_clock_is_wrong),
    ("old-dump", recovery::database_is_restored_from_an_old_dump),
    ("lost-database", recovery::database_is_lost),
    ("lost-fleet", recovery::everything_but_the_bucket_is_lost),
    ("clock", clock::four_hundred_days_pass),
];

/// The slowest events. The test in `crate::recovery` covers the same disasters on one machine, and the tests of
/// `client-rest` a bad release.
const LONG_EVENTS: [&str; 3] = ["bad-release", "old-dump", "lost-fleet"];

#[test]
#[ignore = "needs root; run `cargo xtask test --system`"]
fn fleet_in_three_zones_survives_failures_upgrades_and_time() -> Result<()> {
    let events: Vec<_> = EVENTS.into_iter().filter(|(name, _)| !LONG_EVENTS.contains(name)).collect();
    run_on_new_fleet(|fleet| run_events(fleet, &events))
}

#[test]
#[ignore = "slow; run `cargo xtask test --long`"]
fn fleet_in_three_zones_survives_every_event_long() -> Result<()> {
    run_on_new_fleet(|fleet| run_events(fleet, &EVENTS))
}

/// Only a debug build can play another release, so the events that need one are left out.
#[test]
#[ignore = "needs the packaged binary; run `cargo xtask test --dist`"]
fn packaged_fleet_survives_failures_and_disasters() -> Result<()> {
    let refusals: (&str, Event) = ("refusals", failures::bad_joins_are_refused_by_the_package);
    let mut events = vec![refusals];
    events.extend(
        EVENTS.into_iter().filter(|(name, _)| !["refusals", "upgrade", "bad-release"].contains(name)),
    );
    run_on_new_fleet(|fleet| run_events(fleet, &events))
}

fn run_on_new_fleet(test: impl FnOnce(&mut ProductionFleet) -> Result<()>) -> Result<()> {
    run_on_fleet_of(&dev_testkit::binary_under_test()?, test)
}

fn run_on_fleet_of(binary: &Path, test: impl FnOnce(&mut ProductionFleet) -> Result<()>) -> Result<()> {
    ensure!(is_root(), "this test creates network namespaces and starts containers: run it as root");
    if let Some(status) = rerun_in_namespaces(&["--net"], &disks::start_keeper()?)? {
        ensure!(status.success(), "the test failed in its namespaces");
        return Ok(());
    }

    let started = Instant::now();
    let mut lab = Lab::create(binary)?;
    guide::set_up_fleet(&mut lab).inspect_err(|_| eprintln!("{}", lab.logs()))?;
    let runtime = tokio::runtime::Runtime::new()?;
    let mut fleet = ProductionFleet {
        node: TestMachine::create(NAT_ROUTER, "behind-nat")?,
        clients: Vec::new(),
        runtime,
        lab,
    };

    let outcome = fleet.add_tenant().context("the first tenant").and_then(|()| {
        eprintln!("the fleet and its first tenant were ready after {:.1?}", started.elapsed());
        test(&mut fleet)
    });
    fleet.lab.save_logs()?;
    outcome.inspect_err(|_| eprintln!("{}", fleet.lab.logs()))
}

fn run_events(fleet: &mut ProductionFleet, events: &[(&str, Event)]) -> Result<()> {
    let scenarios = Scenarios::from_env();
    for (name, event) in events {
        let outcome = scenarios.run(name, || {
            // The times locate the event in the logs.
            eprintln!("the time is {:.3}", jiff::Timestamp::now());
            event(fleet).with_context(|| format!("at {:.3}", jiff::Timestamp::now()))
        });
        if outcome.is_none() && scenarios.is_selected(name) {
            scenarios.run_required("repair", || fleet.lab.repair())?;
        }
        fleet.lab.save_logs()?;
    }
    scenarios.finish()
}

/// A fleet whose tenant `acme` has three clusters. The cluster `shop` has a node and a pod.
struct ProductionFleet {
    /// One client for each cluster, with the kubeconfig from the start of the test. The first is for `shop`.
    clients: Vec<ClusterClient>,
    runtime: tokio::runtime::Runtime,
    node: TestMachine,
    lab: Lab,
}

impl ProductionFleet {
    fn add_tenant(&mut self) -> Result<()> {
        let lab = &self.lab;
        lab.run(&guide::blocks("Create the first tenant")?.concat())?;
        self.clients.push(ClusterClient::new(&fs::read_to_string(lab.path("shop.kubeconfig"))?)?);
        for name in ["blog", "wiki"] {
            let client = self.create_cluster(name)?;
            self.clients.push(client);
        }
        for name in ["shop", "blog", "wiki"] {
            ensure!(self.zones_of(name)? == lab::ZONES, "{name} does not have one replica in each zone");
        }

        // The installing command downloads and starts the binary, which then finds no systemd. Its first run uses
        // curl, and its second one apt's downloader.
        let install = lab.run("roadstead cluster join-command shop --org acme")?;
        for command in [install.clone(), install.replace("curl ", "missing-curl ")] {
            let output = lab.run(&format!("if {command} 2>&1; then exit 1; fi"))?;
            ensure!(output.contains("roadstead: OK") && output.contains("needs systemd"), "{output}");
        }

        // The node runs the program that the managers serve.
        let program = lab.path("binary").canonicalize()?.with_file_name("roadstead-node");
        let checksum = lab.run(&format!("sha256sum {}", program.display()))?;
        ensure!(install.contains(&checksum[..64]), "the managers do not serve {checksum}");

        let data = self.node.dir_path("data");
        self.runtime.block_on(dev_testkit::write_demo_image(&data.join("images")))?;
        let join = lab.run("roadstead cluster join-command shop --org acme --foreground")?;
        ensure!(join.contains(".k8s.example.com") && !join.contains("tls-server-name"), "{join}");
        let mut agent = self.node.command("sh");
        agent
            .arg(lab.path("service.sh"))
            .args(["enter", "workstation", "env"])
            .arg(format!("LAB_BINARY={}", program.display()))
            .args(join.split(' '))
            .arg("--data")
            .arg(data);
        let log = File::create(lab.path("node.log"))?;
        agent.stdout(log.try_clone()?).stderr(log);
        // The agent ends with its machine.
        drop(spawn_child(agent)?);
        let kubectl = self.kubectl();
        kubectl.wait_for_output("get nodes", " Ready ", WAIT_TIMEOUT)?;
        kubectl.ok("run web --image=roadstead.local/demo:1")?;
        kubectl.wait_for_output("logs web", "listens", WAIT_TIMEOUT)?;
        kubectl.ok("exec web -- touch /tmp/started-once").map(drop)
    }

    fn kubectl(&self) -> Kubectl {
        Kubectl::new(&self.lab.path("shop.kubeconfig"))
    }

    /// Fails unless the node is connected, and the pod's container is still the first one.
    fn check_pod_kept_running(&self) -> Result<()> {
        let kubectl = self.kubectl();
        kubectl.wait_for_output("exec web -- ls /tmp", "started-once", WAIT_TIMEOUT)?;
        kubectl.wait_for_output("get node behind-nat", " Ready ", WAIT_TIMEOUT).map(drop)
    }

    /// Fails if a safeguard has a finding, or has applied the brake.
    fn check_no_safeguard_fired(&self) -> Result<()> {
        let status = self.json("fleet status")?;
        let has_findings = status["findings"].as_array().is_some_and(|findings| !findings.is_empty());
        ensure!(!has_findings && status["brake"].is_null(), "{}", status["problems"]);
        Ok(())
    }

    fn json(&self, command: &str) -> Result<Value> {
        Ok(serde_json::from_str(&self.lab.run(&format!("roadstead {command} -o json"))?)?)
    }

    fn create_cluster(&self, name: &str) -> Result<ClusterClient> {
        self.lab.run(&format!("roadstead cluster create {name} --org acme --timeout 30s"))?;
        ClusterClient::new(
            &self.lab.run(&format!("roadstead cluster kubeconfig --certificate {name} --org acme"))?,
        )
    }

    /// Returns the zone of each of a cluster's replicas, in alphabetical order.
    fn zones_of(&self, cluster: &str) -> Result<Vec<String>> {
        let cells = self.json("cell list")?;
        let cluster = self.json(&format!("cluster get {cluster} --org acme"))?;
        let holds_replica =
            |cell: &&Value| cluster["cells"].as_array().is_some_and(|ids| ids.contains(&cell["id"]));
        let cells = cells["items"].as_array().into_iter().flatten().filter(holds_replica);
        let mut zones: Vec<String> =
            cells.map(|cell| cell["zone"].as_str().unwrap_or_default().to_owned()).collect();
        zones.sort();
        Ok(zones)
    }

    /// Creates an API token, and a kubeconfig for `shop` that is revoked when the token is deleted.
    fn create_credential(&self, name: &str) -> Result<Credential> {
        let token = self.json(&format!("token create {name} --role admin --org acme"))?;
        let token_file = format!("{name}.token");
        fs::write(self.lab.path(&token_file), token["secret"].as_str().context("no secret")?)?;
        let kubeconfig = self.lab.run(&format!(
            "roadstead cluster kubeconfig --certificate shop --org acme --token-file {token_file}"
        ))?;
        let id = token["id"].as_str().context("no token ID")?.to_owned();
        let credential = Credential { id, token_file, client: ClusterClient::new(&kubeconfig)? };
        self.wait_for_status(&credential.client, 200)?;
        Ok(credential)
    }

    fn revoke(&self, credential: &Credential) -> Result<()> {
        self.lab.run(&format!("roadstead token delete {} --yes", credential.id)).map(drop)
    }

    /// Revokes a credential while a replica cannot confirm that. Returns the command's message.
    fn revoke_during_outage(&self, credential: &Credential) -> Result<String> {
        let output =
            self.lab.run(&format!("roadstead token delete {} --yes 2>&1 || echo exit $?", credential.id))?;
        ensure!(output.contains("the revocation is in force") && output.ends_with("exit 7"), "{output}");
        Ok(output)
    }

    fn status_of(&self, client: &ClusterClient) -> Result<u16> {
        retry_connect_timeouts(|| {
            let request = client.request(Method::GET, &format!("{CONFIG_MAPS}?limit=1"));
            Ok(self.runtime.block_on(async { request.send().await })?.status().as_u16())
        })
    }

    fn wait_for_status(&self, client: &ClusterClient, expected: u16) -> Result<()> {
        eventually(|| {
            let actual = self.status_of(client)?;
            ensure!(actual == expected, "{} returned {actual}, not {expected}", client.server);
            Ok(())
        })
    }

    /// Runs `event` while the probe writes to all clusters.
    fn with_probe(&mut self, name: &str, event: impl FnOnce(&mut Self) -> Result<()>) -> Result<ProbeReport> {
        let probe = self.runtime.block_on(Probe::start(name, &self.clients))?;
        event(self)?;
        self.runtime.block_on(probe.finish())
    }
}

/// An API token, and a kubeconfig that was issued to it.
struct Credential {
    id: String,
    token_file: String,
    client: ClusterClient,
}

/// Calls `send` again if it timed out before it could send its request. Any other error is final.
///
/// The clients' connect timeout is short and includes the TLS handshake. An unreachable gateway uses up half of it,
/// and a busy machine can use up the rest.
fn retry_connect_timeouts<T>(send: impl Fn() -> Result<T>) -> Result<T> {
    const MAX_RETRIES: usize = 4;
    let is_connect_timeout = |error: &reqwest::Error| error.is_connect() && error.is_timeout();
    for _ in 0..MAX_RETRIES {
        match send() {
            Err(error) if error.downcast_ref::<reqwest::Error>().is_some_and(is_connect_timeout) => {}
            outcome => return outcome,
        }
    }
    send()
}

/// Returns the value in a line of Prometheus's text format.
fn sample_value(line: &str) -> f64 {
    line.rsplit(' ').next().and_then(|value| value.parse().ok()).unwrap_or(f64::NAN)
}
