//! The gateway: routes TLS connections to the cells that serve them, by server name (SNI).
//!
//! Start at [`Gateway::start`]. For each connection, `connection` reads the ClientHello, looks up its server
//! name in the routing table and then copies bytes in both directions (`relay`). A connection without a server name
//! is routed by the IP address that it dialed (`addresses`), or else gets an error (`explain`). The gateway holds no
//! cluster keys and never sees a cluster's plaintext. The routing table comes from the manager and is saved to disk, so
//! routing continues while the manager is down. The gateway health-checks the cells itself (`probes`), and moves
//! clients away from a replica that cannot serve (`backends`).
//!
//! Not here: authentication, HTTP, and anything specific to Kubernetes.

mod addresses;
mod backends;
mod connection;
mod explain;
mod hello;
mod limits;
mod managers;
mod metrics;
mod probes;
mod relay;
mod report;
mod routes;
#[cfg(test)]
mod tests;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use base_listen::{DrainSchedule, ListenError};
use base_mtls::TlsIdentity;
use base_net::tasks::TaskGroup;
use fleet_member::FleetLink;
use futures::future::BoxFuture;
pub use ipnet::IpNet;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use addresses::AddressIndex;
use backends::BackendHealth;
pub use backends::UnhealthyLink;
pub use connection::RefusalReason;
use explain::RefusalExplainer;
use limits::ConnectionLimits;
pub use limits::max_connections_for;
pub use routes::{RouteError, RouteTable};

/// Time that a starting gateway waits for a manager that neither responds nor refuses the connection.
const INITIAL_SYNC_TIMEOUT: Duration = Duration::from_secs(10);

/// Configuration of a gateway.
#[derive(Debug, Clone)]
pub struct GatewayConfig {
    /// Listen addresses. The first must exist at startup; later ones may appear afterwards. `[::]` accepts
    /// IPv4 too. An address that a wildcard with the same port covers gets no socket of its own.
    pub listen: Vec<SocketAddr>,
    /// If `listen` contains 127.0.0.1, also accept connections to the rest of 127.0.0.0/8 on that port. Without
    /// root, this needs Linux 5.7.
    pub whole_loopback: bool,
    /// File in which the latest routing table is saved.
    pub state_file: PathBuf,
    /// The networks of the load balancers. Connections from them must start with a PROXY protocol header, and
    /// other connections must not.
    pub proxy_protocol_from: Vec<IpNet>,
    /// Maximum number of open client connections. See [`max_connections_for`].
    pub max_connections: usize,
}

/// An error that prevents a gateway from starting.
#[derive(Debug, thiserror::Error)]
pub enum GatewayError {
    #[error("{0}; is another gateway running?")]
    Listen(#[from] ListenError),
    #[error("failed to load the routing table")]
    Routes(#[from] RouteError),
}

/// A handle to a running gateway. Clones refer to the same gateway.
#[derive(Clone)]
pub struct Gateway {
    state: Arc<GatewayState>,
    addresses: Vec<SocketAddr>,
    listener_tasks: TaskGroup,
}

/// State shared by all connections of a gateway.
struct GatewayState {
    identity: TlsIdentity,
    routes: RouteTable,
    cluster_addresses: AddressIndex,
    explainer: RefusalExplainer,
    backends: BackendHealth,
    limits: ConnectionLimits,
    proxy_protocol_from: Vec<IpNet>,
    drain: DrainSchedule,
    /// Counts the open client connections. They run in `connection_tasks`.
    connections: TaskTracker,
    connection_tasks: TaskGroup,
    /// Indexed by [`RefusalReason`].
    refused: [AtomicU64; RefusalReason::ALL.len()],
}

/// The current figures of a gateway, for metrics.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GatewayStats {
    pub open_connections: usize,
    /// At this limit, new connections wait in the kernel's backlog.
    pub max_connections: usize,
    pub routes: usize,
    /// The cells that the routes name.
    pub backends: usize,
    /// The cells that fail their health check.
    pub backends_down: usize,
    /// Connections refused since the start, for every reason.
    pub refused: Vec<(RefusalReason, u64)>,
}

impl Gateway {
    /// Binds all addresses and spawns the tasks that serve until `tasks` is stopped.
    ///
    /// It waits up to ten seconds for a manager's routing table, and otherwise starts with the saved one.
    ///
    /// # Errors
    /// Fails if an address cannot be bound or the saved table cannot be read.
    pub fn start(
        config: GatewayConfig,
        link: FleetLink,
        tasks: &TaskGroup,
    ) -> BoxFuture<'_, Result<Gateway, GatewayError>> {
        Box::pin(async move {
            let routes = RouteTable::load(&config.state_file)?;
            let mut listeners = base_listen::bind_all(&config.listen)?;
            if config.whole_loopback {
                base_listen::add_whole_loopback(&mut listeners)?;
            }
            let synced = CancellationToken::new();
            tasks.spawn(routes::follow(
                link.clone(),
                config.state_file.clone(),
                routes.clone(),
                synced.clone(),
            ));
            // Prefer the manager's table to the saved one. The saved table may list replicas that a forced recovery
            // has since excluded; until they learn that, they acknowledge writes that are then lost. Clients wait in
            // the backlog in the meantime.
            let _ = tokio::time::timeout(INITIAL_SYNC_TIMEOUT, synced.cancelled()).await;

            let state_file = config.state_file.clone();
            let gateway = Gateway::serve(config, listeners, routes, &link, tasks);
            tasks.spawn(report::run(gateway.clone(), link, state_file));
            Ok(gateway)
        })
    }

    fn serve(
        config: GatewayConfig,
        listeners: Vec<TcpListener>,
        routes: RouteTable,
        link: &FleetLink,
        tasks: &TaskGroup,
    ) -> Gateway {
        let backends = BackendHealth::default();
        tasks.spawn(probes::run(routes.clone(), backends.clone(), link.settings.clone()));
        let state = Arc::new(GatewayState {
            identity: link.identity.clone(),
            cluster_addresses: AddressIndex::new(&routes, link.settings.clone()),
            explainer: RefusalExplainer::new(),
            routes,
            backends,
            limits: ConnectionLimits::new(config.max_connections),
            proxy_protocol_from: config.proxy_protocol_from,
            drain: DrainSchedule::default(),
            connections: TaskTracker::new(),
            connection_tasks: tasks.child(),
            refused: Default::default(),
        });
        let addresses = listeners.iter().filter_map(|listener| listener.local_addr().ok()).collect();
        let listener_tasks = tasks.child();
        for listener in listeners {
            listener_tasks.spawn(connection::accept_all(listener, state.clone()));
        }
        Gateway { state, addresses, listener_tasks }
    }

    /// Returns the addresses of the listening sockets.
    pub fn addresses(&self) -> Vec<SocketAddr> {
        self.addresses.clone()
    }

    /// Returns the current figures.
    pub fn stats(&self) -> GatewayStats {
        let state = &self.state;
        let (backends, backends_down) = state.backends.count_all_and_down();
        let count = |reason| (reason, state.refused[reason as usize].load(Ordering::Relaxed));
        GatewayStats {
            open_connections: state.connections.len(),
            max_connections: state.limits.max_connections,
            routes: state.routes.subscribe().borrow().len(),
            backends,
            backends_down,
            refused: RefusalReason::ALL.map(count).to_vec(),
        }
    }

    /// Returns the links to the routes' cells that are down or unstable.
    pub fn unhealthy_links(&self) -> Vec<UnhealthyLink> {
        self.state.backends.unhealthy_links(tokio::time::Instant::now())
    }

    /// Stops accepting and closes the open connections one after another, each after its running requests
    /// have finished. Returns as soon as none is left, and closes the rest after `timeout`.
    pub async fn drain(&self, timeout: Duration) {
        let state = &self.state;
        let drained = async {
            self.listener_tasks.stop(timeout).await;
            tracing::info!(connections = state.connections.len(), "draining");
            state.drain.start(state.connections.len(), timeout);
            state.connections.close();
            state.connections.wait().await;
        };
        if tokio::time::timeout(timeout, drained).await.is_err() {
            tracing::info!(connections = state.connections.len(), "closing connections that did not drain");
        }
        state.connection_tasks.stopping().cancel();
    }
}
