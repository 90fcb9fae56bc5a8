//! Turns the outcomes of one manager's probes into a report of what is failing, and for how long.
//!
//! Probes overlap and end out of order, so each counts at the time at which it started.
//!
//! Not here: what a failure means for a cluster (`verdict`).

use std::collections::{BTreeMap, HashMap, HashSet};
use std::net::SocketAddr;
use std::time::Duration;

use base_ids::{ClusterId, FleetMemberId};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

/// A failure is confirmed by two probes that started this far apart, with no success in between. An interruption of
/// five seconds cannot cause that.
pub(crate) const CONFIRMATION_TIME: Duration = Duration::from_millis(5500);

/// A result is forgotten after this time. The cluster may have become idle, or the budget may be needed elsewhere.
const RESULT_LIFETIME: Duration = Duration::from_secs(20);

/// Replaces [`RESULT_LIFETIME`] for a canary's failure, which must last until the next probe to be confirmed. With 300
/// suspect cells and 10 gateways, that takes 100 s.
const CANARY_FAILURE_LIFETIME: Duration = Duration::from_secs(900);

/// A success shows that a cell is alive for this long. The canary of a suspect cell is probed in every round.
const PROOF_LIFETIME: Duration = Duration::from_secs(3);

/// The way in which a probe has failed. If managers see different ones, the first in this order counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum FailureKind {
    /// The canary responded with 500.
    ServerError,
    /// The replica responded that it cannot serve.
    Unavailable,
    /// The gateway accepted the connection, and then closed it or sent nothing in time.
    NoResponse,
    /// The gateway or the cell does not know the cluster.
    UnknownName,
    /// The canary refused the write, usually because it is newer than this manager's credential.
    Rejected,
    /// The gateway did not accept a TCP connection.
    NoConnection,
}

impl FailureKind {
    /// Returns true if a canary that fails in this way shows that clients of its cell fail too.
    pub(crate) fn affects_clients(self) -> bool {
        matches!(self, FailureKind::ServerError | FailureKind::Unavailable | FailureKind::NoResponse)
    }

    pub(crate) fn describe(self) -> &'static str {
        match self {
            FailureKind::ServerError => "writes fail with status 500",
            FailureKind::Unavailable => "the cell cannot write",
            FailureKind::NoResponse => "no response",
            FailureKind::UnknownName => "the canary or its route is missing",
            FailureKind::Rejected => "writes are rejected",
            FailureKind::NoConnection => "no manager can connect to the gateway",
        }
    }
}

pub(crate) type ProbeOutcome = Result<(), FailureKind>;

/// An unbroken series of failed probes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Failure {
    pub(crate) kind: FailureKind,
    /// The time since the first of them started.
    pub(crate) age: Duration,
    pub(crate) is_confirmed: bool,
}

/// The probes that fail for one manager, or for all. Its JSON is read by the managers of the next and the previous
/// version.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct ProbeReport {
    /// Makes each report differ from the previous one.
    pub(crate) round: u64,
    pub(crate) gateways: BTreeMap<FleetMemberId, GatewayReport>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct GatewayReport {
    /// The address that was probed. `has_worked` says nothing about another one.
    pub(crate) address: Option<SocketAddr>,
    /// True if a probe has ever succeeded through the gateway. Until then, its advertised address may be wrong.
    pub(crate) has_worked: bool,
    /// Set while no cell responds through the gateway.
    pub(crate) failure: Option<Failure>,
    /// The canaries and the tenants' clusters that fail through it.
    pub(crate) clusters: BTreeMap<ClusterId, Failure>,
}

impl GatewayReport {
    pub(crate) fn accepts_connections(&self) -> bool {
        self.failure.is_none_or(|failure| failure.kind != FailureKind::NoConnection)
    }

    /// Returns true if a failure through this gateway says something about a cell or a cluster.
    pub(crate) fn works(&self) -> bool {
        self.accepts_connections() && self.failure.is_none_or(|failure| !failure.is_confirmed)
    }
}

/// The latest probes of one target, by the time at which they started.
#[derive(Debug, Clone, Copy, Default)]
struct ProbeHistory {
    succeeded_at: Option<Instant>,
    failed: Option<FailedProbes>,
}

#[derive(Debug, Clone, Copy)]
struct FailedProbes {
    kind: FailureKind,
    first: Instant,
    last: Instant,
}

impl ProbeHistory {
    fn record(&mut self, started: Instant, outcome: ProbeOutcome) {
        if self.succeeded_at >= Some(started) {
            return;
        }

        let Err(kind) = outcome else {
            self.succeeded_at = Some(started);
            self.forget_failures_until(started);
            return;
        };

        let is_same_cause =
            |other: FailureKind| other == kind || (other.affects_clients() && kind.affects_clients());
        match &mut self.failed {
            Some(failed) if is_same_cause(failed.kind) => {
                *failed =
                    FailedProbes { kind, first: failed.first.min(started), last: failed.last.max(started) };
            }
            Some(failed) if failed.last > started => {}
            other => *other = Some(FailedProbes { kind, first: started, last: started }),
        }
    }

    fn forget_failures_until(&mut self, time: Instant) {
        self.failed = self.failed.filter(|failed| failed.last > time).map(|failed| FailedProbes {
            first: if failed.first > time { failed.first } else { failed.last },
            ..failed
        });
    }

    fn failure(&self, now: Instant) -> Option<Failure> {
        self.failed.map(|FailedProbes { kind, first, last }| Failure {
            kind,
            age: now.duration_since(first),
            is_confirmed: last.duration_since(first) >= CONFIRMATION_TIME,
        })
    }

    fn is_current(&self, now: Instant, failure_lifetime: Duration) -> bool {
        match self.failed {
            Some(failed) => now.duration_since(failed.last) < failure_lifetime,
            None => self.succeeded_at.is_some_and(|time| now.duration_since(time) < RESULT_LIFETIME),
        }
    }
}

/// The recent probes through one gateway. The budget, [`RESULT_LIFETIME`] and the number of cells bound its size.
#[derive(Debug, Default)]
pub(crate) struct GatewayResults {
    /// Also set from the stored reports, so that it survives a restart.
    pub(crate) has_worked: bool,
    gateway: ProbeHistory,
    clusters: HashMap<ClusterId, ProbeHistory>,
}

impl GatewayResults {
    pub(crate) fn record(&mut self, cluster: ClusterId, started: Instant, outcome: ProbeOutcome) {
        self.has_worked |= outcome.is_ok();

        // The failures from an outage of the gateway say nothing about the time after it.
        let has_response = !matches!(outcome, Err(FailureKind::NoConnection | FailureKind::NoResponse));
        if has_response && self.gateway.failure(started).is_some_and(|failure| failure.is_confirmed) {
            self.clusters.values_mut().for_each(|history| history.forget_failures_until(started));
        }
        self.gateway.record(started, if has_response { Ok(()) } else { outcome });

        if outcome != Err(FailureKind::NoConnection) {
            self.clusters.entry(cluster).or_default().record(started, outcome);
        }
    }

    /// Returns true if a probe of `cluster` has just succeeded.
    pub(crate) fn has_just_reached(&self, cluster: ClusterId, now: Instant) -> bool {
        let succeeded_at = self.clusters.get(&cluster).and_then(|history| history.succeeded_at);
        succeeded_at.is_some_and(|time| now.duration_since(time) < PROOF_LIFETIME)
    }

    /// Forgets the results of all canaries except `canaries`.
    pub(crate) fn retain_canaries(&mut self, canaries: &HashSet<ClusterId>) {
        self.clusters.retain(|id, _| !id.is_canary() || canaries.contains(id));
    }

    /// Forgets the old results, and reports the failures among the others.
    pub(crate) fn report(&mut self, now: Instant) -> GatewayReport {
        if !self.gateway.is_current(now, RESULT_LIFETIME) {
            self.gateway = ProbeHistory::default();
        }
        self.clusters.retain(|id, history| {
            history.is_current(now, if id.is_canary() { CANARY_FAILURE_LIFETIME } else { RESULT_LIFETIME })
        });

        let failures = self.clusters.iter().filter_map(|(id, history)| Some((*id, history.failure(now)?)));
        GatewayReport {
            address: None,
            has_worked: self.has_worked,
            failure: self.gateway.failure(now),
            clusters: failures.collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failure_is_confirmed_by_probes_that_start_over_five_seconds_apart() {
        // The probes in the order in which they end: the second of their start, and their outcome. Each expectation
        // is the failure's age at second 20, and whether it is confirmed.
        for (probes, expected_cluster, expected_gateway) in [
            ("1ok 2timeout 7timeout", Some((18, false)), Some((18, false))),
            ("1ok 2timeout 8timeout", Some((18, true)), Some((18, true))),
            ("2timeout 5ok 8timeout", Some((12, false)), Some((12, false))),
            ("2timeout 9ok 8timeout", None, None),
            ("2timeout 8timeout 5ok", Some((12, false)), Some((12, false))),
            ("2timeout 8unavailable", Some((18, true)), None),
            ("2unknown 8unavailable", Some((12, false)), None),
            ("2refused 8refused", None, Some((18, true))),
            ("2refused 8refused 9timeout", Some((11, false)), Some((11, false))),
            ("2timeout 8timeout 9unavailable", Some((11, false)), None),
            ("0timeout", None, None),
        ] {
            let origin = Instant::now();
            let cluster = ClusterId::generate();
            let mut results = GatewayResults::default();
            for probe in probes.split(' ') {
                let outcome = match &probe[1..] {
                    "ok" => Ok(()),
                    "timeout" => Err(FailureKind::NoResponse),
                    "unavailable" => Err(FailureKind::Unavailable),
                    "unknown" => Err(FailureKind::UnknownName),
                    _ => Err(FailureKind::NoConnection),
                };
                results.record(cluster, origin + Duration::from_secs(probe[..1].parse().unwrap()), outcome);
            }

            let report = results.report(origin + Duration::from_secs(20));
            let summary = |failure: &Failure| (failure.age.as_secs(), failure.is_confirmed);
            assert_eq!(report.clusters.get(&cluster).map(summary), expected_cluster, "{probes}");
            assert_eq!(report.failure.as_ref().map(summary), expected_gateway, "{probes}");
        }
    }

    #[test]
    fn the_failure_of_a_canary_lasts_until_its_next_probe() {
        let origin = Instant::now();
        let later = origin + Duration::from_secs(100);
        let [canary, removed] = std::array::from_fn(|_| ClusterId::canary_of(base_ids::CellId::generate()));
        let mut results = GatewayResults::default();
        for id in [canary, removed, ClusterId::generate()] {
            results.record(id, origin, Err(FailureKind::Unavailable));
        }

        results.retain_canaries(&HashSet::from([canary]));
        assert_eq!(results.report(later).clusters.into_keys().collect::<Vec<_>>(), [canary]);
        results.record(canary, later, Err(FailureKind::Unavailable));
        assert!(results.report(later).clusters[&canary].is_confirmed);
        assert!(results.report(later + CANARY_FAILURE_LIFETIME).clusters.is_empty());
    }
}
