//! Tests the store with real processes and real faults: signals, packet filters, full file systems, clock
//! skew and corrupt files. Histories are checked against the same invariants as in the simulator.
//!
//! Not here: event orders that take thousands of attempts to occur (`dev/simulator`), and the gateway's role
//! in a failover (`replicas.rs`).

mod cells;
mod clients;
mod fsync;
mod lag;
mod pause;
mod refusals;
mod rounds;
mod soak;
mod tenancy;

use std::time::{Duration, Instant};

use anyhow::{Context, Result};

pub use clients::{revision, version};

/// Time limit for any wait. It is far longer than a busy machine needs.
const LONG_TIMEOUT: Duration = Duration::from_secs(90);

/// Retries `attempt` until it succeeds. On timeout, returns the last error.
async fn eventually<T>(description: &str, mut attempt: impl AsyncFnMut() -> Result<T>) -> Result<T> {
    let deadline = Instant::now() + LONG_TIMEOUT;
    loop {
        match attempt().await {
            Err(_) if Instant::now() < deadline => tokio::time::sleep(Duration::from_millis(100)).await,
            outcome => return outcome.with_context(|| format!("timed out waiting until {description}")),
        }
    }
}
