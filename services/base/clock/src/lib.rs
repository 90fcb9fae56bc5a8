//! Injectable clocks.
//!
//! Components receive a [`Clock`] in their constructor and pass time to other functions as a plain
//! [`Timestamp`]. [`Clock::monotonic`] measures timeouts (node leases, elections), because it does not jump
//! when the wall clock is set. [`rfc3339`] and [`rfc3339_micro`] format the two timestamp forms of the
//! Kubernetes API.
//!
//! Not here: timers. Use tokio's timers, which a test can pause.

use std::sync::Arc;
use std::time::{Duration, Instant};

pub use jiff::{SignedDuration, Timestamp};
use std::sync::Mutex;

/// A source of the current time. Production code uses [`SystemClock`] and tests use [`ManualClock`].
pub trait Clock: Send + Sync + 'static {
    /// Returns the wall-clock time, for display and for stored timestamps.
    fn now(&self) -> Timestamp;
    /// Returns the time since an arbitrary start, for measuring elapsed time.
    fn monotonic(&self) -> Duration;
}

pub type SharedClock = Arc<dyn Clock>;

/// The operating system's wall clock and monotonic clock.
#[derive(Debug)]
pub struct SystemClock {
    started: Instant,
}

impl SystemClock {
    pub fn shared() -> SharedClock {
        Arc::new(SystemClock { started: Instant::now() })
    }
}

impl Clock for SystemClock {
    fn now(&self) -> Timestamp {
        Timestamp::now()
    }
    fn monotonic(&self) -> Duration {
        self.started.elapsed()
    }
}

/// A clock that only moves when a test moves it.
#[derive(Debug)]
pub struct ManualClock {
    state: Mutex<(Timestamp, Duration)>,
}

impl ManualClock {
    pub fn new(now: Timestamp) -> Arc<ManualClock> {
        Arc::new(ManualClock { state: Mutex::new((now, Duration::ZERO)) })
    }
    /// Advances both the wall clock and the monotonic clock.
    pub fn advance(&self, duration: Duration) {
        let mut state = self.state.lock().unwrap_or_else(|poisoned| poisoned.into_inner());
        state.0 = state.0.saturating_add(duration).unwrap_or(Timestamp::MAX);
        state.1 += duration;
    }
    /// Sets the wall clock without changing the monotonic clock.
    pub fn jump_to(&self, now: Timestamp) {
        self.state.lock().unwrap_or_else(|poisoned| poisoned.into_inner()).0 = now;
    }
}

impl Clock for ManualClock {
    fn now(&self) -> Timestamp {
        self.state.lock().unwrap_or_else(|poisoned| poisoned.into_inner()).0
    }
    fn monotonic(&self) -> Duration {
        self.state.lock().unwrap_or_else(|poisoned| poisoned.into_inner()).1
    }
}

/// Formats a time as `metav1.Time`, truncated to whole seconds: `2026-11-30T21:05:48Z`.
pub fn rfc3339(time: Timestamp) -> String {
    time.strftime("%Y-%m-%dT%H:%M:%SZ").to_string()
}

/// Formats a time as `metav1.MicroTime`: `2026-11-30T21:05:48.000000Z`.
pub fn rfc3339_micro(time: Timestamp) -> String {
    time.strftime("%Y-%m-%dT%H:%M:%S.%6fZ").to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_print_as_kubernetes_prints_them() {
        let time: Timestamp = "2026-11-30T21:05:48.123456789Z".parse().unwrap();
        assert_eq!(rfc3339(time), "2026-11-30T21:05:48Z");
        assert_eq!(rfc3339_micro(time), "2026-11-30T21:05:48.123456Z");
    }

    #[test]
    fn wall_clock_jump_does_not_affect_monotonic_time() {
        let clock = ManualClock::new("2026-11-30T21:00:00Z".parse().unwrap());
        clock.advance(Duration::from_secs(5));
        clock.jump_to("2036-01-01T00:00:00Z".parse().unwrap());
        assert_eq!(clock.monotonic(), Duration::from_secs(5));
        assert_eq!(rfc3339(clock.now()), "2036-01-01T00:00:00Z");
    }
}
