//! The frame, the unit of the log: one record with a checksum.
//!
//! ```text
//!  0 length of body    u32      16 batch           u64
//!  4 checksum          u32      24 group           16 bytes
//!  8 magic             u16      40 term            u64
//! 10 kind              u8       48 index           u64
//! 11 zero              u8       56 body, padded to 8
//! 12 batch start       u32
//! ```
//! The checksum is seeded per segment, so the old content of a recycled file is never accepted as valid, and
//! a client cannot write a body that looks like a frame. Everything before the offset "batch start" was
//! already synced when this frame was written. Recovery uses it to distinguish a torn tail (harmless) from
//! lost acknowledged data (an error).

use std::fmt;

/// Identifies a Raft group by the bytes of its cluster ID.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct GroupId(pub [u8; 16]);

impl fmt::Display for GroupId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (position, byte) in self.0.iter().enumerate() {
            if matches!(position, 4 | 6 | 8 | 10) {
                f.write_str("-")?;
            }
            write!(f, "{byte:02x}")?;
        }
        Ok(())
    }
}
impl fmt::Debug for GroupId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FrameKind {
    Entry,
    /// A small metadata value. Only the newest value of each slot is valid; `index` holds the slot.
    Metadata,
    /// Deletes the entries from `index` on.
    Truncate,
    /// Deletes the entries up to and including `index`, whose term is `term`.
    Purge,
    /// Deletes the whole group.
    Remove,
    /// Marks the end of the segment. The log continues in the next one.
    End,
}

impl FrameKind {
    fn to_byte(self) -> u8 {
        match self {
            FrameKind::Entry => 1,
            FrameKind::Metadata => 2,
            FrameKind::Truncate => 3,
            FrameKind::Purge => 4,
            FrameKind::Remove => 5,
            FrameKind::End => 6,
        }
    }
    fn from_byte(byte: u8) -> Option<FrameKind> {
        Some(match byte {
            1 => FrameKind::Entry,
            2 => FrameKind::Metadata,
            3 => FrameKind::Truncate,
            4 => FrameKind::Purge,
            5 => FrameKind::Remove,
            6 => FrameKind::End,
            _ => return None,
        })
    }
}

pub(crate) const HEADER_BYTES: usize = 56;
const MAGIC: u16 = 0x5244;
const ALIGN: usize = 8;

/// The fields of a frame other than its body.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FrameHeader {
    pub(crate) kind: FrameKind,
    pub(crate) group: GroupId,
    pub(crate) term: u64,
    pub(crate) index: u64,
    pub(crate) batch: u64,
    pub(crate) batch_start: u32,
}

/// Returns the size in bytes of a frame with a body of `length` bytes.
pub(crate) const fn frame_size(length: usize) -> usize {
    (HEADER_BYTES + length).next_multiple_of(ALIGN)
}

/// Appends one frame to `buffer`.
pub(crate) fn write(buffer: &mut Vec<u8>, seed: u32, header: &FrameHeader, body: &[u8]) {
    let start = buffer.len();
    buffer.extend_from_slice(&(body.len() as u32).to_le_bytes());
    buffer.extend_from_slice(&[0; 4]);
    buffer.extend_from_slice(&MAGIC.to_le_bytes());
    buffer.push(header.kind.to_byte());
    buffer.push(0);
    buffer.extend_from_slice(&header.batch_start.to_le_bytes());
    buffer.extend_from_slice(&header.batch.to_le_bytes());
    buffer.extend_from_slice(&header.group.0);
    buffer.extend_from_slice(&header.term.to_le_bytes());
    buffer.extend_from_slice(&header.index.to_le_bytes());
    buffer.extend_from_slice(body);
    let sum = checksum(seed, &buffer[start..]);
    buffer[start + 4..start + 8].copy_from_slice(&sum.to_le_bytes());
    buffer.resize(start + frame_size(body.len()), 0);
}

fn checksum(seed: u32, frame: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new_with_initial(seed);
    hasher.update(&frame[..4]);
    hasher.update(&frame[8..]);
    hasher.finalize()
}

/// The error of [`read`] for an intact frame that a newer version wrote.
pub(crate) const UNKNOWN_KIND: &str = "a frame of unknown kind";

/// Returns the group and size in the header at the start of `bytes`, without verifying the checksum.
pub(crate) fn peek_unverified(bytes: &[u8]) -> Option<(GroupId, usize)> {
    let header = bytes.get(..HEADER_BYTES).filter(|header| header[8..10] == MAGIC.to_le_bytes())?;
    let length = u32::from_le_bytes(*header.first_chunk()?);
    Some((GroupId(*header[24..].first_chunk()?), frame_size(length as usize)))
}

/// Parses the frame at the start of `bytes`. The error describes why there is no valid frame.
pub(crate) fn read(bytes: &[u8], seed: u32) -> Result<(FrameHeader, &[u8]), &'static str> {
    if bytes.len() < HEADER_BYTES {
        return Err("too few bytes for a frame");
    }

    let u32_at =
        |offset: usize| u32::from_le_bytes(bytes[offset..offset + 4].try_into().expect("four bytes"));
    let u64_at =
        |offset: usize| u64::from_le_bytes(bytes[offset..offset + 8].try_into().expect("eight bytes"));

    if u16::from_le_bytes([bytes[8], bytes[9]]) != MAGIC {
        return Err("no frame");
    }
    let length = u32_at(0) as usize;
    if length > bytes.len() - HEADER_BYTES {
        return Err("a frame longer than its segment");
    }
    if checksum(seed, &bytes[..HEADER_BYTES + length]) != u32_at(4) {
        return Err("checksum mismatch");
    }

    let kind = FrameKind::from_byte(bytes[10]).ok_or(UNKNOWN_KIND)?;
    let group = GroupId(bytes[24..40].try_into().expect("sixteen bytes"));
    let header = FrameHeader {
        kind,
        group,
        term: u64_at(40),
        index: u64_at(48),
        batch: u64_at(16),
        batch_start: u32_at(12),
    };
    Ok((header, &bytes[HEADER_BYTES..HEADER_BYTES + length]))
}

/// Finds valid frames at any aligned offset in `bytes`. Used to distinguish a torn tail from damage.
pub(crate) fn scan(bytes: &[u8], seed: u32) -> impl Iterator<Item = (usize, FrameHeader)> + '_ {
    // Most of the last segment is usually unwritten, and no frame starts among those zeros.
    const ZERO_BLOCK: &[u8] = &[0; 4096];
    let zero_blocks = bytes.rchunks_exact(ZERO_BLOCK.len()).take_while(|block| *block == ZERO_BLOCK).count();
    let end = bytes.len().saturating_sub((zero_blocks * ZERO_BLOCK.len()).max(HEADER_BYTES - 1));

    let magic = MAGIC.to_le_bytes();
    (0..end).step_by(ALIGN).filter_map(move |offset| {
        if bytes[offset + 8..offset + 10] != magic {
            return None;
        }
        read(&bytes[offset..], seed).ok().map(|(header, _)| (offset, header))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn header() -> FrameHeader {
        FrameHeader {
            kind: FrameKind::Entry,
            group: GroupId([7; 16]),
            term: 3,
            index: 9,
            batch: 5,
            batch_start: 64,
        }
    }

    #[test]
    fn scan_finds_frames_among_zeros() {
        for (leading_zeros, body_length, trailing_zeros) in
            [(0, 0, 0), (8, 0, 4096), (8192, 0, 4088), (4096, 10_000, 0), (4088, 10_000, 20_000)]
        {
            let mut bytes = vec![0; leading_zeros];
            write(&mut bytes, 42, &header(), &vec![0; body_length]);
            bytes.resize(bytes.len() + trailing_zeros, 0);
            assert_eq!(scan(&bytes, 42).collect::<Vec<_>>(), [(leading_zeros, header())]);
        }
    }

    #[test]
    fn frames_round_trip_and_any_flipped_bit_is_detected() {
        for length in [0usize, 1, 7, 8, 100] {
            let body: Vec<u8> = (0..length).map(|i| i as u8).collect();
            let mut bytes = Vec::new();
            write(&mut bytes, 42, &header(), &body);
            assert_eq!(bytes.len(), frame_size(length));
            assert_eq!(read(&bytes, 42), Ok((header(), &body[..])));
            assert!(read(&bytes, 43).is_err(), "another segment's frame");
            for bit in 0..(HEADER_BYTES + length) * 8 {
                let mut corrupted = bytes.clone();
                corrupted[bit / 8] ^= 1 << (bit % 8);
                assert!(read(&corrupted, 42).is_err(), "bit {bit} of a frame with {length} bytes");
            }
            for cut in 0..HEADER_BYTES + length {
                assert!(read(&bytes[..cut], 42).is_err(), "cut at {cut}");
            }
        }
    }
}
