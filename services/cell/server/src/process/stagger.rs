//! Staggers the start of controllers on new leaders.
//!
//! When a cell fails, its peers become leaders of hundreds of clusters within a second. Each cluster's
//! controllers list all objects and write their Leases, which costs several times as much as the election. If
//! they all started at once, they would take CPU from the remaining elections. Clients wait for elections,
//! not for controllers.

use std::time::Duration;

use tokio::sync::{Mutex, watch};
use tokio::time::Instant;

/// Interval between two starts: several times the CPU time that a small cluster needs to start. A thousand
/// clusters then start in about the time that upstream's controllers wait for a dead leader's Lease.
const START_INTERVAL: Duration = Duration::from_millis(15);

/// This many waiting leaders indicate a burst of elections or creations. Starts are then delayed until no
/// leader has arrived for [`QUIET_PERIOD`].
const BURST_THRESHOLD: usize = 8;
const QUIET_PERIOD: Duration = Duration::from_millis(300);

/// Maximum time that a leader waits for a burst to end, because it may never end.
const MAX_BURST_WAIT: Duration = Duration::from_secs(3);

#[derive(Default)]
pub(crate) struct StartStagger {
    /// Earliest time of the next start.
    next_start: Mutex<Option<Instant>>,
    /// Arrival time of the latest leader. Each waiting leader holds one receiver.
    arrivals: watch::Sender<Option<Instant>>,
}

impl StartStagger {
    /// Waits for this leader's turn, in arrival order. Returns immediately if no other leader arrived just
    /// before.
    pub(crate) async fn wait_for_turn(&self) {
        let mut arrivals = self.arrivals.subscribe();
        let arrived = Instant::now();
        self.arrivals.send_replace(Some(arrived));
        let mut next_start = self.next_start.lock().await;
        while self.arrivals.receiver_count() >= BURST_THRESHOLD {
            let until = (arrivals.borrow_and_update().unwrap_or(arrived) + QUIET_PERIOD)
                .min(arrived + MAX_BURST_WAIT);
            if until <= Instant::now() {
                break;
            }
            tokio::time::sleep_until(until).await;
        }
        if let Some(start_at) = next_start.filter(|start_at| *start_at > Instant::now()) {
            tokio::time::sleep_until(start_at).await;
        }
        *next_start = Some(Instant::now() + START_INTERVAL);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_concurrent_starts_wait() {
        let stagger = StartStagger::default();
        let waited = async || {
            let arrived = Instant::now();
            stagger.wait_for_turn().await;
            arrived.elapsed()
        };
        assert_eq!(
            tokio::join!(biased; waited(), waited(), waited()),
            (Duration::ZERO, START_INTERVAL, 2 * START_INTERVAL)
        );
        tokio::time::sleep(START_INTERVAL).await;
        assert_eq!(waited().await, Duration::ZERO);
    }

    #[tokio::test(start_paused = true)]
    async fn waits_for_burst_to_end_up_to_a_limit() {
        for (leaders, min_ms, max_ms) in [(500, 600, 900), (10_000, 3_000, 3_100)] {
            let stagger = StartStagger::default();
            let waited = async |number| {
                tokio::time::sleep(Duration::from_millis(number)).await;
                let arrived = Instant::now();
                stagger.wait_for_turn().await;
                arrived.elapsed().as_millis()
            };
            let waits = futures::future::join_all((0..leaders).map(waited)).await;
            assert!((min_ms..max_ms).contains(&waits[4]), "{leaders}: {} ms", waits[4]);
        }
    }
}
