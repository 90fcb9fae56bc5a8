//! How many clusters one cell holds, at each temperature, and whether it gives back what they took.
//!
//! Each section starts a fleet of its own and goes through manager and gateway, as users do.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use base_ids::Slug;
use dev_testkit::{ApiClient, Fleet, Kubeconfig, Options};
use fleet_model::{CreateCluster, CreateToken, Role, Temperature};
use futures::future::try_join_all;
use futures::stream::{self, StreamExt, TryStreamExt};
use hdrhistogram::Histogram;
use reqwest::Method;
use serde_json::{Value, json};

use crate::load::micros;
use crate::rows::millis;
use crate::table::Row;
use crate::{at_least_one, cell, subject};

const AT_ONCE: usize = 16;
const AGING_AT_ONCE: usize = 64;
/// Changes asked for with one token: the manager allows a caller 10,000 a day.
const PER_TOKEN: usize = 1_000;
const RENEW: Duration = Duration::from_secs(10);
/// Raft closes two seconds after a write, idle threads end after ten, and the allocator needs one more.
const SETTLE: Duration = Duration::from_secs(12);
const PATIENCE: Duration = Duration::from_secs(600);
/// How long events stay unpacked, and one round more.
const PACKED: Duration = Duration::from_secs(30);
/// How long events stay in memory, and one sweep more.
const HISTORY: Duration = Duration::from_secs(335);
const LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases";

/// What a node watches.
const WATCHED: [&str; 4] = [
    "/api/v1/pods?watch=1&fieldSelector=spec.nodeName%3Dn",
    "/api/v1/nodes?watch=1",
    "/api/v1/services?watch=1",
    "/apis/discovery.k8s.io/v1/endpointslices?watch=1",
];

#[derive(Debug, clap::Args)]
pub struct Density {
    /// Clusters to hibernate; the aim is for 10,000
    #[arg(long, default_value_t = 2_000, value_parser = at_least_one)]
    hibernated: usize,
    /// Clusters with a heartbeating node
    #[arg(long, default_value_t = 1_000, value_parser = at_least_one)]
    heartbeating: usize,
    /// Let each of these take 10,000 renewals too: about a second each, and 6 minutes for their history to pass
    #[arg(long)]
    aged: bool,
    /// Replicas of each of these, on as many cells; the figures are one cell's
    #[arg(long, default_value_t = 1)]
    heartbeating_replicas: u8,
    /// Clusters to create and delete, twice; the aim is for 10,000
    #[arg(long, default_value_t = 1_000, value_parser = at_least_one)]
    churned: usize,
    /// Clusters whose scheduler and controllers run and have nothing to do
    #[arg(long, default_value_t = 1_000, value_parser = at_least_one)]
    idle: usize,
}

impl Density {
    pub async fn hibernated(&self, binary: &Path) -> Result<Vec<Row>> {
        let count = self.hibernated;
        let mut on = Bench::start(binary, 1, "1s", "1s").await?;
        on.create(count).await?;
        let sample = on.kubeconfigs((0..count).step_by(count.div_ceil(300))).await?;
        on.until_all(Some(Temperature::Hibernated)).await?;
        tokio::time::sleep(SETTLE).await;
        let (resident, cpu) = (cell::resident_bytes(&on.fleet)?, on.cpu_ms_per_second(RENEW / 2).await?);
        let mut wakes = Histogram::<u64>::new(3)?;
        for config in &sample {
            let (api, started) = (ApiClient::new(config)?, Instant::now());
            api.get("/api/v1/namespaces").await?;
            wakes.record(micros(started.elapsed()))?;
        }
        on.until_all(Some(Temperature::Hibernated)).await?;
        on.fleet.kill()?;
        let started = Instant::now();
        on.fleet.start_again()?;
        let (all, woken) = (format!("{count} hibernated clusters"), sample.len());
        let wake = format!("wake by a list on a new connection, {woken} in a row");
        Ok(vec![
            Row::new(format!("{all}, the cell's memory"), mebibytes(resident), "10,000 under 2 GiB"),
            Row::new(format!("{all}, the cell's CPU"), format!("{cpu:.0} ms/s"), ""),
            Row::new(format!("{all}, fleet ready after kill -9"), millis(micros(started.elapsed())), ""),
            Row::new(format!("{wake}, p50"), millis(wakes.value_at_quantile(0.5)), ""),
            Row::new(format!("{wake}, p99"), millis(wakes.value_at_quantile(0.99)), "under 50 ms"),
        ])
    }

    /// The whole cell is measured, so its loops take at most this.
    pub async fn idle(&self, binary: &Path) -> Result<Vec<Row>> {
        let on = Bench::start(binary, 1, "0", "0").await?;
        on.create(self.idle).await?;
        on.until_all(Some(Temperature::Active)).await?;
        tokio::time::sleep(SETTLE).await;
        let cpu = on.cpu_ms_per_second(2 * RENEW).await? / self.idle as f64;
        let what = format!("{} idle clusters with scheduler and controllers running, CPU each", self.idle);
        Ok(vec![Row::new(what, format!("{cpu:.3} ms/s"), "under 0.1 ms/s")])
    }

    pub async fn heartbeats(&self, binary: &Path) -> Result<Vec<Row>> {
        let mut rows = self.with_nodes(binary, Temperature::Active).await?;
        rows.extend(self.with_nodes(binary, Temperature::Dozing).await?);
        Ok(rows)
    }

    async fn with_nodes(&self, binary: &Path, temperature: Temperature) -> Result<Vec<Row>> {
        let (count, is_active) = (self.heartbeating, temperature == Temperature::Active);
        let on =
            Bench::start(binary, self.heartbeating_replicas, if is_active { "0" } else { "2s" }, "0").await?;
        let empty = on.memory("cell")?;
        on.create(count).await?;
        let configs = on.kubeconfigs(0..count).await?;
        let clients: Vec<ApiClient> = configs.iter().map(ApiClient::new).collect::<Result<_>>()?;
        let phase = |number: usize| RENEW.mul_f64(number as f64 / count as f64);
        let nodes = try_join_all(clients.iter().enumerate().map(|(number, api)| node(api, phase(number))));
        let measure = async {
            tokio::time::sleep(RENEW + SETTLE).await;
            on.until_all(Some(temperature)).await?;
            let cpu = on.cpu_ms_per_second(RENEW).await? / count as f64;
            let fresh = on.memory("cell")?;
            let each = fresh.saturating_sub(empty) / count as u64;
            let what =
                format!("{count} {} clusters, a node's Lease and watches in each", temperature.as_str());
            let mut rows = vec![
                Row::new(format!("{what}, memory each"), format!("{} KiB", each >> 10), "under 1 MiB"),
                Row::new(format!("{what}, CPU each"), format!("{cpu:.2} ms/s"), "under 1 ms/s"),
            ];
            if is_active && self.aged {
                stream::iter(&clients).map(Ok).try_for_each_concurrent(AGING_AT_ONCE, age).await?;
                for (pause, what) in [
                    (PACKED, "the same after 10,000 writes to each, memory each"),
                    (HISTORY - PACKED, "the same after the history has expired, memory each"),
                ] {
                    tokio::time::sleep(pause).await;
                    let each = on.memory("cell")?.saturating_sub(empty) / count as u64;
                    rows.push(Row::new(what, format!("{} KiB", each >> 10), "under 1 MiB"));
                }
            }
            Ok(rows)
        };
        tokio::select! {
            rows = measure => rows,
            ended = nodes => bail!("a node has stopped: {:#?}", ended.err()),
        }
    }

    pub async fn churn(&self, binary: &Path) -> Result<Vec<Row>> {
        let on = Bench::start(binary, 1, "1s", "1s").await?;
        let (mut after, mut took) = (Vec::new(), Duration::ZERO);
        // The first few load what all clusters share.
        for count in [self.churned.min(100), self.churned, self.churned] {
            let started = Instant::now();
            on.create(count).await?;
            on.delete(count).await?;
            took = started.elapsed();
            tokio::time::sleep(SETTLE).await;
            let manager = subject::status(on.fleet.pid()?.as_raw(), "RssAnon:")?;
            after.push([on.memory("cell")?, on.memory("gateway")?, manager]);
        }
        let what = format!("{} clusters created and deleted", self.churned);
        let mut rows = vec![Row::new(&what, format!("{:.0} s", took.as_secs_f64()), "")];
        for (at, process) in ["cell", "gateway", "manager"].into_iter().enumerate() {
            let figures: Vec<String> = after.iter().map(|round| mebibytes(round[at])).collect();
            let what = format!("{what}, the {process}'s memory: before, after round 1, after round 2");
            rows.push(Row::new(what, figures.join(", "), "back within 10 %"));
        }
        let peak = on.status("cell", "VmHWM:")?;
        rows.push(Row::new(format!("{what}, the cell's memory at its peak"), mebibytes(peak), ""));
        Ok(rows)
    }
}

/// A fleet whose clusters are on every cell, and are called by number.
struct Bench {
    fleet: Fleet,
    org: Slug,
    replicas: u8,
}

impl Bench {
    async fn start(binary: &Path, replicas: u8, doze_after: &str, hibernate_after: &str) -> Result<Bench> {
        let words =
            ["--doze-after", doze_after, "--hibernate-after", hibernate_after].map(str::to_owned).into();
        let fleet = Fleet::start_binary(
            binary,
            Options { cells: replicas, demo: false, words, ..Options::default() },
        )?;
        let org = "dense".parse()?;
        fleet.client()?.create_organization(&org).await?;
        Ok(Bench { fleet, org, replicas })
    }

    async fn token(&self) -> Result<String> {
        let request = CreateToken {
            description: "bench".to_owned(),
            role: Role::Admin,
            organization: Some(self.org.clone()),
            cluster: None,
            expires_in_seconds: None,
        };
        Ok(self.fleet.client()?.create_token(&request).await?.secret)
    }

    async fn create(&self, count: usize) -> Result<()> {
        for first in (0..count).step_by(PER_TOKEN) {
            let manager = self.fleet.client_with(&self.token().await?)?;
            let request =
                |name| CreateCluster { replicas: Some(self.replicas), ..CreateCluster::named(name) };
            let create = async |name| Ok(manager.create_cluster(&self.org, &request(name)).await?);
            each((first..count).take(PER_TOKEN), create).await?;
        }
        Ok(())
    }

    async fn delete(&self, count: usize) -> Result<()> {
        for first in (0..count).step_by(PER_TOKEN) {
            let manager = self.fleet.client_with(&self.token().await?)?;
            let delete = async |name| Ok(manager.delete_cluster(&self.org, &name).await?);
            each((first..count).take(PER_TOKEN), delete).await?;
        }
        self.until_all(None).await
    }

    async fn kubeconfigs(&self, numbers: impl Iterator<Item = usize>) -> Result<Vec<Kubeconfig>> {
        let manager = self.fleet.client()?;
        each(numbers, async |name| Kubeconfig::parse(&manager.kubeconfig(&self.org, &name).await?.kubeconfig))
            .await
    }

    /// `None`: until all are gone.
    async fn until_all(&self, temperature: Option<Temperature>) -> Result<()> {
        let (manager, started) = (self.fleet.client()?, Instant::now());
        loop {
            // What the manager knows is a second old.
            tokio::time::sleep(Duration::from_secs(2)).await;
            let clusters = manager.clusters(&self.org).await?;
            match clusters.iter().filter(|cluster| Some(cluster.temperature) != temperature).count() {
                0 => return Ok(()),
                left => ensure!(started.elapsed() < PATIENCE, "{left} clusters are not {temperature:?}"),
            }
        }
    }

    fn memory(&self, process: &str) -> Result<u64> {
        self.status(process, "RssAnon:")
    }

    fn status(&self, process: &str, field: &str) -> Result<u64> {
        subject::status(*self.fleet.children(process)?.first().context("the process is not running")?, field)
    }

    async fn cpu_ms_per_second(&self, over: Duration) -> Result<f64> {
        let (before, started) = (cell::cpu_ticks(&self.fleet)?, Instant::now());
        tokio::time::sleep(over).await;
        Ok((cell::cpu_ticks(&self.fleet)? - before) as f64 * 10.0 / started.elapsed().as_secs_f64())
    }
}

async fn each<T>(
    numbers: impl Iterator<Item = usize>,
    call: impl AsyncFn(Slug) -> Result<T>,
) -> Result<Vec<T>> {
    let call = &call;
    let calls = numbers.map(|number| async move { call(format!("c{number}").parse()?).await });
    stream::iter(calls).buffer_unordered(AT_ONCE).try_collect().await
}

/// What an idle kubelet does, for ever; it has no tunnel.
async fn node(api: &ApiClient, phase: Duration) -> Result<()> {
    tokio::time::sleep(phase).await;
    let status = json!({"conditions": [{"type": "Ready", "status": "True"}]});
    api.create("/api/v1/nodes", &json!({"metadata": {"name": "n"}, "status": status})).await?;
    let mut lease = api.create(LEASES, &json!({"metadata": {"name": "n"}})).await?;
    let watch = |path| api.request(Method::GET, path).timeout(6 * PATIENCE).send();
    let _watches = try_join_all(WATCHED.map(watch)).await?;
    let mut ticks = tokio::time::interval(RENEW);
    for number in 0..u32::MAX {
        ticks.tick().await;
        renew(api, &mut lease, number).await?;
    }
    Ok(())
}

/// A day's renewals at once.
async fn age(api: &ApiClient) -> Result<()> {
    let mut lease = api.create(LEASES, &json!({"metadata": {"name": "aged"}})).await?;
    for number in 0..10_000 {
        renew(api, &mut lease, number).await?;
    }
    Ok(())
}

async fn renew(api: &ApiClient, lease: &mut Value, number: u32) -> Result<()> {
    let at = format!("2026-01-01T00:00:00.{number:06}Z");
    lease["spec"] = json!({"holderIdentity": "n", "leaseDurationSeconds": 40, "renewTime": at});
    let path = format!("{LEASES}/{}", lease["metadata"]["name"].as_str().context("no name")?);
    let (code, renewed) = api.call(Method::PUT, &path, Some(lease)).await?;
    ensure!(code == 200, "{code} {renewed}");
    *lease = renewed;
    Ok(())
}

fn mebibytes(bytes: u64) -> String {
    format!("{:.1} MiB", bytes as f64 / f64::from(1 << 20))
}
