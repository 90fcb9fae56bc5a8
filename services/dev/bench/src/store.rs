//! The store by itself, and a large cluster's restart.
//!
//! Each store is asked as its API server asks it: ours by a call within this process, sealed and synced as in a cell;
//! etcd over gRPC on loopback, without TLS. So our CPU includes making the load and no network, etcd's the reverse.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use base_ids::{CellId, TenantId};
use dev_testkit::{ApiClient, Fleet, Options};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::json;
use store_mvcc::{Command, Expect, Key, Op, Value};
use store_raft::{Group, Host, HostConfig, KeyFile};
use tokio::task::JoinSet;

use crate::etcd::Etcd;
use crate::load::{self, IN_FLIGHT};
use crate::subject::{Subject, cpu_ticks};
use crate::table::Row;

const VALUE_BYTES: usize = 1024;
/// Keys that puts go round in, over all groups.
const KEYS: usize = 32_768;
const MANY_IN_FLIGHT: usize = 1000;
const GROUPS: [usize; 4] = [1, 16, 128, 1024];
const PATIENCE: Duration = Duration::from_secs(60);

#[derive(Debug, clap::Args)]
pub struct Store {
    /// An etcd program to measure beside the store, on the same disk
    #[arg(long, value_name = "PROGRAM")]
    etcd: Option<PathBuf>,
    /// Puts for each figure of the store
    #[arg(long, default_value_t = 60_000, value_parser = crate::at_least_one)]
    puts: usize,
    /// Puts a second that are offered, however many groups share them
    #[arg(long, default_value_t = 10_000, value_parser = crate::at_least_one)]
    offered: usize,
    /// Pods, and as many ConfigMaps, of the cluster that is restarted
    #[arg(long, default_value_t = 50_000, value_parser = crate::at_least_one)]
    restarted: usize,
}

#[derive(Clone, Copy)]
struct Load {
    puts: usize,
    in_flight: usize,
    /// A second; as many as are taken without it.
    offered: Option<usize>,
}

struct Rates {
    per_second: f64,
    per_cpu_second: f64,
}

impl Store {
    /// One group, beside etcd if there is one.
    pub async fn puts(&self) -> Result<Vec<Row>> {
        let mut rows = Vec::new();
        for in_flight in [IN_FLIGHT, MANY_IN_FLIGHT] {
            let load = Load { puts: self.puts, in_flight, offered: None };
            let what = format!("{} puts of 1 KiB, {in_flight} in flight", self.puts);
            let show =
                |rates: &Rates| format!("{:.0}/s, {:.0}/CPU-s", rates.per_second, rates.per_cpu_second);
            let (ours, _) = of_groups(1, load).await?;
            rows.push(Row::new(format!("{what}, one group, in process"), show(&ours), ""));
            let Some(program) = &self.etcd else { continue };
            let etcd = Arc::new(Etcd::start(program).await?);
            let pid = etcd.pid();
            let put = move |number: usize| {
                let etcd = etcd.clone();
                async move {
                    etcd.put(format!("/registry/things/{}", number % KEYS), vec![b'x'; VALUE_BYTES]).await
                }
            };
            let theirs = load.run(pid, put).await?;
            let ratios = format!(
                "{:.1}×, {:.1}× per CPU-s",
                ours.per_second / theirs.per_second,
                ours.per_cpu_second / theirs.per_cpu_second
            );
            rows.push(Row::new(format!("{what}, etcd, over gRPC"), show(&theirs), ""));
            rows.push(Row::new(format!("{what}, ratio to etcd"), ratios, "1×, 2× per CPU-s"));
        }
        Ok(rows)
    }

    /// The same load over more and more groups: at a fixed rate, and with a fixed number in flight.
    pub async fn groups(&self) -> Result<Vec<Row>> {
        let mut rows = Vec::new();
        for (offered, what) in [
            (Some(self.offered), format!("{}/s offered", self.offered)),
            (None, format!("{MANY_IN_FLIGHT} in flight")),
        ] {
            let mut of_one = None;
            for groups in GROUPS.into_iter().filter(|groups| *groups <= self.puts) {
                let (rates, syncs) =
                    of_groups(groups, Load { puts: self.puts, in_flight: MANY_IN_FLIGHT, offered }).await?;
                let percent = 100.0 * rates.per_second / *of_one.get_or_insert(rates.per_second);
                let figure = format!("{:.0}/s ({percent:.0} %), {syncs:.0} fsyncs/s", rates.per_second);
                rows.push(Row::new(
                    format!("puts of 1 KiB, {what}, {groups} groups"),
                    figure,
                    "within 20 %, constant log fsyncs",
                ));
            }
        }
        Ok(rows)
    }

    /// From kill -9 of the cell until a write goes through the gateway again, its supervisor's pause included.
    pub async fn restart(&self, binary: &Path) -> Result<Vec<Row>> {
        const PODS: &str = "/api/v1/namespaces/default/pods";
        const MAPS: &str = "/api/v1/namespaces/default/configmaps";
        let fleet = Fleet::start_binary(binary, Options::default())?;
        let (config, count) = (fleet.kubeconfig()?, self.restarted);
        let api = ApiClient::new(&config)?;
        load::writes(&Subject::cluster(&fleet, fleet.kubeconfig()?)?, "default", count).await?;
        until(async || api.get("/api/v1/namespaces/default/serviceaccounts/default").await).await?;
        let create = move |number| {
            let api = api.clone();
            async move { api.create(PODS, &load::pod(number)).await.map(drop) }
        };
        Load { puts: count, in_flight: IN_FLIGHT, offered: None }.run(std::process::id(), create).await?;
        let cell = *fleet.children("cell")?.first().context("no cell is running")?;
        let (api, killed) = (ApiClient::new(&config)?, Instant::now());
        kill(Pid::from_raw(cell), Signal::SIGKILL)?;
        until(async || api.create(MAPS, &json!({"metadata": {"generateName": "after-"}})).await).await?;
        let took = killed.elapsed();
        for path in [PODS, MAPS] {
            let more = api.get(&format!("{path}?limit=1")).await?["metadata"]["remainingItemCount"].as_u64();
            ensure!(more.unwrap_or(0) + 1 >= count as u64, "{path} has lost objects: {more:?} of {count}");
        }
        let what = format!("kill -9 to the next write, {count} pods and {count} ConfigMaps");
        Ok(vec![Row::new(what, format!("{:.2} s", took.as_secs_f64()), "under 3 s")])
    }
}

/// On a fresh host; also the log's fsyncs per second.
async fn of_groups(count: usize, load: Load) -> Result<(Rates, f64)> {
    let directory = tempfile::tempdir()?;
    let mut config = HostConfig::new(CellId::generate());
    config.vault = Some(Arc::new(KeyFile::make(&directory.path().join("provider.key"))?));
    let host = Host::open(directory.path(), config).await?;
    let mut groups = Vec::new();
    for _ in 0..count {
        groups.push(host.create(TenantId::generate(), Command::default()).await?);
    }
    let groups: Arc<[Group]> = groups.into();
    let put = move |number: usize| {
        let group = groups[number % count].clone();
        let key = Key::new("things", (number % KEYS).to_string());
        let value = Value { body: vec![b'x'; VALUE_BYTES].into(), ..Value::default() };
        let ops = vec![Op::Put { key, value, expect: Expect::Any, expires_at_ms: None, shared: false }];
        async move { Ok(group.write(Command { ops, ..Command::default() }).await.map(drop)?) }
    };
    // Active groups are what is measured: the first write of each opens its Raft.
    Load { puts: count, in_flight: IN_FLIGHT, offered: None }.run(std::process::id(), put.clone()).await?;
    let before = host.log_stats().syncs;
    let rates = load.run(std::process::id(), put).await?;
    let syncs = (host.log_stats().syncs - before) as f64 * rates.per_second / load.puts as f64;
    host.close().await;
    Ok((rates, syncs))
}

impl Load {
    /// Calls `put` with each number once, and counts the CPU of process `pid` meanwhile.
    async fn run<F>(self, pid: u32, put: impl Fn(usize) -> F + Clone + Send + 'static) -> Result<Rates>
    where
        F: Future<Output = Result<()>> + Send,
    {
        let pid = i32::try_from(pid)?;
        let (next, ticks, started) = (Arc::new(AtomicUsize::new(0)), cpu_ticks(pid)?, Instant::now());
        let mut writers = JoinSet::new();
        for _ in 0..self.in_flight {
            let (next, put) = (next.clone(), put.clone());
            writers.spawn(async move {
                loop {
                    let number = next.fetch_add(1, Ordering::Relaxed);
                    if number >= self.puts {
                        return anyhow::Ok(());
                    }
                    if let Some(rate) = self.offered {
                        tokio::time::sleep_until(
                            (started + Duration::from_secs_f64(number as f64 / rate as f64)).into(),
                        )
                        .await;
                    }
                    let written = put(number);
                    written.await?;
                }
            });
        }
        writers.join_all().await.into_iter().collect::<Result<()>>()?;
        let (puts, cpu_seconds) = (self.puts as f64, (cpu_ticks(pid)? - ticks).max(1) as f64 / 100.0);
        Ok(Rates { per_second: puts / started.elapsed().as_secs_f64(), per_cpu_second: puts / cpu_seconds })
    }
}

async fn until<T>(attempt: impl AsyncFn() -> Result<T>) -> Result<T> {
    let started = Instant::now();
    loop {
        match attempt().await {
            Err(_) if started.elapsed() < PATIENCE => tokio::time::sleep(Duration::from_millis(10)).await,
            outcome => return outcome,
        }
    }
}
