//! Measures what a cluster with replicas in three zones costs a month: requests to the bucket, traffic and cells.
//!
//! The prices are those of AWS in 2026. `docs/performance.md` repeats them.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use base_ids::ClusterId;
use dev_testkit::{ApiClient, Kubeconfig, S3Server};
use futures::future::try_join_all;
use reqwest::Method;
use serde_json::json;
use tokio::time::{Instant, MissedTickBehavior};

use crate::density::{DensityFleet, mebibytes};
use crate::subject::ServerUnderTest;
use crate::table::ResultRow;
use crate::traffic::TrafficReading;
use crate::{at_least_one, tenants};

const ZONES: u8 = 3;
const MONTH: Duration = Duration::from_secs(730 * 3600);

/// Prices in dollars. A listing costs as much as a write.
const WRITE_PRICE: f64 = 5e-6;
const READ_PRICE: f64 = 0.4e-6;
const BYTE_PRICE: f64 = 0.02e-9;
const MONTHLY_MACHINE_PRICE: f64 = 0.32 * 730.0;
/// The part of a machine with 8 cores and 16 GiB that clusters may use, so that two cells can take over from a third.
const USABLE_CORES: f64 = 8.0 / 2.0;
const USABLE_BYTES: f64 = (16u64 << 30) as f64 * 2.0 / 3.0;

const OCCASIONAL_CHANGE_INTERVAL: Duration = Duration::from_secs(10);
const FREQUENT_CHANGE_INTERVAL: Duration = Duration::from_millis(500);
/// Time for the first flushes, and for the followers to fetch their backup keys.
const WARM_UP_TIME: Duration = Duration::from_secs(45);
const IDLE_WINDOW: Duration = Duration::from_secs(30);

#[derive(Debug, clap::Args)]
pub struct CostBench {
    /// Seconds for which the sections `bucket` and `cost` are measured. The default includes all periodic requests
    #[arg(long, default_value_t = 600, value_parser = clap::value_parser!(u64).range(1..))]
    cost_seconds: u64,
    /// Number of realistic tenants in the section `cost`
    #[arg(long, default_value_t = 30, value_parser = at_least_one)]
    cost_tenants: usize,
}

/// A fleet with one cell in each zone, and its bucket.
struct ZonedFleet {
    bench: DensityFleet,
    s3: S3Server,
    _dir: tempfile::TempDir,
}

/// Requests to the bucket, per minute.
struct RequestRates {
    writes: f64,
    reads: f64,
}

impl CostBench {
    /// Measures the requests of two clusters that change one object at different rates.
    pub async fn bucket(&self, binary: &Path) -> Result<Vec<ResultRow>> {
        let fleet = ZonedFleet::start(binary).await?;
        fleet.bench.create(2).await?;
        let configs = fleet.bench.kubeconfigs(0..2).await?;
        let window = Duration::from_secs(self.cost_seconds);

        let measure = async {
            tokio::time::sleep(WARM_UP_TIME.min(window)).await;
            let earlier = fleet.s3.requests().len();
            tokio::time::sleep(window).await;
            fleet.s3.requests().split_off(earlier)
        };
        let requests = tokio::select! {
            requests = measure => requests,
            ended = change_object(&configs[0], OCCASIONAL_CHANGE_INTERVAL) => bail!("a client has stopped: {ended:?}"),
            ended = change_object(&configs[1], FREQUENT_CHANGE_INTERVAL) => bail!("a client has stopped: {ended:?}"),
        };

        let ids = cluster_ids(&configs)?;
        let rates =
            |select: &dyn Fn(&str) -> bool| RequestRates::count(&requests, select, window).to_string();
        Ok(vec![
            ResultRow::new("bucket requests, one write every 10 s", rates(&|path| path.contains(&ids[0]))),
            ResultRow::new("the same, two writes a second", rates(&|path| path.contains(&ids[1]))),
            ResultRow::new(
                "the same, the fleet's own",
                rates(&|path| !ids.iter().any(|id| path.contains(id))),
            ),
        ])
    }

    /// Measures realistic tenants that also change an object every ten seconds.
    pub async fn realistic_tenant(&self, binary: &Path) -> Result<Vec<ResultRow>> {
        let fleet = ZonedFleet::start(binary).await?;
        let bench = &fleet.bench;
        let baseline_bytes = bench.memory("cell")?;
        bench.create(self.cost_tenants).await?;
        let configs = bench.kubeconfigs(0..self.cost_tenants).await?;
        let server = ServerUnderTest::cluster(&bench.fleet, configs[0].clone())?;
        tenants::install_packages(&configs).await?;

        let window = Duration::from_secs(self.cost_seconds);
        let count = self.cost_tenants as f64;
        let measure = async {
            tokio::time::sleep(WARM_UP_TIME.min(window)).await;
            let earlier_requests = fleet.s3.requests().len();
            let between_cells = TrafficReading::between_cells(&bench.fleet)?;
            // This is the gateway's port. The same bytes pass again between the gateway and a cell.
            let with_clients = TrafficReading::of_ports(vec![configs[0].address.port()])?;
            let cpu_before = server.cpu()?;
            tokio::time::sleep(window).await;

            let ids = cluster_ids(&configs)?;
            let requests = fleet.s3.requests().split_off(earlier_requests);
            let is_of_tenant = |path: &str| ids.iter().any(|id| path.contains(id));
            let per_second = |amount: f64| amount / window.as_secs_f64() / count;
            anyhow::Ok(TenantUsage {
                cores: per_second(server.cpu()?.since(&cpu_before).as_secs_f64()),
                replica_bytes: bench.memory("cell")?.saturating_sub(baseline_bytes) as f64 / count,
                requests: RequestRates::count(&requests, &is_of_tenant, window.mul_f64(count)),
                cell_bytes_per_second: per_second(between_cells.bytes_since()? as f64),
                client_bytes_per_second: per_second(with_clients.bytes_since()? as f64),
            })
        };

        let changes = configs.iter().map(|config| change_object(config, OCCASIONAL_CHANGE_INTERVAL));
        tokio::select! {
            usage = tenants::while_active(&configs, measure) => Ok(usage?.rows()),
            ended = try_join_all(changes) => bail!("a client has stopped: {ended:?}"),
        }
    }
}

/// Measures all processes of a fleet with three cells and two clusters that have no clients.
pub async fn idle_fleet(binary: &Path) -> Result<Vec<ResultRow>> {
    let bench = DensityFleet::start(binary, ZONES, "5m", "15m").await?;
    bench.create(2).await?;
    let config = bench.kubeconfigs(0..1).await?.remove(0);
    let server = ServerUnderTest::cluster(&bench.fleet, config)?;
    tokio::time::sleep(IDLE_WINDOW).await;

    let before = server.cpu()?;
    tokio::time::sleep(IDLE_WINDOW).await;
    let after = server.cpu()?;
    let percent = 100.0 * after.since(&before).div_duration_f64(IDLE_WINDOW);
    let switches = after.switches_since(&before) / IDLE_WINDOW.as_secs();
    Ok(vec![
        ResultRow::new("an idle fleet of three cells and two clusters", format!("{percent:.1} % of a core")),
        ResultRow::new("the same, context switches", format!("{switches}/s")),
    ])
}

impl ZonedFleet {
    async fn start(binary: &Path) -> Result<ZonedFleet> {
        let s3 = S3Server::start([127, 0, 0, 1].into(), &[])?;
        let dir = tempfile::tempdir()?;
        let mut args = s3.up_args(dir.path())?;
        args.push(format!("--zones={ZONES}"));
        Ok(ZonedFleet { bench: DensityFleet::start_with(binary, ZONES, args).await?, s3, _dir: dir })
    }
}

impl RequestRates {
    /// Counts the `requests` of an [`S3Server`] whose path `select` accepts. Deletions are free.
    fn count(requests: &[String], select: &dyn Fn(&str) -> bool, window: Duration) -> RequestRates {
        let per_minute = |methods: &[&str]| {
            let parsed = requests.iter().filter_map(|request| request.split_once(' '));
            let count = parsed.filter(|(method, path)| methods.contains(method) && select(path)).count();
            count as f64 * 60.0 / window.as_secs_f64()
        };
        RequestRates { writes: per_minute(&["PUT", "POST", "LIST"]), reads: per_minute(&["GET", "HEAD"]) }
    }

    fn monthly_cost(&self) -> f64 {
        (self.writes * WRITE_PRICE + self.reads * READ_PRICE) * MONTH.as_secs_f64() / 60.0
    }
}

impl std::fmt::Display for RequestRates {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let RequestRates { writes, reads } = self;
        write!(
            f,
            "{writes:.1} PUTs or LISTs and {reads:.1} GETs a minute: ${:.2} a month",
            self.monthly_cost()
        )
    }
}

/// The average use of one tenant, including its part of the fleet's own.
struct TenantUsage {
    cores: f64,
    replica_bytes: f64,
    requests: RequestRates,
    cell_bytes_per_second: f64,
    client_bytes_per_second: f64,
}

impl TenantUsage {
    fn monthly_cell_cost(&self) -> f64 {
        let machines =
            f64::max(self.cores / USABLE_CORES, f64::from(ZONES) * self.replica_bytes / USABLE_BYTES);
        machines * MONTHLY_MACHINE_PRICE
    }

    /// Assumes that every client is in another zone than its cell.
    fn monthly_traffic_cost(&self) -> f64 {
        (self.cell_bytes_per_second + self.client_bytes_per_second) * MONTH.as_secs_f64() * BYTE_PRICE
    }

    fn rows(&self) -> Vec<ResultRow> {
        let cells = self.monthly_cell_cost();
        let traffic = self.monthly_traffic_cost();
        let total = cells + self.requests.monthly_cost() + traffic;
        let memory = mebibytes(self.replica_bytes as u64);
        vec![
            ResultRow::new(
                "a realistic tenant that also changes an object every 10 s, cells",
                format!("{:.1} ms/s and {memory} per replica: ${cells:.2} a month", 1000.0 * self.cores),
            ),
            ResultRow::new("the same, bucket", self.requests.to_string()),
            ResultRow::new(
                "the same, traffic",
                format!(
                    "{:.0} B/s between cells and {:.0} B/s with clients: ${traffic:.2} a month",
                    self.cell_bytes_per_second, self.client_bytes_per_second
                ),
            ),
            ResultRow::new("the same, in total", format!("${total:.2} a month")),
        ]
    }
}

fn cluster_ids(configs: &[Kubeconfig]) -> Result<Vec<String>> {
    let id = |config: &Kubeconfig| ClusterId::from_dns_label(config.server_name.split('.').next()?);
    configs
        .iter()
        .map(|config| Ok(id(config).context("a server name has no cluster ID")?.to_string()))
        .collect()
}

/// Replaces a ConfigMap of 1 KiB at every `interval`, until the future is dropped or a request fails.
async fn change_object(config: &Kubeconfig, interval: Duration) -> Result<()> {
    const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";
    let api = ApiClient::new(config)?;
    let mut object = api.create(CONFIG_MAPS, &json!({"metadata": {"name": "status"}})).await?;

    // Real clients start at unrelated times.
    let phase = interval.mul_f64(f64::from(uuid::Uuid::new_v4().as_bytes()[0]) / 256.0);
    let mut ticks = tokio::time::interval_at(Instant::now() + phase, interval);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    for number in 0..u64::MAX {
        ticks.tick().await;
        object["data"] = json!({"text": format!("{number:01024}")});
        let (code, replaced) = api.call(Method::PUT, &format!("{CONFIG_MAPS}/status"), Some(&object)).await?;
        ensure!(code == 200, "{code} {replaced}");
        object = replaced;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn costs_follow_from_the_prices() {
        let requests = [("PUT /a", 11), ("LIST /a", 1), ("GET /a", 34), ("DELETE /a", 5), ("PUT /b", 9)];
        let requests: Vec<String> =
            requests.iter().flat_map(|(line, count)| vec![(*line).to_owned(); *count]).collect();
        let requests = RequestRates::count(&requests, &|path| path == "/a", Duration::from_secs(60));
        assert_eq!(requests.to_string(), "12.0 PUTs or LISTs and 34.0 GETs a minute: $3.22 a month");

        let usage = TenantUsage {
            cores: 0.012,
            replica_bytes: 1e6,
            requests,
            cell_bytes_per_second: 4000.0,
            client_bytes_per_second: 6000.0,
        };
        let cents = |dollars: f64| (100.0 * dollars).round();
        assert_eq!([usage.monthly_cell_cost(), usage.monthly_traffic_cost()].map(cents), [70.0, 53.0]);
        let large = TenantUsage { replica_bytes: f64::from(20 << 20), ..usage };
        assert_eq!(cents(large.monthly_cell_cost()), 128.0, "memory limits this tenant's cells");
    }
}
