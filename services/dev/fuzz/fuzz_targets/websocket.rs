#![no_main]
//! Fuzzes WebSocket framing. The stream must pass through unchanged, wherever its frames end.

#[path = "../../../tenant/apiserver/src/frames.rs"]
mod frames;

use futures::executor::block_on;
use libfuzzer_sys::fuzz_target;
use tokio::io::AsyncReadExt;

const FIRST: &[&[u8]] = &[
    &[0x82, 1, 7, 0x82, 0x81, 1, 2, 3, 4, 7],
    &[0x82, 126, 0, 2, 7, 7, 0x82, 127, 0, 0, 0, 0, 0, 0, 0, 1, 7],
];

fuzz_target!(init: dev_fuzz::begin_with(FIRST), |data: &[u8]| {
    let mut heard = Vec::new();
    block_on(frames::FrameSplitter::new(data).read_to_end(&mut heard)).expect("memory has no errors");
    assert!(heard == data);
});
