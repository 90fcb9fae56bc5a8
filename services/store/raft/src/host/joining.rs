//! How a replica comes to be in a group that runs already, and how a group goes on that has lost its quorum for good.
//!
//! Adding a replica and rebuilding one are the same thing, [`Host::join_as_learner`].
//!
//! Not here: the leader's side of it (`admission`, `reconfigure`).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use base_ids::{CellId, TenantId};
use futures::future::join_all;
use store_log::{Change, Position};
use store_mvcc::{Revision, Space, Writer};

use super::Host;
use crate::checkpoint::Checkpoint;
use crate::member::FIRST_COMMAND;
use crate::membership::{MembershipError, Roster, epoch_of, first_of};
use crate::message::{Address, Description, Request, Response};
use crate::reconfigure::unavailable;
use crate::replica::group_of;
use crate::types::{Membership, ReplicaId, Seat, StoredMembership, Vote, log_id};
use crate::{Group, HostError, codec, note};

/// For a peer's answer, which may take a commit. A cell that is gone ends the call at once.
const PATIENCE: Duration = Duration::from_secs(6);
/// Terms that a recovery skips. Fences and routes compare terms, and the old group may have had elections that the
/// survivor never heard of.
const TERMS_SKIPPED: u64 = 1 << 20;
/// Revisions that it skips, with no history before them: clients may have seen some that are lost, and must list again
/// instead of meeting other events under the same numbers.
const REVISIONS_SKIPPED: u64 = 1_000_000_000;

impl Host {
    /// Says which cells the tenant is assigned to. Kept in memory, until [`Host::delete`].
    pub fn set_roster(&self, tenant: TenantId, roster: Roster) {
        let mut rosters = self.common.directory.rosters.write();
        if roster.staying.iter().chain(&roster.leaving).all(|cell| *cell == self.config.cell) {
            rosters.remove(&tenant);
        } else {
            rosters.insert(tenant, roster);
        }
    }

    /// Replicas that take no part in their groups any more, and why: removed, of an earlier epoch, or without entries
    /// that they had acknowledged. Each is to be deleted, or rebuilt by [`Host::join_as_learner`].
    pub fn ousted(&self) -> Vec<(TenantId, String)> {
        let ousted = self.common.directory.ousted.read();
        let current =
            ousted.iter().filter(|(tenant, (replica, _))| self.identity(**tenant) == Some(*replica));
        current.map(|(tenant, (_, reason))| (*tenant, reason.clone())).collect()
    }

    /// Makes an empty replica of a group that one of `peers` leads, which then sends it everything. It votes once
    /// [`Group::set_voters`] names this cell; if the cell had a voter, as soon as it has caught up.
    ///
    /// Whatever this host has of the tenant is closed at once, and deleted only after the group has committed the new
    /// replica's admission without it: that proves that a quorum has all that was ever acknowledged.
    ///
    /// # Errors
    /// [`MembershipError::Unavailable`] while no peer leads, or the leader refuses; nothing is deleted then.
    pub async fn join_as_learner(
        &self,
        tenant: TenantId,
        peers: &[CellId],
    ) -> Result<Group, MembershipError> {
        if let Some(member) = self.opened(tenant) {
            member.close().await;
        }
        self.can_make(tenant).await?;
        let described = self.describe(tenant, peers).await;
        let epoch =
            described.iter().map(|(_, one)| one.epoch).chain(self.identity(tenant).map(epoch_of)).max();
        let mut refusal = "no other replica is the leader".to_owned();
        // More than one, if an old leader has not heard of its end.
        for (leader, group) in described.iter().filter(|(_, one)| one.leads && Some(one.epoch) == epoch) {
            match self.ask_from_outside(tenant, *leader, Request::Join { version: group.version }).await {
                Some(Response::Admitted { number }) => {
                    return Ok(self.begin_as(tenant, number, peers).await?);
                }
                Some(Response::Failed { reason }) => refusal = reason,
                _ => refusal = format!("the leader on cell {leader} does not respond"),
            }
        }
        Err(unavailable(refusal))
    }

    /// Makes this cell's replica the only member of its group, in a new epoch, which it returns. All that is in its
    /// log counts as committed; what only others had is lost. Earlier members are refused from then on, and
    /// earlier revisions are compacted.
    ///
    /// # Errors
    /// The group must not be open, and the replica must be readable and hold the cluster's first command.
    pub async fn force_new_group(&self, tenant: TenantId) -> Result<u64, HostError> {
        let refused = |reason: &str| HostError::Consensus { tenant, reason: reason.to_owned() };
        if self.opened(tenant).is_some_and(|member| !member.is_closed()) {
            return Err(refused("it is open"));
        }
        let replica = self.load(tenant).await?.replica.clone();
        let state = self.log.state(replica.group)?.unwrap_or_default();
        let in_log = state.last.or(state.purged);
        let last = in_log.into_iter().chain(replica.applied()).max_by_key(|at| at.index);
        let last =
            last.filter(|at| at.index >= FIRST_COMMAND).ok_or_else(|| refused("this replica is empty"))?;
        let vote = replica.vote().map_err(|error| refused(&error.to_string()))?;
        let term = vote.map_or(0, |vote| vote.leader_id.term).max(last.term) + TERMS_SKIPPED;
        let epoch = epoch_of(replica.id) + 1;
        let id = first_of(epoch);
        let seats = BTreeMap::from([(id, Seat { cell: self.config.cell })]);
        let alone = Membership::new(vec![BTreeSet::from([id])], seats);
        let alone = alone.map_err(|error| refused(&error.to_string()))?;
        let mut committed = Writer::default();
        codec::write_position(&mut committed, Some(last));
        let voted = |vote: Vote| Change::Note { slot: note::VOTE, value: codec::encode_vote(&vote) };
        // The identity first: cut short anywhere, the replica is out of the old group and can be forced again.
        let leave = vec![
            Change::Note { slot: note::IDENTITY, value: note::encode_identity(id) },
            Change::Note { slot: note::COMMITTED, value: committed.finish().into() },
            voted(Vote::new(term, replica.id)),
        ];
        self.log.commit(replica.group, leave).await?;
        drop(replica);
        let at = Position { term, index: last.index + 1 };
        self.restart_history(tenant, at, alone).await?;
        let begin = vec![Change::PurgeTo(at), voted(Vote::new_committed(term, id))];
        self.log.commit(group_of(tenant), begin).await?;
        Ok(epoch)
    }

    /// The epoch that began with this very replica, by a [`Host::force_new_group`] that came to its end.
    pub fn recovered(&self, tenant: TenantId) -> Option<u64> {
        let id = self.identity(tenant)?;
        let epoch = Some(epoch_of(id)).filter(|epoch| *epoch > 0 && id == first_of(*epoch))?;
        let vote = codec::decode_vote(&self.log.note(group_of(tenant), note::VOTE)?).ok()?;
        (epoch_of(vote.leader_id.voted_for) == epoch).then_some(epoch)
    }

    /// Refuses to make a founding replica a second time: it could vote against what the first one has promised.
    pub(super) async fn check_vacant(&self, tenant: TenantId, cells: &[CellId]) -> Result<(), HostError> {
        if self.identity(tenant).is_some() {
            return Err(HostError::Exists(tenant));
        }
        let described = self.describe(tenant, cells).await;
        if described.iter().any(|(_, group)| group.founded) { Err(HostError::Taken(tenant)) } else { Ok(()) }
    }

    pub(super) fn identity(&self, tenant: TenantId) -> Option<ReplicaId> {
        note::decode_identity(&self.log.note(group_of(tenant), note::IDENTITY)?).ok()
    }

    /// Writes all that is committed into a checkpoint at `applied`, under other members and without a history.
    async fn restart_history(
        &self,
        tenant: TenantId,
        applied: Position,
        members: Membership,
    ) -> Result<(), HostError> {
        let (replica, limits) = (self.load(tenant).await?.replica.clone(), self.config.limits);
        let saved = crate::blocking::spawn(move || {
            let revision = Revision(replica.space.revision().0 + REVISIONS_SKIPPED);
            let image =
                Space::from_entries(limits, revision, replica.space.entries()).image().encode().into();
            let membership = StoredMembership::new(Some(log_id(applied)), members);
            replica.install(replica.generation(), &Checkpoint { applied, membership, image })
        });
        let failed =
            |source| HostError::Io { doing: "write a checkpoint in", path: "checkpoints".into(), source };
        saved.await.map_err(|_| HostError::Closed)?.map_err(failed)
    }

    /// A full disk or a vault that is away is no reason to give up the replica that is here.
    async fn can_make(&self, tenant: TenantId) -> Result<(), MembershipError> {
        if !self.log.accepting() {
            return Err(unavailable("no space left for the log"));
        }
        let Some(vault) = self.config.vault.clone() else { return Ok(()) };
        let wrapped = crate::blocking::spawn(move || vault.wrap(tenant, &[0; 32])).await;
        wrapped.map_err(unavailable)?.map_err(|source| HostError::Key { tenant, source })?;
        Ok(())
    }

    async fn begin_as(&self, tenant: TenantId, id: ReplicaId, peers: &[CellId]) -> Result<Group, HostError> {
        let mut roster = self.common.directory.roster(tenant);
        let deleted = self.delete(tenant).await;
        if roster == Roster::default() {
            roster.leaving = peers.to_vec();
        }
        self.set_roster(tenant, roster);
        match deleted {
            Ok(()) | Err(HostError::Unknown(_)) => {}
            Err(error) => return Err(error),
        }
        let empty = async {
            let checkpoints = self.checkpoints.clone();
            let sealed = crate::blocking::spawn(move || checkpoints.make_seal(tenant));
            sealed.await.map_err(|_| HostError::Closed)??;
            let identity = Change::Note { slot: note::IDENTITY, value: note::encode_identity(id) };
            self.log.commit(group_of(tenant), vec![identity]).await?;
            self.load(tenant).await
        };
        self.make(tenant, empty).await
    }

    /// What those of `cells` say that have the group and answer.
    async fn describe(&self, tenant: TenantId, cells: &[CellId]) -> Vec<(CellId, Description)> {
        let ask = |cell: CellId| async move {
            match self.ask_from_outside(tenant, cell, Request::Describe).await? {
                Response::Described(description) => Some((cell, description)),
                _ => None,
            }
        };
        let asked: Vec<_> = cells.iter().copied().filter(|cell| *cell != self.config.cell).map(ask).collect();
        join_all(asked).await.into_iter().flatten().collect()
    }

    async fn ask_from_outside(&self, tenant: TenantId, cell: CellId, request: Request) -> Option<Response> {
        let call = self.config.transport.as_ref()?.call(cell, tenant, request.encode(Address::OUTSIDE));
        Response::decode(&tokio::time::timeout(PATIENCE, call).await.ok()?.ok()?).ok()
    }
}
