//! Decides from all managers' reports and from the cells' own reports which clusters are unavailable. It does no I/O.
//!
//! A cluster is unavailable while none of its replicas can serve, while requests fail through a gateway that accepts
//! connections, and while no gateway accepts connections. Most clusters are never probed in time, so the canaries stand
//! in for them.
//!
//! Not here: how long that must last to be an outage (`manager_lifecycle::outages`).

use std::collections::HashSet;
use std::time::Duration;

use base_ids::{CellId, ClusterId, FleetMemberId, Slug};
use fleet_model::probes::{CellProbes, ProbeFailure, ProbeStatus};
use manager_lifecycle::observe::{ReplicaOutage, is_unavailable};

use crate::results::{CONFIRMATION_TIME, Failure, FailureKind, GatewayReport, ProbeReport};

/// More failures would not help to find the cause, and each is a series of a metric.
const MAX_LISTED_FAILURES: usize = 50;

/// A replica to which gateways send clients, as the cells report it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ReportedReplica {
    /// The canary of its cell.
    pub(crate) canary: ClusterId,
    pub(crate) is_leader: bool,
    pub(crate) outage: Option<ReplicaOutage>,
}

/// Returns the failures on which all managers agree. A failure that only one of them sees is a fault of its own link.
/// A manager's results for a gateway are ignored if it cannot connect to that gateway.
pub(crate) fn agreed(own: &ProbeReport, others: &[ProbeReport]) -> ProbeReport {
    let merge = |(id, own_view): (&FleetMemberId, &GatewayReport)| {
        let other_views = others.iter().filter_map(|report| report.gateways.get(id));
        let mut views: Vec<&GatewayReport> = std::iter::once(own_view).chain(other_views).collect();
        let has_worked = views.iter().any(|view| view.has_worked);
        if views.iter().any(|view| view.accepts_connections()) {
            views.retain(|view| view.accepts_connections());
        }

        let clusters = views.iter().take(1).flat_map(|view| view.clusters.keys()).filter_map(|cluster| {
            let failures = views.iter().map(|view| view.clusters.get(cluster).copied());
            Some((*cluster, common_failure(failures)?))
        });
        let failure = common_failure(views.iter().map(|view| view.failure));
        (*id, GatewayReport { address: own_view.address, has_worked, failure, clusters: clusters.collect() })
    };
    ProbeReport { round: own.round, gateways: own.gateways.iter().map(merge).collect() }
}

fn common_failure(failures: impl Iterator<Item = Option<Failure>>) -> Option<Failure> {
    let combine = |first: Option<Failure>, second: Option<Failure>| {
        let (first, second) = first.zip(second)?;
        let age = first.age.min(second.age);
        // Another manager's report is up to two seconds old, so its own confirmation would come too late.
        let is_confirmed = (first.is_confirmed || second.is_confirmed) && age >= CONFIRMATION_TIME;
        Some(Failure { kind: first.kind.min(second.kind), age, is_confirmed })
    };
    failures.reduce(combine).flatten()
}

fn confirmed(failure: Option<&Failure>) -> Option<Failure> {
    failure.filter(|failure| failure.is_confirmed).copied()
}

/// Returns the shortest of `ages`, unless one is missing.
fn common_age(ages: impl Iterator<Item = Option<Duration>>) -> Option<Duration> {
    ages.collect::<Option<Vec<Duration>>>()?.into_iter().min()
}

/// Returns the time for which the gateways have made all clusters unavailable, if they do.
pub(crate) fn fleet_outage(report: &ProbeReport) -> Option<Duration> {
    let age = |gateway: &GatewayReport| confirmed(gateway.failure.as_ref()).map(|failure| failure.age);
    let proven = || report.gateways.values().filter(|gateway| gateway.has_worked);
    if report.gateways.values().any(GatewayReport::accepts_connections) {
        proven().filter(|gateway| gateway.accepts_connections()).filter_map(age).max()
    } else {
        common_age(proven().map(age))
    }
}

/// Returns the time for which a cluster is known to have been unavailable, if it is. See also [`fleet_outage`].
pub(crate) fn cluster_outage(
    report: &ProbeReport,
    cluster: ClusterId,
    replicas: &[ReportedReplica],
) -> Option<Duration> {
    let outages: Vec<ReplicaOutage> = replicas.iter().filter_map(|replica| replica.outage).collect();
    let reported = is_unavailable(&outages, replicas.len()).then_some(Duration::ZERO);
    let gateways = report.gateways.values().filter(|gateway| gateway.has_worked && gateway.works());
    gateways.map(|gateway| outage_through(gateway, cluster, replicas)).fold(reported, Option::max)
}

fn outage_through(
    gateway: &GatewayReport,
    cluster: ClusterId,
    replicas: &[ReportedReplica],
) -> Option<Duration> {
    let canary = |replica: &ReportedReplica| {
        confirmed(gateway.clusters.get(&replica.canary)).filter(|failure| failure.kind.affects_clients())
    };
    let unusable_for = |replica: &ReportedReplica| {
        canary(replica).map(|failure| failure.age).or(replica.outage.map(|_| Duration::ZERO))
    };
    let no_replica = common_age(replicas.iter().map(unusable_for));

    // The gateway prefers the leader, and does not leave a cell that responds with errors.
    let leader = replicas.iter().find(|replica| replica.is_leader && replica.outage.is_none());
    let broken_leader = leader.and_then(canary).filter(|failure| failure.kind == FailureKind::ServerError);

    // While all of its cells are healthy, a cluster is silent only if its tenant has used up its connections or its
    // share of the CPU.
    let probed = confirmed(gateway.clusters.get(&cluster)).and_then(|failure| match failure.kind {
        FailureKind::NoResponse => {
            replicas.iter().filter_map(unusable_for).max().map(|age| age.min(failure.age))
        }
        _ => Some(failure.age),
    });

    no_replica.max(broken_leader.map(|failure| failure.age)).max(probed)
}

/// Describes the probes for the fleet's status. Also returns the cells that respond through no gateway that works.
///
/// `cells` has the ID, the canary and the name of each shared cell.
pub(crate) fn status(
    report: &ProbeReport,
    gateways: &[(FleetMemberId, &Slug)],
    cells: &[(CellId, ClusterId, &Slug)],
) -> (ProbeStatus, HashSet<CellId>) {
    let mut status = ProbeStatus::default();
    let is_proven = |id: &FleetMemberId| report.gateways.get(id).is_some_and(|gateway| gateway.has_worked);
    let proven: Vec<&Slug> = gateways.iter().filter(|(id, _)| is_proven(id)).map(|(_, name)| *name).collect();
    let mut list = |gateway: Option<&Slug>, cell: Option<&Slug>, failure: Failure| {
        let reason = failure.kind.describe().to_owned();
        let gateway_never_worked = gateway.map_or(proven.is_empty(), |name| !proven.contains(&name));
        let gateway = gateway.cloned();
        let cell = cell.cloned();
        status.failures.push(ProbeFailure { gateway, cell, reason, gateway_never_worked });
    };

    let mut working = Vec::new();
    for (id, name) in gateways {
        let Some(gateway) = report.gateways.get(id) else { continue };
        match confirmed(gateway.failure.as_ref()) {
            Some(failure) => list(Some(*name), None, failure),
            None => working.extend(gateway.works().then_some((*name, gateway))),
        }
    }

    let mut unresponsive = HashSet::new();
    let mut counts = Vec::new();
    for (id, canary, name) in cells {
        let mut failures: Vec<(&Slug, Failure)> = working
            .iter()
            .filter_map(|(gateway, view)| Some((*gateway, *view.clusters.get(canary)?)))
            .collect();
        let failed = failures.len() as u32;
        counts.push(CellProbes { name: Slug::clone(name), succeeded: working.len() as u32 - failed, failed });

        failures.retain(|(_, failure)| failure.is_confirmed);
        match failures.first() {
            Some((_, failure)) if failures.len() == working.len() => {
                list(None, Some(*name), *failure);
                unresponsive.extend((failure.kind == FailureKind::NoResponse).then_some(*id));
            }
            _ => failures.iter().for_each(|(gateway, failure)| list(Some(*gateway), Some(*name), *failure)),
        }
    }

    status.cells = counts;
    // The failures that stop an upgrade must not be cut off.
    status.failures.sort_by_key(|failure| failure.gateway_never_worked);
    status.failures.truncate(MAX_LISTED_FAILURES);
    (status, unresponsive)
}

#[cfg(test)]
mod tests {
    use super::*;

    const AGE: Duration = Duration::from_secs(9);

    /// Two gateways, three cells and one cluster.
    struct TestFleet {
        gateways: [FleetMemberId; 2],
        cells: [CellId; 3],
        cluster: ClusterId,
    }

    impl TestFleet {
        fn new() -> TestFleet {
            TestFleet {
                gateways: std::array::from_fn(|_| FleetMemberId::generate()),
                cells: std::array::from_fn(|_| CellId::generate()),
                cluster: ClusterId::generate(),
            }
        }

        /// Parses one manager's report. It has one word for each gateway, with one letter each for the gateway itself,
        /// the three canaries and the cluster. A capital letter is a confirmed failure: `C` no connection, `T` no
        /// response, `U` unavailable, `E` server error, `N` unknown name. `?` marks a gateway that has never worked.
        fn report(&self, text: &str) -> ProbeReport {
            let failure = |letter: char| {
                let kind = match letter.to_ascii_uppercase() {
                    'C' => FailureKind::NoConnection,
                    'T' => FailureKind::NoResponse,
                    'U' => FailureKind::Unavailable,
                    'E' => FailureKind::ServerError,
                    'N' => FailureKind::UnknownName,
                    _ => return None,
                };
                Some(Failure { kind, age: AGE, is_confirmed: letter.is_ascii_uppercase() })
            };
            let view = |word: &str| {
                let targets = self.cells.map(ClusterId::canary_of).into_iter().chain([self.cluster]);
                let clusters =
                    targets.zip(word.chars().skip(1)).filter_map(|(id, letter)| Some((id, failure(letter)?)));
                GatewayReport {
                    address: None,
                    has_worked: !word.ends_with('?'),
                    failure: word.chars().next().and_then(failure),
                    clusters: clusters.collect(),
                }
            };
            ProbeReport {
                round: 0,
                gateways: self.gateways.into_iter().zip(text.split(' ').map(view)).collect(),
            }
        }

        /// Parses the reports of the managers, which are separated by a slash, as they pass through the database.
        fn agreed(&self, text: &str) -> ProbeReport {
            let stored = text.split(" / ").map(|text| serde_json::to_string(&self.report(text)).unwrap());
            let reports: Vec<ProbeReport> = stored.map(|json| serde_json::from_str(&json).unwrap()).collect();
            agreed(&reports[0], &reports[1..])
        }
    }

    #[test]
    fn a_cluster_is_unavailable_while_its_clients_fail() {
        let fleet = TestFleet::new();
        let just_now = Some(Duration::ZERO);

        // The replicas: `l` leads, `s` serves, `n` does not serve, `d` is down.
        for (case, replicas, reports, expected) in [
            ("healthy", "lss", "..... ..... / ..... .....", None),
            ("one cell is down", "dls", ".T... .T...", None),
            ("two cells are down", "dds", "..... .....", just_now),
            ("no replica serves", "nnn", "..... .....", just_now),
            ("one replica serves", "nnl", "..... .....", None),
            ("a gateway is paused", "lss", "TTTTT ..... / TTTTT .....", Some(AGE)),
            ("a gateway has just paused", "lss", "ttttt .....", None),
            ("a gateway is stopped", "lss", "C.... .....", None),
            ("all gateways are stopped", "lss", "C.... C.... / C.... C....", Some(AGE)),
            ("the managers have never reached a gateway", "lss", "C....? C....?", None),
            ("one manager is cut off", "lss", "C.... C.... / ..... .....", None),
            ("one manager's link loses data", "lss", "TTTTT ..... / ..... .....", None),
            (
                "only the other manager reaches the paused gateway",
                "lss",
                "C.... ..... / TTTTT .....",
                Some(AGE),
            ),
            ("a gateway reaches one replica", "lss", ".TT.. .....", None),
            ("a gateway reaches only a replica that does not serve", "lsn", ".TT.. .....", just_now),
            ("a gateway does not reach the only replica", "s", ".T... .....", Some(AGE)),
            ("the canary is missing", "s", ".N... .N...", None),
            ("the leader's cell returns errors", "lss", ".E... .E...", Some(AGE)),
            ("a follower's cell returns errors", "sls", ".E... .E...", None),
            ("a gateway stays with a replica that does not serve", "lss", "....U .....", Some(AGE)),
            ("a gateway lacks the route", "lss", "....N .....", Some(AGE)),
            ("the tenant has used up its connections", "lss", "....T ....T", None),
            ("a gateway stays with a cell that is down", "dls", ".T..T .T...", Some(AGE)),
        ] {
            let replica = |(cell, letter): (CellId, char)| {
                let outage = match letter {
                    'n' => Some(ReplicaOutage::NotServing),
                    'd' => Some(ReplicaOutage::Unreachable),
                    _ => None,
                };
                ReportedReplica { canary: ClusterId::canary_of(cell), is_leader: letter == 'l', outage }
            };
            let replicas: Vec<ReportedReplica> =
                fleet.cells.into_iter().zip(replicas.chars()).map(replica).collect();

            let report = fleet.agreed(reports);
            let actual = fleet_outage(&report).or_else(|| cluster_outage(&report, fleet.cluster, &replicas));
            assert_eq!(actual, expected, "{case}");
        }
    }

    #[test]
    fn status_names_the_gateway_the_cell_or_the_path() {
        let fleet = TestFleet::new();
        let names: [Slug; 3] = ["a", "b", "c"].map(|name| name.parse().unwrap());
        let gateways: Vec<_> = fleet.gateways.into_iter().zip(&names).collect();
        let cells: Vec<_> = fleet
            .cells
            .into_iter()
            .zip(&names)
            .map(|(id, name)| (id, ClusterId::canary_of(id), name))
            .collect();

        // The last two values concern cell `a`: its failed probes, and whether it is unresponsive.
        for (reports, expected, failed, is_unresponsive) in [
            (".t... .....", "", 1, false),
            (".T... .T... / ..... .....", "", 0, false),
            ("TTTT. .....", "probes through gateway a fail: no response", 0, false),
            (".T... .T...", "probes of cell a fail: no response", 2, true),
            (".E... .E...", "probes of cell a fail: writes fail with status 500", 2, false),
            ("..... .T...", "probes of cell a through gateway b fail: no response", 1, false),
        ] {
            let (status, unresponsive) = status(&fleet.agreed(reports), &gateways, &cells);
            let messages: Vec<String> = status.failures.iter().map(ToString::to_string).collect();
            assert_eq!(messages.join("; "), expected, "{reports}");
            assert_eq!(
                (status.cells[0].failed, unresponsive.contains(&fleet.cells[0])),
                (failed, is_unresponsive),
                "{reports}"
            );
        }
    }

    #[test]
    fn status_marks_a_gateway_that_has_never_worked() {
        let fleet = TestFleet::new();
        let names: [Slug; 2] = ["a", "b"].map(|name| name.parse().unwrap());
        let gateways: Vec<_> = fleet.gateways.into_iter().zip(&names).collect();

        let (status, _) = status(&fleet.agreed("C....? C...."), &gateways, &[]);
        let actual: Vec<_> = status
            .failures
            .iter()
            .map(|failure| (failure.gateway.as_ref(), failure.gateway_never_worked))
            .collect();
        assert_eq!(actual, [(Some(&names[1]), false), (Some(&names[0]), true)]);
    }
}
