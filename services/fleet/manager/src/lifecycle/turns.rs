//! A limit on what is done at once for each cluster, or each organisation.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::Semaphore;

/// First come, first served within a key. Holds nothing for keys that nobody works on.
#[derive(Debug)]
pub(crate) struct Turns<K> {
    at_once: usize,
    queues: Mutex<BTreeMap<K, Queue>>,
}

#[derive(Debug)]
struct Queue {
    permits: Arc<Semaphore>,
    /// Working or waiting.
    members: usize,
}

impl<K: Ord + Copy> Turns<K> {
    pub(crate) fn new(at_once: usize) -> Turns<K> {
        Turns { at_once, queues: Mutex::default() }
    }

    /// Begins `work` when fewer than the limit are under way for `key`.
    pub(crate) async fn take<T>(&self, key: K, work: impl Future<Output = T>) -> T {
        let permits = {
            let mut queues = self.queues.lock();
            let empty = || Queue { permits: Arc::new(Semaphore::new(self.at_once)), members: 0 };
            let queue = queues.entry(key).or_insert_with(empty);
            queue.members += 1;
            queue.permits.clone()
        };
        let _member = Member(self, key);
        let _turn = permits.acquire().await;
        work.await
    }
}

struct Member<'a, K: Ord>(&'a Turns<K>, K);

impl<K: Ord> Drop for Member<'_, K> {
    fn drop(&mut self) {
        let mut queues = self.0.queues.lock();
        match queues.get_mut(&self.1) {
            Some(queue) if queue.members > 1 => queue.members -= 1,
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
    fn a_crowd_waits_for_its_own_and_leaves_nothing() {
        let turns = Turns::new(2);
        let is_free = |key| turns.take(key, ready(())).now_or_never().is_some();
        let mut working = Vec::new();
        for _ in 0..2 {
            assert!(is_free("red"));
            let mut work = Box::pin(turns.take("red", pending::<()>()));
            assert!(work.as_mut().now_or_never().is_none());
            working.push(work);
        }
        assert!(!is_free("red") && !is_free("red") && is_free("blue"));
        working.pop();
        assert!(is_free("red"));
        drop(working);
        assert!(turns.queues.lock().is_empty());
    }
}
