//! The parts of a tunnel that both ends share: the multiplexer and the heartbeats.

use std::io;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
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

// The messages on the control stream. Unknown ones count as heartbeats.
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

        let wire = Wire::new(io);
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

/// Exchanges heartbeats, and keeps `draining` the same at both ends. Returns the reason why the tunnel is dead.
pub(crate) async fn keep_alive(
    control: impl Future<Output = io::Result<yamux::Stream>>,
    wire: Wire,
    draining: &CancellationToken,
) -> io::Error {
    let exchange = async {
        let control = match control.await {
            Ok(control) => TunnelStream::new(control),
            Err(error) => return error,
        };
        let (reader, writer) = tokio::io::split(control);
        tokio::select! {
            error = send_heartbeats(writer, draining) => error,
            error = receive_heartbeats(reader, draining) => error,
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
) -> io::Error {
    loop {
        let is_draining = draining.is_cancelled();
        if let Err(error) = writer.write_u8(if is_draining { DRAINING } else { HEARTBEAT }).await {
            return error;
        }
        tokio::select! {
            () = tokio::time::sleep(HEARTBEAT_INTERVAL) => {}
            () = draining.cancelled(), if !is_draining => {}
        }
    }
}

async fn receive_heartbeats(
    mut reader: tokio::io::ReadHalf<TunnelStream>,
    draining: &CancellationToken,
) -> io::Error {
    let mut messages = [0; 64];
    loop {
        match reader.read(&mut messages).await {
            Ok(0) => return io::ErrorKind::UnexpectedEof.into(),
            Ok(count) if messages[..count].contains(&DRAINING) => draining.cancel(),
            Ok(_) => {}
            Err(error) => return error,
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
