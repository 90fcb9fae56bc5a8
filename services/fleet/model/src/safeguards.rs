//! The checks that stop part of a fleet before a mistake loses data, and the operator's switches for them.
//!
//! A *safeguard* compares two sources, such as two replicas or two clocks. If they disagree, it reports a
//! [`SafeguardFinding`], and stops the work that could destroy either side. The *brake* pauses everything that
//! deletes. Start reading at [`FleetSettings::safeguard_mode`].
//!
//! Not here: the comparisons, which belong to the components that own the data.

use std::collections::BTreeSet;
use std::fmt;

use base_ids::{ClusterId, Slug};
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::fleet::FleetSettings;
use crate::stops::Stop;

/// A check that can stop part of a fleet automatically.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum Safeguard {
    /// Two copies of the managers' database use the same cells or the same backup store.
    FleetOwner,
    /// A member runs on an old or cloned disk.
    MemberIdentity,
    /// Replicas of a cluster differ at the same log position.
    ReplicaDigest,
    /// A cluster's backup has a history that its replicas lack.
    BackupHistory,
    /// A clock has jumped, or differs from the others.
    Clock,
}

impl Safeguard {
    pub const ALL: [Safeguard; 5] = [
        Safeguard::FleetOwner,
        Safeguard::MemberIdentity,
        Safeguard::ReplicaDigest,
        Safeguard::BackupHistory,
        Safeguard::Clock,
    ];

    pub fn as_str(self) -> &'static str {
        match self {
            Safeguard::FleetOwner => "fleet-owner",
            Safeguard::MemberIdentity => "member-identity",
            Safeguard::ReplicaDigest => "replica-digest",
            Safeguard::BackupHistory => "backup-history",
            Safeguard::Clock => "clock",
        }
    }

    /// Returns the name of the alert for this safeguard's findings, without the prefix `Roadstead`.
    pub fn alert(self) -> &'static str {
        match self {
            Safeguard::FleetOwner => "FleetOwnerConflict",
            Safeguard::MemberIdentity => "MemberDiskConflict",
            Safeguard::ReplicaDigest => "ReplicasDiverged",
            Safeguard::BackupHistory => "BackupHistoryConflict",
            Safeguard::Clock => "ClockSkew",
        }
    }
}

impl fmt::Display for Safeguard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// The effect of a safeguard.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum SafeguardMode {
    /// Findings raise their alert, and stop nothing.
    ReportOnly,
    Enforced,
}

/// The operator's switches, as members receive them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SafeguardSettings {
    pub brake: Option<Brake>,
    pub report_only: BTreeSet<Safeguard>,
}

impl SafeguardSettings {
    pub fn enforced(&self) -> EnforcedSafeguards {
        let [fleet_owner, member_identity, replica_digest, backup_history, clock] =
            Safeguard::ALL.map(|safeguard| !self.report_only.contains(&safeguard));
        EnforcedSafeguards { fleet_owner, member_identity, replica_digest, backup_history, clock }
    }

    pub fn set_enforced(&mut self, enforced: EnforcedSafeguards) {
        let EnforcedSafeguards { fleet_owner, member_identity, replica_digest, backup_history, clock } =
            enforced;
        let choices = Safeguard::ALL.into_iter().zip([
            fleet_owner,
            member_identity,
            replica_digest,
            backup_history,
            clock,
        ]);
        self.report_only =
            choices.filter(|(_, is_enforced)| !is_enforced).map(|(safeguard, _)| safeguard).collect();
    }
}

/// The safeguards that may stop work. One that is set to false only raises its alert.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct EnforcedSafeguards {
    /// Stops a copy of the fleet that uses the original's cells or backup store.
    #[schema(value_type = Option<bool>)]
    pub fleet_owner: bool,
    /// Refuses a member that runs on an old or cloned disk.
    #[schema(value_type = Option<bool>)]
    pub member_identity: bool,
    /// Sets aside a replica that differs from the others.
    #[schema(value_type = Option<bool>)]
    pub replica_digest: bool,
    /// Stops a replica whose backup has a history that it lacks.
    #[schema(value_type = Option<bool>)]
    pub backup_history: bool,
    /// Ignores a wrong clock, and delays deletions after an unconfirmed jump.
    #[schema(value_type = Option<bool>)]
    pub clock: bool,
}

impl Default for EnforcedSafeguards {
    fn default() -> EnforcedSafeguards {
        SafeguardSettings::default().enforced()
    }
}

/// A safeguard and the effect that it has now.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct SafeguardStatus {
    pub name: Safeguard,
    pub mode: SafeguardMode,
}

/// A request to apply the brake.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ApplyBrake {
    /// Shown to operators in the fleet's status. Tenants do not see it.
    #[schema(min_length = 1, max_length = 200)]
    pub reason: String,
}

/// The explanation for work that waits for the brake. Tenants may see it.
pub const BRAKE_MESSAGE: &str = "the fleet's operator has paused all purging and deletion";

/// A pause of all purging, pruning and deletion of cloud resources.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Brake {
    pub reason: String,
    #[schema(value_type = String, format = "date-time")]
    pub applied_at: Timestamp,
}

impl fmt::Display for Brake {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Brake { reason, applied_at } = self;
        write!(
            f,
            "the brake has paused purging, pruning and the deletion of cloud resources since {applied_at:.0} ({reason})"
        )
    }
}

/// A disagreement that a safeguard has found, and that still needs the operator.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct SafeguardFinding {
    pub safeguard: Safeguard,
    /// The name of the affected member. For a replica, that of its cell.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub member: Option<Slug>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>, format = "uuid")]
    pub cluster: Option<ClusterId>,
    /// Says what differs and what has stopped.
    pub message: String,
    #[serde(default)]
    pub remedy: FindingRemedy,
}

/// The command that ends a stop, with its arguments and its preview.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct FindingRemedy {
    /// Absent if no command is needed, or if none can help.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stop: Option<Stop>,
    /// The command line. A word in capitals stands for the operator's choice.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub command: Option<String>,
    /// The data that the command keeps.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub kept: Option<String>,
    /// The data that the command loses.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lost: Option<String>,
    /// The cells whose replica can be chosen after a tie.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub cells: Vec<String>,
    /// The ID of the member whose disk must be chosen.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub member_id: Option<String>,
    /// That member's disks. The one in use comes first, if it is known.
    pub disks: Vec<DiskCandidate>,
    /// True if accepting the state of the cluster's replicas ends the finding.
    pub can_accept_state: bool,
    /// The name of the finding's cluster, or its ID if it is deleted.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cluster_name: Option<String>,
    /// The name of the affected organization.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub organization: Option<String>,
}

/// One of the disks that claim a member's identity.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct DiskCandidate {
    pub id: String,
    pub host: String,
    /// True for the old or cloned disk.
    pub is_copy: bool,
}

impl SafeguardFinding {
    /// The metric that managers and cells export for their findings, and its description.
    pub const METRIC: (&str, &str) =
        ("roadstead_safeguard_finding", "1 for each disagreement that a safeguard has found");

    /// Bounds the series of one safeguard when a whole disk is affected.
    const MAX_SERIES: usize = 20;

    /// Returns the labels and values of [`SafeguardFinding::METRIC`]. A safeguard without findings has one series of 0.
    pub fn series(findings: &[SafeguardFinding]) -> Vec<(Vec<(&'static str, String)>, bool)> {
        let mut series = Vec::new();
        for safeguard in Safeguard::ALL {
            let name = ("safeguard", safeguard.to_string());
            let mut found = findings.iter().filter(|finding| finding.safeguard == safeguard).peekable();
            series.extend(found.peek().is_none().then(|| (vec![name.clone()], false)));

            for finding in found.take(SafeguardFinding::MAX_SERIES) {
                let member = finding.member.as_ref().map(|member| ("member", member.to_string()));
                let cluster = finding.cluster.map(|cluster| ("cluster", cluster.to_string()));
                series.push(([name.clone()].into_iter().chain(member).chain(cluster).collect(), true));
            }
        }
        series
    }
}

impl FleetSettings {
    /// Returns the effect that `safeguard` has in this fleet.
    pub fn safeguard_mode(&self, safeguard: Safeguard) -> SafeguardMode {
        if self.safeguards.report_only.contains(&safeguard) {
            SafeguardMode::ReportOnly
        } else {
            SafeguardMode::Enforced
        }
    }

    /// Returns true while nothing may be purged or pruned, and no cloud resource may be deleted.
    pub fn is_brake_applied(&self) -> bool {
        self.safeguards.brake.is_some()
    }
}
