//! Decides when changes and audit events are stored. Start at [`FlushTiming::is_due`].
//!
//! Every flush is a paid request. A cluster with working replicas in three zones needs its backup only after the loss
//! of all of them, so its flushes are spaced. Every other cluster is backed up within seconds.
//!
//! The interval counts from the last flush and not from the change, so a single change after a quiet time is still
//! stored within seconds, at no further cost.
//!
//! Not here: the polling (`timer`), and the flushes themselves (`flush` and `audit`).

use std::cell::LazyCell;
use std::collections::{HashMap, HashSet};
use std::time::Duration;

use base_ids::CellId;
use fleet_model::fleet::{DEFAULT_FLUSH_INTERVAL_SECONDS, MAX_FLUSH_INTERVAL_SECONDS};
use tokio::time::Instant;

use crate::{BackupService, OpenCluster};

/// The number of zones with a working replica from which flushes are spaced.
const MIN_ZONES: usize = 3;

/// The times that decide when the next flush of one backup or audit log starts.
#[derive(Debug, Default, Clone, Copy)]
pub(crate) struct FlushTiming {
    /// The time since which work has waited for a flush to start.
    pub(crate) pending_since: Option<Instant>,
    /// The start of the last successful flush.
    pub(crate) flushed_at: Option<Instant>,
}

impl FlushTiming {
    /// Returns true if work has waited for `delay`, so that later work could share its flush. If `may_wait` returns
    /// true, the last flush must also be `interval` ago.
    pub(crate) fn is_due(
        self,
        now: Instant,
        delay: Duration,
        interval: Duration,
        may_wait: impl FnOnce() -> bool,
    ) -> bool {
        self.pending_since.is_some_and(|since| now >= since + delay)
            && !(self.flushed_at.is_some_and(|at| now < at + interval) && may_wait())
    }
}

/// The state of the fleet for one round of the timer.
pub(crate) struct FlushRound<'a> {
    pub(crate) now: Instant,
    pub(crate) interval: Duration,
    /// The zone of each cell that works and is reachable. Most rounds do not need it.
    zones: LazyCell<CellZones, Box<dyn FnOnce() -> CellZones + 'a>>,
}

type CellZones = HashMap<CellId, String>;

impl FlushRound<'_> {
    pub(crate) fn new(backups: &BackupService, now: Instant) -> FlushRound<'_> {
        let zones = || {
            let settings = backups.link.settings.borrow();
            let with_zone = settings.cells.iter().filter(|cell| !cell.zone.is_empty());
            let zones: Vec<_> = with_zone.map(|cell| (cell.id, cell.zone.clone())).collect();
            drop(settings);
            zones.into_iter().filter(|(cell, _)| backups.peers.is_working(*cell)).collect()
        };
        FlushRound { now, interval: backups.flush_interval(), zones: LazyCell::new(Box::new(zones)) }
    }

    /// Returns true if the cluster has working replicas in three zones, and none that fails.
    pub(crate) fn is_redundant(&self, hosted: &dyn OpenCluster) -> bool {
        let group = hosted.group();
        is_redundant(&group.membership().voters, &group.working_voters(), &self.zones)
    }
}

fn is_redundant(voters: &[CellId], working_voters: &[CellId], zones: &CellZones) -> bool {
    let zone_of = |cell| zones.get(cell).filter(|_| working_voters.contains(cell));
    let zones: Option<HashSet<&String>> = voters.iter().map(zone_of).collect();
    zones.is_some_and(|zones| zones.len() >= MIN_ZONES)
}

impl BackupService {
    pub(crate) fn flush_interval(&self) -> Duration {
        let seconds =
            self.link.settings.borrow().backup.as_ref().and_then(|backup| backup.flush_interval_seconds);
        Duration::from_secs(seconds.unwrap_or(DEFAULT_FLUSH_INTERVAL_SECONDS).min(MAX_FLUSH_INTERVAL_SECONDS))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_cluster_that_may_wait_keeps_the_interval() {
        let start = Instant::now();
        let at = |second| start + Duration::from_secs(second);
        for (case, flushed_at, changed_at, may_wait, expected) in [
            ("right after a flush", Some(0), 1, true, 30),
            ("near the end of the interval", Some(0), 28, true, 32),
            ("after a quiet time", Some(0), 100, true, 104),
            ("a new leader", None, 1, true, 5),
            ("degraded", Some(0), 1, false, 5),
        ] {
            let timing = FlushTiming { pending_since: Some(at(changed_at)), flushed_at: flushed_at.map(at) };
            let is_due = |second: &u64| {
                timing.is_due(at(*second), Duration::from_secs(4), Duration::from_secs(30), || may_wait)
            };
            assert_eq!((0..200).find(is_due), Some(expected), "{case}");
        }
    }

    #[test]
    fn a_cluster_is_redundant_only_if_all_voters_work_in_three_zones() {
        let cell = |number: usize| CellId::from_uuid(uuid::Uuid::from_u128(number as u128));
        // Each letter is the zone of a voter. A capital one does not keep up, and the cell of `-` is unreachable.
        for (voters, expected) in [
            ("abc", true),
            ("abcab", true),
            ("a", false),
            ("aab", false),
            ("abC", false),
            ("ab-", false),
            ("abca-", false),
        ] {
            let select =
                |accept: fn(char) -> bool| voters.chars().enumerate().filter(move |(_, zone)| accept(*zone));
            let cells = |accept| select(accept).map(|(number, _)| cell(number)).collect::<Vec<_>>();
            let zones =
                select(|zone| zone != '-').map(|(number, zone)| (cell(number), zone.to_string())).collect();
            let actual = is_redundant(&cells(|_| true), &cells(|zone| !zone.is_uppercase()), &zones);
            assert_eq!(actual, expected, "{voters}");
        }
    }
}
