//! The parts of a tunnel that both ends share: the multiplexer and the heartbeats.

use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use yamux::{Config, Connection, Mode};

use crate::stream::TunnelStream;
use crate::wire::{MAX_FRAME_BYTES, Wire};
use crate::{ByteStream, MAX_STREAMS};

/// yamux closes the whole connection at this number of streams. It also counts those that only one end has dropped so
/// far, so both ends refuse new streams long before.
const MAX_YAMUX_STREAMS: usize = 2 * MAX_STREAMS;

/// The total by which the windows of a tunnel's streams may grow. A download of 25 MB/s at 30 ms takes 4 MiB, and
/// keeps them until its stream is dropped.
const MAX_WINDOW_GROWTH_BYTES: usize = 64 * 1024 * 1024;

const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(5);

/// A tunnel is closed after this many intervals in which nothing arrived. Counting them, instead of comparing times,
/// keeps a pause of our own process from looking like the peer's silence.
const MAX_SILENT_INTERVALS: u32 = 3;

/// The ID of the first stream that the edge opens.
pub(crate) const CONTROL_STREAM_ID: u32 = 1;

/// A message on the control stream is its kind, and the sender's revision in 8 bytes.
const MESSAGE_BYTES: usize = 9;

// The kinds of messages. Unknown ones count as heartbeats.
const HEARTBEAT: u8 = 0;
const DRAINING: u8 = 1;

/// A yamux connection on a [`Wire`].
pub(crate) struct Session {
    connection: Connection<Wire>,
    wire: Wire,
}

impl Session {
    pub(crate) fn new(io: Box<dyn ByteStream>, mode: Mode) -> Session {
        let initial_windows = MAX_YAMUX_STREAMS * yamux::DEFAULT_CREDIT as usize;
        let mut config = Config::default();
        config.set_max_connection_receive_window(Some(initial_windows + MAX_WINDOW_GROWTH_BYTES));
        config.set_max_num_streams(MAX_YAMUX_STREAMS);
        config.set_split_send_size(MAX_FRAME_BYTES);

        let wire = Wire::new(io, mode == Mode::Client);
        Session { connection: Connection::new(wire.clone(), config, mode), wire }
    }

    pub(crate) fn wire(&self) -> Wire {
        self.wire.clone()
    }

    /// Creates a stream. It works from the next call of [`Session::poll_accept`] on.
    pub(crate) fn poll_open(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<yamux::Stream>> {
        self.connection.poll_new_outbound(cx).map_err(io::Error::other)
    }

    /// Moves the data of all streams. Returns the peer's next stream, or `None` once the peer has closed.
    pub(crate) fn poll_accept(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<Option<yamux::Stream>>> {
        match self.connection.poll_next_inbound(cx) {
            Poll::Ready(next) => Poll::Ready(next.transpose().map_err(io::Error::other)),
            Poll::Pending => self.wire.poll_send(cx).map(Err),
        }
    }

    /// Sends the queued frames, and closes the connection.
    pub(crate) fn poll_close(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.connection.poll_close(cx) {
            Poll::Ready(result) => Poll::Ready(result.map_err(io::Error::other)),
            Poll::Pending => self.wire.poll_send(cx).map(Err),
        }
    }
}

/// Exchanges heartbeats, and keeps `draining` the same at both ends. Each end's `revision` arrives in the other's
/// `peer_revision`. Returns the reason why the tunnel is dead.
pub(crate) async fn keep_alive(
    control: impl Future<Output = io::Result<yamux::Stream>>,
    wire: Wire,
    draining: &CancellationToken,
    revision: watch::Receiver<u64>,
    peer_revision: &AtomicU64,
) -> io::Error {
    let send_room = wire.send_room();
    let exchange = async {
        let control = match control.await {
            Ok(control) => TunnelStream::counted(control, CancellationToken::new(), None, send_room),
            Err(error) => return error,
        };
        let (reader, writer) = tokio::io::split(control);
        tokio::select! {
            error = send_heartbeats(writer, draining, revision) => error,
            error = receive_heartbeats(reader, draining, peer_revision) => error,
        }
    };
    tokio::select! {
        error = exchange => error,
        () = wait_for_silence(wire) => io::Error::new(io::ErrorKind::TimedOut, "the peer sends no heartbeats"),
    }
}

async fn send_heartbeats(
    mut writer: tokio::io::WriteHalf<TunnelStream>,
    draining: &CancellationToken,
    mut revision: watch::Receiver<u64>,
) -> io::Error {
    loop {
        let is_draining = draining.is_cancelled();
        let mut message = [if is_draining { DRAINING } else { HEARTBEAT }; MESSAGE_BYTES];
        message[1..].copy_from_slice(&revision.borrow_and_update().to_be_bytes());
        if let Err(error) = writer.write_all(&message).await {
            return error;
        }
        tokio::select! {
            () = tokio::time::sleep(HEARTBEAT_INTERVAL) => {}
            () = draining.cancelled(), if !is_draining => {}
            Ok(()) = revision.changed() => {}
        }
    }
}

async fn receive_heartbeats(
    mut reader: tokio::io::ReadHalf<TunnelStream>,
    draining: &CancellationToken,
    peer_revision: &AtomicU64,
) -> io::Error {
    let mut message = [0; MESSAGE_BYTES];
    loop {
        if let Err(error) = reader.read_exact(&mut message).await {
            return error;
        }
        let [kind, revision @ ..] = message;
        peer_revision.store(u64::from_be_bytes(revision), Ordering::Relaxed);
        if kind == DRAINING {
            draining.cancel();
        }
    }
}

/// Any byte counts as a sign of life, because a heartbeat can wait behind the data on a slow connection.
async fn wait_for_silence(wire: Wire) {
    let mut silent_intervals = 0;
    while silent_intervals < MAX_SILENT_INTERVALS {
        tokio::time::sleep(HEARTBEAT_INTERVAL).await;
        silent_intervals = if wire.take_activity() { 0 } else { silent_intervals + 1 };
        wire.shrink();
    }
}
