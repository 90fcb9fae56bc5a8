//! The watermark: the position up to which the log is known to be synced, stored in a separate file.
//!
//! A later frame proves that an earlier one was synced, but nothing in a segment proves this for its last
//! batch or for an end that was erased. So the position is written to a small file after each sync. That file
//! is synced only when the log is idle or closed. This is safe: any version of it that survives a crash was true
//! when it was written, and a torn or missing file is ignored.

use std::io;
use std::sync::Arc;

use crate::files::{FileSystem, StorageFile};
use crate::segment::LogSegment;

const WATERMARK_FILE: &str = "synced";
/// Size of the file: three 32-bit numbers and their checksum.
const ENCODED_BYTES: usize = 16;

/// Everything before `offset` in this segment was synced and may have been acknowledged.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SyncWatermark {
    pub(crate) segment: u32,
    /// Distinguishes the segment from one with the same number in another log.
    seed: u32,
    offset: u32,
}

impl SyncWatermark {
    pub(crate) fn read(files: &dyn FileSystem) -> Option<SyncWatermark> {
        let mut bytes = [0; ENCODED_BYTES];
        files.open(WATERMARK_FILE).ok()?.read_at(0, &mut bytes).ok()?;
        let [segment, seed, offset] = [0, 1, 2].map(|index| u32::from_le_bytes(bytes.as_chunks().0[index]));
        let mark = SyncWatermark { segment, seed, offset };
        (mark.encode() == bytes).then_some(mark)
    }

    /// Returns the number of bytes at the start of `segment` that are known to be synced.
    pub(crate) fn synced_bytes_in(self, segment: &LogSegment) -> usize {
        if (self.segment, self.seed) == (segment.number, segment.seed) { self.offset as usize } else { 0 }
    }

    fn encode(self) -> [u8; ENCODED_BYTES] {
        let mut bytes = [0; ENCODED_BYTES];
        bytes[..12]
            .copy_from_slice([self.segment, self.seed, self.offset].map(u32::to_le_bytes).as_flattened());
        let sum = crc32fast::hash(&bytes[..12]);
        bytes[12..].copy_from_slice(&sum.to_le_bytes());
        bytes
    }
}

/// The writer's handle to the watermark file. Its failures do not stop the log; they only weaken damage
/// detection at the next open.
pub(crate) struct WatermarkFile(Option<Arc<dyn StorageFile>>);

impl WatermarkFile {
    pub(crate) fn open(files: &dyn FileSystem) -> WatermarkFile {
        let file = files.open(WATERMARK_FILE).or_else(|_| files.create(WATERMARK_FILE, ENCODED_BYTES as u64));
        let file = file.inspect_err(|error| {
            tracing::warn!(
                error = %base_error::chain(&error),
                "failed to open the watermark file; damage to the end of the log will not be detected"
            )
        });
        WatermarkFile(file.ok())
    }

    /// Erases the watermark. Called before a new log starts in the directory of an old one.
    pub(crate) fn clear(&self) -> io::Result<()> {
        self.0
            .as_ref()
            .map_or(Ok(()), |file| file.write_at(0, &[0; ENCODED_BYTES]).and_then(|()| file.sync()))
    }

    /// Records that `segment` has just been synced up to `offset`.
    pub(crate) fn raise(&self, segment: &LogSegment, offset: u32) {
        if let Some(file) = &self.0 {
            let mark = SyncWatermark { segment: segment.number, seed: segment.seed, offset };
            let _ = file.write_at(0, &mark.encode());
        }
    }

    /// Writes the watermark again and syncs it. This tests the disk and needs no space.
    pub(crate) fn rewrite(&self) {
        let Some(file) = &self.0 else { return };
        let mut bytes = [0; ENCODED_BYTES];
        let _ = file.read_at(0, &mut bytes).and_then(|_| file.write_at(0, &bytes)).and_then(|()| file.sync());
    }

    pub(crate) fn sync(&self) {
        let _ = self.0.as_ref().map(|file| file.sync());
    }
}
