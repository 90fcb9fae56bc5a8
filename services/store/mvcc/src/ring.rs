//! The recent events of one collection, bounded by size, count and age. Older events may be compressed
//! (`block`).

use std::collections::VecDeque;
use std::sync::Arc;

use crate::KeySpaceLimits;
use crate::block::EventBlock;
use crate::types::{Revision, StoreEvent};

/// Estimated memory of an event apart from the entries that it shares: the event itself and its slot in the
/// ring.
pub(crate) const EVENT_OVERHEAD: usize = 128;

/// Maximum number of events evicted by age in one call. The events of a burst all expire together, and the
/// next write must not pay for all of them.
const MAX_EXPIRED_PER_STEP: usize = 256;

/// A ring may use its limit on bytes once more for each of this many entries of its collection, and at most
/// `MAX_SIZE_FACTOR` times. A watcher that falls behind must list again, and in a large collection that takes so
/// long that it would fall behind again.
const ENTRIES_PER_SIZE_STEP: usize = 20_000;
const MAX_SIZE_FACTOR: usize = 8;

#[derive(Debug, Default)]
pub(crate) struct EventRing {
    /// Compressed events, all older than `events`.
    blocks: VecDeque<Arc<EventBlock>>,
    /// Uncompressed events. The newest event is here, unless the ring is empty.
    events: VecDeque<Arc<StoreEvent>>,
    /// `count` and `bytes` include compressed events, at their uncompressed size.
    count: usize,
    bytes: usize,
    /// The number of entries in the collection at the last push.
    live_entries: usize,
    /// No event is newer than this. It lets a reader pass over a quiet collection without following a pointer.
    /// The backup polls all collections, and those pointers cost 3 % of the CPU time of a cell with 300 tenants.
    last_appended: Revision,
    /// The ring contains every event after this revision.
    pub(crate) complete_after: Revision,
}

/// Consecutive events, captured under the lock by copying pointers and decompressed outside it.
#[derive(Debug, Default)]
pub(crate) struct EventRange {
    after: Revision,
    blocks: Vec<Arc<EventBlock>>,
    events: Vec<Arc<StoreEvent>>,
}

impl EventRange {
    /// Returns the revision of the newest event.
    pub(crate) fn last(&self) -> Option<Revision> {
        self.events.last().map(|event| event.revision).or(self.blocks.last().map(|block| block.last))
    }

    pub(crate) fn has_blocks(&self) -> bool {
        !self.blocks.is_empty()
    }

    /// Returns the events, oldest first, without caching. For checkpoints and backups, which read them once.
    pub(crate) fn events(&self) -> Vec<Arc<StoreEvent>> {
        self.read(EventBlock::events)
    }

    /// Like `events`, but shares the decompressed copy. For clients, which may be many and slow.
    pub(crate) fn into_shared_events(self) -> Vec<Arc<StoreEvent>> {
        if self.has_blocks() { self.read(EventBlock::shared_events) } else { self.events }
    }

    fn read(&self, events_of: fn(&EventBlock) -> Vec<Arc<StoreEvent>>) -> Vec<Arc<StoreEvent>> {
        let older = self.blocks.iter().flat_map(|block| events_of(block));
        older.filter(|event| event.revision > self.after).chain(self.events.iter().cloned()).collect()
    }
}

impl EventRing {
    pub(crate) fn starting_after(complete_after: Revision) -> EventRing {
        EventRing { complete_after, ..EventRing::default() }
    }

    pub(crate) fn push(
        &mut self,
        event: Arc<StoreEvent>,
        live_entries: usize,
        limits: &KeySpaceLimits,
        oldest_ms: i64,
    ) {
        self.live_entries = live_entries;
        self.load(event);
        self.trim(limits, oldest_ms, drop);
    }

    /// Appends an event without trimming, as when loading a checkpoint. The next push trims.
    pub(crate) fn load(&mut self, event: Arc<StoreEvent>) {
        debug_assert!(self.newest() < Some(event.revision));
        self.last_appended = event.revision;
        self.count += 1;
        self.bytes += cost(&event);
        self.events.push_back(event);
    }

    pub(crate) fn newest(&self) -> Option<Revision> {
        self.events.back().map(|event| event.revision)
    }

    /// Returns true if an event older than `oldest_ms` can still be evicted.
    pub(crate) fn has_expired_events(&self, oldest_ms: i64) -> bool {
        match self.blocks.front() {
            Some(block) => block.newest_ms < oldest_ms,
            None => self.events.len() > 1 && self.events[0].at_ms < oldest_ms,
        }
    }

    /// Evicts events that exceed the limits, and one step of events older than `oldest_ms`. Returns the
    /// number evicted. A block is evicted as a whole; uncompressed events are passed to `on_evict`.
    pub(crate) fn trim(
        &mut self,
        limits: &KeySpaceLimits,
        oldest_ms: i64,
        mut on_evict: impl FnMut(Arc<StoreEvent>),
    ) -> usize {
        let initial_count = self.count;
        let factor = (1 + self.live_entries / ENTRIES_PER_SIZE_STEP).min(MAX_SIZE_FACTOR);
        let max_bytes = limits.ring_bytes.saturating_mul(factor);
        // The newest event always stays: a ring that cannot hold one event would end every watch.
        while self.count > 1 {
            let is_over_limit = self.bytes > max_bytes || self.count > limits.ring_events;
            if !(is_over_limit
                || (initial_count - self.count < MAX_EXPIRED_PER_STEP && self.has_expired_events(oldest_ms)))
            {
                break;
            }
            if let Some(block) = self.blocks.pop_front() {
                self.count -= block.count;
                self.bytes -= block.cost;
                self.complete_after = block.last;
            } else if let Some(first) = self.events.pop_front() {
                self.count -= 1;
                self.bytes -= cost(&first);
                self.complete_after = first.revision;
                on_evict(first);
            }
        }
        self.shrink();
        initial_count - self.count
    }

    /// Removes the events before `oldest_ms`, even the newest one. The caller drops them outside the lock.
    pub(crate) fn evict_before(&mut self, oldest_ms: i64) -> EventRange {
        let mut evicted = EventRange { after: self.complete_after, ..EventRange::default() };
        let old_blocks = self.blocks.iter().take_while(|block| block.newest_ms < oldest_ms).count();
        evicted.blocks.extend(self.blocks.drain(..old_blocks));
        if self.blocks.is_empty() {
            let old_events = self.events.iter().take_while(|event| event.at_ms < oldest_ms).count();
            evicted.events.extend(self.events.drain(..old_events));
        }
        self.count -= evicted.blocks.iter().map(|block| block.count).sum::<usize>() + evicted.events.len();
        self.bytes -= evicted.blocks.iter().map(|block| block.cost).sum::<usize>();
        self.bytes -= evicted.events.iter().map(|event| cost(event)).sum::<usize>();
        self.complete_after = evicted.last().unwrap_or(evicted.after);
        self.shrink();
        evicted
    }

    /// Returns the total [`cost`] of the events.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns up to `limit` events with `revision > after`, plus the rest of a block that crosses the limit.
    /// Returns `None` if some were already evicted.
    pub(crate) fn events_after(&self, after: Revision, mut limit: usize) -> Option<EventRange> {
        if after < self.complete_after {
            return None;
        }
        if after >= self.last_appended {
            return Some(EventRange { after, ..EventRange::default() });
        }
        let mut blocks = Vec::new();
        for block in self.blocks.range(self.blocks.partition_point(|block| block.last <= after)..) {
            if limit == 0 {
                break;
            }
            limit = limit.saturating_sub(block.count);
            blocks.push(block.clone());
        }
        // Most readers lack only one event, and each step of a binary search is a cache miss.
        let is_known = |event: &Arc<StoreEvent>| event.revision <= after;
        let start = match self.events.iter().rev().take(2).position(is_known) {
            Some(unknown_count) => self.events.len() - unknown_count,
            None => self.events.partition_point(is_known),
        };
        Some(EventRange { after, blocks, events: self.events.range(start..).take(limit).cloned().collect() })
    }

    pub(crate) fn blocks(&self) -> impl Iterator<Item = &Arc<EventBlock>> {
        self.blocks.iter()
    }

    /// Returns the events that could be compressed, oldest first.
    pub(crate) fn uncompressed(&self) -> impl Iterator<Item = &Arc<StoreEvent>> {
        self.events.range(..self.events.len().saturating_sub(1))
    }

    /// Replaces events with their `block` if `first` is still the oldest uncompressed event. Returns true if
    /// it did.
    pub(crate) fn replace_with_block(&mut self, first: &Arc<StoreEvent>, block: EventBlock) -> bool {
        let is_still_oldest = self.events.front().is_some_and(|oldest| Arc::ptr_eq(oldest, first));
        if is_still_oldest {
            self.events.drain(..block.count);
            self.blocks.push_back(Arc::new(block));
            self.shrink();
        }
        is_still_oldest
    }

    fn shrink(&mut self) {
        if self.events.capacity() > 64 && self.events.len() < self.events.capacity() / 4 {
            self.events.shrink_to(self.events.len() * 2);
        }
    }
}

pub(crate) fn cost(event: &StoreEvent) -> usize {
    EVENT_OVERHEAD + event.previous.as_ref().map_or(0, |entry| entry.value.len()) + event.entry.value.len()
}
