//! HTTP bodies: requests are read in full up to a limit; responses are buffered or streamed.

use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};
use std::time::Duration;

use api_machinery::Status;
use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{Stream, StreamExt};
use http_body::{Frame, SizeHint};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Full, LengthLimitError, Limited, StreamBody};
use parking_lot::Mutex;

/// The error that ends a body early. It is not a `Box<dyn Error>`, because that type's lifetime prevents the
/// compiler from proving that a future holding a body is `Send`.
pub type BodyError = std::io::Error;

/// A request or response body.
pub type Body = UnsyncBoxBody<Bytes, BodyError>;

pub type Request = http::Request<Body>;
pub type Response = http::Response<Body>;

/// Maximum request body size. It is upstream's limit, so clients already stay below it.
pub const BODY_LIMIT_BYTES: usize = 3 * 1024 * 1024;

pub fn full(bytes: impl Into<Bytes>) -> Body {
    Full::new(bytes.into()).map_err(|never| match never {}).boxed_unsync()
}

pub fn empty() -> Body {
    full(Bytes::new())
}

/// Builds a response with a buffered body, without content negotiation.
pub fn plain_response(code: u16, content_type: &'static str, body: impl Into<Bytes>) -> Response {
    let mut response = Response::new(full(body.into()));
    *response.status_mut() =
        http::StatusCode::from_u16(code).unwrap_or(http::StatusCode::INTERNAL_SERVER_ERROR);
    response.headers_mut().insert(http::header::CONTENT_TYPE, http::HeaderValue::from_static(content_type));
    response
}

/// Builds a body that sends each item as its own frame, as watches require.
pub fn stream(items: impl Stream<Item = Result<Bytes, BodyError>> + Send + 'static) -> Body {
    StreamBody::new(items.map(|item| item.map(http_body::Frame::data))).boxed_unsync()
}

/// Wraps `body` and calls `on_chunk` with the length of each chunk. The callback is dropped with the body.
pub fn with_chunk_observer(body: Body, on_chunk: impl FnMut(usize) + Send + Unpin + 'static) -> Body {
    ObservedBody { body, on_chunk }.boxed_unsync()
}

/// Keeps `guard` alive while `response` is being streamed.
pub fn hold_while_streaming(response: Response, guard: impl Send + Unpin + 'static) -> Response {
    if http_body::Body::size_hint(response.body()).exact().is_some() {
        return response;
    }
    response.map(|body| {
        with_chunk_observer(body, move |_| {
            let _held = &guard;
        })
    })
}

/// Drops `body` as soon as `stop` resolves, even if it has data ready. The result then ends with `error`, if any.
pub fn take_until(body: Body, stop: BoxFuture<'static, ()>, error: Option<&'static str>) -> Body {
    StoppableBody { running: Some((body, stop)), error }.boxed_unsync()
}

struct StoppableBody {
    running: Option<(Body, BoxFuture<'static, ()>)>,
    error: Option<&'static str>,
}

impl http_body::Body for StoppableBody {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        if let Some((body, stop)) = &mut self.running
            && stop.as_mut().poll(context).is_pending()
        {
            return Pin::new(body).poll_frame(context);
        }
        self.running = None;
        Poll::Ready(self.error.take().map(|message| Err(BodyError::other(message))))
    }
    fn is_end_stream(&self) -> bool {
        self.running.as_ref().is_some_and(|(body, _)| body.is_end_stream())
    }
    fn size_hint(&self) -> SizeHint {
        self.running.as_ref().map_or_else(SizeHint::default, |(body, _)| body.size_hint())
    }
}

struct ObservedBody<F> {
    body: Body,
    on_chunk: F,
}

impl<F: FnMut(usize) + Unpin> http_body::Body for ObservedBody<F> {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let polled = Pin::new(&mut self.body).poll_frame(context);
        if let Poll::Ready(Some(Ok(frame))) = &polled {
            (self.on_chunk)(frame.data_ref().map_or(0, Bytes::len));
        }
        polled
    }
    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }
    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// A client that reads nothing for this long, although data is available, is considered stalled.
const READER_STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// Ends `body` early if the client stops reading. A list or watch holds old object versions and memory
/// budget, which must not stay reserved for a client that only keeps its connection open.
pub fn with_stall_timeout(body: Body) -> Body {
    StallGuardedBody(Arc::new(ReaderState { body: Mutex::new(Some(body)), state: AtomicU64::new(0) }))
        .boxed_unsync()
}

struct StallGuardedBody(Arc<ReaderState>);

struct ReaderState {
    body: Mutex<Option<Body>>,
    /// The poll count times `POLL_INCREMENT`, plus the two flags below.
    state: AtomicU64,
}

/// Flag: a watchdog task is running.
const WATCHDOG_RUNNING: u64 = 1;
/// Flag: the last poll found no data.
const AWAITING_DATA: u64 = 2;
const POLL_INCREMENT: u64 = 4;

impl http_body::Body for StallGuardedBody {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let shared = &self.0;
        let mut body = shared.body.lock();
        let polled = match &mut *body {
            Some(body) => Pin::new(body).poll_frame(context),
            None => return Poll::Ready(Some(Err(BodyError::other("the client stopped reading")))),
        };
        let awaiting_flag = if polled.is_pending() { AWAITING_DATA } else { 0 };
        let previous_state = shared.state.load(Ordering::Relaxed);
        let mut state = ((previous_state & !AWAITING_DATA) | awaiting_flag).wrapping_add(POLL_INCREMENT);
        // A watch that is waiting for events needs no watchdog.
        if awaiting_flag == 0 && previous_state & WATCHDOG_RUNNING == 0 {
            state |= WATCHDOG_RUNNING;
            tokio::spawn(stall_watchdog(Arc::downgrade(shared)));
        }
        shared.state.store(state, Ordering::Relaxed);
        polled
    }
    fn size_hint(&self) -> SizeHint {
        self.0.body.lock().as_ref().map_or_else(SizeHint::default, http_body::Body::size_hint)
    }
}

async fn stall_watchdog(reader: Weak<ReaderState>) {
    let mut last_state = None;
    loop {
        tokio::time::sleep(READER_STALL_TIMEOUT).await;
        let Some(shared) = reader.upgrade() else { return };
        // Hold the lock so that no poll happens between the check and the action.
        let mut body = shared.body.lock();
        let state = shared.state.load(Ordering::Relaxed);
        if state & AWAITING_DATA != 0 {
            shared.state.store(state & !WATCHDOG_RUNNING, Ordering::Relaxed);
            return;
        }
        if last_state == Some(state) {
            *body = None;
            return;
        }
        last_state = Some(state);
    }
}

/// Converts any body to the boxed `Body` type.
pub fn erase<B>(body: B) -> Body
where
    B: http_body::Body<Data = Bytes> + Send + 'static,
    B::Error: Into<Box<dyn std::error::Error + Send + Sync>>,
{
    body.map_err(BodyError::other).boxed_unsync()
}

/// Reads a whole request body. Returns 413 if it exceeds [`BODY_LIMIT_BYTES`].
pub async fn read(body: Body) -> Result<Bytes, Status> {
    read_within(body, BODY_LIMIT_BYTES).await
}

pub async fn read_within(body: Body, limit_bytes: usize) -> Result<Bytes, Status> {
    match Limited::new(body, limit_bytes).collect().await {
        Ok(collected) => Ok(collected.to_bytes()),
        Err(err) if err.downcast_ref::<LengthLimitError>().is_some() => {
            Err(Status::too_large(format!("Request entity too large: limit is {limit_bytes}")))
        }
        Err(err) => Err(Status::bad_request(format!("unable to read the body of the request: {err}"))),
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn drops_body_when_client_stops_reading() {
        let held = Arc::new(());
        let guarded_body = |held: &Arc<()>, quiet: bool| {
            let held = held.clone();
            let pieces = futures::stream::iter(0..10).then(move |number| {
                let _held = held.clone();
                async move {
                    if quiet && number == 1 {
                        std::future::pending::<()>().await;
                    }
                    Ok(Bytes::from_static(b"piece"))
                }
            });
            with_stall_timeout(stream(pieces))
        };
        let mut read = guarded_body(&held, false);
        for _ in 0..5 {
            assert!(read.frame().await.unwrap().is_ok());
            // A slow reader is not cut off.
            tokio::time::sleep(READER_STALL_TIMEOUT / 2).await;
        }
        tokio::time::sleep(READER_STALL_TIMEOUT * 3).await;
        assert_eq!(Arc::strong_count(&held), 1, "the body's resources are released");
        assert!(read.frame().await.unwrap().is_err());

        let mut idle_body = guarded_body(&held, true);
        assert!(idle_body.frame().await.unwrap().is_ok());
        assert!(idle_body.frame().now_or_never().is_none());
        tokio::time::sleep(READER_STALL_TIMEOUT * 10).await;
        assert!(idle_body.frame().now_or_never().is_none(), "a reader waiting for data does not time out");
    }
}
