//! The health of a whole fleet, as `roadstead fleet status` and the console show it.
//!
//! [`FleetStatus::find_problems`] applies the thresholds of the shipped alert rules to one snapshot.
//!
//! Not here: history and trends, which are Prometheus's job.

use std::collections::{BTreeMap, BTreeSet};

use base_ids::{ClusterId, Slug};
use jiff::{SignedDuration, Timestamp};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::fleet::{CellResources, FleetMember, FleetRole};
use crate::health::{EdgeFault, HealthReport};
use crate::isolation::{IsolationStatus, QuarantinedCluster};
use crate::probes::ProbeStatus;
use crate::safeguards::{Brake, FindingRemedy, SafeguardFinding, SafeguardStatus};
use crate::stops::Stop;

// These thresholds match `services/run/packaging/monitoring/alerts.yaml`.
const MIN_CERTIFICATE_VALIDITY: SignedDuration = SignedDuration::from_hours(14 * 24);
const MAX_MANAGER_BACKUP_AGE_SECONDS: u64 = 3 * 3600;
const MAX_BACKUP_LAG_SECONDS: u64 = 300;
const MAX_FSYNC_SECONDS: f64 = 0.025;
const MIN_FREE_PERCENT: u64 = 10;

/// A snapshot of a fleet's health.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct FleetStatus {
    /// Conditions that need the operator's attention. Empty if the fleet is healthy.
    pub problems: Vec<FleetProblem>,
    /// The data format that the fleet writes.
    pub format: u32,
    pub members: Vec<FleetMember>,
    pub cells: Vec<CellStatus>,
    pub clusters: ClusterCounts,
    /// The members that report a broken link, a stalled disk or replicas that do not serve.
    #[serde(default)]
    pub reports: Vec<HealthReport>,
    /// The origin below which links live. Absent if the fleet offers no links.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub link_origin: Option<String>,
    /// The faults of the edges.
    #[serde(default)]
    pub edge_faults: Vec<EdgeFault>,
    /// True for a fleet that was recovered from another one's backups as an exercise.
    #[serde(default)]
    pub is_drill: bool,
    /// The mode of each safeguard.
    #[serde(default)]
    pub safeguards: Vec<SafeguardStatus>,
    /// Absent unless the brake is applied.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub brake: Option<Brake>,
    /// The disagreements that safeguards have found.
    #[serde(default)]
    pub findings: Vec<SafeguardFinding>,
    #[serde(default)]
    pub isolation: IsolationStatus,
    #[serde(default)]
    pub probes: ProbeStatus,
    /// Absent if the fleet has no backup store.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup_store: Option<BackupStoreStatus>,
    /// Time since the managers' database was last backed up. Absent if the fleet has no backup store.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub manager_backup_age_seconds: Option<u64>,
    /// Clusters whose backup failed its last test restore.
    pub backup_verification_failures: u64,
    /// The ten clusters with the most requests and the ten with the most memory, in descending order of requests.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub heaviest_clusters: Vec<HeavyCluster>,
}

/// The fleet's backup store, as one manager sees it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct BackupStoreStatus {
    pub url: String,
    /// The reason why the manager cannot read the store. Absent while it can.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
}

/// One of the clusters that cause the most load in a fleet.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct HeavyCluster {
    #[schema(value_type = String)]
    pub organization: Slug,
    #[schema(value_type = String)]
    pub name: Slug,
    pub load: ClusterLoad,
}

/// The load that a cluster causes on one cell, or on all of them.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct ClusterLoad {
    #[schema(value_type = String, format = "uuid")]
    pub id: ClusterId,
    /// Counts only the cells on which the cluster is among the ten busiest.
    pub requests_per_second: f64,
    /// The memory of the replica that uses most.
    pub memory_bytes: u64,
}

impl ClusterLoad {
    /// The length of each ranking. A cell's metrics name as many clusters.
    const MAX_RANKED: usize = 10;

    /// Combines the loads of each cluster, and returns the clusters with the most requests or the most memory, in
    /// descending order of requests.
    pub fn heaviest(loads: impl IntoIterator<Item = ClusterLoad>) -> Vec<ClusterLoad> {
        let mut totals: BTreeMap<ClusterId, ClusterLoad> = BTreeMap::new();
        for load in loads {
            let total = totals.entry(load.id).or_insert(ClusterLoad { requests_per_second: 0.0, ..load });
            total.requests_per_second += load.requests_per_second;
            total.memory_bytes = total.memory_bytes.max(load.memory_bytes);
        }
        let mut ranked: Vec<ClusterLoad> = totals.into_values().collect();
        ranked.sort_by_key(|load| std::cmp::Reverse(load.memory_bytes));
        let largest: Vec<ClusterId> =
            ranked.iter().take(ClusterLoad::MAX_RANKED).map(|load| load.id).collect();
        ranked.sort_by(|a, b| b.requests_per_second.total_cmp(&a.requests_per_second));
        let ranks = ranked.into_iter().enumerate();
        ranks
            .filter(|(rank, load)| *rank < ClusterLoad::MAX_RANKED || largest.contains(&load.id))
            .map(|(_, load)| load)
            .collect()
    }
}

/// A condition that needs the operator's attention.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct FleetProblem {
    /// The name of the corresponding alert, which is also the title of its entry in the runbook.
    pub alert: String,
    pub message: String,
    /// Present for a stop that waits for the operator.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub remedy: Option<FindingRemedy>,
}

impl FleetProblem {
    fn new(alert: &str, message: String) -> FleetProblem {
        FleetProblem { alert: format!("Roadstead{alert}"), message, remedy: None }
    }

    /// Returns the problem of the stop that `remedy` ends, or `None` if it ends none.
    pub fn of_stop(remedy: FindingRemedy, message: String) -> Option<FleetProblem> {
        let alert = remedy.stop?.remedy()?.alert;
        Some(FleetProblem { remedy: Some(remedy), ..FleetProblem::new(alert, message) })
    }
}

/// The number of clusters in each condition.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ClusterCounts {
    pub by_state: BTreeMap<String, u64>,
    /// Clusters that serve, although one of their replicas does not.
    pub degraded: u64,
    /// Clusters that do not serve.
    pub unavailable: u64,
    /// At most 20 of the clusters that do not serve, as `ORGANIZATION/NAME`.
    pub unavailable_examples: Vec<String>,
}

/// The health of one cell.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct CellStatus {
    #[schema(value_type = String)]
    pub name: Slug,
    pub zone: String,
    /// True if a manager or another cell reaches the cell.
    pub reachable: bool,
    /// Absent if the cell did not respond.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stats: Option<CellStats>,
}

/// Measurements of a cell. Rates and averages cover its last sampling interval of 15 seconds.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct CellStats {
    /// Replicas by state: `open`, `hibernated`, `closed`, `awaiting_key` or `damaged`.
    pub replicas: BTreeMap<String, u64>,
    /// Open replicas that lead their cluster.
    pub leaders: u64,
    /// Open replicas that cannot reach a quorum.
    pub replicas_without_quorum: u64,
    /// How often a replica of a multi-replica cluster became its leader since the cell started.
    pub leader_changes: u64,
    pub resources: CellResources,
    pub connections: u64,
    pub connection_limit: u64,
    /// Age of the oldest change that is not backed up.
    pub backup_lag_seconds: u64,
    pub backup_failing_clusters: u64,
    pub requests_per_second: f64,
    /// Responses with a 5xx status.
    pub errors_per_second: f64,
    /// Requests since the cell started, without probes.
    #[serde(default)]
    pub requests_total: u64,
    /// Those of them that failed because of a panic or a failure of the store, and not because of the tenant.
    #[serde(default)]
    pub server_faults_total: u64,
    /// Average time until a response's headers, without the wait for admission webhooks.
    pub average_latency_seconds: f64,
    pub average_fsync_seconds: f64,
    /// The ten open replicas with the most requests, and the ten with the most memory.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub heaviest_clusters: Vec<ClusterLoad>,
    /// The disagreements that the cell's safeguards have found.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub findings: Vec<SafeguardFinding>,
}

impl FleetStatus {
    /// Returns the conditions in this snapshot that need attention at the time `now`.
    pub fn find_problems(&self, now: Timestamp) -> Vec<FleetProblem> {
        let mut problems = self.finding_problems();
        problems.extend(self.stop_problems());
        let mut check = |is_problem: bool, alert: &str, message: String| {
            problems.extend(is_problem.then(|| FleetProblem::new(alert, message)));
        };

        for (part, is_missing) in self.missing_parts() {
            check(is_missing, "FleetIncomplete", format!("the fleet has no {part}"));
        }

        let ClusterCounts { degraded, unavailable, unavailable_examples, .. } = &self.clusters;
        let message = format!("unavailable clusters: {unavailable} ({})", unavailable_examples.join(", "));
        check(*unavailable > 0, "ClustersUnavailable", message);
        let message = format!("clusters with a replica that is missing or does not serve: {degraded}");
        check(*degraded > 0, "ClustersDegraded", message);

        for failure in &self.probes.failures {
            check(true, "ProbesFailing", failure.to_string());
        }

        let IsolationStatus { quarantined_clusters, waiting_clusters, .. } = self.isolation;
        let unlisted = quarantined_clusters.saturating_sub(self.isolation.quarantined.len() as u64);
        check(unlisted > 0, "ClustersQuarantined", format!("further quarantined clusters: {unlisted}"));
        let message = format!("clusters that wait for a dedicated cell: {waiting_clusters}");
        check(waiting_clusters > 0, "DedicatedCellNeeded", message);

        for FleetMember { role, name, online, certificate_expires_at: expiry, .. } in &self.members {
            check(!online, "MemberOffline", format!("{role} {name} sends no heartbeats"));
            let message = format!("the certificate of {role} {name} expires at {expiry:.0}");
            check(expiry.duration_since(now) < MIN_CERTIFICATE_VALIDITY, "CertificateExpiring", message);
        }

        for (alert, message) in self.reported_problems() {
            check(true, alert, message);
        }

        for CellStatus { name, reachable, stats, .. } in &self.cells {
            check(!reachable, "CellUnreachable", format!("cell {name} is unreachable"));
            for (alert, condition) in stats.iter().flat_map(CellStats::problems) {
                check(true, alert, format!("cell {name} {condition}"));
            }
        }

        if let Some(BackupStoreStatus { url, problem: Some(problem) }) = &self.backup_store {
            let message = format!("the backup store {url} is unavailable: {problem}");
            check(true, "BackupStoreUnavailable", message);
        }

        let age = self.manager_backup_age_seconds.unwrap_or(0);
        let message = format!("the managers' database has not been backed up for {} hours", age / 3600);
        check(age > MAX_MANAGER_BACKUP_AGE_SECONDS, "ManagerBackupOld", message);
        let failures = self.backup_verification_failures;
        check(
            failures > 0,
            "BackupVerificationFailed",
            format!("backups that failed a test restore: {failures}"),
        );

        let versions: Vec<&str> = self.versions().into_iter().collect();
        check(
            versions.len() > 1,
            "UpgradeUnfinished",
            format!("members run versions {}", versions.join(" and ")),
        );

        problems
    }

    /// Returns the problems of the findings. Those that one command ends, as on the cells of a tie, are one problem.
    fn finding_problems(&self) -> Vec<FleetProblem> {
        let mut problems: Vec<FleetProblem> = Vec::new();
        for SafeguardFinding { safeguard, message, remedy, .. } in &self.findings {
            if let Some(same) = problems.iter_mut().find(|problem| problem.remedy.as_ref() == Some(remedy)) {
                same.message = format!("{}; {message}", same.message);
            } else {
                let stop = FleetProblem::of_stop(remedy.clone(), message.clone());
                problems.push(stop.unwrap_or_else(|| FleetProblem::new(safeguard.alert(), message.clone())));
            }
        }
        problems
    }

    /// Returns the problems of the brake and of the quarantines.
    fn stop_problems(&self) -> Vec<FleetProblem> {
        let mut problems = Vec::new();
        if let Some(brake) = &self.brake {
            problems.extend(FleetProblem::of_stop(FindingRemedy::new(Stop::Brake, &[]), brake.to_string()));
        }

        for cluster in &self.isolation.quarantined {
            let QuarantinedCluster { organization, name, quarantine, effective_isolation, .. } = cluster;
            let place = if effective_isolation.is_dedicated() { "isolated" } else { "not isolated yet" };
            let message = format!(
                "cluster {organization}/{name} is quarantined since {:.0} and {place}, because {}",
                quarantine.since,
                quarantine.reason()
            );
            let arguments = [("CLUSTER", name.as_str()), ("ORG", organization.as_str())];
            problems
                .extend(FleetProblem::of_stop(FindingRemedy::new(Stop::Quarantined, &arguments), message));
        }

        for name in &self.isolation.quarantined_organizations {
            let message = format!(
                "the quarantines of deleted clusters count against organization {name}, so shared cells serve none of \
                 its clusters, and it cannot create any"
            );
            let remedy = FindingRemedy::new(Stop::OrganizationQuarantined, &[("ORG", name.as_str())]);
            problems.extend(FleetProblem::of_stop(remedy, message));
        }
        problems
    }

    /// Returns each part without which clusters cannot run, be reached or be recovered, or links cannot be opened, and
    /// true if it is missing.
    pub fn missing_parts(&self) -> [(&'static str, bool); 4] {
        let lacks = |role| !self.members.iter().any(|member| member.role == role && !member.dedicated);
        [
            ("cell", lacks(FleetRole::Cell)),
            ("gateway", lacks(FleetRole::Gateway)),
            ("edge", self.link_origin.is_some() && lacks(FleetRole::Edge)),
            ("backup store", self.backup_store.is_none()),
        ]
    }

    /// Returns the different versions that the members run.
    pub fn versions(&self) -> BTreeSet<&str> {
        self.members.iter().map(|member| member.build.version.as_str()).collect()
    }
}

impl CellStats {
    /// Returns the alert and a description for each threshold that is exceeded.
    fn problems(&self) -> impl Iterator<Item = (&'static str, &'static str)> {
        let has_replicas = |state: &str| self.replicas.get(state).is_some_and(|count| *count > 0);
        let is_low = |free: u64, total: u64| free < total / 100 * MIN_FREE_PERCENT;
        let CellResources {
            memory_total_bytes, memory_free_bytes, disk_total_bytes, disk_free_bytes, ..
        } = self.resources;
        let is_backup_late =
            self.backup_lag_seconds > MAX_BACKUP_LAG_SECONDS || self.backup_failing_clusters > 0;

        [
            (
                self.replicas_without_quorum > 0,
                "ReplicasWithoutQuorum",
                "has replicas that cannot reach a quorum",
            ),
            (has_replicas("damaged"), "ReplicasUnreadable", "has damaged replicas"),
            (has_replicas("awaiting_key"), "ReplicasUnreadable", "has replicas whose key is unavailable"),
            (
                is_low(disk_free_bytes, disk_total_bytes),
                "DiskAlmostFull",
                "has less than 10 % of its disk free",
            ),
            (
                is_low(memory_free_bytes, memory_total_bytes),
                "MemoryAlmostFull",
                "has less than 10 % of its memory free",
            ),
            (
                self.average_fsync_seconds > MAX_FSYNC_SECONDS,
                "SlowDisk",
                "needs more than 25 ms for an fsync",
            ),
            (self.resources.is_host_busy(), "HostBusy", "waits for a CPU at least 75 % of the time"),
            (is_backup_late, "BackupLagging", "cannot back up its clusters"),
            (
                self.connections * 5 > self.connection_limit * 4,
                "ConnectionsNearLimit",
                "is near its connection limit",
            ),
        ]
        .into_iter()
        .filter_map(|(is_problem, alert, condition)| is_problem.then_some((alert, condition)))
    }
}

#[cfg(test)]
mod tests {
    use base_ids::FleetMemberId;

    use super::*;
    use crate::health::EdgeFaultKind;
    use crate::version::BuildVersion;

    const NOW: Timestamp = Timestamp::UNIX_EPOCH;

    fn healthy() -> FleetStatus {
        let member = FleetMember {
            id: FleetMemberId::generate(),
            role: FleetRole::Cell,
            name: "a".parse().unwrap(),
            zone: "a".to_owned(),
            host: "a".to_owned(),
            dedicated: false,
            unconfined: false,
            address: String::new(),
            admin_address: String::new(),
            build: BuildVersion::current().clone(),
            certificate_expires_at: NOW + SignedDuration::from_hours(45 * 24),
            started_at: NOW,
            last_seen_at: NOW,
            online: true,
        };

        let resources = CellResources {
            memory_total_bytes: 1000,
            memory_free_bytes: 100,
            disk_total_bytes: 1000,
            disk_free_bytes: 100,
            cpu_pressure_percent: Some(74),
        };
        let stats = CellStats { resources, connections: 80, connection_limit: 100, ..CellStats::default() };
        let cell = CellStatus {
            name: member.name.clone(),
            zone: "a".to_owned(),
            reachable: true,
            stats: Some(stats),
        };

        let gateway = FleetMember { role: FleetRole::Gateway, ..member.clone() };
        FleetStatus {
            members: vec![member.clone(), member.clone(), member, gateway],
            cells: vec![cell],
            backup_store: Some(BackupStoreStatus { url: "s3://backups".to_owned(), problem: None }),
            ..FleetStatus::default()
        }
    }

    #[test]
    fn heaviest_clusters_are_the_busiest_and_the_largest() {
        let ids: Vec<ClusterId> = (0..30).map(|_| ClusterId::generate()).collect();
        let load = |index: usize, requests: usize| ClusterLoad {
            id: ids[index],
            requests_per_second: requests as f64,
            memory_bytes: 100 - index as u64,
        };
        let on_first_cell = (0..30).map(|index| load(index, index));
        let actual = ClusterLoad::heaviest(on_first_cell.chain([load(15, 100)]));
        let others = (21..30).rev().chain((0..10).rev()).map(|index| load(index, index));
        assert_eq!(actual, std::iter::once(load(15, 115)).chain(others).collect::<Vec<_>>());
    }

    #[test]
    fn each_reported_fault_names_its_member_and_a_shipped_alert() {
        let rules = include_str!("../../../run/packaging/monitoring/alerts.yaml");
        let down: fn(&mut HealthReport) = |report| report.links_down.push("a".parse().unwrap());

        type Change = fn(&mut HealthReport);
        let cases: [(FleetRole, usize, Change, &[&str]); 7] = [
            (FleetRole::Cell, 1, |report| report.disk_stalled_seconds = 9, &["DiskStalled"]),
            (FleetRole::Cell, 1, |report| report.replicas_not_serving = 1, &["ReplicasNotServing"]),
            (FleetRole::Cell, 1, |report| report.links_slow.push("a".parse().unwrap()), &["LinkDegraded"]),
            (FleetRole::Gateway, 1, |report| report.isolated = true, &["GatewayIsolated"]),
            (FleetRole::Gateway, 2, down, &["LinkDown"]),
            (FleetRole::Manager, 1, down, &["LinkDown"]),
            (FleetRole::Manager, 2, down, &["LinkDown", "ManagersDisagree"]),
        ];

        for (role, managers, change, expected) in cases {
            let mut status = healthy();
            status.members[..managers].iter_mut().for_each(|member| member.role = FleetRole::Manager);
            status.reports.push(crate::health::tests::report(role, "source"));
            change(&mut status.reports[0]);

            let problems = status.find_problems(NOW);
            let actual: Vec<&str> = problems.iter().map(|found| &found.alert["Roadstead".len()..]).collect();
            assert_eq!(actual, expected);
            for FleetProblem { alert, message, .. } in &problems {
                assert!(message.contains("source"), "{message}");
                assert!(rules.contains(&format!("alert: {alert}\n")), "{alert}");
            }
        }
    }

    #[test]
    fn each_problem_names_a_shipped_alert() {
        fn stats(status: &mut FleetStatus) -> &mut CellStats {
            status.cells[0].stats.as_mut().unwrap()
        }

        fn add_edge_fault(status: &mut FleetStatus, kind: EdgeFaultKind) {
            status.edge_faults.push(EdgeFault { name: "a".parse().unwrap(), kind, message: String::new() });
        }

        type Change = fn(&mut FleetStatus);
        let cases: [(&str, Change); 26] = [
            ("FleetIncomplete", |status| status.link_origin = Some("https://apps.example.net".to_owned())),
            ("EdgeNotFollowing", |status| add_edge_fault(status, EdgeFaultKind::NotFollowing)),
            ("EdgeCertificateInvalid", |status| add_edge_fault(status, EdgeFaultKind::CertificateInvalid)),
            ("EdgeCertificateExpiring", |status| add_edge_fault(status, EdgeFaultKind::CertificateExpiring)),
            ("FleetIncomplete", |status| status.backup_store = None),
            ("FleetIncomplete", |status| status.members.retain(|member| member.role != FleetRole::Gateway)),
            ("FleetIncomplete", |status| status.members.retain(|member| member.role != FleetRole::Cell)),
            ("ProbesFailing", |status| {
                let failure = crate::probes::ProbeFailure {
                    gateway: None,
                    cell: None,
                    reason: String::new(),
                    gateway_never_worked: false,
                };
                status.probes.failures.push(failure);
            }),
            ("ClustersUnavailable", |status| status.clusters.unavailable = 1),
            ("ClustersDegraded", |status| status.clusters.degraded = 1),
            ("ClustersQuarantined", |status| status.isolation.quarantined_clusters = 1),
            ("DedicatedCellNeeded", |status| status.isolation.waiting_clusters = 1),
            ("MemberOffline", |status| status.members[0].online = false),
            ("CertificateExpiring", |status| status.members[0].certificate_expires_at = NOW),
            ("CellUnreachable", |status| status.cells[0].reachable = false),
            ("ManagerBackupOld", |status| status.manager_backup_age_seconds = Some(4 * 3600)),
            ("BackupVerificationFailed", |status| status.backup_verification_failures = 1),
            ("UpgradeUnfinished", |status| status.members[0].build.version = "9.0.0".to_owned()),
            ("ReplicasWithoutQuorum", |status| stats(status).replicas_without_quorum = 1),
            ("ReplicasUnreadable", |status| stats(status).replicas.extend([("damaged".to_owned(), 1)])),
            ("DiskAlmostFull", |status| stats(status).resources.disk_free_bytes = 99),
            ("MemoryAlmostFull", |status| stats(status).resources.memory_free_bytes = 99),
            ("HostBusy", |status| stats(status).resources.cpu_pressure_percent = Some(75)),
            ("SlowDisk", |status| stats(status).average_fsync_seconds = 0.03),
            ("BackupLagging", |status| stats(status).backup_lag_seconds = 301),
            ("ConnectionsNearLimit", |status| stats(status).connections = 81),
        ];

        assert_eq!(healthy().find_problems(NOW), []);
        let rules = include_str!("../../../run/packaging/monitoring/alerts.yaml");
        for (alert, change) in cases {
            let mut status = healthy();
            change(&mut status);
            let actual: Vec<String> =
                status.find_problems(NOW).into_iter().map(|found| found.alert).collect();
            assert_eq!(actual, [format!("Roadstead{alert}")]);
            assert!(rules.contains(&format!("alert: Roadstead{alert}\n")), "{alert}");
        }
    }
}
