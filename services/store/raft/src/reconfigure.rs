//! Membership changes on the leader: admitting a learner, changing voters by joint consensus, and removing
//! learners.
//!
//! Two mechanisms ensure one change at a time. This replica holds a lock, and every entry is conditional on
//! the membership that its caller saw, so a late or duplicate request has no effect. An interrupted change is
//! completed by repeating the request on the current leader.
//!
//! Not here: choosing replicas (`membership`), and choosing cells (the manager).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use base_ids::CellId;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{ClientWriteError, RaftError};
use openraft::{ChangeMembers, Precondition};
use tokio::sync::MutexGuard;

use crate::member::{Raft, RaftGuard, RaftMember};
use crate::membership::{self, GroupMembers, MembershipError};
use crate::types::{Metrics, ReplicaId, ReplicaLocation, StoredMembership};

/// Time that a learner gets to catch up before promotion. It is short because writes may have to wait for
/// that replica afterward.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for committing one membership change, the same as for a write.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(5);

/// The membership change in progress.
struct MembershipChange<'a> {
    _lock: MutexGuard<'a, ()>,
    member: &'a RaftMember,
    guard: RaftGuard,
    /// The membership on which the next entry is conditional.
    base: StoredMembership,
}

impl RaftMember {
    pub(crate) fn members(&self) -> GroupMembers {
        self.replica.with_membership(|stored| GroupMembers::from_stored(stored, self.replica.id))
    }

    /// Adds a learner on `cell` with a new replica ID, replacing any existing learner on that cell.
    pub(crate) async fn admit(&self, version: u64, cell: CellId) -> Result<ReplicaId, MembershipError> {
        let mut change = self.begin_change(version).await?;
        let replica_id = membership::next_replica_id(&change.base);
        let replaced_learners = change.learners(|_, learner_cell| learner_cell == cell);
        let added = ChangeMembers::AddNodes(BTreeMap::from([(replica_id, ReplicaLocation { cell })]));
        change
            .commit(ChangeMembers::Batch(vec![ChangeMembers::RemoveNodes(replaced_learners), added]))
            .await?;
        Ok(replica_id)
    }

    /// See [`crate::RaftGroup::set_voters`].
    pub(crate) async fn set_voters(&self, version: u64, cells: &[CellId]) -> Result<(), MembershipError> {
        let mut change = self.begin_change(version).await?;
        membership::choose_voters(&change.base, cells, |_| true)?;

        // Commit a no-op membership entry. It ends any leftover joint consensus and invalidates all in-flight
        // requests. A replica that acknowledges it is reachable and up to date.
        change.commit(ChangeMembers::AddVoterIds(BTreeSet::new())).await?;

        let raft = change.guard.0.raft.clone();
        let base = change.base.clone();
        let min_index = Some(membership::version(&base));
        let choose = |metrics: &Metrics| {
            membership::choose_voters(&base, cells, |id| matched_index(metrics, id) >= min_index)
        };
        let rebuilt_caught_up = |metrics: &Metrics| {
            membership::superseded_replicas(&base).all(|(_, new)| matched_index(metrics, new) >= min_index)
        };
        wait_for_metrics(&raft, CATCH_UP_TIMEOUT, |metrics| {
            choose(metrics).is_ok() && rebuilt_caught_up(metrics)
        })
        .await;

        let voters = choose(&raft.metrics().borrow_watched())?;
        if voters != base.voter_ids().collect() {
            change.commit(ChangeMembers::ReplaceAllVoters(voters.clone())).await?;
        }

        if !voters.contains(&self.replica.id) {
            self.transfer(&raft, None).await?;
        }
        Ok(())
    }

    /// See [`crate::RaftGroup::remove_learners`].
    pub(crate) async fn remove_learners(&self, version: u64, keep: &[CellId]) -> Result<(), MembershipError> {
        let mut change = self.begin_change(version).await?;
        let superseded = |id| membership::superseded_replicas(&change.base).any(|(old, _)| old == id);
        let removed = change.learners(|id, cell| !keep.contains(&cell) || superseded(id));
        if removed.contains(&self.replica.id) {
            self.transfer(&change.guard.0.raft, None).await?;
            return Err(MembershipError::NotLeader);
        }
        if removed.is_empty() { Ok(()) } else { change.commit(ChangeMembers::RemoveNodes(removed)).await }
    }

    /// On the leader, completes changes that need no outside decision: ends a joint consensus left by an
    /// earlier leader, and replaces a lost replica with its rebuilt one. A group thus heals while the manager
    /// is unavailable.
    pub(crate) fn repair_membership_if_needed(self: &Arc<Self>, raft: &Raft) {
        let needs_repair = self.replica.with_membership(|stored| {
            let caught_up =
                |id| matched_index(&raft.metrics().borrow_watched(), id) >= Some(membership::version(stored));
            stored.membership().get_joint_config().len() > 1
                || membership::superseded_replicas(stored).any(|(_, new)| caught_up(new))
        });
        if !needs_repair {
            return;
        }
        // Keep ticking until the repair is done.
        self.mark_dirty();
        if self.membership_change_lock.try_lock().is_err() {
            return;
        }
        let member = self.clone();
        tokio::spawn(async move {
            if let Err(error) = member.repair_membership().await {
                tracing::debug!(
                    cluster = %member.tenant(),
                    error = %base_error::chain(&error),
                    "failed to repair the membership; retrying"
                );
            }
        });
    }

    async fn repair_membership(&self) -> Result<(), MembershipError> {
        let before = self.members();
        if before.joint {
            return self
                .begin_change(before.version)
                .await?
                .commit(ChangeMembers::AddVoterIds(BTreeSet::new()))
                .await;
        }
        self.set_voters(before.version, &before.voters).await?;
        let after = self.members();
        self.remove_learners(after.version, &after.learners).await
    }

    async fn begin_change(&self, requested: u64) -> Result<MembershipChange<'_>, MembershipError> {
        if self.leader_term().is_none() {
            return Err(MembershipError::NotLeader);
        }
        let lock = self.membership_change_lock.try_lock().map_err(|_| MembershipError::Busy)?;
        let guard = self.open().await.map_err(unavailable)?;
        let base = self.replica.with_membership(Clone::clone);
        match membership::version(&base) {
            current if current == requested => {
                Ok(MembershipChange { _lock: lock, member: self, guard, base })
            }
            current => Err(MembershipError::Stale { requested, found: current }),
        }
    }
}

impl MembershipChange<'_> {
    fn learners(&self, select: impl Fn(ReplicaId, CellId) -> bool) -> BTreeSet<ReplicaId> {
        let membership = self.base.membership();
        let is_selected =
            |id: &ReplicaId| membership.get_node(id).is_some_and(|location| select(*id, location.cell));
        membership.non_write_voter_ids().filter(is_selected).collect()
    }

    /// Commits one change. Removed voters stay as learners, because their clients must be redirected first.
    async fn commit(
        &mut self,
        change: ChangeMembers<ReplicaId, ReplicaLocation>,
    ) -> Result<(), MembershipError> {
        let raft = &self.guard.0.raft;
        let unchanged = Precondition::LastMembershipLogId { last_membership_log_id: *self.base.log_id() };
        let work = async {
            // A leader without a quorum should not append an entry.
            self.member.renew_lease(raft).await.map_err(unavailable)?;

            raft.change_membership_if(change, true, [unchanged]).await.map_err(|error| match error {
                RaftError::APIError(ClientWriteError::ForwardToLeader(_)) => MembershipError::NotLeader,
                RaftError::APIError(ClientWriteError::PreconditionFailed(_)) => MembershipError::Busy,
                other => unavailable(other),
            })
        };
        let written = tokio::time::timeout(COMMIT_TIMEOUT, work).await.map_err(unavailable)??;
        let membership =
            written.membership.ok_or_else(|| unavailable("another leader's entry came first"))?;
        self.base = StoredMembership::new(Some(written.log_id), membership);
        Ok(())
    }
}

/// Returns the index of the newest entry that this leader knows `replica` to have.
pub(crate) fn matched_index(metrics: &Metrics, replica: ReplicaId) -> Option<u64> {
    metrics.replication.as_ref()?.get(&replica)?.as_ref().map(|log_id| log_id.index())
}

/// Waits until `condition` holds for Raft's metrics. Returns false after `timeout`.
pub(crate) async fn wait_for_metrics(
    raft: &Raft,
    timeout: Duration,
    condition: impl Fn(&Metrics) -> bool,
) -> bool {
    let mut metrics = raft.metrics();
    let wait_for_condition = async {
        while !condition(&metrics.borrow_and_update()) {
            if metrics.changed().await.is_err() {
                return false;
            }
        }
        true
    };
    tokio::time::timeout(timeout, wait_for_condition).await.unwrap_or(false)
}

pub(crate) fn unavailable(reason: impl ToString) -> MembershipError {
    MembershipError::Unavailable(reason.to_string())
}
