//! Group membership as data and pure functions: replica IDs, allowed senders and the choice of voters.
//!
//! Callers refer to cells. Replica IDs are internal to the group and are never reused. A founder's ID is its
//! position among the initial cells. A later replica's ID is derived from the log index of the membership
//! that its admission replaced ([`next_replica_id`]). A cell that lost its disk therefore returns with a new
//! ID, and the ID alone distinguishes a removed replica from one that is not known yet ([`classify_sender`]).
//! The top bits are the group's epoch.
//!
//! Not here: executing a change (`reconfigure`), and creating a replica (`host::joining`).

use std::collections::{BTreeSet, HashMap};

use base_ids::{CellId, ClusterId};
use parking_lot::RwLock;

use crate::HostError;
use crate::message::MessageAddress;
use crate::types::{ReplicaId, StoredMembership};

/// Number of ID bits below the epoch. At a million entries per second, log indexes fit for eight years.
const NUMBER_BITS: u32 = 48;
/// IDs below this are reserved for founders, of which a group has at most five.
const FIRST_ADMITTED: u64 = 16;

/// The start of the reason that a replica of an earlier epoch is given.
pub(crate) const RECOVERED_WITHOUT_REPLICA: &str = "the group was recovered without replica";

/// A group's members according to one replica's applied log.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct GroupMembers {
    /// The log index of this membership. A change must pass it, and is rejected if another change came first.
    pub version: u64,
    /// Increased only by [`crate::RaftHost::force_new_group`].
    pub epoch: u64,
    /// The cells of the voters. During joint consensus, includes both configurations.
    pub voters: Vec<CellId>,
    /// The cells of the learners, which receive the log and serve clients but do not count toward a quorum. A
    /// cell that is being rebuilt is in both lists.
    pub learners: Vec<CellId>,
    /// True during joint consensus, while a change of voters is in progress.
    pub joint: bool,
    /// True if this replica is a voter. Its cell can be in `voters` because of an older replica.
    pub is_voter: bool,
}

/// The cells that a group is assigned to. A lagging replica needs them to accept a leader that is not in its
/// own log yet, and a leader needs them to decide which cells may join.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AssignedCells {
    /// Cells that may send messages and join.
    pub staying: Vec<CellId>,
    /// Cells that may send messages until the group has removed them.
    pub leaving: Vec<CellId>,
}

/// The reason why a membership change failed. Every failed call can safely be retried.
#[derive(Debug, thiserror::Error)]
pub enum MembershipError {
    /// Retry on another replica.
    #[error("this replica is not the leader")]
    NotLeader,
    #[error("another membership change is in progress")]
    Busy,
    /// Read the current membership and plan the change again.
    #[error("the request is about membership {requested}, but the group is at membership {found}")]
    Stale { requested: u64, found: u64 },
    #[error("cell {0} has no suitable replica")]
    NoReplica(CellId),
    #[error("the replica on cell {0} has not caught up")]
    Lagging(CellId),
    /// The change may or may not have taken effect.
    #[error("the group cannot change its members now: {0}")]
    Unavailable(String),
    #[error("failed to create the replica")]
    Host(#[from] HostError),
}

impl GroupMembers {
    pub(crate) fn from_stored(stored: &StoredMembership, me: ReplicaId) -> GroupMembers {
        let membership = stored.membership();
        let cell = |id: ReplicaId| membership.get_node(&id).map(|location| location.cell);
        GroupMembers {
            version: version(stored),
            epoch: epoch(stored).unwrap_or(0),
            voters: membership.voter_ids().filter_map(cell).collect(),
            learners: membership.non_write_voter_ids().filter_map(cell).collect(),
            is_voter: membership.voter_ids().any(|voter| voter == me),
            joint: membership.get_joint_config().len() > 1,
        }
    }
}

/// A host's knowledge about its groups that is not in their logs. It is kept in memory and survives closing a
/// group.
#[derive(Default)]
pub(crate) struct MembershipRegistry {
    pub(crate) assignments: RwLock<HashMap<ClusterId, AssignedCells>>,
    /// Replicas that must no longer take part in their group, with the reason.
    pub(crate) removed: RwLock<HashMap<ClusterId, (ReplicaId, String)>>,
    /// The same for [`crate::RaftHost::exclude_replica`]. They are apart, so that a release undoes no removal.
    pub(crate) excluded: RwLock<HashMap<ClusterId, (ReplicaId, String)>>,
}

impl MembershipRegistry {
    pub(crate) fn assigned_cells(&self, tenant: ClusterId) -> AssignedCells {
        self.assignments.read().get(&tenant).cloned().unwrap_or_default()
    }

    pub(crate) fn mark_removed(&self, tenant: ClusterId, replica: ReplicaId, reason: &str) {
        if self.removed.write().insert(tenant, (replica, reason.to_owned())).is_none() {
            tracing::warn!(cluster = %tenant, replica, reason, "this replica is no longer a member of its group");
        }
    }

    pub(crate) fn removal_reason(&self, tenant: ClusterId, replica: ReplicaId) -> Option<String> {
        [&self.excluded, &self.removed].into_iter().find_map(|list| {
            list.read()
                .get(&tenant)
                .filter(|(listed, _)| *listed == replica)
                .map(|(_, reason)| reason.clone())
        })
    }

    pub(crate) fn is_removed(&self, tenant: ClusterId, replica: ReplicaId) -> bool {
        self.removal_reason(tenant, replica).is_some()
    }

    pub(crate) fn forget(&self, tenant: ClusterId) {
        let mut assignments = self.assignments.write();
        assignments.remove(&tenant);
        let remaining = assignments.len();
        assignments.shrink_to(2 * remaining);
        drop(assignments);
        self.removed.write().remove(&tenant);
        self.excluded.write().remove(&tenant);
    }
}

pub(crate) fn version(stored: &StoredMembership) -> u64 {
    stored.log_id().as_ref().map_or(0, |log_id| log_id.index())
}

fn epoch(stored: &StoredMembership) -> Option<u64> {
    stored.membership().nodes().next().map(|(id, _)| epoch_of(*id))
}

pub(crate) fn epoch_of(replica: ReplicaId) -> u64 {
    replica >> NUMBER_BITS
}

/// Returns the ID of the first replica of an epoch.
pub(crate) fn first_replica_id(epoch: u64) -> ReplicaId {
    (epoch << NUMBER_BITS) + 1
}

/// Returns the ID for a replica admitted by the membership that follows `stored`. Only one such membership is
/// ever committed, so the ID is unique.
pub(crate) fn next_replica_id(stored: &StoredMembership) -> ReplicaId {
    (epoch(stored).unwrap_or(0) << NUMBER_BITS) + FIRST_ADMITTED + version(stored)
}

/// The classification of a message by its sender and recipient.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SenderStatus {
    Member,
    /// The sender is not in the log yet. The message is accepted if the group is assigned to the sender's
    /// cell.
    Unknown,
    /// The sender's replica ID belongs to another cell.
    Impostor,
    Removed,
    EarlierEpoch,
    /// The message is for a replica that this cell had earlier or does not have yet.
    Misaddressed,
}

/// Classifies a message from `cell` to the replica `me`, whose applied membership is `applied`.
pub(crate) fn classify_sender(
    me: ReplicaId,
    applied: &StoredMembership,
    cell: CellId,
    address: MessageAddress,
) -> SenderStatus {
    let MessageAddress { from, to } = address;
    if epoch_of(from) < epoch_of(me) {
        return SenderStatus::EarlierEpoch;
    }
    if to != me || epoch_of(from) > epoch_of(me) {
        return SenderStatus::Misaddressed;
    }
    match applied.membership().get_node(&from) {
        Some(location) if location.cell == cell => SenderStatus::Member,
        Some(_) => SenderStatus::Impostor,
        None if epoch(applied).is_some() && from < next_replica_id(applied) => SenderStatus::Removed,
        None => SenderStatus::Unknown,
    }
}

/// Chooses the voter on each of `cells`: the newest replica that has caught up. A voter that has not caught
/// up may remain one, as long as the others form a majority.
pub(crate) fn choose_voters(
    stored: &StoredMembership,
    cells: &[CellId],
    caught_up: impl Fn(ReplicaId) -> bool,
) -> Result<BTreeSet<ReplicaId>, MembershipError> {
    let membership = stored.membership();
    let mut chosen = BTreeSet::new();
    let mut lagging = Vec::new();
    for cell in cells {
        let on_cell = || membership.nodes().filter(|(_, location)| location.cell == *cell).map(|(id, _)| *id);
        if let Some(id) = on_cell().filter(|id| caught_up(*id)).max() {
            chosen.insert(id);
        } else if let Some(id) = on_cell().find(|id| membership.voter_ids().any(|voter| voter == *id)) {
            chosen.insert(id);
            lagging.push(*cell);
        } else if on_cell().next().is_some() {
            return Err(MembershipError::Lagging(*cell));
        } else {
            return Err(MembershipError::NoReplica(*cell));
        }
    }
    match lagging.first() {
        Some(cell) if lagging.len() * 2 >= chosen.len() => Err(MembershipError::Lagging(*cell)),
        _ => Ok(chosen),
    }
}

/// Returns each replica that has a newer one on the same cell, paired with that newer replica.
pub(crate) fn superseded_replicas(
    stored: &StoredMembership,
) -> impl Iterator<Item = (ReplicaId, ReplicaId)> + '_ {
    let nodes = || stored.membership().nodes();
    nodes().filter_map(move |(old, location)| {
        let newest = nodes().filter(|(_, other)| *other == location).map(|(id, _)| *id).max()?;
        (newest > *old).then_some((*old, newest))
    })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use store_log::LogPosition;

    use super::*;
    use crate::types::{Membership, ReplicaLocation, log_id};

    fn cell(number: u128) -> CellId {
        CellId::from_uuid(uuid::Uuid::from_u128(number))
    }

    /// A membership at index 100, with voters 1, 2 and 50 on cells 1, 2 and 3, and learners 60 on cell 2
    /// (rebuilt) and 70 on cell 4.
    fn group() -> StoredMembership {
        let locations = [(1, 1), (2, 2), (50, 3), (60, 2), (70, 4)]
            .map(|(id, cell_number)| (id, ReplicaLocation { cell: cell(cell_number) }));
        let membership =
            Membership::new(vec![BTreeSet::from([1, 2, 50])], BTreeMap::from(locations)).unwrap();
        StoredMembership::new(Some(log_id(LogPosition { term: 1, index: 100 })), membership)
    }

    #[test]
    fn replica_id_distinguishes_removed_from_unknown_senders() {
        let next = next_replica_id(&group());
        let recovered = first_replica_id(1);
        for (me, from, cell_number, to, expected) in [
            (1, 2, 2, 1, SenderStatus::Member),
            (1, 70, 4, 1, SenderStatus::Member),
            (1, 2, 3, 1, SenderStatus::Impostor),
            (1, 3, 3, 1, SenderStatus::Removed),
            (1, next - 1, 5, 1, SenderStatus::Removed),
            (1, next, 5, 1, SenderStatus::Unknown),
            (60, 1, 1, 2, SenderStatus::Misaddressed),
            (recovered, 2, 2, 1, SenderStatus::EarlierEpoch),
            (2, recovered, 1, 2, SenderStatus::Misaddressed),
            // A learner of the new epoch that is still applying entries of the old epoch.
            (recovered + 200, recovered, 1, recovered + 200, SenderStatus::Unknown),
        ] {
            assert_eq!(
                classify_sender(me, &group(), cell(cell_number), MessageAddress { from, to }),
                expected,
                "{from} to {me}"
            );
        }

        let empty = StoredMembership::default();
        assert_eq!(
            classify_sender(70, &empty, cell(1), MessageAddress { from: 1, to: 70 }),
            SenderStatus::Unknown
        );
    }

    #[test]
    fn new_voters_need_a_caught_up_majority() {
        let check = |cells: &[u128], caught_up: &[u64], expected: &str| {
            let cells: Vec<CellId> = cells.iter().copied().map(cell).collect();
            let actual = match choose_voters(&group(), &cells, |id| caught_up.contains(&id)) {
                Ok(voters) => format!("{voters:?}"),
                Err(MembershipError::Lagging(cell_id)) => format!("{} lags", cell_id.as_uuid().as_u128()),
                Err(MembershipError::NoReplica(cell_id)) => {
                    format!("none on {}", cell_id.as_uuid().as_u128())
                }
                Err(other) => other.to_string(),
            };
            assert_eq!(actual, expected);
        };
        check(&[1, 2, 3], &[1, 50, 60], "{1, 50, 60}");
        check(&[1, 2, 3], &[1, 50], "{1, 2, 50}");
        check(&[1, 3, 4], &[1, 70], "{1, 50, 70}");
        check(&[1, 3, 4], &[1, 50], "4 lags");
        check(&[2, 3, 4], &[1, 70], "2 lags");
        check(&[3], &[1, 2], "3 lags");
        check(&[1, 2, 5], &[1, 2], "none on 5");
        assert_eq!(superseded_replicas(&group()).collect::<Vec<_>>(), [(2, 60)]);
    }
}
