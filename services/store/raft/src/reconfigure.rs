//! What a leader does to change its group's members: admit a learner, change voters by joint consensus, remove
//! learners.
//!
//! One change at a time, twice over: a lock on this replica, and every entry is conditional on the membership that
//! its caller saw, so that a request that comes late or twice changes nothing. Whatever is interrupted is finished by
//! asking again, of whoever leads then.
//!
//! Not here: which replicas are chosen (`membership`), which cells should have one (the manager).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use base_ids::CellId;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{ClientWriteError, RaftError};
use openraft::{ChangeMembers, Precondition};
use tokio::sync::MutexGuard;

use crate::member::{Member, Raft, Use};
use crate::membership::{self, Members, MembershipError};
use crate::types::{Metrics, ReplicaId, Seat, StoredMembership};

/// How far behind a learner may be when it is promoted: writes may have to wait for it from then on.
const CATCH_UP_PATIENCE: Duration = Duration::from_secs(2);
/// How long one change of membership may take to commit; as long as a write.
const COMMIT_PATIENCE: Duration = Duration::from_secs(5);

/// The one change that is under way.
struct Change<'a> {
    _turn: MutexGuard<'a, ()>,
    member: &'a Member,
    using: Use,
    /// What the next entry is conditional on.
    base: StoredMembership,
}

impl Member {
    pub(crate) fn members(&self) -> Members {
        self.replica.with_membership(|stored| Members::of(stored, self.replica.id))
    }

    /// Adds a learner on `cell` under a number that nobody had before. One that was there is replaced.
    pub(crate) async fn admit(&self, version: u64, cell: CellId) -> Result<ReplicaId, MembershipError> {
        let mut change = self.begin(version).await?;
        let number = membership::next_number(&change.base);
        let earlier = change.learners(|_, on| on == cell);
        let added = ChangeMembers::AddNodes(BTreeMap::from([(number, Seat { cell })]));
        change.commit(ChangeMembers::Batch(vec![ChangeMembers::RemoveNodes(earlier), added])).await?;
        Ok(number)
    }

    /// See [`crate::Group::set_voters`].
    pub(crate) async fn set_voters(&self, version: u64, cells: &[CellId]) -> Result<(), MembershipError> {
        let mut change = self.begin(version).await?;
        membership::choose_voters(&change.base, cells, |_| true)?;
        // An entry that changes nothing. It ends a joint consensus that was left over, outdates every request that is
        // still on its way, and whoever acknowledges it is there now and has everything.
        change.commit(ChangeMembers::AddVoterIds(BTreeSet::new())).await?;
        let (raft, base) = (change.using.0.raft.clone(), change.base.clone());
        let mark = Some(membership::version(&base));
        let choose = |now: &Metrics| membership::choose_voters(&base, cells, |id| matched(now, id) >= mark);
        let rebuilt = |now: &Metrics| membership::superseded(&base).all(|(_, new)| matched(now, new) >= mark);
        until(&raft, CATCH_UP_PATIENCE, |now| choose(now).is_ok() && rebuilt(now)).await;
        let voters = choose(&raft.metrics().borrow_watched())?;
        if voters != base.voter_ids().collect() {
            change.commit(ChangeMembers::ReplaceAllVoters(voters.clone())).await?;
        }
        if !voters.contains(&self.replica.id) {
            self.transfer(&raft, None).await?;
        }
        Ok(())
    }

    /// See [`crate::Group::remove_learners`].
    pub(crate) async fn remove_learners(&self, version: u64, keep: &[CellId]) -> Result<(), MembershipError> {
        let mut change = self.begin(version).await?;
        let superseded = |id| membership::superseded(&change.base).any(|(old, _)| old == id);
        let gone = change.learners(|id, cell| !keep.contains(&cell) || superseded(id));
        if gone.contains(&self.replica.id) {
            self.transfer(&change.using.0.raft, None).await?;
            return Err(MembershipError::NotLeader);
        }
        if gone.is_empty() { Ok(()) } else { change.commit(ChangeMembers::RemoveNodes(gone)).await }
    }

    /// Does, as the leader, what needs nobody's decision: ends a joint consensus that an earlier leader left, and
    /// puts a rebuilt replica in the place of the lost one. So a group heals while the manager is away.
    pub(crate) fn settle(self: &Arc<Self>, raft: &Raft) {
        let due = self.replica.with_membership(|stored| {
            let there =
                |id| matched(&raft.metrics().borrow_watched(), id) >= Some(membership::version(stored));
            stored.membership().get_joint_config().len() > 1
                || membership::superseded(stored).any(|(_, new)| there(new))
        });
        if !due {
            return;
        }
        // Until it is done.
        self.stir();
        if self.changing.try_lock().is_err() {
            return;
        }
        let member = self.clone();
        tokio::spawn(async move {
            if let Err(error) = member.settle_now().await {
                tracing::debug!(tenant = %member.tenant(), %error, "failed to repair the membership; retrying");
            }
        });
    }

    async fn settle_now(&self) -> Result<(), MembershipError> {
        let before = self.members();
        if before.joint {
            return self
                .begin(before.version)
                .await?
                .commit(ChangeMembers::AddVoterIds(BTreeSet::new()))
                .await;
        }
        self.set_voters(before.version, &before.voters).await?;
        let after = self.members();
        self.remove_learners(after.version, &after.learners).await
    }

    async fn begin(&self, asked: u64) -> Result<Change<'_>, MembershipError> {
        if self.leads_in().is_none() {
            return Err(MembershipError::NotLeader);
        }
        let turn = self.changing.try_lock().map_err(|_| MembershipError::Busy)?;
        let using = self.open().await.map_err(unavailable)?;
        let base = self.replica.with_membership(Clone::clone);
        match membership::version(&base) {
            found if found == asked => Ok(Change { _turn: turn, member: self, using, base }),
            found => Err(MembershipError::Stale { asked, found }),
        }
    }
}

impl Change<'_> {
    fn learners(&self, wanted: impl Fn(ReplicaId, CellId) -> bool) -> BTreeSet<ReplicaId> {
        let membership = self.base.membership();
        let is_wanted = |id: &ReplicaId| membership.get_node(id).is_some_and(|seat| wanted(*id, seat.cell));
        membership.learner_ids().filter(is_wanted).collect()
    }

    /// Voters that are dropped stay as learners: they have clients, who must be sent elsewhere first.
    async fn commit(&mut self, what: ChangeMembers<ReplicaId, Seat>) -> Result<(), MembershipError> {
        let raft = &self.using.0.raft;
        let unchanged = Precondition::LastMembershipLogId { last_membership_log_id: *self.base.log_id() };
        let work = async {
            // A quiet leader has no lease, and one without a quorum should leave no entry behind.
            self.member.confirm(raft).await.map_err(unavailable)?;
            raft.change_membership_if(what, true, [unchanged]).await.map_err(|error| match error {
                RaftError::APIError(ClientWriteError::ForwardToLeader(_)) => MembershipError::NotLeader,
                RaftError::APIError(ClientWriteError::PreconditionFailed(_)) => MembershipError::Busy,
                other => unavailable(other),
            })
        };
        let written = tokio::time::timeout(COMMIT_PATIENCE, work).await.map_err(unavailable)??;
        let membership =
            written.membership.ok_or_else(|| unavailable("another leader's entry came first"))?;
        self.base = StoredMembership::new(Some(written.log_id), membership);
        Ok(())
    }
}

/// Index of the newest entry that this leader knows `replica` to have.
pub(crate) fn matched(metrics: &Metrics, replica: ReplicaId) -> Option<u64> {
    metrics.replication.as_ref()?.get(&replica)?.as_ref().map(|at| at.index())
}

/// Whether `holds` came true within `patience`.
pub(crate) async fn until(raft: &Raft, patience: Duration, holds: impl Fn(&Metrics) -> bool) -> bool {
    let mut metrics = raft.metrics();
    let comes_true = async {
        while !holds(&metrics.borrow_and_update()) {
            if metrics.changed().await.is_err() {
                return false;
            }
        }
        true
    };
    tokio::time::timeout(patience, comes_true).await.unwrap_or(false)
}

pub(crate) fn unavailable(reason: impl ToString) -> MembershipError {
    MembershipError::Unavailable(reason.to_string())
}
