//! Reading the whole log at open.
//!
//! Segments are replayed in order into an index. A bad frame in the last segment, with nothing after it
//! and no `watermark` to prove that it had been synced, is the torn tail of a batch nobody was told about: the log
//! ends there.
//! Anywhere else it is damage to acknowledged data, of single groups (`damage`) or of the whole log, and is named
//! instead of guessed at. Nothing is written here.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;

use bytes::Bytes;

use crate::damage::{self, Damage};
use crate::files::Files;
use crate::frame::{self, GroupId, Kind};
use crate::index::{Group, Index, Note, Place, Position, Slot};
use crate::segment::{self, Segment};
use crate::watermark::Watermark;
use crate::{LogConfig, LogError};

pub(crate) struct Recovered {
    pub(crate) index: Index,
    pub(crate) tail: Option<Tail>,
    /// Groups that lost a frame and have no note of it yet.
    pub(crate) damaged: Vec<(GroupId, Damage)>,
}

/// Where writing goes on.
pub(crate) struct Tail {
    pub(crate) segment: Arc<Segment>,
    pub(crate) offset: u32,
    /// Where the last batch began. Nothing proves that what follows was ever synced.
    pub(crate) batch_start: u32,
    /// The segment has its end mark already.
    pub(crate) sealed: bool,
    /// Higher than any batch ever written, torn ones included: leftovers behind a torn tail must never
    /// look like a continuation of what is written over it.
    pub(crate) next_batch: u64,
}

pub(crate) fn recover(files: &dyn Files, config: LogConfig) -> Result<Recovered, LogError> {
    let list_error = |error| LogError::io("list", files.path(""), error);
    let names = files.list().map_err(list_error)?;
    let mut numbers: Vec<u32> = names.iter().filter_map(|name| segment::number_of(name)).collect();
    numbers.sort_unstable();
    let watermark = Watermark::read(files);
    let before_a_gap = numbers.windows(2).find(|pair| pair[0] + 1 != pair[1]).map(|pair| &pair[0]);
    let last_too_soon = numbers.last().filter(|last| watermark.is_some_and(|mark| mark.segment > **last));
    if let Some(number) = before_a_gap.or(last_too_soon) {
        let path = files.path(&segment::name(number + 1));
        return Err(LogError::Corrupt { path, offset: 0, reason: "the segment is missing".into() });
    }
    let mut replay = Replay { watermark, ..Replay::default() };
    let mut tail = None;
    let mut bytes = vec![0; config.segment_bytes as usize];
    for (place, number) in numbers.iter().enumerate() {
        let segment = Arc::new(Segment::open(files, *number)?);
        replay.index.segments.insert(*number, segment.clone());
        let io = |error| LogError::io("read", &segment.path, error);
        let length = usize::try_from(segment.file.length().map_err(io)?).unwrap_or(usize::MAX);
        // Frame offsets have 32 bits; a longer file is none of ours.
        if length > u32::MAX as usize {
            let (path, reason) = (segment.path.clone(), "it is longer than any segment".to_owned());
            return Err(LogError::Corrupt { path, offset: 0, reason });
        }
        // A segment has its full length, synced, before it has its name: a shorter one lost its end since, and
        // what was acknowledged there would otherwise look like a tail that never was.
        if length < config.segment_bytes as usize {
            let reason = format!("it is {length} bytes long, {} were allocated", config.segment_bytes);
            return Err(LogError::Corrupt { path: segment.path.clone(), offset: length as u64, reason });
        }
        bytes.resize(length, 0);
        let read = segment.file.read_at(0, &mut bytes).map_err(io)?;
        bytes.truncate(read);
        let last = place + 1 == numbers.len();
        let (offset, sealed) = replay.segment(&segment, &bytes, last)?;
        tail = Some(Tail { segment, offset, batch_start: replay.batch_start, sealed, next_batch: 0 });
    }
    let next_batch = replay.newest_batch + 1;
    if let Some(tail) = &mut tail {
        tail.next_batch = next_batch;
    }
    let damaged = replay.damaged()?;
    Ok(Recovered { index: replay.finish(), tail, damaged })
}

#[derive(Default)]
struct Replay {
    watermark: Option<Watermark>,
    index: Index,
    groups: HashMap<GroupId, Draft>,
    /// Groups that a good frame names, removed ones too.
    named: HashSet<GroupId>,
    /// The batch of the last frame that was taken.
    batch: u64,
    batch_start: u32,
    newest_batch: u64,
}

/// A group while its history is read; entries may come in any order, since old ones are copied forward.
#[derive(Default)]
struct Draft {
    entries: BTreeMap<u64, Slot>,
    purged: Option<(Position, Slot)>,
    notes: BTreeMap<u8, Note>,
    damage: Option<Damage>,
}

impl Replay {
    /// Takes one segment's frames; says where they end and whether by an end mark.
    fn segment(&mut self, segment: &Segment, bytes: &[u8], last: bool) -> Result<(u32, bool), LogError> {
        let mut at = segment::HEADER;
        self.batch_start = at as u32;
        loop {
            let read = frame::read(&bytes[at.min(bytes.len())..], segment.seed).and_then(|found| {
                if found.0.batch < self.batch { Err("a frame older than its predecessor") } else { Ok(found) }
            });
            let (header, body) = match read {
                Ok(found) => found,
                Err(reason) => {
                    let Some(next) = self.pass(segment, bytes, at, last, reason)? else {
                        return Ok((at as u32, false));
                    };
                    at = next;
                    continue;
                }
            };
            (self.batch, self.batch_start) = (header.batch, header.batch_start);
            self.newest_batch = self.newest_batch.max(header.batch);
            let size = frame::size_of(body.len());
            if header.kind == Kind::End {
                return Ok(((at + size) as u32, true));
            }
            let slot = Slot {
                term: header.term,
                place: Place::Disk { segment: segment.number, offset: at as u32 },
                size: size as u32,
            };
            self.apply(&header, slot, body);
            at += size;
        }
    }

    /// Judges the bad frame at `at`: where reading goes on behind it, or `None` if the log ends there.
    fn pass(
        &mut self,
        segment: &Segment,
        bytes: &[u8],
        at: usize,
        last: bool,
        reason: &str,
    ) -> Result<Option<usize>, LogError> {
        let path = segment.path.clone();
        if reason == frame::UNKNOWN_KIND {
            return Err(LogError::Format { path, what: format!("{reason} at offset {at}") });
        }
        let rest = &bytes[at.min(bytes.len())..];
        let synced = |(_, header): (usize, frame::Header)| {
            self.newest_batch = self.newest_batch.max(header.batch);
            header.batch_start as usize > at
        };
        let is_followed = !last || frame::scan(rest, segment.seed).any(synced);
        let vouched_for = self.watermark.map_or(0, |mark| mark.within(segment)).saturating_sub(at);
        if !is_followed && vouched_for == 0 {
            return Ok(None);
        }
        let next_frame = frame::scan(rest, segment.seed).next().map(|(offset, _)| offset);
        let to_watermark = Some(vouched_for).filter(|bytes| (1..=rest.len()).contains(bytes));
        let gap = next_frame.into_iter().chain(to_watermark).min().unwrap_or(0);
        let Some(owners) = damage::owners(&rest[..gap]) else {
            let proof = if last { "it is known to have been synced" } else { "later segments exist" };
            return Err(LogError::Corrupt {
                path,
                offset: at as u64,
                reason: format!("{reason}, and {proof}"),
            });
        };
        for (offset, group) in owners {
            let damage = Damage { path: path.clone(), offset: (at + offset) as u64 };
            self.groups.entry(group).or_default().damage.get_or_insert(damage);
        }
        Ok(Some(at + gap))
    }

    /// Who is newly damaged. A group that only a bad frame names is none: the name itself was hit.
    fn damaged(&self) -> Result<Vec<(GroupId, Damage)>, LogError> {
        let mut damaged = Vec::new();
        for (group, draft) in &self.groups {
            let Some(damage) = draft.damage.clone() else { continue };
            if !self.named.contains(group) {
                return Err(damage.into_error());
            }
            if !draft.notes.contains_key(&damage::NOTE) {
                damaged.push((*group, damage));
            }
        }
        Ok(damaged)
    }

    fn apply(&mut self, header: &frame::Header, slot: Slot, body: &[u8]) {
        self.named.insert(header.group);
        let draft = self.groups.entry(header.group).or_default();
        match header.kind {
            Kind::Entry => {
                draft.entries.insert(header.index, slot);
            }
            Kind::Note => {
                let note = Note { value: Bytes::copy_from_slice(body), slot };
                draft.notes.insert(header.index as u8, note);
            }
            Kind::Truncate => {
                draft.entries.split_off(&header.index);
            }
            Kind::Purge => {
                draft.entries = draft.entries.split_off(&(header.index.saturating_add(1)));
                draft.purged = Some((Position { term: header.term, index: header.index }, slot));
            }
            Kind::Remove => {
                self.groups.remove(&header.group);
            }
            Kind::End => {}
        }
    }

    fn finish(mut self) -> Index {
        for (id, draft) in self.groups {
            let purged = draft.purged.map(|(position, _)| position);
            let first = purged.map_or(0, |position| position.index + 1);
            let mut group = Group { first, purged: draft.purged, notes: draft.notes, ..Group::default() };
            for (expected, (index, slot)) in (first..).zip(draft.entries) {
                if expected != index {
                    group.hole = Some(expected);
                    break;
                }
                group.bytes += u64::from(slot.size);
                group.entries.push_back(slot);
            }
            let notes = group.notes.values().map(|note| &note.slot);
            let mark = group.purged.iter().map(|(_, slot)| slot);
            for slot in group.entries.iter().chain(notes).chain(mark) {
                if let Place::Disk { segment, .. } = slot.place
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
