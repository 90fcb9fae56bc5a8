//! Lets the frames of a long answer leave together.
//!
//! HTTP/2 flushes after each frame, and one of the usual size is nine bytes more than a TLS record holds: two
//! records, a system call and a wake-up of the client for every 16 KiB. So, as with `TCP_CORK`, what one poll of the
//! connection writes is gathered from its first full frame on, and sent when that poll ends. Nothing waits for a timer
//! or for more to come, and a connection without long answers has no buffer.
//!
//! Not for HTTP/1.1, which writes in large pieces anyway and may give its stream to another task.

use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::{Buf, BytesMut};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// The largest frame unless the client allows more (RFC 9113, 4.2).
const FRAME_BYTES: usize = 16 * 1024;
/// So much is sent before more is taken, which is also what rustls takes at once.
const GATHERED_BYTES: usize = 64 * 1024;

/// A stream whose flushes may be put off until the end of a poll of [`Corked::drive`]. Clones are handles.
pub struct Corked<S>(Arc<Mutex<State<S>>>);

struct State<S> {
    stream: S,
    enabled: bool,
    /// From the first full frame until all was sent and flushed.
    gathered: Option<BytesMut>,
}

impl<S> Clone for Corked<S> {
    fn clone(&self) -> Corked<S> {
        Corked(self.0.clone())
    }
}

impl<S: AsyncWrite + Unpin> Corked<S> {
    /// Everything passes through until [`Corked::enable`].
    pub fn new(stream: S) -> Corked<S> {
        Corked(Arc::new(Mutex::new(State { stream, enabled: false, gathered: None })))
    }

    /// From now on only the future given to [`Corked::drive`] writes, and it shuts the stream down before it ends.
    pub fn enable(&self) {
        self.0.lock().enabled = true;
    }

    /// Runs `connection`, and sends what it has written whenever it waits. An error is the stream's.
    pub async fn drive<T>(&self, connection: impl Future<Output = T>) -> io::Result<T> {
        let mut connection = pin!(connection);
        poll_fn(|cx| {
            if let Poll::Ready(ended) = connection.as_mut().poll(cx) {
                return Poll::Ready(Ok(ended));
            }
            let mut state = self.0.lock();
            if state.gathered.is_none() {
                return Poll::Pending;
            }
            ready!(state.poll_send(cx))?;
            ready!(Pin::new(&mut state.stream).poll_flush(cx))?;
            state.gathered = None;
            // The connection may be waiting for the room that was just made.
            cx.waker().wake_by_ref();
            Poll::Pending
        })
        .await
    }
}

impl<S: AsyncWrite + Unpin> State<S> {
    fn is_full(&self) -> bool {
        self.gathered.as_ref().is_some_and(|gathered| gathered.len() >= GATHERED_BYTES)
    }

    fn poll_send(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while let Some(gathered) = self.gathered.as_mut().filter(|gathered| !gathered.is_empty()) {
            match ready!(Pin::new(&mut self.stream).poll_write(cx, gathered))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => gathered.advance(written),
            }
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Corked<S> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, to: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0.lock().stream).poll_read(cx, to)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Corked<S> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let mut state = self.0.lock();
        let length: usize = slices.iter().map(|slice| slice.len()).sum();
        if state.gathered.is_none() && !(state.enabled && (FRAME_BYTES..GATHERED_BYTES).contains(&length)) {
            return Pin::new(&mut state.stream).poll_write_vectored(cx, slices);
        }
        if state.is_full() {
            ready!(state.poll_send(cx))?;
        }
        let gathered = state.gathered.get_or_insert_with(|| BytesMut::with_capacity(GATHERED_BYTES));
        let before = gathered.len();
        for slice in slices {
            gathered.extend_from_slice(&slice[..slice.len().min(GATHERED_BYTES - gathered.len())]);
        }
        Poll::Ready(Ok(gathered.len() - before))
    }

    fn is_write_vectored(&self) -> bool {
        self.0.lock().stream.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut state = self.0.lock();
        match state.gathered {
            Some(_) => Poll::Ready(Ok(())),
            None => Pin::new(&mut state.stream).poll_flush(cx),
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut state = self.0.lock();
        ready!(state.poll_send(cx))?;
        state.gathered = None;
        Pin::new(&mut state.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt, BufWriter};

    use super::*;

    /// The writer waits for an answer, so whatever stayed in a buffer would make both wait for ever.
    #[tokio::test(start_paused = true)]
    async fn all_that_was_flushed_arrives_in_order_however_little_the_stream_takes() {
        let lengths = [9, 16_393, 16_393, 1, 200_000, 16_393, 16_393, 16_393, 16_393, 30];
        let frames: Vec<Vec<u8>> = (0u8..).zip(lengths).map(|(byte, length)| vec![byte; length]).collect();
        for room in [100, 16_384, 70_000, 1 << 20] {
            let (ours, mut theirs) = tokio::io::duplex(room);
            let wanted = frames.concat();
            let reader = tokio::spawn(async move {
                let mut got = vec![0; wanted.len()];
                theirs.read_exact(&mut got).await.unwrap();
                theirs.write_u8(u8::from(got == wanted)).await.unwrap();
                theirs.read_to_end(&mut Vec::new()).await.unwrap()
            });
            let cork = Corked::new(BufWriter::new(ours));
            cork.enable();
            let mut stream = cork.clone();
            let writer = cork.drive(async {
                for frame in &frames {
                    stream.write_all(frame).await.unwrap();
                    stream.flush().await.unwrap();
                }
                assert_eq!(stream.read_u8().await.unwrap(), 1, "room for {room}");
                assert!(cork.0.lock().gathered.is_none(), "a quiet connection keeps no buffer");
                stream.write_all(&frames[1]).await.unwrap();
                stream.shutdown().await.unwrap();
            });
            tokio::time::timeout(std::time::Duration::from_secs(1), writer).await.unwrap().unwrap();
            assert_eq!(reader.await.unwrap(), frames[1].len());
        }
    }
}
