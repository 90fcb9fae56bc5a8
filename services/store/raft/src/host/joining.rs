//! Adds a replica to a running group, and recovers a group that has permanently lost its quorum.
//!
//! Adding a replica and rebuilding one are the same operation: [`RaftHost::join_as_learner`].
//!
//! Not here: the leader's side (`sender_check`, `reconfigure`).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use base_ids::{CellId, ClusterId};
use futures::future::BoxFuture;
use futures::future::join_all;
use store_log::{LogChange, LogPosition};
use store_mvcc::{KeySpace, Revision, WireWriter};

use super::RaftHost;
use crate::checkpoint::Checkpoint;
use crate::member::FIRST_COMMAND_INDEX;
use crate::membership::{AssignedCells, MembershipError, epoch_of, first_replica_id};
use crate::message::{GroupStatus, MessageAddress, PeerRequest, PeerResponse};
use crate::reconfigure::unavailable;
use crate::replica::group_of;
use crate::types::{Membership, ReplicaId, ReplicaLocation, StoredMembership, Vote, log_id};
use crate::{HostError, RaftGroup, ResponseUrgency, codec, metadata};

/// Timeout for a peer's response, which may require a commit. A call to a failed cell ends immediately.
const PEER_TIMEOUT: Duration = Duration::from_secs(6);
/// Number of terms that a recovery skips. Fences and routes compare terms, and the old group may have held
/// elections that the surviving replica never saw.
const TERMS_SKIPPED: u64 = 1 << 20;
/// Number of revisions that a recovery skips, discarding all earlier history. Clients may have seen revisions
/// that are now lost, and must relist instead of receiving different events with the same numbers.
const REVISIONS_SKIPPED: u64 = 1_000_000_000;

impl RaftHost {
    /// Sets the cells that the tenant is assigned to. The value is kept in memory until [`RaftHost::delete`].
    pub fn set_assigned_cells(&self, tenant: ClusterId, assigned: AssignedCells) {
        let mut assignments = self.resources.registry.assignments.write();
        if assigned.staying.iter().chain(&assigned.leaving).all(|cell| *cell == self.config.cell) {
            assignments.remove(&tenant);
        } else {
            assignments.insert(tenant, assigned);
        }
    }

    /// Returns the replicas that no longer take part in their groups, with the reason: removed, from an
    /// earlier epoch, or missing acknowledged entries. The caller should delete each one or rebuild it with
    /// [`RaftHost::join_as_learner`].
    pub fn removed_replicas(&self) -> Vec<(ClusterId, String)> {
        let registry = &self.resources.registry;
        let mut tenants: BTreeSet<ClusterId> = registry.removed.read().keys().copied().collect();
        tenants.extend(registry.excluded.read().keys().copied());
        tenants.into_iter().filter_map(|tenant| Some((tenant, self.removal_reason(tenant)?))).collect()
    }

    /// Returns the reason if the tenant is among [`RaftHost::removed_replicas`].
    pub fn removal_reason(&self, tenant: ClusterId) -> Option<String> {
        self.resources.registry.removal_reason(tenant, self.replica_id(tenant)?)
    }

    /// Makes this host's replica stop sending and accepting messages, and lists it in [`RaftHost::removed_replicas`].
    pub fn exclude_replica(&self, tenant: ClusterId, reason: &str) {
        if let Some(id) = self.replica_id(tenant) {
            self.resources.registry.excluded.write().insert(tenant, (id, reason.to_owned()));
        }
    }

    /// Undoes [`RaftHost::exclude_replica`]. A replica that its group has removed stays removed.
    pub fn release_replica(&self, tenant: ClusterId) {
        self.resources.registry.excluded.write().remove(&tenant);
    }

    /// Creates an empty replica of a group that one of `peers` leads. The leader then sends it the whole
    /// state. It becomes a voter when [`RaftGroup::set_voters`] names this cell or, if the cell had a voter
    /// before, as soon as it has caught up.
    ///
    /// An existing replica on this host is closed immediately. It is deleted only after the group has
    /// committed the new replica's admission without it, which proves that a quorum has all acknowledged
    /// writes.
    ///
    /// # Errors
    /// [`MembershipError::Unavailable`] if no peer is the leader or the leader refuses. Nothing is deleted in
    /// that case.
    pub fn join_as_learner<'a>(
        &'a self,
        tenant: ClusterId,
        peers: &'a [CellId],
    ) -> BoxFuture<'a, Result<RaftGroup, MembershipError>> {
        Box::pin(async move {
            if let Some(member) = self.opened_member(tenant) {
                member.close().await;
            }
            self.check_can_create(tenant).await?;

            let statuses = self.query_group_status(tenant, peers).await;
            let epoch = statuses
                .iter()
                .map(|(_, status)| status.epoch)
                .chain(self.replica_id(tenant).map(epoch_of))
                .max();

            let mut failure_reason = "no other replica is the leader".to_owned();
            // There can be several if an old leader does not know yet that it was replaced.
            for (leader, group) in
                statuses.iter().filter(|(_, status)| status.is_leader && Some(status.epoch) == epoch)
            {
                match self
                    .call_as_non_member(tenant, *leader, PeerRequest::Join { version: group.version })
                    .await
                {
                    Some(PeerResponse::Admitted { replica_id: number }) => {
                        return Ok(self.recreate_replica(tenant, number, peers).await?);
                    }
                    Some(PeerResponse::Failed { reason }) => failure_reason = reason,
                    _ => failure_reason = format!("the leader on cell {leader} does not respond"),
                }
            }
            Err(unavailable(failure_reason))
        })
    }

    /// Makes this cell's replica the only member of its group, in a new epoch, and returns the epoch.
    /// Everything in its log counts as committed; entries that only other replicas had are lost. Earlier
    /// members are rejected from then on, and earlier revisions are compacted.
    ///
    /// # Errors
    /// Fails if the group is open, or if the replica is unreadable or lacks the cluster's first command.
    pub fn force_new_group(&self, tenant: ClusterId) -> BoxFuture<'_, Result<u64, HostError>> {
        Box::pin(async move {
            let refused = |reason: &str| HostError::Consensus { tenant, reason: reason.to_owned() };
            if self.opened_member(tenant).is_some_and(|member| !member.is_closed()) {
                return Err(refused("the replica is still open"));
            }

            let replica = self.load(tenant).await?.replica.clone();
            let state = self.log.state(replica.group)?.unwrap_or_default();
            let in_log = state.last.or(state.purged);
            let last = in_log.into_iter().chain(replica.applied()).max_by_key(|position| position.index);
            let last = last
                .filter(|position| position.index >= FIRST_COMMAND_INDEX)
                .ok_or_else(|| refused("this replica is empty"))?;

            let vote = replica.vote().map_err(|error| refused(&error.to_string()))?;
            let term = vote.map_or(0, |vote| vote.leader_id.term).max(last.term) + TERMS_SKIPPED;
            let epoch = epoch_of(replica.id) + 1;
            let id = first_replica_id(epoch);
            let locations = BTreeMap::from([(id, ReplicaLocation { cell: self.config.cell })]);
            let membership = Membership::new(vec![BTreeSet::from([id])], locations);
            let membership = membership.map_err(|error| refused(&error.to_string()))?;

            let mut committed = WireWriter::default();
            codec::write_position(&mut committed, Some(last));
            let vote_change =
                |vote: Vote| LogChange::Metadata { slot: metadata::VOTE, value: codec::encode_vote(&vote) };

            // Write the identity first. After a crash at any point, the replica has left the old group and
            // recovery can be repeated.
            let leave_changes = vec![
                LogChange::Metadata { slot: metadata::IDENTITY, value: metadata::encode_identity(id) },
                LogChange::Metadata { slot: metadata::COMMITTED, value: committed.finish().into() },
                vote_change(Vote::new(term, replica.id)),
            ];
            self.log.commit(replica.group, leave_changes).await?;
            drop(replica);

            let position = LogPosition { term, index: last.index + 1 };
            self.restart_history(tenant, position, membership).await?;
            let begin_changes =
                vec![LogChange::PurgeTo(position), vote_change(Vote::new_committed(term, id))];
            self.log.commit(group_of(tenant), begin_changes).await?;
            Ok(epoch)
        })
    }

    /// Returns the epoch if this replica started it with a completed [`RaftHost::force_new_group`].
    pub fn recovered_epoch(&self, tenant: ClusterId) -> Option<u64> {
        let id = self.replica_id(tenant)?;
        let epoch = Some(epoch_of(id)).filter(|epoch| *epoch > 0 && id == first_replica_id(*epoch))?;
        let vote = codec::decode_vote(&self.log.metadata(group_of(tenant), metadata::VOTE)?).ok()?;
        (epoch_of(vote.leader_id.voted_for) == epoch).then_some(epoch)
    }

    /// Refuses to create a founding replica a second time, because it could vote against promises of the
    /// first one.
    pub(super) async fn check_not_founded(
        &self,
        tenant: ClusterId,
        cells: &[CellId],
    ) -> Result<(), HostError> {
        if self.replica_id(tenant).is_some() {
            return Err(HostError::Exists(tenant));
        }
        let statuses = self.query_group_status(tenant, cells).await;
        if statuses.iter().any(|(_, group)| group.founded) {
            Err(HostError::AlreadyFounded(tenant))
        } else {
            Ok(())
        }
    }

    pub(super) fn replica_id(&self, tenant: ClusterId) -> Option<ReplicaId> {
        metadata::decode_identity(&self.log.metadata(group_of(tenant), metadata::IDENTITY)?).ok()
    }

    /// Writes all committed state into a checkpoint at `applied`, with a new membership and without history.
    async fn restart_history(
        &self,
        tenant: ClusterId,
        applied: LogPosition,
        members: Membership,
    ) -> Result<(), HostError> {
        let replica = self.load(tenant).await?.replica.clone();
        let limits = self.config.limits;
        let saved = crate::blocking::spawn(move || {
            let revision = Revision(replica.space.revision().0 + REVISIONS_SKIPPED);
            let image =
                KeySpace::from_entries(limits, revision, replica.space.entries()).image().encode().into();
            let membership = StoredMembership::new(Some(log_id(applied)), members);
            replica.install(replica.generation(), &Checkpoint { applied, membership, image })
        });
        let failed =
            |source| HostError::Io { operation: "write a checkpoint in", path: "checkpoints".into(), source };
        saved.await.map_err(|_| HostError::Closed)?.map_err(failed)
    }

    /// Checks that a new replica can be created. The existing one must not be deleted while the disk is full
    /// or the key provider is unavailable.
    async fn check_can_create(&self, tenant: ClusterId) -> Result<(), MembershipError> {
        if !self.log.is_accepting() {
            return Err(unavailable("no space left for the log"));
        }
        let Some(key_provider) = self.config.key_provider.clone() else { return Ok(()) };
        let wrapped = crate::blocking::spawn(move || key_provider.wrap(tenant, &[0; 32])).await;
        wrapped.map_err(unavailable)?.map_err(|source| HostError::Key { tenant, source })?;
        Ok(())
    }

    async fn recreate_replica(
        &self,
        tenant: ClusterId,
        id: ReplicaId,
        peers: &[CellId],
    ) -> Result<RaftGroup, HostError> {
        let mut assigned = self.resources.registry.assigned_cells(tenant);
        let deleted = self.delete(tenant).await;
        if assigned == AssignedCells::default() {
            assigned.leaving = peers.to_vec();
        }
        self.set_assigned_cells(tenant, assigned);
        match deleted {
            Ok(()) | Err(HostError::Unknown(_)) => {}
            Err(error) => return Err(error),
        }
        let create_empty = async {
            let checkpoints = self.checkpoints.clone();
            let created = crate::blocking::spawn(move || checkpoints.create_cipher(tenant));
            created.await.map_err(|_| HostError::Closed)??;
            let identity =
                LogChange::Metadata { slot: metadata::IDENTITY, value: metadata::encode_identity(id) };
            self.log.commit(group_of(tenant), vec![identity]).await?;
            self.load(tenant).await
        };
        self.register_new(tenant, create_empty).await
    }

    /// Requests the group's status from `cells`. Cells that lack the group or do not respond are omitted.
    async fn query_group_status(&self, tenant: ClusterId, cells: &[CellId]) -> Vec<(CellId, GroupStatus)> {
        let query = |cell: CellId| async move {
            match self.call_as_non_member(tenant, cell, PeerRequest::Describe).await? {
                PeerResponse::Described(description) => Some((cell, description)),
                _ => None,
            }
        };
        let queries: Vec<_> =
            cells.iter().copied().filter(|cell| *cell != self.config.cell).map(query).collect();
        join_all(queries).await.into_iter().flatten().collect()
    }

    async fn call_as_non_member(
        &self,
        tenant: ClusterId,
        cell: CellId,
        request: PeerRequest,
    ) -> Option<PeerResponse> {
        let response = self.config.transport.as_ref()?.call(
            cell,
            tenant,
            request.encode(MessageAddress::NON_MEMBER),
            ResponseUrgency::Prompt,
        );
        PeerResponse::decode(&tokio::time::timeout(PEER_TIMEOUT, response).await.ok()?.ok()?).ok()
    }
}
