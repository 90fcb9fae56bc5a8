//! Fuzzes WebSocket framing. The stream must pass through unchanged, wherever its frames end.

use futures::executor::block_on;
use tokio::io::AsyncReadExt;

use crate::websocket_frames;

pub(super) const SEEDS: &[&[u8]] = &[
    &[0x82, 1, 7, 0x82, 0x81, 1, 2, 3, 4, 7],
    &[0x82, 126, 0, 2, 7, 7, 0x82, 127, 0, 0, 0, 0, 0, 0, 0, 1, 7],
];

pub(super) fn run(data: &[u8]) {
    let mut received = Vec::new();
    block_on(websocket_frames::FrameSplitter::new(data).read_to_end(&mut received))
        .expect("reading from memory cannot fail");
    assert!(received == data);
}
