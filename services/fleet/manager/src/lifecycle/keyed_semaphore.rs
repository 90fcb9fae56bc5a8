//! A semaphore per key, which limits concurrent work per cluster or per organization.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::Semaphore;

/// Serves each key's waiters in arrival order. It keeps no state for unused keys.
#[derive(Debug)]
pub(crate) struct KeyedSemaphore<K> {
    max_concurrent: usize,
    queues: Mutex<BTreeMap<K, KeyQueue>>,
}

#[derive(Debug)]
struct KeyQueue {
    permits: Arc<Semaphore>,
    /// Number of running and waiting tasks.
    task_count: usize,
}

impl<K: Ord + Copy> KeyedSemaphore<K> {
    pub(crate) fn new(max_concurrent: usize) -> KeyedSemaphore<K> {
        KeyedSemaphore { max_concurrent, queues: Mutex::default() }
    }

    /// Runs `work` once fewer than the limit are running for `key`.
    pub(crate) async fn run<T>(&self, key: K, work: impl Future<Output = T>) -> T {
        let permits = {
            let mut queues = self.queues.lock();
            let empty = || KeyQueue { permits: Arc::new(Semaphore::new(self.max_concurrent)), task_count: 0 };
            let queue = queues.entry(key).or_insert_with(empty);
            queue.task_count += 1;
            queue.permits.clone()
        };
        let _member = QueueGuard(self, key);
        let _permit = permits.acquire().await;
        work.await
    }
}

struct QueueGuard<'a, K: Ord>(&'a KeyedSemaphore<K>, K);

impl<K: Ord> Drop for QueueGuard<'_, K> {
    fn drop(&mut self) {
        let mut queues = self.0.queues.lock();
        match queues.get_mut(&self.1) {
            Some(queue) if queue.task_count > 1 => queue.task_count -= 1,
            _ => drop(queues.remove(&self.1)),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use futures::FutureExt;

    use super::*;

    #[test]
    fn limits_each_key_separately_and_cleans_up() {
        let semaphore = KeyedSemaphore::new(2);
        let is_free = |key| semaphore.run(key, ready(())).now_or_never().is_some();
        let mut working = Vec::new();
        for _ in 0..2 {
            assert!(is_free("red"));
            let mut work = Box::pin(semaphore.run("red", pending::<()>()));
            assert!(work.as_mut().now_or_never().is_none());
            working.push(work);
        }
        assert!(!is_free("red") && !is_free("red") && is_free("blue"));
        working.pop();
        assert!(is_free("red"));
        drop(working);
        assert!(semaphore.queues.lock().is_empty());
    }
}
