//! Recovery: reads the whole log when it is opened.
//!
//! Segments are replayed in order into an index. A bad frame in the last segment is the torn tail of an
//! unacknowledged batch if neither a later frame nor the `watermark` proves that it was synced. The log then
//! ends there.
//!
//! Any other bad frame is damage to acknowledged data, either of individual groups (`damage`) or of the whole
//! log. It is reported as an error and never repaired by guessing. This module writes nothing.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;

use bytes::Bytes;

use crate::damage::{self, DamagedFrame};
use crate::files::FileSystem;
use crate::frame::{self, FrameKind, GroupId};
use crate::index::{GroupIndex, IndexedRecord, LogIndex, LogPosition, MetadataRecord, RecordLocation};
use crate::segment::{self, LogSegment};
use crate::watermark::SyncWatermark;
use crate::{LogConfig, LogError};

pub(crate) struct RecoveredLog {
    pub(crate) index: LogIndex,
    pub(crate) tail: Option<LogTail>,
    /// Groups that lost a frame and have no damage marker yet.
    pub(crate) damaged: Vec<(GroupId, DamagedFrame)>,
}

/// The position at which writing continues.
pub(crate) struct LogTail {
    pub(crate) segment: Arc<LogSegment>,
    pub(crate) offset: u32,
    /// Start of the last batch. There is no proof that the data after it was ever synced.
    pub(crate) batch_start: u32,
    /// True if the segment already has its end marker.
    pub(crate) sealed: bool,
    /// Higher than the number of any batch ever written, including torn ones. Old frames after a torn tail
    /// must never look like a continuation of the frames that overwrite it.
    pub(crate) next_batch: u64,
}

pub(crate) fn recover(files: &dyn FileSystem, config: LogConfig) -> Result<RecoveredLog, LogError> {
    let list_error = |error| LogError::io("list", files.path(""), error);
    let names = files.list().map_err(list_error)?;
    let mut numbers: Vec<u32> = names.iter().filter_map(|name| segment::parse_number(name)).collect();
    numbers.sort_unstable();
    let watermark = SyncWatermark::read(files);
    let before_a_gap = numbers.windows(2).find(|pair| pair[0] + 1 != pair[1]).map(|pair| &pair[0]);
    let last_too_soon = numbers.last().filter(|last| watermark.is_some_and(|mark| mark.segment > **last));
    if let Some(number) = before_a_gap.or(last_too_soon) {
        let path = files.path(&segment::name(number + 1));
        return Err(LogError::Corrupt { path, offset: 0, reason: "the segment is missing".into() });
    }
    let mut replay = LogReplay { watermark, ..LogReplay::default() };
    let mut tail = None;
    let mut bytes = vec![0; config.segment_bytes as usize];
    for (position, number) in numbers.iter().enumerate() {
        let segment = Arc::new(LogSegment::open(files, *number)?);
        replay.index.segments.insert(*number, segment.clone());
        let io = |error| LogError::io("read", &segment.path, error);
        let length = usize::try_from(segment.file.length().map_err(io)?).unwrap_or(usize::MAX);
        // Frame offsets have 32 bits, so a longer file cannot be a segment.
        if length > u32::MAX as usize {
            let (path, reason) =
                (segment.path.clone(), "the file exceeds the maximum segment size".to_owned());
            return Err(LogError::Corrupt { path, offset: 0, reason });
        }
        // A segment is allocated at full length and synced before it gets its name. A shorter one was
        // truncated later, and the acknowledged data lost with its end would otherwise go unnoticed.
        if length < config.segment_bytes as usize {
            let reason =
                format!("the file is {length} bytes long, but {} were allocated", config.segment_bytes);
            return Err(LogError::Corrupt { path: segment.path.clone(), offset: length as u64, reason });
        }
        bytes.resize(length, 0);
        let read = segment.file.read_at(0, &mut bytes).map_err(io)?;
        bytes.truncate(read);
        let last = position + 1 == numbers.len();
        let (offset, sealed) = replay.replay_segment(&segment, &bytes, last)?;
        tail = Some(LogTail { segment, offset, batch_start: replay.batch_start, sealed, next_batch: 0 });
    }
    let next_batch = replay.newest_batch + 1;
    if let Some(tail) = &mut tail {
        tail.next_batch = next_batch;
    }
    let damaged = replay.damaged()?;
    Ok(RecoveredLog { index: replay.finish(), tail, damaged })
}

#[derive(Default)]
struct LogReplay {
    watermark: Option<SyncWatermark>,
    index: LogIndex,
    groups: HashMap<GroupId, ReplayedGroup>,
    /// Groups that appear in a valid frame, including removed groups.
    known_groups: HashSet<GroupId>,
    /// The batch number of the last accepted frame.
    batch: u64,
    batch_start: u32,
    newest_batch: u64,
}

/// A group's state during replay. Entries may arrive in any order, because old ones are copied forward.
#[derive(Default)]
struct ReplayedGroup {
    entries: BTreeMap<u64, IndexedRecord>,
    purged: Option<(LogPosition, IndexedRecord)>,
    metadata: BTreeMap<u8, MetadataRecord>,
    damage: Option<DamagedFrame>,
}

impl LogReplay {
    /// Replays one segment's frames. Returns their end offset, and true if they end with an end marker.
    fn replay_segment(
        &mut self,
        segment: &LogSegment,
        bytes: &[u8],
        last: bool,
    ) -> Result<(u32, bool), LogError> {
        let mut at = segment::HEADER_BYTES;
        self.batch_start = at as u32;
        loop {
            let read = frame::read(&bytes[at.min(bytes.len())..], segment.seed).and_then(|found| {
                if found.0.batch < self.batch { Err("a frame older than its predecessor") } else { Ok(found) }
            });
            let (header, body) = match read {
                Ok(found) => found,
                Err(reason) => {
                    let Some(next) = self.skip_bad_frame(segment, bytes, at, last, reason)? else {
                        return Ok((at as u32, false));
                    };
                    at = next;
                    continue;
                }
            };
            (self.batch, self.batch_start) = (header.batch, header.batch_start);
            self.newest_batch = self.newest_batch.max(header.batch);
            let size = frame::size_of(body.len());
            if header.kind == FrameKind::End {
                return Ok(((at + size) as u32, true));
            }
            let slot = IndexedRecord {
                term: header.term,
                location: RecordLocation::Disk { segment: segment.number, offset: at as u32 },
                size: size as u32,
            };
            self.apply(&header, slot, body);
            at += size;
        }
    }

    /// Classifies the bad frame at `at`. Returns the offset at which reading continues, or `None` if the log
    /// ends there.
    fn skip_bad_frame(
        &mut self,
        segment: &LogSegment,
        bytes: &[u8],
        at: usize,
        last: bool,
        reason: &str,
    ) -> Result<Option<usize>, LogError> {
        let path = segment.path.clone();
        if reason == frame::UNKNOWN_KIND {
            return Err(LogError::Format { path, detail: format!("{reason} at offset {at}") });
        }
        let rest = &bytes[at.min(bytes.len())..];
        let synced = |(_, header): (usize, frame::FrameHeader)| {
            self.newest_batch = self.newest_batch.max(header.batch);
            header.batch_start as usize > at
        };
        let is_followed = !last || frame::scan(rest, segment.seed).any(synced);
        let synced_bytes = self.watermark.map_or(0, |mark| mark.synced_bytes_in(segment)).saturating_sub(at);
        if !is_followed && synced_bytes == 0 {
            return Ok(None);
        }
        let next_frame = frame::scan(rest, segment.seed).next().map(|(offset, _)| offset);
        let to_watermark = Some(synced_bytes).filter(|bytes| (1..=rest.len()).contains(bytes));
        let gap = next_frame.into_iter().chain(to_watermark).min().unwrap_or(0);
        let Some(owners) = damage::attribute_frames(&rest[..gap]) else {
            let proof = if last { "the watermark shows that it was synced" } else { "later segments exist" };
            return Err(LogError::Corrupt {
                path,
                offset: at as u64,
                reason: format!("{reason}, and {proof}"),
            });
        };
        for (offset, group) in owners {
            let damage = DamagedFrame { path: path.clone(), offset: (at + offset) as u64 };
            self.groups.entry(group).or_default().damage.get_or_insert(damage);
        }
        Ok(Some(at + gap))
    }

    /// Returns the newly damaged groups. Fails if a group appears only in a bad frame, because the group ID
    /// itself is then corrupt.
    fn damaged(&self) -> Result<Vec<(GroupId, DamagedFrame)>, LogError> {
        let mut damaged = Vec::new();
        for (group, replayed) in &self.groups {
            let Some(damage) = replayed.damage.clone() else { continue };
            if !self.known_groups.contains(group) {
                return Err(damage.into_error());
            }
            if !replayed.metadata.contains_key(&damage::METADATA_SLOT) {
                damaged.push((*group, damage));
            }
        }
        Ok(damaged)
    }

    fn apply(&mut self, header: &frame::FrameHeader, slot: IndexedRecord, body: &[u8]) {
        self.known_groups.insert(header.group);
        let replayed = self.groups.entry(header.group).or_default();
        match header.kind {
            FrameKind::Entry => {
                replayed.entries.insert(header.index, slot);
            }
            FrameKind::Metadata => {
                let record = MetadataRecord { value: Bytes::copy_from_slice(body), slot };
                replayed.metadata.insert(header.index as u8, record);
            }
            FrameKind::Truncate => {
                replayed.entries.split_off(&header.index);
            }
            FrameKind::Purge => {
                replayed.entries = replayed.entries.split_off(&(header.index.saturating_add(1)));
                replayed.purged = Some((LogPosition { term: header.term, index: header.index }, slot));
            }
            FrameKind::Remove => {
                self.groups.remove(&header.group);
            }
            FrameKind::End => {}
        }
    }

    fn finish(mut self) -> LogIndex {
        for (id, replayed) in self.groups {
            let purged = replayed.purged.map(|(position, _)| position);
            let first = purged.map_or(0, |position| position.index + 1);
            let mut group = GroupIndex {
                first,
                purged: replayed.purged,
                metadata: replayed.metadata,
                ..GroupIndex::default()
            };
            for (expected, (index, slot)) in (first..).zip(replayed.entries) {
                if expected != index {
                    group.first_missing = Some(expected);
                    break;
                }
                group.bytes += u64::from(slot.size);
                group.entries.push_back(slot);
            }
            let metadata = group.metadata.values().map(|record| &record.slot);
            let mark = group.purged.iter().map(|(_, slot)| slot);
            for slot in group.entries.iter().chain(metadata).chain(mark) {
                if let RecordLocation::Disk { segment, .. } = slot.location
                    && let Some(segment) = self.index.segments.get(&segment)
                {
                    segment.add_live(slot.size as usize);
                }
            }
            self.index.groups.insert(id, group);
        }
        self.index
    }
}
