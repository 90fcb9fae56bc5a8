use std::io::ErrorKind;
use std::time::Duration;

use base_edge_tunnel::OpenError;
use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};
use tokio::time::{Instant, timeout};

use crate::{Ends, SOCKET_BYTES, TARGET, exchange};

#[tokio::test(start_paused = true)]
async fn a_draining_tunnel_serves_its_streams_and_closes_with_the_last() {
    for edge_drains in [true, false] {
        let mut ends = Ends::start();
        let (mut stream, mut pod) = ends.open().await;
        let started = Instant::now();
        if edge_drains {
            ends.tunnel.drain();
        } else {
            ends.node_drain.cancel();
        }

        ends.tunnel.unusable().await;
        ends.node_drain.cancelled().await;
        assert!(stream.retired().is_cancelled());
        assert_eq!(ends.tunnel.open("web", TARGET).await.unwrap_err(), OpenError::Closed);
        exchange(&mut stream, &mut pod).await;

        drop(stream);
        ends.edge.await.unwrap();
        ends.node.await.unwrap().unwrap();
        assert_eq!(started.elapsed(), Duration::ZERO);
    }
}

#[tokio::test(start_paused = true)]
async fn a_retired_stream_still_works_and_leaves_the_others_alone() {
    let mut ends = Ends::start();
    let (mut stream, mut pod) = ends.open().await;
    let (other, _other_pod) = ends.open().await;
    pod.retire.cancel();
    exchange(&mut stream, &mut pod).await;
    assert!(stream.retired().is_cancelled());
    assert!(!other.retired().is_cancelled() && ends.tunnel.is_usable());
}

#[tokio::test(start_paused = true)]
async fn a_stream_retires_after_a_large_transfer_in_either_direction() {
    let mut ends = Ends::start();
    for (length, is_upload, expected) in
        [(1 << 20, false, false), (5 << 20, false, true), (5 << 20, true, true)]
    {
        let (mut stream, mut pod) = ends.open().await;
        let sent = vec![7; length];
        let mut received = vec![0; length];
        if is_upload {
            tokio::try_join!(stream.write_all(&sent), pod.io.read_exact(&mut received)).unwrap();
        } else {
            tokio::try_join!(pod.io.write_all(&sent), stream.read_exact(&mut received)).unwrap();
        }
        assert_eq!(stream.retired().is_cancelled(), expected, "{length} {is_upload}");
    }
}

#[tokio::test(start_paused = true)]
async fn closing_a_tunnel_resets_its_streams() {
    let mut ends = Ends::start();
    let (mut stream, pod) = ends.open().await;
    ends.tunnel.close();
    assert!(!ends.tunnel.is_usable());
    assert_eq!(stream.read(&mut [0; 8]).await.unwrap_err().kind(), ErrorKind::ConnectionReset);
    pod.ended.cancelled().await;
}

#[tokio::test(start_paused = true)]
async fn heartbeats_keep_an_idle_tunnel_open() {
    let mut ends = Ends::start();
    let (mut stream, mut pod) = ends.open().await;
    // Longer than the heartbeats need to use up their stream's first window.
    assert!(timeout(Duration::from_secs(4 * 60 * 60), ends.tunnel.unusable()).await.is_err());
    exchange(&mut stream, &mut pod).await;
}

#[tokio::test(start_paused = true)]
async fn both_ends_close_a_silent_tunnel() {
    let (edge_io, _silent_node) = duplex(SOCKET_BYTES);
    let (node_io, _silent_edge) = duplex(SOCKET_BYTES);
    let ends = Ends::over(edge_io, node_io);
    let started = Instant::now();

    ends.edge.await.unwrap();
    assert!(!ends.tunnel.is_usable());
    assert_eq!(ends.node.await.unwrap().unwrap_err().kind(), ErrorKind::TimedOut);
    assert_eq!(started.elapsed().as_secs(), 15);
}
