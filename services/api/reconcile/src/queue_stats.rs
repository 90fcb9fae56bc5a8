//! The statistics of a work queue, which another task can read while the queue is in use.
//!
//! Not here: their exposition as `workqueue_*` metrics (`tenant-apiserver`).

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

/// Upstream's buckets for `workqueue_queue_duration_seconds`, in seconds.
pub const QUEUE_DURATION_BUCKETS: [f64; 10] = [1e-8, 1e-7, 1e-6, 1e-5, 1e-4, 1e-3, 0.01, 0.1, 1.0, 10.0];

/// The statistics of several queues, each with its controller's name.
pub type NamedQueueStats = Vec<(&'static str, QueueStats)>;

/// A copy of one queue's statistics.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct QueueCounts {
    /// Keys that wait to be processed, without delayed ones.
    pub depth: u64,
    /// Keys that were added while they were not already waiting.
    pub adds: u64,
    pub retries: u64,
    /// Keys by the time that they waited: one count for each of [`QUEUE_DURATION_BUCKETS`], then one for the rest.
    pub wait_counts: [u64; QUEUE_DURATION_BUCKETS.len() + 1],
    pub total_wait: Duration,
}

impl QueueCounts {
    /// Adds the counts of another queue.
    pub fn merge(&mut self, other: &QueueCounts) {
        self.depth += other.depth;
        self.adds += other.adds;
        self.retries += other.retries;
        self.wait_counts.iter_mut().zip(other.wait_counts).for_each(|(count, added)| *count += added);
        self.total_wait = self.total_wait.saturating_add(other.total_wait);
    }

    pub(crate) fn record_pop(&mut self, wait: Duration) {
        self.depth = self.depth.saturating_sub(1);
        self.wait_counts[QUEUE_DURATION_BUCKETS.partition_point(|bound| *bound < wait.as_secs_f64())] += 1;
        self.total_wait = self.total_wait.saturating_add(wait);
    }
}

/// A handle to one queue's statistics. Clones share the same values.
#[derive(Debug, Clone, Default)]
pub struct QueueStats(Arc<Mutex<QueueCounts>>);

impl QueueStats {
    pub fn counts(&self) -> QueueCounts {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn update(&self, change: impl FnOnce(&mut QueueCounts)) {
        change(&mut self.0.lock().unwrap_or_else(PoisonError::into_inner));
    }
}
