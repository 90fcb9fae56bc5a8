//! Copies the bytes of a WebSocket. Unlike `base_net::relay`, it holds a buffer only while data flows, and reports its
//! progress to the exchange.

use std::future::poll_fn;
use std::io;
use std::mem::MaybeUninit;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use hyper::upgrade::{OnUpgrade, Upgraded};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWriteExt, ReadBuf, ReadHalf, WriteHalf};

use crate::proxy::exchange::{Chunk, Direction, Exchange};

/// One TLS record.
const BUFFER_BYTES: usize = 16 * 1024;

/// Time for the last messages of one side after the other has closed.
const LINGER_TIMEOUT: Duration = Duration::from_secs(5);

type Socket = TokioIo<Upgraded>;

/// A WebSocket that the application has accepted.
pub(crate) struct WebSocket {
    /// Yields the visitor's connection once the response is sent.
    pub(crate) visitor: OnUpgrade,
    pub(crate) application: Upgraded,
    pub(crate) exchange: Arc<Exchange>,
}

impl WebSocket {
    pub(crate) async fn relay(self) {
        let WebSocket { visitor, application, exchange } = self;
        let Ok(visitor) = visitor.await else { return };
        let (from_visitor, to_visitor) = tokio::io::split(TokioIo::new(visitor));
        let (from_application, to_application) = tokio::io::split(TokioIo::new(application));

        let mut upload = pin!(copy(from_visitor, to_application, &exchange, Direction::Upload));
        let mut download = pin!(copy(from_application, to_visitor, &exchange, Direction::Download));
        let (ended, remaining) = tokio::select! {
            ended = &mut upload => (ended, download),
            ended = &mut download => (ended, upload),
        };
        if ended.is_ok() {
            let _ = tokio::time::timeout(LINGER_TIMEOUT, remaining).await;
        }
    }
}

/// Fails only if `source` breaks. A `sink` that has closed may still have sent a last message.
async fn copy(
    mut source: ReadHalf<Socket>,
    mut sink: WriteHalf<Socket>,
    exchange: &Arc<Exchange>,
    direction: Direction,
) -> io::Result<()> {
    loop {
        let bytes = poll_fn(|cx| poll_read(&mut source, cx)).await?;
        if bytes.is_empty() {
            let _ = sink.shutdown().await;
            return Ok(());
        }
        let mut chunk = Chunk::new(bytes, exchange, direction);
        if sink.write_all_buf(&mut chunk).await.is_err() || sink.flush().await.is_err() {
            return Ok(());
        }
    }
}

/// Reads through the stack, so that waiting needs no buffer. The result is empty at the end of the data.
fn poll_read(source: &mut ReadHalf<Socket>, cx: &mut Context<'_>) -> Poll<io::Result<Bytes>> {
    let mut space = [MaybeUninit::<u8>::uninit(); BUFFER_BYTES];
    let mut buffer = ReadBuf::uninit(&mut space);
    ready!(Pin::new(source).poll_read(cx, &mut buffer))?;
    Poll::Ready(Ok(Bytes::copy_from_slice(buffer.filled())))
}
