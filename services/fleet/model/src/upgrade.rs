//! Plans a rolling upgrade, and decides when it may continue and when it may be finalized.
//!
//! [`plan`] orders the members, [`health_problems`] and [`loses_quorum`] guard each step, and [`finalize`]
//! chooses the next data format. They take the last observed state of the fleet and do no I/O.
//!
//! Not here: executing the steps (`client-rest`), and the meaning of a format (`version`).

use std::collections::BTreeSet;

use base_ids::{CellId, Slug};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::CellInfo;
use crate::fleet::{FleetMember, FleetRole};
use crate::replication::{CellState, ClusterReplicas};
use crate::version::{BuildVersion, MIGRATION_ADVICE, needs_migration};

/// Maximum number of members that an error message names: about one line.
const MAX_NAMED: usize = 10;

/// The data format that the fleet writes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct FleetFormat {
    pub format: u32,
    /// The versions that the fleet's managers have run, with the formats that each supports.
    pub versions: Vec<BuildVersion>,
}

/// The effect that stopping a cell now would have, according to the replicas themselves.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct CellStopCheck {
    /// Number of replicated clusters that would have no majority of replicas that have caught up and reach each other.
    pub without_quorum: u32,
    /// IDs of up to 20 of those clusters.
    pub examples: Vec<String>,
    /// Number of clusters whose only replica is on the cell. They are unavailable while it is stopped.
    pub single_replica: u32,
    /// Number of the cell's own replicas that are not serving or have not caught up.
    pub unready_replicas: u32,
}

/// The state of the fleet on which an upgrade decides.
#[derive(Debug, Clone)]
pub struct UpgradeSnapshot {
    pub format: FleetFormat,
    pub members: Vec<FleetMember>,
    pub cells: Vec<CellInfo>,
}

/// The reason why an upgrade cannot start or cannot be finalized.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum UpgradePlanError {
    #[error(
        "version {version} cannot read data format {format}, which the fleet writes; after `fleet \
         finalize`, only versions that support this format can run"
    )]
    UnsupportedFormat { version: String, format: u32 },
    #[error("version {version} cannot run beside the members of data format {format}; {MIGRATION_ADVICE}")]
    NeedsMigration { version: String, format: u32 },
    #[error(
        "version {0} has never run in this fleet, so it is unknown whether it can read the data; check \
         `roadstead fleet members` for the spelling"
    )]
    UnknownVersion(String),
    #[error(
        "cannot switch to data format {format}: {}; upgrade or remove these members first",
        summarize(members)
    )]
    NotReady { format: u32, members: Vec<String> },
}

/// Joins the first few of `problems` into one line.
pub fn summarize(problems: &[String]) -> String {
    let named = problems[..problems.len().min(MAX_NAMED)].join(", ");
    match problems.len().saturating_sub(MAX_NAMED) {
        0 => named,
        more => format!("{named} and {more} more"),
    }
}

impl UpgradeSnapshot {
    fn cell(&self, member: &FleetMember) -> Option<&CellInfo> {
        self.cells.iter().find(|cell| member.role == FleetRole::Cell && cell.name == member.name)
    }

    /// Returns the members without the cells that the operator has given up.
    fn expected_members(&self) -> impl Iterator<Item = &FleetMember> {
        let is_lost =
            |cell: &CellInfo| cell.state == CellState::Lost && (!cell.reachable || cell.disk_stalled);
        self.members.iter().filter(move |member| !self.cell(member).is_some_and(is_lost))
    }

    /// Returns the reason why `member` is not healthy, if any.
    pub fn problem(&self, member: &FleetMember) -> Option<String> {
        if !member.online {
            Some(format!("{} {} is offline", member.role, member.name))
        } else if self.cell(member).is_some_and(|cell| !cell.reachable) {
            Some(format!("cell {} is unreachable", member.name))
        } else if self.cell(member).is_some_and(|cell| cell.disk_stalled) {
            Some(format!("the disk of cell {} is stalled", member.name))
        } else {
            None
        }
    }
}

/// Returns the members that must be restarted to reach `version`, in order: the managers, one shared cell on
/// which the version is tried, and then the other members zone by zone. A rollback goes through the zones in reverse,
/// and ends with the managers.
///
/// A rollback starts with the members that are down, whichever version they last reported, because a binary
/// that fails to start never reports its version.
///
/// # Errors
/// Fails if `version` cannot read the fleet's format, or if a rollback names a version that never ran.
pub fn plan(
    fleet: &UpgradeSnapshot,
    version: &str,
    rollback: bool,
) -> Result<Vec<FleetMember>, UpgradePlanError> {
    let mut builds = fleet.members.iter().map(|member| &member.build).chain(&fleet.format.versions);
    let format = fleet.format.format;
    // The fleet does not know the formats of a release that it has never run.
    if version == BuildVersion::current().version && needs_migration(format) {
        return Err(UpgradePlanError::NeedsMigration { version: version.to_owned(), format });
    }
    match builds.find(|build| build.version == version) {
        Some(build) if !build.supports(format) => {
            return Err(UpgradePlanError::UnsupportedFormat { version: version.to_owned(), format });
        }
        None if rollback => return Err(UpgradePlanError::UnknownVersion(version.to_owned())),
        _ => {}
    }
    let is_down = |member: &FleetMember| fleet.problem(member).is_some();
    let is_pending = |member: &&FleetMember| member.build.version != version || (rollback && is_down(member));
    let mut steps: Vec<FleetMember> = fleet.expected_members().filter(is_pending).cloned().collect();
    steps.sort_by_cached_key(|member| {
        (member.role != FleetRole::Manager, member.zone.clone(), member.role, member.name.clone())
    });
    if rollback {
        steps.reverse();
        steps.sort_by_key(|member| !is_down(member));
    } else if upgraded_cells(fleet, version).is_empty()
        && let Some(first_cell) = steps.iter().position(is_shared_cell)
    {
        let managers = steps.partition_point(|member| member.role == FleetRole::Manager);
        steps[managers..=first_cell].rotate_right(1);
    }
    Ok(steps)
}

fn is_shared_cell(member: &FleetMember) -> bool {
    member.role == FleetRole::Cell && !member.dedicated
}

/// Returns the shared cells that run `version`.
pub fn upgraded_cells(fleet: &UpgradeSnapshot, version: &str) -> BTreeSet<Slug> {
    let upgraded =
        fleet.expected_members().filter(|member| is_shared_cell(member) && member.build.version == version);
    upgraded.map(|member| member.name.clone()).collect()
}

/// Returns the reasons why the fleet is not healthy.
pub fn health_problems(fleet: &UpgradeSnapshot) -> Vec<String> {
    fleet.expected_members().filter_map(|member| fleet.problem(member)).collect()
}

/// Returns true if a replicated cluster has no majority of ready replicas without the cell `stopped`. During a
/// change, both the old and the new voters need one.
pub fn loses_quorum(replicas: &ClusterReplicas, stopped: CellId, is_ready: impl Fn(CellId) -> bool) -> bool {
    [&replicas.leaving, &replicas.joining].into_iter().any(|changing| {
        let voters = [&replicas.members[..], changing].concat();
        let ready = voters.iter().filter(|cell| **cell != stopped && is_ready(**cell)).count();
        voters.len() > 1 && ready * 2 <= voters.len()
    })
}

/// Returns the format that the fleet writes after finalization: the newest one that any member supports.
///
/// # Errors
/// Fails if that is a new format, and a member does not support it or is offline. An offline member may have
/// been rolled back since its last report.
pub fn finalize(members: &[FleetMember], current: u32) -> Result<u32, UpgradePlanError> {
    let format = members.iter().map(|member| member.build.max_format).fold(current, u32::max);
    let problem = |member: &FleetMember| {
        let FleetMember { role, name, build, .. } = member;
        if !build.supports(format) {
            Some(format!("{role} {name} runs version {}", build.version))
        } else {
            (!member.online).then(|| format!("{role} {name} is offline"))
        }
    };
    let members: Vec<String> = members.iter().filter_map(problem).collect();
    if format == current || members.is_empty() {
        Ok(format)
    } else {
        Err(UpgradePlanError::NotReady { format, members })
    }
}

#[cfg(test)]
mod tests {
    use base_ids::FleetMemberId;

    use super::*;
    use crate::placement::tests::id;

    fn build(number: u32) -> BuildVersion {
        BuildVersion { version: number.to_string(), min_format: 1, max_format: number }
    }

    /// One word per member: its name (first letter of the role, then the zone), `=`, and its version. Version
    /// N supports formats 1 to N. Flags: `O` offline, `U` unreachable, `X` lost.
    fn fleet(members: &str, format: u32) -> UpgradeSnapshot {
        let format = FleetFormat { format, versions: vec![build(1)] };
        let mut fleet = UpgradeSnapshot { format, members: Vec::new(), cells: Vec::new() };
        for word in members.split(' ') {
            let (name, rest) = word.split_once('=').unwrap();
            let role = FleetRole::ALL.into_iter().find(|role| role.as_str()[..1] == name[..1]).unwrap();
            let member = serde_json::json!({
                "id": FleetMemberId::generate(), "role": role, "name": name, "zone": name[1..2], "host": name,
                "address": "", "admin_address": "", "build": build(rest[..1].parse().unwrap()),
                "certificate_expires_at": "2027-01-01T00:00:00Z", "started_at": "2026-01-01T00:00:00Z",
                "last_seen_at": "2026-01-01T00:00:00Z", "online": !rest.contains(['O', 'X']),
            });
            fleet.members.push(serde_json::from_value(member).unwrap());
            let cell = serde_json::json!({
                "id": id(0), "name": name, "clusters": 0, "reachable": !rest.contains(['U', 'X']),
                "state": if rest.contains('X') { "lost" } else { "active" },
            });
            fleet.cells.extend((role == FleetRole::Cell).then(|| serde_json::from_value(cell).unwrap()));
        }
        fleet
    }

    #[test]
    fn managers_go_first_and_then_one_zone_after_the_other() {
        for (members, format, version, rollback, expected) in [
            ("gb=1 cb=1 ca2=1 mb=1 pa=1 ga=1 ca1=1 ma=1", 1, "2", false, "ma mb ca1 ca2 ga pa cb gb"),
            ("eb=1 ea=1 gb=1 ga=1 cb=1 ma=1", 1, "2", false, "ma cb ga ea gb eb"),
            ("gb=2 cb=2 ca=2 mb=2 ma=2", 1, "1", true, "gb cb ca mb ma"),
            ("ma=2 ca=2 cb=1 cc=1X", 1, "2", false, "cb"),
            ("ma=1 ga=1 cb=1 cc=1", 1, "2", false, "ma cb ga cc"),
            ("ma=2 ga=1 cb=2 cc=1", 1, "2", false, "ga cc"),
            ("ma=2 ca=2", 2, "2", false, ""),
            ("ma=2 ca=2 cb=1O cc=1", 1, "1", true, "cb ca ma"),
            ("ma=2 ca=2U cb=2", 1, "1", true, "ca cb ma"),
            ("ma=2 ca=2", 2, "1", true, r#"UnsupportedFormat { version: "1", format: 2 }"#),
            ("ma=2 ca=2", 2, "1", false, r#"UnsupportedFormat { version: "1", format: 2 }"#),
            (
                "ma=2 ca=2",
                2,
                env!("CARGO_PKG_VERSION"),
                false,
                concat!(r#"NeedsMigration { version: ""#, env!("CARGO_PKG_VERSION"), r#"", format: 2 }"#),
            ),
            ("ma=2 ca=2", 1, "0", true, r#"UnknownVersion("0")"#),
        ] {
            let actual = match plan(&fleet(members, format), version, rollback) {
                Ok(steps) => steps.iter().map(|member| member.name.as_str()).collect::<Vec<_>>().join(" "),
                Err(error) => format!("{error:?}"),
            };
            assert_eq!(actual, expected, "{members}");
        }
    }

    #[test]
    fn offline_and_unreachable_members_are_problems_but_lost_cells_are_not() {
        let fleet = fleet("ga=1O ma=1 ca=1U cb=1X", 1);
        assert_eq!(health_problems(&fleet), ["gateway ga is offline", "cell ca is unreachable"]);
    }

    #[test]
    fn a_cell_may_stop_if_the_other_replicas_form_a_majority() {
        // One letter per cell: member, joining or leaving, in uppercase if it is ready. The first cell stops.
        for (layout, expected) in [
            ("M", false),
            ("MM", true),
            ("MMM", false),
            ("mMM", false),
            ("MMm", true),
            ("MMMMm", false),
            ("MMMmm", true),
            ("MMLJ", false),
            ("MMLj", true),
            ("MMlJ", true),
        ] {
            let cells = |letters: &str| -> Vec<CellId> {
                layout.match_indices(|letter| letters.contains(letter)).map(|(index, _)| id(index)).collect()
            };
            let members = cells("mM");
            let joining = cells("jJ");
            let leaving = cells("lL");
            let replicas = ClusterReplicas { members, joining, leaving, ..ClusterReplicas::default() };

            assert_eq!(
                loses_quorum(&replicas, id(0), |cell| cells("MJL").contains(&cell)),
                expected,
                "{layout}"
            );
        }
    }

    #[test]
    fn finalizing_needs_every_member() {
        for (members, current, expected) in [
            ("ma=2 ca=2", 1, "2"),
            ("ma=1 ca=1O", 1, "1"),
            ("ma=2 ca=2", 2, "2"),
            ("ma=2 ca=1 ga=2O", 1, "format 2: cell ca runs version 1, gateway ga is offline; upgrade"),
        ] {
            match finalize(&fleet(members, current).members, current) {
                Ok(format) => assert_eq!(format.to_string(), expected),
                Err(error) => assert!(expected.len() > 1 && error.to_string().contains(expected), "{error}"),
            }
        }
    }
}
