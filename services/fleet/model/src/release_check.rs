//! Decides whether the cells that run a new version do worse than the others.
//!
//! [`ReleaseCheck`] adds up samples of the fleet's status. It does no I/O.
//!
//! Not here: taking the samples, and stopping the upgrade (`client-rest`).

use std::collections::{BTreeMap, BTreeSet};

use base_ids::Slug;

use crate::fleet::FleetRole;
use crate::status::FleetStatus;

/// A cell does worse if its share of failures exceeds this multiple of the others' share, plus a margin.
const TOLERATED_FACTOR: f64 = 2.0;

/// One lost probe stays in the status for a few samples.
const PROBE_TOLERANCE: Tolerance = Tolerance { min_failed: 6, margin: 0.02 };
/// An election fails a few requests.
const REQUEST_TOLERANCE: Tolerance = Tolerance { min_failed: 20, margin: 0.01 };

struct Tolerance {
    /// Fewer failures prove nothing.
    min_failed: u64,
    margin: f64,
}

#[derive(Debug, Clone, Copy, Default)]
struct FailureCount {
    total: u64,
    failed: u64,
}

impl FailureCount {
    fn add(&mut self, other: FailureCount) {
        self.total += other.total;
        self.failed += other.failed;
    }

    fn share(self) -> f64 {
        self.failed as f64 / self.total.max(1) as f64
    }
}

/// The failures of each shared cell since the first sample.
#[derive(Debug, Default)]
pub struct ReleaseCheck {
    upgraded: BTreeSet<Slug>,
    probes: BTreeMap<Slug, FailureCount>,
    requests: BTreeMap<Slug, FailureCount>,
    /// Each cell's counters in its previous sample.
    previous_requests: BTreeMap<Slug, FailureCount>,
}

impl ReleaseCheck {
    /// Starts a comparison of the `upgraded` cells with all other shared cells.
    pub fn new(upgraded: BTreeSet<Slug>) -> ReleaseCheck {
        ReleaseCheck { upgraded, ..ReleaseCheck::default() }
    }

    /// Returns true if no probe of an upgraded cell is failing in `status`.
    pub fn is_clean(&self, status: &FleetStatus) -> bool {
        status.probes.cells.iter().all(|cell| cell.failed == 0 || !self.upgraded.contains(&cell.name))
    }

    /// Returns true if the probes of an upgraded cell have been failing through all gateways for several seconds.
    pub fn has_lasting_failure(&self, status: &FleetStatus) -> bool {
        let whole_cells = status.probes.failures.iter().filter(|failure| failure.gateway.is_none());
        whole_cells.filter_map(|failure| failure.cell.as_ref()).any(|cell| self.upgraded.contains(cell))
    }

    /// Adds one sample.
    pub fn add(&mut self, status: &FleetStatus) {
        for cell in &status.probes.cells {
            let count =
                FailureCount { total: (cell.succeeded + cell.failed).into(), failed: cell.failed.into() };
            self.probes.entry(cell.name.clone()).or_default().add(count);
        }

        // A tenant that has taken over its dedicated cell could report anything.
        let dedicated =
            status.members.iter().filter(|member| member.role == FleetRole::Cell && member.dedicated);
        let dedicated: BTreeSet<&Slug> = dedicated.map(|member| &member.name).collect();
        for cell in status.cells.iter().filter(|cell| !dedicated.contains(&cell.name)) {
            let Some(stats) = &cell.stats else { continue };
            let current = FailureCount { total: stats.requests_total, failed: stats.server_faults_total };
            let Some(previous) = self.previous_requests.insert(cell.name.clone(), current) else { continue };

            // After a restart, the counters begin at zero.
            let added = match (
                current.total.checked_sub(previous.total),
                current.failed.checked_sub(previous.failed),
            ) {
                (Some(total), Some(failed)) => FailureCount { total, failed },
                _ => current,
            };
            self.requests.entry(cell.name.clone()).or_default().add(added);
        }
    }

    /// Describes how an upgraded cell does worse than the other cells, if one does.
    pub fn regression(&self) -> Option<String> {
        self.compare("probes", &self.probes, &PROBE_TOLERANCE)
            .or_else(|| self.compare("requests", &self.requests, &REQUEST_TOLERANCE))
    }

    fn compare(
        &self,
        noun: &str,
        counts: &BTreeMap<Slug, FailureCount>,
        tolerance: &Tolerance,
    ) -> Option<String> {
        let mut others = FailureCount::default();
        for (_, count) in counts.iter().filter(|(name, _)| !self.upgraded.contains(*name)) {
            others.add(*count);
        }

        let max_share = others.share() * TOLERATED_FACTOR + tolerance.margin;
        let is_worse =
            |count: &FailureCount| count.failed >= tolerance.min_failed && count.share() > max_share;
        let (name, count) =
            counts.iter().find(|(name, count)| self.upgraded.contains(*name) && is_worse(count))?;
        Some(format!(
            "{:.1} % of the {noun} of cell {name} failed, compared with {:.1} % on the cells with the previous version",
            count.share() * 100.0,
            others.share() * 100.0
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::probes::CellProbes;
    use crate::status::{CellStats, CellStatus};

    /// The failed probes of two, and the server faults and all 5xx errors of 100 requests, in each sample.
    type Failures = (u32, u64, f64);

    fn sample(number: u64, cells: [(&str, Failures); 2]) -> FleetStatus {
        let mut status = FleetStatus::default();
        for (name, (failed, server_faults, errors_per_second)) in cells {
            let probes = CellProbes { name: name.parse().unwrap(), succeeded: 2 - failed, failed };
            status.probes.cells.push(probes);

            // The faults from before the first sample are those of the restart.
            let stats = CellStats {
                requests_total: 1000 + number * 100,
                server_faults_total: 500 + number * server_faults,
                errors_per_second,
                ..CellStats::default()
            };
            let cell = serde_json::json!({"name": name, "zone": "a", "reachable": true, "stats": stats});
            status.cells.push(serde_json::from_value::<CellStatus>(cell).unwrap());
        }
        status
    }

    #[test]
    fn only_a_cell_that_fails_more_than_the_others_is_a_regression() {
        let healthy = (0, 0, 0.0);
        for (case, samples, new, old, expected) in [
            ("healthy", 60, healthy, healthy, None),
            ("all probes fail", 60, (2, 0, 0.0), healthy, Some("100.0 % of the probes of cell new failed")),
            ("one lost probe", 2, (1, 0, 0.0), healthy, None),
            ("probes fail everywhere", 60, (1, 0, 0.0), (1, 0, 0.0), None),
            ("requests panic", 60, (0, 5, 5.0), healthy, Some("5.0 % of the requests of cell new failed")),
            ("requests fail everywhere", 60, (0, 5, 5.0), (0, 4, 4.0), None),
            ("a tenant's webhook fails", 60, (0, 0, 90.0), healthy, None),
            ("an old cell fails", 60, healthy, (2, 50, 50.0), None),
        ] {
            let mut check = ReleaseCheck::new(BTreeSet::from(["new".parse().unwrap()]));
            (0..samples).for_each(|number| check.add(&sample(number, [("new", new), ("old", old)])));
            let actual = check.regression();
            assert_eq!(actual.as_deref().and_then(|text| text.split(',').next()), expected, "{case}");
        }
    }
}
