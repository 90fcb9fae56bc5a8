//! A pool with a share per key, so that one client or tenant cannot use up a shared resource.
//!
//! Not here: clients that cannot be told apart because they have not authenticated ([`crate::eviction`]).

use std::collections::HashMap;
use std::hash::Hash;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Limits the permits held per key, and optionally in total. Clones share the permits. Keys without permits use
/// no memory.
///
/// ```
/// let streams = base_net::limiter::KeyedLimiter::new(1).with_total(2);
/// let _red = streams.try_acquire("red").unwrap();
/// assert!(streams.try_acquire("red").is_none() && streams.try_acquire("blue").is_some());
/// ```
#[derive(Debug, Clone)]
pub struct KeyedLimiter<K: Eq + Hash + Clone> {
    max_per_key: usize,
    reserve: usize,
    max_per_key_in_reserve: usize,
    is_fair: bool,
    total: Arc<Semaphore>,
    keys: Arc<Mutex<HashMap<K, KeyState>>>,
}

#[derive(Debug)]
struct KeyState {
    permits: Arc<Semaphore>,
    /// Number of callers that hold a permit or wait for one.
    users: usize,
}

/// One permit of a [`KeyedLimiter`], released when dropped.
#[derive(Debug)]
pub struct KeyedPermit<K: Eq + Hash + Clone> {
    keys: Arc<Mutex<HashMap<K, KeyState>>>,
    key: K,
    /// The key's permit and the pool's. It is `None` while the caller waits.
    permits: Option<(OwnedSemaphorePermit, OwnedSemaphorePermit)>,
}

/// Locks a mutex whose updates cannot panic halfway, so that a poisoned lock still holds consistent data.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl<K: Eq + Hash + Clone> KeyedLimiter<K> {
    /// Creates a limiter that allows `max_per_key` permits per key at a time, with no limit on their sum.
    pub fn new(max_per_key: usize) -> KeyedLimiter<K> {
        KeyedLimiter {
            max_per_key,
            reserve: 0,
            max_per_key_in_reserve: 0,
            is_fair: false,
            total: Arc::new(Semaphore::new(Semaphore::MAX_PERMITS)),
            keys: Arc::default(),
        }
    }

    /// Creates a pool of `total` permits, in which a key gets one while it holds fewer than are free. The first key can
    /// take half of the pool, and the next one half of the rest. A fixed share would either throttle one busy key, or
    /// let a few keys lock out all others. The rule does not apply to [`KeyedLimiter::acquire`].
    pub fn fair(total: usize) -> KeyedLimiter<K> {
        KeyedLimiter { is_fair: true, ..KeyedLimiter::new(total).with_total(total) }
    }

    /// Limits the permits of all keys together.
    pub fn with_total(self, total: usize) -> KeyedLimiter<K> {
        KeyedLimiter { total: Arc::new(Semaphore::new(total)), ..self }
    }

    /// Keeps the last `reserve` permits of the total for keys that hold fewer than `max_per_key`, so that a few
    /// greedy keys cannot lock out the others. It does not apply to [`KeyedLimiter::acquire`].
    pub fn with_reserve(self, reserve: usize, max_per_key: usize) -> KeyedLimiter<K> {
        KeyedLimiter { reserve, max_per_key_in_reserve: max_per_key, ..self }
    }

    /// Acquires a permit for `key`. Returns `None` if the key holds its share or the pool is empty.
    pub fn try_acquire(&self, key: K) -> Option<KeyedPermit<K>> {
        self.try_acquire_up_to(key, self.max_per_key)
    }

    /// Like `try_acquire`, with a lower limit `max` for this call. Permits already held above `max` stay
    /// valid.
    pub fn try_acquire_up_to(&self, key: K, max: usize) -> Option<KeyedPermit<K>> {
        let free = self.total.available_permits();
        let max = if free <= self.reserve { max.min(self.max_per_key_in_reserve) } else { max };
        let max = if self.is_fair { max.min(free) } else { max };
        let (mut permit, key_permits) = self.register(key);
        let own = key_permits.clone().try_acquire_owned().ok()?;
        if self.max_per_key - key_permits.available_permits() > max {
            return None;
        }
        permit.permits = Some((own, self.total.clone().try_acquire_owned().ok()?));
        Some(permit)
    }

    /// Waits for a permit. Callers with the same key are served in arrival order. No more than a key's share of
    /// them wait for the pool, so keys take turns however long their queues are.
    pub async fn acquire(&self, key: K) -> KeyedPermit<K> {
        let (mut permit, key_permits) = self.register(key);
        // The semaphores are never closed.
        let own = key_permits.acquire_owned().await.ok();
        permit.permits = own.zip(self.total.clone().acquire_owned().await.ok());
        permit
    }

    /// Waits for a permit and holds it while `work` runs.
    pub async fn run<T>(&self, key: K, work: impl Future<Output = T>) -> T {
        let _permit = self.acquire(key).await;
        work.await
    }

    /// Keeps the state of `key` alive until the returned, still empty permit is dropped.
    fn register(&self, key: K) -> (KeyedPermit<K>, Arc<Semaphore>) {
        let mut keys = lock(&self.keys);
        let unused = || KeyState { permits: Arc::new(Semaphore::new(self.max_per_key)), users: 0 };
        let state = keys.entry(key.clone()).or_insert_with(unused);
        state.users += 1;
        (KeyedPermit { keys: self.keys.clone(), key, permits: None }, state.permits.clone())
    }
}

impl<K: Eq + Hash + Clone> Drop for KeyedPermit<K> {
    fn drop(&mut self) {
        drop(self.permits.take());
        let mut keys = lock(&self.keys);
        match keys.get_mut(&self.key) {
            Some(state) if state.users > 1 => state.users -= 1,
            _ => drop(keys.remove(&self.key)),
        }
    }
}

/// A byte stream that holds a permit for as long as it is open, wherever it is moved to.
#[derive(Debug)]
pub struct PermitStream<S, P> {
    stream: S,
    _permit: P,
}

impl<S, P> PermitStream<S, P> {
    pub fn new(stream: S, permit: P) -> PermitStream<S, P> {
        PermitStream { stream, _permit: permit }
    }
}

impl<S: AsyncRead + Unpin, P: Unpin> AsyncRead for PermitStream<S, P> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_read(cx, buf)
    }
}

impl<S: AsyncWrite + Unpin, P: Unpin> AsyncWrite for PermitStream<S, P> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.get_mut().stream).poll_write(cx, buf)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.get_mut().stream).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[test]
    fn greedy_keys_leave_the_reserve_to_others() {
        let limiter = KeyedLimiter::new(5).with_total(12).with_reserve(4, 2);
        let take_all = |key| -> Vec<_> { std::iter::from_fn(|| limiter.try_acquire(key)).collect() };
        let mut held = Vec::new();
        for (case, key, expected) in [
            ("the limit of one key", "a", 5),
            ("up to the reserve", "b", 3),
            ("from the reserve", "c", 2),
            ("the last permits", "d", 2),
            ("all are taken", "e", 0),
        ] {
            let taken = take_all(key);
            assert_eq!(taken.len(), expected, "{case}");
            held.extend(taken);
        }
        drop(held);
        assert_eq!(take_all("a").len(), 5);
        assert!(limiter.try_acquire_up_to("a", 0).is_none());
        assert!(lock(&limiter.keys).is_empty());
    }

    #[test]
    fn each_greedy_key_gets_half_of_the_rest_of_a_fair_pool() {
        let pool = KeyedLimiter::fair(16);
        for _ in 0..2 {
            let take_all = |key| Vec::from_iter(std::iter::from_fn(|| pool.try_acquire(key)));
            assert_eq!([1, 2, 3, 4, 5, 6].map(take_all).map(|permits| permits.len()), [8, 4, 2, 1, 1, 0]);
        }
    }

    #[test]
    fn a_long_queue_of_one_key_does_not_delay_another_key() {
        let limiter = KeyedLimiter::new(1).with_total(1);
        let running = limiter.try_acquire("greedy").unwrap();
        let mut waiting = ["greedy", "greedy", "modest"].map(|key| Box::pin(limiter.acquire(key)));
        assert!(waiting.iter_mut().all(|waiter| waiter.now_or_never().is_none()));
        drop(running);
        assert!(waiting[0].as_mut().now_or_never().is_none());
        drop(waiting[2].as_mut().now_or_never().expect("the modest key is served first"));
        assert!(waiting[0].as_mut().now_or_never().is_some());
        drop(waiting);
        assert!(lock(&limiter.keys).is_empty(), "canceled waiters leave nothing behind");
    }
}
