//! HTTP bodies: requests are read in full up to a limit; responses are buffered or streamed.

use std::pin::Pin;
use std::task::{Context, Poll};

use api_machinery::Status;
use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{Stream, StreamExt};
use http_body::{Frame, SizeHint};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Full, StreamBody};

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

/// Reads a whole body. Memory is reserved as the data arrives, so a slow sender holds only what it has sent.
pub async fn read_within(mut body: Body, limit_bytes: usize) -> Result<Bytes, Status> {
    let mut bytes = Vec::new();
    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(|cause| {
            Status::bad_request(format!("unable to read the body of the request: {cause}"))
        })?;
        let data = frame.into_data().unwrap_or_default();
        if bytes.len() + data.len() > limit_bytes {
            return Err(Status::too_large(format!("Request entity too large: limit is {limit_bytes}")));
        }
        tenant_request_budget::reserve(2 * (bytes.len() + data.len())).await;
        bytes.extend_from_slice(&data);
    }
    Ok(bytes.into())
}
