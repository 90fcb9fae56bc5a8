//! Handlers for the manager's backup requests. Except for restores, they need no replica, but a manager gives
//! the cell the backup key only by placement.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use base_ids::ClusterId;
use fleet_model::backup::{RestorePreview, RestorePreviewQuery};
use fleet_rpc::restore_cluster_request::Action;
use fleet_rpc::restore_point_selector::Which;
use fleet_rpc::{
    BackupPoint, BackupWindow, ListRestorePointsResponse, RestoreClusterRequest, RestoreClusterResponse,
    RestorePointSelector,
};
use futures::future::{BoxFuture, FutureExt, Shared};
use parking_lot::Mutex;
use store_backup::{BackupError, BackupStore, RestorePoint, RestoreWindow, TimedRevision};
use store_mvcc::{Revision, StoreKey};
use tonic::{Code, Status};

use crate::jobs::{Job, JobKind};
use crate::restore::{self, RestoreJob, RestoreKind};
use crate::{BackupService, CellReplicas, OpenCluster, RestoreError, recover};

/// Time after which a slow request checks the store, and the time limit of that check. Together they are shorter than
/// the 10 s after which the manager would blame the cell.
const STORE_CHECK_DELAY: Duration = Duration::from_secs(2);
const STORE_CHECK_TIMEOUT: Duration = Duration::from_secs(6);

/// The running calls of [`verify_recovery`], by cluster.
pub(crate) type RunningVerifications =
    Mutex<HashMap<ClusterId, Shared<BoxFuture<'static, Result<BackupPoint, Status>>>>>;

/// Lists the restore points currently in the backup. It neither flushes nor wakes the cluster, so users can
/// see how far the backup lags.
pub fn list<'a>(
    backups: &'a BackupService,
    cell: &'a dyn CellReplicas,
    id: ClusterId,
) -> BoxFuture<'a, Result<ListRestorePointsResponse, Status>> {
    Box::pin(async move {
        let windows = unless_store_is_down(read_windows(backups, id), read_windows(backups, id)).await?;
        let to_backup_window = |range: RestoreWindow| BackupWindow {
            first: Some(to_backup_point(0, range.first)),
            last: Some(to_backup_point(0, range.last)),
        };
        let hosted = cell.cluster(id);
        Ok(ListRestorePointsResponse {
            windows: windows.into_iter().map(to_backup_window).collect(),
            failing: hosted.as_ref().is_some_and(|hosted| hosted.backup().schedule.lock().failing),
            incomplete: hosted.as_ref().is_some_and(|hosted| restore::is_incomplete(hosted.group().space())),
            restoring: hosted.is_some_and(|hosted| hosted.backup().gate.is_restoring(hosted.group().space())),
        })
    })
}

/// Reads the complete state at `requested` to verify its integrity, and returns the point that it resolves
/// to. With `for_fork`, the state must fit into a new cluster whose plan gives it `fork_storage_mib`.
pub fn verify<'a>(
    backups: &'a BackupService,
    cell: &'a dyn CellReplicas,
    id: ClusterId,
    requested: Option<RestorePointSelector>,
    for_fork: bool,
    fork_storage_mib: Option<u32>,
) -> BoxFuture<'a, Result<BackupPoint, Status>> {
    Box::pin(async move {
        // If the cluster cannot be opened, only its backup is available.
        let hosted = cell.get_or_wake(id).await;
        let _awake = hosted.as_ref().map(|hosted| hosted.keep_awake());
        let _reading = hosted.as_ref().map(|hosted| hosted.begin_backup_read());

        let job = Job { cluster: id, kind: JobKind::for_point_check(hosted.as_deref()) };
        let read = backups.read(&job, id, hosted.as_deref(), to_restore_point(requested));
        let past_state = unless_store_is_down(read, read_windows(backups, id)).await?;
        let resolved_point = to_backup_point(past_state.generation, past_state.at);
        let now = backups.clock.now();
        let check = move || {
            let checked = if for_fork {
                restore::check_fork(&past_state, restore::fork_limits(fork_storage_mib), now)
            } else {
                Ok(())
            };
            base_fair_cpu::without_permit(|| drop(past_state));
            checked
        };
        backups.jobs.compute(&job, check).await??;
        Ok(resolved_point)
    })
}

/// Plans a restore, an undelete or a fork without changing anything. Only a fork can do without `hosted`.
pub fn preview(
    backups: &BackupService,
    id: ClusterId,
    hosted: Option<Arc<dyn OpenCluster>>,
    query: RestorePreviewQuery,
) -> BoxFuture<'_, Result<RestorePreview, Status>> {
    Box::pin(async move {
        let _awake = hosted.as_ref().map(|hosted| hosted.keep_awake());
        let _reading = hosted.as_ref().map(|hosted| hosted.begin_backup_read());
        let preview = crate::preview::preview(backups, id, hosted.as_deref(), query);
        Ok(unless_store_is_down(preview, read_windows(backups, id)).await?)
    })
}

/// Returns the last revision before the change at `revision` began.
pub fn revision_before(
    backups: &BackupService,
    id: ClusterId,
    hosted: Option<Arc<dyn OpenCluster>>,
    revision: u64,
) -> BoxFuture<'_, Result<u64, Status>> {
    Box::pin(async move {
        let _awake = hosted.as_ref().map(|hosted| hosted.keep_awake());
        let job = Job { cluster: id, kind: JobKind::for_point_check(hosted.as_deref()) };
        let search = async {
            if let Some(hosted) = hosted.as_deref() {
                // A full backup store is still readable, and the regular flush logs the failure.
                let _ = backups.catch_up(hosted).await;
            }
            let find =
                move |store: &BackupStore| crate::revert::revision_before(store, id, Revision(revision));
            backups.run_job(&job, find).await
        };
        Ok(unless_store_is_down(search, read_windows(backups, id)).await?.0)
    })
}

/// Rebuilds the latest state from the backup and checks that a recovery could use it. It does not wake the
/// cluster. A large backup takes longer than the manager's timeout, so a repeated call joins the running one.
pub fn verify_recovery(
    backups: Arc<BackupService>,
    cell: Arc<dyn CellReplicas>,
    id: ClusterId,
) -> BoxFuture<'static, Result<BackupPoint, Status>> {
    Box::pin(async move {
        if !backups.is_enabled() {
            return Err(Status::unimplemented(RestoreError::Disabled.to_string()));
        }
        let start = || {
            let backups = backups.clone();
            let task = tokio::spawn(base_telemetry::inherit(async move {
                // A new cluster has no backup until its first flush.
                let hosted = cell.cluster(id).filter(|hosted| backups.is_behind(hosted.as_ref()));
                let job = Job { cluster: id, kind: JobKind::Verification };
                let read = backups.read(&job, id, hosted.as_deref(), RestorePoint::Latest).await;
                backups.verifications.lock().remove(&id);
                if let Some(hosted) = cell.cluster(id)
                    && !read
                        .as_ref()
                        .is_ok_and(|state| state.at.revision >= hosted.group().space().revision())
                {
                    // The next flush repairs a backup that is damaged or was rolled back, so do not wait for a write.
                    hosted.backup().schedule.lock().flushed_to = None;
                }
                let state = read?;
                recover::check_keys(&state)?;
                Ok::<_, Status>(to_backup_point(state.generation, state.at))
            }));
            task.map(|joined| joined.unwrap_or_else(|_| Err(RestoreError::Interrupted.into())))
                .boxed()
                .shared()
        };
        let verification = backups.verifications.lock().entry(id).or_insert_with(start).clone();
        let outcome = verification.map(Ok::<_, RestoreError>);
        unless_store_is_down(outcome, read_windows(&backups, id)).await?
    })
}

/// Restores, forks or undeletes. Only the cluster's leader can do so.
pub fn restore(
    backups: Arc<BackupService>,
    hosted: Arc<dyn OpenCluster>,
    request: RestoreClusterRequest,
) -> BoxFuture<'static, Result<RestoreClusterResponse, Status>> {
    Box::pin(async move {
        let kind = match request.action.ok_or_else(|| Status::invalid_argument("action is required"))? {
            Action::InPlace(action) => RestoreKind::Restore { with_rbac: action.with_rbac },
            Action::ForkOf(id) => RestoreKind::Fork {
                source: id.parse().map_err(|_| Status::invalid_argument("invalid source cluster ID"))?,
                may_raise_quota: request.may_raise_quota,
            },
            Action::Undelete(object) => {
                let key =
                    tenant_restore::object_key(&object.resource, object.namespace.as_deref(), &object.name);
                let StoreKey { collection, name } = key.map_err(RestoreError::from)?;
                RestoreKind::Undelete { collection, name }
            }
        };

        let is_fork = matches!(kind, RestoreKind::Fork { .. });
        let choices: fleet_model::backup::RestoreChoices = serde_json::from_str(&request.choices_json)
            .map_err(|error| Status::invalid_argument(error.to_string()))?;
        let job = RestoreJob::new(request.request_id, kind, choices).requested_by(request.requested_by);
        let point = to_restore_point(request.point);
        // Run in a separate task: a large restore outlasts the manager's request timeout.
        let share = hosted.share().clone();
        let id = hosted.id();
        let job_backups = backups.clone();
        let job = tokio::spawn(share.schedule(async move {
            let _awake = hosted.keep_awake();
            let _reading = hosted.begin_backup_read();
            let started = restore::start(&job_backups, &*hosted, job, point).await;
            started.map_err(Status::from)
        }));
        let joined = async { job.await.map_err(|_| RestoreError::Interrupted) };
        let job = match is_fork {
            true => unless_store_is_down(joined, read_windows(&backups, id)).await??,
            // The manager would take an early error as the end of a restore that still changes the cluster.
            false => joined.await??,
        };

        Ok(RestoreClusterResponse {
            state: Some(BackupPoint {
                generation: job.generation,
                revision: job.revision,
                unix_ms: job.at_ms,
            }),
            previous_revision: job.previous_revision,
            written: job.written,
            deleted: job.deleted,
            rbac_withheld: job.rbac_withheld,
            lost_volumes: job.lost_volumes,
        })
    })
}

/// Returns how far the restore with the ID `request` has come.
pub fn restore_progress(hosted: &dyn OpenCluster, request: &str) -> fleet_model::backup::RestoreProgress {
    restore::progress(hosted, request)
}

/// Deletes the cluster's backup. Returns false if backups are disabled.
pub fn destroy(backups: &BackupService, id: ClusterId) -> BoxFuture<'_, Result<bool, Status>> {
    Box::pin(async move {
        backups.closed_behind.lock().remove(&id);
        let destroyed = backups.run_blocking(&backups.flushes, Some(id), move |store| store.destroy(id));
        match unless_store_is_down(destroyed, read_windows(backups, id)).await {
            Ok(()) => Ok(true),
            Err(RestoreError::Disabled) => Ok(false),
            Err(error) => Err(error.into()),
        }
    })
}

/// Reads only the manifest of a backup.
async fn read_windows(backups: &BackupService, id: ClusterId) -> Result<Vec<RestoreWindow>, RestoreError> {
    backups.run_blocking(&backups.flushes, Some(id), move |store| store.windows(id)).await
}

/// Runs `work`. If that is slow, it also runs `check`, a small request to the store, and fails as soon as that shows
/// the store to be unreachable. The store's own timeouts are longer than the manager waits.
async fn unless_store_is_down<T, C>(
    work: impl Future<Output = Result<T, RestoreError>>,
    check: impl Future<Output = Result<C, RestoreError>>,
) -> Result<T, RestoreError> {
    let outage = async {
        tokio::time::sleep(STORE_CHECK_DELAY).await;
        match tokio::time::timeout(STORE_CHECK_TIMEOUT, check).await {
            Err(_) => Some(RestoreError::from(BackupError::Unreachable(std::io::ErrorKind::TimedOut.into()))),
            Ok(Err(error @ RestoreError::Backup(BackupError::Unreachable(_)))) => Some(error),
            Ok(_) => None,
        }
    };

    tokio::select! {
        outcome = work => outcome,
        Some(error) = outage => Err(error),
    }
}

fn to_restore_point(requested: Option<RestorePointSelector>) -> RestorePoint {
    match requested.and_then(|requested| requested.which) {
        None => RestorePoint::Latest,
        Some(Which::Revision(revision)) => RestorePoint::Revision(Revision(revision)),
        Some(Which::UnixMs(at_ms)) => RestorePoint::Time(at_ms),
        Some(Which::Exact(state)) => {
            RestorePoint::Exact { generation: state.generation, revision: Revision(state.revision) }
        }
    }
}

fn to_backup_point(generation: u64, timed_revision: TimedRevision) -> BackupPoint {
    BackupPoint { generation, revision: timed_revision.revision.0, unix_ms: timed_revision.at_ms }
}

impl From<RestoreError> for Status {
    fn from(error: RestoreError) -> Status {
        let code = match &error {
            RestoreError::NotLeader => return Status::failed_precondition(error.to_string()),
            RestoreError::Store(_) | RestoreError::Interrupted => Code::Unavailable,
            error if error.is_transient() => Code::Aborted,
            _ => Code::OutOfRange,
        };
        tracing::warn!(error = %base_error::chain(&error), "failed to handle backup request");

        let mut status = Status::new(code, error.to_string());
        if matches!(
            error,
            RestoreError::Backup(BackupError::Unreachable(_))
                | RestoreError::BackupStoreFull(_)
                | RestoreError::Moving
        ) {
            status.metadata_mut().insert(fleet_rpc::BACKUP_STORE_UNAVAILABLE, 1.into());
        }
        status
    }
}

#[cfg(test)]
mod tests {
    use std::io::ErrorKind;

    use tokio::time::{Instant, sleep};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_slow_request_fails_early_only_if_the_store_is_down() {
        let refused =
            || Err(RestoreError::from(BackupError::Unreachable(ErrorKind::ConnectionRefused.into())));
        let damaged =
            || Err(RestoreError::from(BackupError::Damaged { object: "a".to_owned(), problem: "b" }));
        for (work_seconds, check_seconds, checked, expected) in [
            (1, 0, refused(), (1, true)),
            (60, 1, Ok(()), (60, true)),
            (60, 1, damaged(), (60, true)),
            (60, 1, refused(), (3, false)),
            (60, 60, Ok(()), (8, false)),
        ] {
            let after = async |seconds: u64, outcome: Result<(), RestoreError>| {
                sleep(Duration::from_secs(seconds)).await;
                outcome
            };
            let started = Instant::now();
            let outcome =
                unless_store_is_down(after(work_seconds, Ok(())), after(check_seconds, checked)).await;
            assert_eq!((started.elapsed().as_secs(), outcome.is_ok()), expected);

            if let Err(status) = outcome.map_err(Status::from) {
                assert_eq!(
                    (status.code(), status.message()),
                    (Code::Aborted, "the backup store is unreachable")
                );
                assert!(status.metadata().contains_key(fleet_rpc::BACKUP_STORE_UNAVAILABLE));
            }
        }
    }
}
