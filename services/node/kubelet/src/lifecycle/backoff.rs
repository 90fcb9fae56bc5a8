//! Exponential backoff for container restarts, image pulls and volume mounts.

use jiff::{SignedDuration, Timestamp};

/// Parameters of an exponential backoff.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BackoffPolicy {
    /// The first delay. It doubles after each failure, up to `max`.
    initial: SignedDuration,
    max: SignedDuration,
    /// The backoff is reset if this much time passes between two failures.
    reset_after: SignedDuration,
}

/// Backoff for container restarts and image pulls.
pub const RESTART_BACKOFF: BackoffPolicy = BackoffPolicy {
    initial: SignedDuration::from_secs(10),
    max: SignedDuration::from_secs(300),
    reset_after: SignedDuration::from_secs(600),
};

/// Backoff for volume mounts. Matches upstream's retries of volume operations.
pub const MOUNT_BACKOFF: BackoffPolicy = BackoffPolicy {
    initial: SignedDuration::from_millis(500),
    max: SignedDuration::from_secs(122),
    reset_after: SignedDuration::from_secs(600),
};

/// The current delay and the time of the last failure. `RetryBackoff::new` gives the state before any
/// failure.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RetryBackoff {
    policy: BackoffPolicy,
    last: Option<(SignedDuration, Timestamp)>,
}

impl Default for RetryBackoff {
    fn default() -> RetryBackoff {
        RetryBackoff::new(RESTART_BACKOFF)
    }
}

impl RetryBackoff {
    pub fn new(policy: BackoffPolicy) -> RetryBackoff {
        RetryBackoff { policy, last: None }
    }

    /// Returns this backoff with no delay longer than `max`.
    pub fn limited_to(mut self, max: SignedDuration) -> RetryBackoff {
        (self.policy.initial, self.policy.max) = (self.policy.initial.min(max), max);
        self
    }

    /// Returns the time to wait until after a failure at `failed_at`, or `None` to retry immediately.
    pub fn wait_until(&self, failed_at: Timestamp, now: Timestamp) -> Option<Timestamp> {
        let (delay, last_failed_at) = self.last?;
        let until = failed_at + delay;
        (!self.should_reset(failed_at, last_failed_at) && now < until).then_some(until)
    }

    /// Returns the state after a failure at `failed_at`, with the next delay.
    pub fn after_failure(&self, failed_at: Timestamp) -> RetryBackoff {
        let delay = match self.last {
            Some((delay, last_failed_at)) if !self.should_reset(failed_at, last_failed_at) => {
                (delay * 2).min(self.policy.max)
            }
            _ => self.policy.initial,
        };
        RetryBackoff { policy: self.policy, last: Some((delay, failed_at)) }
    }

    /// Returns true if the delay has reached its maximum.
    pub fn is_at_max(&self) -> bool {
        self.delay() >= self.policy.max
    }

    /// Returns the current delay.
    pub fn delay(&self) -> SignedDuration {
        self.last.map_or(SignedDuration::ZERO, |(delay, _)| delay)
    }

    fn should_reset(&self, failed_at: Timestamp, last_failed_at: Timestamp) -> bool {
        failed_at.duration_since(last_failed_at) > self.policy.reset_after
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_limit_also_shortens_the_first_delay() {
        for (max_s, expected) in [(3, [3, 3, 3]), (25, [10, 20, 25])] {
            let mut backoff = RetryBackoff::default().limited_to(SignedDuration::from_secs(max_s));
            for expected_s in expected {
                backoff = backoff.after_failure(Timestamp::UNIX_EPOCH);
                assert_eq!(backoff.delay().as_secs(), expected_s, "{max_s}");
            }
        }
    }

    #[test]
    fn delay_doubles_up_to_five_minutes_and_resets() {
        let at = |s: i64| Timestamp::from_second(s).unwrap();
        let mut backoff = RetryBackoff::default();
        assert_eq!(backoff.wait_until(at(0), at(0)), None, "the first restart is immediate");
        // Each row has the time of a failure and the end of the resulting delay.
        for (failed, until) in [(1, 11), (12, 32), (33, 73), (74, 154), (155, 315), (316, 616), (617, 917)] {
            backoff = if failed == 1 { backoff.after_failure(at(0)) } else { backoff };
            assert_eq!(backoff.wait_until(at(failed), at(failed)), Some(at(until)), "{failed}");
            assert_eq!(backoff.wait_until(at(failed), at(until)), None, "{failed}");
            backoff = backoff.after_failure(at(failed));
        }
        assert_eq!(backoff.wait_until(at(617 + 601), at(617 + 601)), None);
        assert_eq!(backoff.after_failure(at(617 + 601)).delay(), RESTART_BACKOFF.initial);
    }

    #[test]
    fn mount_delay_grows_from_half_a_second_to_two_minutes() {
        let (mut backoff, mut now) = (RetryBackoff::new(MOUNT_BACKOFF), Timestamp::UNIX_EPOCH);
        for pause_ms in [500, 1000, 2000, 4000, 8000, 16_000, 32_000, 64_000, 122_000, 122_000] {
            backoff = backoff.after_failure(now);
            assert_eq!(backoff.delay(), SignedDuration::from_millis(pause_ms));
            now += backoff.delay();
        }
    }
}
