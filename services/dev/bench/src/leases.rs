//! Measures a fleet's everyday traffic: many clusters, each of which sends a request now and then.
//!
//! Every cluster has one client that gets and renews a Lease, as client-go's leader election does. No two requests
//! are due at the same time, so they share no message, sync or wake-up. Such a request costs several times as much as
//! one in a burst, even with one replica, probably because each wake-up finds the CPU's caches cold.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use dev_testkit::{ApiClient, TestFleet};
use futures::future::try_join_all;
use reqwest::Method;
use serde_json::{Value, json};
use tokio::time::Instant;

use crate::at_least_one;
use crate::client_path::ClientPath;
use crate::compare::training;
use crate::density::DensityFleet;
use crate::profiler::Profiler;
use crate::subject::ServerUnderTest;
use crate::table::{format_time, print_cells, quantile};
use crate::traffic::TrafficReading;

const LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/default/leases";
const RENEW_INTERVAL: Duration = Duration::from_millis(500);
/// Time for the controllers of the new clusters to finish their first writes.
const WARM_UP_TIME: Duration = Duration::from_secs(8);

#[derive(Debug, clap::Args)]
pub struct LeasesBench {
    /// Number of clusters that get and renew a Lease twice a second
    #[arg(long, default_value_t = 50, value_parser = at_least_one)]
    lease_clusters: usize,
    /// Seconds for which each run of the section `leases` is measured
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u64).range(1..))]
    lease_seconds: u64,
    /// Replica counts of the section `leases`
    #[arg(long, value_delimiter = ',', default_value = "1,3", value_parser = clap::value_parser!(u8).range(1..=5))]
    lease_replicas: Vec<u8>,
    /// Client paths of the section `leases`. A single replica is measured only with the first
    #[arg(long, value_delimiter = ',', default_value = "gateway,follower")]
    lease_paths: Vec<ClientPath>,
}

/// How often a client reads its Lease. A kubelet reads it only once.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Gets {
    Once,
    BeforeEachRenewal,
}

/// The latencies of all clusters' requests.
#[derive(Default)]
struct Latencies {
    gets: Vec<Duration>,
    renewals: Vec<Duration>,
}

impl LeasesBench {
    /// Measures each number of replicas in a fleet of its own, and prints the table.
    pub async fn run(&self, binary: &Path, profiles: Option<&Path>, is_training: bool) -> Result<()> {
        let spec = match is_training {
            true => training::lease_spec(),
            false => json!({"holderIdentity": "bench", "leaseDurationSeconds": 15}),
        };
        let lease = json!({"metadata": {"name": "leader"}, "spec": spec});

        let mut lines = Vec::new();
        for &replicas in &self.lease_replicas {
            let bench = DensityFleet::start(binary, replicas, "0", "0").await?;
            bench.create(self.lease_clusters).await?;
            let configs = bench.kubeconfigs(0..self.lease_clusters).await?;
            let server = ServerUnderTest::cluster(&bench.fleet, configs[0].clone())?;
            for config in &configs {
                ApiClient::new(config)?.create(LEASES, &lease).await?;
            }

            for path in self.lease_paths.iter().take(if replicas == 1 { 1 } else { usize::MAX }) {
                let mut clients = Vec::new();
                for config in &configs {
                    clients.push(ApiClient::new(&path.apply(&bench.fleet, config.clone()).await?)?);
                }
                renew_all(&clients, WARM_UP_TIME, Gets::BeforeEachRenewal).await?;

                let name = format!("leases-{replicas}-{path:?}").to_lowercase();
                let profiler = profiles.map(|directory| Profiler::start(&server, directory, &name));
                let _profiler = profiler.transpose()?;
                lines.push(self.measure(name, &bench.fleet, &server, &clients).await?);
            }
        }

        let header = [
            "replicas and client path",
            "CPU time per request",
            "context switches",
            "bytes between cells per renewal",
            "get, p50",
            "get, p99",
            "renewal, p50",
            "renewal, p99",
        ];
        print_cells(header, &lines);
        Ok(())
    }

    async fn measure(
        &self,
        name: String,
        fleet: &TestFleet,
        server: &ServerUnderTest,
        clients: &[ApiClient],
    ) -> Result<[String; 8]> {
        let duration = Duration::from_secs(self.lease_seconds);
        let before = server.cpu()?;
        let mut latencies = renew_all(clients, duration, Gets::BeforeEachRenewal).await?;
        let after = server.cpu()?;

        // The bytes include the headers of TCP and IP, and the cells' heartbeats.
        let traffic = TrafficReading::between_cells(fleet)?;
        let renewals = renew_all(clients, duration, Gets::Once).await?.renewals.len();
        let bytes_per_renewal = traffic.bytes_since()? / renewals as u64;

        let requests = u32::try_from(latencies.gets.len() + latencies.renewals.len())?;
        let time = |latencies: &mut [Duration], share| {
            quantile(latencies, share).map(format_time).unwrap_or_default()
        };
        Ok([
            name,
            format_time(after.since(&before) / requests),
            format!("{:.1}", after.switches_since(&before) as f64 / f64::from(requests)),
            bytes_per_renewal.to_string(),
            time(&mut latencies.gets, 0.5),
            time(&mut latencies.gets, 0.99),
            time(&mut latencies.renewals, 0.5),
            time(&mut latencies.renewals, 0.99),
        ])
    }
}

/// Runs all clients for `duration`, spread evenly over the interval between renewals.
async fn renew_all(clients: &[ApiClient], duration: Duration, gets: Gets) -> Result<Latencies> {
    let started = Instant::now();
    let runs = clients.iter().enumerate().map(|(number, api)| {
        let phase = RENEW_INTERVAL.mul_f64(number as f64 / clients.len() as f64);
        renew_until(api, started + phase, started + duration, gets)
    });

    let mut all = Latencies::default();
    for latencies in try_join_all(runs).await? {
        all.gets.extend(latencies.gets);
        all.renewals.extend(latencies.renewals);
    }
    Ok(all)
}

async fn renew_until(api: &ApiClient, mut due: Instant, end: Instant, gets: Gets) -> Result<Latencies> {
    let path = format!("{LEASES}/leader");
    let mut latencies = Latencies::default();
    let mut lease = Value::Null;
    while due < end {
        tokio::time::sleep_until(due).await;
        due += RENEW_INTERVAL;

        if lease.is_null() || gets == Gets::BeforeEachRenewal {
            let started = Instant::now();
            lease = api.get(&path).await?;
            latencies.gets.push(started.elapsed());
        }

        // The version differs from that of every earlier renewal, so no write is a no-op.
        let version: u64 =
            lease["metadata"]["resourceVersion"].as_str().context("no resourceVersion")?.parse()?;
        let renew_time = format!("2026-01-01T00:00:00.{:06}Z", version % 1_000_000);
        lease["spec"]["renewTime"] = json!(renew_time);

        let started = Instant::now();
        let (code, body) = api.call(Method::PUT, &path, Some(&lease)).await?;
        ensure!(code == 200, "PUT {path}: {code} {body}");
        latencies.renewals.push(started.elapsed());
        lease = body;
    }
    Ok(latencies)
}
