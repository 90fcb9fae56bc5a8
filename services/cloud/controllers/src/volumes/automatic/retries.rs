//! A leader's memory of its attempts at sets: which are open, when a failed one may be repeated, and at what cost to pods.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use base_backoff::ExponentialBackoff;

use super::plan::PlanInputs;
use super::volume_of;
use super::writers::Writers;
use crate::ledger::{LedgerEntry, SnapshotReason};
use crate::volumes::{JobProgress, JobResult};

/// The last of these attempts is kept even if it is not from one moment. With [`RETRY_BACKOFF`], they outlast the
/// default grace period of a terminating pod, which cannot be paused. A set's pods are paused at most this often until
/// it succeeds.
const MAX_ATTEMPTS: u32 = 4;

/// A provider can freeze the volumes in each attempt, so a set that keeps failing must be tried rarely.
const RETRY_BACKOFF: ExponentialBackoff =
    ExponentialBackoff { initial: Duration::from_secs(5), max: Duration::from_secs(600) };

/// A scheduled set degrades the cluster's health after this many errors in a row, or after one refusal.
const ERRORS_UNTIL_REPORT: u32 = 3;

/// The reason of the error with which a provider refuses a snapshot, such as one of a volume that is being written to.
pub(super) const REFUSED: &str = "Unsupported";

/// Each collection has at most one item per volume and purpose.
#[derive(Default)]
pub(in crate::volumes) struct SetAttempts {
    /// By the set's ID.
    pub(super) open: BTreeMap<String, OpenSet>,
    /// By [`failure_key`].
    failures: BTreeMap<String, SetFailures>,
    /// The IDs of the volumes that have held up a set, and have had no snapshot since.
    pub(super) failing_volumes: BTreeSet<String>,
    /// The number of errors in a row of a scheduled set, and the last message, by the ID of one of its volumes.
    errors: BTreeMap<String, (u32, String)>,
}

/// A pending set whose members are all in the ledger.
pub(super) struct OpenSet {
    pub namespace: String,
    pub volume_ids: BTreeSet<String>,
    /// The writers before the first call.
    pub writers: Writers,
    pub accepts_separate: bool,
    /// False if certainly no snapshot has been created.
    pub may_exist: bool,
    /// A monotonic time.
    pub started_at: Duration,
}

/// The attempts at a set since its last success.
#[derive(Default)]
struct SetFailures {
    count: u32,
    pauses: u32,
    /// The monotonic time of the next attempt.
    retry_time: Duration,
}

/// Identifies a set across its attempts.
pub(super) fn failure_key<'a>(reason: SnapshotReason, volume_ids: impl Iterator<Item = &'a str>) -> String {
    format!("{reason:?}/{}", volume_ids.min().unwrap_or_default())
}

pub(super) fn reason_of(members: &[LedgerEntry]) -> SnapshotReason {
    let origin = members.iter().find_map(LedgerEntry::snapshot_origin);
    origin.map_or(SnapshotReason::Scheduled, |origin| origin.reason)
}

pub(super) fn key_of(members: &[LedgerEntry]) -> String {
    failure_key(reason_of(members), members.iter().map(volume_of))
}

pub(super) fn set_id(members: &[LedgerEntry]) -> String {
    members.iter().find_map(LedgerEntry::snapshot_set).map(|set| set.id.clone()).unwrap_or_default()
}

impl SetAttempts {
    pub(super) fn open_sets(&self) -> BTreeSet<String> {
        self.open.keys().cloned().collect()
    }

    /// Gives up the pending sets of the volume `id`. A pod could otherwise write to it and vanish between two checks.
    pub(in crate::volumes) fn interrupt(&mut self, id: &str) {
        self.open.retain(|_, open| !open.volume_ids.contains(id));
    }

    /// Forgets a set that is being deleted.
    pub(super) fn close(&mut self, members: &[LedgerEntry]) {
        self.open.remove(&set_id(members));
    }

    /// Returns the monotonic time before which the set `key` must not be tried again.
    pub(super) fn retry_time(&self, key: &str) -> Duration {
        self.failures.get(key).map(|failures| failures.retry_time).unwrap_or_default()
    }

    pub(super) fn record_failure(&mut self, members: &[LedgerEntry], now: Duration) {
        let failures = self.failures.entry(key_of(members)).or_default();
        failures.count = failures.count.saturating_add(1);
        failures.retry_time = now + RETRY_BACKOFF.after(failures.count);
    }

    pub(super) fn record_pause(&mut self, members: &[LedgerEntry]) {
        self.failures.entry(key_of(members)).or_default().pauses += 1;
    }

    pub(super) fn record_success(&mut self, members: &[LedgerEntry]) {
        self.failures.remove(&key_of(members));
        for member in members {
            self.failing_volumes.remove(volume_of(member));
        }
    }

    /// Notes the result of a step of a scheduled set for [`Self::failing_sets`].
    pub(super) fn record_result(&mut self, members: &[LedgerEntry], result: &JobResult) {
        match result {
            Ok(JobProgress::Waiting) => {}
            Ok(JobProgress::Done) => {
                self.errors.retain(|id, _| members.iter().all(|member| volume_of(member) != id.as_str()));
            }
            Err(error) => {
                let id = members.iter().map(volume_of).min().unwrap_or_default();
                let (count, message) = self.errors.entry(id.to_owned()).or_default();
                *count = count.saturating_add(if error.reason == REFUSED { ERRORS_UNTIL_REPORT } else { 1 });
                message.clone_from(&error.message);
            }
        }
    }

    /// Returns a claim and the cause of each scheduled set that keeps failing.
    pub(super) fn failing_sets(&self, claims: &BTreeMap<String, String>) -> Vec<(String, String)> {
        let mut failing = Vec::new();
        for (id, (count, message)) in &self.errors {
            if *count >= ERRORS_UNTIL_REPORT
                && let Some(claim) = claims.get(id)
            {
                failing.push((claim.clone(), format!("it could not be taken: {message}")));
            }
        }
        failing
    }

    /// Forgets the failures of the forks that have ended, and of the volumes that have left the schedule.
    pub(super) fn forget_obsolete_failures(&mut self, inputs: &PlanInputs<'_>) {
        let mut keys = BTreeSet::new();
        for id in inputs.scheduled_claims.keys() {
            keys.insert(failure_key(SnapshotReason::Scheduled, std::iter::once(id.as_str())));
        }
        for copy in inputs.outgoing {
            keys.insert(failure_key(SnapshotReason::Fork, std::iter::once(copy.volume_id.as_str())));
        }

        self.failures.retain(|key, _| keys.contains(key));
        self.errors.retain(|id, _| inputs.scheduled_claims.contains_key(id));
        self.failing_volumes.retain(|id| inputs.scheduled_claims.contains_key(id));
    }

    pub(super) fn is_last_attempt(&self, members: &[LedgerEntry]) -> bool {
        self.failures.get(&key_of(members)).is_some_and(|failures| failures.count >= MAX_ATTEMPTS - 1)
    }

    pub(super) fn has_pauses_left(&self, members: &[LedgerEntry]) -> bool {
        self.failures.get(&key_of(members)).is_none_or(|failures| failures.pauses < MAX_ATTEMPTS)
    }
}
