//! The edge's end of a tunnel.

use std::future::poll_fn;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures::future::BoxFuture;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::{Semaphore, mpsc, oneshot, watch};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tracing::debug;

use crate::protocol::{AppProtocol, Refusal, decode_response, encode_request};
use crate::session::{Session, keep_alive};
use crate::stream::TunnelStream;
use crate::wire::protocol_error;
use crate::{ByteStream, MAX_STREAMS};

/// Time allowed for opening a stream. It is longer than the node's attempts to connect to several pods.
const OPEN_TIMEOUT: Duration = Duration::from_secs(10);

/// Time allowed for sending the last frames of a drained tunnel.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// The number of streams that one poll of the tunnel creates at most. Further callers wait.
const MAX_QUEUED_OPENS: usize = 64;

type StreamRequest = oneshot::Sender<yamux::Stream>;

/// A failure to open a stream. Nothing has reached an application, so the caller may try another tunnel.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum OpenError {
    #[error(transparent)]
    Refused(Refusal),
    #[error("the tunnel drains or has closed")]
    Closed,
    #[error("the node did not respond in time")]
    TimedOut,
}

/// A handle to the edge's end of a tunnel. Dropping the last clone drains the tunnel.
#[derive(Debug, Clone)]
pub struct Tunnel {
    requests: mpsc::Sender<StreamRequest>,
    state: Arc<TunnelState>,
    send_room: Option<Arc<Semaphore>>,
}

#[derive(Debug, Default)]
struct TunnelState {
    /// Counts the streams that are open or being opened.
    streams: TaskTracker,
    /// Cancelled when either end drains, and when the tunnel closes.
    draining: CancellationToken,
    closed: CancellationToken,
    node_revision: AtomicU64,
}

impl Tunnel {
    /// Starts a tunnel on the connection of an authenticated node.
    ///
    /// The future moves the data, and ends when the tunnel closes. Dropping it closes the tunnel.
    pub fn new(io: impl AsyncRead + AsyncWrite + Send + Unpin + 'static) -> (Tunnel, BoxFuture<'static, ()>) {
        Tunnel::start(Box::new(io))
    }

    fn start(io: Box<dyn ByteStream>) -> (Tunnel, BoxFuture<'static, ()>) {
        let (sender, requests) = mpsc::channel(MAX_QUEUED_OPENS);
        let state = Arc::new(TunnelState::default());
        let session = Session::new(io, yamux::Mode::Client);
        let tunnel = Tunnel { requests: sender, state: state.clone(), send_room: session.wire().send_room() };
        let driver = Driver { session, requests, waiting: None };

        let unusable_at_end = state.draining.clone().drop_guard();
        let running = async move {
            if let Err(error) = driver.run(&state).await {
                debug!(error = %base_error::chain(&error), "lost a node's tunnel");
            }
            drop(unusable_at_end);
        };
        (tunnel, Box::pin(running))
    }

    /// Opens a stream to a pod of a link. `target` is the link's Service and port, such as `web/api:80`.
    ///
    /// # Errors
    /// `Refused(UnknownLink)` also if the node knows the link with another target, and `Refused(Busy)` also if the
    /// tunnel has [`MAX_STREAMS`] streams.
    pub async fn open(&self, link_id: &str, target: &str) -> Result<(TunnelStream, AppProtocol), OpenError> {
        let opening = self.open_stream(encode_request(link_id, target));
        tokio::time::timeout(OPEN_TIMEOUT, opening).await.unwrap_or(Err(OpenError::TimedOut))
    }

    async fn open_stream(&self, request: String) -> Result<(TunnelStream, AppProtocol), OpenError> {
        let slot = self.state.streams.token();
        if !self.is_usable() {
            return Err(OpenError::Closed);
        }
        if self.open_streams() > MAX_STREAMS {
            return Err(OpenError::Refused(Refusal::Busy));
        }

        let (sender, created) = oneshot::channel();
        self.requests.send(sender).await.map_err(|_| OpenError::Closed)?;
        let inner = created.await.map_err(|_| OpenError::Closed)?;
        let retired = self.state.draining.child_token();
        let mut stream = TunnelStream::counted(inner, retired, Some(slot), self.send_room.clone());

        stream.write_all(request.as_bytes()).await.map_err(|_| OpenError::Closed)?;
        let code = stream.read_u8().await.map_err(|_| OpenError::Closed)?;
        let protocol = decode_response(code).map_err(OpenError::Refused)?;
        Ok((stream, protocol))
    }

    /// Returns the number of streams that are open or being opened.
    pub fn open_streams(&self) -> usize {
        self.state.streams.len()
    }

    /// Returns the revision of the node's targets, or 0 until the node has named one. A node with a lower revision than
    /// another may have addresses that are now those of other pods.
    pub fn revision(&self) -> u64 {
        self.state.node_revision.load(Ordering::Relaxed)
    }

    /// Returns false once either end drains, or the tunnel has closed.
    pub fn is_usable(&self) -> bool {
        !self.state.draining.is_cancelled()
    }

    /// Waits until [`Tunnel::is_usable`] is false. The caller should then drop its idle streams, because a draining
    /// tunnel closes with its last stream.
    pub async fn unusable(&self) {
        self.state.draining.cancelled().await;
    }

    /// Opens no more streams, tells the node to dial again, and closes once the last stream is dropped.
    pub fn drain(&self) {
        self.state.draining.cancel();
    }

    /// Closes the tunnel now, and resets its streams.
    pub fn close(&self) {
        self.state.closed.cancel();
        self.state.draining.cancel();
    }
}

struct Driver {
    session: Session,
    requests: mpsc::Receiver<StreamRequest>,
    /// The request that waits until the node acknowledges earlier streams.
    waiting: Option<StreamRequest>,
}

impl Driver {
    async fn run(mut self, state: &TunnelState) -> io::Result<()> {
        let control = poll_fn(|cx| self.session.poll_open(cx)).await;
        let no_revision = watch::channel(0).1;
        let heartbeats = keep_alive(
            std::future::ready(control),
            self.session.wire(),
            &state.draining,
            no_revision,
            &state.node_revision,
        );
        let drained = async {
            state.draining.cancelled().await;
            state.streams.close();
            state.streams.wait().await;
        };

        // The session comes last, so that it sends a heartbeat in the poll that wrote it.
        tokio::select! {
            biased;
            () = state.closed.cancelled() => return Ok(()),
            () = drained => {}
            error = heartbeats => return Err(error),
            result = poll_fn(|cx| self.poll_session(cx, state)) => return result,
        }
        tokio::time::timeout(CLOSE_TIMEOUT, poll_fn(|cx| self.session.poll_close(cx))).await?
    }

    /// Creates the requested streams and moves data, until the node closes the tunnel.
    fn poll_session(&mut self, cx: &mut Context<'_>, state: &TunnelState) -> Poll<io::Result<()>> {
        if self.poll_requests(cx)?.is_ready() {
            state.draining.cancel();
        }
        Poll::Ready(match ready!(self.session.poll_accept(cx))? {
            Some(_) => Err(protocol_error("the node opened a stream")),
            None => Ok(()),
        })
    }

    /// Is ready once no handle to the tunnel is left.
    fn poll_requests(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        loop {
            if self.waiting.as_ref().is_none_or(StreamRequest::is_closed) {
                self.waiting = ready!(self.requests.poll_recv(cx));
            }
            if self.waiting.is_none() {
                return Poll::Ready(Ok(()));
            }

            let stream = ready!(self.session.poll_open(cx))?;
            if let Some(request) = self.waiting.take() {
                // If the caller has given up, the stream is dropped.
                let _ = request.send(stream);
            }
        }
    }
}
