//! The store on real processes, under real faults: signals, packet filters, full file systems, wrong clocks and
//! damaged files. Histories go to the same invariants as the simulator's.
//!
//! Not here: orders of events that take thousands of tries to meet (`dev/simulator`), and the gateway's part in a
//! failover (`replicas.rs`).

mod cells;
mod clients;
mod fsync;
mod pause;
mod refusals;
mod rounds;
mod soak;
mod tenancy;

use std::time::{Duration, Instant};

use anyhow::{Context, Result};

/// For anything to come true; far more than it takes on a busy machine.
const PATIENCE: Duration = Duration::from_secs(90);

/// Tries until it succeeds; the last error is the one that is reported.
async fn eventually<T>(what: &str, mut attempt: impl AsyncFnMut() -> Result<T>) -> Result<T> {
    let deadline = Instant::now() + PATIENCE;
    loop {
        match attempt().await {
            Err(_) if Instant::now() < deadline => tokio::time::sleep(Duration::from_millis(100)).await,
            outcome => return outcome.with_context(|| format!("timed out waiting until {what}")),
        }
    }
}
