//! Per-key concurrency limits, so that one client or tenant cannot use up a shared resource.

use std::collections::HashMap;
use std::hash::Hash;
use std::sync::{Arc, Mutex, PoisonError};

/// Counts the permits held per key and enforces a maximum. Clones share the counts. Keys without permits use
/// no memory.
#[derive(Debug)]
pub struct KeyedLimiter<K: Eq + Hash + Clone> {
    max_per_key: usize,
    counts: Arc<Mutex<HashMap<K, usize>>>,
}

impl<K: Eq + Hash + Clone> Clone for KeyedLimiter<K> {
    fn clone(&self) -> KeyedLimiter<K> {
        KeyedLimiter { max_per_key: self.max_per_key, counts: self.counts.clone() }
    }
}

/// One permit of a [`KeyedLimiter`], released when dropped.
#[derive(Debug)]
pub struct KeyedPermit<K: Eq + Hash + Clone> {
    limiter: KeyedLimiter<K>,
    key: K,
}

impl<K: Eq + Hash + Clone> KeyedLimiter<K> {
    /// Creates a limiter that allows `max_per_key` permits per key at a time.
    pub fn new(max_per_key: usize) -> KeyedLimiter<K> {
        KeyedLimiter { max_per_key, counts: Arc::default() }
    }

    /// Acquires a permit for `key`. Returns `None` if the key is at its limit.
    pub fn try_acquire(&self, key: K) -> Option<KeyedPermit<K>> {
        self.try_acquire_up_to(key, self.max_per_key)
    }

    /// Like `try_acquire`, with a lower limit `max` for this call. Permits already held above `max` stay
    /// valid.
    pub fn try_acquire_up_to(&self, key: K, max: usize) -> Option<KeyedPermit<K>> {
        let max = max.min(self.max_per_key);
        // Updates cannot panic halfway, so a poisoned lock still holds consistent counts.
        let mut counts = self.counts.lock().unwrap_or_else(PoisonError::into_inner);
        let count = counts.entry(key.clone()).or_insert(0);
        if *count >= max {
            if *count == 0 {
                counts.remove(&key);
            }
            return None;
        }
        *count += 1;
        drop(counts);
        Some(KeyedPermit { limiter: self.clone(), key })
    }
}

impl<K: Eq + Hash + Clone> Drop for KeyedPermit<K> {
    fn drop(&mut self) {
        let mut counts = self.limiter.counts.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(count) = counts.get_mut(&self.key) {
            *count -= 1;
            if *count == 0 {
                counts.remove(&self.key);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn enforces_per_key_limit_and_removes_unused_keys() {
        let limiter = KeyedLimiter::new(2);
        let first = limiter.try_acquire("a");
        let second = limiter.try_acquire("a");
        assert!(first.is_some() && second.is_some());
        assert!(limiter.try_acquire("a").is_none(), "a is at its limit");
        let other = limiter.try_acquire("b");
        assert!(other.is_some(), "b has its own limit");
        drop(first);
        assert!(limiter.try_acquire("a").is_some());
        drop((second, other));
        assert!(limiter.counts.lock().unwrap().is_empty());
    }
}
