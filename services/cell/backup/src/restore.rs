//! Writes a past state into a cluster. Runs on the Raft leader.
//!
//! Nothing is written until the past state has been read, authenticated and planned. A plan that fits into
//! one command is atomic. A longer plan records a pending job in its first command and removes it in its
//! last, so that the next leader can finish it after a crash. The controllers are stopped until then
//! ([`RestoreGate`]), because they would garbage-collect objects whose owners are not restored yet.
//!
//! Deadlines and memory limits apply only until the first write. After it, a job is resumed until it ends. It is
//! abandoned only if its cluster is deleted, or if the backup that it needs stays unreadable for [`GIVE_UP_AFTER`].

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use base_clock::Timestamp;
use base_fair_cpu::without_permit;
use base_ids::ClusterId;
use fleet_model::backup::RestoreChoices;
use futures::future::BoxFuture;
use serde::{Deserialize, Serialize};
use store_backup::{RestorePoint, RestoredState};
use store_mvcc::{
    ApplyError, EntryMap, KeyPrecondition, KeySpace, KeySpaceLimits, Revision, StorageQuota, StoreKey,
    StoredValue, Term, WriteCommand, WriteOp,
};
use store_raft::{RaftGroup, WriteError};
use tenant_restore::{RestoreOptions, RestorePlan, UndeleteError};
use tokio::sync::{Mutex, watch};
use tokio::time::Instant;

use crate::cluster::{CellReplicas, OpenCluster, is_leader};
use crate::jobs::{Job, JobKind};
use crate::timer::POLL_INTERVAL;
use crate::{BackupService, RestoreError, deleted_volumes};

/// The collection in which each command of a job records its progress.
pub(crate) const JOB_COLLECTION: &str = "_restore";
/// Keys of the unfinished job and of the last finished job. The API does not expose this collection.
static PENDING: LazyLock<StoreKey> = LazyLock::new(|| StoreKey::new(JOB_COLLECTION, "pending"));
static FINISHED: LazyLock<StoreKey> = LazyLock::new(|| StoreKey::new(JOB_COLLECTION, "finished"));
/// This key exists from the time a job is abandoned until the next in-place restore.
static INCOMPLETE: LazyLock<StoreKey> = LazyLock::new(|| StoreKey::new(JOB_COLLECTION, "incomplete"));

/// Approximate limit on the bytes that one command writes and replaces. Its events must fit into a
/// collection's ring buffer; otherwise the backup would have a gap at a point that users may want to restore.
const MAX_COMMAND_BYTES: usize = 2 << 20;
/// Extra bytes charged for each operation, because the ring buffers also limit the number of events.
const OP_OVERHEAD_BYTES: usize = 256;
/// A generous estimate of the quota used by the job's own entry.
const JOB_BYTES: i64 = 2048;
/// Upper bound for the headroom given to a fork whose quota is raised. It equals the largest quota that the
/// manager sets.
const MAX_QUOTA_BYTES: u64 = 1 << 30;
/// Maximum number of times a job is planned when client writes conflict with it.
const MAX_PLAN_ATTEMPTS: u32 = 5;
/// Poll interval of a leader whose control loops are waiting for a restore.
const GATE_POLL: Duration = Duration::from_secs(1);
/// Time that the leader's control loops get to stop.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
/// Minimum interval between attempts to finish an interrupted job. Each reads the whole past state.
const RESUME_INTERVAL: Duration = Duration::from_secs(4);
/// Time that the controllers wait for a job whose backup is unreadable. It lets the operator restore a key or
/// request another restore before the controllers act on a partial state.
pub(crate) const GIVE_UP_AFTER: Duration = Duration::from_secs(600);

/// The type of restore requested.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum RestoreKind {
    Restore { with_rbac: bool },
    Fork { source: ClusterId, may_raise_quota: bool },
    Undelete { collection: Arc<str>, name: Arc<str> },
}

/// A restore job as recorded in the cluster's store.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct RestoreJob {
    /// The manager's request ID. Repeating a request with the same ID has no further effect.
    request: String,
    /// The user in the job's audit events. Empty for a fork, which has none.
    #[serde(default)]
    user: String,
    kind: RestoreKind,
    #[serde(flatten)]
    choices: RestoreChoices,
    pub(crate) generation: u64,
    pub(crate) revision: u64,
    pub(crate) at_ms: i64,
    /// The cluster's revision before the first command. Restoring to it undoes this job.
    pub(crate) previous_revision: u64,
    pub(crate) written: u64,
    pub(crate) deleted: u64,
    pub(crate) rbac_withheld: u64,
    #[serde(default)]
    pub(crate) lost_volumes: u64,
    /// The number of objects that are still to be written or deleted.
    remaining: u64,
    /// The IDs of the volumes whose deletion began just after the point. They are stored until the job ends, because its own
    /// writes would change the result of a second search.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    deleted_volumes: BTreeSet<String>,
}

impl RestoreKind {
    /// Returns true if roles and bindings come back only with a deleted namespace.
    pub(crate) fn withholds_rbac(&self) -> bool {
        matches!(self, RestoreKind::Restore { with_rbac: false })
    }

    /// Returns the limits for the next step.
    fn job(&self, hosted: &dyn OpenCluster, has_begun: bool) -> Job {
        let kind = match has_begun || matches!(self, RestoreKind::Fork { may_raise_quota: true, .. }) {
            true => JobKind::UnlimitedRestore,
            false => JobKind::Restore(hosted.backup().clone()),
        };
        Job { cluster: hosted.id(), kind }
    }
}

impl RestoreJob {
    /// Returns a job that has not read its past state yet.
    pub(crate) fn new(request: String, kind: RestoreKind, choices: RestoreChoices) -> RestoreJob {
        RestoreJob {
            request,
            user: String::new(),
            kind,
            choices,
            generation: 0,
            revision: 0,
            at_ms: 0,
            previous_revision: 0,
            written: 0,
            deleted: 0,
            rbac_withheld: 0,
            lost_volumes: 0,
            remaining: 0,
            deleted_volumes: BTreeSet::new(),
        }
    }

    pub(crate) fn requested_by(self, user: String) -> RestoreJob {
        RestoreJob { user, ..self }
    }

    fn has_begun(&self) -> bool {
        self.written + self.deleted > 0
    }

    /// Returns the generation of the cluster's own backup that the job reads.
    fn own_generation(&self) -> Option<u64> {
        (!matches!(self.kind, RestoreKind::Fork { .. })).then_some(self.generation)
    }
}

/// Prevents the leader's control loops from running during a restore.
#[derive(Default)]
pub struct RestoreGate {
    /// Allows one restore at a time. Holds the ID of the last request whose backup was unreadable, and the time
    /// of its first failure.
    restore_lock: Mutex<Option<(String, Instant)>>,
    loop_state: watch::Sender<LoopState>,
    /// The [`RestoreJob::own_generation`] of the job that has closed the gate.
    running_generation: parking_lot::Mutex<Option<u64>>,
    resumed_at: parking_lot::Mutex<Option<Instant>>,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum LoopState {
    #[default]
    Allowed,
    StopRequested,
    Stopped,
}

/// Allows the control loops to run again when dropped.
struct ClosedGateGuard<'a>(&'a RestoreGate);

impl RestoreGate {
    /// Returns true if the leader's control loops may run.
    pub fn is_open(&self, space: &KeySpace) -> bool {
        *self.loop_state.borrow() == LoopState::Allowed && !is_pending(space)
    }

    /// Waits until [`RestoreGate::is_open`] may differ from `was_open`. By passing false, the caller confirms
    /// that it has stopped the loops.
    pub fn changed(&self, was_open: bool) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let mut loop_state = self.loop_state.subscribe();
            if was_open {
                let _ = loop_state.wait_for(|loop_state| *loop_state != LoopState::Allowed).await;
                return;
            }
            self.loop_state.send_if_modified(|loop_state| {
                let requested = *loop_state == LoopState::StopRequested;
                if requested {
                    *loop_state = LoopState::Stopped;
                }
                requested
            });
            // Also poll: a job can end with a write whose response was lost, and that sends no notification.
            let _ = tokio::time::timeout(GATE_POLL, loop_state.changed()).await;
        })
    }

    /// Returns true if a restore is running or waiting to be resumed.
    pub(crate) fn is_restoring(&self, space: &KeySpace) -> bool {
        self.restore_lock.try_lock().is_err() || is_pending(space)
    }

    /// Returns the generations of the backup that must not expire, because an unfinished job would need them again. A
    /// job's own writes may take the backup over its size limit. A new job replaces a pending one only when it writes.
    pub(crate) fn needed_generations(&self, space: &KeySpace) -> Vec<u64> {
        let running = *self.running_generation.lock();
        let pending = load_job(space, &PENDING).and_then(|job| job.own_generation());
        running.into_iter().chain(pending).collect()
    }

    async fn close(&self, job: &RestoreJob) -> Result<ClosedGateGuard<'_>, RestoreError> {
        let guard = ClosedGateGuard(self);
        *self.running_generation.lock() = job.own_generation();
        let mut loop_state = self.loop_state.subscribe();
        self.loop_state.send_replace(LoopState::StopRequested);
        let stopped = loop_state.wait_for(|loop_state| *loop_state == LoopState::Stopped);
        // A cluster that is being closed never confirms the stop.
        match tokio::time::timeout(STOP_TIMEOUT, stopped).await {
            Ok(_) => Ok(guard),
            Err(_) => Err(RestoreError::Interrupted),
        }
    }
}

impl Drop for ClosedGateGuard<'_> {
    fn drop(&mut self) {
        *self.0.running_generation.lock() = None;
        self.0.loop_state.send_replace(LoopState::Allowed);
    }
}

/// Executes a restore request. An undelete ignores `point` and uses the last point at which the object
/// existed.
pub(crate) async fn start(
    backups: &BackupService,
    hosted: &dyn OpenCluster,
    job: RestoreJob,
    point: RestorePoint,
) -> Result<RestoreJob, RestoreError> {
    until_interrupted(backups, hosted, Box::pin(execute(backups, hosted, job, point))).await
}

/// Runs `work` until the cluster is deleted or closes on this cell. A job that has begun stays recorded.
async fn until_interrupted<T>(
    backups: &BackupService,
    hosted: &dyn OpenCluster,
    work: BoxFuture<'_, Result<T, RestoreError>>,
) -> Result<T, RestoreError> {
    let deleted = backups.jobs.token(hosted.id());
    tokio::select! {
        biased;
        () = deleted.cancelled() => Err(RestoreError::Interrupted),
        () = hosted.backup().closed.cancelled() => Err(RestoreError::Interrupted),
        outcome = work => outcome,
    }
}

async fn execute(
    backups: &BackupService,
    hosted: &dyn OpenCluster,
    new_job: RestoreJob,
    point: RestorePoint,
) -> Result<RestoreJob, RestoreError> {
    let RestoreJob { request, kind, .. } = new_job.clone();
    let _guard = hosted.backup().gate.restore_lock.lock().await;
    let term = confirm_leadership(hosted).await?;
    let id = hosted.id();
    let space = hosted.group().space();

    if let Some(job) = load_job(space, &FINISHED).filter(|job| job.request == request) {
        return Ok(job);
    }
    if let Some(job) = load_job(space, &PENDING).filter(|job| job.request == request) {
        tracing::warn!(cluster = %id, revision = job.revision, "finishing an interrupted restore");
        return finish(backups, hosted, term, job).await;
    }

    // Only a filled fork accepts other jobs. A manager whose database was restored must not overwrite it.
    let last_job = load_job(space, &FINISHED).or_else(|| load_job(space, &PENDING));
    if let (RestoreKind::Fork { .. }, Some(job)) = (&kind, last_job) {
        return Ok(job);
    }

    let step = kind.job(hosted, false);
    let past_state = match &kind {
        RestoreKind::Fork { source, .. } => backups.read(&step, *source, None, point).await?,
        // A restore replaces an unfinished job, so it is the way to recover from a job that cannot be
        // finished.
        RestoreKind::Restore { .. } => {
            // Back up the current state before overwriting it.
            backups.flush(hosted).await?;
            backups.read(&step, id, None, point).await?
        }
        RestoreKind::Undelete { .. } if is_pending(space) => return Err(RestoreError::Unfinished),
        RestoreKind::Undelete { collection, name } => {
            backups.flush(hosted).await?;
            read_state_before_deletion(backups, &step, StoreKey::new(collection.clone(), name.clone()))
                .await?
        }
    };

    let (past_state, deleted_volumes) = match kind {
        RestoreKind::Restore { .. } if new_job.choices.with_volumes => {
            deleted_volumes::find(backups, &step, id, past_state, point).await?
        }
        _ => (past_state, BTreeSet::new()),
    };

    let job = RestoreJob {
        deleted_volumes,
        generation: past_state.generation,
        revision: past_state.at.revision.0,
        at_ms: past_state.at.at_ms,
        ..new_job
    };
    let position = deleted_volumes::LogPosition::of(&past_state);
    match apply(backups, hosted, term, job, past_state).await {
        Ok(job) => Ok(job),
        Err(error) => Err(deleted_volumes::name_deletion(backups, &step, position, error).await),
    }
}

/// Returns true if a restore has begun to write, and this replica is the one to finish it.
pub(crate) fn must_finish(hosted: &dyn OpenCluster) -> bool {
    // A restore interprets the cluster's objects, so it waits for the end of a quarantine.
    is_leader(hosted) && is_pending(hosted.group().space()) && !hosted.is_store_only()
}

/// Returns the number of clusters that `cell` leads and whose restore has begun to write, but has not ended.
pub fn unfinished_restores(cell: &dyn CellReplicas) -> usize {
    cell.open_clusters().iter().filter(|hosted| must_finish(hosted.as_ref())).count()
}

/// Returns true if this replica should call [`resume`] now.
pub(crate) fn claim_resume(hosted: &dyn OpenCluster, now: Instant) -> bool {
    if !must_finish(hosted) {
        return false;
    }

    let gate = &hosted.backup().gate;
    let mut resumed_at = gate.resumed_at.lock();
    let is_due =
        resumed_at.is_none_or(|at| now >= at + RESUME_INTERVAL) && gate.restore_lock.try_lock().is_ok();
    if is_due {
        *resumed_at = Some(now);
    }
    is_due
}

/// Finishes the job that a crash, a leader change or an error interrupted, if there is one.
pub(crate) async fn resume(backups: &BackupService, hosted: &dyn OpenCluster) -> Result<(), RestoreError> {
    until_interrupted(backups, hosted, Box::pin(finish_or_give_up(backups, hosted))).await
}

async fn finish_or_give_up(backups: &BackupService, hosted: &dyn OpenCluster) -> Result<(), RestoreError> {
    let space = hosted.group().space();
    let Ok(mut failing_since) = hosted.backup().gate.restore_lock.try_lock() else { return Ok(()) };
    let _reading = hosted.begin_backup_read();
    let term = confirm_leadership(hosted).await?;
    let Some(job) = load_job(space, &PENDING) else { return Ok(()) };

    tracing::warn!(cluster = %hosted.id(), revision = job.revision, "finishing an interrupted restore");
    let request = job.request.clone();
    failing_since.take_if(|(failed_request, _)| *failed_request != request);
    let outcome = finish(backups, hosted, term, job).await.map(drop);

    // Any other error can end, for example when the tenant frees some of its quota.
    if let Err(error @ (RestoreError::Backup(_) | RestoreError::Disabled)) = &outcome
        && !error.is_transient()
    {
        let (_, since) = failing_since.get_or_insert((request, Instant::now()));
        if since.elapsed() >= GIVE_UP_AFTER {
            tracing::error!(
                cluster = %hosted.id(),
                error = %base_error::chain(error),
                "failed to finish restore; abandoning it with a partial state"
            );
            give_up(hosted.group(), term, backups.clock.now()).await?;
        }
    }
    outcome
}

/// Cancels the jobs of a cluster that is being deleted, and abandons its restore. Only the leader can do so.
pub fn cancel<'a>(
    backups: &'a BackupService,
    hosted: &'a dyn OpenCluster,
    term: Term,
) -> BoxFuture<'a, Result<(), WriteError>> {
    Box::pin(async move {
        // Queue for the lock first, so that no restore can start between the two steps.
        let lock = hosted.backup().gate.restore_lock.lock();
        let (_guard, ()) = futures::future::join(lock, async { backups.cancel_jobs(hosted.id()) }).await;
        give_up(hosted.group(), term, backups.clock.now()).await
    })
}

/// Abandons the unfinished job, if any, so that the leader's control loops run again. The write shrinks the
/// store, so the quota cannot reject it.
async fn give_up(group: &RaftGroup, term: Term, now: Timestamp) -> Result<(), WriteError> {
    if !is_pending(group.space()) {
        return Ok(());
    }

    let ops = vec![delete_op(&PENDING), put_op(&INCOMPLETE, Vec::new())];
    let command =
        WriteCommand { ops, fence: Some(term), at_ms: now.as_millisecond(), ..WriteCommand::default() };
    group.write(command).await.map(drop)
}

/// Returns how far the job of `request` has come.
pub(crate) fn progress(hosted: &dyn OpenCluster, request: &str) -> fleet_model::backup::RestoreProgress {
    let space = hosted.group().space();
    let job =
        load_job(space, &PENDING).or_else(|| load_job(space, &FINISHED)).filter(|job| job.request == request);
    fleet_model::backup::RestoreProgress {
        is_busy: hosted.backup().gate.restore_lock.try_lock().is_err(),
        has_begun: job.is_some(),
        applied: job.as_ref().map_or(0, |job| job.written + job.deleted),
        remaining: job.map_or(0, |job| job.remaining),
    }
}

/// Returns true if a job was abandoned and no later restore has replaced it.
pub(crate) fn is_incomplete(space: &KeySpace) -> bool {
    space.get(&INCOMPLETE).is_some()
}

/// Rejects a fork of `past` that would exceed the quota of a new cluster with `limits`. The new cluster's
/// bootstrap objects are not counted.
pub(crate) fn check_fork(
    past_state: &RestoredState,
    limits: KeySpaceLimits,
    now: Timestamp,
) -> Result<(), RestoreError> {
    let plan =
        tenant_restore::fork(&EntryMap::default(), &past_state.entries, RestoreOptions::default(), now);
    let fits_quota = required_quota_increase(&KeySpace::new(limits), &plan).is_none();
    if fits_quota { Ok(()) } else { Err(RestoreError::TooLargeToFork) }
}

async fn finish(
    backups: &BackupService,
    hosted: &dyn OpenCluster,
    term: Term,
    job: RestoreJob,
) -> Result<RestoreJob, RestoreError> {
    let source = if let RestoreKind::Fork { source, .. } = job.kind {
        source
    } else {
        // Clients have kept writing since the interruption. Back up those writes before overwriting them.
        backups.flush(hosted).await?;
        hosted.id()
    };
    let point = RestorePoint::Exact { generation: job.generation, revision: Revision(job.revision) };
    let past_state = backups.read(&job.kind.job(hosted, true), source, None, point).await?;
    apply(backups, hosted, term, job, past_state).await
}

/// Waits until this replica has applied all acknowledged writes, and returns the term in which it is the
/// leader.
async fn confirm_leadership(hosted: &dyn OpenCluster) -> Result<Term, RestoreError> {
    if hosted.is_manually_hibernated() {
        return Err(RestoreError::Hibernated);
    }
    hosted.group().read_index().await?;
    let mut leadership = hosted.group().leadership();
    // A newly created or woken replica receives the leadership notification shortly after it becomes leader.
    let leader_term = tokio::time::timeout(POLL_INTERVAL, leadership.wait_for(Option::is_some)).await;
    leader_term.ok().and_then(|term| *term.ok()?).ok_or(RestoreError::NotLeader)
}

pub(crate) async fn read_state_before_deletion(
    backups: &BackupService,
    step: &Job,
    root: StoreKey,
) -> Result<RestoredState, RestoreError> {
    let id = step.cluster;
    let key = root.clone();
    let search =
        backups.run_job(step, move |store| store.last_point_with_entry(id, &key, tenant_restore::is_live));
    let point = search.await?.ok_or(UndeleteError::NotInBackup(root))?;
    backups.read(step, id, None, point).await
}

async fn apply(
    backups: &BackupService,
    hosted: &dyn OpenCluster,
    term: Term,
    mut job: RestoreJob,
    past_state: RestoredState,
) -> Result<RestoreJob, RestoreError> {
    let step = job.kind.job(hosted, job.has_begun());
    let space = hosted.group().space().clone();
    let (past_state, checked_namespaces) =
        backups.without_revoked_rbac(&step, &job.kind, space, past_state).await?;

    let _closed = hosted.backup().gate.close(&job).await?;
    let past_state = Arc::new(past_state);
    let mut attempts = 0;
    loop {
        attempts += 1;
        let now = backups.clock.now();
        let kind = job.kind.clone();
        let space = hosted.group().space().clone();
        let past_state = past_state.clone();
        let step = job.kind.job(hosted, job.has_begun());
        let choices = job.choices;
        let checked_namespaces = checked_namespaces.clone();
        let deleted_volumes = job.deleted_volumes.clone();
        // A job that has begun must end. A claim that gets no volume then says so in a condition.
        let checks_volumes =
            choices.with_volumes && !job.has_begun() && !matches!(kind, RestoreKind::Fork { .. });
        let volume_quota_gib = hosted.volume_quota_gib();
        let plan = move || {
            let plan = plan(&kind, choices, &space, &past_state, &deleted_volumes, now)?;
            if kind.withholds_rbac() {
                require_checked_namespaces(&space, &past_state, &checked_namespaces)?;
            }
            if checks_volumes {
                require_snapshots(&plan)?;
                require_volume_quota(&plan, &space, volume_quota_gib)?;
            }
            Ok::<_, RestoreError>(plan)
        };
        let plan = backups.jobs.compute(&step, plan).await??;

        job.rbac_withheld = plan.rbac_withheld as u64;
        // A resumed undelete does not see the claims that it has already written.
        job.lost_volumes = job.lost_volumes.max(plan.lost_volumes);
        ensure_quota(hosted.group(), term, &job.kind, &plan, now).await?;

        let on_commit = |job: &RestoreJob, revisions: RangeInclusive<u64>| {
            // Collect now: a restore writes faster than the cell's backup timer polls.
            hosted.backup().backlog.collect(hosted.group().space());
            if !job.user.is_empty() {
                backups.audit_restore(hosted.id(), &job.request, &job.user, revisions);
            }
        };
        match write_in_batches(hosted.group(), &on_commit, term, &mut job, plan, now).await {
            Err(WriteError::Rejected(ApplyError::Conflict { .. })) if attempts < MAX_PLAN_ATTEMPTS => {}
            Err(error) => return Err(error.into()),
            Ok(()) => {
                tracing::info!(cluster = %hosted.id(), ?job, "restored");
                return Ok(job);
            }
        }
    }
}

pub(crate) fn plan(
    kind: &RestoreKind,
    choices: RestoreChoices,
    space: &KeySpace,
    past_state: &RestoredState,
    deleted_volumes: &BTreeSet<String>,
    now: Timestamp,
) -> Result<RestorePlan, RestoreError> {
    let current = without_permit(|| space.entries());
    let options = RestoreOptions {
        with_rbac: false,
        replace_lost_volumes: choices.replace_lost_volumes,
        with_volumes: choices.with_volumes,
        run_jobs: choices.run_jobs,
        share_volumes: choices.share_volumes,
        allow_outbound: choices.allow_outbound,
        allow_public_load_balancers: choices.allow_public_load_balancers,
        allow_unconfined_pods: choices.allow_unconfined_pods,
        allow_inconsistent_volumes: choices.allow_inconsistent_volumes,
    };
    Ok(match kind {
        RestoreKind::Restore { with_rbac } => tenant_restore::restore_before_deletions(
            &current,
            &past_state.entries,
            deleted_volumes,
            RestoreOptions { with_rbac: *with_rbac, ..options },
            now,
        ),
        RestoreKind::Fork { .. } => tenant_restore::fork(&current, &past_state.entries, options, now),
        RestoreKind::Undelete { collection, name } => {
            let root = StoreKey::new(collection.clone(), name.clone());
            if is_pending(space) {
                return Ok(tenant_restore::finish_undelete(
                    &current,
                    &past_state.entries,
                    &root,
                    options,
                    now,
                ));
            }
            tenant_restore::check_undelete(&current, &past_state.entries, &root)?;
            tenant_restore::undelete(&current, &past_state.entries, &root, options, now)?
        }
    })
}

/// Rejects a plan if the deletion of a namespace has begun since its permissions were checked. The namespace would return
/// with revoked ones. The next attempt checks it too.
fn require_checked_namespaces(
    space: &KeySpace,
    past_state: &RestoredState,
    checked: &BTreeSet<StoreKey>,
) -> Result<(), RestoreError> {
    let deleted =
        tenant_restore::deleted_namespaces(&past_state.entries, &without_permit(|| space.entries()));
    if deleted.is_subset(checked) { Ok(()) } else { Err(RestoreError::Interrupted) }
}

/// Rejects a plan with a claim that is to get a new volume, and has no suitable snapshot for it.
pub(crate) fn require_snapshots(plan: &RestorePlan) -> Result<(), RestoreError> {
    plan.refusal.clone().map_or(Ok(()), |refusal| Err(refusal.into()))
}

/// Rejects a plan whose new volumes, or snapshots of the same size, do not fit beside those that `space` has. Its pods
/// would otherwise be stopped, and could not start again.
pub(crate) fn require_volume_quota(
    plan: &RestorePlan,
    space: &KeySpace,
    quota_gib: Option<u32>,
) -> Result<(), RestoreError> {
    let Some(quota_gib) = quota_gib else { return Ok(()) };
    let used = tenant_restore::storage_bytes(&without_permit(|| space.entries()));
    let free = (u64::from(quota_gib) << 30).saturating_sub(used);
    let needed = plan.volumes.iter().map(|volume| volume.size_bytes).fold(0, u64::saturating_add);
    match needed <= free {
        true => Ok(()),
        false => {
            Err(RestoreError::OverVolumeQuota { needed_gib: needed.div_ceil(1 << 30), free_gib: free >> 30 })
        }
    }
}

/// Rejects a plan that exceeds the cluster's quota, or raises the quota if the job is allowed to.
async fn ensure_quota(
    group: &RaftGroup,
    term: Term,
    kind: &RestoreKind,
    plan: &RestorePlan,
    now: Timestamp,
) -> Result<(), RestoreError> {
    let Some(quota) = required_quota_increase(group.space(), plan) else { return Ok(()) };
    if !matches!(kind, RestoreKind::Fork { may_raise_quota: true, .. }) {
        return Err(RestoreError::OverQuota);
    }
    let ops = vec![quota.to_op()];
    group
        .write(WriteCommand {
            ops,
            fence: Some(term),
            at_ms: now.as_millisecond(),
            ..WriteCommand::default()
        })
        .await?;
    Ok(())
}

/// Returns `None` if `plan` fits the quota. Otherwise returns the required quota plus 25%, so that the
/// cluster does not start with an alarm.
pub(crate) fn required_quota_increase(space: &KeySpace, plan: &RestorePlan) -> Option<StorageQuota> {
    let sufficient_limit = |quota: u64, needed: u64| {
        if needed <= quota { quota } else { (needed + needed / 4).min(MAX_QUOTA_BYTES).max(needed) }
    };
    let usage = space.usage();
    let quota = space.quota();
    let required = StorageQuota {
        bytes: sufficient_limit(
            quota.bytes,
            usage.bytes.saturating_add_signed(plan.growth_bytes + JOB_BYTES),
        ),
        // The job record and the raised quota take one key each.
        keys: sufficient_limit(quota.keys, usage.keys.saturating_add_signed(plan.growth_keys + 2)),
    };
    (required != quota).then_some(required)
}

/// Commits `plan` in batches, each together with the job's progress. All batches have the same timestamp, so
/// no point in time falls between them. `on_commit` gets the revisions of each batch.
async fn write_in_batches(
    group: &RaftGroup,
    on_commit: &(dyn Fn(&RestoreJob, RangeInclusive<u64>) + Sync),
    term: Term,
    job: &mut RestoreJob,
    plan: RestorePlan,
    now: Timestamp,
) -> Result<(), WriteError> {
    // Record the undo point only after planning: clients keep writing, and an undo must bring back everything
    // that the plan deletes.
    if !job.has_begun() {
        job.previous_revision = group.space().revision().0;
    }

    let mut remaining_ops = plan.ops.into_iter();
    loop {
        let mut ops: Vec<WriteOp> = Vec::new();
        let mut bytes = 0;
        let mut updated_job = job.clone();
        while (bytes < MAX_COMMAND_BYTES || ops.last().is_some_and(|op| plan.inseparable.contains(op.key())))
            && let Some(op) = remaining_ops.next()
        {
            let replaced = group.space().get(op.key());
            bytes += OP_OVERHEAD_BYTES + op.size_bytes() + replaced.map_or(0, |entry| entry.value.len());
            match op {
                // Users are told numbers of objects. All node ports together do not fill a batch, so the first batch
                // still shows that the job has begun.
                _ if tenant_restore::is_internal(&op.key().collection) => {}
                WriteOp::Put { .. } => updated_job.written += 1,
                WriteOp::Delete { .. } => updated_job.deleted += 1,
            }
            ops.push(op);
        }

        updated_job.remaining = remaining_ops.len() as u64;
        let is_last = remaining_ops.as_slice().is_empty();
        if is_last {
            updated_job.deleted_volumes.clear();
        }

        let (key, obsolete_key): (&StoreKey, &StoreKey) =
            if is_last { (&FINISHED, &PENDING) } else { (&PENDING, &FINISHED) };
        ops.extend([
            put_op(key, serde_json::to_vec(&updated_job).expect("a restore job serializes to JSON")),
            delete_op(obsolete_key),
        ]);
        if is_last && matches!(job.kind, RestoreKind::Restore { .. }) {
            ops.push(delete_op(&INCOMPLETE));
        }

        let command =
            WriteCommand { ops, fence: Some(term), at_ms: now.as_millisecond(), ..WriteCommand::default() };
        let applied = group.write(command).await?;
        // The deletion of a missing key has no revision of its own.
        let changes = applied.iter().filter(|op| op.entry.is_some() || op.previous.is_some());
        let revisions = changes.map(|op| op.revision.0);
        if let Some((first, last)) = revisions.clone().min().zip(revisions.max()) {
            on_commit(job, first..=last);
        }

        *job = updated_job;
        if is_last {
            return Ok(());
        }
    }
}

pub(crate) fn put_op(key: &StoreKey, body: Vec<u8>) -> WriteOp {
    let value = StoredValue { body: body.into(), ..StoredValue::default() };
    WriteOp::Put { key: key.clone(), value, expect: KeyPrecondition::Any, expires_at_ms: None, shared: false }
}

pub(crate) fn delete_op(key: &StoreKey) -> WriteOp {
    WriteOp::Delete { key: key.clone(), expect: KeyPrecondition::Any }
}

pub(crate) fn is_pending(space: &KeySpace) -> bool {
    space.get(&PENDING).is_some()
}

fn load_job(space: &KeySpace, key: &StoreKey) -> Option<RestoreJob> {
    serde_json::from_slice(&space.get(key)?.value.body).ok()
}

#[cfg(test)]
mod tests {
    use store_backup::TimedRevision;

    use super::*;

    const NOW: Timestamp = Timestamp::UNIX_EPOCH;

    fn cluster(limits: KeySpaceLimits) -> (RaftGroup, Term) {
        let group =
            RaftGroup::in_memory_with(KeySpace::from_entries(limits, Revision(1), EntryMap::default()));
        let term = group.leader_term().unwrap();
        (group, term)
    }

    fn job(kind: RestoreKind) -> RestoreJob {
        RestoreJob::new(String::new(), kind, RestoreChoices::default())
    }

    fn plan_of(ops: Vec<WriteOp>) -> RestorePlan {
        RestorePlan { ops, ..RestorePlan::default() }
    }

    fn object_key(number: usize) -> StoreKey {
        StoreKey::new("things", number.to_string())
    }

    /// Creates an object as a client would and returns the new revision.
    async fn create(group: &RaftGroup, number: usize) -> u64 {
        let ops = vec![put_op(&object_key(number), vec![0; 1000])];
        group.write(WriteCommand { ops, ..WriteCommand::default() }).await.unwrap();
        group.space().revision().0
    }

    #[tokio::test]
    async fn only_operator_fork_raises_quota_and_only_when_needed() {
        let (source, ..) = cluster(KeySpaceLimits::DEFAULT);
        for number in 0..100 {
            create(&source, number).await;
        }
        let timed_revision = TimedRevision { revision: source.space().revision(), at_ms: 0 };
        let past_state = RestoredState {
            generation: 0,
            at: timed_revision,
            replaced_at_ms: None,
            entries: source.space().entries(),
        };
        for (limits, fits) in [
            (KeySpaceLimits::DEFAULT, true),
            (KeySpaceLimits { quota_bytes: 50_000, ..KeySpaceLimits::DEFAULT }, false),
            (KeySpaceLimits { quota_keys: 50, ..KeySpaceLimits::DEFAULT }, false),
        ] {
            assert_eq!(
                matches!(check_fork(&past_state, limits, NOW), Err(RestoreError::TooLargeToFork)),
                !fits
            );
            let (group, term) = cluster(limits);
            let space = group.space();
            let default = group.space().quota();
            let [tenant_fork, operator_fork] = [false, true]
                .map(|may_raise_quota| RestoreKind::Fork { source: ClusterId::generate(), may_raise_quota });
            let plan =
                plan(&tenant_fork, RestoreChoices::default(), space, &past_state, &BTreeSet::new(), NOW)
                    .unwrap();
            let result = ensure_quota(&group, term, &tenant_fork, &plan, NOW).await;
            assert_eq!((matches!(result, Err(RestoreError::OverQuota)), space.quota()), (!fits, default));

            ensure_quota(&group, term, &operator_fork, &plan, NOW).await.unwrap();
            write_in_batches(&group, &|_, _| (), term, &mut job(operator_fork), plan, NOW).await.unwrap();
            assert_eq!(space.snapshot("things").entries.len(), 100);
            assert_eq!((space.quota() == default, space.alarms()), (fits, Default::default()));
        }
    }

    #[tokio::test]
    async fn new_volumes_must_fit_beside_the_replaced_ones() {
        let (group, _) = cluster(KeySpaceLimits::DEFAULT);
        let entry =
            br#"{"resource": {"volume": {"sizeBytes": 2147483648}}, "phase": {"created": {"id": "v"}}}"#;
        let ops = vec![put_op(&StoreKey::new("_cloud", "entry/v"), entry.to_vec())];
        group.write(WriteCommand { ops, ..WriteCommand::default() }).await.unwrap();
        let volume = tenant_restore::PlannedVolume {
            claim: "a/data".to_owned(),
            volume_id: "v".to_owned(),
            provider: "aws".to_owned(),
            zone: "a".to_owned(),
            size_bytes: 2 << 30,
            is_block: false,
            snapshot: None,
        };
        let plan = RestorePlan { volumes: vec![volume], ..RestorePlan::default() };

        for (quota_gib, fits) in [(None, true), (Some(4), true), (Some(3), false), (Some(1), false)] {
            assert_eq!(require_volume_quota(&plan, group.space(), quota_gib).is_ok(), fits, "{quota_gib:?}");
        }
    }

    #[tokio::test]
    async fn a_namespace_that_was_deleted_after_the_check_interrupts_the_restore() {
        let key = StoreKey::new("namespaces", "shop");
        let namespace = serde_json::json!({"apiVersion": "v1", "metadata": {"name": "shop"}});
        let (body, stamp) = api_machinery::Document::from_value(namespace).unwrap().to_stored();
        let value = StoredValue { body, stamp: stamp.encode() };
        let expect = KeyPrecondition::Any;
        let ops = vec![WriteOp::Put { key: key.clone(), value, expect, expires_at_ms: None, shared: false }];
        let (group, _) = cluster(KeySpaceLimits::DEFAULT);
        group.write(WriteCommand { ops, ..WriteCommand::default() }).await.unwrap();

        let at = TimedRevision { revision: group.space().revision(), at_ms: 0 };
        let past =
            RestoredState { generation: 0, at, replaced_at_ms: None, entries: group.space().entries() };
        let may_go_on =
            |checked: BTreeSet<StoreKey>| require_checked_namespaces(group.space(), &past, &checked).is_ok();
        assert!(may_go_on(BTreeSet::new()));

        group.write(WriteCommand { ops: vec![delete_op(&key)], ..WriteCommand::default() }).await.unwrap();
        assert!(!may_go_on(BTreeSet::new()));
        assert!(may_go_on(BTreeSet::from([key])));
    }

    #[test]
    fn quota_headroom_is_capped_at_max_quota() {
        for (state_mib, quota_mib) in [(511, None), (600, Some(750)), (1000, Some(1024)), (1050, Some(1050))]
        {
            let plan = RestorePlan { growth_bytes: state_mib << 20, ..RestorePlan::default() };
            let quota = required_quota_increase(&KeySpace::new(KeySpaceLimits::DEFAULT), &plan);
            assert_eq!(quota.map(|quota| quota.bytes >> 20), quota_mib);
        }
    }

    #[tokio::test]
    async fn the_undo_point_follows_clients_until_the_first_command_is_committed() {
        let (group, term) = cluster(KeySpaceLimits::DEFAULT);
        let mut job = job(RestoreKind::Restore { with_rbac: false });
        let conflict = || WriteOp::Delete { key: object_key(0), expect: KeyPrecondition::At(Revision(1)) };
        create(&group, 0).await;
        write_in_batches(&group, &|_, _| (), term, &mut job, plan_of(vec![conflict()]), NOW)
            .await
            .unwrap_err();
        let latest_revision = create(&group, 1).await;
        let two_commands =
            vec![delete_op(&object_key(1)), put_op(&object_key(2), vec![0; MAX_COMMAND_BYTES]), conflict()];
        write_in_batches(&group, &|_, _| (), term, &mut job, plan_of(two_commands), NOW).await.unwrap_err();
        let mut job = load_job(group.space(), &PENDING).unwrap();
        write_in_batches(&group, &|_, _| (), term, &mut job, plan_of(vec![delete_op(&object_key(0))]), NOW)
            .await
            .unwrap();
        assert_eq!(load_job(group.space(), &FINISHED).unwrap().previous_revision, latest_revision);
    }

    #[tokio::test]
    async fn a_command_does_not_end_between_inseparable_writes() {
        for (inseparable, expected) in [(vec![], 1), (vec![object_key(1)], 2)] {
            let (group, term) = cluster(KeySpaceLimits::DEFAULT);
            let mut job = job(RestoreKind::Restore { with_rbac: false });
            let large = put_op(&object_key(1), vec![0; MAX_COMMAND_BYTES]);
            let conflict = WriteOp::Delete { key: object_key(0), expect: KeyPrecondition::At(Revision(1)) };
            let ops = vec![large, put_op(&object_key(2), Vec::new()), conflict];
            let plan = RestorePlan { inseparable: inseparable.into_iter().collect(), ..plan_of(ops) };

            create(&group, 0).await;
            write_in_batches(&group, &|_, _| (), term, &mut job, plan, NOW).await.unwrap_err();
            assert_eq!(load_job(group.space(), &PENDING).unwrap().written, expected);
        }
    }

    #[tokio::test]
    async fn giving_up_opens_the_gate_even_over_quota_but_only_for_the_leader() {
        let (gate, (group, term)) = (RestoreGate::default(), cluster(KeySpaceLimits::DEFAULT));
        for op in [put_op(&PENDING, vec![0; 100]), StorageQuota { bytes: 1, keys: 1 }.to_op()] {
            group.write(WriteCommand { ops: vec![op], ..WriteCommand::default() }).await.unwrap();
        }
        give_up(&group, Term(term.0 + 1), Timestamp::UNIX_EPOCH).await.unwrap_err();
        assert!(!gate.is_open(group.space()));
        give_up(&group, term, Timestamp::UNIX_EPOCH).await.unwrap();
        assert!(gate.is_open(group.space()) && is_incomplete(group.space()));
    }
}
