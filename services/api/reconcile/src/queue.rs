//! The work queue of keys to reconcile.
//!
//! It gives the guarantees of upstream's work queue. A key is queued at most once, however often it is added.
//! It is never processed twice concurrently. If it is added while being processed, it is processed again
//! afterward. A delayed key keeps its earliest due time. The queue has no clock and no tasks: times are
//! durations since an arbitrary fixed start.
//!
//! Upstream: `client-go/util/workqueue`.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet, VecDeque};
use std::hash::Hash;
use std::time::Duration;

use base_backoff::ExponentialBackoff;

use crate::queue_stats::QueueStats;

/// A deduplicating FIFO queue of keys, with delays and per-key backoff.
///
/// Call `pop` to get a key and `done` after processing it. Call `retry` if processing failed, or `forget` to
/// reset the key's backoff.
#[derive(Debug)]
pub struct WorkQueue<K> {
    ready: VecDeque<K>,
    /// The times since which the first keys of `ready` have waited. See [`WorkQueue::start_wait_timers`].
    ready_since: VecDeque<Duration>,
    /// Keys that are in `ready`, or that return to it when their processing is done.
    dirty: HashSet<K>,
    processing: HashSet<K>,
    delayed: BTreeSet<(Duration, K)>,
    due_times: BTreeMap<K, Duration>,
    failures: HashMap<K, u32>,
    backoff: ExponentialBackoff,
    stats: QueueStats,
}

impl<K: Clone + Ord + Hash> WorkQueue<K> {
    pub fn new(backoff: ExponentialBackoff) -> WorkQueue<K> {
        WorkQueue {
            ready: VecDeque::new(),
            ready_since: VecDeque::new(),
            dirty: HashSet::new(),
            processing: HashSet::new(),
            delayed: BTreeSet::new(),
            due_times: BTreeMap::new(),
            failures: HashMap::new(),
            backoff,
            stats: QueueStats::default(),
        }
    }

    pub fn stats(&self) -> &QueueStats {
        &self.stats
    }

    /// Counts the wait of newly added keys from `now`, because `add` does not know the time. `pop` also does
    /// this, so call it only if `pop` may not follow soon.
    pub fn start_wait_timers(&mut self, now: Duration) {
        self.ready_since.resize(self.ready.len(), now);
    }

    /// Queues `key` for immediate processing.
    pub fn add(&mut self, key: K) {
        if !self.dirty.insert(key.clone()) {
            return;
        }
        self.stats.update(|counts| {
            counts.adds += 1;
            counts.depth += 1;
        });
        if !self.processing.contains(&key) {
            self.ready.push_back(key);
        }
    }

    /// Queues `key` for processing no later than `when`.
    pub fn add_at(&mut self, key: K, due_time: Duration) {
        if let Some(existing) = self.due_times.get(&key).copied() {
            if existing <= due_time {
                return;
            }
            self.delayed.remove(&(existing, key.clone()));
        }
        self.due_times.insert(key.clone(), due_time);
        self.delayed.insert((due_time, key));
    }

    /// Returns the next key to process. Call [`WorkQueue::done`] with it afterward.
    pub fn pop(&mut self, now: Duration) -> Option<K> {
        while let Some((due_time, _)) = self.delayed.first() {
            if *due_time > now {
                break;
            }
            if let Some((_, key)) = self.delayed.pop_first() {
                self.due_times.remove(&key);
                self.add(key);
            }
        }
        self.start_wait_timers(now);
        let key = self.ready.pop_front()?;
        let wait = now.saturating_sub(self.ready_since.pop_front().unwrap_or(now));
        self.stats.update(|counts| counts.record_pop(wait));
        self.dirty.remove(&key);
        self.processing.insert(key.clone());
        Some(key)
    }

    /// Marks `key` as no longer being processed.
    pub fn done(&mut self, key: &K) {
        self.processing.remove(key);
        if self.dirty.contains(key) {
            self.ready.push_back(key.clone());
        }
        self.shrink();
    }

    /// Records a failure and requeues `key` after its backoff. Returns the delay.
    pub fn retry(&mut self, key: &K, now: Duration) -> Duration {
        let failures = self.failures.entry(key.clone()).or_insert(0);
        *failures = failures.saturating_add(1);
        let wait = self.backoff.after(*failures);
        self.stats.update(|counts| counts.retries += 1);
        self.add_at(key.clone(), now + wait);
        wait
    }

    /// Resets the backoff of `key` after a success.
    pub fn forget(&mut self, key: &K) {
        self.failures.remove(key);
    }

    pub fn failures(&self, key: &K) -> u32 {
        self.failures.get(key).copied().unwrap_or(0)
    }

    /// Returns the due time of the earliest delayed key, or `None` if no key is delayed. Ignores ready keys.
    pub fn next_due_time(&self) -> Option<Duration> {
        self.delayed.first().map(|(due_time, _)| *due_time)
    }

    pub fn has_ready(&self) -> bool {
        !self.ready.is_empty()
    }
    pub fn processing_count(&self) -> usize {
        self.processing.len()
    }
    /// Returns the number of ready and delayed keys.
    pub fn len(&self) -> usize {
        self.ready.len() + self.delayed.len()
    }
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Frees the buffers after a burst, so that an idle tenant does not keep the memory.
    fn shrink(&mut self) {
        const SHRINK_THRESHOLD: usize = 64;
        if self.ready.is_empty() && self.processing.is_empty() && self.ready.capacity() > SHRINK_THRESHOLD {
            self.ready.shrink_to_fit();
            self.ready_since.shrink_to_fit();
            self.dirty.shrink_to_fit();
            self.processing.shrink_to_fit();
            self.failures.shrink_to_fit();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::CONTROLLER_BACKOFF;

    const fn ms(value: u64) -> Duration {
        Duration::from_millis(value)
    }

    #[test]
    fn keys_are_deduplicated_and_not_processed_concurrently() {
        let mut queue = WorkQueue::new(CONTROLLER_BACKOFF);
        queue.add("a");
        queue.add("b");
        queue.add("a");
        assert_eq!(queue.pop(ms(0)), Some("a"));
        queue.add("a");
        assert_eq!(queue.pop(ms(0)), Some("b"), "a is being worked on");
        assert_eq!(queue.pop(ms(0)), None);
        queue.done(&"a");
        assert_eq!(queue.pop(ms(0)), Some("a"), "it was added meanwhile");
        queue.done(&"a");
        queue.done(&"b");
        assert_eq!(queue.pop(ms(0)), None);
        assert!(queue.is_empty());
    }

    #[test]
    fn delayed_key_keeps_earliest_due_time() {
        let mut queue = WorkQueue::new(CONTROLLER_BACKOFF);
        queue.add_at("a", ms(50));
        queue.add_at("a", ms(20));
        queue.add_at("a", ms(90));
        assert_eq!(queue.next_due_time(), Some(ms(20)));
        assert_eq!(queue.pop(ms(19)), None);
        assert_eq!(queue.pop(ms(20)), Some("a"));
        queue.done(&"a");
        assert_eq!(queue.next_due_time(), None);
    }

    #[test]
    fn failures_back_off_until_forgotten() {
        let mut queue = WorkQueue::new(CONTROLLER_BACKOFF);
        assert_eq!(queue.retry(&"a", ms(0)), ms(5));
        assert_eq!(queue.pop(ms(5)), Some("a"));
        assert_eq!(queue.retry(&"a", ms(5)), ms(10));
        queue.done(&"a");
        queue.forget(&"a");
        assert_eq!(queue.retry(&"a", ms(100)), ms(5));
        assert_eq!(queue.next_due_time(), Some(ms(15)), "the earlier due time is kept");
    }

    #[test]
    fn stats_count_adds_retries_and_waits() {
        let mut queue = WorkQueue::new(CONTROLLER_BACKOFF);
        for key in ["a", "b", "a", "c"] {
            queue.add(key);
        }
        assert_eq!(queue.pop(Duration::from_secs(1)), Some("a"));
        assert_eq!(queue.pop(Duration::from_secs(3)), Some("b"));
        queue.retry(&"b", Duration::from_secs(3));
        let counts = queue.stats().counts();
        assert_eq!((counts.adds, counts.depth, counts.retries), (3, 1, 1));
        assert_eq!(counts.wait_counts, [1, 0, 0, 0, 0, 0, 0, 0, 0, 1, 0]);
        assert_eq!(counts.total_wait, Duration::from_secs(2));
    }
}
