//! The test plays a node that writes yamux frames by hand.

use std::time::Duration;

use base_edge_tunnel::{Tunnel, TunnelStream};
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};
use tokio::time::timeout;

use crate::{SOCKET_BYTES, TARGET};

const DATA: u8 = 0;
const WINDOW_UPDATE: u8 = 1;
const PING: u8 = 2;
const SYN: u8 = 1;
const ACK: u8 = 2;

/// The edge's first stream after the one for heartbeats.
const STREAM: u32 = 3;

fn header(frame_type: u8, flags: u8, stream: u32, length: u32) -> Vec<u8> {
    [[0, frame_type, 0, flags], stream.to_be_bytes(), length.to_be_bytes()].concat()
}

/// Returns a frame with a body of `length` bytes, whose payload is one zero.
fn data_frame(flags: u8, stream: u32, length: u32) -> Vec<u8> {
    let body = [0, 0, 1].into_iter().chain(std::iter::repeat(0)).take(length as usize);
    header(DATA, flags, stream, length).into_iter().chain(body).collect()
}

/// Reads frames up to one for which `is_expected` holds, given its header. Returns its body.
async fn read_frame(node: &mut DuplexStream, is_expected: impl Fn(&[u8; 12]) -> bool) -> Vec<u8> {
    loop {
        let mut header = [0; 12];
        node.read_exact(&mut header).await.unwrap();
        let length = u32::from_be_bytes(header[8..].try_into().unwrap());
        let mut body = vec![0; if header[1] == DATA { length as usize } else { 0 }];
        node.read_exact(&mut body).await.unwrap();
        if is_expected(&header) {
            return body;
        }
    }
}

fn is_stream_data(header: &[u8; 12]) -> bool {
    header[1] == DATA && header[4..8] == STREAM.to_be_bytes()
}

async fn open_stream() -> (Tunnel, TunnelStream, DuplexStream) {
    let (edge_io, mut node) = duplex(SOCKET_BYTES);
    let (tunnel, running) = Tunnel::new(edge_io);
    tokio::spawn(running);
    let accept = async {
        read_frame(&mut node, is_stream_data).await;
        node.write_all(&data_frame(ACK, STREAM, 128)).await.unwrap();
    };
    let (opened, ()) = tokio::join!(tunnel.open("web", TARGET), accept);
    (tunnel, opened.unwrap().0, node)
}

#[tokio::test(start_paused = true)]
async fn a_node_that_would_fill_the_edges_memory_loses_its_tunnel() {
    let window_in_blocks = 256 * 1024 / 128;
    for (case, bytes, is_allowed) in [
        ("a full window", data_frame(0, STREAM, 128).repeat(window_in_blocks - 1), true),
        ("more than the window", data_frame(0, STREAM, 128).repeat(window_in_blocks), false),
        ("a tiny frame", data_frame(0, STREAM, 1), false),
        ("a huge frame", header(DATA, 0, STREAM, 1024 * 1024), false),
        ("a stream of its own", data_frame(SYN, 2, 128), false),
    ] {
        let (tunnel, _stream, mut node) = open_stream().await;
        let _ = node.write_all(&bytes).await;
        let closed = timeout(Duration::from_secs(1), tunnel.unusable()).await;
        assert_eq!(closed.is_err(), is_allowed, "{case}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_that_grants_a_huge_window_and_does_not_read_blocks_the_writer() {
    let (_tunnel, mut stream, mut node) = open_stream().await;
    node.write_all(&header(WINDOW_UPDATE, 0, STREAM, 1 << 30)).await.unwrap();
    let part = vec![7; 64 * 1024];
    let mut total = 0;
    while let Ok(written) = timeout(Duration::from_secs(1), stream.write(&part)).await {
        total += written.unwrap();
        assert!(total < 1536 * 1024);
    }

    // The edge cannot send its response to a ping, but it keeps reading.
    node.write_all(&[header(PING, SYN, 0, 1), data_frame(0, STREAM, 128)].concat()).await.unwrap();
    assert_eq!(timeout(Duration::from_secs(1), stream.read_u8()).await.unwrap().unwrap(), 0);
}

#[tokio::test(start_paused = true)]
async fn all_streams_together_queue_a_megabyte_for_a_node_that_does_not_read() {
    let (tunnel, first, mut node) = open_stream().await;
    let mut streams = vec![first];
    let ids = (STREAM..).step_by(2).take(20);
    for id in ids.clone().skip(1) {
        let accept = async {
            read_frame(&mut node, |header| header[1] == DATA && header[4..8] == id.to_be_bytes()).await;
            node.write_all(&data_frame(ACK, id, 128)).await.unwrap();
        };
        let (opened, ()) = tokio::join!(tunnel.open("web", TARGET), accept);
        streams.push(opened.unwrap().0);
    }
    for id in ids {
        node.write_all(&header(WINDOW_UPDATE, 0, id, 1 << 30)).await.unwrap();
    }

    // The frames of a dropped stream stay in the queue.
    let part = vec![7; 64 * 1024];
    let mut total = 0;
    let mut last = streams.pop().unwrap();
    for mut stream in streams {
        while let Ok(written) = timeout(Duration::from_millis(100), stream.write(&part)).await {
            total += written.unwrap();
        }
    }
    assert!((1024 * 1024..1536 * 1024).contains(&total), "{total}");

    let (written, ()) = tokio::join!(last.write(&part), async { tunnel.close() });
    assert!(written.is_err(), "a waiting writer learns of the tunnel's end");
}

#[tokio::test(start_paused = true)]
async fn padding_reveals_nothing_of_earlier_frames() {
    let (_tunnel, mut stream, mut node) = open_stream().await;
    stream.write_all(&[7; 1000]).await.unwrap();
    stream.write_all(&[1]).await.unwrap();
    read_frame(&mut node, is_stream_data).await;
    let body = read_frame(&mut node, is_stream_data).await;
    assert_eq!(body, [&[0u8, 0, 1, 1][..], &[0; 124][..]].concat());
}
