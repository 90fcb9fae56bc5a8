//! One byte stream of a tunnel.
//!
//! yamux reports a reset or a lost connection as the end of the data, so a truncated response could look complete. It
//! also tells the peer nothing when a half-closed stream is dropped. So we never close a yamux stream. The end of the
//! data is a frame of our own, and dropping the stream always resets it, after the frames that it has queued.
//!
//! The body of each yamux frame is a kind (1 byte), the payload's length (2 bytes), the payload, and zeros up to a
//! multiple of [`BLOCK_BYTES`]. Readers take whole frames, so windows stay multiples of that size too. If yamux cuts a
//! frame off at the end of the window, both ends count only the payload that it carries.

use std::cell::RefCell;
use std::io::{self, IoSlice};
use std::ops::Range;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use futures::StreamExt;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::Semaphore;
use tokio_util::sync::{CancellationToken, PollSemaphore};
use tokio_util::task::task_tracker::TaskTrackerToken;

use crate::wire::{BLOCK_BYTES, MAX_FRAME_BYTES, protocol_error};

const PREFIX_BYTES: usize = 3;

/// A stream retires once it has carried this much. Its windows have probably grown by then, and they take from the
/// growth of the tunnel's other streams until it is dropped. With less, a busy link could use up its node's ports.
const MAX_REUSED_BYTES: usize = 4 * 1024 * 1024;

// The kinds of frames.
const DATA: u8 = 0;
const END: u8 = 1;
const RETIRE: u8 = 2;

thread_local! {
    /// The frame that is being built. All streams of a thread share it, so that an idle stream has no buffer.
    static FRAME: RefCell<Vec<u8>> = RefCell::new(vec![0; MAX_FRAME_BYTES]);
}

/// A byte stream with half-close and backpressure. It needs no flushing.
///
/// A read returns the end of the data only after the peer has shut down its writing. If the peer drops the stream
/// before that, or the tunnel closes, the read fails with `ConnectionReset` after the data that had arrived.
pub struct TunnelStream {
    inner: yamux::Stream,
    read_state: ReadState,
    has_sent_end: bool,
    retired: CancellationToken,
    /// The bytes in both directions that are left of [`MAX_REUSED_BYTES`].
    reusable_bytes: usize,
    /// See `Wire::send_room`.
    send_room: Option<PollSemaphore>,
    /// Counts the stream at the edge's end.
    _slot: Option<TaskTrackerToken>,
}

enum ReadState {
    Empty,
    /// A frame and its unread part, which is not empty.
    Reading(yamux::Packet, Range<usize>),
    Ended,
    Reset,
}

impl TunnelStream {
    pub(crate) fn new(inner: yamux::Stream) -> TunnelStream {
        TunnelStream::counted(inner, CancellationToken::new(), None, None)
    }

    pub(crate) fn counted(
        inner: yamux::Stream,
        retired: CancellationToken,
        slot: Option<TaskTrackerToken>,
        send_room: Option<Arc<Semaphore>>,
    ) -> TunnelStream {
        TunnelStream {
            inner,
            read_state: ReadState::Empty,
            has_sent_end: false,
            retired,
            reusable_bytes: MAX_REUSED_BYTES,
            send_room: send_room.map(PollSemaphore::new),
            _slot: slot,
        }
    }

    /// Returns a token that is cancelled once no new request should use this stream: its tunnel drains or has closed,
    /// its pod has left the link's Service, or it has carried several megabytes. Requests in flight can finish.
    ///
    /// The notice about a pod arrives only while the stream is being read, as HTTP clients do with idle connections.
    pub fn retired(&self) -> CancellationToken {
        self.retired.clone()
    }

    /// Returns the unread payload of the next frame, or an empty slice at the end of the data.
    pub(crate) fn poll_data(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<&[u8]>> {
        while matches!(self.read_state, ReadState::Empty) {
            self.read_state = match ready!(self.inner.poll_next_unpin(cx)) {
                Some(Ok(frame)) => self.decode(frame),
                Some(Err(_)) | None => ReadState::Reset,
            };
        }
        Poll::Ready(match &self.read_state {
            ReadState::Reading(frame, unread) => Ok(&frame.as_ref()[unread.clone()]),
            ReadState::Ended => Ok(&[]),
            ReadState::Empty | ReadState::Reset => Err(reset_error()),
        })
    }

    fn count_bytes(&mut self, count: usize) {
        if (1..=count).contains(&self.reusable_bytes) {
            self.retired.cancel();
        }
        self.reusable_bytes = self.reusable_bytes.saturating_sub(count);
    }

    fn decode(&mut self, frame: yamux::Packet) -> ReadState {
        let bytes: &[u8] = frame.as_ref();
        self.count_bytes(bytes.len());
        let &[kind, high, low, ..] = bytes else { return ReadState::Reset };
        let end = bytes.len().min(PREFIX_BYTES + usize::from(u16::from_be_bytes([high, low])));
        match kind {
            DATA if end > PREFIX_BYTES => ReadState::Reading(frame, PREFIX_BYTES..end),
            END => ReadState::Ended,
            RETIRE => {
                self.retired.cancel();
                ReadState::Empty
            }
            _ => ReadState::Reset,
        }
    }

    /// Marks the first `count` bytes from [`TunnelStream::poll_data`] as read.
    pub(crate) fn consume(&mut self, count: usize) {
        if let ReadState::Reading(_, unread) = &mut self.read_state {
            unread.start += count;
            if unread.start >= unread.end {
                self.read_state = ReadState::Empty;
            }
        }
    }

    /// Waits until the peer drops the stream. Call it only after the end of the data.
    pub(crate) fn poll_reset(&mut self, cx: &mut Context<'_>) -> Poll<io::Error> {
        self.inner.poll_next_unpin(cx).map(|_| reset_error())
    }

    /// Returns true if the peer has dropped the stream, even if data is still unread.
    pub(crate) fn is_reset(&self) -> bool {
        self.inner.is_closed()
    }

    /// Acknowledges the stream to the peer, who opens no more streams while 256 are not acknowledged.
    pub(crate) fn poll_acknowledge(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_write_frame(cx, &[]).map_ok(drop)
    }

    /// Asks the peer to send no new request on this stream.
    pub(crate) fn poll_retire(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_send(cx, RETIRE, &mut [0; BLOCK_BYTES], 0).map_ok(drop)
    }

    /// Reads once from `source` straight into a frame, and sends it. Appends the bytes that the stream cannot take
    /// now to `unsent`. Returns the number of bytes read.
    pub(crate) fn poll_copy_from(
        &mut self,
        cx: &mut Context<'_>,
        source: &mut (impl AsyncRead + Unpin),
        unsent: &mut Vec<u8>,
    ) -> Poll<io::Result<usize>> {
        FRAME.with_borrow_mut(|frame| {
            let mut payload = ReadBuf::new(&mut frame[PREFIX_BYTES..]);
            ready!(Pin::new(source).poll_read(cx, &mut payload))?;
            let length = payload.filled().len();
            if length > 0 {
                let sent = match self.poll_send(cx, DATA, frame, length)? {
                    Poll::Ready(sent) => sent,
                    Poll::Pending => 0,
                };
                unsent.extend_from_slice(&frame[PREFIX_BYTES + sent..PREFIX_BYTES + length]);
            }
            Poll::Ready(Ok(length))
        })
    }

    /// Completes and sends a frame, whose payload of `length` bytes is in place. Returns how many of those were sent.
    fn poll_send(
        &mut self,
        cx: &mut Context<'_>,
        kind: u8,
        frame: &mut [u8],
        length: usize,
    ) -> Poll<io::Result<usize>> {
        let end = PREFIX_BYTES + length;
        let frame = &mut frame[..end.next_multiple_of(BLOCK_BYTES)];
        frame[0] = kind;
        frame[1..PREFIX_BYTES].copy_from_slice(&(length as u16).to_be_bytes());
        // The buffer still holds the data of other streams, which can be another tenant's.
        frame[end..].fill(0);

        let written = ready!(self.poll_write_frame(cx, frame))?;
        if written == 0 || !written.is_multiple_of(BLOCK_BYTES) {
            return Poll::Ready(Err(protocol_error("the peer granted a window of an invalid size")));
        }
        Poll::Ready(Ok(length.min(written - PREFIX_BYTES)))
    }

    fn poll_write_frame(&mut self, cx: &mut Context<'_>, frame: &[u8]) -> Poll<io::Result<usize>> {
        let permit = match &mut self.send_room {
            Some(room) => {
                Some(ready!(room.poll_acquire_many(cx, frame.len() as u32)).ok_or_else(reset_error)?)
            }
            None => None,
        };

        // A stream that waits for its window holds no room.
        let polled = futures::AsyncWrite::poll_write(Pin::new(&mut self.inner), cx, frame);
        let written = ready!(polled).map_err(|_| reset_error())?;
        if let Some(queued) = permit.and_then(|mut permit| permit.split(written)) {
            queued.forget();
        }
        self.count_bytes(written);
        Poll::Ready(Ok(written))
    }
}

pub(crate) fn reset_error() -> io::Error {
    io::ErrorKind::ConnectionReset.into()
}

impl std::fmt::Debug for TunnelStream {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("TunnelStream").field(&self.inner.id().val()).finish()
    }
}

impl AsyncRead for TunnelStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let mut has_read = false;
        while buffer.remaining() > 0 {
            let data = match self.poll_data(cx) {
                Poll::Ready(Ok(data)) if !data.is_empty() => data,
                // The next read reports the end or the error.
                _ if has_read => break,
                other => return other.map_ok(|_| ()),
            };
            let count = data.len().min(buffer.remaining());
            buffer.put_slice(&data[..count]);
            self.consume(count);
            has_read = true;
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for TunnelStream {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if self.has_sent_end {
            return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
        }
        FRAME.with_borrow_mut(|frame| {
            let mut payload = &mut frame[PREFIX_BYTES..];
            match io::Write::write_vectored(&mut payload, parts)? {
                0 => Poll::Ready(Ok(0)),
                length => self.poll_send(cx, DATA, frame, length),
            }
        })
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        // A peer that has dropped the stream waits for no end.
        if !self.has_sent_end && !self.is_reset() {
            ready!(self.poll_send(cx, END, &mut [0; BLOCK_BYTES], 0))?;
        }
        self.has_sent_end = true;
        Poll::Ready(Ok(()))
    }
}
