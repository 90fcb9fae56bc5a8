//! Watches: reading a collection's events as they are applied.
//!
//! A watch has a cursor but no queue. It reads the shared ring at its own pace, so a slow watcher uses no
//! extra memory and delays no other. A watch that falls behind the ring ends with [`ReadError::Compacted`].

use std::sync::Arc;

use crate::KeySpace;
use crate::ring::EventRange;
use crate::types::{ReadError, Revision, StoreEvent};
use crate::watchers::{Subscription, WatchFilter, Watchers};

/// Approximate maximum of events per batch. It bounds the time for which one poll holds the lock.
const MAX_BATCH_EVENTS: usize = 512;

/// A cursor over the events of one collection, created by [`KeySpace::watch`].
#[derive(Debug)]
pub struct CollectionWatch {
    space: Arc<KeySpace>,
    collection: Arc<str>,
    cursor: Revision,
    watchers: Arc<Watchers>,
    /// Set if the watch has a filter.
    subscription: Option<Arc<Subscription>>,
}

/// Events in revision order, and the revision up to which all of the collection's events have been delivered.
#[derive(Debug, Clone)]
pub struct WatchBatch {
    pub events: Vec<Arc<StoreEvent>>,
    pub revision: Revision,
}

impl CollectionWatch {
    pub(crate) fn new(
        space: Arc<KeySpace>,
        collection: Arc<str>,
        cursor: Revision,
        watchers: Arc<Watchers>,
        filter: Option<WatchFilter>,
    ) -> CollectionWatch {
        let subscription = watchers.add(filter, cursor);
        CollectionWatch { space, collection, cursor, watchers, subscription }
    }

    /// Waits until there is at least one event and returns the next batch. Cancel-safe.
    pub async fn next(&mut self) -> Result<WatchBatch, ReadError> {
        loop {
            let changed = self.subscription.as_ref().map_or(&self.watchers.changed, |own| &own.changed);
            // Created before reading, or a change between the read and the wait would be missed.
            let notified = changed.notified();
            let batch = self.read()?;
            self.cursor = batch.revision.max(self.cursor);
            if !batch.events.is_empty() {
                return Ok(batch);
            }
            notified.await;
        }
    }

    /// Returns the available events without waiting; the batch may be empty. Its revision can be used for a
    /// bookmark.
    pub fn poll(&mut self) -> Result<WatchBatch, ReadError> {
        let batch = self.read()?;
        self.cursor = batch.revision.max(self.cursor);
        Ok(batch)
    }

    /// Returns the next batch. The caller must move the cursor to its revision.
    fn read(&self) -> Result<WatchBatch, ReadError> {
        let (range, revision) = self.space.read(|state| {
            if state.closed {
                return Err(ReadError::Closed);
            }
            let Some(collection) = state.collections.get(&self.collection) else {
                return Err(ReadError::Compacted { requested: self.cursor, oldest: state.history_starts });
            };
            let after = match self.subscription.as_deref().map(Subscription::unread_after) {
                None => self.cursor,
                Some(Some(unread_after)) => unread_after.max(self.cursor),
                Some(None) => return Ok((EventRange::default(), state.revision)),
            };
            let compacted = ReadError::Compacted { requested: after, oldest: collection.ring.complete_after };
            let range = collection.ring.events_after(after, MAX_BATCH_EVENTS).ok_or(compacted)?;
            let truncated_at = range.last().filter(|last| Some(*last) != collection.ring.newest());
            if let Some(subscription) = &self.subscription {
                subscription.set_unread_after(truncated_at);
            }
            Ok((range, truncated_at.unwrap_or(state.revision)))
        })?;
        Ok(WatchBatch { events: range.into_shared_events(), revision })
    }

    /// Returns the number of watches that the collection's newest event concerned.
    pub fn fan_out(&self) -> usize {
        self.watchers.fan_out()
    }

    /// Returns the revision up to which events were delivered.
    pub fn cursor(&self) -> Revision {
        self.cursor
    }
}

impl Drop for CollectionWatch {
    fn drop(&mut self) {
        self.watchers.remove(self.subscription.as_deref());
    }
}
