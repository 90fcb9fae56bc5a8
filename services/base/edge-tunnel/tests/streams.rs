use std::io::ErrorKind;
use std::time::Duration;

use base_edge_tunnel::{MAX_STREAMS, OpenError, Refusal};
use base_poll::Wait;
use tokio::io::{AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::time::{Instant, timeout};

use crate::{Ends, SOCKET_BYTES, TARGET, exchange, pattern};

/// Writes until the writer has blocked for a second of the paused clock. Returns the number of bytes written.
async fn fill(writer: &mut (impl AsyncWrite + Unpin)) -> usize {
    let mut total = 0;
    while let Ok(written) = timeout(Duration::from_secs(1), writer.write(&[7; 10_000])).await {
        total += written.unwrap();
    }
    total
}

#[tokio::test(start_paused = true)]
async fn directions_close_independently() {
    let mut ends = Ends::start();
    let (mut stream, mut pod) = ends.open().await;
    stream.write_all(b"request").await.unwrap();
    stream.shutdown().await.unwrap();
    let mut request = String::new();
    pod.io.read_to_string(&mut request).await.unwrap();
    assert_eq!(request, "request");

    pod.io.write_all(b"response").await.unwrap();
    pod.io.shutdown().await.unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    assert_eq!(response, "response");
    pod.ended.cancelled().await;

    let (mut stream, mut pod) = ends.open().await;
    pod.io.shutdown().await.unwrap();
    assert_eq!(stream.read(&mut [0; 8]).await.unwrap(), 0);
    stream.write_u8(3).await.unwrap();
    assert_eq!(pod.io.read_u8().await.unwrap(), 3);
}

#[tokio::test(start_paused = true)]
async fn a_refusal_reaches_the_edge() {
    let ends = Ends::start();
    for (link, target) in [("other", TARGET), ("web", "web/api:81")] {
        let error = ends.tunnel.open(link, target).await.unwrap_err();
        assert_eq!(error, OpenError::Refused(Refusal::UnknownLink));
    }
    assert_eq!(ends.tunnel.open_streams(), 0);
}

/// Writes of these sizes meet the end of the window at many positions, where yamux cuts their frames off.
#[tokio::test(start_paused = true)]
async fn data_arrives_unchanged_in_both_directions_at_once() {
    let mut ends = Ends::start();
    for size in [124, 125, 126, 1000, 65_405, 65_406, 300_000] {
        let (stream, pod) = ends.open().await;
        let expected = pattern(1_000_000);
        let (mut stream_reader, mut stream_writer) = tokio::io::split(stream);
        let (mut pod_reader, mut pod_writer) = tokio::io::split(pod.io);
        let write = async {
            for part in expected.chunks(size) {
                stream_writer.write_all(part).await.unwrap();
                pod_writer.write_all(part).await.unwrap();
            }
            stream_writer.shutdown().await.unwrap();
            pod_writer.shutdown().await.unwrap();
        };

        let mut uploaded = Vec::new();
        let mut downloaded = Vec::new();
        let ((), upload, download) = tokio::join!(
            write,
            pod_reader.read_to_end(&mut uploaded),
            stream_reader.read_to_end(&mut downloaded)
        );
        upload.and(download).unwrap();
        assert!(uploaded == expected && downloaded == expected, "writes of {size} bytes");
    }
}

#[tokio::test(start_paused = true)]
async fn a_truncated_response_does_not_look_complete() {
    let mut ends = Ends::start();
    let (mut aborted, mut pod) = ends.open().await;
    exchange(&mut aborted, &mut pod).await;
    pod.abort.cancel();
    assert_eq!(aborted.read(&mut [0; 8]).await.unwrap_err().kind(), ErrorKind::ConnectionReset);

    let (mut lost, _pod) = ends.open().await;
    ends.node.abort();
    assert_eq!(lost.read(&mut [0; 8]).await.unwrap_err().kind(), ErrorKind::ConnectionReset);
    assert_eq!(lost.write(b"more").await.unwrap_err().kind(), ErrorKind::ConnectionReset);
}

#[tokio::test(start_paused = true)]
async fn a_response_arrives_although_the_pod_did_not_read_the_request() {
    let mut ends = Ends::start();
    let (mut stream, mut pod) = ends.open().await;
    pod.io.write_all(b"too large").await.unwrap();
    drop(pod.io);

    stream.write_all(&pattern(2_000_000)).await.unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    assert_eq!(response, "too large");
}

#[tokio::test(start_paused = true)]
async fn dropping_a_stream_frees_the_pods_connection_in_every_state() {
    let mut ends = Ends::start();
    for state in ["idle", "half-closed", "pod does not read", "edge does not read"] {
        let (mut stream, mut pod) = ends.open().await;
        match state {
            "half-closed" => stream.shutdown().await.unwrap(),
            "pod does not read" => assert!(fill(&mut stream).await > 0),
            "edge does not read" => assert!(fill(&mut pod.io).await > 0),
            _ => {}
        }
        drop(stream);
        timeout(Duration::from_secs(6), pod.ended.cancelled()).await.expect(state);
    }
}

#[tokio::test(start_paused = true)]
async fn a_slow_reader_holds_one_window_and_stalls_nobody() {
    let mut ends = Ends::start();
    let (mut slow, mut slow_pod) = ends.open().await;
    let written = fill(&mut slow_pod.io).await;
    assert!(written <= 256 * 1024 + 64 * 1024 + SOCKET_BYTES, "{written}");

    let (mut fast, mut fast_pod) = ends.open().await;
    let expected = pattern(4_000_000);
    let mut actual = vec![0; expected.len()];
    tokio::try_join!(fast_pod.io.write_all(&expected), fast.read_exact(&mut actual)).unwrap();
    assert!(actual == expected);

    slow_pod.io.shutdown().await.unwrap();
    assert_eq!(slow.read_to_end(&mut Vec::new()).await.unwrap(), written);
}

#[tokio::test(start_paused = true)]
async fn slow_pods_do_not_delay_the_streams_of_other_links() {
    let mut ends = Ends::start();
    let open_slow = |_| {
        let tunnel = ends.tunnel.clone();
        tokio::spawn(async move { tunnel.open("slow", TARGET).await })
    };
    let slow: Vec<_> = (0..600).map(open_slow).collect();
    let wait = Wait::up_to(Duration::from_secs(1)).every_ms(1);
    wait.assert("all are being opened", async || ends.tunnel.open_streams() == 600).await;

    let started = Instant::now();
    ends.open().await;
    assert_eq!(started.elapsed(), Duration::ZERO);
    for opening in slow {
        assert_eq!(opening.await.unwrap().unwrap_err(), OpenError::TimedOut);
    }
}

#[tokio::test(start_paused = true)]
async fn a_tunnel_carries_thousands_of_streams_and_survives_its_limit() {
    const { assert!(MAX_STREAMS / 2 >= 2000) };
    let mut ends = Ends::start();
    let mut open = Vec::new();
    for _ in 0..MAX_STREAMS {
        open.push(ends.open().await);
    }
    assert_eq!(ends.tunnel.open("web", TARGET).await.unwrap_err(), OpenError::Refused(Refusal::Busy));

    for (stream, pod) in &mut open {
        exchange(stream, pod).await;
    }
    let (stream, pod) = open.pop().unwrap();
    drop(stream);
    pod.ended.cancelled().await;
    let (mut stream, mut pod) = ends.open().await;
    exchange(&mut stream, &mut pod).await;
}
