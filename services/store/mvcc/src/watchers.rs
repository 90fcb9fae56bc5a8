//! Wakes the watches of one collection.
//!
//! In a large cluster, most watches select a tiny part of their collection, such as the pods of one node. Waking
//! each of them for every event would take quadratic time. A watch can therefore have a [`WatchFilter`]. It is then
//! woken only by the events that match, and it skips the others without reading them.
//!
//! Not here: reading the events (`watch`).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::types::{Revision, StoreEvent, StoredEntry};

/// A property of entries by which watches are filtered. A higher layer defines each index as a `static`.
#[derive(Debug)]
pub struct EntryIndex {
    /// Returns the hash of the property. It runs for each write while the key space is locked, so it must be fast.
    pub hash: fn(&StoredEntry) -> u32,
}

impl EntryIndex {
    fn id(&'static self) -> usize {
        std::ptr::from_ref(self).addr()
    }
}

/// Selects the events whose new or previous entry has `hash` in `index`.
#[derive(Debug, Clone, Copy)]
pub struct WatchFilter {
    pub index: &'static EntryIndex,
    pub hash: u32,
}

impl WatchFilter {
    pub fn matches(&self, event: &StoreEvent) -> bool {
        event.previous.iter().chain([&event.entry]).any(|entry| (self.index.hash)(entry) == self.hash)
    }
}

/// The watches of one collection. They stay when an image replaces the collection.
#[derive(Debug, Default)]
pub(crate) struct Watchers {
    /// Wakes the watches that have no filter.
    pub(crate) changed: Notify,
    unfiltered_count: AtomicUsize,
    filtered: Mutex<FilteredWatches>,
    /// The number of filters that the newest event matched.
    matched_count: AtomicUsize,
}

/// The ID of an index, a hash, and a serial number.
type SubscriptionKey = (usize, u32, u64);

#[derive(Debug, Default)]
struct FilteredWatches {
    /// Every index that a watch has used.
    indexes: Vec<&'static EntryIndex>,
    subscriptions: BTreeMap<SubscriptionKey, Arc<Subscription>>,
    last_serial: u64,
}

/// The state of one watch with a filter.
///
/// Writers change it under the write lock of the key space, and the watch changes it under the read lock.
#[derive(Debug)]
pub(crate) struct Subscription {
    key: SubscriptionKey,
    /// The revision after which unread events may match, or [`NOTHING_UNREAD`].
    unread_after: AtomicU64,
    pub(crate) changed: Notify,
}

const NOTHING_UNREAD: u64 = u64::MAX;

impl Subscription {
    /// Returns the revision up to which the watch may skip, or `None` if no unread event matches.
    pub(crate) fn unread_after(&self) -> Option<Revision> {
        Some(self.unread_after.load(Ordering::Relaxed)).filter(|after| *after != NOTHING_UNREAD).map(Revision)
    }

    pub(crate) fn set_unread_after(&self, after: Option<Revision>) {
        self.unread_after.store(after.map_or(NOTHING_UNREAD, |after| after.0), Ordering::Relaxed);
    }

    /// A watch that already has unread events was woken for those.
    fn wake(&self, unread_after: Revision) {
        if self.unread_after().is_none() {
            self.set_unread_after(Some(unread_after));
            self.changed.notify_one();
        }
    }
}

impl Watchers {
    /// Registers a watch that starts after revision `after`. Pass the result to `remove` when it ends.
    pub(crate) fn add(&self, filter: Option<WatchFilter>, after: Revision) -> Option<Arc<Subscription>> {
        let Some(WatchFilter { index, hash }) = filter else {
            self.unfiltered_count.fetch_add(1, Ordering::Relaxed);
            return None;
        };
        let mut filtered = self.filtered.lock();
        if !filtered.indexes.iter().any(|known| known.id() == index.id()) {
            filtered.indexes.push(index);
        }
        filtered.last_serial += 1;
        let key = (index.id(), hash, filtered.last_serial);
        let subscription =
            Arc::new(Subscription { key, unread_after: AtomicU64::new(after.0), changed: Notify::new() });
        filtered.subscriptions.insert(key, subscription.clone());
        Some(subscription)
    }

    pub(crate) fn remove(&self, subscription: Option<&Subscription>) {
        let Some(subscription) = subscription else {
            self.unfiltered_count.fetch_sub(1, Ordering::Relaxed);
            return;
        };
        let mut filtered = self.filtered.lock();
        filtered.subscriptions.remove(&subscription.key);
        if filtered.subscriptions.is_empty() {
            *filtered = FilteredWatches::default();
        }
    }

    /// Wakes the watches that `event` may concern.
    pub(crate) fn notify(&self, event: &StoreEvent) {
        self.changed.notify_waiters();
        let filtered = self.filtered.lock();
        let mut matched_count = 0;
        for index in &filtered.indexes {
            let current = (index.hash)(&event.entry);
            let previous = event.previous.as_deref().map(index.hash).filter(|hash| *hash != current);
            for hash in previous.into_iter().chain([current]) {
                let keys = (index.id(), hash, 0)..=(index.id(), hash, u64::MAX);
                for (_, subscription) in filtered.subscriptions.range(keys) {
                    subscription.wake(Revision(event.revision.0 - 1));
                    matched_count += 1;
                }
            }
        }
        self.matched_count.store(matched_count, Ordering::Relaxed);
    }

    /// Wakes all watches, because anything may have changed after `revision`.
    pub(crate) fn notify_all(&self, revision: Revision) {
        self.changed.notify_waiters();
        self.filtered.lock().subscriptions.values().for_each(|subscription| subscription.wake(revision));
    }

    /// Returns the number of watches that the newest event concerned.
    pub(crate) fn fan_out(&self) -> usize {
        self.unfiltered_count.load(Ordering::Relaxed) + self.matched_count.load(Ordering::Relaxed)
    }
}
