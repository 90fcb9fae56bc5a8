//! Tracks the users of an open cluster. Entering and closing are mutually exclusive: a request is either
//! counted before the idle check, or finds the cluster closed and wakes it.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// Counts the users of a cluster from the time it opens until it closes.
pub(crate) struct UsageTracker(Arc<Mutex<UsageState>>);

struct UsageState {
    users: usize,
    last_used: Instant,
    closed: bool,
}

/// Prevents a cluster from hibernating. The idle time starts when the last guard is dropped.
pub(crate) struct UsageGuard {
    state: Arc<Mutex<UsageState>>,
    resets_idle_time: bool,
}

impl UsageTracker {
    pub(crate) fn new() -> UsageTracker {
        UsageTracker(Arc::new(Mutex::new(UsageState { users: 0, last_used: Instant::now(), closed: false })))
    }

    /// Registers a user. Returns `None` if the cluster is closed.
    pub(crate) fn enter(&self) -> Option<UsageGuard> {
        let mut state = self.0.lock();
        if state.closed {
            return None;
        }
        state.users += 1;
        Some(UsageGuard { state: self.0.clone(), resets_idle_time: true })
    }

    pub(crate) fn is_idle(&self, idle_threshold: Duration) -> bool {
        self.0.lock().is_idle(idle_threshold)
    }

    /// Closes the cluster to new users if it has been unused for `idle_threshold`. Returns true if it is
    /// closed.
    pub(crate) fn close_if_idle(&self, idle_threshold: Duration) -> bool {
        let mut state = self.0.lock();
        state.closed |= state.is_idle(idle_threshold);
        state.closed
    }

    /// Closes the cluster to new users, regardless of current users.
    pub(crate) fn close(&self) {
        self.0.lock().closed = true;
    }
}

impl UsageState {
    fn is_idle(&self, idle_threshold: Duration) -> bool {
        self.users == 0 && self.last_used.elapsed() >= idle_threshold
    }
}

impl UsageGuard {
    /// Sets whether this use resets the idle time. Unauthenticated requests do not.
    pub(crate) fn set_resets_idle_time(&mut self, resets_idle_time: bool) {
        self.resets_idle_time = resets_idle_time;
    }
}

impl Drop for UsageGuard {
    fn drop(&mut self) {
        let mut state = self.state.lock();
        state.users -= 1;
        if self.resets_idle_time {
            state.last_used = Instant::now();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn closes_only_when_unused_and_ignores_uncounted_use() {
        let activity = UsageTracker::new();
        let minute = Duration::from_secs(60);
        let watch = activity.enter();
        tokio::time::advance(2 * minute).await;
        assert!(!activity.close_if_idle(minute), "in use");
        drop(watch);
        assert!(!activity.close_if_idle(minute), "used just now");
        tokio::time::advance(minute).await;
        activity.enter().unwrap().set_resets_idle_time(false);
        assert!(activity.close_if_idle(minute));
        assert!(activity.enter().is_none());
    }
}
