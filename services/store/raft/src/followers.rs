//! A leader's knowledge of its followers: what each has been told, and how fast it responds.
//!
//! A commit or a read needs only a majority, so the leader turns to its fastest followers first. This knowledge decides
//! only when a message is sent. If it is wrong, a request takes a few milliseconds longer.
//!
//! Not here: sending entries (`replication`), and confirming reads (`read_index`).

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use store_log::LogPosition;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::transport::PeerStatus;
use crate::types::ReplicaId;

/// A new sample makes up this fraction of a follower's latency, so that one slow sync does not change the order.
const LATENCY_SMOOTHING: u32 = 4;
/// A follower that has failed or was late ranks behind the slowest one by this much.
const LATENCY_PENALTY: Duration = Duration::from_millis(1);
/// Minimum interval between attempts to send the commit index to a follower that keeps failing.
const COMMIT_RETRY_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(crate) struct Followers {
    states: Mutex<BTreeMap<ReplicaId, FollowerState>>,
    /// Notified when a follower starts to wait for an entry.
    pub(crate) awaited: Notify,
}

#[derive(Debug, Clone, Copy, Default)]
struct FollowerState {
    /// The newest term in which it acknowledged entries from this replica, and the highest index.
    acknowledged: LogPosition,
    /// The highest commit index that it has acknowledged. `None` if it may have lost that, or has failed since.
    known_commit: Option<u64>,
    /// Set from a failure until the next success: the earliest time to send it the commit index again.
    retry_at: Option<Instant>,
    /// The index of the newest entry for which one of its clients waits.
    awaited: u64,
    /// The moving average of the time that it takes to store entries.
    latency: Duration,
    /// The time at which the entries that it has not yet acknowledged were sent.
    storing_since: Option<Instant>,
}

/// The positions in one append message.
#[derive(Debug, Clone, Copy)]
pub(crate) struct AppendExtent {
    pub(crate) term: u64,
    /// The index of the entry before the message's first one.
    pub(crate) previous: u64,
    /// The index of the last entry. It equals `previous` if there is none.
    pub(crate) last: u64,
    /// The commit index that the follower learns, which is at most `last`.
    pub(crate) commit: u64,
}

impl AppendExtent {
    pub(crate) fn has_entries(self) -> bool {
        self.last > self.previous
    }
}

impl Followers {
    fn update<T>(&self, replica: ReplicaId, change: impl FnOnce(&mut FollowerState) -> T) -> T {
        change(self.states.lock().entry(replica).or_default())
    }

    /// Records a message before it is sent.
    pub(crate) fn record_sending(&self, replica: ReplicaId, append: AppendExtent) {
        if append.has_entries() {
            self.update(replica, |follower| follower.storing_since = Some(Instant::now()));
        }
    }

    /// Returns the highest index that the replica has acknowledged in `term`, or 0 if there is none.
    pub(crate) fn acknowledged_index(&self, replica: ReplicaId, term: u64) -> u64 {
        self.update(replica, |follower| follower.acknowledged_index(term))
    }

    /// Returns true if the replica has already acknowledged everything that the message would tell it.
    pub(crate) fn knows(&self, replica: ReplicaId, append: AppendExtent) -> bool {
        self.update(replica, |follower| {
            !append.has_entries()
                && (1..=follower.acknowledged_index(append.term)).contains(&append.last)
                && follower.known_commit >= Some(append.commit)
        })
    }

    /// Records that the replica has accepted a message.
    pub(crate) fn record_success(&self, replica: ReplicaId, append: AppendExtent) {
        self.update(replica, |follower| {
            if append.term > follower.acknowledged.term {
                follower.known_commit = None;
            }
            follower.acknowledged =
                follower.acknowledged.max(LogPosition { term: append.term, index: append.last });
            follower.known_commit = follower.known_commit.max(Some(append.commit));
            follower.retry_at = None;
            if append.has_entries() {
                follower.latency = follower.expected_latency(Instant::now());
                follower.storing_since = None;
            }
        });
    }

    /// Records that the replica has refused a message, or has not responded in time.
    pub(crate) fn record_failure(&self, replica: ReplicaId) {
        let mut states = self.states.lock();
        let others = states.iter().filter(|(id, _)| **id != replica);
        let slowest = others.map(|(_, other)| other.latency).max().unwrap_or_default();

        let follower = states.entry(replica).or_default();
        follower.known_commit = None;
        follower.retry_at.get_or_insert_with(Instant::now);
        follower.latency = follower.latency.max(slowest + LATENCY_PENALTY);
    }

    /// Returns the replicas whose last message has failed.
    pub(crate) fn failed(&self) -> Vec<ReplicaId> {
        let states = self.states.lock();
        states.iter().filter(|(_, follower)| follower.retry_at.is_some()).map(|(id, _)| *id).collect()
    }

    /// Returns true if the commit index should be sent again to a replica that has failed, and delays the next attempt.
    pub(crate) fn take_retry(&self, replica: ReplicaId, now: Instant) -> bool {
        self.update(replica, |follower| {
            let due = follower.retry_at.as_mut().filter(|retry_at| **retry_at <= now);
            due.map(|retry_at| *retry_at = now + COMMIT_RETRY_INTERVAL).is_some()
        })
    }

    /// Records that a client of the replica waits until the committed entry at `index` is applied there. Returns true
    /// if no message about it is due, because the replica has acknowledged that commit before, or has failed.
    pub(crate) fn record_awaited(&self, replica: ReplicaId, index: u64) -> bool {
        let needs_message = self.update(replica, |follower| {
            follower.awaited = follower.awaited.max(index);
            follower.known_commit.take_if(|known| *known >= index);
            follower.known_commit.is_none()
        });
        self.awaited.notify_waiters();
        needs_message
    }

    /// Returns true if one of the replica's clients waits for an entry after `sent_commit`.
    pub(crate) fn is_waiting(&self, replica: ReplicaId, sent_commit: u64) -> bool {
        self.update(replica, |follower| follower.awaited > sent_commit)
    }

    /// Returns the replicas in the order of their speed. Those whose cell is down come last.
    pub(crate) fn rank(&self, replicas: impl Iterator<Item = (ReplicaId, PeerStatus)>) -> Vec<ReplicaId> {
        let mut replicas: Vec<_> = replicas.collect();
        let states = self.states.lock();
        let now = Instant::now();
        let latency =
            |id| states.get(&id).map(|follower| follower.latency.max(follower.expected_latency(now)));
        replicas.sort_by_key(|&(id, status)| (status == PeerStatus::Down, latency(id)));
        replicas.into_iter().map(|(id, _)| id).collect()
    }
}

impl FollowerState {
    /// Returns the average latency as it would be if the pending entries were acknowledged at `now`.
    fn expected_latency(&self, now: Instant) -> Duration {
        let sample = self.storing_since.map_or(self.latency, |since| now - since);
        (self.latency * (LATENCY_SMOOTHING - 1) + sample) / LATENCY_SMOOTHING
    }

    fn acknowledged_index(&self, term: u64) -> u64 {
        if self.acknowledged.term == term { self.acknowledged.index } else { 0 }
    }
}
