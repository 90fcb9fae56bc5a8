//! How leadership changes hands: by election when a leader is gone, by transfer while it is there.
//!
//! A cell that dies leaves thousands of groups without a leader in the same instant. Were all to stand at once, votes
//! would come later than their timeouts and every round would be in vain. So a host runs a bounded batch of elections,
//! whose requests share frames and whose votes share syncs; and the voters of a group stand in an order that they all
//! compute alike, which avoids split votes and spreads the new leaders over the cells.
//!
//! Not here: whether a leader is gone (`peers`).

use std::time::Duration;

use base_ids::{CellId, TenantId};
use openraft::async_runtime::WatchReceiver;
use openraft::raft::{TransferLeaderRequest, VoteRequest};
use store_log::Position;

use crate::member::{Member, Raft};
use crate::membership::MembershipError;
use crate::reconfigure::{matched, unavailable, until};
use crate::transport::Standing;
use crate::types::{Metrics, ReplicaId, Vote, log_id};

/// Elections that a host runs at the same time. Few enough for a busy cell to answer within a vote's timeout; at
/// some milliseconds a batch, thousands a second.
pub(crate) const ELECTIONS_AT_ONCE: usize = 32;
/// Head start of a voter before the next in order.
const HEAD_START: Duration = Duration::from_millis(100);
/// How long a round of votes or pre-votes may take: its timeout, and a sync before it.
const VOTE_PATIENCE: Duration = Duration::from_millis(500);
/// How long a successor may take to catch up, and then to take over. Writes wait for the second.
const TRANSFER_PATIENCE: Duration = Duration::from_millis(500);

impl Member {
    /// Stands for election when it is this replica's turn, unless somebody leads by then.
    pub(crate) async fn campaign(&self) {
        let Ok(_once) = self.campaigning.try_lock() else { return };
        let Some(using) = self.use_if_open() else { return };
        let (raft, tenant) = (&using.0.raft, self.tenant());
        let Some(rank) = self.rank(raft) else { return };
        let before = raft.metrics().borrow_watched().vote;
        // A candidate who has this replica's vote may be about to win.
        let has_voted = !before.committed && before.leader_id.voted_for != self.replica.id;
        tokio::time::sleep(HEAD_START * rank + VOTE_PATIENCE * u32::from(has_voted)).await;
        let Ok(_place) = self.elections.acquire().await else { return };
        if raft.metrics().borrow_watched().vote != before || !self.give_up_leader(raft).await {
            return;
        }
        tracing::debug!(%tenant, me = self.replica.id, rank, "starting an election");
        let voters = raft.metrics().borrow_watched().membership_config.voter_ids().count();
        self.beliefs.refusals.send_replace(0);
        let mut refusals = self.beliefs.refusals.subscribe();
        if raft.trigger().elect(true).await.is_err() {
            return;
        }
        let stands = tokio::select! {
            stands = until(raft, VOTE_PATIENCE, |now| now.vote != before) => stands,
            _ = refusals.wait_for(|refusals| refusals * 2 >= voters) => false,
        };
        if stands {
            until(raft, VOTE_PATIENCE, |now| now.current_leader.is_some()).await;
        }
    }

    /// Ends the lease of a leader that is gone; false if it is there. Raft would refuse all votes for half a second
    /// after its last entry, which a broken connection makes needless. No read depends on that lease.
    pub(crate) async fn give_up_leader(&self, raft: &Raft) -> bool {
        let view = self.view(raft);
        let Some((term, leader)) = view.leader else { return true };
        if leader == view.me || self.beliefs.trusts_leader(&view) {
            return false;
        }
        // Of a transfer to anybody else, a follower takes just that.
        let ended = TransferLeaderRequest::new(Vote::new_committed(term, leader), leader, None);
        raft.handle_transfer_leader(ended).await.is_ok()
    }

    /// How many voters stand before this one; `None` when too few are there to elect anybody.
    fn rank(&self, raft: &Raft) -> Option<u32> {
        // Votes are counted by the newest membership in the log, applied or not.
        let effective = raft.metrics().borrow_watched().membership_config.clone();
        let (membership, me, tenant) = (effective.membership(), self.replica.id, self.tenant());
        let is_there = |id: &ReplicaId| {
            let seat = membership.get_node(id).zip(self.transport.as_ref());
            *id == me || seat.is_some_and(|(seat, transport)| transport.standing(seat.cell) != Standing::Down)
        };
        // Nobody would answer a learner; a voter until just now may be needed to commit its own demotion.
        if !membership.voter_ids().any(|voter| voter == me) && !self.members().votes {
            return None;
        }
        let mut configs = membership.get_joint_config().iter();
        if !configs.all(|voters| voters.iter().filter(|id| is_there(id)).count() * 2 > voters.len()) {
            return None;
        }
        let before = membership.voter_ids().filter(is_there).filter(|id| lot(tenant, *id) < lot(tenant, me));
        u32::try_from(before.count()).ok()
    }

    /// See [`crate::Group::transfer_leadership`].
    pub(crate) async fn transfer_leadership(&self, to: CellId) -> Result<(), MembershipError> {
        let _turn = self.changing.try_lock().map_err(|_| MembershipError::Busy)?;
        let using = self.open().await.map_err(unavailable)?;
        self.transfer(&using.0.raft, Some(to)).await
    }

    /// Hands leadership to the voter on the cell `to`, or to the one that is furthest.
    pub(crate) async fn transfer(&self, raft: &Raft, to: Option<CellId>) -> Result<(), MembershipError> {
        let before = raft.metrics().borrow_watched().clone();
        if before.current_leader != Some(self.replica.id) {
            return Err(MembershipError::NotLeader);
        }
        if to.is_some() && to == self.replica.seat(self.replica.id) {
            return Ok(());
        }
        let peers = self.replica.peers().into_iter();
        let fit = peers
            .filter(|(peer, cell)| to.is_none_or(|to| to == *cell) && self.standing(*peer) != Standing::Down);
        let nobody =
            || to.map_or_else(|| unavailable("no other voter is reachable"), MembershipError::NoReplica);
        let (next, cell) = fit
            .max_by_key(|(peer, _)| (matched(&before, *peer), lot(self.tenant(), *peer)))
            .ok_or_else(nobody)?;
        if !until(raft, TRANSFER_PATIENCE, |now| matched(now, next) >= before.last_log_index).await {
            return Err(MembershipError::Lagging(cell));
        }
        // On a task of its own: begun and not ended, it would leave a leader that takes no writes.
        tokio::spawn(step_down(raft.clone(), before.current_term, next)).await.map_err(unavailable)?
    }
}

/// Ends the leadership of `term`, in favour of `next` if that answers.
async fn step_down(raft: Raft, term: u64, next: ReplicaId) -> Result<(), MembershipError> {
    raft.trigger().transfer_leader(next).await.map_err(unavailable)?;
    let succeeded = |now: &Metrics| now.current_term > term && now.current_leader.is_some();
    if until(&raft, TRANSFER_PATIENCE, succeeded).await {
        return Ok(());
    }
    // openraft never takes a transfer back, and followers have no timers that would end it. So this replica moves on
    // to the next term, as if `next` had asked. Nobody counts that answer; a real request is judged by its own log.
    let unbeaten = log_id(Position { term, index: u64::MAX / 2 });
    let mut request = VoteRequest::new(Vote::new(term + 1, next), Some(unbeaten));
    request.leadership_transfer = true;
    raft.vote(request).await.map_err(unavailable)?;
    Err(unavailable("the successor did not take over in time"))
}

/// Orders the replicas of a group: the same on every cell, and different from group to group.
fn lot(tenant: TenantId, replica: ReplicaId) -> u32 {
    crc32fast::hash(&[&replica.to_le_bytes()[..], tenant.as_uuid().as_bytes()].concat())
}
