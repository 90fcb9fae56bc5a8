//! How far the log is known to be synced, kept outside of it.
//!
//! A later frame proves that an earlier one was synced, but nothing in a segment vouches for its last batch, nor for an
//! end that was wiped out. So after each sync its position goes into a small file. That file is synced only when the
//! log is closed: whichever version of it a crash leaves was true when it was written, and one that is torn
//! or missing claims nothing.

use std::io;
use std::sync::Arc;

use crate::files::{File, Files};
use crate::segment::Segment;

const NAME: &str = "synced";
/// Three numbers and their checksum.
const BYTES: usize = 16;

/// Everything before `offset` in this segment was on the disk, and may have been acknowledged.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Watermark {
    pub(crate) segment: u32,
    /// Tells the segment from another log's of the same number.
    seed: u32,
    offset: u32,
}

impl Watermark {
    pub(crate) fn read(files: &dyn Files) -> Option<Watermark> {
        let mut bytes = [0; BYTES];
        files.open(NAME).ok()?.read_at(0, &mut bytes).ok()?;
        let [segment, seed, offset] = [0, 1, 2].map(|at| u32::from_le_bytes(bytes.as_chunks().0[at]));
        let mark = Watermark { segment, seed, offset };
        (mark.encode() == bytes).then_some(mark)
    }

    /// Bytes at the start of `segment` that it vouches for.
    pub(crate) fn within(self, segment: &Segment) -> usize {
        if (self.segment, self.seed) == (segment.number, segment.seed) { self.offset as usize } else { 0 }
    }

    fn encode(self) -> [u8; BYTES] {
        let mut bytes = [0; BYTES];
        bytes[..12]
            .copy_from_slice([self.segment, self.seed, self.offset].map(u32::to_le_bytes).as_flattened());
        let sum = crc32fast::hash(&bytes[..12]);
        bytes[12..].copy_from_slice(&sum.to_le_bytes());
        bytes
    }
}

/// The file, for the writer. No failure of it stops the log, which only knows less at its next open.
pub(crate) struct WatermarkFile(Option<Arc<dyn File>>);

impl WatermarkFile {
    pub(crate) fn open(files: &dyn Files) -> WatermarkFile {
        let file = files.open(NAME).or_else(|_| files.create(NAME, BYTES as u64));
        let file =
            file.inspect_err(|error| tracing::warn!(%error, "failed to open the watermark file; damage to the end of the log will not be detected"));
        WatermarkFile(file.ok())
    }

    /// Before a new log begins where another was.
    pub(crate) fn clear(&self) -> io::Result<()> {
        self.0.as_ref().map_or(Ok(()), |file| file.write_at(0, &[0; BYTES]).and_then(|()| file.sync()))
    }

    /// `segment` has just been synced up to `offset`.
    pub(crate) fn raise(&self, segment: &Segment, offset: u32) {
        if let Some(file) = &self.0 {
            let mark = Watermark { segment: segment.number, seed: segment.seed, offset };
            let _ = file.write_at(0, &mark.encode());
        }
    }

    pub(crate) fn sync(&self) {
        let _ = self.0.as_ref().map(|file| file.sync());
    }
}
