//! Takes the snapshots of a set of several volumes at one moment.
//!
//! Volumes without a writer need only a check that none appears. Others are snapshotted together by the provider, or
//! while their pods are paused. The proof of either is only in this leader's memory until every member has the result,
//! so the plan deletes each pending set that is not open here. A retry is a new set with new snapshots.
//! A single volume takes this path only after the provider has refused its snapshot.

use std::time::Duration;

use api_helpers::write_pause::MAX_PAUSE;
use api_machinery::truncate_text;
use cloud_interface::{CloudError, ResourceState, SnapshotSetMember, SnapshotSetSpec};
use futures::future::join_all;

use super::plan::SnapshotRequest;
use super::retries::{OpenSet, key_of, reason_of, set_id};
use super::{desired_snapshot, volume_of};
use crate::ledger::{LedgerEntry, LedgerResource, SetConsistency, SnapshotReason};
use crate::volumes::resources::{display_name, fields_of};
use crate::volumes::{JobProgress, JobResult, StorageError, VolumeController};

/// Leaves time to tell the node before it ends the pause by itself.
const PAUSE_TIMEOUT: Duration = MAX_PAUSE.saturating_sub(Duration::from_secs(2));

/// Time between two checks of the snapshots while a pod is paused.
const PAUSE_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Covers the volumes of almost any pod, whose pause then lasts for one call.
const MAX_CONCURRENT_CALLS: usize = 16;

/// Every member's entry has the cause, and the manager shows 400 characters of it.
const MAX_CAUSE_BYTES: usize = 400;

/// The time for which a scheduled set without writers waits for some members, while the others are fixed.
/// The limit keeps one failing volume from leaving the others without snapshots.
const MAX_MEMBER_DELAY: Duration = Duration::from_secs(30 * 60);

/// A member whose snapshot is missing, or can still change.
struct UnfixedMember {
    volume_id: String,
    /// The failure of its last call.
    error: Option<CloudError>,
}

/// The result of one step of an attempt.
enum AttemptOutcome {
    /// The data of all members is fixed.
    OneMoment,
    /// The step must be repeated with the same members.
    Unfinished(JobResult),
    NotOneMoment {
        /// Includes the remedy.
        cause: String,
        is_worth_retrying: bool,
    },
}

fn disturbed(cause: impl Into<String>) -> AttemptOutcome {
    AttemptOutcome::NotOneMoment { cause: cause.into(), is_worth_retrying: true }
}

fn new_writer() -> AttemptOutcome {
    disturbed("a pod started while the snapshots were taken; try again when the pods have settled")
}

fn set_consistency(members: &mut [LedgerEntry], consistency: SetConsistency, cause: &str) {
    for member in members {
        if let LedgerResource::Snapshot { origin: Some(origin), .. } = &mut member.resource
            && let Some(set) = &mut origin.set
        {
            set.consistency = consistency;
            cause.clone_into(&mut set.cause);
        }
    }
}

impl VolumeController {
    /// Records all members of a new set, if the limits allow all of them.
    pub(super) async fn open_set(
        &mut self,
        request: &SnapshotRequest,
        members: &[LedgerEntry],
    ) -> Result<(), StorageError> {
        let size_bytes: u64 = members.iter().map(|member| fields_of(member).size_bytes).sum();
        if let Err(error) = self.check_limits_of_several(&members[0], members.len(), size_bytes) {
            let largest = members.iter().max_by_key(|member| fields_of(member).size_bytes);
            self.set_attempts.failing_volumes.extend(largest.map(|member| volume_of(member).to_owned()));
            return Err(error);
        }

        let writers = self.writers_of(&request.namespace, members).await?;
        self.record_members(members).await?;

        let open = OpenSet {
            namespace: request.namespace.clone(),
            volume_ids: members.iter().map(|member| volume_of(member).to_owned()).collect(),
            writers,
            accepts_separate: request.accepts_separate,
            may_exist: false,
            started_at: self.context.clock.monotonic(),
        };
        self.set_attempts.open.insert(set_id(members), open);
        Ok(())
    }

    /// Takes the next step of a pending set. Returns `Done` once all members have the result.
    pub(super) async fn decide_set(&mut self, members: &mut [LedgerEntry]) -> JobResult {
        if self.waits_for_retry(&key_of(members)) {
            return Ok(JobProgress::Waiting);
        }

        // Unless it is put back, the plan deletes the set after any failure below.
        let id = set_id(members);
        let Some(mut open) = self.set_attempts.open.remove(&id) else { return Ok(JobProgress::Waiting) };

        let outcome = self.attempt(members, &mut open).await;
        let is_last = open.accepts_separate || self.set_attempts.is_last_attempt(members);
        let (consistency, cause) = match outcome {
            Ok(AttemptOutcome::OneMoment) => (SetConsistency::OneMoment, String::new()),
            Ok(AttemptOutcome::Unfinished(result)) => {
                if result.is_err() {
                    self.set_attempts.record_failure(members, self.context.clock.monotonic());
                }
                self.record_members(members).await?;
                self.set_attempts.open.insert(id, open);
                return result;
            }
            // One snapshot is from one moment, if the provider takes it at all.
            Ok(AttemptOutcome::NotOneMoment { is_worth_retrying, .. })
                if members.len() == 1 && (is_last || !is_worth_retrying) =>
            {
                (SetConsistency::OneMoment, String::new())
            }
            Ok(AttemptOutcome::NotOneMoment { cause, is_worth_retrying })
                if is_last || !is_worth_retrying =>
            {
                (SetConsistency::Separate, truncate_text(&cause, MAX_CAUSE_BYTES).into_owned())
            }
            Ok(AttemptOutcome::NotOneMoment { cause, .. }) => {
                tracing::info!(cluster = %self.context.cluster, set = %id, reason = %cause.as_str(), "failed to take a snapshot set at one moment; will retry");
                self.abandon_set(members, open.may_exist).await?;
                return Ok(JobProgress::Waiting);
            }
            Err(error) => {
                self.abandon_set(members, open.may_exist).await?;
                return Err(error);
            }
        };

        if !open.may_exist {
            self.date_members(members);
        }
        set_consistency(members, consistency, &cause);
        self.record_members(members).await?;
        Ok(JobProgress::Done)
    }

    /// Gives the members the time of their data, which the next calls fix. A refused call can take many seconds.
    fn date_members(&self, members: &mut [LedgerEntry]) {
        let now = self.context.now();
        for member in members {
            member.created_at = now;
        }
    }

    /// Pauses the pod of a single volume whose snapshot the provider has refused.
    pub(super) async fn retake_in_pause(
        &mut self,
        request: &SnapshotRequest,
        members: &mut [LedgerEntry],
    ) -> JobResult {
        set_consistency(members, SetConsistency::Pending, "");
        self.open_set(request, members).await?;
        self.finish_set(members).await
    }

    async fn record_members(&self, members: &[LedgerEntry]) -> Result<(), StorageError> {
        for member in members {
            if self.entry(&member.token).as_ref() != Some(member) {
                self.context.put(member.clone()).await?;
            }
        }
        Ok(())
    }

    async fn abandon_set(&mut self, members: &[LedgerEntry], may_exist: bool) -> Result<(), StorageError> {
        let now = self.context.clock.monotonic();
        self.set_attempts.record_failure(members, now);
        if may_exist {
            return self.delete_members(members).await;
        }

        for member in members {
            self.context.discard(&member.token).await?;
        }
        Ok(())
    }

    /// Chooses the method and applies it. It notes the IDs of new snapshots in `members`, but writes no entry.
    async fn attempt(
        &mut self,
        members: &mut [LedgerEntry],
        open: &mut OpenSet,
    ) -> Result<AttemptOutcome, StorageError> {
        let capabilities = self.context.description(&members[0].provider).await?.capabilities;
        let is_fixed_at_start = capabilities.snapshots_fixed_at_start;
        if open.writers.by_node.is_empty() {
            return self.snapshot_without_writers(members, open, is_fixed_at_start).await;
        }

        let mut refusal = None;
        if capabilities.snapshot_sets && members.len() > 1 {
            let is_repeated = std::mem::replace(&mut open.may_exist, true);
            match self.snapshot_together(members).await {
                Ok(()) => return Ok(AttemptOutcome::OneMoment),
                // After a call with an unknown outcome, the members' tokens may be in use.
                Err(CloudError::Unsupported(reason)) if !is_repeated => {
                    open.may_exist = false;
                    refusal = Some(reason);
                }
                Err(error) if error.is_outcome_certain() => return Err(error.into()),
                Err(error) => return Ok(AttemptOutcome::Unfinished(Err(error.into()))),
            }
        }

        let may_pause = self.context.desired.borrow().volume_snapshots.may_pause_writes();
        let mut outcome = match may_pause {
            true => self.snapshot_in_pause(members, open, is_fixed_at_start).await?,
            false => AttemptOutcome::NotOneMoment {
                cause: "the cluster does not allow pausing a pod; set volume_snapshots.pause_writes to true"
                    .to_owned(),
                // The provider also refuses while a volume is being attached.
                is_worth_retrying: refusal.is_some(),
            },
        };
        if let (AttemptOutcome::NotOneMoment { cause, .. }, Some(refusal)) = (&mut outcome, refusal) {
            *cause = format!("{cause} (the provider cannot snapshot the volumes together: {refusal})");
        }
        Ok(outcome)
    }

    async fn snapshot_without_writers(
        &mut self,
        members: &mut [LedgerEntry],
        open: &mut OpenSet,
        is_fixed_at_start: bool,
    ) -> Result<AttemptOutcome, StorageError> {
        open.may_exist = true;
        let unfixed = self.snapshot_each(members, is_fixed_at_start).await;
        let is_fixed = unfixed.is_empty();
        let is_overdue = reason_of(members) == SnapshotReason::Scheduled
            && unfixed.len() < members.len()
            && self.context.clock.monotonic() > open.started_at + MAX_MEMBER_DELAY;

        let mut uncertain_error = None;
        for UnfixedMember { volume_id, error } in unfixed {
            if let Some(error) = error.as_ref().filter(|error| error.is_outcome_certain()) {
                self.set_attempts.failing_volumes.insert(volume_id);
                return Err(error.clone().into());
            }
            // A set that has such a volume although it is known to be failing cannot do without it, and keeps waiting.
            if is_overdue && self.set_attempts.failing_volumes.insert(volume_id.clone()) {
                let message =
                    format!("the snapshot of volume {volume_id} takes too long; the set is taken again");
                return Err(StorageError::new("SnapshotFailed", message));
            }
            uncertain_error = uncertain_error.or(error);
        }
        if let Some(error) = uncertain_error {
            return Ok(AttemptOutcome::Unfinished(Err(error.into())));
        }

        if self.writers_of(&open.namespace, members).await?.has_more_than(&open.writers) {
            return Ok(new_writer());
        }
        Ok(if is_fixed {
            AttemptOutcome::OneMoment
        } else {
            AttemptOutcome::Unfinished(Ok(JobProgress::Waiting))
        })
    }

    async fn snapshot_together(&self, members: &mut [LedgerEntry]) -> Result<(), CloudError> {
        let mut spec = SnapshotSetSpec {
            cluster: self.context.cluster,
            set_token: set_id(members).parse()?,
            tags: self.resource_tags(),
            members: Vec::new(),
        };
        for member in members.iter() {
            spec.members.push(SnapshotSetMember {
                client_token: member.token.clone(),
                name: display_name(member),
                volume_id: volume_of(member).to_owned(),
            });
        }
        // A repeated call has its members from the ledger, and must list them in the same order.
        spec.members.sort_by(|left, right| left.client_token.cmp(&right.client_token));

        let cloud = self.context.cloud(&members[0].provider).map_err(CloudError::Unavailable)?;
        let snapshots = cloud.ensure_snapshot_set(&spec).await?;
        for member in members.iter_mut() {
            let snapshot = snapshots.iter().find(|snapshot| snapshot.client_token == member.token);
            let snapshot = snapshot.ok_or_else(|| spec.not_whole())?;
            *member = member.as_created(&snapshot.id, self.context.now());
        }
        Ok(())
    }

    async fn snapshot_in_pause(
        &mut self,
        members: &mut [LedgerEntry],
        open: &mut OpenSet,
        is_fixed_at_start: bool,
    ) -> Result<AttemptOutcome, StorageError> {
        let only_node = open.writers.by_node.first_key_value().filter(|_| open.writers.by_node.len() == 1);
        let Some((node, pods)) = only_node else {
            return Ok(disturbed("the volumes are in use on several nodes; run their pods on one node"));
        };
        if pods.is_empty() {
            return Ok(disturbed(format!(
                "node {node} still has the volumes of a pod that is gone; wait until it has unmounted them"
            )));
        }
        if !self.set_attempts.has_pauses_left(members) {
            return Ok(AttemptOutcome::NotOneMoment {
                cause:
                    "the snapshots failed in each of several pauses of the pod; see the Events of its claims"
                        .to_owned(),
                is_worth_retrying: false,
            });
        }

        let pause = match self.pause_writes(node, pods).await {
            Ok(pause) => pause,
            Err(error) => {
                return Ok(disturbed(format!(
                    "{}; run the pod on a ready node with a current Roadstead agent, or stop the pod",
                    error.message
                )));
            }
        };

        self.set_attempts.record_pause(members);
        self.date_members(members);

        // The pod waits, so nothing but the provider's calls happens until the pause has ended.
        open.may_exist = true;
        let result =
            tokio::time::timeout(PAUSE_TIMEOUT, self.snapshot_until_fixed(members, is_fixed_at_start)).await;
        let has_lasted = self.end_pause(pause).await;

        let Ok(result) = result else {
            return Ok(AttemptOutcome::NotOneMoment {
                cause: format!(
                    "the snapshots took longer than the {} seconds for which a pod can be paused; stop the pod for \
                     them, or keep its data on one volume",
                    MAX_PAUSE.as_secs()
                ),
                // Each retry would hold up the pod this long again.
                is_worth_retrying: false,
            });
        };
        result?;
        if !has_lasted {
            return Ok(disturbed(format!(
                "the pause on node {node} was interrupted; see the Events of its pods"
            )));
        }

        let has_new_writer = self.writers_of(&open.namespace, members).await?.has_more_than(&open.writers);
        Ok(if has_new_writer { new_writer() } else { AttemptOutcome::OneMoment })
    }

    async fn snapshot_until_fixed(
        &self,
        members: &mut [LedgerEntry],
        is_fixed_at_start: bool,
    ) -> Result<(), CloudError> {
        loop {
            let unfixed = self.snapshot_each(members, is_fixed_at_start).await;
            if unfixed.is_empty() {
                return Ok(());
            }
            if let Some(error) = unfixed.into_iter().find_map(|member| member.error) {
                return Err(error);
            }
            tokio::time::sleep(PAUSE_POLL_INTERVAL).await;
        }
    }

    /// Starts a single snapshot for each member, or checks it, and stops soon after a call has failed. Returns nothing
    /// if all are fixed. A snapshot in the state `Failed` is noticed when the set is finished.
    async fn snapshot_each(
        &self,
        members: &mut [LedgerEntry],
        is_fixed_at_start: bool,
    ) -> Vec<UnfixedMember> {
        let mut remaining: Vec<&mut LedgerEntry> =
            members.iter_mut().filter(|member| !is_fixed_at_start || member.id().is_none()).collect();
        let mut unfixed = Vec::new();
        for chunk in remaining.chunks_mut(MAX_CONCURRENT_CALLS) {
            let mut calls = Vec::new();
            for member in chunk.iter() {
                calls.push(self.ensure(member, desired_snapshot(member)));
            }
            let results = join_all(calls).await;

            for (member, result) in chunk.iter_mut().zip(results) {
                if let Ok(snapshot) = &result {
                    if member.id().is_none() {
                        **member = member.as_created(&snapshot.id, self.context.now());
                    }
                    if is_fixed_at_start || snapshot.state != ResourceState::Pending {
                        continue;
                    }
                }
                unfixed.push(UnfixedMember { volume_id: volume_of(member).to_owned(), error: result.err() });
            }
            if unfixed.iter().any(|member| member.error.is_some()) {
                break;
            }
        }
        unfixed
    }
}
