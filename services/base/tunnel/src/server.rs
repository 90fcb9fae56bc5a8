//! The server side of the tunnel. It tracks connected nodes and opens streams to them.

use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use base_net::limiter::{KeyedLimiter, KeyedPermit};
use futures::{Stream, StreamExt};
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot, watch};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status, Streaming};
use tracing::{debug, info, warn};

use crate::proto::{self, Chunk, FromNode, ToNode, from_node, refused::Reason, to_node, tunnel_server};
use crate::stream::{CHUNKS_IN_FLIGHT, TunnelStream};
use crate::{MAX_SESSIONS_PER_NODE, MAX_STREAMS_PER_NODE, STREAM_ID_HEADER, TARGET_HEADER};

/// Time that [`TunnelRegistry::open`] waits for the node to dial. It is longer than the node's
/// `DIAL_TIMEOUT`, so that the node's more specific error arrives first.
const OPEN_TIMEOUT: Duration = Duration::from_secs(15);

/// A node that sends nothing for three ping intervals is treated as disconnected.
const PING_INTERVAL: Duration = Duration::from_secs(15);
const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(45);

const HELLO_TIMEOUT: Duration = Duration::from_secs(10);

/// Capacity of the queue of control messages to one node. A burst may request every stream at once, and ping,
/// drain and supersede messages need additional room.
const CONTROL_QUEUE: usize = MAX_STREAMS_PER_NODE + 16;

/// Maximum number of streams of all nodes of a registry, since a tenant can make up any number of nodes. The second
/// half is for nodes that hold few.
const MAX_STREAMS: usize = 32_768;
const MAX_STREAMS_PER_NODE_IN_RESERVE: usize = 32;

/// Maximum length kept of an `instance`, `version` or `message` sent by a node.
const MAX_TEXT_LEN: usize = 256;

/// The gRPC service of a [`TunnelRegistry`]. It is a tower service and works with `axum`'s `route_service`.
pub type TunnelService<H> = tunnel_server::TunnelServer<TunnelEndpoint<H>>;

/// The authenticated name of the node that a request comes from. The host puts it into the request's
/// extensions; a request without one is refused.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeIdentity(pub String);

/// Handles the streams that nodes open to the server.
pub trait DialHandler: Send + Sync + 'static {
    /// Checks that `node` may reach `target`. An error is returned to the node.
    fn admit(&self, node: &str, target: &str) -> io::Result<()>;
    /// Takes ownership of the stream. It must not block, so it should spawn a task.
    fn accept(&self, node: &str, target: &str, stream: TunnelStream);
}

/// A [`DialHandler`] that rejects all streams opened by nodes.
#[derive(Debug, Clone, Copy)]
pub struct NoDials;

impl DialHandler for NoDials {
    fn admit(&self, _: &str, target: &str) -> io::Result<()> {
        Err(io::Error::new(io::ErrorKind::PermissionDenied, format!("unknown tunnel target {target:?}")))
    }
    fn accept(&self, _: &str, _: &str, _: TunnelStream) {}
}

/// The nodes connected to this server, by name. The newest connection of a node replaces the previous one.
/// Clones share the same registry.
#[derive(Clone)]
pub struct TunnelRegistry {
    shared: Arc<RegistryInner>,
}

struct RegistryInner {
    nodes: Mutex<HashMap<String, NodeConnection>>,
    pending: Mutex<HashMap<u64, PendingStream>>,
    /// Streams outlive a superseded connection, so they are counted per node. Otherwise a node could bypass the
    /// limit by reconnecting.
    slots: KeyedLimiter<String>,
    next_stream: AtomicU64,
    next_generation: AtomicU64,
    changes: watch::Sender<u64>,
    stop: CancellationToken,
}

/// The newest connection of a node.
struct NodeConnection {
    generation: u64,
    instance: String,
    control: mpsc::Sender<Result<ToNode, Status>>,
    superseded: CancellationToken,
    /// The sessions of each owner.
    sessions: KeyedLimiter<String>,
}

/// A stream's place among those of its node and, for a session, among those of its owner.
#[derive(Debug)]
struct StreamSlot {
    _of_node: KeyedPermit<String>,
    _of_owner: Option<KeyedPermit<String>>,
}

/// A stream that was requested from a node and is not yet open.
struct PendingStream {
    node: String,
    slot: StreamSlot,
    reply: oneshot::Sender<io::Result<TunnelStream>>,
}

impl Default for TunnelRegistry {
    fn default() -> TunnelRegistry {
        TunnelRegistry::new()
    }
}

impl TunnelRegistry {
    pub fn new() -> TunnelRegistry {
        TunnelRegistry {
            shared: Arc::new(RegistryInner {
                nodes: Mutex::default(),
                pending: Mutex::default(),
                slots: KeyedLimiter::new(MAX_STREAMS_PER_NODE)
                    .with_total(MAX_STREAMS)
                    .with_reserve(MAX_STREAMS / 2, MAX_STREAMS_PER_NODE_IN_RESERVE),
                next_stream: AtomicU64::new(1),
                next_generation: AtomicU64::new(1),
                changes: watch::Sender::new(0),
                stop: CancellationToken::new(),
            }),
        }
    }

    /// Returns the gRPC service that nodes connect to. `dials` handles the streams that nodes open.
    pub fn service<H: DialHandler>(&self, dials: H) -> TunnelService<H> {
        let endpoint = TunnelEndpoint { shared: self.shared.clone(), dials: Arc::new(dials) };
        tunnel_server::TunnelServer::new(endpoint).max_decoding_message_size(1 << 20)
    }

    /// Opens a TCP connection to `address`, dialed from `node`.
    ///
    /// A stream with an `owner` is a session. The owners share the node's [`MAX_SESSIONS_PER_NODE`] fairly.
    ///
    /// # Errors
    /// - `NotConnected`: the node has no tunnel to this server.
    /// - `PermissionDenied`: the node does not allow the address.
    /// - `ConnectionRefused`, `HostUnreachable`, `TimedOut`: the node's dial failed.
    /// - `ResourceBusy`: too many streams are open, or `owner` has used up its share.
    pub async fn open(
        &self,
        node: &str,
        address: SocketAddr,
        owner: Option<&str>,
    ) -> io::Result<TunnelStream> {
        let id = self.shared.next_stream.fetch_add(1, Ordering::Relaxed);
        let response = self.request_stream(node, address, owner, id)?;
        // Remove the pending entry even if this future is canceled.
        let _pending_guard = PendingGuard { shared: &self.shared, id };
        match tokio::time::timeout(OPEN_TIMEOUT, response).await {
            Ok(Ok(result)) => result,
            Ok(Err(_)) => Err(not_connected(node)),
            Err(_) => Err(io::Error::new(
                io::ErrorKind::TimedOut,
                format!("node {node} did not dial {address} within {} s", OPEN_TIMEOUT.as_secs()),
            )),
        }
    }

    fn request_stream(
        &self,
        node: &str,
        address: SocketAddr,
        owner: Option<&str>,
        id: u64,
    ) -> io::Result<oneshot::Receiver<io::Result<TunnelStream>>> {
        let busy =
            |problem: &str| io::Error::new(io::ErrorKind::ResourceBusy, format!("node {node} {problem}"));
        let (control, sessions) = match self.shared.nodes.lock().get(node) {
            Some(connection) => (connection.control.clone(), connection.sessions.clone()),
            None => return Err(not_connected(node)),
        };

        let session = owner.map(|owner| {
            let session = sessions.try_acquire(owner.to_owned());
            session.ok_or_else(|| busy(&format!("has too many logs and sessions open for {owner}")))
        });
        let _of_owner = session.transpose()?;
        let _of_node = self
            .shared
            .slots
            .try_acquire(node.to_owned())
            .ok_or_else(|| busy("has too many streams open"))?;
        let slot = StreamSlot { _of_node, _of_owner };

        let (reply, response) = oneshot::channel();
        self.shared.pending.lock().insert(id, PendingStream { node: node.to_owned(), slot, reply });
        let open = to_node::Message::Open(proto::Open { id, address: address.to_string() });
        control.try_send(Ok(ToNode { message: Some(open) })).map_err(|error| {
            self.shared.pending.lock().remove(&id);
            match error {
                mpsc::error::TrySendError::Full(_) => busy("does not keep up with requests"),
                mpsc::error::TrySendError::Closed(_) => not_connected(node),
            }
        })?;
        Ok(response)
    }

    /// Names of the connected nodes, sorted.
    pub fn connected(&self) -> Vec<String> {
        let mut names: Vec<String> = self.shared.nodes.lock().keys().cloned().collect();
        names.sort();
        names
    }

    pub fn is_connected(&self, node: &str) -> bool {
        self.shared.nodes.lock().contains_key(node)
    }

    /// Returns a counter that changes whenever a node connects or disconnects.
    pub fn changes(&self) -> watch::Receiver<u64> {
        self.shared.changes.subscribe()
    }

    /// Requests that every node reconnect. Open streams continue until they end.
    pub fn drain(&self) {
        for (name, node) in self.shared.nodes.lock().iter() {
            let drain = to_node::Message::Drain(proto::Drain {});
            if node.control.try_send(Ok(ToNode { message: Some(drain) })).is_err() {
                debug!(node = %name, "failed to queue the drain message; the node will reconnect when the connection closes");
            }
        }
    }

    /// Ends the control stream of one node, for instance because it was deleted.
    pub fn disconnect(&self, node: &str) {
        if let Some(connection) = self.shared.nodes.lock().remove(node) {
            connection.superseded.cancel();
            self.shared.notify_changed();
        }
    }

    /// Ends all control streams.
    pub fn close(&self) {
        self.shared.stop.cancel();
    }
}

impl std::fmt::Debug for TunnelRegistry {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("TunnelRegistry").field("connected", &self.connected()).finish_non_exhaustive()
    }
}

struct PendingGuard<'a> {
    shared: &'a RegistryInner,
    id: u64,
}

impl Drop for PendingGuard<'_> {
    fn drop(&mut self) {
        self.shared.pending.lock().remove(&self.id);
    }
}

impl RegistryInner {
    fn notify_changed(&self) {
        self.changes.send_modify(|count| *count += 1);
    }

    /// Removes and returns the pending stream `id`, if it was requested from `node`.
    fn take_pending(&self, node: &str, id: u64) -> Option<PendingStream> {
        let mut pending = self.pending.lock();
        if pending.get(&id)?.node != node {
            return None;
        }
        pending.remove(&id)
    }

    /// Registers a node's new connection and notifies the connection that it supersedes.
    fn connect(&self, node: &str, mut connection: NodeConnection) {
        let instance = connection.instance.clone();
        let old = {
            let mut nodes = self.nodes.lock();
            if let Some(old) = nodes.get(node) {
                connection.sessions = old.sessions.clone();
            }
            nodes.insert(node.to_owned(), connection)
        };
        if let Some(old) = old {
            if old.instance != instance {
                warn!(node, old = %old.instance, new = %instance, "another machine or run took over this node's tunnel");
            }
            let message = to_node::Message::Superseded(proto::Superseded { by_instance: instance });
            // If the queue is full, the control stream just ends, which also makes the node reconnect.
            let _ = old.control.try_send(Ok(ToNode { message: Some(message) }));
            old.superseded.cancel();
        }
        self.notify_changed();
    }

    fn remove_connection(&self, node: &str, generation: u64) {
        let mut nodes = self.nodes.lock();
        if nodes.get(node).is_some_and(|connection| connection.generation == generation) {
            nodes.remove(node);
            drop(nodes);
            // Fail the pending requests for this node now instead of at their timeout.
            self.pending.lock().retain(|_, pending| pending.node != node);
            self.notify_changed();
        }
    }
}

/// The gRPC side of a registry.
pub struct TunnelEndpoint<H> {
    shared: Arc<RegistryInner>,
    dials: Arc<H>,
}

type ResponseStream<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

#[tonic::async_trait]
impl<H: DialHandler> tunnel_server::Tunnel for TunnelEndpoint<H> {
    type ControlStream = ResponseStream<ToNode>;
    type DataStream = ResponseStream<Chunk>;
    type DialStream = ResponseStream<Chunk>;

    async fn control(
        &self,
        request: Request<Streaming<FromNode>>,
    ) -> Result<Response<Self::ControlStream>, Status> {
        let node = node_name(&request)?;
        let mut inbound = request.into_inner();
        let first_message = tokio::time::timeout(HELLO_TIMEOUT, inbound.message())
            .await
            .map_err(|_| Status::deadline_exceeded("timed out waiting for Hello"))??;
        let Some(FromNode { message: Some(from_node::Message::Hello(hello)) }) = first_message else {
            return Err(Status::invalid_argument("the first message is not Hello"));
        };
        let instance = sanitize_text(&hello.instance);
        let (control, outbound) = mpsc::channel(CONTROL_QUEUE);
        let welcome = to_node::Message::Welcome(proto::Welcome {});
        let _ = control.try_send(Ok(ToNode { message: Some(welcome) }));

        let generation = self.shared.next_generation.fetch_add(1, Ordering::Relaxed);
        let superseded = CancellationToken::new();
        self.shared.connect(
            &node,
            NodeConnection {
                generation,
                instance: instance.clone(),
                control: control.clone(),
                superseded: superseded.clone(),
                sessions: KeyedLimiter::fair(MAX_SESSIONS_PER_NODE),
            },
        );
        info!(%node, %instance, version = %sanitize_text(&hello.version), "tunnel is up");
        let shared = self.shared.clone();
        tokio::spawn(base_telemetry::inherit(async move {
            let reason = tokio::select! {
                () = shared.stop.cancelled() => "the server is stopping",
                () = superseded.cancelled() => "a newer connection took over",
                reason = run_control_stream(&shared, &node, inbound, control) => reason,
            };
            shared.remove_connection(&node, generation);
            info!(%node, %instance, reason, "tunnel is down");
        }));
        Ok(Response::new(Box::pin(ReceiverStream::new(outbound))))
    }

    async fn data(&self, request: Request<Streaming<Chunk>>) -> Result<Response<Self::DataStream>, Status> {
        let node = node_name(&request)?;
        let id = request
            .metadata()
            .get(STREAM_ID_HEADER)
            .and_then(|value| value.to_str().ok()?.parse::<u64>().ok())
            .ok_or_else(|| Status::invalid_argument("no stream id"))?;
        let pending = self
            .shared
            .take_pending(&node, id)
            .ok_or_else(|| Status::not_found("no pending request for this stream"))?;
        let (stream, outbound) = accept_stream(request.into_inner(), pending.slot);
        if pending.reply.send(Ok(stream)).is_err() {
            return Err(Status::cancelled("the request for this stream was canceled"));
        }
        Ok(Response::new(outbound))
    }

    async fn dial(&self, request: Request<Streaming<Chunk>>) -> Result<Response<Self::DialStream>, Status> {
        let node = node_name(&request)?;
        let target = request
            .metadata()
            .get(TARGET_HEADER)
            .and_then(|value| value.to_str().ok())
            .filter(|target| target.len() <= MAX_TEXT_LEN)
            .ok_or_else(|| Status::invalid_argument("no target"))?
            .to_owned();
        self.dials.admit(&node, &target).map_err(|error| match error.kind() {
            io::ErrorKind::PermissionDenied => Status::permission_denied(error.to_string()),
            _ => Status::unavailable(error.to_string()),
        })?;
        if !self.shared.nodes.lock().contains_key(&node) {
            return Err(Status::failed_precondition("no control stream"));
        }
        let slot = self.shared.slots.try_acquire(node.clone());
        let slot = slot.ok_or_else(|| Status::resource_exhausted("too many streams are open"))?;
        let (stream, outbound) =
            accept_stream(request.into_inner(), StreamSlot { _of_node: slot, _of_owner: None });
        self.dials.accept(&node, &target, stream);
        Ok(Response::new(outbound))
    }
}

/// Pings a node and reads its control stream until it ends or times out. Returns the reason.
async fn run_control_stream(
    shared: &RegistryInner,
    node: &str,
    mut inbound: Streaming<FromNode>,
    control: mpsc::Sender<Result<ToNode, Status>>,
) -> &'static str {
    let mut pings = tokio::time::interval(PING_INTERVAL);
    let mut nonce = 0;
    let mut last_received = tokio::time::Instant::now();

    loop {
        let message = tokio::select! {
            message = inbound.message() => message,
            now = pings.tick() => {
                if now.saturating_duration_since(last_received) > HEARTBEAT_TIMEOUT {
                    return "the node stopped responding to pings";
                }
                nonce += 1;
                let ping = to_node::Message::Ping(proto::Ping { nonce });
                // A full queue means that the node is not reading. The heartbeat timeout handles that.
                let _ = control.try_send(Ok(ToNode { message: Some(ping) }));
                continue;
            }
        };

        last_received = tokio::time::Instant::now();
        match message {
            Ok(Some(FromNode { message: Some(from_node::Message::Refused(refused)) })) => {
                if let Some(pending) = shared.take_pending(node, refused.id) {
                    let text = format!("node {node}: {}", sanitize_text(&refused.message));
                    let error = io::Error::new(error_kind(refused.reason()), text);
                    let _ = pending.reply.send(Err(error)); // the caller may have been canceled
                }
            }
            Ok(Some(_)) => {} // Pong, a second Hello, or a message from a newer node
            Ok(None) => return "the node closed the control stream",
            Err(_) => return "the connection broke",
        }
    }
}

fn accept_stream(inbound: Streaming<Chunk>, slot: StreamSlot) -> (TunnelStream, ResponseStream<Chunk>) {
    let (sender, receiver) = mpsc::channel(CHUNKS_IN_FLIGHT);
    let stream = TunnelStream::new(inbound, sender, slot);
    (stream, Box::pin(ReceiverStream::new(receiver).map(Ok)))
}

fn node_name<T>(request: &Request<T>) -> Result<String, Status> {
    match request.extensions().get::<NodeIdentity>() {
        Some(NodeIdentity(name)) => Ok(name.clone()),
        None => Err(Status::unauthenticated("only nodes may open a tunnel")),
    }
}

fn error_kind(reason: Reason) -> io::ErrorKind {
    match reason {
        Reason::Refused => io::ErrorKind::ConnectionRefused,
        Reason::Unreachable => io::ErrorKind::HostUnreachable,
        Reason::TimedOut => io::ErrorKind::TimedOut,
        Reason::Forbidden => io::ErrorKind::PermissionDenied,
        Reason::Busy => io::ErrorKind::ResourceBusy,
        Reason::Unspecified => io::ErrorKind::Other,
    }
}

fn not_connected(node: &str) -> io::Error {
    io::Error::new(io::ErrorKind::NotConnected, format!("node {node} has no tunnel here"))
}

/// Removes control characters from untrusted text and truncates it for logging.
fn sanitize_text(text: &str) -> String {
    text.chars().filter(|c| !c.is_control()).take(MAX_TEXT_LEN).collect()
}
