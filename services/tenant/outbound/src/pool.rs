//! A pool of idle connections for later calls to the same destination.
//!
//! A TLS handshake through a node's tunnel takes longer than most webhook calls, and a webhook may be called
//! on every write. Few connections are kept, and only briefly, so a cluster that makes no calls holds none.

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use base_net::tasks::TaskGroup;
use bytes::Bytes;
use http_body_util::Full;
use hyper::client::conn::http1::SendRequest;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::endpoints::DialTarget;

pub(crate) type RequestSender = SendRequest<Full<Bytes>>;

/// Identifies interchangeable connections by their authority, network path and TLS configuration.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct PoolKey {
    pub(crate) authority: String,
    pub(crate) dial_target: DialTarget,
    pub(crate) tls: TlsConfigRef,
}

/// A TLS configuration that is compared by pointer. Holding the `Arc` keeps its address from being reused.
#[derive(Debug, Clone)]
pub(crate) struct TlsConfigRef(pub(crate) Arc<rustls::ClientConfig>);

impl PartialEq for TlsConfigRef {
    fn eq(&self, other: &TlsConfigRef) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}
impl Eq for TlsConfigRef {}
impl std::hash::Hash for TlsConfigRef {
    fn hash<H: std::hash::Hasher>(&self, state: &mut H) {
        Arc::as_ptr(&self.0).hash(state);
    }
}

/// Age after which a connection gets no new call. A node ends the streams of a replaced tunnel after 60 s, and a
/// webhook call takes at most 30 s, so none is interrupted. Go servers allow 90 s without a call.
const MAX_AGE: Duration = Duration::from_secs(30);
const MAX_IDLE_PER_KEY: usize = 8;
const MAX_IDLE_TOTAL: usize = 64;

#[derive(Default)]
pub(crate) struct ConnectionPool(Mutex<PoolState>);

#[derive(Default)]
struct PoolState {
    /// Each connection with the time at which it was opened.
    idle: HashMap<PoolKey, Vec<(RequestSender, Instant)>>,
    count: usize,
    /// True while the task that closes idle connections is running.
    sweeper_running: bool,
}

impl ConnectionPool {
    /// Takes the last used connection that is neither closed nor too old, with the time at which it was opened.
    pub(crate) fn take(&self, key: &PoolKey) -> Option<(RequestSender, Instant)> {
        let mut state = self.0.lock();
        let mut usable = None;
        if let Some(senders) = state.idle.get_mut(key) {
            let initial_len = senders.len();
            while let Some((sender, opened_at)) = senders.pop() {
                if !sender.is_closed() && opened_at.elapsed() < MAX_AGE {
                    usable = Some((sender, opened_at));
                    break;
                }
            }
            let removed = initial_len - senders.len();
            if senders.is_empty() {
                state.idle.remove(key);
            }
            state.count -= removed;
        }
        usable
    }

    pub(crate) fn put(
        self: &Arc<ConnectionPool>,
        key: PoolKey,
        sender: RequestSender,
        opened_at: Instant,
        tasks: &TaskGroup,
    ) {
        let mut state = self.0.lock();
        if sender.is_closed() || state.count >= MAX_IDLE_TOTAL {
            return;
        }
        let senders = state.idle.entry(key).or_default();
        if senders.len() >= MAX_IDLE_PER_KEY {
            return;
        }
        senders.push((sender, opened_at));
        state.count += 1;
        if !std::mem::replace(&mut state.sweeper_running, true) {
            #[expect(clippy::disallowed_methods, reason = "it only drops idle connections")]
            tasks.spawn(sweep(Arc::downgrade(self)));
        }
    }

    /// Closes the connections that are too old. Returns false if none are left.
    fn close_expired(&self) -> bool {
        let mut state = self.0.lock();
        let now = Instant::now();
        state.idle.retain(|_, senders| {
            senders.retain(|(sender, since)| !sender.is_closed() && now.duration_since(*since) < MAX_AGE);
            !senders.is_empty()
        });
        state.count = state.idle.values().map(Vec::len).sum();
        state.sweeper_running = state.count > 0;
        state.sweeper_running
    }
}

/// Periodically closes expired connections, and exits when the pool is empty.
async fn sweep(pool: Weak<ConnectionPool>) {
    loop {
        tokio::time::sleep(MAX_AGE / 2).await;
        match pool.upgrade() {
            Some(pool) if pool.close_expired() => {}
            _ => return,
        }
    }
}
