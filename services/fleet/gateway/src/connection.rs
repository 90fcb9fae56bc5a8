//! One client connection, from accepting it to passing it to a cell. Start at `route`.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use base_ids::ClusterId;
use base_listen::{CLOSE_GRACE_PERIOD, canonical, set_socket_options};
use base_mtls::TlsIdentity;
use base_net::eviction::EvictionTicket;
use base_net::tls::UNRECOGNIZED_NAME;
use base_preamble::{CLOSE, cluster_line, proxy_protocol, signed_header};
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::addresses::cluster_of;
use crate::backends::{BackendHealth, BackendUse};
use crate::explain::NOT_TLS_RESPONSE;
use crate::hello::{self, HelloError};
use crate::{GatewayState, relay};

/// Time limit for a client to send its PROXY header, if it needs one, and its ClientHello.
const HELLO_TIMEOUT: Duration = Duration::from_secs(5);

/// Time to wait for a server name that is not in the table. A route arrives within milliseconds of a
/// cluster's creation, and the first request may arrive in that gap.
const ROUTE_WAIT_TIMEOUT: Duration = Duration::from_secs(1);

/// Time that a connection waits while its cluster is at its limit. Clients allow ten seconds for a handshake.
const CLUSTER_SLOT_TIMEOUT: Duration = Duration::from_secs(5);

/// Time limit for connecting to one cell before the next one is tried.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// Time limit for connecting to the last cell. It allows two retransmissions of the SYN.
const LAST_CONNECT_TIMEOUT: Duration = Duration::from_secs(4);

/// A drain leaves a new connection alone for this long, so that its first request can arrive.
const MIN_AGE_FOR_DRAIN: Duration = Duration::from_secs(1);

/// The reason why the gateway did not pass a connection to a cell.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RefusalReason {
    /// A load balancer sent no valid PROXY header.
    ProxyHeader,
    HelloTimeout,
    /// Too many connections were not routed yet, and this was the oldest of the address with the most.
    PendingLimit,
    /// The client sent no ClientHello, or one without a server name to an address that no cluster has.
    InvalidHello,
    UnknownName,
    ClusterLimit,
    /// No cell of the cluster accepted the connection.
    NoBackend,
}

impl RefusalReason {
    pub const ALL: [RefusalReason; 7] = [
        RefusalReason::ProxyHeader,
        RefusalReason::HelloTimeout,
        RefusalReason::PendingLimit,
        RefusalReason::InvalidHello,
        RefusalReason::UnknownName,
        RefusalReason::ClusterLimit,
        RefusalReason::NoBackend,
    ];

    /// Returns the value for a metric label.
    pub fn as_str(self) -> &'static str {
        match self {
            RefusalReason::ProxyHeader => "proxy_header",
            RefusalReason::HelloTimeout => "hello_timeout",
            RefusalReason::PendingLimit => "pending_limit",
            RefusalReason::InvalidHello => "invalid_hello",
            RefusalReason::UnknownName => "unknown_name",
            RefusalReason::ClusterLimit => "cluster_limit",
            RefusalReason::NoBackend => "no_backend",
        }
    }
}

#[derive(Debug, thiserror::Error)]
enum RoutingError {
    #[error("failed to read the load balancer's PROXY header: {0}")]
    ProxyHeader(io::Error),
    #[error("no ClientHello within {HELLO_TIMEOUT:?}")]
    HelloTimeout,
    #[error("closed the oldest pending connection: handshake limit reached")]
    Evicted,
    #[error("not TLS: {0}")]
    NotTls(#[from] HelloError),
    #[error("no server name (SNI), and no cluster has the dialed address")]
    NoName { hello_bytes: Vec<u8> },
    #[error("no cell serves {0:?}")]
    UnknownName(String),
    #[error("cluster {0:?} has reached its connection limit")]
    TooManyConnections(String),
    #[error("failed to connect to any cell of {name}: {cause}")]
    NoCell { name: String, cause: io::Error },
    #[error("the cell of {name} at {address} stopped responding")]
    CellDown { name: String, address: SocketAddr },
    #[error("failed to proxy the connection: {0}")]
    Copy(#[from] io::Error),
}

impl RoutingError {
    fn cluster(&self) -> Option<ClusterId> {
        match self {
            RoutingError::UnknownName(name)
            | RoutingError::TooManyConnections(name)
            | RoutingError::NoCell { name, .. }
            | RoutingError::CellDown { name, .. } => cluster_of(name),
            _ => None,
        }
    }

    /// Returns `None` if the connection was routed, or if the peer closed it first, as a load balancer's TCP
    /// health check does.
    fn refusal_reason(&self) -> Option<RefusalReason> {
        match self {
            RoutingError::ProxyHeader(error) => {
                (error.kind() == io::ErrorKind::InvalidData).then_some(RefusalReason::ProxyHeader)
            }
            RoutingError::NotTls(HelloError::Ended(_))
            | RoutingError::CellDown { .. }
            | RoutingError::Copy(_) => None,
            RoutingError::HelloTimeout => Some(RefusalReason::HelloTimeout),
            RoutingError::Evicted => Some(RefusalReason::PendingLimit),
            RoutingError::NotTls(_) | RoutingError::NoName { .. } => Some(RefusalReason::InvalidHello),
            RoutingError::UnknownName(_) => Some(RefusalReason::UnknownName),
            RoutingError::TooManyConnections(_) => Some(RefusalReason::ClusterLimit),
            RoutingError::NoCell { .. } => Some(RefusalReason::NoBackend),
        }
    }
}

pub(crate) async fn accept_all(listener: TcpListener, state: Arc<GatewayState>) {
    loop {
        let (stream, mut client_address) = base_listen::accept(&listener).await;

        // While this waits, further connections stay in the kernel's backlog.
        let Some(slot) = state.limits.acquire_slot().await else { return };
        let pending = EvictionTicket::new(&state.limits.pending, client_address.ip());
        let task_state = state.clone();
        let tracked = state.connections.token();

        // Boxed, because each layer that wraps a future reserves space for it again.
        state.connection_tasks.spawn(Box::pin(async move {
            if let Err(error) = route(stream, &mut client_address, pending, &task_state).await {
                if let Some(reason) = error.refusal_reason() {
                    task_state.refused[reason as usize].fetch_add(1, Ordering::Relaxed);
                }
                tracing::debug!(
                    cluster = error.cluster().map(tracing::field::display),
                    client = %client_address,
                    error = %base_error::chain(&error),
                    "failed to route connection"
                );
            }
            drop((slot, tracked));
        }));
    }
}

/// Serves a connection until it ends. `client_address` starts as the socket's peer, and is replaced with the
/// address from a load balancer's header.
async fn route(
    mut client: TcpStream,
    client_address: &mut SocketAddr,
    pending: EvictionTicket,
    state: &GatewayState,
) -> Result<(), RoutingError> {
    let accepted_at = Instant::now();
    set_socket_options(&client)?;

    // Boxed, so that an established connection does not keep the TLS parser's memory.
    let resolved = Box::pin(resolve(&mut client, client_address, &pending, state)).await;
    if let Err(RoutingError::NoName { hello_bytes }) = &resolved {
        state.explainer.explain(client, hello_bytes.clone(), &state.connection_tasks);
        return resolved.map(drop);
    }
    let ResolvedConnection { name, first_bytes, addresses } = resolved?;

    let waiting =
        Box::pin(tokio::time::timeout(CLUSTER_SLOT_TIMEOUT, state.limits.acquire_cluster_slot(&name)));
    let Ok(cluster_slot) = unless_evicted(&pending, waiting).await? else {
        return Err(RoutingError::TooManyConnections(name));
    };
    pending.leave();

    let (backend_use, mut cell) = Box::pin(connect(&name, &addresses, &state.backends)).await?;
    let address = backend_use.address;
    set_socket_options(&cell)?;
    cell.write_all(&first_bytes).await?;
    drop(first_bytes);

    let client_address = *client_address;
    let drained = async {
        state.drain.wait_for_turn().await;
        tokio::time::sleep_until(accepted_at + MIN_AGE_FOR_DRAIN).await;
        // If the request fails, the connection still ends after the grace period.
        let request = request_close(&state.identity, address, client_address);
        let _ = tokio::time::timeout(CONNECT_TIMEOUT, request).await;
        tokio::time::sleep(CLOSE_GRACE_PERIOD).await;
    };

    let (is_active, activity) = watch::channel(true);
    tokio::select! {
        proxied = relay::proxy(client, cell, &is_active) => Ok(proxied?),
        () = state.limits.follow_activity(&name, cluster_slot, &pending, client_address.ip(), activity) => Ok(()),
        () = pending.evicted() => Ok(()),
        // The client reconnects and reaches another replica.
        () = backend_use.down.cancelled() => Err(RoutingError::CellDown { name, address }),
        () = drained => Ok(()),
    }
}

/// A connection whose cluster is known.
struct ResolvedConnection {
    /// The name of the route.
    name: String,
    /// The preamble and the ClientHello, which the cell must get before the client's unread bytes.
    first_bytes: Vec<u8>,
    /// The cluster's cells.
    addresses: Vec<SocketAddr>,
}

/// Reads the PROXY header and the ClientHello, and finds the cluster.
async fn resolve(
    client: &mut TcpStream,
    client_address: &mut SocketAddr,
    pending: &EvictionTicket,
    state: &GatewayState,
) -> Result<ResolvedConnection, RoutingError> {
    let deadline = Instant::now() + HELLO_TIMEOUT;
    if state.proxy_protocol_from.iter().any(|network| network.contains(&client_address.ip())) {
        let header = tokio::time::timeout_at(deadline, proxy_protocol::read_header(client));
        let header = unless_evicted(pending, header).await?.map_err(|_| RoutingError::HelloTimeout)?;
        if let Some(source) = header.map_err(RoutingError::ProxyHeader)? {
            *client_address = canonical(source);
            // From now on, the connection counts against the client's limit and not the load balancer's.
            pending.enter(&state.limits.pending, client_address.ip());
        }
    }

    let hello = tokio::time::timeout_at(deadline, hello::read(client));
    let hello = unless_evicted(pending, hello).await?.map_err(|_| RoutingError::HelloTimeout)?;
    if let Err(HelloError::Invalid(rustls::Error::InvalidMessage(
        rustls::InvalidMessage::InvalidContentType,
    ))) = hello
    {
        // An error only means that the client has disconnected.
        let _ = client.try_write(NOT_TLS_RESPONSE);
    }
    let hello = hello?;

    let owner: Option<ClusterId> = if hello.server_name.as_deref().and_then(cluster_of).is_some() {
        None
    } else {
        let dialed = client.local_addr()?.ip().to_canonical();
        unless_evicted(pending, state.cluster_addresses.wait_for(dialed, ROUTE_WAIT_TIMEOUT)).await?
    };
    let (server_name, following) = match (owner, hello.server_name) {
        (Some(id), _) => (id.dns_label(), [cluster_line(id).into_bytes(), hello.bytes].concat()),
        (None, Some(server_name)) => (server_name, hello.bytes),
        (None, None) => return Err(RoutingError::NoName { hello_bytes: hello.bytes }),
    };

    let name = route_name(&server_name);
    let Some(addresses) = unless_evicted(pending, state.routes.wait_for(&name, ROUTE_WAIT_TIMEOUT)).await?
    else {
        client.write_all(&UNRECOGNIZED_NAME).await?;
        return Err(RoutingError::UnknownName(server_name));
    };

    let header = signed_header(&state.identity, Some(*client_address), &following)?;
    Ok(ResolvedConnection { name, first_bytes: [header, following].concat(), addresses })
}

async fn unless_evicted<T>(
    pending: &EvictionTicket,
    step: impl Future<Output = T>,
) -> Result<T, RoutingError> {
    pending.unless_evicted(step).await.ok_or(RoutingError::Evicted)
}

/// Returns the key of the routing table for a server name. Only the first label identifies the cluster, so
/// the table is the same under any domain.
fn route_name(server_name: &str) -> String {
    let label = server_name.split('.').next().unwrap_or_default();
    format!("{label}.{}", fleet_model::CLUSTER_DOMAIN)
}

/// Asks a cell to close the connection of `client`. Only the cell can see when no request is running.
async fn request_close(identity: &TlsIdentity, cell: SocketAddr, client: SocketAddr) -> io::Result<()> {
    let header = signed_header(identity, Some(client), CLOSE)?;
    let request = [header.as_slice(), CLOSE].concat();
    TcpStream::connect(cell).await?.write_all(&request).await
}

/// Connects to the first cell that accepts.
async fn connect(
    name: &str,
    addresses: &[SocketAddr],
    backends: &BackendHealth,
) -> Result<(BackendUse, TcpStream), RoutingError> {
    let mut cause = io::Error::other("the route has no addresses");
    let mut candidates = addresses.to_vec();
    // Choose again for each attempt, because cells in one zone fail together.
    while let Some(address) = backends.take_best(cluster_of(name), &mut candidates) {
        let mut backend_use = backends.begin_use(address);
        // Never cut connections to a cluster's only cell: it may only be slow, and there is no alternative.
        if addresses.len() == 1 {
            backend_use.down = CancellationToken::new();
        }

        let timeout = if candidates.is_empty() { LAST_CONNECT_TIMEOUT } else { CONNECT_TIMEOUT };
        // A failure does not mark the cell down, which would cut all its connections. One SYN may have been
        // lost, or the cell may be finishing its requests before it stops.
        let connecting = tokio::time::timeout(timeout, TcpStream::connect(backend_use.address));
        let connected = backend_use.down.run_until_cancelled(connecting).await;
        match connected {
            Some(Ok(Ok(stream))) => return Ok((backend_use, stream)),
            Some(Ok(Err(error))) => cause = error,
            Some(Err(_)) | None => cause = io::ErrorKind::TimedOut.into(),
        }
    }
    Err(RoutingError::NoCell { name: name.to_owned(), cause })
}
