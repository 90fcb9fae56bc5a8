//! The recent events of one collection, bounded by bytes, count and age. The older ones may be packed (`block`).

use std::collections::VecDeque;
use std::sync::Arc;

use crate::Limits;
use crate::block::Block;
use crate::types::{Event, Revision};

/// Estimated cost of an event beyond the entries it shares: the event itself and its place in the ring.
pub(crate) const EVENT_OVERHEAD: usize = 128;

/// Events dropped for their age in one go. A burst grows old all at once, and whoever writes next must not pay for it.
const AGED_PER_STEP: usize = 256;

#[derive(Debug, Default)]
pub(crate) struct Ring {
    /// What came before `events`.
    blocks: VecDeque<Arc<Block>>,
    /// The newest event is always here.
    events: VecDeque<Arc<Event>>,
    /// Both as if nothing were packed.
    count: usize,
    bytes: usize,
    /// Everything after this revision is in the ring.
    pub(crate) complete_after: Revision,
}

/// Consecutive events, taken under the lock for the price of some pointers and unpacked outside it.
#[derive(Debug, Default)]
pub(crate) struct Stretch {
    after: Revision,
    blocks: Vec<Arc<Block>>,
    events: Vec<Arc<Event>>,
}

impl Stretch {
    /// The revision of its newest event.
    pub(crate) fn last(&self) -> Option<Revision> {
        self.events.last().map(|event| event.revision).or(self.blocks.last().map(|block| block.last))
    }

    pub(crate) fn has_blocks(&self) -> bool {
        !self.blocks.is_empty()
    }

    /// Oldest first, for a checkpoint or the archive, which read all of it once.
    pub(crate) fn events(&self) -> Vec<Arc<Event>> {
        self.read(Block::events)
    }

    /// The same for clients, who may be many and slow.
    pub(crate) fn shared_events(&self) -> Vec<Arc<Event>> {
        self.read(Block::shared_events)
    }

    fn read(&self, events_of: fn(&Block) -> Vec<Arc<Event>>) -> Vec<Arc<Event>> {
        let older = self.blocks.iter().flat_map(|block| events_of(block));
        older.filter(|event| event.revision > self.after).chain(self.events.iter().cloned()).collect()
    }
}

impl Ring {
    pub(crate) fn starting_after(complete_after: Revision) -> Ring {
        Ring { complete_after, ..Ring::default() }
    }

    pub(crate) fn push(&mut self, event: Arc<Event>, limits: &Limits, oldest_ms: i64) {
        self.load(event);
        self.trim(limits, oldest_ms, drop);
    }

    /// Takes back an event that a checkpoint kept; the next push trims.
    pub(crate) fn load(&mut self, event: Arc<Event>) {
        debug_assert!(self.newest() < Some(event.revision));
        self.count += 1;
        self.bytes += cost(&event);
        self.events.push_back(event);
    }

    pub(crate) fn newest(&self) -> Option<Revision> {
        self.events.back().map(|event| event.revision)
    }

    /// Whether something that happened before `oldest_ms` is still to be dropped.
    pub(crate) fn has_aged(&self, oldest_ms: i64) -> bool {
        match self.blocks.front() {
            Some(block) => block.newest_ms < oldest_ms,
            None => self.events.len() > 1 && self.events[0].at_ms < oldest_ms,
        }
    }

    /// Drops what is over the limits, and one step's worth of what happened before `oldest_ms`; says how many events
    /// that were. A block goes whole; other events are handed to `gone`.
    pub(crate) fn trim(
        &mut self,
        limits: &Limits,
        oldest_ms: i64,
        mut gone: impl FnMut(Arc<Event>),
    ) -> usize {
        let before = self.count;
        // The newest event always stays: a ring that cannot hold one event would end every watch.
        while self.count > 1 {
            let over = self.bytes > limits.ring_bytes || self.count > limits.ring_events;
            if !(over || (before - self.count < AGED_PER_STEP && self.has_aged(oldest_ms))) {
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
                gone(first);
            }
        }
        self.shrink();
        before - self.count
    }

    /// Events with `revision > after`: `limit` of them, or the rest of a block more; `None` when some are gone already.
    pub(crate) fn after(&self, after: Revision, mut limit: usize) -> Option<Stretch> {
        if after < self.complete_after {
            return None;
        }
        let mut blocks = Vec::new();
        for block in self.blocks.range(self.blocks.partition_point(|block| block.last <= after)..) {
            if limit == 0 {
                break;
            }
            limit = limit.saturating_sub(block.count);
            blocks.push(block.clone());
        }
        let start = self.events.partition_point(|event| event.revision <= after);
        Some(Stretch { after, blocks, events: self.events.range(start..).take(limit).cloned().collect() })
    }

    pub(crate) fn blocks(&self) -> impl Iterator<Item = &Arc<Block>> {
        self.blocks.iter()
    }

    /// The events that could be packed, oldest first.
    pub(crate) fn loose(&self) -> impl Iterator<Item = &Arc<Event>> {
        self.events.range(..self.events.len().saturating_sub(1))
    }

    /// Puts `block` in the place of its events, if the `first` of them is still the oldest loose one.
    pub(crate) fn replace(&mut self, first: &Arc<Event>, block: Block) -> bool {
        let fits = self.events.front().is_some_and(|oldest| Arc::ptr_eq(oldest, first));
        if fits {
            self.events.drain(..block.count);
            self.blocks.push_back(Arc::new(block));
            self.shrink();
        }
        fits
    }

    fn shrink(&mut self) {
        if self.events.capacity() > 64 && self.events.len() < self.events.capacity() / 4 {
            self.events.shrink_to(self.events.len() * 2);
        }
    }
}

pub(crate) fn cost(event: &Event) -> usize {
    EVENT_OVERHEAD + event.previous.as_ref().map_or(0, |entry| entry.value.len()) + event.entry.value.len()
}
