use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, DuplexStream, duplex};
use tokio::sync::mpsc;
use tokio::time::Instant;

use crate::{Ends, SOCKET_BYTES, exchange};

struct CountingWriter<W> {
    inner: W,
    writes: Arc<AtomicUsize>,
}

impl<W: AsyncWrite + Unpin> AsyncWrite for CountingWriter<W> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.writes.fetch_add(1, Ordering::Relaxed);
        Pin::new(&mut self.inner).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_shutdown(cx)
    }
}

#[tokio::test(start_paused = true)]
async fn the_frames_of_many_streams_share_one_write() {
    let (edge_io, node_io) = duplex(SOCKET_BYTES);
    let (reader, inner) = tokio::io::split(edge_io);
    let writes = Arc::new(AtomicUsize::new(0));
    let mut ends =
        Ends::over(tokio::io::join(reader, CountingWriter { inner, writes: writes.clone() }), node_io);
    let mut open = Vec::new();
    for _ in 0..50 {
        let (mut stream, mut pod) = ends.open().await;
        exchange(&mut stream, &mut pod).await;
        open.push((stream, pod));
    }

    writes.store(0, Ordering::Relaxed);
    for (stream, _) in &mut open {
        stream.write_all(&[7; 500]).await.unwrap();
    }
    for (_, pod) in &mut open {
        pod.io.read_exact(&mut [0; 500]).await.unwrap();
    }
    assert_eq!(writes.load(Ordering::Relaxed), 1);
}

/// Copies all data, each part after `delay`.
async fn delay_line(mut from: impl AsyncRead + Unpin, mut to: impl AsyncWrite + Unpin, delay: Duration) {
    let (sender, mut in_flight) = mpsc::unbounded_channel();
    let read = async move {
        let mut buffer = vec![0; SOCKET_BYTES];
        while let Ok(count @ 1..) = from.read(&mut buffer).await {
            let _ = sender.send((Instant::now() + delay, buffer[..count].to_vec()));
        }
    };
    let write = async move {
        while let Some((arrival, part)) = in_flight.recv().await {
            tokio::time::sleep_until(arrival).await;
            let _ = to.write_all(&part).await;
        }
    };
    tokio::join!(read, write);
}

fn distant_pair(round_trip: Duration) -> (DuplexStream, DuplexStream) {
    let (edge_io, near) = duplex(SOCKET_BYTES);
    let (node_io, far) = duplex(SOCKET_BYTES);
    let (near_reader, near_writer) = tokio::io::split(near);
    let (far_reader, far_writer) = tokio::io::split(far);
    tokio::spawn(delay_line(near_reader, far_writer, round_trip / 2));
    tokio::spawn(delay_line(far_reader, near_writer, round_trip / 2));
    (edge_io, node_io)
}

/// yamux sizes its windows by the system's clock, so this test cannot pause time.
#[tokio::test]
#[ignore = "slow; run `cargo xtask test --long`"]
async fn a_download_reaches_25_megabytes_per_second_at_30_milliseconds() {
    const DOWNLOAD_BYTES: u64 = 200_000_000;
    let (edge_io, node_io) = distant_pair(Duration::from_millis(30));
    let mut ends = Ends::over(edge_io, node_io);
    let (mut stream, mut pod) = ends.open().await;

    let started = Instant::now();
    tokio::spawn(async move {
        let part = vec![7; 1_000_000];
        for _ in 0..DOWNLOAD_BYTES / 1_000_000 {
            pod.io.write_all(&part).await.unwrap();
        }
    });
    assert_eq!(tokio::io::copy(&mut stream, &mut tokio::io::sink()).await.unwrap(), DOWNLOAD_BYTES);
    let bytes_per_second = DOWNLOAD_BYTES as f64 / started.elapsed().as_secs_f64();
    assert!(bytes_per_second >= 25e6, "{bytes_per_second:.0} bytes per second");
}
