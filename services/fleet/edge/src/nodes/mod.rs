//! Accepts the tunnels of nodes. Start at [`accept_all`].
//!
//! A node names its cluster in the TLS server name, and presents its kubelet's client certificate. `trust` decides
//! whether that cluster admits it, and `tunnels` keeps the admitted ones.

mod socket;
mod trust;
mod tunnels;

use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use base_edge_tunnel::{ALPN, Tunnel};
use base_net::eviction::EvictionTicket;
use base_net::tasks::TaskGroup;
use rustls::pki_types::UnixTime;
use rustls::server::Acceptor;
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::LazyConfigAcceptor;
use tokio_rustls::server::TlsStream;
use tokio_util::task::AbortOnDropHandle;

use crate::certificate::TunnelKey;
use crate::table::{Cluster, Table};
use crate::{EdgeState, SharedState};
use socket::NodeSocket;
use trust::{NodeCredential, NodeVerifier};
pub(crate) use tunnels::TunnelSet;

/// Time limit for a node's handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// Time to wait for a cluster's trust. After the cluster's first link, a node may dial before the edge has it.
const TRUST_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug, thiserror::Error)]
enum NodeError {
    #[error("the handshake failed")]
    Handshake(#[from] io::Error),
    #[error("the handshake took too long")]
    TimedOut,
    #[error("the server name names no cluster that has links")]
    UnknownCluster,
    #[error("the client does not speak the tunnel's protocol")]
    Protocol,
    #[error("the certificate is not that of a node, or the node is revoked")]
    Untrusted,
    #[error("too many connections are open")]
    Limit,
}

struct AuthenticatedNode {
    stream: TlsStream<NodeSocket>,
    cluster: Arc<Cluster>,
    credential: NodeCredential,
}

/// Serves the tunnels in `tasks`. Never returns.
pub(crate) async fn accept_all(
    listener: TcpListener,
    state: SharedState,
    key: Arc<TunnelKey>,
    tasks: TaskGroup,
) {
    loop {
        let (stream, peer) = base_listen::accept(&listener).await;
        let ticket = EvictionTicket::new(&state.connection_limits.anonymous_nodes, peer.ip());
        let state = state.clone();
        let key = key.clone();
        tasks.spawn(async move {
            if let Err(error) = serve(stream, peer.ip(), ticket, &state, &key).await {
                state.counters.refused_nodes.fetch_add(1, Ordering::Relaxed);
                tracing::debug!(node = %peer, error = %base_error::chain(&error), "refused a tunnel");
            }
        });
    }
}

async fn serve(
    stream: TcpStream,
    address: IpAddr,
    ticket: EvictionTicket,
    state: &EdgeState,
    key: &TunnelKey,
) -> Result<(), NodeError> {
    // Boxed, so that an open tunnel does not keep the handshake's memory.
    let handshake =
        Box::pin(tokio::time::timeout(HANDSHAKE_TIMEOUT, authenticate(stream, address, state, key)));
    let finished = ticket.unless_evicted(handshake).await.ok_or(NodeError::Limit)?;
    let AuthenticatedNode { stream, cluster, credential } = finished.map_err(|_| NodeError::TimedOut)??;
    let organization_id = cluster.organization.id.clone();
    let _permit = state.connection_limits.tunnels.try_acquire(organization_id).ok_or(NodeError::Limit)?;
    ticket.leave();

    let (tunnel, driver) = Tunnel::new(stream);
    let _registration = cluster.tunnels.insert(tunnel, credential);
    // The trust may have changed during the handshake.
    close_untrusted(&state.table.load_full(), &cluster);

    // In a task of its own, the driver does not check the group's stop signal, which has a lock, for every packet.
    let _ = AbortOnDropHandle::new(tokio::spawn(driver)).await;
    Ok(())
}

async fn authenticate(
    stream: TcpStream,
    address: IpAddr,
    state: &EdgeState,
    key: &TunnelKey,
) -> Result<AuthenticatedNode, NodeError> {
    base_listen::set_socket_options(&stream)?;
    let stream = socket::buffered(stream);
    let start = LazyConfigAcceptor::new(Acceptor::default(), stream).await?;
    let cluster_id =
        start.client_hello().server_name().and_then(base_edge_tunnel::cluster_of).map(str::to_owned);
    let cluster_id = cluster_id.ok_or(NodeError::UnknownCluster)?;

    // Finding the trust costs as much as the cryptography, if the cluster has many revoked nodes.
    let known_id =
        state.table.load().clusters.get(cluster_id.as_str()).map(|routes| routes.cluster.id.clone());
    state.connection_limits.wait_for_handshake(address, known_id).await;
    let find = |table: &Table| {
        let routes = table.clusters.get(cluster_id.as_str())?;
        Some((routes.cluster.clone(), NodeVerifier::of(routes)?))
    };
    let (cluster, verifier) =
        state.wait_for_table(TRUST_TIMEOUT, find).await.ok_or(NodeError::UnknownCluster)?;

    let stream = start.into_stream(verifier.server_config(key)).await?;
    let (_, session) = stream.get_ref();
    if session.alpn_protocol() != Some(ALPN) {
        return Err(NodeError::Protocol);
    }
    let leaf = session.peer_certificates().and_then(|chain| chain.first()).ok_or(NodeError::Untrusted)?;
    let credential = NodeCredential { certificate: leaf.clone(), presented_at: UnixTime::now() };
    if !verifier.admits(&credential) {
        return Err(NodeError::Untrusted);
    }
    Ok(AuthenticatedNode { stream, cluster, credential })
}

/// Closes the tunnels of `cluster` that `table` does not admit.
pub(crate) fn close_untrusted(table: &Table, cluster: &Arc<Cluster>) {
    let tunnels = cluster.tunnels.list();
    if tunnels.is_empty() {
        return;
    }

    let routes = table.clusters.get(&*cluster.id).filter(|routes| Arc::ptr_eq(&routes.cluster, cluster));
    let verifier = routes.and_then(|routes| NodeVerifier::of(routes));
    for node in tunnels {
        if !verifier.as_ref().is_some_and(|verifier| verifier.admits(&node.credential)) {
            node.tunnel.close();
        }
    }
}
