//! Lets work end or yield by itself, before the watchdog reports it as a stall.

use std::time::{Duration, Instant};

use crate::TenantShare;
use crate::watchdog::{own_thread_id, thread_cpu_time, with_slice};

/// Interval between two measurements of a [`work_limit`]. It is the resolution of CPU times in `/proc`. Most work ends
/// before the first one.
const MEASUREMENT_INTERVAL: Duration = Duration::from_millis(10);

/// Time after which a poll must not start further work. Ordinary polls are much shorter.
const MAX_POLL_TIME: Duration = Duration::from_millis(100);

/// Returns a function that tells whether the work that starts now must stop. Call it often, on the same thread.
///
/// The work must stop when it has used `max_cpu_time`. Time spent waiting for a CPU does not count, so an overloaded
/// machine stops nothing. It must also stop when its cluster is over its memory limit and keeps growing.
pub fn work_limit(max_cpu_time: Duration) -> impl FnMut() -> bool + 'static {
    let started = Instant::now();
    let mut next_measurement = started + MEASUREMENT_INTERVAL;
    let mut first_cpu_time = None;
    let mut first_bytes = None;

    move || {
        let now = Instant::now();
        if now < next_measurement {
            return false;
        }
        next_measurement = now + MEASUREMENT_INTERVAL;

        let cpu_time = match thread_cpu_time(own_thread_id()) {
            Some(total) => total.saturating_sub(*first_cpu_time.get_or_insert(total)),
            None => now - started,
        };
        let uses_too_much_memory = TenantShare::current().is_some_and(|share| {
            let bytes = share.memory().allocated_bytes();
            bytes > max_bytes(share.memory().limit_bytes(), *first_bytes.get_or_insert(bytes))
        });
        cpu_time >= max_cpu_time || uses_too_much_memory
    }
}

/// Returns the memory of a cluster at which work stops that began at `first_bytes`. A cluster may be over its limit
/// already, during a restore or under a lowered budget, and then needs its controllers in order to shrink.
fn max_bytes(limit_bytes: u64, first_bytes: u64) -> u64 {
    limit_bytes.max(first_bytes).saturating_add(limit_bytes / 4)
}

/// Returns true if this thread's poll has run for so long that it should start nothing more. The watchdog measures
/// whole polls, and one poll can run many pieces of work that are each within their limit.
pub fn is_poll_overdue() -> bool {
    with_slice(|slice| slice.as_ref().is_some_and(|slice| slice.started.elapsed() >= MAX_POLL_TIME))
}

/// Waits for the task's next poll if this one [is overdue](is_poll_overdue).
pub async fn yield_if_overdue() {
    while is_poll_overdue() {
        tokio::task::yield_now().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn computing_reaches_the_limit_and_waiting_does_not() {
        let mut must_stop = work_limit(Duration::from_millis(50));
        for _ in 0..10 {
            std::thread::sleep(MEASUREMENT_INTERVAL);
            assert!(!must_stop());
        }

        let started = Instant::now();
        while !must_stop() {
            assert!(started.elapsed() < Duration::from_secs(60));
        }
    }

    #[test]
    fn work_has_room_in_a_cluster_that_is_already_over_its_limit() {
        assert_eq!([0, 400, 900].map(|first_bytes| max_bytes(400, first_bytes)), [500, 500, 1000]);
        assert_eq!(max_bytes(u64::MAX, 0), u64::MAX);
    }

    #[tokio::test]
    async fn long_pieces_of_work_in_one_task_get_a_poll_each() {
        let poll_started = || with_slice(|slice| slice.as_ref().unwrap().started);
        let piece = || async {
            yield_if_overdue().await;
            std::thread::sleep(MAX_POLL_TIME);
            poll_started()
        };
        let (first, second) = TenantShare::new().schedule(futures::future::join(piece(), piece())).await;
        assert_ne!(first, second);
    }
}
