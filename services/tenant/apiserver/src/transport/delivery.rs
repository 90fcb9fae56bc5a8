//! Limits the memory that a connection's requests and unread responses hold, and the time for which they hold it.
//!
//! hyper takes a response's data long before the client reads it. Each chunk therefore carries a guard, which is
//! dropped when the chunk has been written. If a chunk is overdue, its HTTP/2 stream is reset. If that is not
//! possible or does not free the chunk, the connection is closed. Start at [`ConnectionMonitor::handle`].
//!
//! This also works without a control plane, so it covers a hibernated cluster: a response without
//! [`DeliveryPolicy`] counts as unauthenticated.
//!
//! Not here: the memory of running handlers (`tenant-request-budget`), and the number of connections (the host).

use std::collections::BTreeMap;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use base_fair_cpu::TaskMultiplexer;
use base_memory::{MemoryAccount, Reservation};
use bytes::Bytes;
use futures::FutureExt;
use futures::future::{AbortHandle, BoxFuture};
use http::header::{CONTENT_LENGTH, RETRY_AFTER};
use http::{HeaderValue, Method, StatusCode};
use http_body::{Body as _, Frame, SizeHint};
use http_body_util::BodyExt;
use parking_lot::Mutex;
use tenant_request_budget::RequestBudget;
use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;

use crate::transport::backlog::UserBacklog;
use crate::transport::body::{Body, BodyError, Response, empty};

/// Time in which a client must read a chunk. It is the request timeout.
pub const SEND_TIMEOUT: Duration = Duration::from_secs(60);
/// Send timeout for logs, proxied requests and tunnels, whose reader may be a pager.
pub const PAUSED_SEND_TIMEOUT: Duration = Duration::from_secs(3600);
/// Send timeout for unauthenticated clients, and for all clients while the cluster is short of memory.
pub const SHORT_SEND_TIMEOUT: Duration = Duration::from_secs(10);
/// A connection that has never authenticated is closed after this time without activity.
pub const UNAUTHENTICATED_IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// Interval between checks of these timeouts. It is also the time that a reset has to take effect.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Approximate size of a request's task and stream.
const TASK_BYTES: usize = 8 * 1024;
/// Approximate size of a finished stream that only waits for its client.
const UNSENT_OVERHEAD_BYTES: usize = 2 * 1024;
/// Requests that one connection may have in progress while the cluster is short of memory: about a dozen.
const MAX_REQUEST_BYTES: usize = 128 * 1024;
/// Above this much unsent data, unauthenticated clients get errors without a body, and 429 for a GET. Other clients'
/// errors lose their body only while the cluster is short of memory.
const MAX_UNSENT_BYTES: usize = 64 * 1024;
/// Input that a connection may read in one poll until it has authenticated. h2 queues all frames that it can read
/// before any handler runs. A frame of ten bytes takes 240, a header of one byte 100, and the queue never shrinks.
const MAX_UNAUTHENTICATED_READ_BYTES: usize = 2 * 1024;
/// HTTP/2's default flow control window (RFC 9113, 6.9.2). A body of this size is sent even if it is never read.
const DEFAULT_WINDOW_BYTES: usize = 65_535;

tokio::task_local! {
    /// Resets the HTTP/2 stream that this task serves.
    static STREAM: AbortHandle;
}

/// Runs the future of each HTTP/2 stream in its connection's task. Aborting the future resets the stream.
#[derive(Clone)]
pub struct StreamExecutor(pub TaskMultiplexer);

impl<F> hyper::rt::Executor<F> for StreamExecutor
where
    F: Future + Send + 'static,
    F::Output: Send + 'static,
{
    fn execute(&self, work: F) {
        let (work, stream) = futures::future::abortable(work);
        self.0.spawn(STREAM.scope(stream, work).map(drop));
    }
}

/// A response extension with which the pipeline tells the connection how to send the response.
#[derive(Clone, Default)]
pub struct DeliveryPolicy {
    pub is_authenticated: bool,
    /// The client may stop reading for a long time.
    pub may_pause: bool,
    /// Names the request while its body is produced.
    pub activity: Arc<str>,
    /// The budget for the chunks of a streamed body.
    pub budget: Option<RequestBudget>,
    /// Kept until the response has been sent.
    pub allowance: Option<Arc<Reservation>>,
    /// Counts the unsent data of an authenticated user, on all connections.
    pub backlog: Option<UserBacklog>,
}

/// Returns the approximate memory that a request takes once its URL and headers are parsed.
pub fn head_bytes<B>(request: &http::Request<B>) -> usize {
    // Two bytes of a URL or a header can become a parameter or a list element of their own.
    let text_bytes = |text: &[u8]| {
        let separators = text.iter().filter(|byte| matches!(byte, b',' | b';' | b'&' | b'/' | b'%')).count();
        128 + 4 * text.len() + 64 * separators
    };
    let url = request.uri().path_and_query().map_or("", |url| url.as_str());
    let headers =
        request.headers().iter().map(|(name, value)| name.as_str().len() + text_bytes(value.as_bytes()));
    text_bytes(url.as_bytes()) + headers.sum::<usize>()
}

/// Tracks the requests and the unsent data of one connection.
pub struct ConnectionMonitor {
    memory: MemoryAccount,
    state: Mutex<MonitorState>,
    has_unsent: Notify,
}

struct MonitorState {
    /// True after the first response to an authenticated request.
    is_authenticated: bool,
    last_active: Instant,
    /// Size of the requests that have no response yet.
    request_bytes: usize,
    unsent_bytes: usize,
    last_chunk_id: u64,
    unsent: BTreeMap<u64, UnsentChunk>,
}

struct UnsentChunk {
    since: Instant,
    timeout: Duration,
    /// `None` if the chunk can only be freed by closing the connection.
    stream: Option<AbortHandle>,
}

impl ConnectionMonitor {
    pub fn new(memory: MemoryAccount) -> Arc<ConnectionMonitor> {
        let state = MonitorState {
            is_authenticated: false,
            last_active: Instant::now(),
            request_bytes: 0,
            unsent_bytes: 0,
            last_chunk_id: 0,
            unsent: BTreeMap::new(),
        };
        Arc::new(ConnectionMonitor { memory, state: Mutex::new(state), has_unsent: Notify::new() })
    }

    /// Passes `request` to `handler` and tracks its response.
    ///
    /// A connection can deliver hundreds of requests before the first handler runs, so the first refusal happens
    /// here. The future is boxed because a watch's stream would otherwise keep its memory.
    pub fn handle<B, F>(
        self: &Arc<ConnectionMonitor>,
        request: http::Request<B>,
        handler: impl FnOnce(http::Request<B>) -> F,
    ) -> BoxFuture<'static, Response>
    where
        F: Future<Output = Response> + Send + 'static,
    {
        let bytes = TASK_BYTES + head_bytes(&request);
        {
            let mut state = self.state.lock();
            if state.request_bytes >= MAX_REQUEST_BYTES && self.is_short_of_memory() {
                return std::future::ready(too_many_requests()).boxed();
            }
            state.request_bytes += bytes;
        }
        let running =
            RunningRequest { monitor: self.clone(), bytes, is_get: request.method() == Method::GET };
        handler(request).map(move |response| running.finish(response)).boxed()
    }

    /// Returns the maximum number of bytes that the connection may read in its next poll.
    pub fn read_limit_bytes(&self) -> Option<usize> {
        (!self.state.lock().is_authenticated).then_some(MAX_UNAUTHENTICATED_READ_BYTES)
    }

    /// Enforces the timeouts, and resolves with the reason when the connection must be closed. An authenticated
    /// connection without unsent data has no timer.
    pub async fn must_close(&self) -> &'static str {
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            match self.check_timeouts() {
                Err(reason) => return reason,
                Ok(true) => {}
                Ok(false) => self.has_unsent.notified().await,
            }
        }
    }

    /// Resets overdue streams. Returns true if a timeout is still running, or the reason to close the connection.
    fn check_timeouts(&self) -> Result<bool, &'static str> {
        let max_timeout = if self.is_short_of_memory() { SHORT_SEND_TIMEOUT } else { Duration::MAX };
        let mut state = self.state.lock();
        for chunk in state.unsent.values_mut() {
            if chunk.since.elapsed() >= chunk.timeout.min(max_timeout) {
                chunk.stream.take().ok_or("the client stopped reading")?.abort();
            }
        }
        let is_idle = state.request_bytes == 0 && state.last_active.elapsed() >= UNAUTHENTICATED_IDLE_TIMEOUT;
        if is_idle && !state.is_authenticated {
            return Err("the client did not authenticate");
        }
        Ok(!state.is_authenticated || !state.unsent.is_empty())
    }

    /// Requests are already refused somewhat below the limit, so this includes the last eighth of it.
    fn is_short_of_memory(&self) -> bool {
        self.memory.allocated_bytes() > self.memory.limit_bytes() / 8 * 7
    }
}

/// A response without a body is not subject to HTTP/2 flow control, so the client cannot hold it back.
fn too_many_requests() -> Response {
    let mut response = Response::new(empty());
    *response.status_mut() = StatusCode::TOO_MANY_REQUESTS;
    response.headers_mut().insert(RETRY_AFTER, HeaderValue::from_static("1"));
    response
}

struct RunningRequest {
    monitor: Arc<ConnectionMonitor>,
    bytes: usize,
    is_get: bool,
}

impl RunningRequest {
    fn finish(self, mut response: Response) -> Response {
        let policy: DeliveryPolicy = response.extensions_mut().remove().unwrap_or_default();
        let has_backlog = {
            let mut state = self.monitor.state.lock();
            state.is_authenticated |= policy.is_authenticated;
            state.last_active = Instant::now();
            state.unsent_bytes >= MAX_UNSENT_BYTES
        };
        let is_error = response.status().as_u16() >= 400;
        // The pipeline checks this too, but a burst of requests passes there before any of them has a response.
        let is_user_full = policy.backlog.as_ref().is_some_and(UserBacklog::is_full);
        let is_connection_full =
            has_backlog && (!policy.is_authenticated || self.monitor.is_short_of_memory());
        if is_error && (is_user_full || is_connection_full) {
            response.headers_mut().remove(CONTENT_LENGTH);
            return response.map(|_| empty());
        }
        let is_refused = if policy.is_authenticated {
            is_user_full && response.status().is_success()
        } else {
            has_backlog
        };
        if self.is_get && is_refused {
            return too_many_requests();
        }
        let stream = STREAM.try_with(AbortHandle::clone).ok().filter(|_| policy.is_authenticated);
        let monitor = self.monitor.clone();
        response.map(|body| {
            TrackedBody { body, monitor, policy, stream, taken_bytes: 0, last_chunk_sent: None }
                .boxed_unsync()
        })
    }
}

impl Drop for RunningRequest {
    fn drop(&mut self) {
        self.monitor.state.lock().request_bytes -= self.bytes;
    }
}

struct TrackedBody {
    body: Body,
    monitor: Arc<ConnectionMonitor>,
    policy: DeliveryPolicy,
    stream: Option<AbortHandle>,
    /// Size of the chunks that hyper has taken so far.
    taken_bytes: usize,
    /// Resolves when the newest chunk is dropped. hyper cannot reset a stream whose body has ended, so a large body
    /// ends only then. A small one does not wait, because that costs another write.
    last_chunk_sent: Option<oneshot::Receiver<()>>,
}

impl TrackedBody {
    fn track(&mut self, frame: Frame<Bytes>) -> Result<Frame<Bytes>, BodyError> {
        let Some(length) = frame.data_ref().map(Bytes::len).filter(|length| *length > 0) else {
            return Ok(frame);
        };

        let bytes = length + UNSENT_OVERHEAD_BYTES;
        // The handler's own reservation has covered a buffered body.
        let chunk_allowance = match &self.policy.budget {
            Some(budget) if !self.body.is_end_stream() => {
                budget.hold(bytes).map_err(|status| BodyError::other(status.message))?
            }
            _ => None,
        };

        let timeout = match (self.policy.is_authenticated, self.policy.may_pause) {
            (false, _) => SHORT_SEND_TIMEOUT,
            (true, false) => SEND_TIMEOUT,
            (true, true) => PAUSED_SEND_TIMEOUT,
        };
        let id = {
            let mut state = self.monitor.state.lock();
            state.last_chunk_id += 1;
            state.unsent_bytes += bytes;
            state.last_active = Instant::now();
            let id = state.last_chunk_id;
            let since = state.last_active;
            state.unsent.insert(id, UnsentChunk { since, timeout, stream: self.stream.clone() });
            id
        };
        self.monitor.has_unsent.notify_one();
        let backlog = self.policy.backlog.clone();
        if let Some(backlog) = &backlog {
            backlog.add(bytes);
        }

        self.taken_bytes = self.taken_bytes.saturating_add(length);
        let may_need_reset = self.stream.is_some() && self.taken_bytes > DEFAULT_WINDOW_BYTES;
        let (sent, last_chunk_sent) = may_need_reset.then(oneshot::channel::<()>).unzip();
        self.last_chunk_sent = last_chunk_sent;

        let monitor = self.monitor.clone();
        let allowances = (self.policy.allowance.clone(), chunk_allowance);
        Ok(frame.map_data(|data| {
            Bytes::from_owner(TrackedChunk {
                data,
                id,
                monitor,
                backlog,
                _allowances: allowances,
                _sent: sent,
            })
        }))
    }
}

impl http_body::Body for TrackedBody {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        if !self.body.is_end_stream() {
            let activity = self.policy.activity.clone();
            let frame = ready!(pin!(base_fair_cpu::describe(activity, self.body.frame())).poll(context));
            if let Some(frame) = frame {
                return Poll::Ready(Some(frame.and_then(|frame| self.track(frame))));
            }
        }
        let this = self.get_mut();
        if let Some(last_chunk_sent) = &mut this.last_chunk_sent {
            // The inner body has ended, so it must not be polled again or keep its resources.
            this.body = empty();
            let _ = ready!(last_chunk_sent.poll_unpin(context));
            this.last_chunk_sent = None;
        }
        Poll::Ready(None)
    }
    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream() && self.last_chunk_sent.is_none()
    }
    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// A chunk that hyper has taken. It is dropped when it has been written, or when its stream ends.
struct TrackedChunk {
    data: Bytes,
    id: u64,
    monitor: Arc<ConnectionMonitor>,
    backlog: Option<UserBacklog>,
    /// The reservations of the request and of this chunk.
    _allowances: (Option<Arc<Reservation>>, Option<Reservation>),
    /// Dropping it resolves [`TrackedBody::last_chunk_sent`].
    _sent: Option<oneshot::Sender<()>>,
}

impl AsRef<[u8]> for TrackedChunk {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

impl Drop for TrackedChunk {
    fn drop(&mut self) {
        let bytes = self.data.len() + UNSENT_OVERHEAD_BYTES;
        if let Some(backlog) = &self.backlog {
            backlog.remove(bytes);
        }

        let mut state = self.monitor.state.lock();
        state.unsent_bytes -= bytes;
        state.unsent.remove(&self.id);
    }
}
