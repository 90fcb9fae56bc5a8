//! Damage to acknowledged frames that can be laid at the door of single groups.
//!
//! One flipped bit must not take a thousand tenants off the air. Where the headers of the bad frames still lead,
//! length by length, exactly to the next good frame, and each names a group that good frames name too, only those
//! groups have lost something: they are refused until they are removed, and the others are whole. Anything less
//! certain may have been anybody's vote or last entry, and refuses the whole log.
//!
//! Not here: telling damage from a torn tail (`recover`), and getting the data back (peers, or a backup).

use std::path::PathBuf;

use bytes::Bytes;

use crate::LogError;
use crate::frame::{self, GroupId};

/// The note that marks a group as damaged; being a note, it outlives the segment that it speaks of.
pub(crate) const NOTE: u8 = u8::MAX;

/// Where a group's frame was found unreadable.
#[derive(Clone)]
pub(crate) struct Damage {
    pub(crate) path: PathBuf,
    pub(crate) offset: u64,
}

impl Damage {
    pub(crate) fn encode(&self) -> Bytes {
        [&self.offset.to_le_bytes(), self.path.to_string_lossy().as_bytes()].concat().into()
    }

    pub(crate) fn decode(note: &[u8]) -> Damage {
        let (offset, path) = note.split_first_chunk().unwrap_or((&[0; 8], &[]));
        Damage {
            path: String::from_utf8_lossy(path).into_owned().into(),
            offset: u64::from_le_bytes(*offset),
        }
    }

    pub(crate) fn into_error(self) -> LogError {
        let reason = "checksum mismatch in a frame that was acknowledged".to_owned();
        LogError::Corrupt { path: self.path, offset: self.offset, reason }
    }
}

/// Offsets and groups of the bad frames that fill `gap` exactly; `None` when their headers do not add up.
pub(crate) fn owners(gap: &[u8]) -> Option<Vec<(usize, GroupId)>> {
    let (mut owners, mut at) = (Vec::new(), 0);
    while at < gap.len() {
        let (group, size) = frame::claim(&gap[at..])?;
        owners.push((at, group));
        at += size;
    }
    (at == gap.len() && at > 0).then_some(owners)
}
