//! Connection limits: in total, for pending handshakes, and per cluster.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use base_net::eviction::{EvictingPool, EvictionTicket};
use base_net::limiter::{KeyedLimiter, KeyedPermit};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};

/// Upper bound for any configured limit. The kernel's buffers for this many connections take gigabytes.
const MAX_CONNECTIONS: usize = 250_000;

/// File descriptors that are not available to clients. They are for health checks (one per cell), close
/// requests, the manager and the admin port.
const RESERVED_FILES: u64 = 1024;

/// One cluster may hold at most this fraction (1/8) of the *remaining* slots, so that neither one cluster nor
/// a customer with several can lock out the others. The allowance shrinks as the gateway fills. A node uses a
/// handful of connections, and a user fewer.
const FREE_SLOTS_DIVISOR: usize = 8;

/// Connections that a cluster is allowed in a nearly full gateway, as long as the gateway has free slots.
const MIN_CONNECTIONS_PER_CLUSTER: usize = 64;

/// A small gateway lowers that minimum to this fraction (1/32) of its slots, so that it takes eight clusters to fill
/// its last quarter. A cluster still gets the handful that one node needs.
const SMALL_GATEWAY_DIVISOR: usize = 32;
const SMALL_GATEWAY_MIN_CONNECTIONS_PER_CLUSTER: usize = 8;

/// Connections that a cluster is allowed until the gateway is three quarters full. It is more than a cell lets
/// unauthenticated clients hold, so they cannot lock out the cluster's owner.
const USUAL_MIN_CONNECTIONS_PER_CLUSTER: usize = base_preamble::MAX_UNAUTHENTICATED_PER_CLUSTER + 256;

/// Interval at which the first waiting connection of a cluster checks its limit, which changes with every
/// connection of any cluster.
const SLOT_CHECK_INTERVAL: Duration = Duration::from_millis(10);

/// Pending connections may hold this fraction (1/4) of the slots. That leaves most slots to routed connections
/// during a flood.
const PENDING_DIVISOR: usize = 4;

/// Returns the number of connections that fit into a limit of `file_limit` open files. Each needs two: the
/// client's socket and the cell's.
///
/// ```
/// assert_eq!(fleet_gateway::max_connections_for(65_536), 32_256);
/// ```
pub fn max_connections_for(file_limit: u64) -> usize {
    let available = file_limit - RESERVED_FILES.min(file_limit / 2);
    usize::try_from(available / 2).unwrap_or(usize::MAX).clamp(1, MAX_CONNECTIONS)
}

pub(crate) struct ConnectionLimits {
    pub(crate) max_connections: usize,
    pub(crate) slots: Arc<Semaphore>,
    /// The connections that count against no cluster: those that are not routed yet, are closing, or have stalled.
    pub(crate) pending: EvictingPool,
    per_cluster: KeyedLimiter<String>,
    /// Orders the connections that wait for a slot of their cluster.
    waiting: KeyedLimiter<String>,
}

impl ConnectionLimits {
    pub(crate) fn new(max_connections: usize) -> ConnectionLimits {
        let max_connections = max_connections.clamp(1, MAX_CONNECTIONS);
        let max_pending = max_connections.div_ceil(PENDING_DIVISOR);
        if max_connections < 2 * USUAL_MIN_CONNECTIONS_PER_CLUSTER {
            tracing::warn!(
                max_connections,
                "the limit on open files is so low that anonymous connections can lock clients out of their cluster; \
                 raise it to at least 5120"
            );
        }
        ConnectionLimits {
            max_connections,
            slots: Arc::new(Semaphore::new(max_connections)),
            pending: EvictingPool::new(max_pending),
            waiting: KeyedLimiter::new(1),
            per_cluster: KeyedLimiter::new(max_connections),
        }
    }

    /// Waits for a slot for a newly accepted connection. A full gateway evicts a pending connection to make room.
    pub(crate) async fn acquire_slot(&self) -> Option<OwnedSemaphorePermit> {
        if self.slots.available_permits() == 0 {
            self.pending.evict_one();
        }
        self.slots.clone().acquire_owned().await.ok()
    }

    /// Counts a routed connection against its cluster while it `is_active`, and as pending otherwise. Returns when
    /// the sender of `is_active` is dropped.
    ///
    /// The cell may have closed an inactive connection. If that still counted against the cluster, a client could keep
    /// the slots of connections that the cell has evicted.
    pub(crate) async fn follow_activity(
        &self,
        name: &str,
        mut cluster_slot: KeyedPermit<String>,
        ticket: &EvictionTicket,
        address: IpAddr,
        mut is_active: watch::Receiver<bool>,
    ) {
        while is_active.wait_for(|active| !*active).await.is_ok() {
            drop(cluster_slot);
            ticket.enter(&self.pending, address);
            if is_active.wait_for(|active| *active).await.is_err() {
                return;
            }
            // Boxed, because every connection's future would otherwise have room for it.
            cluster_slot = Box::pin(self.acquire_cluster_slot(name)).await;
            ticket.leave();
        }
    }

    /// Waits for a connection slot of the cluster `name`, in arrival order. A flood can reach the limit before the
    /// cell has evicted any of its connections, so refusing at once would also refuse the cluster's owner.
    pub(crate) async fn acquire_cluster_slot(&self, name: &str) -> KeyedPermit<String> {
        let _first = self.waiting.acquire(name.to_owned()).await;
        loop {
            if let Some(slot) = self.try_acquire_cluster_slot(name) {
                return slot;
            }
            tokio::time::sleep(SLOT_CHECK_INTERVAL).await;
        }
    }

    fn try_acquire_cluster_slot(&self, name: &str) -> Option<KeyedPermit<String>> {
        let free = self.slots.available_permits();
        let is_nearly_full = free <= self.max_connections / 4;
        let min = if is_nearly_full {
            (self.max_connections / SMALL_GATEWAY_DIVISOR)
                .clamp(SMALL_GATEWAY_MIN_CONNECTIONS_PER_CLUSTER, MIN_CONNECTIONS_PER_CLUSTER)
        } else {
            USUAL_MIN_CONNECTIONS_PER_CLUSTER
        };
        self.per_cluster.try_acquire_up_to(name.to_owned(), min.max(free / FREE_SLOTS_DIVISOR))
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[test]
    fn connections_fit_into_the_file_limit() {
        for (file_limit, expected) in [(0, 1), (1024, 256), (20_000, 9_488), (u64::MAX, MAX_CONNECTIONS)] {
            assert_eq!(max_connections_for(file_limit), expected, "{file_limit}");
        }
    }

    #[test]
    fn many_greedy_clusters_leave_room_for_a_modest_one() {
        // With a fixed eighth each, eight clusters would fill the large gateway. With 64 each, two would fill the
        // small one.
        for (max_connections, greedy_clusters, expected) in
            [(8_000, 20, MIN_CONNECTIONS_PER_CLUSTER), (256, 7, 8)]
        {
            let limits = ConnectionLimits::new(max_connections);
            let mut permits = Vec::new();
            let mut take = |name: &str| {
                let Some(share) = limits.try_acquire_cluster_slot(name) else { return false };
                permits.push((limits.slots.clone().try_acquire_owned().expect("a slot"), share));
                true
            };
            for number in 0..greedy_clusters {
                while take(&format!("greedy-{number}")) {}
            }
            for _ in 0..expected {
                assert!(take("modest"), "none of {max_connections} slots is left for a small cluster");
            }
        }
    }

    #[tokio::test]
    async fn only_a_full_gateway_evicts_for_a_slot() {
        let limits = ConnectionLimits::new(8);
        let ticket = EvictionTicket::new(&limits.pending, IpAddr::from([192, 0, 2, 1]));
        let _slots: Vec<_> = (0..8).map(|_| limits.acquire_slot().now_or_never().unwrap()).collect();
        assert!(ticket.evicted().now_or_never().is_none());
        assert!(limits.acquire_slot().now_or_never().is_none());
        assert!(ticket.evicted().now_or_never().is_some());
    }

    #[tokio::test]
    async fn connection_is_evictable_only_while_it_is_inactive() {
        for (changes, is_evictable) in [(&[][..], false), (&[false], true), (&[false, true], false)] {
            let limits = ConnectionLimits::new(8);
            let ticket = EvictionTicket::default();
            let (is_active, receiver) = watch::channel(true);
            let slot = limits.try_acquire_cluster_slot("c1").unwrap();
            let address = IpAddr::from([192, 0, 2, 1]);
            let mut following =
                std::pin::pin!(limits.follow_activity("c1", slot, &ticket, address, receiver));
            for change in changes {
                is_active.send_replace(*change);
                assert!(following.as_mut().now_or_never().is_none());
            }
            limits.pending.evict_one();
            assert_eq!(ticket.evicted().now_or_never().is_some(), is_evictable, "{changes:?}");
            let is_slot_free = limits.per_cluster.try_acquire_up_to("c1".to_owned(), 1).is_some();
            assert_eq!(is_slot_free, is_evictable, "{changes:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn connection_at_the_limit_waits_for_a_slot() {
        let limits = ConnectionLimits::new(2_000);
        let mut held: Vec<_> = std::iter::from_fn(|| limits.try_acquire_cluster_slot("c1")).collect();
        assert!(held.len() > base_preamble::MAX_UNAUTHENTICATED_PER_CLUSTER);
        let mut waiting = std::pin::pin!(limits.acquire_cluster_slot("c1"));
        assert!(tokio::time::timeout(Duration::from_secs(1), waiting.as_mut()).await.is_err());
        held.pop();
        assert!(tokio::time::timeout(Duration::from_secs(1), waiting).await.is_ok());
    }
}
