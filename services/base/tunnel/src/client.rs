//! The node side of the tunnel. It keeps one connection open, dials local addresses for the server, and opens
//! its own streams.

use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use base_backoff::ExponentialBackoff;
use futures::future::BoxFuture;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, watch};
use tokio::task::JoinSet;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::metadata::{MetadataKey, MetadataValue};
use tonic::{Request, Streaming};
use tracing::{debug, info, warn};

use crate::proto::{self, Chunk, FromNode, ToNode, from_node, refused::Reason, to_node, tunnel_client};
use crate::stream::{CHUNKS_IN_FLIGHT, TunnelStream};
use crate::{
    CONNECTION_WINDOW_BYTES, MAX_STREAMS_PER_NODE, STREAM_ID_HEADER, STREAM_WINDOW_BYTES, TARGET_HEADER,
};

/// Timeout for one dial. It is shorter than the server's `OPEN_TIMEOUT`, so that the node's error reaches the
/// server.
const DIAL_TIMEOUT: Duration = Duration::from_secs(10);

/// Total timeout for the TCP, TLS, HTTP/2 and `Hello` handshakes.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);

/// The server pings every 15 s. After three missed pings the connection is treated as dead, even if TCP is
/// still open.
const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(50);

/// Backoff between connection attempts. It is always jittered, so that nodes do not all reconnect to a
/// restarted server at once.
const RECONNECT_BACKOFF: ExponentialBackoff =
    ExponentialBackoff { initial: Duration::from_millis(200), max: Duration::from_secs(20) };

/// A connection that lasts this long resets the backoff.
const BACKOFF_RESET_AFTER: Duration = Duration::from_secs(10);

/// Time that open streams may continue on a connection that was drained or superseded.
const LINGER_TIMEOUT: Duration = Duration::from_secs(60);

/// Time that open streams may continue on a connection that the node has replaced. Its server is not going away, so
/// an exec session or a followed log gets a working day.
const REPLACED_LINGER_TIMEOUT: Duration = Duration::from_secs(12 * 3600);

/// Time that a replaced connection still accepts requests, unless the server supersedes it sooner.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(1);

/// Time that [`TunnelClient::dial`] waits for a connection while the tunnel is down.
const CONNECTION_WAIT_TIMEOUT: Duration = Duration::from_secs(10);

/// Capacity of the queue of responses to the server. There is one per request, and requests are bounded by
/// the stream limit.
const CONTROL_QUEUE: usize = MAX_STREAMS_PER_NODE + 16;

/// HTTP/2 send buffer of one stream. This and the receiver's window are the total memory cost of a stalled
/// stream.
const SEND_BUFFER_BYTES: usize = 64 * 1024;

/// Any byte stream.
pub trait AsyncIo: AsyncRead + AsyncWrite + Send + Unpin + 'static {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin + 'static> AsyncIo for T {}
pub type BoxedIo = Box<dyn AsyncIo>;

/// Opens the tunnel's underlying connection, including TCP, proxies and TLS (ALPN `h2`).
#[async_trait::async_trait]
pub trait TunnelConnector: Send + Sync + 'static {
    async fn connect(&self) -> io::Result<BoxedIo>;
}

#[async_trait::async_trait]
impl<F, Fut> TunnelConnector for F
where
    F: Fn() -> Fut + Send + Sync + 'static,
    Fut: Future<Output = io::Result<BoxedIo>> + Send,
{
    async fn connect(&self) -> io::Result<BoxedIo> {
        self().await
    }
}

/// The server's name and the identification that a node sends when it connects.
#[derive(Debug, Clone)]
pub struct ClientConfig {
    /// `:authority` of the requests: the server's name.
    pub authority: String,
    /// Identifies this process. It must differ between runs and between machines.
    pub instance: String,
    pub version: String,
}

/// Connection state of a tunnel.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TunnelState {
    /// Before the first attempt.
    Starting,
    Up,
    /// Waiting to reconnect. Holds the reason why the last attempt or connection ended.
    Down {
        reason: String,
    },
}

/// The node side of a tunnel. Call [`TunnelClient::run`] to keep it connected. Clones share the same tunnel.
#[derive(Clone)]
pub struct TunnelClient {
    shared: Arc<ClientInner>,
}

struct ClientInner {
    config: ClientConfig,
    connector: Box<dyn TunnelConnector>,
    check_destination: DestinationCheck,
    slots: Arc<Semaphore>,
    state: watch::Sender<TunnelState>,
    current: watch::Sender<Option<GrpcClient>>,
    reconnect: tokio::sync::Notify,
    retired: CancellationToken,
}

/// Fails with the message for the server if the server may not reach an address.
type DestinationCheck = Box<dyn Fn(SocketAddr) -> Result<(), String> + Send + Sync>;

type GrpcClient = tunnel_client::TunnelClient<Http2Connection>;

/// The reason why a session ended.
enum SessionEnd {
    /// The server requested a reconnect.
    Drained,
    /// Another connection registered under this node's name.
    Superseded {
        by_us: bool,
    },
    Broken(String),
}

impl TunnelClient {
    /// Creates a client without connecting. The server may only reach addresses for which `allow` returns
    /// true.
    pub fn new(
        config: ClientConfig,
        connect: impl TunnelConnector,
        allow: impl Fn(SocketAddr) -> bool + Send + Sync + 'static,
    ) -> TunnelClient {
        let check = move |address: SocketAddr| match allow(address) {
            true => Ok(()),
            false => Err(format!("{address} is not reachable through the tunnel")),
        };
        TunnelClient::with_check(config, connect, Box::new(check))
    }

    /// Creates a client that refuses each of the server's streams with `message`.
    pub fn refusing(
        config: ClientConfig,
        connect: impl TunnelConnector,
        message: &'static str,
    ) -> TunnelClient {
        TunnelClient::with_check(config, connect, Box::new(move |_| Err(message.to_owned())))
    }

    fn with_check(
        config: ClientConfig,
        connect: impl TunnelConnector,
        check_destination: DestinationCheck,
    ) -> TunnelClient {
        TunnelClient {
            shared: Arc::new(ClientInner {
                config,
                connector: Box::new(connect),
                check_destination,
                slots: Arc::new(Semaphore::new(MAX_STREAMS_PER_NODE)),
                state: watch::Sender::new(TunnelState::Starting),
                current: watch::Sender::new(None),
                reconnect: tokio::sync::Notify::new(),
                retired: CancellationToken::new(),
            }),
        }
    }

    /// Keeps the tunnel connected, reconnecting with backoff, until `stop` is canceled. After
    /// [`TunnelClient::retire`], returns when the streams that the server has opened have ended.
    pub fn run(&self, stop: CancellationToken) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let mut backoff = RECONNECT_BACKOFF.delays();
            // Drained or superseded sessions that may still finish their streams.
            let mut lingering = JoinSet::new();
            loop {
                while lingering.try_join_next().is_some() {}

                let attempt = tokio::select! {
                    biased;
                    () = stop.cancelled() => break,
                    () = self.shared.retired.cancelled() => break,
                    attempt = self.connect_session() => attempt,
                };

                let session_end = match attempt {
                    Ok(mut session) => {
                        self.shared.current.send_replace(Some(session.client.clone()));
                        self.shared.state.send_replace(TunnelState::Up);
                        info!("tunnel is up");
                        let connected_at = tokio::time::Instant::now();

                        let session_end = tokio::select! {
                            biased;
                            () = stop.cancelled() => break,
                            () = self.shared.retired.cancelled() => {
                                lingering.spawn(session.hand_over(self.shared.clone()));
                                break;
                            }
                            session_end = self.serve_and_replace(&mut session, &mut lingering) => session_end,
                        };
                        if connected_at.elapsed() >= BACKOFF_RESET_AFTER {
                            backoff.reset();
                        }
                        if !matches!(session_end, SessionEnd::Broken(_)) {
                            lingering.spawn(session.linger(LINGER_TIMEOUT));
                        }
                        session_end
                    }
                    Err(error) => SessionEnd::Broken(error.to_string()),
                };

                let (reason, delay) = match session_end {
                    SessionEnd::Drained => {
                        ("the server requested a reconnect".to_owned(), jitter(backoff.next_delay()))
                    }
                    SessionEnd::Superseded { by_us: true } => (
                        "superseded by a newer connection from this process".to_owned(),
                        jitter(backoff.next_delay()),
                    ),
                    SessionEnd::Superseded { by_us: false } => {
                        let reason = "another machine connected under this node's name";
                        warn!(
                            "{reason}: two machines with the same node name keep replacing each other's tunnel"
                        );
                        (reason.to_owned(), RECONNECT_BACKOFF.max)
                    }
                    SessionEnd::Broken(reason) => (reason, jitter(backoff.next_delay())),
                };

                warn!(%reason, retry_in_ms = delay.as_millis() as u64, "tunnel is down");
                self.shared.current.send_replace(None);
                self.shared.state.send_replace(TunnelState::Down { reason });

                tokio::select! {
                    () = stop.cancelled() => break,
                    () = tokio::time::sleep(delay) => {}
                }
            }

            stop.run_until_cancelled(async { while lingering.join_next().await.is_some() {} }).await;
            self.shared.current.send_replace(None);
            self.shared.state.send_replace(TunnelState::Down { reason: "stopped".to_owned() });
        })
    }

    /// Leaves the node's name to another process, which connects next. This client serves until then, and does not
    /// connect again. Open streams continue, those that the server has opened for up to 12 hours.
    pub fn retire(&self) {
        self.shared.retired.cancel();
    }

    /// Replaces the connection without a gap, for example to present a new certificate. Open streams continue on the
    /// old one, those that the server has opened for up to 12 hours.
    pub fn reconnect(&self) {
        self.shared.reconnect.notify_one();
    }

    /// Serves `session` until it ends. After [`TunnelClient::reconnect`], continues with a new one in its place.
    async fn serve_and_replace(
        &self,
        session: &mut TunnelSession,
        lingering: &mut JoinSet<()>,
    ) -> SessionEnd {
        loop {
            let next = {
                let mut serving = std::pin::pin!(session.serve(&self.shared));
                tokio::select! {
                    session_end = &mut serving => return session_end,
                    () = self.shared.reconnect.notified() => {}
                }

                let mut connecting = std::pin::pin!(self.connect_session());
                tokio::select! {
                    next = &mut connecting => {
                        let _ = tokio::time::timeout(HANDOVER_TIMEOUT, &mut serving).await;
                        next
                    }
                    _ = &mut serving => connecting.await,
                }
            };

            match next {
                Ok(next) => {
                    self.shared.current.send_replace(Some(next.client.clone()));
                    while lingering.try_join_next().is_some() {}
                    let previous = std::mem::replace(session, next);
                    // The new connection may end at another server, so this one must be told to stop using it.
                    previous.end_control.cancel();
                    lingering.spawn(previous.linger(REPLACED_LINGER_TIMEOUT));
                }
                Err(error) => return SessionEnd::Broken(error.to_string()),
            }
        }
    }

    /// Opens a stream to the server-defined `target`. If the tunnel is down, waits up to 10 seconds for it.
    ///
    /// # Errors
    /// `NotConnected` if the tunnel stays down, `PermissionDenied` if the server rejects the target,
    /// `ResourceBusy` if too many streams are open, `TimedOut` if the server does not respond.
    pub async fn dial(&self, target: &str) -> io::Result<TunnelStream> {
        let mut current = self.shared.current.subscribe();
        let client = tokio::time::timeout(CONNECTION_WAIT_TIMEOUT, current.wait_for(Option::is_some))
            .await
            .map_err(|_| io::Error::new(io::ErrorKind::NotConnected, "the tunnel is down"))?
            .ok()
            .and_then(|client| client.clone());
        let client =
            client.ok_or_else(|| io::Error::new(io::ErrorKind::NotConnected, "the tunnel is down"))?;
        let value = MetadataValue::try_from(target)
            .map_err(|_| io::Error::new(io::ErrorKind::InvalidInput, "invalid target name"))?;
        let slot = self.shared.slots.clone().try_acquire_owned();
        let slot =
            slot.map_err(|_| io::Error::new(io::ErrorKind::ResourceBusy, "too many streams are open"))?;
        let opened = open_stream(client, StreamRpc::Dial, TARGET_HEADER, value, slot);
        tokio::time::timeout(DIAL_TIMEOUT, opened)
            .await
            .map_err(|_| io::Error::new(io::ErrorKind::TimedOut, "timed out waiting for the server"))?
    }

    /// Returns a receiver for the tunnel's current state and its changes.
    pub fn state(&self) -> watch::Receiver<TunnelState> {
        self.shared.state.subscribe()
    }

    async fn connect_session(&self) -> io::Result<TunnelSession> {
        tokio::time::timeout(CONNECT_TIMEOUT, TunnelSession::start(&self.shared)).await.unwrap_or_else(|_| {
            Err(io::Error::new(
                io::ErrorKind::TimedOut,
                format!("failed to establish the tunnel within {} s", CONNECT_TIMEOUT.as_secs()),
            ))
        })
    }
}

impl std::fmt::Debug for TunnelClient {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let state = self.shared.state.borrow().clone();
        f.debug_struct("TunnelClient").field("state", &state).finish_non_exhaustive()
    }
}

/// One connection with its control stream.
struct TunnelSession {
    client: GrpcClient,
    inbound: Streaming<ToNode>,
    responses: mpsc::Sender<FromNode>,
    streams: JoinSet<()>,
    /// Ends the control stream, which makes the server forget the connection. Open streams continue.
    end_control: CancellationToken,
    /// The task that drives the HTTP/2 connection. It is aborted when the session is dropped.
    _connection: JoinSet<()>,
}

impl TunnelSession {
    async fn start(shared: &ClientInner) -> io::Result<TunnelSession> {
        let io = shared.connector.connect().await?;
        let (send, connection) = hyper::client::conn::http2::Builder::new(TokioExecutor::new())
            .timer(TokioTimer::new())
            .initial_stream_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .max_send_buf_size(SEND_BUFFER_BYTES)
            .keep_alive_interval(Duration::from_secs(20))
            .keep_alive_timeout(Duration::from_secs(20))
            .keep_alive_while_idle(true)
            .handshake(TokioIo::new(io))
            .await
            .map_err(io::Error::other)?;
        let mut tasks = JoinSet::new();
        tasks.spawn(async move {
            if let Err(error) = connection.await {
                debug!(error = %base_error::chain(&error), "tunnel connection ended");
            }
        });
        let origin = http::Uri::builder()
            .scheme("https")
            .authority(shared.config.authority.as_str())
            .path_and_query("/")
            .build()
            .map_err(|error| io::Error::new(io::ErrorKind::InvalidInput, error))?;
        let mut client = GrpcClient::with_origin(Http2Connection { sender: send }, origin)
            .max_decoding_message_size(1 << 20);

        let (responses, outbound) = mpsc::channel(CONTROL_QUEUE);
        let hello =
            proto::Hello { instance: shared.config.instance.clone(), version: shared.config.version.clone() };
        let _ = responses.try_send(FromNode { message: Some(from_node::Message::Hello(hello)) });
        let end_control = CancellationToken::new();
        let outbound = futures::StreamExt::take_until(
            ReceiverStream::new(outbound),
            end_control.clone().cancelled_owned(),
        );
        let mut inbound = client.control(outbound).await.map_err(status_to_io)?.into_inner();
        match inbound.message().await.map_err(status_to_io)? {
            Some(ToNode { message: Some(to_node::Message::Welcome(_)) }) => {}
            _ => return Err(io::Error::new(io::ErrorKind::InvalidData, "the server did not send Welcome")),
        }
        Ok(TunnelSession {
            client,
            inbound,
            responses,
            streams: JoinSet::new(),
            end_control,
            _connection: tasks,
        })
    }

    async fn serve(&mut self, shared: &Arc<ClientInner>) -> SessionEnd {
        loop {
            let message = tokio::select! {
                message = tokio::time::timeout(HEARTBEAT_TIMEOUT, self.inbound.message()) => message,
                Some(_) = self.streams.join_next() => continue,
            };
            let message = match message {
                Err(_) => return SessionEnd::Broken("the server stopped sending pings".to_owned()),
                Ok(Err(status)) => return SessionEnd::Broken(status_to_io(status).to_string()),
                Ok(Ok(None)) => return SessionEnd::Broken("the server ended the tunnel".to_owned()),
                Ok(Ok(Some(message))) => message.message,
            };

            match message {
                Some(to_node::Message::Open(open)) => {
                    let shared = shared.clone();
                    let client = self.client.clone();
                    let responses = self.responses.clone();
                    self.streams.spawn(async move { serve_stream(&shared, client, responses, open).await });
                }
                Some(to_node::Message::Ping(ping)) => {
                    let pong = from_node::Message::Pong(proto::Pong { nonce: ping.nonce });
                    let _ = self.responses.try_send(FromNode { message: Some(pong) });
                }
                Some(to_node::Message::Drain(_)) => return SessionEnd::Drained,
                Some(to_node::Message::Superseded(superseded)) => {
                    return SessionEnd::Superseded {
                        by_us: superseded.by_instance == shared.config.instance,
                    };
                }
                // Messages from a newer server that this version does not know are safe to ignore.
                Some(to_node::Message::Welcome(_)) | None => {}
            }
        }
    }

    /// Serves until another process has connected. That one may reach another server, so the wait has a limit.
    async fn hand_over(mut self, shared: Arc<ClientInner>) {
        let _ = tokio::time::timeout(CONNECT_TIMEOUT, self.serve(&shared)).await;
        self.end_control.cancel();
        self.linger(REPLACED_LINGER_TIMEOUT).await;
    }

    /// Gives the streams that the server has opened up to `timeout` to finish. Those from [`TunnelClient::dial`] belong
    /// to their callers, and keep the HTTP/2 connection open by themselves.
    async fn linger(mut self, timeout: Duration) {
        let _ =
            tokio::time::timeout(timeout, async { while self.streams.join_next().await.is_some() {} }).await;
    }
}

/// Dials the address that the server requested and relays bytes until both directions have ended.
async fn serve_stream(
    shared: &ClientInner,
    client: GrpcClient,
    responses: mpsc::Sender<FromNode>,
    open_request: proto::Open,
) {
    let id = open_request.id;
    match dial_local(shared, &open_request.address).await {
        Err((reason, message)) => {
            let refused = proto::Refused { id, reason: reason.into(), message };
            // Sending fails only if the connection is closed, and then the response is not needed.
            let _ = responses.send(FromNode { message: Some(from_node::Message::Refused(refused)) }).await;
        }
        Ok((local, slot)) => {
            let opened =
                open_stream(client, StreamRpc::Data, STREAM_ID_HEADER, MetadataValue::from(id), slot).await;
            let remote = match opened {
                Ok(remote) => remote,
                Err(error) => {
                    return debug!(
                        id,
                        error = %base_error::chain(&error),
                        "failed to attach the stream to the server's request"
                    );
                }
            };

            if let Err(error) = base_net::relay(local, remote).await {
                debug!(id, error = %base_error::chain(&error), "tunnel stream was reset");
            }
        }
    }
}

async fn dial_local(
    shared: &ClientInner,
    address: &str,
) -> Result<(TcpStream, OwnedSemaphorePermit), (Reason, String)> {
    let parsed: SocketAddr =
        address.parse().map_err(|_| (Reason::Forbidden, format!("{address:?} is not an address")))?;
    (shared.check_destination)(parsed).map_err(|message| (Reason::Forbidden, message))?;
    let slot = shared.slots.clone().try_acquire_owned();
    let slot = slot.map_err(|_| (Reason::Busy, "too many streams are open".to_owned()))?;
    match tokio::time::timeout(DIAL_TIMEOUT, TcpStream::connect(parsed)).await {
        Ok(Ok(stream)) => {
            // Disable Nagle's algorithm, which would delay the small writes of an interactive shell.
            let _ = stream.set_nodelay(true);
            Ok((stream, slot))
        }
        Ok(Err(error)) => Err((refusal_reason(&error), format!("dial {parsed}: {error}"))),
        Err(_) => Err((Reason::TimedOut, format!("dial {parsed}: timed out"))),
    }
}

#[derive(Debug, Clone, Copy)]
enum StreamRpc {
    Data,
    Dial,
}

async fn open_stream(
    mut client: GrpcClient,
    rpc: StreamRpc,
    key: &'static str,
    value: MetadataValue<tonic::metadata::Ascii>,
    slot: OwnedSemaphorePermit,
) -> io::Result<TunnelStream> {
    let (sender, receiver) = mpsc::channel::<Chunk>(CHUNKS_IN_FLIGHT);
    let mut request = Request::new(ReceiverStream::new(receiver));
    request.metadata_mut().insert(MetadataKey::from_static(key), value);
    let response = match rpc {
        StreamRpc::Data => client.data(request).await,
        StreamRpc::Dial => client.dial(request).await,
    };
    let inbound = response.map_err(status_to_io)?.into_inner();
    Ok(TunnelStream::new(inbound, sender, slot))
}

fn refusal_reason(error: &io::Error) -> Reason {
    match error.kind() {
        io::ErrorKind::ConnectionRefused => Reason::Refused,
        io::ErrorKind::TimedOut => Reason::TimedOut,
        _ => Reason::Unreachable,
    }
}

fn status_to_io(status: tonic::Status) -> io::Error {
    let kind = match status.code() {
        tonic::Code::PermissionDenied | tonic::Code::Unauthenticated => io::ErrorKind::PermissionDenied,
        tonic::Code::ResourceExhausted => io::ErrorKind::ResourceBusy,
        tonic::Code::DeadlineExceeded => io::ErrorKind::TimedOut,
        tonic::Code::Unavailable => io::ErrorKind::ConnectionReset,
        _ => io::ErrorKind::Other,
    };
    io::Error::new(kind, format!("{}: {}", status.code(), status.message()))
}

/// A tower service bound to exactly one HTTP/2 connection, so that a stream never uses another one.
#[derive(Clone)]
struct Http2Connection {
    sender: hyper::client::conn::http2::SendRequest<tonic::body::Body>,
}

impl tower::Service<http::Request<tonic::body::Body>> for Http2Connection {
    type Response = http::Response<hyper::body::Incoming>;
    type Error = hyper::Error;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, hyper::Error>> + Send>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), hyper::Error>> {
        self.sender.poll_ready(cx)
    }
    fn call(&mut self, request: http::Request<tonic::body::Body>) -> Self::Future {
        Box::pin(base_net::http_client::send_http2(self.sender.clone(), request))
    }
}

/// Returns a random delay between a tenth of `ceiling` and `ceiling`.
fn jitter(ceiling: Duration) -> Duration {
    ceiling.mul_f64(0.1 + 0.9 * rand::random::<f64>())
}
