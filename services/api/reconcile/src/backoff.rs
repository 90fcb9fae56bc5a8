//! The backoff policies of upstream's control loops.

use std::time::Duration;

use base_backoff::ExponentialBackoff;

/// The per-key backoff of upstream's default controller rate limiter.
pub const CONTROLLER_BACKOFF: ExponentialBackoff =
    ExponentialBackoff { initial: Duration::from_millis(5), max: Duration::from_secs(1000) };

/// The backoff of upstream's scheduler for an unschedulable pod.
pub const SCHEDULER_BACKOFF: ExponentialBackoff =
    ExponentialBackoff { initial: Duration::from_secs(1), max: Duration::from_secs(10) };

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
            let actual = CONTROLLER_BACKOFF.after(failures);
            assert_eq!(actual, Duration::from_millis(expected_ms), "after {failures}");
        }
    }
}
