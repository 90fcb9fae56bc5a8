//! Decides which automatic snapshots are deleted, finished and started. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use base_clock::Timestamp;
use cloud_interface::{ResourceKind, VolumeCopy, VolumeSnapshotSettings};

use super::retries::reason_of;
use super::writers::MountingPod;
use crate::ledger::{LedgerEntry, SetConsistency, SnapshotReason};
use crate::snapshot_sets::{ATTEMPT_INFIX, RecordedSet, is_snapshot_for, recorded_sets};
use crate::volumes::resources::fields_of;

/// The time after its retention for which a set stays for a pending claim. Every editor of a namespace can create one.
const MAX_EXPIRY_DELAY: Duration = Duration::from_secs(24 * 3600);

/// The facts from which the plans decide.
#[derive(Clone, Copy)]
pub(super) struct PlanInputs<'a> {
    pub entries: &'a [LedgerEntry],
    /// The claim of each bound volume, by the volume's ID. Empty without a schedule.
    pub scheduled_claims: &'a BTreeMap<String, String>,
    /// The IDs of the pending sets that this leader has watched since their start.
    pub open_sets: &'a BTreeSet<String>,
    pub settings: VolumeSnapshotSettings,
    pub last_snapshot_retention: Duration,
    pub outgoing: &'a [VolumeCopy],
    /// Shifts the schedule, so that the clusters of a fleet do not all call the cloud in the same second.
    pub offset_seconds: u32,
    pub now: Timestamp,
    /// See `CloudControllerConfig::pruning_time`.
    pub pruning_time: Option<Timestamp>,
}

/// An action on the members of a set that is in the ledger.
#[derive(Debug)]
pub(super) enum SetAction {
    /// Takes the snapshots, or checks whether they have become ready.
    Finish(Vec<LedgerEntry>),
    Delete(Vec<LedgerEntry>),
}

/// The volumes that can be in one set: they have the same purpose, namespace and provider. At least one is due.
#[derive(Debug)]
pub(super) struct SnapshotRequest {
    pub reason: SnapshotReason,
    pub namespace: String,
    /// True if the user has accepted a set that is not from one moment, so that it is not worth a retry.
    pub accepts_separate: bool,
    pub candidates: Vec<Candidate>,
}

#[derive(Debug, Clone)]
pub(super) struct Candidate {
    pub volume: LedgerEntry,
    /// The claim's name, without its namespace.
    claim: String,
    /// The client token of the new snapshot.
    pub token: String,
    need: SnapshotNeed,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum SnapshotNeed {
    Due,
    /// It has a snapshot from this period, and gets another only in a set with a volume that is due.
    Current,
    /// Its latest snapshot is not ready.
    Busy,
}

/// Returns the actions on the sets that are in the ledger.
pub(super) fn plan_recorded(inputs: &PlanInputs<'_>) -> Vec<SetAction> {
    let sets = recorded_sets(inputs.entries);
    let mut actions = Vec::new();
    for set in sets.iter().filter(|set| set.reason() != SnapshotReason::Requested) {
        let members = || set.members.iter().map(|member| (*member).clone());
        if is_abandoned(inputs, set) {
            actions.push(SetAction::Delete(members().collect()));
            continue;
        }

        // A VolumeSnapshotContent can name a member with the policy `Retain`. Only that member stays.
        let expires = |member: &LedgerEntry| !fields_of(member).retain;
        if set.members.iter().copied().any(expires) && has_expired(inputs, set, &sets) {
            actions.push(SetAction::Delete(members().filter(expires).collect()));
        } else if !set.is_ready() {
            actions.push(SetAction::Finish(members().collect()));
        }
    }
    actions
}

/// Returns true for a set that can never be of use.
fn is_abandoned(inputs: &PlanInputs<'_>, set: &RecordedSet<'_>) -> bool {
    let is_open = set.record().is_some_and(|record| inputs.open_sets.contains(&record.id));
    if set.consistency() == Some(SetConsistency::Pending) && !is_open {
        return true;
    }

    match set.reason() {
        SnapshotReason::Fork => !set.is_whole() || !is_needed_by_fork(inputs, set),
        // The ready rest of a set still has the data of its own volumes, so it stays until it expires.
        _ => !set.is_whole() && !set.is_ready(),
    }
}

fn is_needed_by_fork(inputs: &PlanInputs<'_>, set: &RecordedSet<'_>) -> bool {
    set.members.iter().any(|member| inputs.outgoing.iter().any(|copy| is_snapshot_for(member, copy)))
}

fn retention_of(inputs: &PlanInputs<'_>, reason: SnapshotReason) -> Duration {
    match reason {
        SnapshotReason::BeforeDeletion => inputs.last_snapshot_retention,
        _ => inputs.settings.retention(),
    }
}

/// Returns true if the deletion of these members of a set still waits for the claims that name their mirrors.
pub(super) fn may_stay_for_claims(inputs: &PlanInputs<'_>, members: &[LedgerEntry]) -> bool {
    let lifetime = retention_of(inputs, reason_of(members)) + MAX_EXPIRY_DELAY;
    members
        .iter()
        .any(|member| inputs.now < member.created_at.saturating_add(lifetime).unwrap_or(Timestamp::MAX))
}

fn has_expired(inputs: &PlanInputs<'_>, set: &RecordedSet<'_>, sets: &[RecordedSet<'_>]) -> bool {
    let retention = retention_of(inputs, set.reason());
    let expires_at = set.created_at().saturating_add(retention).unwrap_or(Timestamp::MAX);

    inputs.pruning_time.is_some_and(|time| expires_at <= time)
        && !is_needed_by_fork(inputs, set)
        && !is_last_good(inputs, set, sets)
}

/// If the schedule has been failing for the whole retention, a volume's last usable set is still worth having. So is
/// its last set from one moment.
fn is_last_good(inputs: &PlanInputs<'_>, set: &RecordedSet<'_>, sets: &[RecordedSet<'_>]) -> bool {
    let is_one_moment = |set: &RecordedSet<'_>| set.consistency() == Some(SetConsistency::OneMoment);
    let is_replaced = |id: &str| {
        scheduled_sets_of(sets, id).into_iter().any(|other| {
            other.is_ready()
                && other.created_at() > set.created_at()
                && (is_one_moment(other) || !is_one_moment(set))
        })
    };

    let mut ids = set.origins().map(|origin| origin.volume_id.as_str());
    set.is_usable() && ids.any(|id| inputs.scheduled_claims.contains_key(id) && !is_replaced(id))
}

/// Returns the whole scheduled sets that have the volume `id`.
fn scheduled_sets_of<'a, 'b>(sets: &'a [RecordedSet<'b>], id: &str) -> Vec<&'a RecordedSet<'b>> {
    sets.iter()
        .filter(|set| set.reason() == SnapshotReason::Scheduled && set.is_whole() && set.has_volume(id))
        .collect()
}

/// Returns the volumes that need a new snapshot. [`SnapshotRequest::sets`] then divides them.
pub(super) fn plan_new(inputs: &PlanInputs<'_>) -> Vec<SnapshotRequest> {
    let is_volume =
        |entry: &&LedgerEntry| fields_of(entry).kind == ResourceKind::Volume && !entry.is_deleting();
    let volumes: BTreeMap<&str, &LedgerEntry> =
        inputs.entries.iter().filter(is_volume).filter_map(|entry| Some((entry.id()?, entry))).collect();
    let second = inputs.now.as_second();

    let mut requests: BTreeMap<[String; 3], SnapshotRequest> = BTreeMap::new();
    let mut add = |copy: Option<&VolumeCopy>, volume: &LedgerEntry, claim: &str, token, need| {
        let (namespace, claim) = claim.split_once('/').unwrap_or_default();
        let key = [copy.map_or("", fork_of), namespace, volume.provider.as_str()].map(str::to_owned);
        let request = requests.entry(key).or_insert_with(|| SnapshotRequest {
            reason: if copy.is_some() { SnapshotReason::Fork } else { SnapshotReason::Scheduled },
            namespace: namespace.to_owned(),
            accepts_separate: copy.is_some_and(|copy| copy.allow_inconsistent),
            candidates: Vec::new(),
        });
        request.candidates.push(Candidate { volume: volume.clone(), claim: claim.to_owned(), token, need });
    };

    // While only some members of a fork's set are deleted, a new set would lack the other volumes.
    let sets = recorded_sets(inputs.entries);
    let is_half_deleted = sets
        .iter()
        .any(|set| set.reason() == SnapshotReason::Fork && !set.is_whole() && is_needed_by_fork(inputs, set));
    let outgoing: &[VolumeCopy] = if is_half_deleted { &[] } else { inputs.outgoing };

    for copy in outgoing {
        let Some(token) = &copy.snapshot_token else { continue };
        // The manager sees that the volume is gone, and ends the copy.
        let Some(volume) = volumes.get(copy.volume_id.as_str()).copied() else { continue };
        if inputs.entries.iter().any(|entry| is_snapshot_for(entry, copy)) {
            continue;
        }

        // An earlier attempt may have left the ledger after the fork was granted its ID, which a provider can derive
        // from the token.
        let token = format!("{token}{ATTEMPT_INFIX}{second}");
        add(Some(copy), volume, copy.claim.as_str(), token, SnapshotNeed::Due);
    }

    for (id, claim) in inputs.scheduled_claims {
        let Some(volume) = volumes.get(id.as_str()).copied() else { continue };
        let token = format!("auto-{}-{second}", volume.token);
        add(None, volume, claim.as_str(), token, scheduled_need(inputs, &sets, id));
    }

    // A user waits for a fork.
    let mut requests: Vec<SnapshotRequest> = requests.into_values().collect();
    requests.retain(|request| has_need(&request.candidates, SnapshotNeed::Due));
    requests.sort_by_key(|request| request.reason != SnapshotReason::Fork);
    requests
}

/// Returns the part of a copy's token that all copies of its fork share.
fn fork_of(copy: &VolumeCopy) -> &str {
    let token = copy.snapshot_token.as_deref().unwrap_or_default();
    token.rsplit_once('-').map_or(token, |(fork, _)| fork)
}

fn scheduled_need(inputs: &PlanInputs<'_>, sets: &[RecordedSet<'_>], id: &str) -> SnapshotNeed {
    // All volumes share the periods, so the sets of one application are taken within moments of each other.
    let interval = i64::from(inputs.settings.interval_seconds.unwrap_or_default()).max(1);
    let period_of = |time: Timestamp| (time.as_second() + i64::from(inputs.offset_seconds)) / interval;

    match scheduled_sets_of(sets, id).into_iter().max_by_key(|set| set.created_at()) {
        Some(newest) if newest.origins().any(|origin| origin.volume_id == id && !origin.is_ready) => {
            SnapshotNeed::Busy
        }
        Some(newest) if period_of(newest.created_at()) == period_of(inputs.now) => SnapshotNeed::Current,
        _ => SnapshotNeed::Due,
    }
}

fn has_need(candidates: &[Candidate], need: SnapshotNeed) -> bool {
    candidates.iter().any(|candidate| candidate.need == need)
}

impl SnapshotRequest {
    /// Returns the members of each new set. `pods` are those of the namespace.
    ///
    /// The volumes of a pod are in one set, also with those of the pods that share one of them. The volumes that no pod
    /// mounts form one more set, because nothing tells which of them a later pod will use together. On a schedule,
    /// each of them that is in `failing_volumes` gets a set of its own, so that it does not hold up the others.
    pub(super) fn sets(
        &self,
        pods: &[MountingPod],
        failing_volumes: &BTreeSet<String>,
    ) -> Vec<Vec<Candidate>> {
        let mut unmounted = self.candidates.clone();
        let mut sets: Vec<Vec<Candidate>> = Vec::new();
        for pod in pods.iter().filter(|pod| !pod.is_finished) {
            let is_mounted = |candidate: &Candidate| pod.claims.contains(&candidate.claim);
            let mut joined: Vec<Candidate> =
                sets.extract_if(.., |set| set.iter().any(is_mounted)).flatten().collect();
            joined.extend(unmounted.extract_if(.., |candidate| is_mounted(candidate)));
            if !joined.is_empty() {
                sets.push(joined);
            }
        }

        unmounted.retain(|candidate| candidate.need == SnapshotNeed::Due);
        if self.reason == SnapshotReason::Scheduled {
            let failing = unmounted.extract_if(.., |candidate| {
                candidate.volume.id().is_some_and(|id| failing_volumes.contains(id))
            });
            sets.extend(failing.map(|candidate| vec![candidate]));
        }
        sets.push(unmounted);
        sets.retain(|set| has_need(set, SnapshotNeed::Due) && !has_need(set, SnapshotNeed::Busy));
        sets
    }
}

/// Returns the first claim and the cause of each separate set that is the latest one of a scheduled volume.
/// A set from one moment counts only when it is ready.
pub(super) fn separate_sets(inputs: &PlanInputs<'_>) -> Vec<(String, String)> {
    let sets = recorded_sets(inputs.entries);
    let mut found = BTreeMap::new();
    for (id, claim) in inputs.scheduled_claims {
        let counted = scheduled_sets_of(&sets, id)
            .into_iter()
            .filter(|set| set.is_ready() || set.consistency() == Some(SetConsistency::Separate));
        let record = counted.max_by_key(|set| set.created_at()).and_then(|set| set.record());
        if let Some(record) = record.filter(|record| record.consistency == SetConsistency::Separate) {
            found.entry(record.id.as_str()).or_insert_with(|| (claim.clone(), record.cause.clone()));
        }
    }
    found.into_values().collect()
}
