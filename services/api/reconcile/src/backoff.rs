//! Exponential backoff for retries.

use std::time::Duration;

/// An exponential backoff policy. The delay starts at `initial` and doubles with each failure up to `max`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Backoff {
    pub initial: Duration,
    pub max: Duration,
}

impl Backoff {
    /// The per-key backoff of upstream's default controller rate limiter.
    pub const CONTROLLER: Backoff =
        Backoff { initial: Duration::from_millis(5), max: Duration::from_secs(1000) };
    /// The backoff of upstream's scheduler for an unschedulable pod.
    pub const SCHEDULER: Backoff = Backoff { initial: Duration::from_secs(1), max: Duration::from_secs(10) };

    /// Returns the delay after `failures` consecutive failures, or zero if there were none.
    pub fn after(&self, failures: u32) -> Duration {
        if failures == 0 {
            return Duration::ZERO;
        }
        // The delay exceeds `max` long before a factor of 2^63. The cap prevents a shift overflow.
        let factor = 1u64 << (failures - 1).min(62);
        let nanos = (self.initial.as_nanos()).saturating_mul(u128::from(factor));
        let max = self.max.as_nanos();
        Duration::from_nanos(u64::try_from(nanos.min(max)).unwrap_or(u64::MAX))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delay_doubles_up_to_the_maximum() {
        for (failures, expected_ms) in [
            (0, 0),
            (1, 5),
            (2, 10),
            (3, 20),
            (11, 5120),
            (18, 655_360),
            (19, 1_000_000),
            (u32::MAX, 1_000_000),
        ] {
            let actual = Backoff::CONTROLLER.after(failures);
            assert_eq!(actual, Duration::from_millis(expected_ms), "after {failures}");
        }
    }
}
