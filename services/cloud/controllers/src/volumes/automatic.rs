//! Takes and deletes the snapshots that have no VolumeSnapshot: scheduled ones, last ones, and those for forks.
//!
//! They exist only in the ledger, so they survive the deletion of a namespace and a restore. [`plan`] decides for the
//! whole cluster. Each snapshot's client token is derived from its purpose, so that a new leader repeats the same call.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use api_machinery::Document;
use api_reconcile::EventText;
use base_clock::Timestamp;
use cloud_interface::{
    ClientToken, DesiredResource, ResourceKind, ResourceState, VolumeCopy, VolumeSnapshotSettings,
};

use super::objects::{CLAIMS, SNAPSHOT_FAILED_CONDITION, VOLUMES, str_at};
use super::resources::{fields_of, resting_spec};
use super::{JobProgress, JobResult, StorageError, VolumeController, VolumeKey, restored};
use crate::ledger::{LedgerEntry, LedgerPhase, LedgerResource, SnapshotOrigin, SnapshotReason};

/// Longest time between two plans while snapshots can expire. Retention is a matter of hours.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(60);

/// The facts from which [`plan`] decides.
struct PlanInputs<'a> {
    entries: &'a [LedgerEntry],
    /// The IDs of the volumes that a PersistentVolume binds to a claim.
    bound_volumes: &'a BTreeSet<String>,
    settings: VolumeSnapshotSettings,
    last_snapshot_retention: Duration,
    outgoing: &'a [VolumeCopy],
    /// Shifts the schedule, so that the clusters of a fleet do not all call the cloud in the same second.
    offset_seconds: u32,
    now: Timestamp,
    /// See `CloudControllerConfig::pruning_time`.
    pruning_time: Option<Timestamp>,
}

#[derive(Debug, PartialEq, Eq)]
enum SnapshotAction {
    /// Starts the snapshot, or checks whether it has become ready.
    Take {
        token: ClientToken,
        volume_id: String,
        reason: SnapshotReason,
    },
    Delete(ClientToken),
}

/// Returns the actions that bring the automatic snapshots to the desired state.
fn plan(inputs: &PlanInputs<'_>) -> Vec<SnapshotAction> {
    let PlanInputs { entries, settings, outgoing, .. } = *inputs;
    let snapshots: Vec<(&LedgerEntry, &SnapshotOrigin)> = entries
        .iter()
        .filter_map(|entry| Some((entry, entry.snapshot_origin()?)))
        .filter(|(entry, origin)| origin.reason != SnapshotReason::Requested && !entry.is_deleting())
        .collect();
    let mut newest_scheduled: BTreeMap<&str, &LedgerEntry> = BTreeMap::new();
    for (entry, origin) in snapshots.iter().filter(|(_, origin)| origin.reason == SnapshotReason::Scheduled) {
        let newest = newest_scheduled.entry(&origin.volume_id).or_insert(entry);
        if entry.created_at > newest.created_at {
            *newest = entry;
        }
    }

    let mut actions = Vec::new();
    for (entry, origin) in &snapshots {
        let is_for_fork = outgoing.iter().any(|copy| {
            copy.snapshot_token.as_deref() == Some(entry.token.as_str())
                || (copy.snapshot_id.is_some() && copy.snapshot_id.as_deref() == entry.id())
        });
        // If the schedule has been failing for the whole retention, the last good snapshot is still worth having.
        let is_last_good = || {
            settings.interval_seconds.is_some()
                && inputs.bound_volumes.contains(&origin.volume_id)
                && !snapshots.iter().any(|(other, other_origin)| {
                    other_origin.volume_id == origin.volume_id
                        && other_origin.reason == SnapshotReason::Scheduled
                        && other_origin.is_ready
                        && other.created_at > entry.created_at
                })
        };
        let is_obsolete = match origin.reason {
            _ if is_for_fork => false,
            SnapshotReason::Fork => true,
            // A VolumeSnapshotContent has named it with the policy `Retain`.
            _ if fields_of(entry).retain => false,
            reason => {
                let is_last = reason == SnapshotReason::BeforeDeletion;
                let retention = if is_last { inputs.last_snapshot_retention } else { settings.retention() };
                let expires_at = entry.created_at.saturating_add(retention).unwrap_or(Timestamp::MAX);
                inputs.pruning_time.is_some_and(|time| expires_at <= time)
                    && !(origin.is_ready && is_last_good())
            }
        };

        let token = entry.token.clone();
        if is_obsolete {
            actions.push(SnapshotAction::Delete(token));
        } else if !origin.is_ready {
            actions.push(SnapshotAction::Take {
                token,
                volume_id: origin.volume_id.clone(),
                reason: origin.reason,
            });
        }
    }

    let mut take = |token: &str, volume_id: &str, reason| {
        if let Ok(token) = token.parse::<ClientToken>()
            && !entries.iter().any(|entry| entry.token == token)
        {
            actions.push(SnapshotAction::Take { token, volume_id: volume_id.to_owned(), reason });
        }
    };
    for copy in outgoing {
        copy.snapshot_token.iter().for_each(|token| take(token, &copy.volume_id, SnapshotReason::Fork));
    }

    // All volumes share the periods, so the snapshots of one application are taken within moments of each other.
    let Some(interval) = settings.interval_seconds.map(i64::from) else { return actions };
    let period_of = |time: Timestamp| (time.as_second() + i64::from(inputs.offset_seconds)) / interval.max(1);
    for volume in
        entries.iter().filter(|entry| fields_of(entry).kind == ResourceKind::Volume && !entry.is_deleting())
    {
        let Some(id) = volume.id().filter(|id| inputs.bound_volumes.contains(*id)) else { continue };
        let is_current = |newest: &&LedgerEntry| {
            period_of(newest.created_at) == period_of(inputs.now)
                || newest.snapshot_origin().is_some_and(|origin| !origin.is_ready)
        };
        if !newest_scheduled.get(id).is_some_and(is_current) {
            take(&format!("auto-{}-{}", volume.token, inputs.now.as_second()), id, SnapshotReason::Scheduled);
        }
    }
    actions
}

impl VolumeController {
    pub(super) async fn sync_automatic_snapshots(&mut self) -> JobResult {
        let desired = self.context.desired();
        let settings = desired.volume_snapshots;
        let is_storage = |entry: &&LedgerEntry| entry.is_storage();
        let entries: Vec<LedgerEntry> =
            self.context.state.lock().entries.values().filter(is_storage).cloned().collect();

        let mut bound_volumes = BTreeSet::new();
        if settings.interval_seconds.is_some() {
            let volumes = self.read_all(&VOLUMES).await?;
            let bound = volumes.iter().filter(|volume| str_at(volume, "status.phase") == "Bound");
            bound_volumes.extend(bound.map(|volume| str_at(volume, "spec.csi.volumeHandle").to_owned()));
        }

        let follows_backups = desired.last_snapshots_follow_backups && settings.retention_seconds.is_none();
        let backup_retention = (self.context.fleet_policy)().backup_retention.filter(|_| follows_backups);
        let actions = plan(&PlanInputs {
            entries: &entries,
            last_snapshot_retention: backup_retention.unwrap_or(settings.retention()),
            bound_volumes: &bound_volumes,
            settings,
            outgoing: &desired.volume_copies.outgoing,
            offset_seconds: self.context.cluster.as_uuid().as_u128() as u32,
            now: self.context.now(),
            pruning_time: (self.context.pruning_time)(),
        });

        // One volume's failure must not stop the snapshots of the others.
        let mut outcome = Ok(JobProgress::Done);
        for action in actions {
            let result = match action {
                SnapshotAction::Take { token, volume_id, reason } => {
                    let result = self.take_automatic_snapshot(token, &volume_id, reason).await;
                    self.report_snapshot(&volume_id, &result).await.and(result)
                }
                SnapshotAction::Delete(token) => self.delete_automatic_snapshot(&token).await,
            };
            if outcome.is_ok() && !matches!(result, Ok(JobProgress::Done)) {
                outcome = result;
            }
        }

        let has_automatic = entries.iter().any(|entry| entry.snapshot_origin().is_some());
        if has_automatic || settings.interval_seconds.is_some() {
            self.queue
                .add_at(VolumeKey::AutomaticSnapshots, self.context.clock.monotonic() + EXPIRY_INTERVAL);
        }
        outcome
    }

    /// Takes the last snapshot of a released volume, unless the settings say otherwise. Returns `Done` if it can be deleted.
    pub(super) async fn take_last_snapshot(&mut self, entry: &LedgerEntry, volume: &Document) -> JobResult {
        if !self.context.desired.borrow().volume_snapshots.before_deletion {
            return Ok(JobProgress::Done);
        }

        // A volume that was bound again since an earlier release needs another one.
        let released_at: Timestamp =
            str_at(volume, "status.lastPhaseTransitionTime").parse().unwrap_or_default();
        let token = format!("last-{}-{}", entry.token, released_at.as_second()).parse()?;
        let id = entry.id().unwrap_or_default();
        let result = self.take_automatic_snapshot(token, id, SnapshotReason::BeforeDeletion).await;
        self.queue.add(VolumeKey::AutomaticSnapshots);

        if let Err(error) = &result {
            let message = format!("the volume is kept until its last snapshot succeeds: {}", error.message);
            self.record_event(
                &VOLUMES,
                "PersistentVolume",
                volume,
                EventText::warning("SnapshotFailed", message),
            );
        }
        result
    }

    async fn take_automatic_snapshot(
        &mut self,
        token: ClientToken,
        volume_id: &str,
        reason: SnapshotReason,
    ) -> JobResult {
        let volume =
            self.entry_with_id(ResourceKind::Volume, volume_id).filter(|volume| !volume.is_deleting());
        let entry = match (self.entry(&token), volume) {
            (Some(entry), _) if entry.is_deleting() => return Ok(JobProgress::Waiting),
            (Some(entry), _) if entry.snapshot_origin().is_some_and(|origin| origin.is_ready) => {
                return Ok(JobProgress::Done);
            }
            (Some(entry), _) => entry,
            // The manager sees that the volume is gone, and ends the copy.
            (None, None) => return Ok(JobProgress::Done),
            (None, Some(volume)) => {
                let origin = self.origin_of(&volume, reason).await?;
                let resource = LedgerResource::Snapshot {
                    snapshot: origin.claim.clone(),
                    size_bytes: fields_of(&volume).size_bytes,
                    retain: false,
                    origin: Some(Box::new(origin)),
                };
                let created_at = self.context.now();
                LedgerEntry {
                    token,
                    provider: volume.provider,
                    resource,
                    phase: LedgerPhase::Intended,
                    created_at,
                }
            }
        };

        let desired = DesiredResource::Snapshot { volume_id: volume_id.to_owned(), retain: false };
        match self.create_resource(&entry, desired).await {
            Ok(resource) => {
                self.record_snapshot(&entry, &resource.id, resource.state == ResourceState::Ready).await
            }
            // A failed snapshot has no object through which a user could delete it. A later plan takes another one.
            Err(error) if ["ResourceFailed", "InvalidRequest"].contains(&error.reason) => {
                if let Some(entry) = self.entry(&entry.token) {
                    self.delete_resource(&entry).await?;
                }
                Err(StorageError::new("SnapshotFailed", error.message))
            }
            Err(error) => Err(error),
        }
    }

    /// Describes a new snapshot of `volume`.
    pub(super) async fn origin_of(
        &self,
        volume: &LedgerEntry,
        reason: SnapshotReason,
    ) -> Result<SnapshotOrigin, StorageError> {
        let volume_id = volume.id().unwrap_or_default();
        let object = self.persistent_volume_of(volume_id).await?.unwrap_or_default();
        Ok(SnapshotOrigin {
            reason,
            volume_id: volume_id.to_owned(),
            claim: match str_at(&object, "spec.claimRef.name") {
                "" => volume.name().to_owned(),
                name => format!("{}/{name}", str_at(&object, "spec.claimRef.namespace")),
            },
            zone: resting_spec(volume).zone,
            is_block: str_at(&object, "spec.volumeMode") == "Block",
            is_ready: false,
            set: None,
            namespace_uid: String::new(),
        })
    }

    async fn persistent_volume_of(&self, id: &str) -> Result<Option<Document>, StorageError> {
        let name =
            self.volumes.iter().flatten().find(|(_, other)| *other == id).map(|(name, _)| name.clone());
        Ok(self.read(&VOLUMES, "", &name.unwrap_or_default()).await?)
    }

    /// Records a snapshot's ID and readiness, if they have changed.
    pub(super) async fn record_snapshot(&self, entry: &LedgerEntry, id: &str, is_ready: bool) -> JobResult {
        let mut recorded =
            if entry.id().is_none() { entry.as_created(id, self.context.now()) } else { entry.clone() };
        if let LedgerResource::Snapshot { origin: Some(origin), .. } = &mut recorded.resource {
            origin.is_ready = is_ready;
        }
        if recorded != *entry {
            self.context.put(recorded).await?;
        }
        Ok(if is_ready { JobProgress::Done } else { JobProgress::Waiting })
    }

    /// Shows a failure as a condition of the volume's claim, until a snapshot has become ready.
    async fn report_snapshot(&self, volume_id: &str, result: &JobResult) -> Result<(), StorageError> {
        if matches!(result, Ok(JobProgress::Waiting)) {
            return Ok(());
        }
        let Some(volume) = self.persistent_volume_of(volume_id).await? else { return Ok(()) };
        let namespace = str_at(&volume, "spec.claimRef.namespace");
        match self.read(&CLAIMS, namespace, str_at(&volume, "spec.claimRef.name")).await? {
            Some(claim) if claim.uid() == str_at(&volume, "spec.claimRef.uid") => {
                Ok(self.set_condition(&claim, SNAPSHOT_FAILED_CONDITION, result).await?)
            }
            _ => Ok(()),
        }
    }

    async fn delete_automatic_snapshot(&mut self, token: &ClientToken) -> JobResult {
        let Some(entry) = self.entry(token) else { return Ok(JobProgress::Done) };
        // A restore may have chosen it just before it expired.
        if let Some(id) = entry.id()
            && self.read_all(&CLAIMS).await?.iter().any(|claim| restored::waits_for_snapshot(claim, id))
        {
            return Ok(JobProgress::Done);
        }
        // `VolumeKey::Removal` finishes the deletion.
        self.delete_resource(&entry).await.map(|_| JobProgress::Done)
    }

    /// Returns true if an automatic snapshot of the volume `id` is not ready yet, or is still to be taken for a fork.
    pub(super) fn has_pending_automatic_snapshot(&self, id: &str) -> bool {
        let copies = self.context.desired.borrow().volume_copies.outgoing.clone();
        let state = self.context.state.lock();
        let is_taken = |token: &String| state.entries.keys().any(|other| other.as_str() == token);
        let mut outgoing = copies.iter().filter(|copy| copy.volume_id == id);
        let mut origins = state
            .entries
            .values()
            .filter(|entry| !entry.is_deleting())
            .filter_map(LedgerEntry::snapshot_origin);

        outgoing.any(|copy| copy.snapshot_token.as_ref().is_some_and(|token| !is_taken(token)))
            || origins.any(|origin| {
                origin.volume_id == id && !origin.is_ready && origin.reason != SnapshotReason::Requested
            })
    }
}

#[cfg(test)]
mod tests {
    use SnapshotReason::{BeforeDeletion, Fork, Requested, Scheduled};
    use base_ids::ClusterId;

    use super::*;

    const HOUR: i64 = 3600;
    /// Half past the hundredth hour.
    const NOW: Timestamp = Timestamp::constant(100 * HOUR + 1800, 0);

    fn entry(token: &str, resource: LedgerResource, hour: i64) -> LedgerEntry {
        let created_at = Timestamp::constant(hour * HOUR, 0);
        let phase = LedgerPhase::Created { id: format!("id-{token}"), at: created_at };
        LedgerEntry {
            token: token.parse().unwrap(),
            provider: "fake".to_owned(),
            resource,
            phase,
            created_at,
        }
    }

    fn snapshot(token: &str, reason: SnapshotReason, hour: i64, is_ready: bool) -> LedgerEntry {
        let origin = SnapshotOrigin {
            reason,
            volume_id: "id-v".to_owned(),
            claim: "a/data".to_owned(),
            zone: "a".to_owned(),
            is_block: false,
            is_ready,
        };
        let origin = Some(Box::new(origin));
        entry(
            token,
            LedgerResource::Snapshot { snapshot: String::new(), size_bytes: 1, retain: false, origin },
            hour,
        )
    }

    fn copy(snapshot_token: Option<&str>, snapshot_id: Option<&str>) -> VolumeCopy {
        VolumeCopy {
            source: ClusterId::generate(),
            claim: "a/data".to_owned(),
            volume_id: "id-v".to_owned(),
            provider: "fake".to_owned(),
            zone: "a".to_owned(),
            size_bytes: 1,
            is_block: false,
            snapshot_token: snapshot_token.map(str::to_owned),
            snapshot_id: snapshot_id.map(str::to_owned),
            problem: None,
        }
    }

    /// Plans for one bound volume and a retention of ten hours.
    fn actions(
        is_hourly: bool,
        snapshots: &[LedgerEntry],
        outgoing: &[VolumeCopy],
        may_prune: bool,
    ) -> String {
        let volume = LedgerResource::Volume {
            claim: String::new(),
            size_bytes: 1,
            zone: String::new(),
            retain: false,
        };
        let entries = [&[entry("v", volume, 0)], snapshots].concat();
        let settings = VolumeSnapshotSettings {
            interval_seconds: is_hourly.then_some(3600),
            retention_seconds: Some(36_000),
            before_deletion: false,
        };
        let inputs = PlanInputs {
            entries: &entries,
            bound_volumes: &["id-v".to_owned()].into(),
            settings,
            last_snapshot_retention: settings.retention(),
            outgoing,
            offset_seconds: 0,
            now: NOW,
            pruning_time: may_prune.then_some(NOW),
        };
        let describe = |action: &SnapshotAction| match action {
            SnapshotAction::Take { token, .. } => format!("take {token}"),
            SnapshotAction::Delete(token) => format!("delete {token}"),
        };
        plan(&inputs).iter().map(describe).collect::<Vec<_>>().join(", ")
    }

    #[test]
    fn a_schedule_takes_one_snapshot_per_period_and_keeps_the_last_good_one() {
        let old = snapshot("old", Scheduled, 50, true);
        for (is_hourly, snapshots, expected) in [
            (false, vec![], ""),
            (true, vec![], "take auto-v-361800"),
            (true, vec![snapshot("s", Scheduled, 100, true)], ""),
            (true, vec![snapshot("s", Scheduled, 99, true)], "take auto-v-361800"),
            (true, vec![snapshot("s", Scheduled, 99, false)], "take s"),
            (true, vec![snapshot("s", Requested, 100, true)], "take auto-v-361800"),
            (true, vec![old.clone(), snapshot("s", Scheduled, 100, true)], "delete old"),
            (true, vec![old.clone(), snapshot("s", Scheduled, 100, false)], "take s"),
            (false, vec![old.clone()], "delete old"),
            (false, vec![snapshot("s", BeforeDeletion, 91, true)], ""),
            (false, vec![snapshot("s", BeforeDeletion, 90, true)], "delete s"),
            (false, vec![snapshot("s", Requested, 0, true)], ""),
        ] {
            assert_eq!(actions(is_hourly, &snapshots, &[], true), expected, "{snapshots:?}");
        }
        assert_eq!(actions(false, &[old], &[], false), "", "nothing expires under the brake");
    }

    #[test]
    fn a_retained_snapshot_does_not_expire() {
        for reason in [Scheduled, BeforeDeletion] {
            let mut kept = snapshot("kept", reason, 0, true);
            if let LedgerResource::Snapshot { retain, .. } = &mut kept.resource {
                *retain = true;
            }
            assert_eq!(actions(false, &[kept], &[], true), "", "{reason:?}");
        }
    }

    #[test]
    fn a_fork_has_its_snapshot_for_as_long_as_it_asks() {
        let taken = snapshot("f", Fork, 0, true);
        for (snapshots, outgoing, expected) in [
            (vec![], vec![copy(Some("f"), None)], "take f"),
            (vec![taken.clone()], vec![copy(Some("f"), None)], ""),
            (vec![taken], vec![], "delete f"),
            (vec![snapshot("old", Scheduled, 0, true)], vec![copy(None, Some("id-old"))], ""),
            (vec![], vec![copy(None, Some("id-old"))], ""),
        ] {
            assert_eq!(actions(false, &snapshots, &outgoing, true), expected, "{snapshots:?} {outgoing:?}");
        }
    }
}
