//! What a large checkpoint consists of, and which of it the next one keeps. No I/O; the files are in `parts`.
//!
//! A manifest is the image with its entries left out ([`store_mvcc::Outline`]) and, for each entry, the part and
//! offset where it lies. Entries never change, so the next checkpoint writes only those that no part has yet.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use store_mvcc::{DecodeError, Outline, Reader, Revision, Writer};

use super::Mode;

const FORMAT: u8 = 1;
/// A part with less of use in it is merged into the next, so that files stay few.
const SMALL_PART_BYTES: u64 = 128 << 10;

#[derive(Default)]
pub(super) struct Manifest {
    pub(super) parts: BTreeMap<u64, Part>,
    pub(super) outline: Vec<u8>,
    /// In the order of the image.
    pub(super) entries: Vec<Placed>,
}

/// A file of entries, as it is on the disk.
#[derive(Clone, Copy)]
pub(super) struct Part {
    pub(super) bytes: u64,
    pub(super) sum: u32,
}

pub(super) struct Placed {
    /// Where in the outline it belongs.
    pub(super) at: usize,
    pub(super) revision: Revision,
    pub(super) span: Span,
}

/// Where an entry's bytes are, in a part that is unsealed.
#[derive(Clone, Copy)]
pub(super) struct Span {
    pub(super) part: u64,
    pub(super) offset: usize,
    pub(super) length: usize,
}

impl Manifest {
    /// For each entry of `next`, where it may stay; `None` for those that have to be written.
    pub(super) fn reusable(&self, next: &Outline, mode: Mode) -> Vec<Option<Span>> {
        let known: HashMap<Revision, Span> =
            self.entries.iter().map(|one| (one.revision, one.span)).collect();
        let spans: Vec<_> =
            next.entries.iter().map(|(_, entry)| known.get(&entry.modified).copied()).collect();
        let mut live: BTreeMap<u64, u64> = BTreeMap::new();
        for span in spans.iter().flatten() {
            *live.entry(span.part).or_default() += span.length as u64;
        }
        let fill = |(part, live)| Some(Fill { part, live, bytes: self.parts.get(&part)?.bytes });
        let kept = keep(live.into_iter().filter_map(fill).collect(), mode);
        spans.into_iter().map(|span| span.filter(|span| kept.contains(&span.part))).collect()
    }

    pub(super) fn parts_bytes(&self) -> u64 {
        self.parts.values().map(|part| part.bytes).sum()
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let mut to = Writer::with_capacity(self.outline.len() + self.entries.len() * 12);
        to.byte(FORMAT);
        to.number(self.parts.len() as u64);
        for (number, part) in &self.parts {
            to.number(*number);
            to.number(part.bytes);
            to.number(part.sum.into());
        }
        to.bytes(&self.outline);
        to.number(self.entries.len() as u64);
        let mut before = 0;
        for Placed { at, revision, span } in &self.entries {
            to.number((at - std::mem::replace(&mut before, *at)) as u64);
            to.number(revision.0);
            to.number(span.part);
            to.number(span.offset as u64);
            to.number(span.length as u64);
        }
        to.finish()
    }

    /// The inverse of [`Manifest::encode`]. Every entry of the result lies within the outline and within its part.
    pub(super) fn decode(bytes: &[u8]) -> Result<Manifest, DecodeError> {
        let small =
            |from: &mut Reader<'_>| u32::try_from(from.number()?).map_err(|_| from.invalid("over 32 bits"));
        let mut from = Reader::new(bytes);
        from.version(FORMAT)?;
        let mut parts = BTreeMap::new();
        for _ in 0..from.count(3)? {
            parts.insert(from.number()?, Part { bytes: small(&mut from)?.into(), sum: small(&mut from)? });
        }
        let outline = from.slice()?.to_vec();
        let (mut entries, mut at) = (Vec::new(), 0);
        for _ in 0..from.count(5)? {
            at += small(&mut from)? as usize;
            let (revision, part) = (Revision(from.number()?), from.number()?);
            let (offset, length) = (small(&mut from)? as usize, small(&mut from)? as usize);
            if at > outline.len() || parts.get(&part).is_none_or(|part| (offset + length) as u64 > part.bytes)
            {
                return Err(from.invalid("an entry is out of bounds"));
            }
            entries.push(Placed { at, revision, span: Span { part, offset, length } });
        }
        from.end()?;
        Ok(Manifest { parts, outline, entries })
    }
}

/// How many of a part's bytes are still of use.
struct Fill {
    part: u64,
    live: u64,
    bytes: u64,
}

/// The parts that stay; what is of use in the others is written again.
fn keep(mut parts: Vec<Fill>, mode: Mode) -> BTreeSet<u64> {
    match mode {
        // So a restart reads twice the live data at most, and a byte is copied only for one that went.
        Mode::Incremental => parts.retain(|one| one.live >= SMALL_PART_BYTES.max(one.bytes / 2)),
        Mode::Compact { copy_bytes } => {
            parts.sort_by_key(|one| one.live * 1000 / one.bytes.max(1));
            let mut copied = 0;
            parts.retain(|one| {
                copied += one.live;
                // The emptiest goes whatever its size, or nothing might ever.
                let fits = copied <= copy_bytes || copied == one.live;
                !fits || one.live > one.bytes - one.bytes / 8
            });
        }
        Mode::Rewrite => parts.clear(),
    }
    parts.iter().map(|one| one.part).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_stay_while_enough_of_them_is_of_use() {
        let compact = |kib: u64| Mode::Compact { copy_bytes: kib << 10 };
        let live_of_kib = [(2000, 2000), (1500, 2000), (900, 2000), (300, 2000), (50, 50)];
        let rows: [(Mode, &[u64]); 5] = [
            (Mode::Incremental, &[0, 1]),
            (compact(9000), &[0, 4]),
            (compact(1200), &[0, 1, 4]),
            (compact(1), &[0, 1, 2, 4]),
            (Mode::Rewrite, &[]),
        ];
        for (mode, expected) in rows {
            let parts = (0..).zip(live_of_kib).map(|(part, (live, bytes))| Fill {
                part,
                live: live << 10,
                bytes: bytes << 10,
            });
            assert_eq!(Vec::from_iter(keep(parts.collect(), mode)), expected, "{mode:?}");
        }
    }
}
