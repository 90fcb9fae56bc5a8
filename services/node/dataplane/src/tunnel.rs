//! The node's end of the tunnel. It limits the destinations that the API server may reach, and carries pods'
//! connections to the `kubernetes` Service. The streams are implemented in `base-tunnel`.

use std::collections::{HashMap, HashSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use base_net::tasks::TaskGroup;
use base_tunnel::{ClientConfig, TunnelClient};
use k8s_openapi::api::core::v1::Pod;
use kube::Api;
use node_client::watch::{EventHandler, ObjectEvent, ObjectKey, run_watch, track_first_list};
use node_client::{ApiConnector, ClientError};
use node_network::shares::FairSlotPool;
use parking_lot::Mutex;
use rustix::net::sockopt;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tracing::{debug, warn};

use crate::DataplaneConfig;
use crate::listeners::is_pod_port;

/// The tunnel destination name of the API server's own port.
const APISERVER: &str = "apiserver";

/// Maximum number of concurrent pod connections to the `kubernetes` Service. Each uses one tunnel stream.
const MAX_API_CONNECTIONS: usize = 400;
/// Idle time before TCP keepalive probes, so that connections of vanished pods do not hold slots.
const KEEPALIVE: Duration = Duration::from_secs(30);
/// Minimum interval between warnings, so that a rejected pod cannot flood the log.
const WARN_INTERVAL: Duration = Duration::from_secs(60);

/// A value for each of some pods.
type PodTable<T> = Arc<Mutex<HashMap<ObjectKey, T>>>;

/// Creates the tunnel without connecting it, and starts the watches that tell its destinations. `first_lists` counts
/// those that have not listed their pods yet.
pub fn create(
    config: &DataplaneConfig,
    connector: &ApiConnector,
    custom_pod_network: watch::Receiver<bool>,
    first_lists: &TaskTracker,
    tasks: &TaskGroup,
) -> Result<TunnelClient, ClientError> {
    let pods = Api::<Pod>::all(connector.client(None)?);
    let host_pods: PodTable<Arc<Pod>> = PodTable::default();
    let fields = format!("spec.nodeName={},spec.hostNetwork=true", config.node_name);
    let on_event = update_table(host_pods.clone(), first_lists, |pod| Arc::new(pod.clone()));
    tasks.spawn(run_watch(vec![pods.clone()], Some(fields), on_event));

    let custom_addresses: PodTable<Vec<IpAddr>> = PodTable::default();
    let on_event = update_table(custom_addresses.clone(), first_lists, addresses_of);
    tasks.spawn(watch_custom_addresses(pods, config.node_name.clone(), custom_pod_network, on_event));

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
        let host_pods: Vec<Arc<Pod>> = host_pods.lock().values().cloned().collect();
        let is_custom_address = || custom_addresses.lock().values().any(|addresses| addresses.contains(&ip));
        is_allowed(destination, &config, &host_pods)
            || (ip != config.node_ip && Some(ip) != config.node_ipv6 && is_custom_address())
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
    Ok(tunnel)
}

/// Returns the handler that keeps `reduce` of each watched pod in `table`.
fn update_table<T: Send + 'static>(
    table: PodTable<T>,
    first_lists: &TaskTracker,
    reduce: fn(&Pod) -> T,
) -> EventHandler<Pod> {
    track_first_list::<Pod>(first_lists, move |event| match event {
        ObjectEvent::Applied(key, pod) => drop(table.lock().insert(key, reduce(pod))),
        ObjectEvent::Deleted(key, _) => drop(table.lock().remove(&key)),
        ObjectEvent::Synced(present) => table.lock().retain(|key, _| present.contains(key)),
    })
}

/// Watches the node's pods while the pod network is custom. Such a network may use addresses outside the cluster's
/// pod range.
async fn watch_custom_addresses(
    pods: Api<Pod>,
    node: String,
    mut is_custom: watch::Receiver<bool>,
    mut on_event: EventHandler<Pod>,
) {
    let fields = format!("spec.nodeName={node},spec.hostNetwork=false");
    loop {
        let should_watch = *is_custom.borrow_and_update();
        if !should_watch {
            on_event(ObjectEvent::Synced(&HashSet::new()));
        }
        tokio::select! {
            () = run_watch(vec![pods.clone()], Some(fields.clone()), &mut on_event), if should_watch => {}
            changed = is_custom.changed() => if changed.is_err() {
                return;
            },
        }
    }
}

/// Returns a pod's addresses, without those that a forged status could use to reach the machine itself or a
/// cloud's metadata service.
fn addresses_of(pod: &Pod) -> Vec<IpAddr> {
    let is_plausible = |address: &IpAddr| {
        let is_link_local = match address {
            IpAddr::V4(address) => address.is_link_local(),
            IpAddr::V6(address) => address.is_unicast_link_local() || address.to_ipv4_mapped().is_some(),
        };
        !is_link_local && !address.is_loopback() && !address.is_unspecified()
    };
    let entries = pod.status.iter().flat_map(|status| status.pod_ips.iter().flatten());
    entries.filter_map(|entry| entry.ip.parse::<IpAddr>().ok()).filter(is_plausible).collect()
}

/// Returns true if the API server may connect to `destination`. Only the kubelet, pods and Services are
/// allowed, and nothing else on the machine or its network. A host-network pod, such as many webhooks, is
/// reachable only on the ports that it declares or listens on.
fn is_allowed(destination: SocketAddr, config: &DataplaneConfig, host_pods: &[Arc<Pod>]) -> bool {
    let ip = destination.ip();
    let port = destination.port();
    if ip == config.node_ip || Some(ip) == config.node_ipv6 {
        let uids: Vec<&str> = host_pods.iter().filter_map(|pod| pod.metadata.uid.as_deref()).collect();
        return port == config.kubelet_port
            || host_pods.iter().any(|pod| declares_tcp_port(pod, port))
            || (!uids.is_empty() && is_pod_port(Path::new("/proc"), &uids, port));
    }
    (ip == Ipv4Addr::LOCALHOST && port == config.kubelet_port)
        || config.cluster_ranges.iter().any(|range| range.contains(ip))
}

fn declares_tcp_port(pod: &Pod, port: u16) -> bool {
    let Some(spec) = &pod.spec else { return false };
    let containers = spec.containers.iter().chain(spec.init_containers.iter().flatten());
    containers.flat_map(|container| container.ports.iter().flatten()).any(|declared| {
        declared.container_port == i32::from(port)
            && matches!(declared.protocol.as_deref(), None | Some("TCP"))
    })
}

/// Relays pods' connections to the `kubernetes` Service unchanged. TLS is terminated by the API server.
/// After `stop`, accepts no more connections, and returns when the open ones have ended.
pub async fn serve_api(listener: TcpListener, tunnel: TunnelClient, stop: CancellationToken) {
    let connections = TaskTracker::new();
    let slots = FairSlotPool::new(MAX_API_CONNECTIONS);
    let mut last_warning: Option<Instant> = None;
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
            if last_warning.is_none_or(|warned_at| warned_at.elapsed() > WARN_INTERVAL) {
                last_warning = Some(Instant::now());
                warn!(pod = %peer.ip(), "a pod has reached its limit of connections to the Service kubernetes");
            }
            continue;
        };

        let tunnel = tunnel.clone();
        connections.spawn(async move {
            let _slot = slot;
            let _ = stream.set_nodelay(true);
            let _ = sockopt::set_tcp_keepidle(&stream, KEEPALIVE)
                .and(sockopt::set_socket_keepalive(&stream, true));

            match tunnel.dial(APISERVER).await {
                Ok(remote) => {
                    if let Err(error) = base_net::relay(stream, remote).await {
                        debug!(
                            error = %base_error::chain(&error),
                            "failed to relay a pod's connection to the API server"
                        );
                    }
                }
                Err(error) => debug!(
                    error = %base_error::chain(&error),
                    "failed to connect a pod to the API server"
                ),
            }
        });
    }

    drop(listener);
    connections.close();
    connections.wait().await;
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_plausible_pod_addresses_are_reachable() {
        let ips =
            ["192.168.3.4", "fd00::4", "127.0.0.1", "0.0.0.0", "169.254.169.254", "::ffff:127.0.0.1", "x"];
        let pod = json!({"status": {"podIPs": ips.map(|ip| json!({"ip": ip}))}});
        let actual = addresses_of(&serde_json::from_value(pod).unwrap());
        assert_eq!(actual.iter().map(IpAddr::to_string).collect::<Vec<_>>(), ips[..2]);
    }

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
        let webhook = json!({"spec": {"containers": [{"name": "main", "ports": ports}]}});
        let host_pods = [Arc::new(serde_json::from_value::<Pod>(webhook).unwrap())];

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
