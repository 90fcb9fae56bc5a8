//! New leaders start their controllers one after the other.
//!
//! When a cell dies, its peers come to lead hundreds of clusters within a second. The controllers of each list
//! everything and write their Leases, which costs several times what the election did; started at once they take the
//! processors from the elections that are still to come. Clients wait for those, and not for controllers.

use std::time::Duration;

use tokio::sync::Mutex;
use tokio::time::Instant;

/// Some times what a small cluster's start computes. A thousand have their controllers after as long as upstream's
/// wait for a dead leader's Lease.
const APART: Duration = Duration::from_millis(15);

/// When the next start may be.
#[derive(Default)]
pub(crate) struct Stagger(Mutex<Option<Instant>>);

impl Stagger {
    /// First come, first served; at once if nobody came just before.
    pub(crate) async fn turn(&self) {
        let mut next = self.0.lock().await;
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
}
