//! Connects to pods for links, and lets the agent drain the links before the machine stops.
//!
//! Not here: the tunnels and the choice of a pod (`node-links`).

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use nix::sys::socket::{setsockopt, sockopt};
use node_links::PodConnector;
use node_network::Subnet;
use tokio::net::{TcpSocket, TcpStream};
use tokio::sync::{Mutex, watch};

use crate::pods::is_plausible_pod_address;

/// Time for the requests of links to end when the node stops. It is taken from the time that pods have to terminate,
/// and a WebSocket uses all of it.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(3);

/// The agent's handle to the links of its dataplane. Clones share their state.
#[derive(Clone, Default)]
pub struct LinkControl {
    pub(crate) is_draining: watch::Sender<bool>,
    pub(crate) has_tunnels: watch::Sender<bool>,
}

impl LinkControl {
    /// Moves new requests to the cluster's other carriers, and waits briefly for those in flight. The dataplane carries
    /// links again when the next agent starts.
    pub async fn drain(&self) {
        self.is_draining.send_replace(true);
        let mut has_tunnels = self.has_tunnels.subscribe();
        let drained = async { has_tunnels.wait_for(|has_tunnels| !has_tunnels).await.map(drop) };
        let _ = tokio::time::timeout(DRAIN_TIMEOUT, drained).await;
    }
}

/// Returns a connector whose connections NetworkPolicies recognize as those of links.
pub(crate) fn pod_connector(
    cluster_ranges: Vec<Subnet>,
    custom_pod_network: watch::Receiver<bool>,
) -> PodConnector {
    let sockets = Arc::new(LinkSockets { cluster_ranges, custom_pod_network, sources: Mutex::default() });
    Arc::new(move |pod: SocketAddr| {
        let sockets = sockets.clone();
        Box::pin(async move { sockets.connect(pod).await })
    })
}

struct LinkSockets {
    cluster_ranges: Vec<Subnet>,
    custom_pod_network: watch::Receiver<bool>,
    /// The source addresses as last read from the kernel, which knows them without an agent or a control plane.
    sources: Mutex<Vec<IpAddr>>,
}

impl LinkSockets {
    async fn connect(&self, pod: SocketAddr) -> io::Result<TcpStream> {
        if !is_plausible_pod_address(&pod.ip()) {
            return Err(io::Error::new(io::ErrorKind::PermissionDenied, "no pod has such an address"));
        }

        // Our policies apply neither to a custom pod network, nor to a pod in the host network.
        let is_custom = *self.custom_pod_network.borrow();
        if is_custom || !self.cluster_ranges.iter().any(|range| range.contains(pod.ip())) {
            return TcpStream::connect(pod).await;
        }
        self.bound_socket(pod.ip()).await?.connect(pod).await
    }

    /// Never falls back to another source address, with which a link would bypass the policies of this node's pods.
    async fn bound_socket(&self, pod: IpAddr) -> io::Result<TcpSocket> {
        let mut sources = self.sources.lock().await;
        if let Ok(socket) = bind_source(&sources, pod) {
            return Ok(socket);
        }
        *sources = node_underlay::link_sources().await.map_err(io::Error::other)?;
        bind_source(&sources, pod)
    }
}

fn bind_source(sources: &[IpAddr], pod: IpAddr) -> io::Result<TcpSocket> {
    let source = sources.iter().find(|source| source.is_ipv4() == pod.is_ipv4()).ok_or_else(|| {
        io::Error::new(io::ErrorKind::AddrNotAvailable, "the node has no source address for links yet")
    })?;
    let socket = if pod.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
    // Otherwise each connection takes a port for itself, also for the minute after its end.
    setsockopt(&socket, sockopt::IpBindAddressNoPort, &true)?;
    socket.bind(SocketAddr::new(*source, 0))?;
    Ok(socket)
}

#[cfg(test)]
mod tests {
    use dev_netlab::NetnsHost;
    use node_network::confinement::{self, ClusterBoundary};
    use node_underlay::{Peers, Underlay, UnderlayMode};
    use tokio::io::AsyncReadExt;

    use super::*;

    #[tokio::test]
    async fn a_forged_pod_address_does_not_lead_to_the_machine() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let connect = pod_connector(Vec::new(), watch::channel(false).1);
        let error = connect(listener.local_addr().unwrap()).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::PermissionDenied);
    }

    #[tokio::test(start_paused = true)]
    async fn the_agent_waits_only_for_open_tunnels() {
        for (has_tunnels, expected) in [(false, Duration::ZERO), (true, DRAIN_TIMEOUT)] {
            let control = LinkControl::default();
            control.has_tunnels.send_replace(has_tunnels);
            let started = tokio::time::Instant::now();
            control.drain().await;
            assert_eq!((started.elapsed(), *control.is_draining.borrow()), (expected, true));
        }
    }

    #[test]
    #[ignore = "needs root; run `cargo xtask test --system`"]
    fn a_confined_node_reaches_its_edge_and_connects_to_pods_only_from_the_source_of_links() {
        let node = NetnsHost::create();
        let edge = node.attach("uplink", &[("192.0.2.9", "192.0.2.1")]);
        let pod = node.attach("veth0", &[("10.244.1.2", "10.244.1.1")]);
        edge.serve("edge", 80);
        pod.serve("pod", 80);
        let range: Subnet = "10.244.0.0/16".parse().unwrap();
        let pod_cidrs: Vec<Subnet> = vec!["10.244.1.0/24".parse().unwrap()];

        let is_custom = watch::Sender::new(false);
        let connect = pod_connector(vec![range], is_custom.subscribe());
        let request = || {
            node.block_on(async {
                let mut stream =
                    connect("10.244.1.2:80".parse().unwrap()).await.map_err(|error| error.kind())?;
                let mut response = String::new();
                stream.read_to_string(&mut response).await.unwrap();
                assert!(response.starts_with("pod "), "{response}");
                Ok::<_, io::ErrorKind>(stream.local_addr().unwrap().ip().to_string())
            })
        };
        assert_eq!(request(), Err(io::ErrorKind::AddrNotAvailable));

        node.block_on(async {
            let mut underlay =
                Underlay::new([192, 0, 2, 1].into(), UnderlayMode::Routes, range).await.unwrap();
            underlay.apply(&pod_cidrs, &Peers::new()).await.unwrap();
            let boundary = ClusterBoundary { pod_cidrs: pod_cidrs.clone(), ..ClusterBoundary::default() };
            confinement::apply(&boundary).await.unwrap();
        });
        assert_eq!(request().unwrap(), "10.244.1.255");
        node.expect("192.0.2.9:80", "edge");
        pod.expect("192.0.2.9:80", "refused");

        is_custom.send_replace(true);
        assert_eq!(request().unwrap(), "10.244.1.1");
    }
}
