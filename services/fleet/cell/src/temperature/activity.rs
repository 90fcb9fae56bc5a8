//! Who uses an open cluster. Entering and closing exclude one another: a request is either counted before the cluster
//! is found idle, or finds it closed and wakes it.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// Of one opening of one cluster.
pub(crate) struct Activity(Arc<Mutex<State>>);

struct State {
    users: usize,
    last_used: Instant,
    closed: bool,
}

/// Keeps a cluster from hibernating; its idle time begins when the last one is dropped.
pub(crate) struct InUse {
    state: Arc<Mutex<State>>,
    counts: bool,
}

impl Activity {
    pub(crate) fn new() -> Activity {
        Activity(Arc::new(Mutex::new(State { users: 0, last_used: Instant::now(), closed: false })))
    }

    /// `None` once it is closed.
    pub(crate) fn enter(&self) -> Option<InUse> {
        let mut state = self.0.lock();
        if state.closed {
            return None;
        }
        state.users += 1;
        Some(InUse { state: self.0.clone(), counts: true })
    }

    pub(super) fn is_idle(&self, since: Duration) -> bool {
        self.0.lock().is_idle(since)
    }

    /// Says whether it did.
    pub(super) fn close_if_idle(&self, since: Duration) -> bool {
        let mut state = self.0.lock();
        state.closed |= state.is_idle(since);
        state.closed
    }

    /// Whoever is in it.
    pub(super) fn close(&self) {
        self.0.lock().closed = true;
    }
}

impl State {
    fn is_idle(&self, since: Duration) -> bool {
        self.users == 0 && self.last_used.elapsed() >= since
    }
}

impl InUse {
    /// Whether this use restarts the idle time. A stranger's does not.
    pub(super) fn counts(&mut self, counts: bool) {
        self.counts = counts;
    }
}

impl Drop for InUse {
    fn drop(&mut self) {
        let mut state = self.state.lock();
        state.users -= 1;
        if self.counts {
            state.last_used = Instant::now();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn it_closes_under_nobody_and_strangers_do_not_keep_it_open() {
        let (activity, minute) = (Activity::new(), Duration::from_secs(60));
        let watch = activity.enter();
        tokio::time::advance(2 * minute).await;
        assert!(!activity.close_if_idle(minute), "in use");
        drop(watch);
        assert!(!activity.close_if_idle(minute), "used just now");
        tokio::time::advance(minute).await;
        activity.enter().unwrap().counts(false);
        assert!(activity.close_if_idle(minute));
        assert!(activity.enter().is_none());
    }
}
