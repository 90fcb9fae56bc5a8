//! Restores a sample of the clusters' backups on a schedule, to find damage before a backup is needed.
//!
//! One of the cluster's own cells rebuilds the latest state in memory and checks that a recovery could use it. No
//! cluster is woken or changed.
//!
//! Samples rotate through all clusters, and each run also repeats earlier failures, so that an alert
//! ends with the repair. An outage of the store or of the cells is no failure: the cluster stays first in line.
//!
//! Not here: the backups of the manager's own database.

use std::sync::Arc;
use std::time::Duration;

use base_clock::Timestamp;
use base_ids::ClusterId;
use fleet_model::Cluster;
use fleet_model::backup::{BackupVerification, VerifiedBackup};
use fleet_rpc::VerifyRestorePointRequest;
use futures::future::BoxFuture;
use futures::stream::{self, StreamExt};
use manager_db::DbError;
use manager_lifecycle::backup::StandIn;
use manager_lifecycle::driver::DriveError;
use manager_lifecycle::{LifecycleState, backup};
use tokio::sync::mpsc;
use tonic::{Code, Response};

use manager_db::VerificationSummary;

/// Interval between scheduled runs.
const RUN_INTERVAL: Duration = Duration::from_secs(3600);
/// Interval between checks for a due run. The schedule is in the database, so restarts do not postpone it.
const CHECK_INTERVAL: Duration = Duration::from_secs(600);
/// Number of runs in which every backup is verified: one week, the default retention.
const RUNS_PER_ROTATION: i64 = 7 * 24;
/// Minimum size of a sample, so that a small fleet is verified much more often.
const MIN_SAMPLE_SIZE: i64 = 10;
/// Maximum number of concurrent verifications. A cell runs two reads at a time, and tenants need them too.
const MAX_CONCURRENT_VERIFICATIONS: usize = 2;
/// Maximum number of calls that wait for one verification. Each times out after ten seconds, and the largest
/// backup takes a few minutes.
const MAX_CALLS: u32 = 60;
/// Time that a request waits for results. It is shorter than the timeout of clients.
const REQUEST_WAIT: Duration = Duration::from_secs(20);

/// Returns the results so far, for metrics and the fleet's status.
pub async fn summary(state: &LifecycleState) -> Result<VerificationSummary, DbError> {
    state.db.verification_summary().await
}

/// Verifies a sample whenever a run is due. Never returns. Only one manager should run it at a time.
pub(crate) async fn run(state: Arc<LifecycleState>) {
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        if let Err(error) = run_if_due(&state).await {
            tracing::warn!(error = %base_error::chain(&error), "failed to select backups to verify");
        }
    }
}

pub async fn run_if_due(state: &LifecycleState) -> Result<(), DbError> {
    let now = state.clock.now();
    if summary(state).await?.last_run_at.is_none_or(|last_run_at| last_run_at + RUN_INTERVAL <= now) {
        verify_sample(state).await?;
    }
    Ok(())
}

pub(crate) async fn verify_sample(state: &LifecycleState) -> Result<(), DbError> {
    verify_all(state, select_sample(state).await?, |_| {}).await;
    Ok(())
}

/// Verifies the next sample now, and returns the results that arrive within `REQUEST_WAIT`. The other
/// verifications continue, and are recorded too.
pub fn run_now(state: &Arc<LifecycleState>) -> BoxFuture<'_, Result<BackupVerification, DbError>> {
    Box::pin(async move {
        let sample = select_sample(state).await?;
        let mut response = BackupVerification { backups: Vec::new(), unfinished: sample.len() as u64 };
        let (sender, mut results) = mpsc::unbounded_channel();
        let task_state = state.clone();
        state.tasks.spawn(async move {
            verify_all(&task_state, sample, move |result| drop(sender.send(result))).await
        });
        let collect = async {
            while let Some(result) = results.recv().await {
                response.unfinished -= 1;
                response.backups.extend(result);
            }
        };
        let _ = tokio::time::timeout(REQUEST_WAIT, collect).await;
        Ok(response)
    })
}

async fn select_sample(state: &LifecycleState) -> Result<Vec<ClusterId>, DbError> {
    let size = (state.db.ready_cluster_count().await? / RUNS_PER_ROTATION + 1).max(MIN_SAMPLE_SIZE);
    state.db.clusters_to_verify(size).await
}

/// Verifies each cluster of `sample`, and passes the result of [`verify_and_record`] to `report`.
async fn verify_all(
    state: &LifecycleState,
    sample: Vec<ClusterId>,
    report: impl Fn(Option<VerifiedBackup>) + Send + Sync,
) {
    let run_at = state.clock.now();
    let report = &report;
    let verify = |id: ClusterId| async move {
        match verify_and_record(state, id, run_at).await {
            Ok(result) => report(result),
            Err(error) => {
                tracing::warn!(cluster = %id, error = %base_error::chain(&error), "failed to record a backup verification");
            }
        }
    };
    stream::iter(sample).for_each_concurrent(MAX_CONCURRENT_VERIFICATIONS, verify).await;
}

/// Returns `None` if the cluster no longer exists or backups are disabled.
async fn verify_and_record(
    state: &LifecycleState,
    id: ClusterId,
    run_at: Timestamp,
) -> Result<Option<VerifiedBackup>, DbError> {
    let Some(row) = state.db.cluster_row(id).await? else { return Ok(None) };
    let problem = match verify(state, &row.cluster).await {
        Ok(Attempt::Restored) => {
            state.db.record_verification(id, run_at, None).await?;
            None
        }
        Ok(Attempt::Postponed(reason)) => Some(format!("not tested, because {reason}")),
        Err(DriveError::Db(error)) => return Err(error),
        Err(DriveError::Cell(status)) if status.code() == Code::Unimplemented => {
            state.db.record_verification(id, Timestamp::UNIX_EPOCH, None).await?;
            return Ok(None);
        }
        Err(error) => {
            tracing::error!(cluster = %id, error = %base_error::chain(&error), "failed to verify backup");
            let problem = base_error::chain(&error).to_string();
            state.db.record_verification(id, run_at, Some(&problem)).await?;
            Some(problem)
        }
    };

    let Cluster { organization, name, .. } = row.cluster;
    Ok(Some(VerifiedBackup { id, organization, name, problem }))
}

/// The result of a verification that has found no fault in the backup.
pub enum Attempt {
    Restored,
    /// The backup could not be read for this reason, which has an alert of its own.
    Postponed(String),
}

/// Restores the latest state of one cluster in memory, and records nothing.
pub async fn verify(state: &LifecycleState, cluster: &Cluster) -> Result<Attempt, DriveError> {
    let response = backup::call_any_cell(state, cluster, StandIn::Never, |mut cell| async move {
        let request = VerifyRestorePointRequest {
            cluster_id: cluster.id.to_string(),
            for_recovery: true,
            ..Default::default()
        };
        let mut calls = 0;
        loop {
            calls += 1;
            let Err(status) = cell.verify_restore_point(request.clone()).await else {
                return Ok(Response::new(Attempt::Restored));
            };
            if status.metadata().contains_key(fleet_rpc::BACKUP_STORE_UNAVAILABLE) {
                return Ok(Response::new(Attempt::Postponed(status.message().to_owned())));
            }

            // After a timeout the cell continues, and the next call waits for the same verification.
            if calls == MAX_CALLS || !matches!(status.code(), Code::Cancelled | Code::DeadlineExceeded) {
                return Err(status);
            }
        }
    });

    let has_reachable_cell = || cluster.cells.iter().any(|cell| state.observed.is_reachable(*cell));
    match response.await {
        Err(DriveError::Cell(status)) if status.code() == Code::Unavailable && !has_reachable_cell() => {
            Ok(Attempt::Postponed("none of the cluster's cells is reachable".to_owned()))
        }
        Err(DriveError::NoCell) => Ok(Attempt::Postponed("the cluster has no cell".to_owned())),
        outcome => outcome,
    }
}
