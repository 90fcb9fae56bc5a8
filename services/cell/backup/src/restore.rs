//! Writes a past state into a cluster. Runs on the Raft leader.
//!
//! Nothing is written until the past state has been read, authenticated and planned. A plan that fits into
//! one command is atomic. A longer plan records a pending job in its first command and removes it in its
//! last, so that the next leader can finish it after a crash. The controllers are stopped until then
//! ([`RestoreGate`]), because they would garbage-collect objects whose owners are not restored yet.
//!
//! Deadlines and memory limits apply only until the first write. After it, a job is resumed until it ends. It is
//! abandoned only if its cluster is deleted, or if the backup that it needs stays unreadable for `GIVE_UP_AFTER`.
//!
//! Start at [`start`], which reads the past state, has it planned (`planning`), checks the plan (`quota`) and commits
//! it (`batches`). `job` has the stored record, and `resumption` handles a job that was interrupted.

mod batches;
mod gate;
mod job;
mod planning;
mod quota;
mod resumption;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::sync::Arc;

use futures::future::BoxFuture;
use store_backup::{RestorePoint, RestoredState};
use store_mvcc::{ApplyError, Revision, StoreKey, Term};
use store_raft::WriteError;
use tenant_restore::UndeleteError;

use self::batches::write_in_batches;
use self::job::{FINISHED, PENDING, load_job};
use self::planning::require_checked_namespaces;
use self::quota::ensure_quota;
use crate::cluster::OpenCluster;
use crate::jobs::Job;
use crate::timer::POLL_INTERVAL;
use crate::{BackupService, RestoreError, deleted_volumes};

pub use self::gate::RestoreGate;
pub(crate) use self::job::{JOB_COLLECTION, RestoreJob, RestoreKind, is_incomplete, is_pending, progress};
#[cfg(test)]
pub(crate) use self::job::{delete_op, put_op};
pub(crate) use self::planning::{plan, require_snapshots};
pub(crate) use self::quota::{check_fork, fork_limits, require_volume_quota, required_quota_increase};
#[cfg(test)]
pub(crate) use self::resumption::{GIVE_UP_AFTER, must_finish};
pub use self::resumption::{cancel, unfinished_restores};
pub(crate) use self::resumption::{claim_resume, resume};

/// Maximum number of times a job is planned when client writes conflict with it.
const MAX_PLAN_ATTEMPTS: u32 = 5;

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
