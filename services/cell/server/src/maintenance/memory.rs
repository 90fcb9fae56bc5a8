//! Samples the cell's memory and applies the reactions that `process::memory` plans.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use tokio::task::JoinHandle;
use tokio::time::Instant;

use crate::process::memory::evict;
use crate::process::resources;
use crate::state::CellState;

/// Interval between samples. Budgets are enforced in between, so it only delays eviction and load shedding.
const SAMPLE_INTERVAL: Duration = crate::peers::HEARTBEAT_INTERVAL.saturating_mul(2);

/// The cell's total is read from a dozen files and rarely changes.
const TOTAL_INTERVAL: Duration = Duration::from_secs(10);

/// Maximum memory that removed clusters may have left in shared caches. Above it, schemas are no longer shared.
const MAX_LEFTOVER_BYTES: u64 = 128 << 20;

/// Samples the cell's memory and reacts to it. Never returns.
pub(crate) async fn run(cell: Arc<CellState>) {
    let mut total_bytes = cell.memory.total_bytes();
    let mut total_read_at = Instant::now();
    let mut eviction: Option<JoinHandle<()>> = None;
    loop {
        base_ticks::tick(SAMPLE_INTERVAL).await;

        if total_read_at.elapsed() >= TOTAL_INTERVAL {
            total_bytes = resources::memory_total_bytes(cell.memory_limit_bytes).unwrap_or(total_bytes);
            total_read_at = Instant::now();
        }

        let mut open = cell.replicas.open_clusters();
        for hosted in &open {
            hosted.memory.is_store_only.store(cell.is_quarantined(hosted.id()), Relaxed);
        }
        let clusters = open.iter().map(|hosted| hosted.memory.clone()).collect();
        cell.memory.record(clusters, total_bytes, resources::resident_bytes().unwrap_or(0));
        tenant_registry::set_schema_sharing(cell.memory.leftover_bytes() <= MAX_LEFTOVER_BYTES);
        open.iter().for_each(|hosted| cell.update_memory_limit(hosted));

        open.retain(|hosted| hosted.memory.account.is_under_pressure());
        for hosted in open.iter().filter(|hosted| hosted.memory.must_stop_loops()) {
            hosted.memory.over_limit.notify_waiters();
        }

        if !open.is_empty() && eviction.as_ref().is_none_or(|running| running.is_finished()) {
            let now_ms = cell.clock.now().as_millisecond();
            #[expect(clippy::disallowed_methods, reason = "each cluster is charged for its part")]
            let task = tokio::task::spawn_blocking(move || {
                for hosted in open {
                    hosted.frontend.share.charge(|| evict(&hosted.memory, hosted.plane(), now_ms));
                }
            });
            eviction = Some(task);
        }
    }
}
