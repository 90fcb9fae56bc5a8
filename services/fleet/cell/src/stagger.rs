//! New leaders start their controllers one after the other.
//!
//! When a cell dies, its peers come to lead hundreds of clusters within a second. The controllers of each list
//! everything and write their Leases, which costs several times what the election did; started at once they take the
//! processors from the elections that are still to come. Clients wait for those, and not for controllers.

use std::time::Duration;

use tokio::sync::{Mutex, watch};
use tokio::time::Instant;

/// Some times what a small cluster's start computes. A thousand have their controllers after as long as upstream's
/// wait for a dead leader's Lease.
const APART: Duration = Duration::from_millis(15);

/// So many waiting are a wave of elections or creations, which goes first until none has come for a [`LULL`].
const WAVE: usize = 8;
const LULL: Duration = Duration::from_millis(300);
/// How long a leader lets a wave go first, which may never end.
const WAVE_PATIENCE: Duration = Duration::from_secs(3);

#[derive(Default)]
pub(crate) struct Stagger {
    /// When the next start may be.
    next: Mutex<Option<Instant>>,
    /// When the last leader came; it has a receiver for each that waits.
    arrivals: watch::Sender<Option<Instant>>,
}

impl Stagger {
    /// First come, first served; at once if nobody came just before.
    pub(crate) async fn turn(&self) {
        let (mut arrivals, came) = (self.arrivals.subscribe(), Instant::now());
        self.arrivals.send_replace(Some(came));
        let mut next = self.next.lock().await;
        while self.arrivals.receiver_count() >= WAVE {
            let until = (arrivals.borrow_and_update().unwrap_or(came) + LULL).min(came + WAVE_PATIENCE);
            if until <= Instant::now() {
                break;
            }
            tokio::time::sleep_until(until).await;
        }
        if let Some(at) = next.filter(|at| *at > Instant::now()) {
            tokio::time::sleep_until(at).await;
        }
        *next = Some(Instant::now() + APART);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_a_crowd_waits() {
        let stagger = Stagger::default();
        let waited = async || {
            let came = Instant::now();
            stagger.turn().await;
            came.elapsed()
        };
        assert_eq!(tokio::join!(biased; waited(), waited(), waited()), (Duration::ZERO, APART, 2 * APART));
        tokio::time::sleep(APART).await;
        assert_eq!(waited().await, Duration::ZERO);
    }

    #[tokio::test(start_paused = true)]
    async fn a_wave_goes_first_but_not_for_ever() {
        for (leaders, least, most) in [(500, 600, 900), (10_000, 3_000, 3_100)] {
            let stagger = Stagger::default();
            let waited = async |number| {
                tokio::time::sleep(Duration::from_millis(number)).await;
                let came = Instant::now();
                stagger.turn().await;
                came.elapsed().as_millis()
            };
            let waits = futures::future::join_all((0..leaders).map(waited)).await;
            assert!((least..most).contains(&waits[4]), "{leaders}: {} ms", waits[4]);
        }
    }
}
