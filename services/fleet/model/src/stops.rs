//! The stops that wait for an operator. Each has one alert, and one command that lifts no other stop.
//!
//! The status, the CLI's questions and the console all take their texts from [`Stop::remedy`].
//! `docs/operations/stops.md` has the same list.
//!
//! Not here: the detectors, and the effects of a stop on a replica (`holds` in `cell-server`).

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::safeguards::FindingRemedy;

/// A reason why part of a fleet has stopped. Later releases may add values.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum Stop {
    /// All deletion is paused.
    Brake,
    /// Two copies of the managers' database exist.
    DatabaseCopy,
    /// A member has started on an old or cloned disk.
    DiskCopy,
    /// No other machine confirms a jump of the clock.
    ClockJump,
    /// A cluster's replicas differ, and no state has a majority.
    ReplicasTied,
    /// A cell keeps the copy of a replica that differed from the others.
    ReplicaSetAside,
    /// A cluster's only replica lacks writes that its backup has.
    BehindBackup,
    /// A cluster serves, although its backup has writes that its replicas lack.
    BackupConflict,
    /// The cluster was recovered without a replica that is still assigned to its cell.
    ReplicaReplaced,
    /// All of a cluster's replicas are damaged or on lost cells.
    ReplicasLost,
    /// Most replicas of some clusters are on lost cells.
    QuorumLost,
    /// A cluster has crashed, stalled or exhausted a shared cell.
    Quarantined,
    /// An organization has too many quarantines, because of clusters that it has deleted.
    OrganizationQuarantined,
    /// A value of a later release.
    #[serde(other)]
    Unknown,
}

/// The way to end a [`Stop`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StopRemedy {
    /// The name of the alert, without the prefix `Roadstead`.
    pub alert: &'static str,
    /// The command's words after `roadstead`. Words in capitals stand for arguments.
    pub command: &'static str,
    /// The data that the command keeps, as sentences.
    pub kept: &'static str,
    /// The data that the command loses, as sentences.
    pub lost: &'static str,
}

impl Stop {
    pub const ALL: [Stop; 13] = [
        Stop::Brake,
        Stop::DatabaseCopy,
        Stop::DiskCopy,
        Stop::ClockJump,
        Stop::ReplicasTied,
        Stop::ReplicaSetAside,
        Stop::BehindBackup,
        Stop::BackupConflict,
        Stop::ReplicaReplaced,
        Stop::ReplicasLost,
        Stop::QuorumLost,
        Stop::Quarantined,
        Stop::OrganizationQuarantined,
    ];

    /// Returns `None` only for [`Stop::Unknown`].
    pub fn remedy(self) -> Option<StopRemedy> {
        let rebuild = |alert| StopRemedy {
            alert,
            command: "fleet cluster rebuild CLUSTER --org ORG",
            kept: "Everything in the backup. A cell that is not lost keeps its replica's files in store/damaged.",
            lost: "The writes that are not in the backup.",
        };
        Some(match self {
            Stop::Brake => StopRemedy {
                alert: "BrakeApplied",
                command: "fleet brake release",
                kept: "Everything that is not due for deletion.",
                lost: "Everything that has become due meanwhile, such as deleted clusters, restore points and cloud resources.",
            },
            Stop::DatabaseCopy => StopRemedy {
                alert: "FleetOwnerConflict",
                command: "fleet take-over --config FILE",
                kept: "The database that the file names, and all clusters and backups.",
                lost: "The changes that only the other copy of the database has.",
            },
            Stop::DiskCopy => StopRemedy {
                alert: "MemberDiskConflict",
                command: "fleet choose-disk ROLE MEMBER DISK",
                kept: "The chosen disk serves. The other disks keep their files, and are refused.",
                lost: "The writes that only a refused disk has, unless a replica or a backup has them too.",
            },
            Stop::ClockJump => StopRemedy {
                alert: "ClockSkew",
                command: "fleet confirm-clock",
                kept: "Everything that has not expired by the manager's clock.",
                lost: "Everything that has expired by that clock, such as deleted clusters and restore points.",
            },
            Stop::ReplicasTied => StopRemedy {
                alert: "ReplicasDiverged",
                command: "fleet cluster choose-replica CLUSTER --org ORG --cell CELL",
                kept: "The state of the chosen cell's replica. The other cells keep a copy of theirs until you dismiss it.",
                lost: "The cluster does not get the writes that only the other replicas have.",
            },
            Stop::ReplicaSetAside => StopRemedy {
                alert: "ReplicasDiverged",
                command: "fleet cluster dismiss-copy CLUSTER --org ORG",
                kept: "The cluster and its backup, unless a purge waits for the copy. That purge continues.",
                lost: "Each set-aside copy, with the writes that only it has, once the cluster has left its cell. Export it first.",
            },
            Stop::BehindBackup | Stop::ReplicaReplaced => rebuild("BackupHistoryConflict"),
            Stop::BackupConflict => StopRemedy {
                alert: "BackupHistoryConflict",
                command: "fleet cluster accept-state CLUSTER --org ORG",
                kept: "The replicas' state. The backup's other history can be forked or restored until it expires.",
                lost: "The cluster does not get the writes that only the backup has. Its clients list again.",
            },
            Stop::ReplicasLost => rebuild("ClustersUnavailable"),
            Stop::QuorumLost => StopRemedy {
                alert: "ClustersUnavailable",
                command: "fleet recover-quorum",
                kept: "The state of each cluster's most advanced surviving replica, and its backup.",
                lost: "The writes that this replica lacks, normally none.",
            },
            Stop::Quarantined => StopRemedy {
                alert: "ClustersQuarantined",
                command: "fleet cluster release CLUSTER --org ORG",
                kept: "All of the cluster's data.",
                lost: "No data. Unless its isolation is dedicated, the cluster returns to shared cells and can harm them again.",
            },
            Stop::OrganizationQuarantined => StopRemedy {
                alert: "ClustersQuarantined",
                command: "fleet org release ORG",
                kept: "All data, and the quarantines of the clusters that are not deleted.",
                lost: "No data. The deleted clusters' quarantines stop counting against the organization.",
            },
            Stop::Unknown => return None,
        })
    }
}

impl FindingRemedy {
    /// Returns the remedy of `stop`. In its command, the value of each of `arguments` takes the place of its name.
    pub fn new(stop: Stop, arguments: &[(&str, &str)]) -> FindingRemedy {
        let Some(StopRemedy { command, kept, lost, .. }) = stop.remedy() else {
            return FindingRemedy::default();
        };
        let value = |word: &str| {
            arguments.iter().find(|(name, _)| *name == word).map(|(_, value)| (*value).to_owned())
        };
        let words: Vec<String> =
            command.split(' ').map(|word| value(word).unwrap_or_else(|| word.to_owned())).collect();

        FindingRemedy {
            stop: Some(stop),
            command: Some(format!("roadstead {}", words.join(" "))),
            kept: Some(kept.to_owned()),
            lost: Some(lost.to_owned()),
            cluster_name: value("CLUSTER"),
            organization: value("ORG"),
            ..FindingRemedy::default()
        }
    }

    /// Returns the lines that say what the command keeps and loses.
    pub fn preview(&self) -> Vec<String> {
        let kept = self.kept.iter().map(|kept| format!("Keeps: {kept}"));
        kept.chain(self.lost.iter().map(|lost| format!("Loses: {lost}"))).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_stop_has_a_shipped_alert() {
        let rules = include_str!("../../../run/packaging/monitoring/alerts.yaml");
        for stop in Stop::ALL {
            let alert = stop.remedy().unwrap().alert;
            assert!(rules.contains(&format!("alert: Roadstead{alert}\n")), "{stop:?}");
        }
    }
}
