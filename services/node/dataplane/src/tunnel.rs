//! The node's end of the tunnel. It limits the destinations that the API server may reach, and carries pods'
//! connections to the `kubernetes` Service. The streams are implemented in `base-tunnel`.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::Path;
use std::time::Duration;

use base_net::limiter::KeyedLimiter;
use base_net::tasks::TaskGroup;
use base_tunnel::{ClientConfig, MAX_DIALS_PER_NODE, TunnelClient};
use node_client::ApiConnector;
use node_kubelet::{EventRecorder, EventType};
use node_network::shares::FairSlotPool;
use rustix::net::sockopt;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tracing::{debug, warn};

use crate::DataplaneConfig;
use crate::listeners::is_pod_port;
use crate::pods::{NodePod, NodePods};

/// The tunnel destination name of the API server's own port.
const APISERVER: &str = "apiserver";

/// Idle time before TCP keepalive probes, so that connections of vanished pods do not hold slots.
const KEEPALIVE: Duration = Duration::from_secs(30);
/// Minimum interval between the warnings about one namespace, so that its pods cannot cause a flood.
const WARN_INTERVAL: Duration = Duration::from_secs(60);

/// Creates the tunnel without connecting it.
pub fn create(
    config: &DataplaneConfig,
    connector: &ApiConnector,
    custom_pod_network: watch::Receiver<bool>,
    pods: NodePods,
    tasks: &TaskGroup,
) -> TunnelClient {
    let settings = ClientConfig {
        authority: connector.target().authority(),
        instance: format!("{}-{:08x}", config.node_name, rand::random::<u32>()),
        version: env!("CARGO_PKG_VERSION").to_owned(),
    };
    let mut certificate_changes = connector.certificate_changes();
    let config = config.clone();
    let connector = connector.clone();
    let connect = move || {
        let connector = connector.clone();
        async move { connector.connect_h2().await }
    };
    let allow = move |destination: SocketAddr| {
        let ip = destination.ip();
        // A custom network may use addresses outside the cluster's pod range.
        let is_custom_address = *custom_pod_network.borrow() && pods.directory.contains(ip);
        is_allowed(destination, &config, &pods.on_host_network())
            || (ip != config.node_ip && Some(ip) != config.node_ipv6 && is_custom_address)
    };
    let tunnel = TunnelClient::new(settings, connect, allow);

    let reconnecting = tunnel.clone();
    tasks.spawn(async move {
        // A connection keeps the certificate that it was opened with, and new streams fail once that has
        // expired. The tunnel therefore reconnects after each renewal, as upstream's kubelet does.
        while certificate_changes.changed().await.is_ok() {
            reconnecting.reconnect();
        }
    });
    tunnel
}

/// Returns true if the API server may connect to `destination`. Only the kubelet, pods and Services are
/// allowed, and nothing else on the machine or its network. A host-network pod, such as many webhooks, is
/// reachable only on the ports that it declares or listens on.
fn is_allowed(destination: SocketAddr, config: &DataplaneConfig, host_pods: &[NodePod]) -> bool {
    let ip = destination.ip();
    let port = destination.port();
    if ip == config.node_ip || Some(ip) == config.node_ipv6 {
        let uids: Vec<&str> = host_pods.iter().map(|pod| pod.uid.as_str()).collect();
        return port == config.kubelet_port
            || host_pods.iter().any(|pod| pod.declares_host_port(port))
            || (!uids.is_empty() && is_pod_port(Path::new("/proc"), &uids, port));
    }
    (ip == Ipv4Addr::LOCALHOST && port == config.kubelet_port)
        || config.cluster_ranges.iter().any(|range| range.contains(ip))
}

/// Relays pods' connections to the `kubernetes` Service unchanged. TLS is terminated by the API server.
/// After `stop`, accepts no more connections, and returns when the open ones have ended.
pub async fn serve_api(
    listener: TcpListener,
    tunnel: TunnelClient,
    pods: NodePods,
    events: EventRecorder,
    stop: CancellationToken,
) {
    let connections = TaskTracker::new();
    let slots = FairSlotPool::new(MAX_DIALS_PER_NODE, pods.directory.clone());
    let refusals = RefusalReporter { pods, events, recently_warned: KeyedLimiter::new(1) };
    while let Some(accepted) = stop.run_until_cancelled(listener.accept()).await {
        let (stream, peer) = match accepted {
            Ok(accepted) => accepted,
            Err(error) => {
                warn!(
                    error = %base_error::chain(&error),
                    "failed to accept a connection to the Service kubernetes"
                );
                tokio::time::sleep(Duration::from_millis(100)).await;
                continue;
            }
        };

        let Some(slot) = slots.try_acquire(peer.ip()) else {
            refusals.report(peer.ip());
            continue;
        };

        let tunnel = tunnel.clone();
        let slots = slots.clone();
        let refusals = refusals.clone();
        connections.spawn(async move {
            tokio::select! {
                () = relay_to_api(stream, &tunnel) => {}
                () = slots.hold(slot) => refusals.report(peer.ip()),
            }
        });
    }

    drop(listener);
    connections.close();
    connections.wait().await;
}

async fn relay_to_api(stream: TcpStream, tunnel: &TunnelClient) {
    let _ = stream.set_nodelay(true);
    let _ = sockopt::set_tcp_keepidle(&stream, KEEPALIVE).and(sockopt::set_socket_keepalive(&stream, true));
    let relayed = async { base_net::relay(stream, tunnel.dial(APISERVER).await?).await };
    if let Err(error) = relayed.await {
        debug!(error = %base_error::chain(&error), "failed to relay a pod's connection to the API server");
    }
}

/// Reports the clients whose connections to the `kubernetes` Service were closed.
#[derive(Clone)]
struct RefusalReporter {
    pods: NodePods,
    events: EventRecorder,
    /// Has a permit for each namespace that has just had a warning. Other clients share the key `None`.
    recently_warned: KeyedLimiter<Option<String>>,
}

impl RefusalReporter {
    fn report(&self, client: IpAddr) {
        let pod = self.pods.find(client);
        let namespace = pod.as_ref().and_then(|pod| pod.metadata.namespace.clone());
        let Some(permit) = self.recently_warned.try_acquire(namespace) else { return };
        tokio::spawn(async move {
            tokio::time::sleep(WARN_INTERVAL).await;
            drop(permit);
        });

        warn!(%client, "a client has reached its limit of connections to the Service kubernetes");
        if let Some(pod) = pod {
            let message = "Closed a connection to the API server, because the namespace has used up its share of the \
                           node's connections. Share connections between watches, or spread the pods over more nodes.";
            self.events.pod(&pod, None, EventType::Warning, "TooManyAPIConnections", message);
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_tunnel_reaches_the_kubelet_pods_and_services_only() {
        let ranges = ["10.96.0.0/16", "10.244.0.0/16", "fd52:10:96::/112", "fd52:10:244::/56"];
        let config = json!({
            "node_name": "n", "data_dir": "/data", "control_socket": "/run/socket", "server": "https://server",
            "node_ip": "172.31.240.10", "node_ipv6": "fd00::10", "kubelet_port": 10250, "cluster_ranges": ranges,
            "cluster_domain": "cluster.local", "dns_service": "10.96.0.10",
        });
        let config: DataplaneConfig = serde_json::from_value(config).unwrap();
        let ports = json!([{"containerPort": 9443}, {"containerPort": 22, "protocol": "UDP"}]);
        let webhook =
            json!({"spec": {"hostNetwork": true, "containers": [{"name": "main", "ports": ports}]}});
        let host_pods = [NodePod::from_pod(&serde_json::from_value(webhook).unwrap())];

        for (to, allowed) in [
            ("127.0.0.1:10250", true),
            ("172.31.240.10:10250", true),
            ("172.31.240.10:9443", true),
            ("10.244.3.4:8080", true),
            ("10.96.0.50:443", true),
            ("[fd52:10:244:3::4]:8080", true),
            ("[fd00::10]:9443", true),
            ("[fd00::10]:22", false),
            ("127.0.0.1:22", false),
            ("127.0.0.1:9443", false),
            ("172.31.240.10:22", false),
            ("172.31.240.11:10250", false),
            ("169.254.169.254:80", false),
            ("192.0.2.1:443", false),
            ("[::ffff:10.244.3.4]:80", false),
        ] {
            assert_eq!(is_allowed(to.parse().unwrap(), &config, &host_pods), allowed, "{to}");
        }
    }
}
