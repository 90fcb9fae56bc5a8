//! The one list of the reasons for which this cell holds a replica back.
//!
//! A detector only records or clears its own [`Hold`] in [`Holds`]. [`allowed`] derives the effect of a replica's holds,
//! and [`findings`] derives the status and the alerts. Lifting one hold therefore lifts no other.
//!
//! Not here: storing and applying the holds (`lifecycle::holds`), and the commands that end them (`fleet_model::stops`).

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::fmt;
use std::path::Path;

use base_ids::ClusterId;
use cell_backup::HistoryConflict;
use fleet_model::safeguards::{EnforcedSafeguards, FindingRemedy, Safeguard, SafeguardFinding};
use fleet_model::stops::Stop;
use parking_lot::RwLock;
use store_raft::DivergenceVerdict;

/// A detector's verdict about one replica. It is displayed as its cause.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Hold {
    /// The cluster has crashed, stalled or exhausted a shared cell.
    Quarantined,
    /// The replica differs from those on the cells `peers`. In a tie or in the minority, the store refuses writes by
    /// itself. That guard must stand where the writes pass, and cannot wait for this list.
    Differs { verdict: DivergenceVerdict, peers: String },
    /// The replica was in the minority, and its copy is stored, so it may be rebuilt.
    Outvoted,
    /// The operator has not dismissed this copy yet. `log_end` is known only to the process that has made the copy.
    SetAside { copy: u32, log_end: Option<(u64, u64)> },
    /// The cluster has left this cell, and only a copy keeps the replica from being deleted.
    Left,
    /// The backup has another history, or a notice that the replica was replaced.
    History(HistoryConflict),
}

/// The things that a replica's holds leave it free to do.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Allowed {
    /// Interpret the cluster's objects: in requests, in control loops, and to build a hibernation stub.
    pub(crate) run: bool,
    /// Take part in the Raft group. A replica that may not is closed, and is rebuilt if its peers admit it.
    pub(crate) take_part: bool,
    /// Be deleted when the cluster leaves this cell.
    pub(crate) delete: bool,
}

impl Allowed {
    pub(crate) const ALL: Allowed = Allowed { run: true, take_part: true, delete: true };
}

pub(crate) fn allowed(holds: &[Hold], enforced: EnforcedSafeguards) -> Allowed {
    let mut allowed = Allowed::ALL;
    for hold in holds {
        match hold {
            Hold::Quarantined => allowed.run = false,
            Hold::Outvoted | Hold::Left => allowed.take_part = false,
            Hold::SetAside { .. } => allowed.delete = false,
            Hold::History(HistoryConflict::Replaced | HistoryConflict::SingleReplicaBehind(_)) => {
                allowed.take_part &= !enforced.backup_history;
            }
            Hold::History(HistoryConflict::GroupBehind(_) | HistoryConflict::Rewound(_))
            | Hold::Differs { .. } => {}
        }
    }
    allowed
}

impl Hold {
    /// Returns true if this hold alone keeps the replica out of its group.
    pub(crate) fn excludes(&self, enforced: EnforcedSafeguards) -> bool {
        !allowed(std::slice::from_ref(self), enforced).take_part
    }

    /// Returns true if `roadstead fleet cluster accept-state` ends this hold.
    pub(crate) fn can_accept_state(&self, enforced: EnforcedSafeguards) -> bool {
        match self {
            Hold::History(HistoryConflict::Replaced) => !self.excludes(enforced),
            other => matches!(other, Hold::History(_)),
        }
    }
}

impl fmt::Display for Hold {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        use HistoryConflict::{GroupBehind, Replaced, Rewound, SingleReplicaBehind};
        match self {
            Hold::Quarantined => f.write_str("the cluster is quarantined"),
            Hold::Differs { verdict: DivergenceVerdict::Majority, peers } => {
                write!(f, "the replica on {peers} differs from the majority")
            }
            Hold::Differs { verdict: DivergenceVerdict::Minority, peers } => {
                write!(f, "this replica differs from the majority on {peers}")
            }
            Hold::Differs { verdict: DivergenceVerdict::Tie, peers } => {
                write!(f, "this replica differs from that on {peers}, and no state has a majority")
            }
            Hold::Outvoted => f.write_str("the replica's state differs from that of the majority"),
            Hold::SetAside { copy, .. } => {
                write!(
                    f,
                    "this replica differed from the majority or lost a tie, and was set aside as copy {copy}"
                )
            }
            Hold::Left => f.write_str("the cluster has left this cell"),
            Hold::History(Replaced) => f.write_str("the cluster was recovered without this replica"),
            Hold::History(SingleReplicaBehind(last) | GroupBehind(last) | Rewound(last)) => write!(
                f,
                "the backup has writes up to revision {last} that the replica lacks, as after a restore of an old disk"
            ),
        }
    }
}

/// Returns the findings for the holds of one replica, which has applied `revision`. The manager adds their commands.
pub(crate) fn findings(
    id: ClusterId,
    holds: &[Hold],
    enforced: EnforcedSafeguards,
    revision: u64,
    data_dir: &Path,
) -> Vec<SafeguardFinding> {
    let to_finding = |hold: &Hold| {
        let (stop, effect): (Option<Stop>, String) = match hold {
            // The manager reports these from the faults, and from the replicas that do not open.
            Hold::Quarantined | Hold::Outvoted | Hold::Left => return None,
            // The cluster runs elsewhere, so no command may be advised because of this replica's history.
            Hold::History(_) if holds.contains(&Hold::Left) => return None,

            Hold::Differs { .. } if !enforced.replica_digest => {
                (None, "nothing has stopped, because the safeguard only reports".into())
            }
            Hold::Differs { verdict: DivergenceVerdict::Tie, .. } => (
                Some(Stop::ReplicasTied),
                format!(
                    "writes have stopped, and this replica is at revision {revision}; the return of a missing replica \
                     ends the tie"
                ),
            ),
            Hold::Differs { .. } => (None, "it is being set aside".into()),
            Hold::SetAside { copy, .. } => (
                Some(Stop::ReplicaSetAside),
                format!(
                    "export the objects that only it had with `roadstead cell inspect {} --cluster {id} --set-aside \
                     {copy} -o json`",
                    data_dir.display()
                ),
            ),

            Hold::History(HistoryConflict::GroupBehind(_)) => {
                (Some(Stop::BackupConflict), "the cluster serves, but its backup is paused".into())
            }
            Hold::History(_) if !hold.excludes(enforced) => (
                Some(Stop::BackupConflict),
                "nothing has stopped, because the safeguard was not enforced".into(),
            ),
            Hold::History(HistoryConflict::Replaced) => (
                Some(Stop::ReplicaReplaced),
                "it has stopped, and is deleted if the cluster has left this cell".into(),
            ),
            Hold::History(_) => (Some(Stop::BehindBackup), "it has stopped".into()),
        };

        let is_history = matches!(hold, Hold::History(_));
        let can_accept_state = hold.can_accept_state(enforced);
        Some(SafeguardFinding {
            safeguard: if is_history { Safeguard::BackupHistory } else { Safeguard::ReplicaDigest },
            member: None,
            cluster: Some(id),
            message: format!("{hold}; {effect}"),
            remedy: FindingRemedy { stop, can_accept_state, ..FindingRemedy::default() },
        })
    };
    holds.iter().filter_map(to_finding).collect()
}

/// The holds of a cell's replicas. Every request reads it, so its lock never waits for the disk or the log.
#[derive(Default)]
pub(crate) struct Holds(RwLock<BTreeMap<ClusterId, Vec<Hold>>>);

impl Holds {
    /// Allocates nothing for a replica without holds.
    pub(crate) fn of(&self, id: ClusterId) -> Vec<Hold> {
        self.0.read().get(&id).cloned().unwrap_or_default()
    }

    pub(crate) fn all(&self) -> BTreeMap<ClusterId, Vec<Hold>> {
        self.0.read().clone()
    }

    pub(crate) fn conflict(&self, id: ClusterId) -> Option<HistoryConflict> {
        self.of(id).into_iter().find_map(|hold| match hold {
            Hold::History(conflict) => Some(conflict),
            _ => None,
        })
    }

    pub(crate) fn record(&self, id: ClusterId, hold: Hold) {
        self.update(id, |holds| match hold {
            _ if holds.contains(&hold) => {}
            // A replaced replica also fails its flushes, which says less.
            Hold::History(_) if holds.contains(&Hold::History(HistoryConflict::Replaced)) => {}
            Hold::History(_) => {
                holds.retain(|earlier| !matches!(earlier, Hold::History(_)));
                holds.push(hold);
            }
            _ => holds.push(hold),
        });
    }

    pub(crate) fn clear(&self, id: ClusterId, is_lifted: impl Fn(&Hold) -> bool) {
        self.update(id, |holds| holds.retain(|hold| !is_lifted(hold)));
    }

    /// Changes a replica's holds in one step, and logs those that begin or end. `change` runs under the list's lock.
    pub(crate) fn update(&self, id: ClusterId, change: impl FnOnce(&mut Vec<Hold>)) {
        let mut list = self.0.write();
        let before = list.remove(&id).unwrap_or_default();
        let mut after = before.clone();
        change(&mut after);
        if !after.is_empty() {
            list.insert(id, after.clone());
        }
        drop(list);

        for hold in before.iter().filter(|hold| !after.contains(hold)) {
            tracing::info!(cluster = %id, reason = %hold, "a hold on the replica has ended");
        }
        for hold in after.iter().filter(|hold| !before.contains(hold)) {
            tracing::warn!(cluster = %id, reason = %hold, "a hold on the replica has begun");
        }
    }
}
