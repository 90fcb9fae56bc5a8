//! Connection limits: in total, for pending handshakes, and per cluster.

use std::sync::Arc;

use base_net::limiter::{KeyedLimiter, KeyedPermit};
use tokio::sync::Semaphore;

use crate::pending::PendingConnections;

/// Upper bound for any configured limit. The kernel's buffers for this many connections take gigabytes.
const MAX_CONNECTIONS: usize = 250_000;

/// File descriptors that are not available to clients. They are for health checks (one per cell), close
/// requests, the manager and the admin port.
const RESERVED_FILES: u64 = 1024;

/// One cluster may hold at most this fraction (1/8) of the *remaining* slots, so that neither one cluster nor
/// a customer with several can lock out the others. The allowance shrinks as the gateway fills. A node uses a
/// handful of connections, and a user fewer.
const FREE_SLOTS_DIVISOR: usize = 8;

/// Connections that a cluster is always allowed, as long as the gateway has free slots.
const MIN_CONNECTIONS_PER_CLUSTER: usize = 64;

/// Maximum number of connections from one address that have not sent a ClientHello yet. Beyond it, the oldest
/// is closed. A normal client needs milliseconds, but a program that opens thousands of connections may need
/// seconds for the last one.
const MAX_PENDING_PER_ADDRESS: usize = 2_500;

/// Pending connections from all addresses may hold this fraction (1/4) of the slots. That leaves most slots
/// to routed connections during a distributed flood.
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
    pub(crate) pending: PendingConnections,
    per_cluster: KeyedLimiter<String>,
}

impl ConnectionLimits {
    pub(crate) fn new(max_connections: usize) -> ConnectionLimits {
        let max_connections = max_connections.clamp(1, MAX_CONNECTIONS);
        let max_pending = max_connections.div_ceil(PENDING_DIVISOR);
        ConnectionLimits {
            max_connections,
            slots: Arc::new(Semaphore::new(max_connections)),
            pending: PendingConnections::new(MAX_PENDING_PER_ADDRESS, max_pending),
            per_cluster: KeyedLimiter::new(max_connections),
        }
    }

    /// Takes a connection slot for the cluster `name`, or returns `None` if it is at its limit.
    pub(crate) fn try_acquire_cluster_slot(&self, name: &str) -> Option<KeyedPermit<String>> {
        let limit = self.slots.available_permits() / FREE_SLOTS_DIVISOR;
        self.per_cluster.try_acquire_up_to(name.to_owned(), limit.max(MIN_CONNECTIONS_PER_CLUSTER))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_fit_into_the_file_limit() {
        for (file_limit, expected) in [(0, 1), (1024, 256), (20_000, 9_488), (u64::MAX, MAX_CONNECTIONS)] {
            assert_eq!(max_connections_for(file_limit), expected, "{file_limit}");
        }
    }

    #[test]
    fn many_greedy_clusters_leave_room_for_a_modest_one() {
        let limits = ConnectionLimits::new(8_000);
        let mut permits = Vec::new();
        let mut take = |name: &str| {
            let Some(share) = limits.try_acquire_cluster_slot(name) else { return false };
            permits.push((limits.slots.clone().try_acquire_owned().expect("a slot"), share));
            true
        };
        // With a fixed eighth each, eight clusters would take all slots.
        for number in 0..20 {
            while take(&format!("greedy-{number}")) {}
        }
        for _ in 0..MIN_CONNECTIONS_PER_CLUSTER {
            assert!(take("modest"), "no slot is left for a small cluster");
        }
    }
}
