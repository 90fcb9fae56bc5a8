//! History that watchers have passed is kept compressed, some hundred events to a block.
//!
//! An event keeps the version that it replaced alive for minutes, with all that was parsed and encoded of it, for a
//! watch that may resume and hardly ever does. Versions of one object differ by a few bytes, so little is left of them
//! together. Readers notice nothing but that history ends at a block's edge.

use std::sync::Arc;

use parking_lot::Mutex;

use crate::codec::{decode_events, encode_events};
use crate::packed::{Deflated, OURS};
use crate::ring::{EVENT_OVERHEAD, Ring, cost};
use crate::{Event, EventKind, Revision, Space};

/// By then watchers and the archive have had an event.
const PASSED_AFTER_MS: i64 = 10_000;
/// A block ends with the event that takes it to this [`cost`]. It is unpacked whole, and leaves the history whole.
const BLOCK_BYTES: usize = 256 << 10;
/// Between a block's events at most; the first stays as long as the last.
const BLOCK_MS: u64 = 30_000;
const WORTHWHILE_BYTES: usize = 64 << 10;

/// Consecutive events of one collection.
#[derive(Debug)]
pub(crate) struct Block {
    collection: Arc<str>,
    packed: Deflated,
    /// While anybody reads them: a thousand watches that resume together must not hold a copy each.
    unpacked: Mutex<Vec<Arc<Event>>>,
    pub(crate) count: usize,
    /// The events' [`cost`].
    pub(crate) cost: usize,
    pub(crate) last: Revision,
    pub(crate) newest_ms: i64,
}

impl Space {
    /// Packs the events that are some seconds old at `now_ms`, where that frees enough, and says how many. Computes for
    /// long, without holding the lock.
    pub fn pack_history(&self, now_ms: i64) -> usize {
        let (blocks, due): (Vec<_>, Vec<_>) = self.read(|state| {
            let rings = || state.collections.values().map(|found| &found.ring);
            (
                rings().flat_map(Ring::blocks).cloned().collect(),
                rings().filter_map(|ring| worth_packing(ring, now_ms)).collect(),
            )
        });
        blocks.iter().for_each(|block| block.forget_unread());
        due.iter().map(|events| self.pack_events(events)).sum()
    }

    /// Gives up when the ring has moved on meanwhile: one that is written so fast drops them soon.
    fn pack_events(&self, events: &[Arc<Event>]) -> usize {
        let mut done = 0;
        while let Some(block) = Block::of_first(&events[done..]) {
            let (count, mut state) = (block.count, self.state.write());
            let found = state.collections.get_mut(&block.collection);
            if !found.is_some_and(|found| found.ring.replace(&events[done], block)) {
                break;
            }
            done += count;
        }
        done
    }
}

/// Not a history of creations: those entries live on, and would be there twice.
fn worth_packing(ring: &Ring, now_ms: i64) -> Option<Vec<Arc<Event>>> {
    let passed = || ring.loose().take_while(|event| event.at_ms <= now_ms.saturating_sub(PASSED_AFTER_MS));
    let (freed, all) = passed().fold((0, 0), |(freed, all), event| {
        let ended = match event.kind {
            EventKind::Put => event.previous.as_ref(),
            EventKind::Delete => Some(&event.entry),
        };
        (freed + ended.map_or(0, |entry| EVENT_OVERHEAD + entry.value.len()), all + cost(event))
    });
    (freed >= WORTHWHILE_BYTES.max(all / 4)).then(|| passed().cloned().collect())
}

impl Block {
    /// Of as many of `events` as one block takes.
    fn of_first(events: &[Arc<Event>]) -> Option<Block> {
        let (first, mut count, mut bytes) = (events.first()?, 0, 0);
        for event in events {
            if bytes >= BLOCK_BYTES || event.at_ms.abs_diff(first.at_ms) > BLOCK_MS {
                break;
            }
            count += 1;
            bytes += cost(event);
        }
        let events = &events[..count];
        Some(Block {
            collection: first.entry.key.collection.clone(),
            packed: Deflated::of(&encode_events(events))?,
            unpacked: Mutex::default(),
            count,
            cost: bytes,
            last: events.last()?.revision,
            newest_ms: events.iter().map(|event| event.at_ms).max()?,
        })
    }

    pub(crate) fn events(&self) -> Vec<Arc<Event>> {
        let mut unpacked = self.unpacked.lock();
        if unpacked.is_empty() {
            *unpacked = decode_events(&self.packed.plain(), &self.collection).expect(OURS);
        }
        unpacked.clone()
    }

    fn forget_unread(&self) {
        let mut unpacked = self.unpacked.lock();
        if unpacked.iter().all(|event| Arc::strong_count(event) == 1) {
            *unpacked = Vec::new();
        }
    }
}
