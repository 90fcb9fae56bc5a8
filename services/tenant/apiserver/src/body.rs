//! Bodies: of requests, read whole within a limit; of responses, whole or streamed.

use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};
use std::time::Duration;

use api_machinery::Status;
use bytes::Bytes;
use futures::{Stream, StreamExt};
use http_body::{Frame, SizeHint};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Full, LengthLimitError, Limited, StreamBody};
use parking_lot::Mutex;

/// Why a body ended early. A named type and no `Box<dyn Error>`: boxes of such a lifetime keep the compiler
/// from seeing that a future that holds a body is `Send`.
pub type BodyError = std::io::Error;

/// Any body, in either direction.
pub type Body = UnsyncBoxBody<Bytes, BodyError>;

pub type Request = http::Request<Body>;
pub type Response = http::Response<Body>;

/// Largest request body: upstream's limit, and so what clients have learnt to stay under.
pub const BODY_LIMIT_BYTES: usize = 3 * 1024 * 1024;

pub fn full(bytes: impl Into<Bytes>) -> Body {
    Full::new(bytes.into()).map_err(|never| match never {}).boxed_unsync()
}

pub fn empty() -> Body {
    full(Bytes::new())
}

/// Each item leaves as a frame of its own: what a watch needs.
pub fn stream(items: impl Stream<Item = Result<Bytes, BodyError>> + Send + 'static) -> Body {
    StreamBody::new(items.map(|item| item.map(http_body::Frame::data))).boxed_unsync()
}

/// `body`, each piece of which `seen` hears the length of; gone with the last.
pub fn observed(body: Body, seen: impl FnMut(usize) + Send + Unpin + 'static) -> Body {
    Observed { body, seen }.boxed_unsync()
}

/// `response`, which keeps `held` for as long as it is being streamed.
pub fn while_sent(response: Response, held: impl Send + Unpin + 'static) -> Response {
    if http_body::Body::size_hint(response.body()).exact().is_some() {
        return response;
    }
    response.map(|body| {
        observed(body, move |_| {
            let _held = &held;
        })
    })
}

struct Observed<F> {
    body: Body,
    seen: F,
}

impl<F: FnMut(usize) + Unpin> http_body::Body for Observed<F> {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let polled = Pin::new(&mut self.body).poll_frame(context);
        if let Poll::Ready(Some(Ok(frame))) = &polled {
            (self.seen)(frame.data_ref().map_or(0, Bytes::len));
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

/// A client that takes nothing for this long, though there is something for it, is not reading.
const READER_PATIENCE: Duration = Duration::from_secs(60);

/// `body` for as long as its client reads it. What a list or a watch holds, old versions of objects and room that
/// others wait for, is not kept for somebody who went away with the connection open: their answer ends early.
pub fn while_read(body: Body) -> Body {
    Read(Arc::new(Shared { body: Mutex::new(Some(body)), state: AtomicU64::new(0) })).boxed_unsync()
}

struct Read(Arc<Shared>);

struct Shared {
    body: Mutex<Option<Body>>,
    /// How often the client came for more, times four, and these:
    state: AtomicU64,
}

/// Somebody looks after the reader.
const GUARDED: u64 = 1;
/// There was nothing to read when it came last.
const WAITS: u64 = 2;
const ONCE: u64 = 4;

impl http_body::Body for Read {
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
        let waits = if polled.is_pending() { WAITS } else { 0 };
        let before = shared.state.load(Ordering::Relaxed);
        let mut state = ((before & !WAITS) | waits).wrapping_add(ONCE);
        // A watch that waits for events needs no one.
        if waits == 0 && before & GUARDED == 0 {
            state |= GUARDED;
            tokio::spawn(look_after(Arc::downgrade(shared)));
        }
        shared.state.store(state, Ordering::Relaxed);
        polled
    }
    fn size_hint(&self) -> SizeHint {
        self.0.body.lock().as_ref().map_or_else(SizeHint::default, http_body::Body::size_hint)
    }
}

async fn look_after(reader: Weak<Shared>) {
    let mut seen = None;
    loop {
        tokio::time::sleep(READER_PATIENCE).await;
        let Some(shared) = reader.upgrade() else { return };
        // Under the lock, so that no poll goes between looking and acting.
        let mut body = shared.body.lock();
        let state = shared.state.load(Ordering::Relaxed);
        if state & WAITS != 0 {
            shared.state.store(state & !GUARDED, Ordering::Relaxed);
            return;
        }
        if seen == Some(state) {
            *body = None;
            return;
        }
        seen = Some(state);
    }
}

/// Somebody else's body as ours.
pub fn erase<B>(body: B) -> Body
where
    B: http_body::Body<Data = Bytes> + Send + 'static,
    B::Error: Into<Box<dyn std::error::Error + Send + Sync>>,
{
    body.map_err(BodyError::other).boxed_unsync()
}

/// All of a request's body. 413 beyond [`BODY_LIMIT_BYTES`].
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
    async fn who_stops_reading_loses_the_rest() {
        let held = Arc::new(());
        let of = |held: &Arc<()>, quiet: bool| {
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
            while_read(stream(pieces))
        };
        let mut read = of(&held, false);
        for _ in 0..5 {
            assert!(read.frame().await.unwrap().is_ok());
            // Slow is fine.
            tokio::time::sleep(READER_PATIENCE / 2).await;
        }
        tokio::time::sleep(READER_PATIENCE * 3).await;
        assert_eq!(Arc::strong_count(&held), 1, "the body's resources are released");
        assert!(read.frame().await.unwrap().is_err());

        let mut waits = of(&held, true);
        assert!(waits.frame().await.unwrap().is_ok());
        assert!(waits.frame().now_or_never().is_none());
        tokio::time::sleep(READER_PATIENCE * 10).await;
        assert!(waits.frame().now_or_never().is_none(), "a reader waiting for data does not time out");
    }
}
