//! Watches: reading a collection's events as they are applied.
//!
//! A watch has a cursor but no queue. It reads the shared ring at its own pace, so a slow watcher uses no
//! extra memory and delays no other. A watch that falls behind the ring ends with [`ReadError::Compacted`].

use std::sync::Arc;

use tokio::sync::Notify;

use crate::KeySpace;
use crate::types::{ReadError, Revision, StoreEvent};

/// Approximate maximum of events per batch. It bounds the time for which one poll holds the lock.
const MAX_BATCH_EVENTS: usize = 512;

/// A cursor over the events of one collection, created by [`KeySpace::watch`].
#[derive(Debug)]
pub struct CollectionWatch {
    space: Arc<KeySpace>,
    collection: Arc<str>,
    cursor: Revision,
    changed: Arc<Notify>,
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
        changed: Arc<Notify>,
    ) -> CollectionWatch {
        CollectionWatch { space, collection, cursor, changed }
    }

    /// Waits until there is at least one event and returns the next batch. Cancel-safe.
    pub async fn next(&mut self) -> Result<WatchBatch, ReadError> {
        loop {
            let changed = self.changed.clone();
            let notified = changed.notified();
            tokio::pin!(notified);
            // Register before polling, or a change between the poll and the wait would be missed.
            notified.as_mut().enable();
            let batch = self.poll()?;
            if !batch.events.is_empty() {
                return Ok(batch);
            }
            // The collection was replaced in between and has a new notifier.
            if !Arc::ptr_eq(&changed, &self.changed) {
                continue;
            }
            notified.await;
        }
    }

    /// Returns the available events without waiting; the batch may be empty. Its revision can be used for a
    /// bookmark.
    pub fn poll(&mut self) -> Result<WatchBatch, ReadError> {
        let (range, revision, changed) = self.space.read(|state| {
            if state.closed {
                return Err(ReadError::Closed);
            }
            let Some(collection) = state.collections.get(&self.collection) else {
                return Err(ReadError::Compacted { requested: self.cursor, oldest: state.history_starts });
            };
            let range =
                collection.ring.events_after(self.cursor, MAX_BATCH_EVENTS).ok_or(ReadError::Compacted {
                    requested: self.cursor,
                    oldest: collection.ring.complete_after,
                })?;
            let truncated_at = range.last().filter(|last| Some(*last) != collection.ring.newest());
            // A snapshot from a peer may have replaced the collection, and with it the notifier.
            Ok((range, truncated_at.unwrap_or(state.revision), collection.changed.clone()))
        })?;
        self.cursor = revision.max(self.cursor);
        self.changed = changed;
        Ok(WatchBatch { events: range.shared_events(), revision })
    }

    /// Returns the revision up to which events were delivered.
    pub fn cursor(&self) -> Revision {
        self.cursor
    }
}
