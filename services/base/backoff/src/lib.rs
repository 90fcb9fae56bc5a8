//! Exponential backoff for retries and polling.
//!
//! Code that stores a failure count calls [`ExponentialBackoff::after`]. A retry loop calls
//! [`ExponentialBackoff::delays`].
//!
//! Not here: sleeping and jitter. Callers own the clock and the source of randomness.

use std::time::Duration;

/// An exponential backoff policy. The delay starts at `initial` and doubles with each failure up to `max`.
///
/// ```
/// use std::time::Duration;
///
/// use base_backoff::ExponentialBackoff;
///
/// let backoff = ExponentialBackoff { initial: Duration::from_secs(1), max: Duration::from_secs(3) };
/// let mut delays = backoff.delays();
/// assert_eq!([(); 4].map(|()| delays.next_delay().as_secs()), [1, 2, 3, 3]);
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ExponentialBackoff {
    pub initial: Duration,
    pub max: Duration,
}

impl ExponentialBackoff {
    /// Returns the delay after `failures` consecutive failures, or zero if there were none.
    pub fn after(&self, failures: u32) -> Duration {
        if failures == 0 {
            return Duration::ZERO;
        }
        // The delay exceeds `max` long before a factor of 2^63. The cap prevents a shift overflow.
        let factor = 1u64 << (failures - 1).min(62);
        let nanos = self.initial.as_nanos().saturating_mul(u128::from(factor));
        Duration::from_nanos(u64::try_from(nanos.min(self.max.as_nanos())).unwrap_or(u64::MAX))
    }

    /// Returns the sequence of delays for one retry loop, starting at `initial`.
    pub fn delays(self) -> BackoffDelays {
        BackoffDelays { policy: self, failures: 0 }
    }
}

/// The position of a retry loop in the delays of an [`ExponentialBackoff`].
#[derive(Debug, Clone)]
pub struct BackoffDelays {
    policy: ExponentialBackoff,
    failures: u32,
}

impl BackoffDelays {
    /// Counts a failure and returns the delay before the next attempt.
    pub fn next_delay(&mut self) -> Duration {
        self.failures = self.failures.saturating_add(1);
        self.policy.after(self.failures)
    }

    /// Restarts the sequence at the initial delay.
    pub fn reset(&mut self) {
        self.failures = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BACKOFF: ExponentialBackoff =
        ExponentialBackoff { initial: Duration::from_millis(200), max: Duration::from_secs(1) };

    #[test]
    fn delay_doubles_up_to_the_maximum() {
        for (failures, expected_ms) in [(0, 0), (1, 200), (2, 400), (3, 800), (4, 1000), (u32::MAX, 1000)] {
            assert_eq!(BACKOFF.after(failures), Duration::from_millis(expected_ms), "after {failures}");
        }
    }

    #[test]
    fn reset_restarts_the_sequence() {
        let mut delays = BACKOFF.delays();
        assert_eq!([(); 5].map(|()| delays.next_delay().as_millis()), [200, 400, 800, 1000, 1000]);
        delays.reset();
        assert_eq!(delays.next_delay(), BACKOFF.initial);
    }
}
