//! Adapts relayed WebSocket frames: preserves their boundaries on the way to a client, and relabels a client's
//! text frames (`TextAsBinary`).
//!
//! `FrameSplitter` returns at most the rest of one frame per read, so each frame is sent in its own write and
//! TLS record. Upstream does this as a side effect of how it copies, and clients depend on it: the Python
//! client polls its socket before reading each frame, so it misses a second frame that its TLS library
//! decrypted together with the first.
//!
//! Not here: frame contents. A stream that is not WebSocket passes through unchanged, split at arbitrary
//! points.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Size of the read buffer.
const BUFFER_BYTES: usize = 32 * 1024;

/// Tracks frame boundaries by parsing frame headers (RFC 6455, 5.2).
#[derive(Debug, Default)]
struct FrameTracker {
    header: [u8; 10],
    header_len: usize,
    /// Remaining bytes of the mask and payload.
    remaining: u64,
}

impl FrameTracker {
    /// Consumes the prefix of `bytes` that belongs to the current frame and returns its length.
    fn consume(&mut self, bytes: &[u8]) -> usize {
        let mut consumed = 0;
        while consumed < bytes.len() {
            if self.remaining == 0 {
                self.header[self.header_len] = bytes[consumed];
                self.header_len += 1;
                consumed += 1;
                let Some(length) = self.remaining_after_header() else { continue };
                (self.header_len, self.remaining) = (0, length);
            } else {
                let rest = u64::try_from(bytes.len() - consumed).unwrap_or(u64::MAX).min(self.remaining);
                self.remaining -= rest;
                consumed += usize::try_from(rest).unwrap_or(usize::MAX);
            }
            if self.remaining == 0 {
                break;
            }
        }
        consumed
    }

    /// Returns the length of the mask and payload once the header is complete.
    fn remaining_after_header(&self) -> Option<u64> {
        let header = self.header.get(..self.header_len)?;
        let (length_byte, extended_length) = header.get(1..)?.split_first()?;
        let payload = match length_byte & 0x7f {
            126 => u64::from(u16::from_be_bytes(extended_length.try_into().ok()?)),
            127 => u64::from_be_bytes(extended_length.try_into().ok()?),
            short => u64::from(short),
        };
        let mask = if length_byte & 0x80 == 0 { 0 } else { 4 };
        Some(payload.saturating_add(mask))
    }
}

/// Wraps a backend stream so that no read spans two frames.
#[derive(Debug)]
pub struct FrameSplitter<S> {
    inner: S,
    tracker: FrameTracker,
    buffer: Box<[u8]>,
    /// The part of the buffer that has not been returned yet.
    unread: std::ops::Range<usize>,
}

impl<S> FrameSplitter<S> {
    pub fn new(inner: S) -> FrameSplitter<S> {
        FrameSplitter {
            inner,
            tracker: FrameTracker::default(),
            buffer: vec![0; BUFFER_BYTES].into(),
            unread: 0..0,
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for FrameSplitter<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        output: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if this.unread.is_empty() {
            let mut read_buffer = ReadBuf::new(&mut this.buffer);
            ready!(Pin::new(&mut this.inner).poll_read(cx, &mut read_buffer))?;
            this.unread = 0..read_buffer.filled().len();
        }
        let available = this.unread.len().min(output.remaining());
        let bytes = &this.buffer[this.unread.start..this.unread.start + available];
        let len = this.tracker.consume(bytes);
        output.put_slice(&bytes[..len]);
        this.unread.start += len;
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for FrameSplitter<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.inner).poll_write(cx, bytes)
    }
    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_flush(cx)
    }
    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_shutdown(cx)
    }
}

/// Wraps a client's stream and marks its text frames as binary.
///
/// Upstream does not check that a text frame is UTF-8, and text is the default in several client libraries. The
/// kubelet's library would close a session whose input is not UTF-8.
#[derive(Debug)]
pub struct TextAsBinary<S> {
    inner: S,
    tracker: FrameTracker,
}

impl<S> TextAsBinary<S> {
    pub fn new(inner: S) -> TextAsBinary<S> {
        TextAsBinary { inner, tracker: FrameTracker::default() }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for TextAsBinary<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        output: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        const OPCODE_MASK: u8 = 0x0f;
        const TEXT: u8 = 1;
        const BINARY: u8 = 2;
        let this = self.get_mut();
        let mut position = output.filled().len();
        ready!(Pin::new(&mut this.inner).poll_read(cx, output))?;
        let bytes = output.filled_mut();
        while position < bytes.len() {
            let starts_frame = this.tracker.header_len == 0 && this.tracker.remaining == 0;
            if starts_frame && bytes[position] & OPCODE_MASK == TEXT {
                bytes[position] = (bytes[position] & !OPCODE_MASK) | BINARY;
            }
            position += this.tracker.consume(&bytes[position..]);
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for TextAsBinary<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.inner).poll_write(cx, bytes)
    }
    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_flush(cx)
    }
    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt;

    use super::*;

    fn frame(payload_len: usize, masked: bool) -> Vec<u8> {
        let mask = if masked { 0x80 } else { 0 };
        let mut frame = vec![0x82];
        match (u8::try_from(payload_len), u16::try_from(payload_len)) {
            (Ok(short @ ..126), _) => frame.push(mask | short),
            (_, Ok(len)) => {
                frame.push(mask | 126);
                frame.extend(len.to_be_bytes());
            }
            _ => {
                frame.push(mask | 127);
                frame.extend(u64::try_from(payload_len).unwrap().to_be_bytes());
            }
        }
        frame.resize(frame.len() + payload_len + if masked { 4 } else { 0 }, 0xff);
        frame
    }

    /// However the bytes arrive, no read has parts of two frames, and nothing is lost.
    #[tokio::test]
    async fn frames_come_one_by_one() {
        let frames: Vec<Vec<u8>> = [0, 1, 125, 126, 127, 65_535, 65_536, 100_000, 0, 3]
            .into_iter()
            .flat_map(|len| [frame(len, false), frame(len, true)])
            .collect();
        let stream_bytes = frames.concat();
        for piece_len in [1, 2, 7, 1000, 32 * 1024, stream_bytes.len()] {
            let pieces = stream_bytes
                .chunks(piece_len)
                .map(|piece| Ok::<_, io::Error>(bytes::Bytes::copy_from_slice(piece)));
            let source = tokio_util::io::StreamReader::new(futures::stream::iter(pieces));
            let mut splitter = FrameSplitter::new(source);
            let mut buffer = vec![0; 4000];
            for (number, frame) in frames.iter().enumerate() {
                let mut actual = Vec::new();
                while actual.len() < frame.len() {
                    let len = splitter.read(&mut buffer).await.unwrap();
                    assert_ne!(len, 0, "frame {number} ends early");
                    actual.extend_from_slice(&buffer[..len]);
                }
                assert!(actual == *frame, "frame {number} in pieces of {piece_len}");
            }
            assert_eq!(splitter.read(&mut buffer).await.unwrap(), 0);
        }
    }

    #[tokio::test]
    async fn only_the_opcode_of_text_frames_changes() {
        // A masked text frame, a ping, and a text message in two fragments. All other bytes look like text headers.
        let frames = |whole: u8, first: u8| {
            [whole, 0x81, 0x81, 0x81, 0x81, 0x81, 0x81, 0x89, 0, first, 1, 0x81, 0x80, 1, 0x81]
        };
        let sent = frames(0x81, 0x01);
        for split in 0..sent.len() {
            let (head, tail) = sent.split_at(split);
            let mut received = Vec::new();
            TextAsBinary::new(head.chain(tail)).read_to_end(&mut received).await.unwrap();
            assert_eq!(received, frames(0x82, 0x02), "split at {split}");
        }
    }

    /// Impossible frame lengths must not cause a panic.
    #[tokio::test]
    async fn passes_through_invalid_frames() {
        let garbage = [[0xff; 10].as_slice(), &[0x7f; 40_000]].concat();
        let mut received = Vec::new();
        FrameSplitter::new(garbage.as_slice()).read_to_end(&mut received).await.unwrap();
        assert!(received == garbage);
    }
}
