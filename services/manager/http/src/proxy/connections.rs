//! One multiplexed HTTP/2 connection per cluster, opened on demand and closed when idle.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use axum::body::Body;
use axum::http::{Request, Response};
use base_ids::ClusterId;
use base_mtls::TlsIdentity;
use hyper::body::Incoming;
use hyper::client::conn::http2::{self, SendRequest};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use parking_lot::Mutex;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_rustls::rustls::pki_types::ServerName;

/// A cell that does not accept a connection within this time is skipped.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// A connection without new requests for this long is dropped. Running watches keep it open.
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);

/// Maximum number of cached connections, far more than the clusters that users view at once. The least
/// recently used is evicted first.
const MAX_CONNECTIONS: usize = 256;

/// HTTP/2 keep-alive settings for quiet connections. They are short because all requests for a cluster hang
/// until its connection to a cell that was cut off is closed.
const PING_INTERVAL: Duration = Duration::from_secs(2);
const PING_TIMEOUT: Duration = Duration::from_secs(3);

/// HTTP/2 receive windows. A client that does not read makes the manager buffer one stream window. The connection's
/// window covers all streams that a cell allows, so that such clients do not stall the cluster's other users.
const STREAM_WINDOW_BYTES: u32 = 64 << 10;
const CONNECTION_WINDOW_BYTES: u32 = 1024 * STREAM_WINDOW_BYTES;

#[derive(Debug, thiserror::Error)]
pub(crate) enum LinkError {
    #[error("no cell is currently serving the cluster")]
    NoRoute,
    #[error("failed to configure TLS")]
    Tls(#[from] base_net::tls::TlsError),
    #[error("invalid server name {0:?}")]
    Name(String),
    #[error("failed to connect to any cell of the cluster")]
    Connect(#[source] std::io::Error),
    #[error("HTTP request failed")]
    Http(#[from] hyper::Error),
    #[error("the request was sent, but has no response")]
    NoResponse(#[source] hyper::Error),
}

/// The addresses and TLS identity of a cluster.
#[derive(Debug, Clone)]
pub(crate) struct ProxyTarget {
    pub(crate) cluster: ClusterId,
    pub(crate) server_name: String,
    /// In order of preference.
    pub(crate) addresses: Vec<SocketAddr>,
    pub(crate) ca_pem: String,
    /// The manager's identity, which exempts it from the cluster's allowed sources. `None` if the addresses are those of
    /// gateways.
    pub(crate) signer: Option<TlsIdentity>,
}

struct CachedConnection {
    sender: SendRequest<Body>,
    address: SocketAddr,
    last_used: Instant,
}

/// The cache of connections to clusters.
#[derive(Default)]
pub(crate) struct ClusterConnections(Mutex<HashMap<ClusterId, CachedConnection>>);

impl std::fmt::Debug for ClusterConnections {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("ClusterConnections").field(&self.0.lock().len()).finish()
    }
}

impl ClusterConnections {
    /// Forwards a request. The response body is streamed.
    pub(crate) async fn send(
        &self,
        target: &ProxyTarget,
        request: Request<Body>,
    ) -> Result<Response<Incoming>, LinkError> {
        let mut sender = self.get_or_connect(target).await?;
        sender.ready().await?;
        base_net::http_client::send_http2(sender, request).await.map_err(LinkError::NoResponse)
    }

    async fn get_or_connect(&self, target: &ProxyTarget) -> Result<SendRequest<Body>, LinkError> {
        {
            let mut connections = self.0.lock();
            connections.retain(|_, connection| {
                !connection.sender.is_closed() && connection.last_used.elapsed() < IDLE_TIMEOUT
            });
            // Do not reuse a connection to a cell that no longer serves the cluster.
            if let Some(connection) = connections
                .get_mut(&target.cluster)
                .filter(|connection| target.addresses.contains(&connection.address))
            {
                connection.last_used = Instant::now();
                return Ok(connection.sender.clone());
            }
        }

        // Two concurrent requests may both dial, and the later connection is cached. That is rare and
        // harmless.
        let (sender, address) = dial(target).await?;

        let mut connections = self.0.lock();
        if connections.len() >= MAX_CONNECTIONS {
            let oldest =
                connections.iter().min_by_key(|(_, connection)| connection.last_used).map(|(id, _)| *id);
            oldest.map(|id| connections.remove(&id));
        }
        connections.insert(
            target.cluster,
            CachedConnection { sender: sender.clone(), address, last_used: Instant::now() },
        );
        Ok(sender)
    }
}

/// Opens an uncached connection, which closes when its sender is dropped.
pub(crate) async fn dial(target: &ProxyTarget) -> Result<(SendRequest<Body>, SocketAddr), LinkError> {
    let (stream, address) = connect_tls(target, "h2").await?;
    let (sender, connection) = http2::Builder::new(TokioExecutor::new())
        .timer(TokioTimer::new())
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .keep_alive_interval(PING_INTERVAL)
        .keep_alive_timeout(PING_TIMEOUT)
        .handshake(TokioIo::new(stream))
        .await?;
    tokio::spawn(manager_shares::inherit(async move {
        if let Err(error) = connection.await {
            tracing::debug!(error = %base_error::chain(&error), "connection to a cluster ended");
        }
    }));
    Ok((sender, address))
}

/// Connects to the first address of `target` that responds. `protocol` is offered by ALPN.
pub(super) async fn connect_tls(
    target: &ProxyTarget,
    protocol: &str,
) -> Result<(TlsStream<TcpStream>, SocketAddr), LinkError> {
    let tls = TlsConnector::from(base_net::tls::client(&target.ca_pem, None, &[protocol])?);
    let name = ServerName::try_from(target.server_name.clone())
        .map_err(|_| LinkError::Name(target.server_name.clone()))?;
    let mut last_error = None;
    for &address in &target.addresses {
        let attempt = async {
            let stream = TcpStream::connect(address).await?;
            stream.set_nodelay(true)?;
            handshake(&tls, name.clone(), stream, target.signer.as_ref()).await
        };
        let outcome = tokio::time::timeout(CONNECT_TIMEOUT, attempt).await;
        match outcome.unwrap_or_else(|_| Err(std::io::ErrorKind::TimedOut.into())) {
            Ok(stream) => return Ok((stream, address)),
            Err(error) => last_error = Some(error),
        }
    }
    Err(last_error.map_or(LinkError::NoRoute, LinkError::Connect))
}

/// Performs the TLS handshake. With a `signer`, a header with its signature of the ClientHello comes first.
async fn handshake(
    tls: &TlsConnector,
    name: ServerName<'static>,
    stream: TcpStream,
    signer: Option<&TlsIdentity>,
) -> std::io::Result<TlsStream<TcpStream>> {
    let Some(signer) = signer else { return tls.connect(name, stream).await };

    let mut hello = Vec::new();
    // Writing to a vector cannot fail.
    let mut connecting = tls.connect_with(name, stream, |connection| drop(connection.write_tls(&mut hello)));
    let header = base_preamble::signed_header(signer, None, &hello)?;
    if let Some(stream) = connecting.get_mut() {
        stream.write_all(&[header, hello].concat()).await?;
    }
    connecting.await
}
