//! Decides how much CPU time a plan may use, and when a slow key is planned again.
//!
//! A plan that exceeds [`MAX_PLAN_CPU_TIME`] fails. More such keys may follow, so for a while all plans get only a
//! short time at first. A key that needs more is *slow*. Slow keys get the full time, but with pauses in which the
//! others run. A cluster in which no plan fails never has a plan interrupted or delayed.
//!
//! Not here: measuring and interrupting (`api_machinery::steps`).

use std::collections::HashMap;
use std::hash::Hash;
use std::time::Duration;

use base_backoff::ExponentialBackoff;

/// The CPU time after which a plan fails. A cell ends its process at 5 s by default. We estimate that the plans of a
/// cluster with 5,000 nodes and 150,000 pods need a fraction of it.
pub const MAX_PLAN_CPU_TIME: Duration = Duration::from_secs(2);

/// The CPU time of a key that is not known to be slow, after another key has failed.
const SHORT_CPU_TIME: Duration = Duration::from_millis(50);
/// Time for which [`SHORT_CPU_TIME`] applies after a key's first failure.
const SHORT_LIMIT_PERIOD: Duration = Duration::from_secs(60);

/// Changes do not shorten this backoff, so its maximum is also the longest wait of an object that was fixed.
const FAILURE_BACKOFF: ExponentialBackoff =
    ExponentialBackoff { initial: Duration::from_secs(10), max: Duration::from_secs(300) };
/// After a slow plan, keys that have failed pause this many times as long as those that have not, which therefore go
/// first.
const FAILED_PAUSE_FACTOR: u32 = 4;
/// A slow key that has not been interrupted for this long is forgotten. Its object may have been deleted.
const FORGET_AFTER: Duration = Duration::from_secs(3600);

/// The slow keys of one control loop. Times are durations since an arbitrary fixed start.
#[derive(Debug)]
pub struct PlanLimiter<K> {
    slow: HashMap<K, SlowKey>,
    short_limit_until: Duration,
    /// The end of the pause for slow keys without failures, and for those with failures.
    paused_until: Duration,
    failed_paused_until: Duration,
}

#[derive(Debug, Default)]
struct SlowKey {
    failures: u32,
    retry_at: Duration,
}

impl<K> Default for PlanLimiter<K> {
    fn default() -> PlanLimiter<K> {
        PlanLimiter {
            slow: HashMap::new(),
            short_limit_until: Duration::ZERO,
            paused_until: Duration::ZERO,
            failed_paused_until: Duration::ZERO,
        }
    }
}

impl<K: Eq + Hash> PlanLimiter<K> {
    pub fn is_slow(&self, key: &K) -> bool {
        self.slow.contains_key(key)
    }

    /// Returns the time until which `key` must not be planned, or `None` if it may be planned now.
    pub fn wait_until(&self, key: &K, now: Duration) -> Option<Duration> {
        let slow = self.slow.get(key)?;
        let paused_until = if slow.failures == 0 { self.paused_until } else { self.failed_paused_until };
        Some(slow.retry_at.max(paused_until)).filter(|until| *until > now)
    }

    /// Returns the CPU time that a plan for `key` may use.
    pub fn cpu_limit(&self, key: &K, now: Duration) -> Duration {
        if now < self.short_limit_until && !self.is_slow(key) { SHORT_CPU_TIME } else { MAX_PLAN_CPU_TIME }
    }

    /// Records that a plan ran from `started` until `now` and returned a result.
    pub fn record_success(&mut self, key: &K, started: Duration, now: Duration) {
        let Some(slow) = self.slow.get_mut(key) else { return };
        slow.failures = 0;

        // Under the short limit, the key's next plan would be interrupted again.
        if now >= self.short_limit_until {
            self.slow.remove(key);
        }
        self.pause(now.saturating_sub(started), now);
    }

    /// Records that a plan was interrupted at `cpu_limit`. Returns true if it has failed, which the caller must report.
    /// Otherwise it only had the short limit. In both cases, the caller must queue the key again.
    pub fn record_interruption(&mut self, key: K, cpu_limit: Duration, now: Duration) -> bool {
        self.slow.retain(|_, slow| now < slow.retry_at + FORGET_AFTER);

        let has_failed = cpu_limit >= MAX_PLAN_CPU_TIME;
        let slow = self.slow.entry(key).or_default();
        slow.failures = slow.failures.saturating_add(u32::from(has_failed));
        slow.retry_at = now + FAILURE_BACKOFF.after(slow.failures);
        if slow.failures == 1 {
            self.short_limit_until = now + SHORT_LIMIT_PERIOD;
        }

        self.pause(cpu_limit, now);
        has_failed
    }

    fn pause(&mut self, plan_duration: Duration, now: Duration) {
        self.paused_until = self.paused_until.max(now + plan_duration);
        self.failed_paused_until = self.failed_paused_until.max(now + plan_duration * FAILED_PAUSE_FACTOR);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn at(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    #[test]
    fn failing_key_backs_off_until_it_succeeds() {
        let mut limiter = PlanLimiter::default();
        let mut now = at(0);
        for expected_s in [10, 20, 40, 80, 160, 300, 300] {
            assert_eq!(limiter.wait_until(&"a", now), None);
            assert!(limiter.record_interruption("a", limiter.cpu_limit(&"a", now), now));
            assert_eq!(limiter.wait_until(&"a", now), Some(now + at(expected_s)));
            assert_eq!(limiter.wait_until(&"other", now), None);
            now += at(expected_s);
        }

        assert_eq!(limiter.cpu_limit(&"other", now), MAX_PLAN_CPU_TIME);
        limiter.record_success(&"a", now, now);
        assert!(!limiter.is_slow(&"a"));
    }

    #[test]
    fn after_a_failure_slow_keys_give_way_to_the_others() {
        let mut limiter = PlanLimiter::default();
        assert!(limiter.record_interruption("failed", MAX_PLAN_CPU_TIME, at(0)));
        assert_eq!(limiter.cpu_limit(&"large", at(1)), SHORT_CPU_TIME);
        assert!(!limiter.record_interruption("large", SHORT_CPU_TIME, at(1)));
        assert_eq!(limiter.wait_until(&"large", at(1)), Some(at(2)));

        // A plan of one second pauses slow keys for one second, and failed keys for four.
        limiter.record_success(&"large", at(9), at(10));
        assert_eq!(limiter.cpu_limit(&"large", at(10)), MAX_PLAN_CPU_TIME);
        let waits = ["small", "large", "failed"].map(|key| limiter.wait_until(&key, at(10)));
        assert_eq!(waits, [None, Some(at(11)), Some(at(14))]);
    }
}
