//! Forwards TCP connections.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::Duration;

use base_net::tasks::TaskGroup;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;

use super::ProxyState;

/// Maximum concurrent connections per port. Each uses two file descriptors and two buffers.
const MAX_CONNECTIONS: usize = 2048;
/// Targets are on the same host or network, so one that has not accepted a connection by then is considered
/// down.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of targets tried for one connection.
const MAX_ATTEMPTS: usize = 3;
/// Timeout of a TLS handshake, so that silent clients do not keep their slots.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) async fn run(
    listener: TcpListener,
    node_port: Arc<AtomicU16>,
    shared: Arc<ProxyState>,
    tasks: TaskGroup,
) {
    let permits = Arc::new(Semaphore::new(MAX_CONNECTIONS));
    loop {
        let (stream, peer) = match listener.accept().await {
            Ok(accepted) => accepted,
            Err(error) => {
                // The process is probably out of file descriptors, so an immediate retry would not help.
                tracing::warn!(
                    error = %base_error::chain(&error),
                    "failed to accept a load balancer connection"
                );
                tokio::time::sleep(Duration::from_millis(100)).await;
                continue;
            }
        };

        // Close connections from disallowed addresses without a response.
        if !shared.allows_peer(peer.ip()) {
            continue;
        }
        let Ok(permit) = permits.clone().try_acquire_owned() else { continue };

        let shared = shared.clone();
        let port = node_port.load(Ordering::Relaxed);
        tasks.spawn(async move {
            let _slot = permit;
            if let Err(error) = forward(stream, port, &shared).await {
                tracing::debug!(%peer, error = %base_error::chain(&error), "failed to forward a connection");
            }
        });
    }
}

async fn forward(client: TcpStream, port: u16, shared: &ProxyState) -> std::io::Result<()> {
    client.set_nodelay(true)?;
    let routing = shared.routing.load_full();
    let local = client.local_addr()?;
    let header =
        if routing.options.proxy_protocol { proxy_header(client.peer_addr()?, local) } else { Vec::new() };
    let acceptor = routing.tls.clone().filter(|_| routing.options.tls_ports.contains(&local.port()));
    drop(routing);
    match acceptor {
        Some(acceptor) => {
            let client = tokio::time::timeout(HANDSHAKE_TIMEOUT, acceptor.accept(client)).await??;
            connect_and_copy(client, &header, port, shared).await
        }
        None => connect_and_copy(client, &header, port, shared).await,
    }
}

/// Returns the header of the PROXY protocol, version 2, for a TCP connection.
fn proxy_header(source: SocketAddr, destination: SocketAddr) -> Vec<u8> {
    let octets = |address: SocketAddr| match address.ip() {
        IpAddr::V4(address) => address.octets().to_vec(),
        IpAddr::V6(address) => address.octets().to_vec(),
    };
    let mut addresses = [octets(source), octets(destination)].concat();
    addresses.extend([source.port().to_be_bytes(), destination.port().to_be_bytes()].concat());
    let mut header = b"\r\n\r\n\0\r\nQUIT\n\x21".to_vec();
    header.extend([if source.is_ipv4() { 0x11 } else { 0x21 }, 0, addresses.len() as u8]);
    header.extend(addresses);
    header
}

/// Connects to the first target that accepts, sends it `header`, and then copies in both directions.
async fn connect_and_copy(
    mut client: impl AsyncRead + AsyncWrite + Unpin,
    header: &[u8],
    port: u16,
    shared: &ProxyState,
) -> std::io::Result<()> {
    let mut failure = std::io::Error::other("no targets");
    let mut backends = shared.targets_in_order();
    backends.truncate(MAX_ATTEMPTS);
    for backend in backends {
        let _connection = backend.connections.clone();
        let connecting = TcpStream::connect(SocketAddr::new(backend.target.address, port));
        match tokio::time::timeout(CONNECT_TIMEOUT, connecting).await {
            Ok(Ok(mut target)) => {
                target.set_nodelay(true)?;
                target.write_all(header).await?;
                // This ends when both sides have closed. A side that only closes its write half keeps
                // receiving.
                return tokio::io::copy_bidirectional(&mut client, &mut target).await.map(drop);
            }
            Ok(Err(error)) => failure = error,
            Err(_) => {
                failure =
                    std::io::Error::new(std::io::ErrorKind::TimedOut, "timed out connecting to the target")
            }
        }
    }
    Err(failure)
}
