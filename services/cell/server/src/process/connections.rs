//! Counts and limits the client connections of a cell.
//!
//! Until its client has authenticated, a connection can be evicted by newer ones, both from the cell's pool and
//! from its cluster's (`base_net::eviction`). After that it counts against its cluster's share.

use std::collections::{BTreeSet, HashMap};
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Weak};
use std::time::Duration;

use base_ids::ClusterId;
use base_net::eviction::{EvictingPool, EvictionTicket};
use base_net::limiter::KeyedLimiter;
use base_net::tasks::TaskGroup;
use parking_lot::Mutex;
use rustix::process::{Resource, getrlimit};
use tokio::sync::Semaphore;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// Upper bound for the default number of open connections across all clusters. Each gateway has its own limit;
/// this one covers several gateways and clients that reach the cell directly.
const MAX_DEFAULT_CONNECTIONS: usize = 50_000;

/// File descriptors that are not available to clients. They are for the store, other cells and webhooks.
const RESERVED_FILES: u64 = 2048;

/// Connections that have not authenticated may hold this fraction (1/4) of the slots.
const UNAUTHENTICATED_DIVISOR: usize = 4;

/// The authenticated connections of one cluster may hold this fraction (1/4) of the *remaining* slots. It is more
/// than a gateway allows, because several gateways lead to one cell.
const FREE_SLOTS_DIVISOR: usize = 4;

/// Authenticated connections that a cluster is always allowed, as long as the cell has free slots.
const MIN_CONNECTIONS_PER_CLUSTER: usize = 64;

/// A cluster whose memory budget the operator has raised above the usual 1 GiB may hold one connection for each
/// 256 KiB of the difference, if that is more than its share. This ends when the cell is half full, so that the
/// other clusters have a quarter of the slots even while unauthenticated connections hold theirs.
const USUAL_BUDGET_BYTES: u64 = 1 << 30;
const BUDGET_BYTES_PER_CONNECTION: u64 = 256 << 10;

/// Handshakes of one cluster that may wait for the CPU at once. A cluster's polls run in arrival order, so a flood
/// of handshakes delays a request on an established connection by only this many signatures.
const MAX_CONCURRENT_HANDSHAKES: usize = 4;

/// Time for which a stopping cell expects requests that were sent before their client received the GOAWAY.
const GOAWAY_DELAY: Duration = Duration::from_millis(100);

/// Time that a stopping cell waits for running requests. It is longer than a request waits for a quorum.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

/// A gateway counts as lost if it sends no probe for this long. It sends four per second.
const GATEWAY_SILENCE: Duration = Duration::from_secs(2);
/// Time after which a lost gateway is forgotten, because it may have left the fleet.
const GATEWAY_MEMORY: Duration = Duration::from_secs(600);
/// Probes are not authenticated, so the number of their sources needs a limit.
const MAX_GATEWAYS: usize = 256;

/// The client connections of a cell.
pub(crate) struct ClientConnections {
    /// At this limit, further clients wait in the kernel's backlog, and gateways prefer other cells.
    pub(crate) max_connections: usize,
    pub(crate) slots: Arc<Semaphore>,
    pub(crate) unauthenticated: EvictingPool,
    authenticated: KeyedLimiter<ClusterId>,
    pub(crate) handshakes: KeyedLimiter<ClusterId>,
    /// Number of connections that any pool has evicted.
    pub(crate) evictions: AtomicU64,
    /// Number of connections that stated a client's address without a valid signature.
    pub(crate) unsigned_addresses: AtomicU64,
    /// Canceled when the cell stops. It closes the listeners and, gracefully, every connection.
    pub(crate) stopping: CancellationToken,
    /// The requests that have no response yet.
    pub(crate) requests: TaskTracker,
    /// The tokens that close proxied connections.
    pub(crate) proxied: Mutex<HashMap<ProxiedClient, CancellationToken>>,
    /// The tokens that send clients away. The connections hold the strong references.
    departures: Mutex<HashMap<ClientGroup, Weak<CancellationToken>>>,
    /// The time of each gateway's latest probe.
    gateway_probes: Mutex<HashMap<IpAddr, Instant>>,
}

/// A cluster, and the gateway through which its clients came, if any.
type ClientGroup = (ClusterId, Option<IpAddr>);

/// The address of a gateway, and that of its client.
pub(crate) type ProxiedClient = (IpAddr, SocketAddr);

/// Removes a proxied connection from the table when it ends.
pub(crate) struct ProxiedGuard<'a>(pub(crate) &'a ClientConnections, pub(crate) ProxiedClient);

impl Drop for ProxiedGuard<'_> {
    fn drop(&mut self) {
        self.0.proxied.lock().remove(&self.1);
    }
}

/// Returns the number of connections that fit into `file_limit`. Each needs one file. The default leaves half of the
/// files to the connections that requests open, such as those to webhooks.
fn max_connections_for(file_limit: u64, configured: Option<usize>) -> usize {
    let available = usize::try_from(file_limit - RESERVED_FILES.min(file_limit / 2)).unwrap_or(usize::MAX);
    configured.unwrap_or((available / 2).min(MAX_DEFAULT_CONNECTIONS)).min(available)
}

impl ClientConnections {
    pub(crate) fn new(configured: Option<usize>, tasks: &TaskGroup) -> ClientConnections {
        let file_limit = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
        let max_connections = max_connections_for(file_limit, configured).clamp(1, Semaphore::MAX_PERMITS);
        if configured.is_some_and(|configured| configured > max_connections) {
            tracing::warn!(
                configured,
                file_limit,
                max_connections,
                "lowered capacity.connections to fit the limit on open files"
            );
        }
        ClientConnections {
            max_connections,
            slots: Arc::new(Semaphore::new(max_connections)),
            unauthenticated: EvictingPool::new(max_connections.div_ceil(UNAUTHENTICATED_DIVISOR)),
            authenticated: KeyedLimiter::new(max_connections),
            handshakes: KeyedLimiter::new(MAX_CONCURRENT_HANDSHAKES),
            evictions: AtomicU64::new(0),
            unsigned_addresses: AtomicU64::new(0),
            stopping: tasks.stopping().child_token(),
            requests: TaskTracker::new(),
            proxied: Mutex::default(),
            departures: Mutex::default(),
            gateway_probes: Mutex::default(),
        }
    }

    /// Returns the number of open connections, including the gateways' health checks.
    pub(crate) fn open_count(&self) -> usize {
        // The accept loop holds one slot in advance.
        (self.max_connections - self.slots.available_permits()).saturating_sub(1)
    }

    /// Protects an authenticated connection from eviction, unless its cluster already holds its share.
    /// `budget_bytes` is the cluster's memory budget, if the caller knows it.
    pub(crate) fn promote(&self, id: ClusterId, ticket: &EvictionTicket, budget_bytes: Option<u64>) {
        let free = self.slots.available_permits();
        let budget_bytes = budget_bytes.filter(|_| free >= self.max_connections / 2).unwrap_or(0);
        let by_budget = budget_bytes.saturating_sub(USUAL_BUDGET_BYTES) / BUDGET_BYTES_PER_CONNECTION;
        let max = MIN_CONNECTIONS_PER_CLUSTER
            .max(free / FREE_SLOTS_DIVISOR)
            .max(usize::try_from(by_budget).unwrap_or(usize::MAX));
        ticket.promote(|| self.authenticated.try_acquire_up_to(id, max));
    }

    /// Returns a new token for closing the connections of one cluster.
    pub(crate) fn cluster_stop_token(&self) -> CancellationToken {
        self.stopping.child_token()
    }

    /// Returns a token that is canceled when a connection should move to another replica. `gateway` is `None` for a
    /// direct connection.
    pub(crate) fn departure_token(&self, id: ClusterId, gateway: Option<IpAddr>) -> Arc<CancellationToken> {
        let mut departures = self.departures.lock();
        let shared = departures.entry((id, gateway)).or_default();
        let token = shared.upgrade().unwrap_or_default();
        *shared = Arc::downgrade(&token);
        token
    }

    /// Sends away the cluster's clients that came through `gateway`, and those without a gateway. The clients of other
    /// gateways stay, because they may reach no other replica.
    pub(crate) fn send_away(&self, id: ClusterId, gateway: IpAddr) {
        for source in [Some(gateway), None] {
            let token = self.departures.lock().remove(&(id, source));
            token.and_then(|token| token.upgrade()).inspect(|token| token.cancel());
        }
    }

    /// Frees the tokens that no connection uses any more.
    pub(crate) fn prune_departures(&self) {
        let mut departures = self.departures.lock();
        departures.retain(|_, token| token.strong_count() > 0);
        let capacity = 2 * departures.len();
        departures.shrink_to(capacity);
    }

    pub(crate) fn record_probe(&self, gateway: IpAddr, now: Instant) {
        let mut probes = self.gateway_probes.lock();
        if probes.len() < MAX_GATEWAYS || probes.contains_key(&gateway) {
            probes.insert(gateway, now);
        }
    }

    /// Returns the gateways whose probes arrive, and those whose probes have stopped.
    pub(crate) fn present_and_lost_gateways(&self, now: Instant) -> (BTreeSet<IpAddr>, BTreeSet<IpAddr>) {
        let mut probes = self.gateway_probes.lock();
        probes.retain(|_, probed_at| now - *probed_at < GATEWAY_MEMORY);
        probes.keys().copied().partition(|gateway| now - probes[gateway] < GATEWAY_SILENCE)
    }

    /// Refuses new connections, so that gateways choose another cell. Then asks all clients to disconnect, and
    /// waits for their running requests.
    pub(crate) async fn drain(&self) {
        let has_connections = self.open_count() > 0;
        self.stopping.cancel();
        if has_connections {
            tokio::time::sleep(GOAWAY_DELAY).await;
        }
        self.requests.close();
        let _ = tokio::time::timeout(DRAIN_TIMEOUT, self.requests.wait()).await;
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::OwnedSemaphorePermit;

    use super::*;

    #[test]
    fn connections_fit_into_the_file_limit() {
        for (file_limit, configured, expected) in [
            (1024, None, 256),
            (20_000, None, 8_976),
            (u64::MAX, None, MAX_DEFAULT_CONNECTIONS),
            (20_000, Some(15_000), 15_000),
            (20_000, Some(100_000), 17_952),
            (u64::MAX, Some(100_000), 100_000),
        ] {
            assert_eq!(max_connections_for(file_limit, configured), expected, "{file_limit}, {configured:?}");
        }
    }

    #[test]
    fn a_gateway_sends_away_its_own_and_the_direct_clients_of_one_cluster() {
        let clients = ClientConnections::new(Some(10), &TaskGroup::new());
        let [asking, other] = [1, 2].map(|host| IpAddr::from([192, 0, 2, host]));
        let id = ClusterId::generate();
        let connections = [
            (id, Some(asking)),
            (id, Some(asking)),
            (id, None),
            (id, Some(other)),
            (ClusterId::generate(), None),
        ];
        let tokens = connections.map(|(id, gateway)| clients.departure_token(id, gateway));

        clients.send_away(id, asking);
        assert_eq!(tokens.map(|token| token.is_cancelled()), [true, true, true, false, false]);
        assert!(!clients.departure_token(id, Some(asking)).is_cancelled(), "later connections stay");
        clients.prune_departures();
        assert!(clients.departures.lock().is_empty());
    }

    #[test]
    fn a_cluster_protects_only_its_share_of_connections() {
        let clients = ClientConnections::new(Some(1000), &TaskGroup::new());
        let promote = |id| {
            let ticket = EvictionTicket::default();
            clients.promote(id, &ticket, None);
            ticket.is_promoted().then_some(ticket)
        };
        let greedy = ClusterId::generate();
        let held: Vec<_> = std::iter::from_fn(|| promote(greedy)).collect();
        assert_eq!(held.len(), 1000 / FREE_SLOTS_DIVISOR);
        assert!(promote(ClusterId::generate()).is_some());
    }

    /// Opens connections to a new cluster until one is not protected, and returns the protected ones.
    fn fill_share(
        clients: &ClientConnections,
        budget_mib: u64,
    ) -> Vec<(OwnedSemaphorePermit, EvictionTicket)> {
        let id = ClusterId::generate();
        let connect = || {
            let slot = clients.slots.clone().try_acquire_owned().ok()?;
            let ticket = EvictionTicket::default();
            clients.promote(id, &ticket, Some(budget_mib << 20));
            ticket.is_promoted().then_some((slot, ticket))
        };
        std::iter::from_fn(connect).collect()
    }

    #[test]
    fn a_raised_budget_protects_more_connections_but_at_most_half() {
        for (budget_mib, expected) in [(1024_u64, 200), (1124, 400), (1 << 20, 500)] {
            let clients = ClientConnections::new(Some(1000), &TaskGroup::new());
            assert_eq!(fill_share(&clients, budget_mib).len(), expected, "{budget_mib} MiB");
        }
    }

    #[test]
    fn neighbors_keep_a_share_beside_a_raised_budget_and_an_anonymous_flood() {
        let clients = ClientConnections::new(Some(1000), &TaskGroup::new());
        let _large = fill_share(&clients, 1 << 20);
        let _flood = clients.slots.try_acquire_many((1000 / UNAUTHENTICATED_DIVISOR) as u32).unwrap();
        let neighbors = [1 << 20, 1024, 1024].map(|budget_mib| fill_share(&clients, budget_mib));
        assert_eq!(neighbors.map(|held| held.len()), [MIN_CONNECTIONS_PER_CLUSTER; 3]);
    }
}
