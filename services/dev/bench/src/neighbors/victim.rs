//! The innocent tenant: a steady load whose failures and latency are measured.
//!
//! It has its own thread and runtime, so that the attacker's client code cannot delay it. The schedule is an open loop:
//! a request's latency counts from the time that it was due, so a stall shows in every request that it delays.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use serde_json::json;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until, timeout};

use super::client::{Call, Client, Endpoint};
use super::{CONFIG_MAPS, Tenant};
use crate::subject::proc_status_bytes;

/// Interval at which the cells' memory is read. Resetting the kernel's own peak would need root.
const TICK: Duration = Duration::from_millis(5);
/// Gives 50 requests a second. Reads and writes alternate.
const TICKS_PER_REQUEST: u32 = 4;
/// Gives 20 requests a second to the manager.
const TICKS_PER_MANAGER_REQUEST: u32 = 10;
/// Every fourth of them writes to the manager's database.
const TICKS_PER_MANAGER_WRITE: u32 = 4 * TICKS_PER_MANAGER_REQUEST;
/// Gives 10 probes a second.
const TICKS_PER_PROBE: u32 = 20;
/// A request that takes longer has failed.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// The field of `/proc/PID/status` with the resident memory, without the pages of the binary.
const RESIDENT_FIELD: &str = "RssAnon:";

/// The outcome of one request.
pub struct Sample {
    pub due: Instant,
    pub latency: Duration,
    pub error: Option<anyhow::Error>,
}

pub struct VictimReport {
    pub requests: Vec<Sample>,
    pub manager_requests: Vec<Sample>,
    pub probes: Vec<Sample>,
    /// The largest growth of any cell's resident memory since the start.
    pub memory_growth_bytes: u64,
}

pub struct RunningVictim {
    stop: Arc<AtomicBool>,
    thread: JoinHandle<Result<VictimReport>>,
}

impl RunningVictim {
    /// Starts the load on the victim's cluster and on the manager. A `probe` is sent in addition, each time on a new
    /// connection.
    pub fn start(victim: &Tenant, probe: Option<(Endpoint, Call)>, cell_pids: Vec<i32>) -> RunningVictim {
        let stop = Arc::new(AtomicBool::new(false));
        let stop_flag = stop.clone();
        let cluster = victim.cluster.clone();
        let manager = victim.manager.clone();
        let thread = std::thread::spawn(move || {
            super::runtime()?.block_on(run(cluster, manager, probe, &cell_pids, &stop_flag))
        });
        RunningVictim { stop, thread }
    }

    /// Stops the load and waits for the requests that are still running.
    pub fn finish(self) -> Result<VictimReport> {
        self.stop.store(true, Ordering::Relaxed);
        self.thread.join().map_err(|_| anyhow!("the victim's thread panicked"))?
    }
}

async fn run(
    cluster: Endpoint,
    manager: Endpoint,
    probe: Option<(Endpoint, Call)>,
    cell_pids: &[i32],
    stop: &AtomicBool,
) -> Result<VictimReport> {
    let client = cluster.client()?;
    let manager = manager.client()?;
    let path = format!("{CONFIG_MAPS}/m0");
    let resident_bytes = |pid: &i32| proc_status_bytes(*pid, RESIDENT_FIELD);
    let initial_bytes: Vec<u64> = cell_pids.iter().map(resident_bytes).collect::<Result<_>>()?;
    let mut memory_growth_bytes = 0;

    let mut requests = JoinSet::new();
    let mut manager_requests = JoinSet::new();
    let mut probes = JoinSet::new();
    let started = Instant::now();
    for tick in (0..u32::MAX).take_while(|_| !stop.load(Ordering::Relaxed)) {
        let due = started + TICK * tick;
        sleep_until(due).await;

        if tick.is_multiple_of(2 * TICKS_PER_REQUEST) {
            requests.spawn(measure(client.clone(), Call::get(&path), due));
        } else if tick.is_multiple_of(TICKS_PER_REQUEST) {
            let write = Call::patch(&path, json!({"data": {"tick": tick.to_string()}}));
            requests.spawn(measure(client.clone(), write, due));
        }

        // An empty patch stores its audit event, and leaves the cell alone.
        if tick % TICKS_PER_MANAGER_WRITE == 1 {
            manager_requests.spawn(measure(manager.clone(), Call::patch("", json!({})), due));
        } else if tick % TICKS_PER_MANAGER_REQUEST == 1 {
            manager_requests.spawn(measure(manager.clone(), Call::get(""), due));
        }

        // Probes fall between the requests.
        if let Some((endpoint, call)) = probe.as_ref().filter(|_| tick % TICKS_PER_PROBE == 2) {
            probes.spawn(measure(endpoint.client()?, call.clone(), due));
        }

        for (pid, initial) in cell_pids.iter().zip(&initial_bytes) {
            // This fails if the cell has exited, which the caller detects.
            let growth = resident_bytes(pid).unwrap_or_default().saturating_sub(*initial);
            memory_growth_bytes = memory_growth_bytes.max(growth);
        }
    }

    Ok(VictimReport {
        requests: requests.join_all().await,
        manager_requests: manager_requests.join_all().await,
        probes: probes.join_all().await,
        memory_growth_bytes,
    })
}

async fn measure(client: Client, call: Call, due: Instant) -> Sample {
    let error = send_once(&client, &call).await.err();
    Sample { due, latency: due.elapsed(), error }
}

/// Sends a request without retries.
///
/// # Errors
/// Fails unless the expected response arrives in time.
pub async fn send_once(client: &Client, call: &Call) -> Result<()> {
    let reply = timeout(REQUEST_TIMEOUT, client.send(call)).await.context("no response")??;
    ensure!(call.is_expected(&reply), "{}", call.describe(&reply));
    Ok(())
}

/// Returns the 99th percentile of the latencies of the requests that were due at or after `since`.
pub fn p99(samples: &[Sample], since: Instant) -> Option<Duration> {
    let selected = samples.iter().filter(|sample| sample.due >= since);
    let mut latencies: Vec<Duration> = selected.map(|sample| sample.latency).collect();
    latencies.sort_unstable();
    latencies.get((latencies.len() * 99).div_ceil(100).checked_sub(1)?).copied()
}
