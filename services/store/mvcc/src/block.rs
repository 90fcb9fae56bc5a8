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
    /// `None` where that frees nothing, as with large values of random bytes: the events stay as they were.
    packed: Option<Deflated>,
    /// While anybody reads them: a thousand watches that resume together must not hold a copy each.
    unpacked: Mutex<Unpacked>,
    pub(crate) count: usize,
    /// The events' [`cost`].
    pub(crate) cost: usize,
    pub(crate) last: Revision,
    pub(crate) newest_ms: i64,
}

#[derive(Debug, Default)]
struct Unpacked {
    events: Vec<Arc<Event>>,
    /// Their [`references`] without any reader's.
    own: usize,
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
    let least = WORTHWHILE_BYTES.max(passed().map(|event| cost(event)).sum::<usize>() / 4);
    (passed().map(freed).sum::<usize>() >= least).then(|| passed().cloned().collect())
}

/// Bytes that only the history keeps, at least.
fn freed(event: &Arc<Event>) -> usize {
    let ended = match event.kind {
        EventKind::Put => event.previous.as_ref(),
        EventKind::Delete => Some(&event.entry),
    };
    ended.map_or(0, |entry| EVENT_OVERHEAD + entry.value.len())
}

/// Watches hold events, and lists of the past their entries.
fn references(events: &[Arc<Event>]) -> usize {
    let entries = events.iter().flat_map(|event| event.previous.iter().chain([&event.entry]));
    events.iter().map(Arc::strong_count).chain(entries.map(Arc::strong_count)).sum()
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
        let packed = Deflated::of(&encode_events(events))
            .filter(|packed| packed.len() < events.iter().map(freed).sum());
        let kept = if packed.is_some() { Vec::new() } else { events.to_vec() };
        Some(Block {
            collection: first.entry.key.collection.clone(),
            packed,
            unpacked: Mutex::new(Unpacked { events: kept, own: 0 }),
            count,
            cost: bytes,
            last: events.last()?.revision,
            newest_ms: events.iter().map(|event| event.at_ms).max()?,
        })
    }

    /// The same copy for all who ask while one of them holds any of it.
    pub(crate) fn shared_events(&self) -> Vec<Arc<Event>> {
        let mut unpacked = self.unpacked.lock();
        if unpacked.events.is_empty() {
            let events = self.unpack();
            *unpacked = Unpacked { own: references(&events), events };
        }
        unpacked.events.clone()
    }

    /// Leaves no copy behind.
    pub(crate) fn events(&self) -> Vec<Arc<Event>> {
        let at_hand = self.unpacked.lock().events.clone();
        if at_hand.is_empty() { self.unpack() } else { at_hand }
    }

    fn unpack(&self) -> Vec<Arc<Event>> {
        let packed = self.packed.as_ref().expect("uncompressed events are always retained");
        decode_events(&packed.plain(), &self.collection).expect(OURS)
    }

    fn forget_unread(&self) {
        let mut unpacked = self.unpacked.lock();
        if self.packed.is_some() && references(&unpacked.events) == unpacked.own {
            *unpacked = Unpacked::default();
        }
    }
}
