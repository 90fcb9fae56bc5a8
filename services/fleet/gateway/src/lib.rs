//! The gateway: routes TLS connections to the cells that serve them, by server name (SNI).
//!
//! [`run`] accepts a connection, reads the ClientHello, looks up its server name in the routing table and
//! then copies bytes in both directions. A cell on the same machine receives the socket itself and talks to
//! the client directly (`base-handover`). The gateway holds no cluster keys and never sees plaintext. The
//! routing table comes from the manager and is saved to disk, so routing continues while the manager is down.
//! The gateway health-checks the cells itself (`backends`).
//!
//! Not here: authentication, HTTP, and anything specific to Kubernetes.

mod backends;
mod hello;
mod pending;
mod routes;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use base_handover::HandoverSender;
use base_net::limiter::{KeyedLimiter, KeyedPermit};
use base_net::tasks::TaskGroup;
use base_net::tls::UNRECOGNIZED_NAME;
use nix::sys::socket::setsockopt;
use nix::sys::socket::sockopt::{IpFreebind, KeepAlive, TcpKeepCount, TcpKeepIdle, TcpKeepInterval};
use serde::{Deserialize, Serialize};
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;

use backends::BackendHealth;
use hello::ParsedHello;
use pending::{PendingConnection, PendingConnections};
pub use routes::{RouteError, RouteTable};

/// Maximum number of open connections. Each needs two sockets and, if it is proxied, two 8 KiB buffers. The
/// value is about half of the file descriptor limit (`ulimit -n` is 65,536 on our machines).
const MAX_CONNECTIONS: usize = 30_000;

/// One cluster may hold at most this fraction (1/8) of the *remaining* slots, so that neither one cluster nor
/// a customer with several can lock out the others. The allowance shrinks as the gateway fills. A node uses a
/// handful of connections, and a user fewer.
const FREE_SLOTS_DIVISOR: usize = 8;

/// Connections that a cluster is always allowed, as long as the gateway has free slots.
const MIN_CONNECTIONS_PER_CLUSTER: usize = 64;

/// Maximum number of connections from one address that have not sent a ClientHello yet. Beyond it, the oldest
/// is closed. A normal client needs milliseconds, but a program that opens thousands of connections may need
/// seconds for the last one.
const MAX_PENDING_PER_ADDRESS: usize = 2_500;

/// The same limit across all addresses. It leaves most slots to routed connections during a distributed
/// flood.
const MAX_PENDING: usize = MAX_CONNECTIONS / 4;

/// The listen backlog. It is the same as for tokio's own listeners.
const BACKLOG: u32 = 1024;

/// Time that a client may keep sending after its cell has closed the connection. Without a limit, it could
/// stay half-open forever.
const LINGER_TIMEOUT: Duration = Duration::from_secs(5);

/// TCP keep-alive settings: probing starts after the idle time, and the connection closes after three
/// unanswered probes. The total of two minutes lets it survive a laptop's short sleep.
const KEEP_ALIVE_IDLE_SECONDS: u32 = 60;
const KEEP_ALIVE_INTERVAL_SECONDS: u32 = 20;
const KEEP_ALIVE_PROBES: u32 = 3;

/// Time limit for a client to send its ClientHello.
const HELLO_TIMEOUT: Duration = Duration::from_secs(5);

/// Time to wait for a server name that is not in the table. A route arrives within milliseconds of a
/// cluster's creation, and the first request may arrive in that gap.
const ROUTE_WAIT_TIMEOUT: Duration = Duration::from_secs(1);

/// Time that a starting gateway waits for a manager that neither responds nor refuses the connection.
const INITIAL_SYNC_TIMEOUT: Duration = Duration::from_secs(10);

/// Time limit for connecting to one cell before the next one is tried.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// Configuration of a gateway. The PEM fields hold the fleet's CA and this gateway's identity for mutual TLS
/// with the manager.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct GatewayConfig {
    /// Listen addresses. The first must exist at startup; later IPv4 addresses may appear afterwards.
    pub listen: Vec<SocketAddr>,
    /// The manager's gRPC address.
    pub manager: SocketAddr,
    pub ca_pem: String,
    pub cert_pem: String,
    pub key_pem: String,
    /// File in which the latest routing table is saved.
    pub state_file: PathBuf,
}

/// An error that prevents a gateway from starting.
#[derive(Debug, thiserror::Error)]
pub enum GatewayError {
    #[error("cannot listen on {address}: {cause}; is another gateway running?")]
    Listen { address: SocketAddr, cause: std::io::Error },
    #[error("failed to load the routing table")]
    Routes(#[from] RouteError),
}

/// Binds a listener. The address for users must exist already. An address for machines may set `free_bind`,
/// because their network can be created after the gateway starts and removed before it stops.
fn listen(address: SocketAddr, free_bind: bool) -> std::io::Result<TcpListener> {
    let socket = match address {
        SocketAddr::V4(_) => TcpSocket::new_v4()?,
        SocketAddr::V6(_) => TcpSocket::new_v6()?,
    };
    socket.set_reuseaddr(true)?;
    if free_bind && address.is_ipv4() {
        setsockopt(&socket, IpFreebind, &true)?;
    }
    socket.bind(address)?;
    socket.listen(BACKLOG)
}

/// Binds all addresses and spawns the tasks that serve until `tasks` is stopped.
///
/// It waits up to ten seconds for the manager's routing table, and otherwise starts with the saved one.
///
/// # Errors
/// Fails if an address cannot be bound or the saved table cannot be read.
pub async fn run(config: GatewayConfig, tasks: &TaskGroup) -> Result<(), GatewayError> {
    let routes = RouteTable::load(&config.state_file)?;
    let mut listeners = Vec::new();
    for (index, &address) in config.listen.iter().enumerate() {
        let listener = listen(address, index > 0).map_err(|cause| GatewayError::Listen { address, cause })?;
        listeners.push(listener);
    }
    let synced = CancellationToken::new();
    tasks.spawn(routes::follow(config, routes.clone(), synced.clone()));
    // Prefer the manager's table to the saved one. The saved table may list replicas that a forced recovery
    // has since excluded; until they learn that, they acknowledge writes that are then lost. Clients wait in
    // the backlog in the meantime.
    let _ = tokio::time::timeout(INITIAL_SYNC_TIMEOUT, synced.cancelled()).await;
    let backends = BackendHealth::default();
    tasks.spawn(backends::watch(routes.clone(), backends.clone()));
    let limits = ConnectionLimits {
        slots: Arc::new(Semaphore::new(MAX_CONNECTIONS)),
        pending: PendingConnections::new(MAX_PENDING_PER_ADDRESS, MAX_PENDING),
        per_cluster: KeyedLimiter::new(MAX_CONNECTIONS / FREE_SLOTS_DIVISOR),
    };
    for listener in listeners {
        tasks.spawn(accept_all(listener, routes.clone(), backends.clone(), limits.clone(), tasks.clone()));
    }
    Ok(())
}

/// Connection limits: in total, for pending handshakes, and per cluster.
#[derive(Clone)]
struct ConnectionLimits {
    slots: Arc<Semaphore>,
    pending: PendingConnections,
    per_cluster: KeyedLimiter<String>,
}

impl ConnectionLimits {
    /// Takes a connection slot for the cluster `name`, or returns `None` if it is at its limit.
    fn try_acquire_cluster_slot(&self, name: &str) -> Option<KeyedPermit<String>> {
        let limit = self.slots.available_permits() / FREE_SLOTS_DIVISOR;
        self.per_cluster.try_acquire_up_to(name.to_owned(), limit.max(MIN_CONNECTIONS_PER_CLUSTER))
    }
}

async fn accept_all(
    listener: TcpListener,
    routes: RouteTable,
    backends: BackendHealth,
    limits: ConnectionLimits,
    tasks: TaskGroup,
) {
    loop {
        // Acquire the slot first, so that a full gateway leaves new connections in the kernel's backlog.
        let Ok(slot) = limits.slots.clone().acquire_owned().await else { return };
        match listener.accept().await {
            Ok((stream, peer)) => {
                let pending = limits.pending.enter(peer.ip().to_canonical());
                let (routes, backends, limits) = (routes.clone(), backends.clone(), limits.clone());
                tasks.spawn(async move {
                    if let Err(why) = route(stream, pending, &routes, &backends, &limits).await {
                        tracing::debug!(
                            %peer,
                            error = %base_error::chain(&why),
                            "failed to route connection"
                        );
                    }
                    drop(slot);
                });
            }
            Err(error) => {
                // The process is probably out of file descriptors, so an immediate retry would not help.
                tracing::warn!(error = %base_error::chain(&error), "failed to accept connection");
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        }
    }
}

#[derive(Debug, thiserror::Error)]
enum RoutingError {
    #[error("no ClientHello within {HELLO_TIMEOUT:?}")]
    HelloTimeout,
    #[error("closed the oldest pending connection: handshake limit reached")]
    Evicted,
    #[error("not TLS: {0}")]
    NotTls(#[from] hello::HelloError),
    #[error("no cell serves {0:?}")]
    UnknownName(String),
    #[error("cluster {0:?} has reached its connection limit")]
    TooManyConnections(String),
    #[error("failed to connect to any cell of {name}: {cause}")]
    NoCell { name: String, cause: std::io::Error },
    #[error("the cell of {name} at {address} stopped responding")]
    CellDown { name: String, address: SocketAddr },
    #[error("failed to proxy the connection: {0}")]
    Copy(#[from] std::io::Error),
}

async fn route(
    mut client: TcpStream,
    pending: PendingConnection,
    routes: &RouteTable,
    backends: &BackendHealth,
    limits: &ConnectionLimits,
) -> Result<(), RoutingError> {
    set_socket_options(&client)?;
    let resolved = async {
        let hello = tokio::time::timeout(HELLO_TIMEOUT, async {
            match hello::peek(&client).await {
                Some(server_name) => Ok(ParsedHello { server_name, bytes: Vec::new() }),
                None => hello::read(&mut client).await,
            }
        })
        .await
        .map_err(|_| RoutingError::HelloTimeout)??;
        let addresses = routes.wait_for(&hello.server_name, ROUTE_WAIT_TIMEOUT).await;
        Ok::<_, RoutingError>((hello, addresses))
    };
    let (hello, addresses) = tokio::select! {
        // A connection that has sent its ClientHello is routed, even if it was evicted at the same moment.
        biased;
        resolved = resolved => resolved?,
        () = pending.evicted() => return Err(RoutingError::Evicted),
    };
    let name = hello.server_name;
    let Some(addresses) = addresses else {
        client.write_all(&UNRECOGNIZED_NAME).await?;
        return Err(RoutingError::UnknownName(name));
    };
    // The connection names an existing cluster. From now on it counts against that cluster's limit.
    drop(pending);
    let Some(_cluster_slot) = limits.try_acquire_cluster_slot(&name) else {
        return Err(RoutingError::TooManyConnections(name));
    };
    let (address, transport) = connect(&name, &addresses, backends, hello.bytes.is_empty()).await?;
    // Never cut connections to a cluster's only cell: it may only be slow, and there is no alternative.
    let down = if addresses.len() == 1 { CancellationToken::new() } else { backends.down_token(address) };
    match transport {
        BackendConnection::Handover(sender) => {
            let mut handed_over = sender.send_connection(client).await?;
            tokio::select! {
                () = handed_over.closed() => {
                    close_gracefully(handed_over.into_stream()?).await;
                    Ok(())
                }
                () = down.cancelled() => {
                    handed_over.abort();
                    Err(RoutingError::CellDown { name, address })
                }
            }
        }
        BackendConnection::Proxied(mut cell) => {
            set_socket_options(&cell)?;
            cell.write_all(&hello.bytes).await?;
            tokio::select! {
                proxied = proxy(client, cell) => Ok(proxied?),
                // The client reconnects and reaches another replica.
                () = down.cancelled() => Err(RoutingError::CellDown { name, address }),
            }
        }
    }
}

/// Disables Nagle's algorithm and enables TCP keep-alive. Without keep-alive, a peer whose machine went down
/// would hold its slot forever.
fn set_socket_options(stream: &TcpStream) -> std::io::Result<()> {
    stream.set_nodelay(true)?;
    setsockopt(stream, KeepAlive, &true)?;
    setsockopt(stream, TcpKeepIdle, &KEEP_ALIVE_IDLE_SECONDS)?;
    setsockopt(stream, TcpKeepInterval, &KEEP_ALIVE_INTERVAL_SECONDS)?;
    setsockopt(stream, TcpKeepCount, &KEEP_ALIVE_PROBES)?;
    Ok(())
}

/// Copies bytes in both directions until the cell closes. A client that has shut down its write side may
/// still be reading, but a cell that has closed reads nothing more.
async fn proxy(mut client: TcpStream, mut cell: TcpStream) -> std::io::Result<()> {
    let (mut from_client, mut to_client) = client.split();
    let (mut from_cell, mut to_cell) = cell.split();
    let client_to_cell = async {
        tokio::io::copy(&mut from_client, &mut to_cell).await?;
        to_cell.shutdown().await
    };
    let cell_to_client = async {
        tokio::io::copy(&mut from_cell, &mut to_client).await?;
        to_client.shutdown().await
    };
    tokio::pin!(client_to_cell, cell_to_client);
    tokio::select! {
        ended = &mut cell_to_client => {
            ended?;
            tokio::time::timeout(LINGER_TIMEOUT, client_to_cell).await.unwrap_or(Ok(()))
        }
        ended = &mut client_to_cell => {
            ended?;
            cell_to_client.await
        }
    }
}

/// Closes a connection after its cell has finished with it. Remaining client data is read and discarded,
/// because unread data would turn the close into a reset that could discard the response.
async fn close_gracefully(mut client: TcpStream) {
    let drain = async {
        client.shutdown().await?;
        tokio::io::copy(&mut client, &mut tokio::io::sink()).await
    };
    // An error only means that the client has disconnected.
    let _ = tokio::time::timeout(LINGER_TIMEOUT, drain).await;
}

/// The way in which a connection is passed to a cell.
enum BackendConnection {
    Handover(HandoverSender),
    Proxied(TcpStream),
}

/// Connects to the first cell that accepts. The socket can be handed over only while it is `unread`.
async fn connect(
    name: &str,
    addresses: &[SocketAddr],
    backends: &BackendHealth,
    unread: bool,
) -> Result<(SocketAddr, BackendConnection), RoutingError> {
    let mut last_error = std::io::Error::other("the route has no addresses");
    for address in backends.healthy_first(addresses) {
        if unread && let Ok(sender) = base_handover::connect(address).await {
            return Ok((address, BackendConnection::Handover(sender)));
        }
        match tokio::time::timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await {
            Ok(Ok(stream)) => return Ok((address, BackendConnection::Proxied(stream))),
            Ok(Err(error)) => last_error = error,
            Err(_) => last_error = std::io::Error::new(std::io::ErrorKind::TimedOut, "connect timed out"),
        }
        // Mark it down for later connections. The health check probes it again shortly.
        backends.set_alive(address, false);
    }
    Err(RoutingError::NoCell { name: name.to_owned(), cause: last_error })
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;
    use std::path::Path;

    use tokio::io::AsyncReadExt;

    use super::*;

    #[tokio::test]
    async fn binds_address_that_does_not_exist_yet() {
        // TEST-NET-1 is not assigned to any machine.
        let unassigned_address: SocketAddr = "192.0.2.1:0".parse().unwrap();
        assert!(listen(unassigned_address, false).is_err(), "the address for users must exist");
        listen(unassigned_address, true).unwrap();
        let listener = listen("127.0.0.1:0".parse().unwrap(), true).unwrap();
        assert!(listen(listener.local_addr().unwrap(), true).is_err(), "a port that is taken is still taken");
    }

    #[tokio::test]
    async fn waits_for_manager_before_using_saved_table() {
        base_net::tls::install_crypto_provider();
        let manager = TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
        let ca = base_net::pki::Ca::generate("fleet").unwrap();
        let config = GatewayConfig {
            listen: vec![SocketAddr::from(([127, 0, 0, 1], 0))],
            manager: manager.local_addr().unwrap(),
            ca_pem: ca.cert_pem().to_owned(),
            cert_pem: ca.cert_pem().to_owned(),
            key_pem: ca.key_pem().to_owned(),
            state_file: "/nowhere/routes.json".into(),
        };
        let tasks = TaskGroup::new();
        let mut serving = std::pin::pin!(run(config, &tasks));
        tokio::select! {
            biased;
            _ = &mut serving => panic!("the gateway started before the manager responded"),
            accepted = manager.accept() => drop(accepted),
        }
        let served = tokio::time::timeout(INITIAL_SYNC_TIMEOUT / 2, serving).await;
        served.expect("the gateway starts once the manager closes the connection").unwrap();
        tasks.stop(Duration::from_secs(1)).await;
    }

    async fn pair() -> (TcpStream, TcpStream) {
        let listener = TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
        let near = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        (near, listener.accept().await.unwrap().0)
    }

    #[tokio::test]
    async fn proxies_both_directions_and_closes_half_open_client() {
        let (mut client, client_here) = pair().await;
        let (mut cell, cell_here) = pair().await;
        let proxied = tokio::spawn(proxy(client_here, cell_here));
        client.write_all(b"ask").await.unwrap();
        let mut request = [0; 3];
        cell.read_exact(&mut request).await.unwrap();
        cell.write_all(b"answer").await.unwrap();
        let mut response = [0; 6];
        client.read_exact(&mut response).await.unwrap();
        assert_eq!((&request, &response), (b"ask", b"answer"));
        // The cell closes, but the client neither closes nor sends.
        drop(cell);
        let ended = tokio::time::timeout(LINGER_TIMEOUT + Duration::from_secs(5), proxied).await;
        assert!(ended.is_ok(), "the gateway kept a client whose cell was gone");
    }

    #[tokio::test]
    async fn delivers_response_after_client_half_close() {
        let (mut client, client_here) = pair().await;
        let (mut cell, cell_here) = pair().await;
        let proxied = tokio::spawn(proxy(client_here, cell_here));
        client.shutdown().await.unwrap();
        let mut request = Vec::new();
        cell.read_to_end(&mut request).await.unwrap();
        cell.write_all(b"late").await.unwrap();
        drop(cell);
        let mut response = Vec::new();
        client.read_to_end(&mut response).await.unwrap();
        assert_eq!(response, b"late");
        proxied.await.unwrap().unwrap();
    }

    #[tokio::test]
    async fn idle_connections_from_one_address_do_not_block_others() {
        let dir = tempfile::tempdir().unwrap();
        let routes = RouteTable::load(&dir.path().join("none.json")).unwrap();
        let listener = TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
        let address = listener.local_addr().unwrap();
        let limits = ConnectionLimits {
            slots: Arc::new(Semaphore::new(8)),
            pending: PendingConnections::new(2, 6),
            per_cluster: KeyedLimiter::new(1),
        };
        let tasks = TaskGroup::new();
        tasks.spawn(accept_all(listener, routes, BackendHealth::default(), limits.clone(), tasks.clone()));
        let mut idle_connections = Vec::new();
        for _ in 0..2 {
            idle_connections.push(TcpStream::connect(address).await.unwrap());
        }
        // The third connection from one address evicts the first immediately, without waiting for the
        // ClientHello timeout.
        let mut third = TcpStream::connect(address).await.unwrap();
        let read_result =
            tokio::time::timeout(Duration::from_secs(2), idle_connections[0].read(&mut [0; 1])).await;
        assert!(matches!(read_result, Ok(Ok(0) | Err(_))), "{read_result:?}");
        // A client that sends a ClientHello gets a response despite the pending connections. Here it is the
        // alert for an unknown name.
        third.write_all(&hello::tests::client_hello("none.roadstead.local")).await.unwrap();
        let mut alert = [0; UNRECOGNIZED_NAME.len()];
        let response = tokio::time::timeout(Duration::from_secs(4), third.read_exact(&mut alert)).await;
        assert!(matches!(response, Ok(Ok(_))), "{response:?}");
        assert_eq!(alert, UNRECOGNIZED_NAME);
        tasks.stop(Duration::from_secs(1)).await;
    }

    #[tokio::test]
    async fn hands_socket_over_to_local_cell() {
        const SOON: Duration = Duration::from_secs(5);
        let cell = TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
        let address = cell.local_addr().unwrap();
        let handover = base_handover::HandoverListener::bind(address).unwrap();
        let routes = RouteTable::load(Path::new("/nowhere/routes.json")).unwrap();
        routes.replace(HashMap::from([("c1.roadstead.local".to_owned(), vec![address])]));
        let listener = TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
        let gateway = listener.local_addr().unwrap();
        let limits = ConnectionLimits {
            slots: Arc::new(Semaphore::new(8)),
            pending: PendingConnections::new(8, 8),
            per_cluster: KeyedLimiter::new(8),
        };
        let tasks = TaskGroup::new();
        tasks.spawn(accept_all(listener, routes, BackendHealth::default(), limits.clone(), tasks.clone()));
        let hello = hello::tests::client_hello("c1.roadstead.local");
        let mut received = vec![0; hello.len()];

        let mut client = TcpStream::connect(gateway).await.unwrap();
        client.write_all(&hello).await.unwrap();
        let handed_over =
            tokio::time::timeout(SOON, async { handover.accept().await?.receive_connection().await }).await;
        let mut handed_over = handed_over.expect("it was handed over").unwrap();
        handed_over.read_exact(&mut received).await.unwrap();
        assert_eq!(received, hello, "the ClientHello was not consumed");
        assert_eq!(limits.slots.available_permits(), 6, "one accepts, one is being served");
        handed_over.write_all(b"bye").await.unwrap();
        drop(handed_over);
        let mut last = Vec::new();
        tokio::time::timeout(SOON, client.read_to_end(&mut last)).await.expect("it ended").unwrap();
        assert_eq!(last, b"bye");

        // A socket from which the ClientHello had to be read cannot be handed over.
        let mut slow = TcpStream::connect(gateway).await.unwrap();
        slow.set_nodelay(true).unwrap();
        slow.write_all(&hello[..20]).await.unwrap();
        tokio::time::sleep(Duration::from_millis(50)).await;
        slow.write_all(&hello[20..]).await.unwrap();
        let (mut copied, _) =
            tokio::time::timeout(SOON, cell.accept()).await.expect("it was dialed").unwrap();
        copied.read_exact(&mut received).await.unwrap();
        assert_eq!(received, hello);
        tasks.stop(Duration::from_secs(1)).await;
    }

    #[test]
    fn many_greedy_clusters_leave_room_for_a_modest_one() {
        const SLOTS: usize = 8_000;
        let limits = ConnectionLimits {
            slots: Arc::new(Semaphore::new(SLOTS)),
            pending: PendingConnections::new(1, 1),
            per_cluster: KeyedLimiter::new(SLOTS / FREE_SLOTS_DIVISOR),
        };
        let mut permits = Vec::new();
        let mut take = |name: &str| {
            let Some(share) = limits.try_acquire_cluster_slot(name) else { return false };
            permits.push((limits.slots.clone().try_acquire_owned().expect("a slot"), share));
            true
        };
        // With a fixed eighth each, eight clusters would take all slots.
        for number in 0..20 {
            while take(&format!("greedy-{number}")) {}
        }
        for _ in 0..MIN_CONNECTIONS_PER_CLUSTER {
            assert!(take("modest"), "no slot is left for a small cluster");
        }
    }
}
