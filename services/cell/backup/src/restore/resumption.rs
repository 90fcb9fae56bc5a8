//! Finishes an interrupted job, or abandons it.

use std::time::Duration;

use base_clock::Timestamp;
use futures::future::BoxFuture;
use store_mvcc::{Term, WriteCommand};
use store_raft::{RaftGroup, WriteError};
use tokio::time::Instant;

use super::job::{INCOMPLETE, PENDING, delete_op, is_pending, load_job, put_op};
use super::{confirm_leadership, finish, until_interrupted};
use crate::cluster::{CellReplicas, OpenCluster, is_leader};
use crate::{BackupService, RestoreError};

/// Minimum interval between attempts to finish an interrupted job. Each reads the whole past state.
const RESUME_INTERVAL: Duration = Duration::from_secs(4);
/// Time that the controllers wait for a job whose backup is unreadable. It lets the operator restore a key or
/// request another restore before the controllers act on a partial state.
pub(crate) const GIVE_UP_AFTER: Duration = Duration::from_secs(600);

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
        // The cloud controller must also drain a fork that was never filled.
        hosted.backup().gate.set_new_fork(false);
        give_up(hosted.group(), term, backups.clock.now()).await
    })
}

/// Abandons the unfinished job, if any, so that the leader's control loops run again. The write shrinks the
/// store, so the quota cannot reject it.
pub(super) async fn give_up(group: &RaftGroup, term: Term, now: Timestamp) -> Result<(), WriteError> {
    if !is_pending(group.space()) {
        return Ok(());
    }

    let ops = vec![delete_op(&PENDING), put_op(&INCOMPLETE, Vec::new())];
    let command =
        WriteCommand { ops, fence: Some(term), at_ms: now.as_millisecond(), ..WriteCommand::default() };
    group.write(command).await.map(drop)
}
