//! Announces changes to all managers through the database's change feed, and lets tasks wait for them.
//!
//! Not here: reading the feed and applying its changes (`feed_reader` in `manager-lifecycle`).

use std::sync::Arc;
use std::time::Duration;

use base_ids::UserId;
use manager_db::ChangeRow;
use tokio::sync::{broadcast, watch};
use tokio::time::Instant;

use crate::CoreState;

/// A manager that has not read the feed for this long tells gateways that its routes may be stale.
const STALE_AFTER: Duration = Duration::from_secs(2);

/// Begins the topic of a change to someone's access. The rest is the user's ID, or empty for tokens without a creator.
pub const ACCESS_TOPIC_PREFIX: &str = "access:";

/// Number of access changes that a subscriber may fall behind. Beyond it, it checks its caller without a reason.
const ACCESS_QUEUE_CAPACITY: usize = 1024;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AccessChange {
    /// The sessions, tokens or roles of this user. `None` stands for tokens without a creator.
    User(Option<UserId>),
    /// Changes may have been missed.
    Unknown,
}

#[derive(Debug)]
struct AccessChanges(broadcast::Sender<AccessChange>);

impl Default for AccessChanges {
    fn default() -> AccessChanges {
        AccessChanges(broadcast::Sender::new(ACCESS_QUEUE_CAPACITY))
    }
}

/// Number of batches that a subscriber may fall behind. A busy feed has that many in several seconds.
const BATCH_QUEUE_CAPACITY: usize = 1024;

/// A step of this manager through the change feed.
#[derive(Debug, Clone)]
pub enum FeedBatch {
    Changes(Arc<[ChangeRow]>),
    /// Changes may have been missed.
    Interrupted,
}

#[derive(Debug)]
struct FeedBatches(broadcast::Sender<FeedBatch>);

impl Default for FeedBatches {
    fn default() -> FeedBatches {
        FeedBatches(broadcast::Sender::new(BATCH_QUEUE_CAPACITY))
    }
}

/// A kind of change that other modules can wait for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Topic {
    /// The fleet's settings or members. These changes must be announced with [`announce`].
    Settings,
    Cells,
    /// Clusters, with their replicas, node pools and operations.
    Clusters,
}

impl Topic {
    pub const ALL: [Topic; 3] = [Topic::Settings, Topic::Cells, Topic::Clusters];

    fn as_str(self) -> &'static str {
        match self {
            Topic::Settings => "settings",
            Topic::Cells => "cells",
            Topic::Clusters => "status",
        }
    }

    pub fn matches(self, change: &ChangeRow) -> bool {
        change.topic == self.as_str() || (self == Topic::Clusters && change.cluster.is_some())
    }
}

/// This manager's position in the change feed.
#[derive(Debug, Default)]
pub struct ChangeFeed {
    /// The last applied change, or `None` if the feed was empty. The lock is held while changes are applied.
    pub cursor: tokio::sync::Mutex<Option<ChangeRow>>,
    /// The cursor's revision, and the last time at which it was read from the database.
    progress: parking_lot::Mutex<Option<(i64, Instant)>>,
    topics: [watch::Sender<u64>; Topic::ALL.len()],
    access: AccessChanges,
    batches: FeedBatches,
}

impl ChangeFeed {
    /// Returns a counter that increases after any manager has changed rows of `topic`.
    pub fn subscribe(&self, topic: Topic) -> watch::Receiver<u64> {
        self.topics[topic as usize].subscribe()
    }

    /// Resolves when `user` may have lost access after this call. See [`announce_access_change`].
    pub fn access_changed(&self, user: Option<UserId>) -> impl Future<Output = ()> + Send + use<> {
        let mut changes = self.access.0.subscribe();
        async move { while matches!(changes.recv().await, Ok(AccessChange::User(changed)) if changed != user) {} }
    }

    pub fn notify_access(&self, change: AccessChange) {
        // Sending fails only if no stream is open.
        let _ = self.access.0.send(change);
    }

    /// Returns all future changes, in their order.
    pub fn subscribe_to_batches(&self) -> broadcast::Receiver<FeedBatch> {
        self.batches.0.subscribe()
    }

    pub fn notify_batch(&self, batch: FeedBatch) {
        // Sending fails only if there is no subscriber.
        let _ = self.batches.0.send(batch);
    }

    /// Returns the revision of the last applied change.
    pub fn revision(&self) -> i64 {
        self.progress.lock().map_or(0, |(revision, _)| revision)
    }

    /// Returns true if this manager has read the feed recently.
    pub fn is_current(&self) -> bool {
        self.progress.lock().is_some_and(|(_, read_at)| read_at.elapsed() < STALE_AFTER)
    }

    pub fn notify(&self, topic: Topic) {
        self.topics[topic as usize].send_modify(|count| *count += 1);
    }

    pub fn record_progress(&self, cursor: Option<&ChangeRow>) {
        *self.progress.lock() = Some((cursor.map_or(0, |change| change.revision), Instant::now()));
    }
}

/// Notifies the subscribers of `topic` in every manager. If the database fails, only this manager's subscribers
/// are notified, so a subscriber must also reread its rows from time to time.
pub async fn announce(state: &CoreState, topic: Topic) {
    state.feed.notify(topic);
    if let Err(error) = state.db.append_change(topic.as_str()).await {
        tracing::warn!(error = %base_error::chain(&error), ?topic, "failed to announce a change");
    }
}

/// Makes every manager check the open streams of `user` and of their tokens again. `None` stands for tokens without
/// a creator. If the database fails, other managers notice the change at their next periodic check.
pub async fn announce_access_change(state: &CoreState, user: Option<UserId>) {
    state.feed.notify_access(AccessChange::User(user));
    let topic = format!("{ACCESS_TOPIC_PREFIX}{}", user.map(|user| user.to_string()).unwrap_or_default());
    if let Err(error) = state.db.append_change(&topic).await {
        tracing::warn!(error = %base_error::chain(&error), "failed to announce a change of access");
    }
}
