//! Cooperative yielding during work whose length a tenant controls.
//!
//! A request can match thousands of policies and webhooks. Yielding between them lets other clusters use the
//! shared CPUs, and lets a request that exceeds its deadline be canceled.

use std::time::{Duration, Instant};

/// The longest time to compute without yielding.
const TIME_SLICE: Duration = Duration::from_millis(5);

pub(crate) struct YieldTimer(Instant);

impl YieldTimer {
    pub(crate) fn new() -> YieldTimer {
        YieldTimer(Instant::now())
    }

    /// Yields if the time slice is used up. Call this between short steps.
    pub(crate) async fn yield_if_due(&mut self) {
        if self.0.elapsed() >= TIME_SLICE {
            tokio::task::yield_now().await;
            self.0 = Instant::now();
        }
    }
}
