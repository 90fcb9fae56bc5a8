//! An L4 proxy for one load balancer: its listeners, its targets and their health.
//!
//! [`L4Proxy::apply`] reconfigures the proxy to match a spec. Unchanged listeners keep running, and open
//! connections last until a peer closes them or the load balancer is deleted. `tcp` and `udp` forward the
//! traffic, `tls` loads certificates, and `health` checks the targets.

mod health;
mod tcp;
pub(crate) mod tls;
mod udp;

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU16, AtomicUsize, Ordering};
use std::time::Duration;

use arc_swap::ArcSwap;
use base_ids::ClusterId;
use base_net::tasks::TaskGroup;
use base_telemetry::in_cluster;
use cloud_interface::{HealthCheck, LoadBalancerOptions, LoadBalancerSpec, LoadBalancerTarget, Protocol};
use node_network::Subnet;
use tokio::net::{TcpListener, UdpSocket};
use tokio::sync::Notify;

/// Time to wait for a load balancer's connections to close.
const STOP_TIMEOUT: Duration = Duration::from_secs(2);

/// The configuration that listeners use. It is replaced atomically as a whole.
pub(crate) struct RoutingConfig {
    targets: Vec<Arc<ProxyBackend>>,
    /// The ranges that may connect. If empty, all addresses may connect.
    source_ranges: Vec<Subnet>,
    check: HealthCheck,
    options: LoadBalancerOptions,
    tls: Option<tokio_rustls::TlsAcceptor>,
}

/// A target and its health.
pub(crate) struct ProxyBackend {
    target: LoadBalancerTarget,
    /// False until the target has passed its first check, because a new node has no Service rules yet.
    healthy: AtomicBool,
    was_healthy: AtomicBool,
    /// Each TCP connection to the target holds a clone.
    connections: Arc<()>,
}

impl ProxyBackend {
    fn has_connections(&self) -> bool {
        Arc::strong_count(&self.connections) > 1
    }
}

pub(crate) struct ProxyState {
    routing: ArcSwap<RoutingConfig>,
    /// The round-robin counter.
    next_index: AtomicUsize,
    changed: Notify,
}

impl ProxyState {
    fn allows_peer(&self, peer: IpAddr) -> bool {
        let routing = self.routing.load();
        let ranges = &routing.source_ranges;
        // Pods connect from their node's address.
        (routing.options.internal != Some(true) || self.is_target(peer))
            && (ranges.is_empty() || ranges.iter().any(|range| range.contains(peer)))
    }

    /// Returns the targets to try: the healthy ones, then those that once were, then the rest. Each group is in
    /// round-robin order. A health check that is broken or late therefore does not stop the traffic.
    fn targets_in_order(&self) -> Vec<Arc<ProxyBackend>> {
        let mut groups: [Vec<Arc<ProxyBackend>>; 3] = Default::default();
        for backend in &self.routing.load().targets {
            let rank = match (
                backend.healthy.load(Ordering::Relaxed),
                backend.was_healthy.load(Ordering::Relaxed),
            ) {
                (true, _) => 0,
                (false, true) => 1,
                (false, false) => 2,
            };
            groups[rank].push(backend.clone());
        }

        let turn = self.next_index.fetch_add(1, Ordering::Relaxed);
        for group in groups.iter_mut().filter(|group| !group.is_empty()) {
            let start = turn % group.len();
            group.rotate_left(start);
        }
        groups.concat()
    }

    fn is_target(&self, address: IpAddr) -> bool {
        self.routing.load().targets.iter().any(|backend| backend.target.address == address)
    }
}

struct ActiveListener {
    node_port: Arc<AtomicU16>,
    /// The listener's own tasks. TCP connections run in the proxy's tasks, so that they outlive the listener.
    tasks: TaskGroup,
}

pub(crate) struct L4Proxy {
    cluster: ClusterId,
    certificate_dir: PathBuf,
    shared: Arc<ProxyState>,
    listening: HashMap<(u16, Protocol), ActiveListener>,
    /// The former targets that had connections at the last change.
    removed: Vec<Arc<ProxyBackend>>,
    tasks: TaskGroup,
}

impl L4Proxy {
    pub(crate) fn new(cluster: ClusterId, certificate_dir: PathBuf, tasks: &TaskGroup) -> L4Proxy {
        let placeholder_check = HealthCheck {
            port: 1,
            http_path: None,
            interval_ms: 10_000,
            timeout_ms: 1000,
            unhealthy_after: 1,
            healthy_after: 1,
        };
        let routing = RoutingConfig {
            targets: Vec::new(),
            source_ranges: Vec::new(),
            check: placeholder_check,
            options: LoadBalancerOptions::default(),
            tls: None,
        };
        let shared = Arc::new(ProxyState {
            routing: ArcSwap::from_pointee(routing),
            next_index: AtomicUsize::new(0),
            changed: Notify::new(),
        });
        let tasks = tasks.child();
        tasks.spawn(health::run(shared.clone()));
        L4Proxy { cluster, certificate_dir, shared, listening: HashMap::new(), removed: Vec::new(), tasks }
    }

    /// Returns the former targets that still have TCP connections.
    pub(crate) fn draining_targets(&self) -> Vec<IpAddr> {
        let draining = self.removed.iter().filter(|backend| backend.has_connections());
        draining.map(|backend| backend.target.address).collect()
    }

    /// Configures the proxy to match `spec` and listen on `address`. On failure, all other changes are still
    /// applied, and the caller retries.
    pub(crate) async fn apply(&mut self, address: IpAddr, spec: &LoadBalancerSpec) -> Result<(), String> {
        let old_routing = self.shared.routing.load_full();
        let backend = |target: &LoadBalancerTarget| {
            let existing = old_routing
                .targets
                .iter()
                .find(|item| item.target.address == target.address && item.target.name == target.name);
            existing.cloned().unwrap_or_else(|| {
                Arc::new(ProxyBackend {
                    target: target.clone(),
                    healthy: AtomicBool::new(false),
                    was_healthy: AtomicBool::new(false),
                    connections: Arc::default(),
                })
            })
        };
        let ranges = spec.source_ranges.iter().map(|range| range.parse().map_err(|_| range));
        let source_ranges = ranges
            .collect::<Result<Vec<Subnet>, _>>()
            .map_err(|range| format!("{range:?} is not a valid CIDR"))?;
        self.shared.routing.store(Arc::new(RoutingConfig {
            targets: spec.targets.iter().map(backend).collect(),
            source_ranges,
            check: spec.health_check.clone(),
            options: spec.options.clone(),
            tls: tls::load_acceptor(&self.certificate_dir, spec).map_err(|error| error.to_string())?,
        }));
        self.shared.changed.notify_one();
        self.removed.extend(old_routing.targets.iter().cloned());
        self.removed
            .retain(|backend| backend.has_connections() && !self.shared.is_target(backend.target.address));

        let is_desired =
            |key: &(u16, Protocol)| spec.listeners.iter().any(|item| (item.port, item.protocol) == *key);
        let removed: Vec<_> = self.listening.keys().filter(|key| !is_desired(key)).copied().collect();
        for key in removed {
            if let Some(listening) = self.listening.remove(&key) {
                listening.tasks.stop(STOP_TIMEOUT).await;
            }
        }
        let mut problems = Vec::new();
        for listener in &spec.listeners {
            let key = (listener.port, listener.protocol);
            if let Some(listening) = self.listening.get(&key) {
                listening.node_port.store(listener.node_port, Ordering::Relaxed);
                continue;
            }
            let listen_address = SocketAddr::new(address, listener.port);
            match self.listen(listen_address, listener.protocol, listener.node_port).await {
                Ok(listening) => drop(self.listening.insert(key, listening)),
                Err(error) => problems.push(format!("failed to listen on {listen_address}: {error}")),
            }
        }
        if problems.is_empty() { Ok(()) } else { Err(problems.join("; ")) }
    }

    async fn listen(
        &self,
        address: SocketAddr,
        protocol: Protocol,
        node_port: u16,
    ) -> std::io::Result<ActiveListener> {
        let node_port = Arc::new(AtomicU16::new(node_port));
        let tasks = self.tasks.child();
        let shared = self.shared.clone();
        let target_port = node_port.clone();
        match protocol {
            Protocol::Tcp => {
                let listener = TcpListener::bind(address).await?;
                tasks.spawn(in_cluster(
                    self.cluster,
                    tcp::run(listener, target_port, shared, self.tasks.clone()),
                ));
            }
            Protocol::Udp => {
                let socket = UdpSocket::bind(address).await?;
                tasks.spawn(in_cluster(self.cluster, udp::run(socket, target_port, shared, tasks.clone())));
            }
        }
        Ok(ActiveListener { node_port, tasks })
    }

    /// Closes all listeners and connections.
    pub(crate) async fn stop(self) {
        for listening in self.listening.into_values() {
            listening.tasks.stop(STOP_TIMEOUT).await;
        }
        self.tasks.stop(STOP_TIMEOUT).await;
    }
}
