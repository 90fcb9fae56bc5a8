//! Who belongs to a group, as data and pure decisions: replica numbers, who may speak, who is to vote.
//!
//! Callers name cells. Numbers are the group's own business, and each is used once: a founder's is its place among
//! the first cells, a later one's follows from the log index of the membership that its admission replaced
//! ([`next_number`]). So a cell that lost its disk comes back as somebody else, and from a number alone a replica can
//! tell one that was removed from one it has not heard of yet ([`judge`]). The top bits are the group's epoch.
//!
//! Not here: carrying a change out (`reconfigure`), making a replica (`host::joining`).

use std::collections::{BTreeSet, HashMap};

use base_ids::{CellId, TenantId};
use parking_lot::RwLock;

use crate::HostError;
use crate::message::Address;
use crate::types::{ReplicaId, StoredMembership};

/// Below the epoch. At a million entries a second, log indexes need more after eight years.
const NUMBER_BITS: u32 = 48;
/// Numbers below it are founders'; a group has five at most.
const FIRST_ADMITTED: u64 = 16;

/// A group's members, as far as one replica has applied its log.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Members {
    /// Log index of this membership. A change names it, and is refused if another one came first.
    pub version: u64,
    /// Raised by [`crate::Host::force_new_group`] alone.
    pub epoch: u64,
    /// Of both configurations while it is `joint`.
    pub voters: Vec<CellId>,
    /// They get the log and serve clients, and count for no quorum. A cell that is being rebuilt is in both lists.
    pub learners: Vec<CellId>,
    /// In joint consensus: a change of voters is half done.
    pub joint: bool,
    /// Whether this very replica is a voter, which its cell's being among them does not say.
    pub votes: bool,
}

/// The cells that a group is assigned to. A replica that lags has to listen to a leader that its own log does not
/// name yet, and a leader has to know whom to admit.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Roster {
    /// They may speak and join.
    pub staying: Vec<CellId>,
    /// They may speak, until the group has removed them.
    pub leaving: Vec<CellId>,
}

/// Why a group's members are not as asked. Every call that fails so may be repeated.
#[derive(Debug, thiserror::Error)]
pub enum MembershipError {
    /// Ask another replica.
    #[error("this replica is not the leader")]
    NotLeader,
    #[error("another membership change is in progress")]
    Busy,
    /// Read the membership again, and decide again.
    #[error("the request is about membership {asked}, but the group is at membership {found}")]
    Stale { asked: u64, found: u64 },
    #[error("cell {0} has no suitable replica")]
    NoReplica(CellId),
    #[error("the replica on cell {0} has not caught up")]
    Lagging(CellId),
    /// It may or may not have happened.
    #[error("the group cannot change its members now: {0}")]
    Unavailable(String),
    #[error("failed to create the replica")]
    Host(#[from] HostError),
}

impl Members {
    pub(crate) fn of(stored: &StoredMembership, me: ReplicaId) -> Members {
        let membership = stored.membership();
        let cell = |id: ReplicaId| membership.get_node(&id).map(|seat| seat.cell);
        Members {
            version: version(stored),
            epoch: epoch(stored).unwrap_or(0),
            voters: membership.voter_ids().filter_map(cell).collect(),
            learners: membership.learner_ids().filter_map(cell).collect(),
            votes: membership.voter_ids().any(|voter| voter == me),
            joint: membership.get_joint_config().len() > 1,
        }
    }
}

/// What a host knows of its groups beside their logs. In memory; it outlives a group's closing.
#[derive(Default)]
pub(crate) struct Directory {
    pub(crate) rosters: RwLock<HashMap<TenantId, Roster>>,
    /// Replicas that must take no part any more, and why.
    pub(crate) ousted: RwLock<HashMap<TenantId, (ReplicaId, String)>>,
}

impl Directory {
    pub(crate) fn roster(&self, tenant: TenantId) -> Roster {
        self.rosters.read().get(&tenant).cloned().unwrap_or_default()
    }

    pub(crate) fn oust(&self, tenant: TenantId, replica: ReplicaId, reason: &str) {
        if self.ousted.write().insert(tenant, (replica, reason.to_owned())).is_none() {
            tracing::warn!(%tenant, replica, reason, "this replica is no longer a member of its group");
        }
    }

    pub(crate) fn is_ousted(&self, tenant: TenantId, replica: ReplicaId) -> bool {
        self.ousted.read().get(&tenant).is_some_and(|(ousted, _)| *ousted == replica)
    }

    pub(crate) fn forget(&self, tenant: TenantId) {
        let mut rosters = self.rosters.write();
        rosters.remove(&tenant);
        let left = rosters.len();
        rosters.shrink_to(2 * left);
        drop(rosters);
        self.ousted.write().remove(&tenant);
    }
}

pub(crate) fn version(stored: &StoredMembership) -> u64 {
    stored.log_id().as_ref().map_or(0, |at| at.index())
}

fn epoch(stored: &StoredMembership) -> Option<u64> {
    stored.membership().nodes().next().map(|(id, _)| epoch_of(*id))
}

pub(crate) fn epoch_of(replica: ReplicaId) -> u64 {
    replica >> NUMBER_BITS
}

/// The replica with which an epoch begins.
pub(crate) fn first_of(epoch: u64) -> ReplicaId {
    (epoch << NUMBER_BITS) + 1
}

/// The number of a replica that is admitted by the membership after `stored`, of which only one is ever committed.
pub(crate) fn next_number(stored: &StoredMembership) -> ReplicaId {
    (epoch(stored).unwrap_or(0) << NUMBER_BITS) + FIRST_ADMITTED + version(stored)
}

/// What is made of a message by its address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Verdict {
    Member,
    /// Not in the log so far; heard if its cell is on the roster.
    Unknown,
    /// The number is another cell's.
    Impostor,
    Removed,
    EarlierEpoch,
    /// It is for a replica that this cell had before, or does not have yet.
    Misaddressed,
}

/// Judges a message from `cell` to the replica `me`, which has applied the membership `applied`.
pub(crate) fn judge(me: ReplicaId, applied: &StoredMembership, cell: CellId, address: Address) -> Verdict {
    let Address { from, to } = address;
    if epoch_of(from) < epoch_of(me) {
        return Verdict::EarlierEpoch;
    }
    if to != me || epoch_of(from) > epoch_of(me) {
        return Verdict::Misaddressed;
    }
    match applied.membership().get_node(&from) {
        Some(seat) if seat.cell == cell => Verdict::Member,
        Some(_) => Verdict::Impostor,
        None if epoch(applied).is_some() && from < next_number(applied) => Verdict::Removed,
        None => Verdict::Unknown,
    }
}

/// The replicas that are to vote for `cells`, if they can now: on each cell the newest one that has caught up. A
/// voter that is away may stay one, as long as a majority is there without it.
pub(crate) fn choose_voters(
    stored: &StoredMembership,
    cells: &[CellId],
    caught_up: impl Fn(ReplicaId) -> bool,
) -> Result<BTreeSet<ReplicaId>, MembershipError> {
    let membership = stored.membership();
    let (mut chosen, mut away) = (BTreeSet::new(), Vec::new());
    for cell in cells {
        let here = || membership.nodes().filter(|(_, seat)| seat.cell == *cell).map(|(id, _)| *id);
        if let Some(id) = here().filter(|id| caught_up(*id)).max() {
            chosen.insert(id);
        } else if let Some(id) = here().find(|id| membership.voter_ids().any(|voter| voter == *id)) {
            chosen.insert(id);
            away.push(*cell);
        } else if here().next().is_some() {
            return Err(MembershipError::Lagging(*cell));
        } else {
            return Err(MembershipError::NoReplica(*cell));
        }
    }
    match away.first() {
        Some(cell) if away.len() * 2 >= chosen.len() => Err(MembershipError::Lagging(*cell)),
        _ => Ok(chosen),
    }
}

/// Replicas that have a newer one on their own cell, each with that one.
pub(crate) fn superseded(stored: &StoredMembership) -> impl Iterator<Item = (ReplicaId, ReplicaId)> + '_ {
    let nodes = || stored.membership().nodes();
    nodes().filter_map(move |(old, seat)| {
        let newest = nodes().filter(|(_, other)| *other == seat).map(|(id, _)| *id).max()?;
        (newest > *old).then_some((*old, newest))
    })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use store_log::Position;

    use super::*;
    use crate::types::{Membership, Seat, log_id};

    fn cell(number: u128) -> CellId {
        CellId::from_uuid(uuid::Uuid::from_u128(number))
    }

    /// At index 100. Voters 1, 2 and 50 on cells 1, 2, 3; learners 60 on cell 2 (rebuilt) and 70 on cell 4.
    fn group() -> StoredMembership {
        let seats = [(1, 1), (2, 2), (50, 3), (60, 2), (70, 4)].map(|(id, on)| (id, Seat { cell: cell(on) }));
        let membership = Membership::new(vec![BTreeSet::from([1, 2, 50])], BTreeMap::from(seats)).unwrap();
        StoredMembership::new(Some(log_id(Position { term: 1, index: 100 })), membership)
    }

    #[test]
    fn a_number_says_whether_its_replica_is_gone_or_yet_to_come() {
        let (next, recovered) = (next_number(&group()), first_of(1));
        for (me, from, on, to, wanted) in [
            (1, 2, 2, 1, Verdict::Member),
            (1, 70, 4, 1, Verdict::Member),
            (1, 2, 3, 1, Verdict::Impostor),
            (1, 3, 3, 1, Verdict::Removed),
            (1, next - 1, 5, 1, Verdict::Removed),
            (1, next, 5, 1, Verdict::Unknown),
            (60, 1, 1, 2, Verdict::Misaddressed),
            (recovered, 2, 2, 1, Verdict::EarlierEpoch),
            (2, recovered, 1, 2, Verdict::Misaddressed),
            // A learner of the new epoch that is still reading the old one's entries.
            (recovered + 200, recovered, 1, recovered + 200, Verdict::Unknown),
        ] {
            assert_eq!(judge(me, &group(), cell(on), Address { from, to }), wanted, "{from} to {me}");
        }
        let empty = StoredMembership::default();
        assert_eq!(judge(70, &empty, cell(1), Address { from: 1, to: 70 }), Verdict::Unknown);
    }

    #[test]
    fn voters_change_only_into_a_majority_that_is_there() {
        let check = |cells: &[u128], caught_up: &[u64], wanted: &str| {
            let cells: Vec<CellId> = cells.iter().copied().map(cell).collect();
            let said = match choose_voters(&group(), &cells, |id| caught_up.contains(&id)) {
                Ok(voters) => format!("{voters:?}"),
                Err(MembershipError::Lagging(on)) => format!("{} lags", on.as_uuid().as_u128()),
                Err(MembershipError::NoReplica(on)) => format!("none on {}", on.as_uuid().as_u128()),
                Err(other) => other.to_string(),
            };
            assert_eq!(said, wanted);
        };
        check(&[1, 2, 3], &[1, 50, 60], "{1, 50, 60}");
        check(&[1, 2, 3], &[1, 50], "{1, 2, 50}");
        check(&[1, 3, 4], &[1, 70], "{1, 50, 70}");
        check(&[1, 3, 4], &[1, 50], "4 lags");
        check(&[2, 3, 4], &[1, 70], "2 lags");
        check(&[3], &[1, 2], "3 lags");
        check(&[1, 2, 5], &[1, 2], "none on 5");
        assert_eq!(superseded(&group()).collect::<Vec<_>>(), [(2, 60)]);
    }
}
