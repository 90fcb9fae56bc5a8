//! One byte stream of a tunnel, used by both sides.
//!
//! Half-close is signaled by a message (`end`) and not by ending the HTTP/2 stream. A gRPC server that ends
//! its side ends the whole call, which would also close the other direction.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf, Bytes};
use futures::Stream;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::mpsc;
use tokio_util::sync::PollSender;
use tonic::Streaming;

use crate::proto::Chunk;

/// Maximum bytes per message. HTTP/2 frames are 16 KiB by default, and two of them amortize the gRPC header.
const CHUNK_BYTES: usize = 32 * 1024;

/// Time that a finished stream keeps its call open for the other side to finish too.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(30);

/// Capacity of the channel between a writer and the connection. HTTP/2 provides flow control, so this only
/// decouples wake-ups.
pub(crate) const CHUNKS_IN_FLIGHT: usize = 2;

/// A byte stream to the other side of a tunnel.
///
/// `shutdown` ends the writing direction only. Dropped before that, the other side sees a reset.
#[derive(Debug)]
pub struct TunnelStream {
    /// `None` only during `drop`.
    inbound: Option<Streaming<Chunk>>,
    unread: Bytes,
    reading: ReadState,
    outbound: PollSender<Chunk>,
    writing: WriteState,
    /// Counts this stream against the node's limit until it is dropped.
    _slot: Box<dyn std::fmt::Debug + Send + Sync>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ReadState {
    Open,
    Ended,
    Reset,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum WriteState {
    Open,
    Ended,
}

impl TunnelStream {
    pub(crate) fn new(
        inbound: Streaming<Chunk>,
        outbound: mpsc::Sender<Chunk>,
        slot: impl std::fmt::Debug + Send + Sync + 'static,
    ) -> TunnelStream {
        TunnelStream {
            inbound: Some(inbound),
            unread: Bytes::new(),
            reading: ReadState::Open,
            outbound: PollSender::new(outbound),
            writing: WriteState::Open,
            _slot: Box::new(slot),
        }
    }

    fn poll_reserve(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.writing == WriteState::Ended {
            return Poll::Ready(Err(io::Error::new(io::ErrorKind::BrokenPipe, "already shut down")));
        }
        self.outbound.poll_reserve(cx).map_err(|_| reset_error())
    }

    fn send(&mut self, chunk: Chunk) -> io::Result<()> {
        self.outbound.send_item(chunk).map_err(|_| reset_error())
    }
}

impl AsyncRead for TunnelStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        loop {
            if !self.unread.is_empty() {
                let len = self.unread.len().min(buf.remaining());
                buf.put_slice(&self.unread[..len]);
                self.unread.advance(len);
                return Poll::Ready(Ok(()));
            }
            match self.reading {
                ReadState::Ended => return Poll::Ready(Ok(())),
                ReadState::Reset => return Poll::Ready(Err(reset_error())),
                ReadState::Open => {}
            }
            let Some(inbound) = &mut self.inbound else { return Poll::Ready(Err(reset_error())) };
            match ready!(Pin::new(inbound).poll_next(cx)) {
                Some(Ok(chunk)) => {
                    self.unread = chunk.data;
                    if chunk.end {
                        self.reading = ReadState::Ended;
                    }
                }
                Some(Err(_)) | None => self.reading = ReadState::Reset,
            }
        }
    }
}

impl AsyncWrite for TunnelStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        if buf.is_empty() {
            return Poll::Ready(Ok(0));
        }
        ready!(self.poll_reserve(cx))?;
        let len = buf.len().min(CHUNK_BYTES);
        let data = Bytes::copy_from_slice(&buf[..len]);
        self.send(Chunk { data, end: false })?;
        Poll::Ready(Ok(len))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        // The connection's task sends messages as soon as the window allows, so there is nothing to flush.
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.writing == WriteState::Ended {
            return Poll::Ready(Ok(()));
        }
        ready!(self.poll_reserve(cx))?;
        self.send(Chunk { data: Bytes::new(), end: true })?;
        self.writing = WriteState::Ended;
        Poll::Ready(Ok(()))
    }
}

impl Drop for TunnelStream {
    /// Dropping the receiving half of an HTTP/2 call cancels the call and discards outgoing bytes that are
    /// still in flight. A stream that ended cleanly in both directions therefore keeps that half until the
    /// peer closes. Any other stream is dropped at once, so that the peer sees a reset.
    fn drop(&mut self) {
        if self.reading != ReadState::Ended || self.writing != WriteState::Ended {
            return;
        }
        if let (Some(mut inbound), Ok(runtime)) = (self.inbound.take(), tokio::runtime::Handle::try_current())
        {
            self.outbound.close();
            runtime.spawn(tokio::time::timeout(CLOSE_TIMEOUT, async move {
                while let Ok(Some(_)) = inbound.message().await {}
            }));
        }
    }
}

fn reset_error() -> io::Error {
    io::Error::new(io::ErrorKind::ConnectionReset, "the tunnel stream was reset")
}
