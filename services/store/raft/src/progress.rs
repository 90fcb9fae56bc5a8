//! Reports whether a replica has a leader and keeps up with it. It sends no message.
//!
//! Not here: deciding how long a replica may lag, and what happens to its clients (`cell-server`).

use base_ids::CellId;
use openraft::async_runtime::WatchReceiver;
use store_log::LogPosition;

use crate::member::RaftMember;

/// The momentary state of a replica that has peers.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ReplicaProgress {
    /// The cell of the leader, which may be this one. `None` if no leader is known to be alive.
    pub leader: Option<CellId>,
    /// The index after the last applied entry.
    pub applied: u64,
    /// The index after the last entry that is known to exist. `applied` soon reaches it, unless the replica is
    /// behind or the group cannot commit.
    pub pending: u64,
}

impl RaftMember {
    /// Records that the leader of `newest.term` has an entry at `newest.index`, whether or not it is stored here. A
    /// later leader's position replaces it even if its index is lower, because that leader may have dropped the entry.
    pub(crate) fn observe_leader_log(&self, newest: LogPosition) {
        let mut known = self.leader_log_end.lock();
        *known = (*known).max(Some(newest));
    }

    /// See [`crate::RaftGroup::working_voters`].
    pub(crate) fn working_voters(&self) -> Vec<CellId> {
        if self.progress().is_some_and(|progress| progress.leader.is_none()) {
            return Vec::new();
        }
        // The failures that a former leader has recorded are never cleared.
        let failed = if self.leader_term().is_some() { self.links.followers.failed() } else { Vec::new() };
        let mut voters = self.members().voters;
        voters.retain(|cell| !failed.iter().any(|replica| self.replica.cell_of(*replica) == Some(*cell)));
        voters
    }

    /// See [`crate::RaftGroup::progress`].
    pub(crate) fn progress(&self) -> Option<ReplicaProgress> {
        if !self.has_peers() {
            return None;
        }
        let applied = self.replica.applied().map_or(0, |applied| applied.index + 1);
        let Some(open) = self.raft_if_open() else {
            return Some(ReplicaProgress { leader: None, applied, pending: applied });
        };

        let view = self.view(&open.raft);
        let leader = view.leader.map(|(_, leader)| leader);
        let is_leader = leader == Some(view.me);
        let is_alive = is_leader || self.failure_detector.trusts_leader(&view);

        let last_index = if is_leader {
            open.raft.metrics().borrow_watched().last_log_index
        } else if self.incoming_snapshot.try_lock().is_ok_and(|snapshot| snapshot.is_none()) {
            let is_current = |end: &LogPosition| view.leader.is_some_and(|(term, _)| term == end.term);
            self.leader_log_end.lock().filter(is_current).map(|end| end.index)
        } else {
            // A replica that receives a snapshot lacks at least one entry.
            Some(applied)
        };

        Some(ReplicaProgress {
            leader: leader.filter(|_| is_alive).and_then(|leader| self.replica.cell_of(leader)),
            applied,
            pending: last_index.map_or(0, |index| index + 1).max(applied),
        })
    }
}
