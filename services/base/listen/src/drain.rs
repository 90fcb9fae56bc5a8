//! Spreads the closing of connections over the drain timeout, so that their clients do not all reconnect at
//! once.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;

/// Time that a connection gets to close after its turn. A cell allows running requests five seconds. It does not
/// close upgraded connections, such as `kubectl exec`.
pub const CLOSE_GRACE_PERIOD: Duration = Duration::from_secs(6);

/// Maximum interval between two turns. Twenty reconnects a second are no load, so a server with few
/// connections does not need the whole timeout.
const MAX_TURN_INTERVAL: Duration = Duration::from_millis(50);

/// Gives each connection a turn to close.
#[derive(Default)]
pub struct DrainSchedule {
    /// The first turn and the interval between turns. `None` until the drain starts.
    turns: watch::Sender<Option<(Instant, Duration)>>,
    next_turn: AtomicU32,
}

impl DrainSchedule {
    /// Starts the drain. The last of `connections` gets its turn a grace period before `timeout` ends.
    pub fn start(&self, connections: usize, timeout: Duration) {
        let window = timeout - CLOSE_GRACE_PERIOD.min(timeout / 2);
        let interval = window / u32::try_from(connections).unwrap_or(u32::MAX).max(1);
        self.turns.send_replace(Some((Instant::now(), interval.min(MAX_TURN_INTERVAL))));
    }

    /// Resolves when the calling connection should close.
    pub async fn wait_for_turn(&self) {
        let turns = self.turns.subscribe().wait_for(Option::is_some).await.ok().and_then(|turns| *turns);
        // The channel cannot close, because `self` holds its sender.
        let Some((first, interval)) = turns else { return };
        tokio::time::sleep_until(first + interval * self.next_turn.fetch_add(1, Ordering::Relaxed)).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn turns_are_spread_and_leave_a_grace_period() {
        for (connections, timeout_s, expected_last_ms) in [(3, 30, 100), (1_000, 30, 23_976), (100, 2, 990)] {
            let schedule = DrainSchedule::default();
            let started = Instant::now();
            schedule.start(connections, Duration::from_secs(timeout_s));
            for _ in 0..connections {
                schedule.wait_for_turn().await;
            }
            assert_eq!(started.elapsed().as_millis(), expected_last_ms, "{connections} connections");
        }
    }
}
