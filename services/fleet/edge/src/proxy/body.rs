//! The bodies of requests and responses. They pass on each frame as it arrives, trailers included.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, ready};

use base_net::drain::DrainOnDrop;
use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};
use hyper::body::Incoming;

use crate::proxy::exchange::{Chunk, Direction, Exchange};
use crate::proxy::upstream::Upstream;
use crate::proxy::{RequestKind, request_headers};

type PolledFrame = Poll<Option<Result<Frame<Chunk>, hyper::Error>>>;

/// The body of a request to an application.
pub(crate) struct UploadBody {
    /// `None` if there is no more of it.
    inner: Option<Incoming>,
    exchange: Arc<Exchange>,
    /// A gRPC client may be silent for as long as it likes.
    may_pause: bool,
}

impl UploadBody {
    pub(crate) fn new(inner: Option<Incoming>, exchange: Arc<Exchange>, kind: RequestKind) -> UploadBody {
        UploadBody { inner, exchange, may_pause: kind == RequestKind::Grpc }
    }
}

impl Body for UploadBody {
    type Data = Chunk;
    type Error = hyper::Error;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> PolledFrame {
        let this = self.get_mut();
        let Some(inner) = &mut this.inner else { return Poll::Ready(None) };
        let polled = Pin::new(inner).poll_frame(cx);
        this.exchange.awaits_upload.store(polled.is_pending() && !this.may_pause, Ordering::Relaxed);

        let Some(mut frame) = ready!(polled).transpose()? else {
            this.inner = None;
            return Poll::Ready(None);
        };
        if let Some(trailers) = frame.trailers_mut() {
            request_headers::remove_reserved(trailers);
        }
        Poll::Ready(Some(Ok(frame.map_data(|bytes| Chunk::new(bytes, &this.exchange, Direction::Upload)))))
    }

    fn is_end_stream(&self) -> bool {
        self.inner.as_ref().is_none_or(Incoming::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.as_ref().map_or_else(|| SizeHint::with_exact(0), Incoming::size_hint)
    }
}

impl Drop for UploadBody {
    fn drop(&mut self) {
        self.exchange.awaits_upload.store(false, Ordering::Relaxed);
        // The visitor still gets an early response, unless the exchange was broken off.
        if let Some(unread) = self.inner.take().filter(|_| !self.exchange.has_ended()) {
            drop(DrainOnDrop::new(unread));
        }
    }
}

/// The body of an application's response. At its end, the connection returns to the link's pool.
pub(crate) struct DownloadBody {
    inner: Incoming,
    /// `None` only while the body is dropped.
    upstream: Option<Upstream>,
    exchange: Arc<Exchange>,
    is_complete: bool,
}

impl DownloadBody {
    pub(crate) fn new(inner: Incoming, upstream: Upstream, exchange: Arc<Exchange>) -> DownloadBody {
        DownloadBody { inner, upstream: Some(upstream), exchange, is_complete: false }
    }

    fn poll_next(&mut self, cx: &mut Context<'_>) -> PolledFrame {
        let Some(frame) = ready!(Pin::new(&mut self.inner).poll_frame(cx)).transpose()? else {
            self.is_complete = true;
            return Poll::Ready(None);
        };
        self.is_complete = frame.is_trailers();
        Poll::Ready(Some(Ok(frame.map_data(|bytes| Chunk::new(bytes, &self.exchange, Direction::Download)))))
    }
}

impl Drop for DownloadBody {
    fn drop(&mut self) {
        if (self.is_complete || self.inner.is_end_stream())
            && !self.exchange.has_ended()
            && let Some(upstream) = self.upstream.take()
        {
            let link = &self.exchange.link;
            link.pool.put(upstream, &link.cluster.organization);
        }
    }
}

/// The body of a response to a visitor.
pub(crate) enum ResponseBody {
    /// The edge has written it. `None` if it is empty or was sent.
    Local(Option<Bytes>),
    Forwarded(DownloadBody),
}

impl Body for ResponseBody {
    type Data = Chunk;
    type Error = hyper::Error;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> PolledFrame {
        match self.get_mut() {
            ResponseBody::Local(bytes) => {
                Poll::Ready(bytes.take().map(|bytes| Ok(Frame::data(Chunk::local(bytes)))))
            }
            ResponseBody::Forwarded(body) => body.poll_next(cx),
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            ResponseBody::Local(bytes) => bytes.is_none(),
            ResponseBody::Forwarded(body) => body.inner.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            ResponseBody::Local(bytes) => SizeHint::with_exact(bytes.as_ref().map_or(0, Bytes::len) as u64),
            ResponseBody::Forwarded(body) => body.inner.size_hint(),
        }
    }
}
