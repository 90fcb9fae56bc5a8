//! The public handle to one tenant's replicated key space.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use base_ids::CellId;
use base_opaque::Opaque;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use store_mvcc::{
    AppliedOp, KeyPrecondition, KeySpace, KeySpaceLimits, Revision, Term, WriteCommand, WriteOp,
};
use tokio::sync::watch;

use crate::member::RaftMember;
use crate::membership::{GroupMembers, MembershipError};
use crate::{DataKey, ReplicaProgress, WriteError};

/// Maximum entries deleted by one command of [`RaftGroup::delete_expired`], so that a burst of expiring
/// Events does not become one huge log entry.
const MAX_EXPIRED_PER_COMMAND: usize = 500;
/// Approximate maximum size of the entries deleted by one command, which is followed by a pause. Deleted
/// entries pass through the event history, and watches and backups must be able to keep up.
const MAX_EXPIRED_BYTES: u64 = 1 << 20;
const EXPIRED_PAUSE: Duration = Duration::from_millis(100);

/// A handle to one tenant's replicated key space.
///
/// Write with [`RaftGroup::write`], on any replica. Read and watch through [`RaftGroup::space`], after
/// [`RaftGroup::read_index`] if the read must be linearizable. Handles come from [`crate::RaftHost`] and are
/// cheap to clone; all clones refer to the same group.
#[derive(Clone)]
pub struct RaftGroup {
    backend: Opaque<GroupBackend>,
}

enum GroupBackend {
    Memory(InMemory),
    Member(Arc<RaftMember>),
}

impl RaftGroup {
    /// Creates a group without disk or peers, whose data is lost when the process exits.
    ///
    /// For tests of higher layers. It has the same errors, revisions and watches as a real group.
    pub fn in_memory(limits: KeySpaceLimits) -> RaftGroup {
        RaftGroup::in_memory_with(KeySpace::new(limits))
    }

    /// Like [`RaftGroup::in_memory`], with an existing key space.
    pub fn in_memory_with(space: KeySpace) -> RaftGroup {
        let (leadership, _) = watch::channel(Some(InMemory::TERM));
        let memory = InMemory { space: Arc::new(space), leadership, closed: Mutex::new(false) };
        RaftGroup { backend: Opaque::new(GroupBackend::Memory(memory)) }
    }

    pub(crate) fn from_member(member: Arc<RaftMember>) -> RaftGroup {
        RaftGroup { backend: Opaque::new(GroupBackend::Member(member)) }
    }

    /// Commits one command and returns one result per operation. On success, the command is durable, applied
    /// and visible in [`RaftGroup::space`]. A follower forwards the command to the leader.
    ///
    /// Dropping the future does not cancel the command; it may still be applied.
    ///
    /// # Errors
    /// After [`WriteError::Unavailable`] the command may still be applied. [`WriteError::Rejected`],
    /// [`WriteError::NoLeader`], [`WriteError::NoSpace`] and [`WriteError::TooLarge`] mean that it had no
    /// effect.
    pub fn write(&self, command: WriteCommand) -> BoxFuture<'_, Result<Vec<AppliedOp>, WriteError>> {
        Box::pin(async move {
            match &*self.backend {
                GroupBackend::Memory(memory) => memory.write(&command),
                GroupBackend::Member(member) => member.write(command).await,
            }
        })
    }

    /// Returns a revision that includes every write that any replica acknowledged before this call.
    ///
    /// On return, [`RaftGroup::space`] is at least at that revision, so reading it is linearizable. This is
    /// Raft's ReadIndex protocol.
    ///
    /// # Errors
    /// Fails within about two seconds if there is no leader or no quorum, and after four if this replica is behind.
    pub fn read_index(&self) -> BoxFuture<'_, Result<Revision, WriteError>> {
        Box::pin(async move {
            match &*self.backend {
                GroupBackend::Memory(memory) => memory.read_index(),
                GroupBackend::Member(member) => member.read_index().await,
            }
        })
    }

    /// Returns true while the disk below this replica is stalled. See [`crate::RaftHost::disk_stalled`].
    pub fn is_disk_stalled(&self) -> bool {
        self.raft_member().is_ok_and(|member| member.is_disk_stalled())
    }

    /// Returns the applied state, for reads and watches. Modify it only through [`RaftGroup::write`].
    pub fn space(&self) -> &Arc<KeySpace> {
        match &*self.backend {
            GroupBackend::Memory(memory) => &memory.space,
            GroupBackend::Member(member) => member.space(),
        }
    }

    /// Returns the term in which this replica is the leader, once it has applied all earlier terms. Otherwise
    /// returns `None`.
    pub fn leader_term(&self) -> Option<Term> {
        match &*self.backend {
            GroupBackend::Memory(memory) => *memory.leadership.borrow(),
            GroupBackend::Member(member) => member.leader_term(),
        }
    }

    /// Subscribes to changes of [`RaftGroup::leader_term`]. Controllers that run on the leader use it to
    /// start and stop, and put its term into [`WriteCommand::fence`].
    ///
    /// To read the current value, use `leader_term` instead. A borrow of the channel holds a lock, and a
    /// second borrow in the same statement deadlocks if a change is waiting for the first.
    pub fn leadership(&self) -> watch::Receiver<Option<Term>> {
        match &*self.backend {
            GroupBackend::Memory(memory) => memory.leadership.subscribe(),
            GroupBackend::Member(member) => member.leadership(),
        }
    }

    /// Returns a channel that changes whenever an entry is applied, in any collection. `None` for an
    /// in-memory group.
    pub fn applied(&self) -> Option<watch::Receiver<u64>> {
        match &*self.backend {
            GroupBackend::Memory(_) => None,
            GroupBackend::Member(member) => Some(member.replica.subscribe_applied()),
        }
    }

    /// Returns the leader's cell and term, as far as this replica knows.
    pub fn leader(&self) -> Option<(CellId, Term)> {
        match &*self.backend {
            GroupBackend::Memory(_) => None,
            GroupBackend::Member(member) => member.leader_cell(),
        }
    }

    /// Returns this replica's leader and how far it has applied the log, or `None` if it has no peers.
    pub fn progress(&self) -> Option<ReplicaProgress> {
        self.raft_member().ok()?.progress()
    }

    /// Returns the cells of the voters that keep up with the log, as far as this replica knows. Only a leader knows
    /// that a follower fails, and a follower without a leader returns none.
    pub fn working_voters(&self) -> Vec<CellId> {
        self.raft_member().map(RaftMember::working_voters).unwrap_or_default()
    }

    /// Returns the replica's data key, or `None` if it stores nothing or is not encrypted.
    pub fn data_key(&self) -> Option<DataKey> {
        self.raft_member().ok()?.replica.cipher.clone().map(DataKey)
    }

    /// Returns the cells that have a replica, including this one, and the assigned cells that have none yet.
    pub fn cells(&self) -> Vec<CellId> {
        match &*self.backend {
            GroupBackend::Memory(_) => Vec::new(),
            GroupBackend::Member(member) => member.cells(),
        }
    }

    /// Returns the voters and learners according to the applied log.
    pub fn membership(&self) -> GroupMembers {
        self.raft_member().map(RaftMember::members).unwrap_or_default()
    }

    /// Makes the replicas on `cells` the voters, by joint consensus, once the new ones have caught up. All
    /// other replicas become learners; if the leader is among them, it transfers leadership. Increases the
    /// membership version even if the voters are unchanged.
    ///
    /// # Errors
    /// `NotLeader` on a follower, `Busy` during another change, and `Stale` unless the membership is at
    /// `version`.
    pub fn set_voters<'a>(
        &'a self,
        version: u64,
        cells: &'a [CellId],
    ) -> BoxFuture<'a, Result<(), MembershipError>> {
        Box::pin(async move { self.raft_member()?.set_voters(version, cells).await })
    }

    /// Permanently removes the learners on cells that are not in `keep`. Fails like
    /// [`RaftGroup::set_voters`].
    pub fn remove_learners<'a>(
        &'a self,
        version: u64,
        keep: &'a [CellId],
    ) -> BoxFuture<'a, Result<(), MembershipError>> {
        Box::pin(async move { self.raft_member()?.remove_learners(version, keep).await })
    }

    /// Transfers leadership to the voter on cell `to`. Writes wait during the transfer.
    ///
    /// # Errors
    /// If that voter is unreachable or lags, nothing changes. If it fails to take over, the group holds an
    /// election.
    pub fn transfer_leadership(&self, to: CellId) -> BoxFuture<'_, Result<(), MembershipError>> {
        Box::pin(async move { self.raft_member()?.transfer_leadership(to).await })
    }

    fn raft_member(&self) -> Result<&RaftMember, MembershipError> {
        match &*self.backend {
            GroupBackend::Member(member) => Ok(member),
            GroupBackend::Memory(_) => Err(MembershipError::NotLeader),
        }
    }

    /// Deletes all entries that have expired at `now_ms` and returns their number. Also evicts old event
    /// history.
    ///
    /// The cell calls it periodically for the groups that it leads. An entry that was renewed concurrently is
    /// kept, and the other entries of its command are retried in the next call.
    pub fn delete_expired(&self, now_ms: i64) -> BoxFuture<'_, Result<usize, WriteError>> {
        Box::pin(async move {
            self.space().trim_history(now_ms);
            let Some(term) = self.leader_term() else { return Ok(0) };

            let mut deleted = 0;
            loop {
                let expired = self.space().expired(now_ms, MAX_EXPIRED_PER_COMMAND);
                if expired.is_empty() {
                    return Ok(deleted);
                }

                let mut bytes = 0;
                let ops = expired
                    .into_iter()
                    .take_while(|entry| {
                        let has_room = bytes < MAX_EXPIRED_BYTES;
                        bytes += entry.cost();
                        has_room
                    })
                    .map(|entry| WriteOp::Delete {
                        key: entry.key.clone(),
                        expect: KeyPrecondition::At(entry.modified),
                    })
                    .collect();

                let command =
                    WriteCommand { ops, fence: Some(term), at_ms: now_ms, ..WriteCommand::default() };
                match self.write(command).await {
                    Ok(applied) => deleted += applied.len(),
                    // An entry changed concurrently. The next call retries.
                    Err(WriteError::Rejected(_)) => return Ok(deleted),
                    Err(other) => return Err(other),
                }
                tokio::time::sleep(EXPIRED_PAUSE).await;
            }
        })
    }

    /// Stops this replica: watches end, and later writes fail with [`WriteError::Closed`]. Acknowledged
    /// writes stay on disk. Idempotent.
    pub fn close(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            match &*self.backend {
                GroupBackend::Memory(memory) => memory.close(),
                GroupBackend::Member(member) => member.close().await,
            }
        })
    }
}

impl fmt::Debug for RaftGroup {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &*self.backend {
            GroupBackend::Memory(memory) => write!(f, "Group(in memory, at {})", memory.space.revision()),
            GroupBackend::Member(member) => {
                write!(f, "Group({}, at {})", member.tenant(), member.space().revision())
            }
        }
    }
}

struct InMemory {
    space: Arc<KeySpace>,
    leadership: watch::Sender<Option<Term>>,
    /// Locked while applying, so that nothing is applied after `close` has returned.
    closed: Mutex<bool>,
}

impl InMemory {
    const TERM: Term = Term(1);

    fn write(&self, command: &WriteCommand) -> Result<Vec<AppliedOp>, WriteError> {
        let closed = self.closed.lock();
        if *closed {
            return Err(WriteError::Closed);
        }
        Ok(self.space.apply(InMemory::TERM, command)?)
    }

    fn read_index(&self) -> Result<Revision, WriteError> {
        if *self.closed.lock() {
            return Err(WriteError::Closed);
        }
        Ok(self.space.revision())
    }

    fn close(&self) {
        *self.closed.lock() = true;
        self.space.close();
        self.leadership.send_replace(None);
    }
}
