//! Fuzzes SPDY. Frames are read until the input ends or is rejected.

use futures::executor::block_on;

use crate::spdy;

pub(super) const SEEDS: &[&[u8]] = &[
    &[0, 0, 0, 1, 1, 0, 0, 2, b'a', b'b', 0x80, 3, 0, 6, 0, 0, 0, 4, 0, 0, 0, 2],
    &[0x80, 3, 0, 3, 0, 0, 0, 8, 0, 0, 0, 9, 0, 0, 0, 1, 0x80, 3, 0, 7, 0, 0, 0, 8, 0, 0, 0, 0, 0, 0, 0, 0],
];

pub(super) fn run(data: &[u8]) {
    let mut receiver = spdy::SpdyReceiver::new(std::io::Cursor::new(data.to_vec()));
    block_on(async { while let Ok(Some(_)) = receiver.next().await {} });
}
