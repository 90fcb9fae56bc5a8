//! Delays the data of TCP connections, without root.
//!
//! The relay ends TCP on both sides. The tunnel's flow control therefore sees the delay, and the kernel's congestion
//! control does not.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

const READ_BYTES: usize = 64 << 10;

/// Reads that are under way in one direction. With 15 ms, they carry gigabytes per second, so they limit no download.
const MAX_PARTS_IN_FLIGHT: usize = 4096;

pub struct DelayingRelay {
    pub address: SocketAddr,
    _listener: AbortOnDropHandle<()>,
}

impl DelayingRelay {
    /// Relays connections to `target`, and delays each direction by half of `round_trip`.
    pub async fn start(target: SocketAddr, round_trip: Duration) -> io::Result<DelayingRelay> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let address = listener.local_addr()?;
        let accepting = tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                tokio::spawn(relay(client, target, round_trip / 2));
            }
        });
        Ok(DelayingRelay { address, _listener: AbortOnDropHandle::new(accepting) })
    }
}

async fn relay(client: TcpStream, target: SocketAddr, delay: Duration) -> io::Result<()> {
    let server = TcpStream::connect(target).await?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;

    let (from_client, to_client) = client.into_split();
    let (from_server, to_server) = server.into_split();
    let upload = copy_delayed(from_client, to_server, delay);
    let download = copy_delayed(from_server, to_client, delay);
    tokio::try_join!(upload, download).map(drop)
}

async fn copy_delayed(
    mut source: impl AsyncRead + Unpin,
    mut sink: impl AsyncWrite + Unpin,
    delay: Duration,
) -> io::Result<()> {
    let (sender, mut in_flight) = mpsc::channel::<(Instant, Vec<u8>)>(MAX_PARTS_IN_FLIGHT);
    let read = async move {
        let mut buffer = vec![0; READ_BYTES];
        loop {
            let count = source.read(&mut buffer).await?;
            if count == 0 || sender.send((Instant::now() + delay, buffer[..count].to_vec())).await.is_err() {
                return Ok::<(), io::Error>(());
            }
        }
    };
    let write = async move {
        while let Some((arrival, part)) = in_flight.recv().await {
            tokio::time::sleep_until(arrival).await;
            sink.write_all(&part).await?;
        }
        sink.shutdown().await
    };
    tokio::try_join!(read, write).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn each_part_is_delayed_once_and_does_not_wait_for_the_previous_one() {
        let (mut sender, source) = tokio::io::duplex(16);
        let (sink, mut receiver) = tokio::io::duplex(16);
        tokio::spawn(copy_delayed(source, sink, Duration::from_millis(15)));

        let started = Instant::now();
        sender.write_u8(1).await.unwrap();
        tokio::time::sleep(Duration::from_millis(10)).await;
        sender.write_u8(2).await.unwrap();
        drop(sender);

        for (byte, arrival_ms) in [(1, 15), (2, 25)] {
            assert_eq!(receiver.read_u8().await.unwrap(), byte);
            assert_eq!(started.elapsed(), Duration::from_millis(arrival_ms));
        }
        assert_eq!(receiver.read_u8().await.unwrap_err().kind(), io::ErrorKind::UnexpectedEof);
    }
}
