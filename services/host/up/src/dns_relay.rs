//! Relays the DNS queries of local nodes to a name server on the host's loopback interface, which they cannot reach from
//! their network namespaces. It runs only if the host has no other name server, as on a Docker network.
//!
//! Not here: a cache, and the clusters' own names (`node-dns`).

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use base_net::tasks::TaskGroup;
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::task::JoinSet;
use tokio::time::timeout;

const DNS_PORT: u16 = 53;

/// The default timeout of the C library's resolver.
const QUERY_TIMEOUT: Duration = Duration::from_secs(5);

/// Each query holds sockets of the process that also runs the manager. Further queries wait in the kernel.
const MAX_CONCURRENT_QUERIES: usize = 128;

/// The largest UDP message that clients commonly accept (RFC 6891, section 6.2.5).
const MAX_DATAGRAM_BYTES: usize = 4096;

/// Delay after a failure to receive, so that a lack of file descriptors does not cause a busy loop.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// Starts the relay at the host's address on the nodes' bridge, if the nodes need it.
pub async fn start(host_address: IpAddr, tasks: &TaskGroup) {
    let Some(server) = node_agent::loopback_only_resolver() else { return };
    let listen = SocketAddr::new(host_address, DNS_PORT);
    match tokio::try_join!(UdpSocket::bind(listen), TcpListener::bind(listen)) {
        Ok((udp, tcp)) => tasks.spawn(serve(Arc::new(udp), tcp, SocketAddr::new(server, DNS_PORT))),
        // The host's name server listens on all addresses, so the nodes reach it directly.
        Err(error) if error.kind() == io::ErrorKind::AddrInUse => {}
        Err(error) => {
            tracing::warn!(error = %base_error::chain(&error), "failed to relay DNS; image pulls will fail");
        }
    }
}

async fn serve(udp: Arc<UdpSocket>, tcp: TcpListener, server: SocketAddr) {
    let mut queries = JoinSet::new();
    let mut buffer = vec![0; MAX_DATAGRAM_BYTES];
    loop {
        let has_room = queries.len() < MAX_CONCURRENT_QUERIES;
        let started = tokio::select! {
            Some(_) = queries.join_next() => continue,
            received = udp.recv_from(&mut buffer), if has_room => received.map(|(length, client)| {
                let relay = relay_datagram(udp.clone(), client, buffer[..length].to_vec(), server);
                queries.spawn(timeout(QUERY_TIMEOUT, relay))
            }),
            accepted = tcp.accept(), if has_room => {
                accepted.map(|(client, _)| queries.spawn(timeout(QUERY_TIMEOUT, relay_stream(client, server))))
            }
        };
        if started.is_err() {
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }
}

async fn relay_datagram(
    udp: Arc<UdpSocket>,
    client: SocketAddr,
    query: Vec<u8>,
    server: SocketAddr,
) -> io::Result<()> {
    let upstream = UdpSocket::bind(SocketAddr::new(server.ip(), 0)).await?;
    upstream.connect(server).await?;
    upstream.send(&query).await?;

    let mut response = vec![0; MAX_DATAGRAM_BYTES];
    let length = upstream.recv(&mut response).await?;
    udp.send_to(&response[..length], client).await.map(drop)
}

async fn relay_stream(mut client: TcpStream, server: SocketAddr) -> io::Result<()> {
    let mut upstream = TcpStream::connect(server).await?;
    tokio::io::copy_bidirectional(&mut client, &mut upstream).await.map(drop)
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;
    use crate::ANY_LOCAL_PORT;

    /// The end-to-end tests cover UDP.
    #[tokio::test]
    async fn queries_over_tcp_are_relayed() {
        let server = TcpListener::bind(ANY_LOCAL_PORT).await.unwrap();
        let udp = UdpSocket::bind(ANY_LOCAL_PORT).await.unwrap();
        let tcp = TcpListener::bind(ANY_LOCAL_PORT).await.unwrap();
        let mut client = TcpStream::connect(tcp.local_addr().unwrap()).await.unwrap();
        tokio::spawn(serve(Arc::new(udp), tcp, server.local_addr().unwrap()));

        client.write_u8(1).await.unwrap();
        let (mut relayed, _) = server.accept().await.unwrap();
        assert_eq!(relayed.read_u8().await.unwrap(), 1);
        relayed.write_u8(2).await.unwrap();
        assert_eq!(client.read_u8().await.unwrap(), 2);
    }
}
