//! The idle connections of one link.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::proxy::RequestKind;
use crate::proxy::upstream::Upstream;
use crate::table::Organization;

/// A burst of more requests at once opens further connections, and closes them afterwards.
const MAX_PER_LINK: usize = 512;

/// An idle connection keeps up to 128 KiB of buffers, and one of its tunnel's streams.
const MAX_PER_ORGANIZATION: usize = 1024;

/// Some servers close a connection after two idle seconds. A request that cannot be repeated must not race with that.
const UNREPEATABLE_IDLE_TIMEOUT: Duration = Duration::from_secs(1);

/// After this time, new pods get their share of the requests, a grown window returns to its tunnel, and even those
/// policies apply of which the node gets no hint. A new connection costs one round trip.
const MAX_AGE: Duration = Duration::from_secs(15);

/// The most recently used connection is last.
#[derive(Default)]
pub(crate) struct Pool(Mutex<Vec<IdleConnection>>);

struct IdleConnection {
    upstream: Upstream,
    since: Instant,
    _slot: PoolSlot,
}

/// Counts against [`MAX_PER_ORGANIZATION`] until it is dropped.
struct PoolSlot(Arc<Organization>);

impl Drop for PoolSlot {
    fn drop(&mut self) {
        self.0.pooled_connections.fetch_sub(1, Ordering::Relaxed);
    }
}

impl IdleConnection {
    fn is_reusable(&self, now: Instant) -> bool {
        now - self.upstream.opened_at < MAX_AGE
            && !self.upstream.is_closed()
            && !self.upstream.retired.is_cancelled()
    }
}

impl Pool {
    /// Takes a connection whose node has the targets of `min_revision` or later ones.
    pub(crate) fn take(&self, kind: RequestKind, is_repeatable: bool, min_revision: u64) -> Option<Upstream> {
        let now = Instant::now();
        let mut connections = self.0.lock();
        let index = connections.iter().rposition(|connection| {
            connection.upstream.accepts(kind)
                && connection.is_reusable(now)
                && connection.upstream.tunnel.revision() >= min_revision
                && (is_repeatable || now - connection.since < UNREPEATABLE_IDLE_TIMEOUT)
        })?;
        Some(connections.remove(index).upstream)
    }

    /// Keeps a connection whose response is complete, or closes it if there is no room.
    pub(crate) fn put(&self, upstream: Upstream, organization: &Arc<Organization>) {
        let of_organization = organization.pooled_connections.fetch_add(1, Ordering::Relaxed);
        let slot = PoolSlot(organization.clone());
        if of_organization >= MAX_PER_ORGANIZATION || upstream.retired.is_cancelled() {
            return;
        }

        let connection = IdleConnection { upstream, since: Instant::now(), _slot: slot };
        let mut connections = self.0.lock();
        if connections.len() < MAX_PER_LINK {
            connections.push(connection);
        }
    }

    /// Closes the connections that no request will use. A draining tunnel waits for that.
    pub(crate) fn remove_expired(&self, now: Instant) {
        let mut connections = self.0.lock();
        connections.retain(|connection| connection.is_reusable(now));
        if connections.is_empty() {
            connections.shrink_to_fit();
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.lock().is_empty()
    }
}
