//! The limits of an edge, and the queues in which a flood waits without delaying other clusters.
//!
//! Not here: counting requests (`proxy::exchange`), and ending those that stall (`proxy::sweep`).

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use base_net::eviction::{EvictingPool, client_network};
use base_net::limiter::{KeyedLimiter, KeyedPermit};
use tokio::sync::Semaphore;

/// Upper bound for the connections. Their TLS and HTTP state takes gigabytes.
const MAX_CONNECTIONS: usize = 100_000;

/// File descriptors that are kept for the managers, the admin port and files.
const RESERVED_FILES: u64 = 256;

/// Upper bound for each pool of connections that count against no organization. Anybody can fill them.
const MAX_ANONYMOUS_CONNECTIONS: usize = 4096;

/// Connections of one source that are safe from eviction. An office behind one address has fewer.
const MAX_CONNECTIONS_PER_SOURCE: usize = 3072;

/// TLS handshakes of one source, and of one cluster, in one round of the scheduler. Each takes up to a millisecond.
const HANDSHAKES_PER_ROUND: usize = 4;

/// Requests that a busy cluster may start in one round of the scheduler. Together they take under a millisecond.
const REQUESTS_PER_ROUND: usize = 16;

/// Calls to redeem a code that run at once. Anybody can cause them, and each costs the manager a transaction.
const MAX_REDEMPTIONS: usize = 32;
const MAX_REDEMPTIONS_PER_CLUSTER: usize = 4;
const MAX_REDEMPTIONS_PER_SOURCE: usize = 2;

/// The limits of an edge. A request counts until its last byte is written, and a WebSocket until it closes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EdgeLimits {
    /// Connections of visitors and nodes together.
    pub max_connections: usize,
    pub max_requests: usize,
    /// An organization also gets no more requests than the edge has left, and a cluster no more than its organization
    /// has left. So the first greedy one takes at most half.
    pub max_requests_per_organization: usize,
    pub max_requests_per_link: usize,
    /// Requests of one address to one link.
    pub max_requests_per_source: usize,
    /// Requests whose receiver has accepted no data for two seconds. Only these fill their buffers, which take about
    /// 1 MiB each.
    pub max_stalled_per_organization: usize,
    /// A connection without a complete request for this long is closed within as long again.
    pub idle_timeout: Duration,
    /// Time that a receiver may accept no data, and that an upload may pause.
    pub stall_timeout: Duration,
    /// Time that requests wait for a tunnel after the edge has started, and after a cluster has lost one.
    pub node_timeout: Duration,
}

impl EdgeLimits {
    /// Returns the usual limits for a process that may open `file_limit` files.
    pub fn for_file_limit(file_limit: u64) -> EdgeLimits {
        let files = file_limit - RESERVED_FILES.min(file_limit / 2);
        EdgeLimits {
            max_connections: usize::try_from(files).unwrap_or(usize::MAX).min(MAX_CONNECTIONS),
            max_requests: 32_768,
            max_requests_per_organization: 8192,
            // One tunnel carries this many streams.
            max_requests_per_link: base_edge_tunnel::MAX_STREAMS,
            max_requests_per_source: 3072,
            max_stalled_per_organization: 256,
            // Load balancers usually close idle connections first, after 60 seconds.
            idle_timeout: Duration::from_secs(75),
            stall_timeout: Duration::from_secs(60),
            node_timeout: Duration::from_secs(10),
        }
    }
}

/// Divides the connections: half for visitors that an organization has admitted, a quarter for tunnels, and an eighth
/// each for other visitors and for nodes that have not authenticated.
pub(crate) struct ConnectionLimits {
    pub(crate) max_visitors: usize,
    pub(crate) anonymous_visitors: EvictingPool,
    pub(crate) anonymous_nodes: EvictingPool,
    /// Keyed by organization.
    pub(crate) tunnels: KeyedLimiter<Arc<str>>,
    visitors_per_organization: KeyedLimiter<Arc<str>>,
    visitors_per_source: KeyedLimiter<IpAddr>,
    handshakes_per_source: KeyedLimiter<IpAddr>,
    /// The key `None` stands for all unknown server names.
    handshakes_per_cluster: KeyedLimiter<Option<Arc<str>>>,
}

impl ConnectionLimits {
    pub(crate) fn new(max_connections: usize) -> ConnectionLimits {
        let max_connections = max_connections.clamp(8, MAX_CONNECTIONS);
        let max_anonymous = (max_connections / 8).min(MAX_ANONYMOUS_CONNECTIONS);
        ConnectionLimits {
            max_visitors: max_connections / 2 + max_anonymous,
            anonymous_visitors: EvictingPool::new(max_anonymous),
            anonymous_nodes: EvictingPool::new(max_anonymous),
            tunnels: KeyedLimiter::fair(max_connections / 4),
            visitors_per_organization: KeyedLimiter::fair(max_connections / 2),
            visitors_per_source: KeyedLimiter::new(MAX_CONNECTIONS_PER_SOURCE),
            handshakes_per_source: KeyedLimiter::new(HANDSHAKES_PER_ROUND),
            handshakes_per_cluster: KeyedLimiter::new(HANDSHAKES_PER_ROUND),
        }
    }

    /// Returns the permits that protect a visitor's connection from eviction, if both have room for it.
    pub(crate) fn admit_visitor(
        &self,
        organization_id: &Arc<str>,
        address: IpAddr,
    ) -> Option<(KeyedPermit<IpAddr>, KeyedPermit<Arc<str>>)> {
        let source = self.visitors_per_source.try_acquire(client_network(address))?;
        Some((source, self.visitors_per_organization.try_acquire(organization_id.clone())?))
    }

    /// Waits until the caller may do the cryptography of a handshake. See [`Turns`].
    pub(crate) async fn wait_for_handshake(&self, address: IpAddr, cluster_id: Option<Arc<str>>) {
        let _source = self.handshakes_per_source.acquire(client_network(address)).await;
        let _cluster = self.handshakes_per_cluster.acquire(cluster_id).await;
        tokio::task::yield_now().await;
    }
}

/// Lets only a few callers pass in each round of the scheduler. The rest of a flood waits here, and not in the run
/// queue ahead of other clusters' tasks. An edge with nothing else to do still gives the flood all its time.
pub(crate) struct Turns(Semaphore);

impl Default for Turns {
    fn default() -> Turns {
        Turns(Semaphore::new(REQUESTS_PER_ROUND))
    }
}

impl Turns {
    pub(crate) async fn wait(&self) {
        let _permit = self.0.acquire().await;
        tokio::task::yield_now().await;
    }
}

/// Bounds the calls to a manager that visitors cause.
pub(crate) struct RedemptionLimits {
    pub(crate) per_source: KeyedLimiter<IpAddr>,
    pub(crate) per_cluster: KeyedLimiter<Arc<str>>,
}

impl Default for RedemptionLimits {
    fn default() -> RedemptionLimits {
        RedemptionLimits {
            per_source: KeyedLimiter::new(MAX_REDEMPTIONS_PER_SOURCE),
            per_cluster: KeyedLimiter::new(MAX_REDEMPTIONS_PER_CLUSTER).with_total(MAX_REDEMPTIONS),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;

    #[test]
    fn a_greedy_organization_leaves_connections_to_others() {
        let limits = ConnectionLimits::new(64);
        let take_all = |organization: &str| {
            let organization: Arc<str> = Arc::from(organization);
            Vec::from_iter(std::iter::from_fn(|| limits.admit_visitor(&organization, [192, 0, 2, 1].into())))
        };
        assert_eq!(["a", "b", "c"].map(take_all).map(|permits| permits.len()), [16, 8, 4]);
    }

    #[tokio::test]
    async fn a_flood_waits_behind_the_request_of_another_cluster() {
        let flooded = Arc::new(Turns::default());
        let passed = Arc::new(AtomicUsize::new(0));
        let (last_arrived, arrival) = tokio::sync::oneshot::channel::<()>();
        let mut last_arrived = Some(last_arrived);
        for number in (0..5_000).rev() {
            let flooded = flooded.clone();
            let passed = passed.clone();
            let arrived = last_arrived.take_if(|_| number == 0);
            tokio::spawn(async move {
                drop(arrived);
                flooded.wait().await;
                passed.fetch_add(1, Ordering::Relaxed);
            });
        }

        let _ = arrival.await;
        Turns::default().wait().await;
        assert!(passed.load(Ordering::Relaxed) < 2_500, "most of the flood came first");
    }
}
