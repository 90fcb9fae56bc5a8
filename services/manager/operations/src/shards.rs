//! Describes the shards, and moves each cluster to the shard of its organization.
//!
//! A move has three steps, and the cluster's row says which one is next. `start` copies the backup and makes the
//! replicas belong in the new shard. After they have moved, `hand_over` completes the copy, gives it a new key and
//! lets the new cells use it. `finish` deletes the old backup once a new cell has restored the copy. Each step can be
//! repeated after a crash. `docs/internals/isolation.md` gives the reasons.
//!
//! Not here: moving the replicas (`replicas`), and the objects (`shard_prefixes` in `manager-lifecycle`).

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use base_brake::BrakeSource;
use base_ids::{CellId, ClusterId, OrgId};
use fleet_model::ClusterState;
use fleet_model::replication::{CellState, plan};
use fleet_model::shard::{MovingCluster, OrganizationShard, ShardInfo, ShardMovePhase, ShardName};
use futures::future::BoxFuture;
use manager_core::problem::ApiError;
use manager_core::runner::TaskRunner;
use manager_db::{CellRow, ClusterRow, DbError};
use manager_lifecycle::backup_store::bucket::ManagerBucket;
use manager_lifecycle::driver::{DriveError, drive_soon};
use manager_lifecycle::freshness::{self, Freshness};
use manager_lifecycle::replication::{maintenance, observed_cells, observed_replicas};
use manager_lifecycle::{LifecycleState, cell_resync};
use manager_recovery::backup_verification::{self, Attempt};
use manager_recovery::journal;
use tokio::time::Instant;
use tonic::Code;

/// Interval between rounds while a cluster is moving. Its backup pauses for about as long.
const ROUND_INTERVAL: Duration = Duration::from_secs(1);
const IDLE_ROUND_INTERVAL: Duration = Duration::from_secs(3);

/// Interval between attempts to copy or verify a backup after a failure.
const RETRY_INTERVAL: Duration = Duration::from_secs(15);

/// Maximum number of clusters that are copied, moved or verified at a time.
const MAX_CONCURRENT_MOVES: usize = 8;

/// A cluster whose replicas take longer to move is stuck or very large, and stops counting against the limit.
const SLOW_MOVE_THRESHOLD: Duration = Duration::from_secs(60);

/// Time that a step waits for the cells to get the cluster's new assignment.
const ASSIGNMENT_WAIT: Duration = Duration::from_secs(5);

/// Maximum number of clusters in a status: a few screens.
const MAX_LISTED_CLUSTERS: usize = 100;

/// A problem can quote a cell, and is stored and shown.
const MAX_PROBLEM_CHARS: usize = 512;

/// Returns the shards that are configured or in use, ordered by name.
pub fn list(state: &LifecycleState) -> BoxFuture<'_, Result<Vec<ShardInfo>, DbError>> {
    Box::pin(async move {
        let counts = state.db.shard_counts().await?;
        let cells = state.db.cells().await?;
        let mut names: BTreeSet<ShardName> = state.config.shard_names().into_iter().collect();
        names.extend(counts.keys().chain(cells.iter().map(|cell| &cell.shard)).cloned());

        let describe = |name: ShardName| {
            let counts = counts.get(&name).copied().unwrap_or_default();
            ShardInfo {
                configured: state.config.shard_credentials(&name).is_some(),
                cells: cells.iter().filter(|cell| cell.shard == name && cell.state != CellState::Lost).count()
                    as u64,
                organizations: counts.organizations,
                clusters: counts.clusters,
                arriving_clusters: counts.arriving_clusters,
                backup_url: state.config.backup.as_ref().map(|backup| backup.for_shard(&name).url),
                name,
            }
        };
        Ok(names.into_iter().map(describe).collect())
    })
}

/// Returns an organization's shard, and its clusters that are still on their way there.
pub fn status(
    state: &LifecycleState,
    organization: OrgId,
) -> BoxFuture<'_, Result<OrganizationShard, DbError>> {
    Box::pin(async move {
        let shard = state.db.organization_shard(organization).await?.shard;
        let mut clusters = state.db.moving_clusters(Some(organization)).await?;
        let remaining = clusters.len() as u64;
        clusters.sort_by_key(|cluster| (cluster.problem.is_none(), cluster.phase == ShardMovePhase::Copying));
        clusters.truncate(MAX_LISTED_CLUSTERS);
        Ok(OrganizationShard { shard, remaining, clusters })
    })
}

/// Gives an organization another shard. Its new clusters start there, and the others follow in the background.
///
/// # Errors
/// `Conflict` if the shard is not configured or has no shared cell.
pub fn move_organization<'a>(
    state: &'a LifecycleState,
    organization: OrgId,
    shard: &'a ShardName,
) -> BoxFuture<'a, Result<(), ApiError>> {
    Box::pin(async move {
        state.config.check_shard(shard)?;
        if !has_shared_cell(&state.db.cells().await?, shard) {
            return Err(ApiError::Conflict(no_shared_cell(shard)));
        }
        Ok(state.db.set_organization_shard(organization, shard).await?)
    })
}

/// Even a cluster on dedicated cells needs one, because it reaches its backup through it.
fn has_shared_cell(cells: &[CellRow], shard: &ShardName) -> bool {
    cells.iter().any(|cell| cell.shard == *shard && !cell.dedicated && cell.state != CellState::Lost)
}

fn no_shared_cell(shard: &ShardName) -> String {
    format!(
        "the shard {shard} has no shared cell; add one with `roadstead fleet token create --role cell --shard {shard}`"
    )
}

/// The loop's state about one cluster.
struct TrackedMove {
    phase: ShardMovePhase,
    phase_since: Instant,
    /// The start of the last attempt of a step.
    attempted_at: Option<Instant>,
}

impl TrackedMove {
    fn counts_against_limit(&self, is_running: bool) -> bool {
        match self.phase {
            ShardMovePhase::Moving => self.phase_since.elapsed() < SLOW_MOVE_THRESHOLD,
            ShardMovePhase::Copying | ShardMovePhase::Verifying => is_running,
        }
    }
}

/// Never returns. Run it under a lease: dropping it cancels the steps, and the next holder repeats them.
pub(crate) async fn run(state: Arc<LifecycleState>) {
    let mut runner = TaskRunner::default();
    let mut tracked = HashMap::new();
    loop {
        let interval = if tracked.is_empty() { IDLE_ROUND_INTERVAL } else { ROUND_INTERVAL };
        let query = state.db.moving_clusters(None);
        if let Some(clusters) =
            runner.scan("list the clusters that change their shard", interval, query).await
        {
            start_steps(&state, clusters, &mut tracked, &mut runner);
        }
    }
}

/// Starts a step for each cluster whose replicas are moving, and for as many others as the limit allows.
fn start_steps(
    state: &Arc<LifecycleState>,
    mut clusters: Vec<MovingCluster>,
    tracked: &mut HashMap<ClusterId, TrackedMove>,
    runner: &mut TaskRunner<ClusterId>,
) {
    let now = Instant::now();
    let ids: BTreeSet<ClusterId> = clusters.iter().map(|cluster| cluster.id).collect();
    tracked.retain(|id, _| ids.contains(id) || runner.is_running(id));
    for &MovingCluster { id, phase, .. } in &clusters {
        let entry = tracked.entry(id).or_insert(TrackedMove { phase, phase_since: now, attempted_at: None });
        if entry.phase != phase {
            entry.phase = phase;
            entry.phase_since = now;
        }
    }

    clusters.sort_by_key(|cluster| tracked.get(&cluster.id).and_then(|entry| entry.attempted_at));
    let mut active =
        tracked.iter().filter(|(id, entry)| entry.counts_against_limit(runner.is_running(id))).count();
    for MovingCluster { id, phase, problem, .. } in clusters {
        let Some(entry) = tracked.get_mut(&id).filter(|_| !runner.is_running(&id)) else { continue };
        if phase != ShardMovePhase::Moving {
            let has_just_failed =
                problem.is_some() && entry.attempted_at.is_some_and(|at| now < at + RETRY_INTERVAL);
            if has_just_failed || active >= MAX_CONCURRENT_MOVES {
                continue;
            }
            active += 1;
        }

        let state = state.clone();
        let step = async move {
            if let Err(error) = advance(&state, id).await {
                tracing::warn!(error = %base_error::chain(&error), "failed to record the state of a move");
            }
        };
        runner.start(id, base_telemetry::in_cluster(id, step));
        entry.attempted_at = Some(now);
    }
}

/// The reason why a move does not advance, as a message for the operator.
struct MoveProblem(String);

impl<E: std::error::Error + 'static> From<E> for MoveProblem {
    fn from(error: E) -> MoveProblem {
        MoveProblem(base_error::chain(&error).to_string())
    }
}

fn problem<T>(message: impl Into<String>) -> Result<T, MoveProblem> {
    Err(MoveProblem(message.into()))
}

/// Takes the next step of a cluster's move if it is due, and records the reason if it fails.
pub fn advance(state: &Arc<LifecycleState>, id: ClusterId) -> BoxFuture<'_, Result<(), DbError>> {
    Box::pin(async move {
        let problem: Option<String> = take_step(state, id).await.err().map(|MoveProblem(message)| {
            message.chars().filter(|character| !character.is_control()).take(MAX_PROBLEM_CHARS).collect()
        });
        if state.db.set_move_problem(id, problem.as_deref()).await?
            && let Some(message) = problem
            && let Some(row) = state.db.cluster_row(id).await?
        {
            let organization = &row.cluster.organization;
            tracing::warn!(cluster = %id, %organization, error = message, "failed to move a cluster to another shard");
        }
        Ok(())
    })
}

async fn take_step(state: &Arc<LifecycleState>, id: ClusterId) -> Result<(), MoveProblem> {
    let Some(row) = current_row(state, id).await? else { return Ok(()) };
    match row.cluster.state {
        ClusterState::Ready | ClusterState::Deleted => {}
        ClusterState::Creating => return problem("the cluster is still being created"),
        ClusterState::Deleting | ClusterState::Unknown => return Ok(()),
    }

    let desired = state.db.organization_shard(row.organization_id).await?.shard;
    match (&row.previous_shard, &row.target_shard) {
        (Some(previous), _) => Box::pin(finish(state, &row, previous)).await,
        (None, Some(target)) => Box::pin(follow_replicas(state, &row, target, &desired)).await,
        (None, None) if row.shard != desired => Box::pin(start(state, &row, &desired)).await,
        (None, None) => Ok(()),
    }
}

/// Reads a cluster's row, unless the database may have been restored. An old row could name a backup that is in use as
/// the one to replace or delete.
async fn current_row(state: &LifecycleState, id: ClusterId) -> Result<Option<ClusterRow>, MoveProblem> {
    let row = state.db.cluster_row(id).await?;
    let is_verified = row.as_ref().is_none_or(|row| freshness::is_verified(state, row.cluster.created_at));
    let is_current = is_verified && freshness::wait_until_current(state).await? == Freshness::Current;
    if is_current {
        Ok(row)
    } else {
        problem("the manager has not yet compared its database with the journal")
    }
}

/// Reads the row again. Returns `None` if its move is at another step, or if the cluster is being purged.
async fn at_same_step(state: &LifecycleState, row: &ClusterRow) -> Result<Option<ClusterRow>, MoveProblem> {
    Ok(current_row(state, row.cluster.id).await?.filter(|current| {
        current.cluster.state != ClusterState::Deleting
            && current.shard == row.shard
            && current.target_shard == row.target_shard
            && current.previous_shard == row.previous_shard
    }))
}

/// Copies most of the backup, and then lets the replicas move.
async fn start(state: &LifecycleState, row: &ClusterRow, target: &ShardName) -> Result<(), MoveProblem> {
    check_movable(state, row, target).await?;
    if let Some((bucket, _)) = &state.backup_store.bucket {
        let copied = bucket.copy_backup(row.cluster.id, &row.shard, target).await;
        delete_copy_if_purged(state, bucket, row.cluster.id, target).await?;
        copied?;
    }

    let Some(current) = at_same_step(state, row).await? else { return Ok(()) };
    if state.db.organization_shard(row.organization_id).await?.shard != *target {
        return Ok(());
    }
    if !set_target(state, &current, Some(target)).await? {
        return problem("a fork is being created from the cluster, or the cluster has just been changed");
    }
    Ok(())
}

async fn set_target(
    state: &LifecycleState,
    row: &ClusterRow,
    target: Option<&ShardName>,
) -> Result<bool, DbError> {
    let is_set = state.db.set_target_shard(row, target).await?;
    state.wake_driver.notify_one();
    state.replication.wake.notify_one();
    state.replication.wake_isolation.notify_one();
    Ok(is_set)
}

/// Checks that all replicas can move to `target` now, or that none is left to move.
async fn check_movable(
    state: &LifecycleState,
    row: &ClusterRow,
    target: &ShardName,
) -> Result<(), MoveProblem> {
    let cells = state.db.cells().await?;
    if !has_shared_cell(&cells, target) {
        return problem(no_shared_cell(target));
    }
    let lost = maintenance::lost_cells(state, &cells);
    if row.cluster.cells.iter().all(|cell| lost.contains(cell)) {
        return Ok(());
    }

    let Some(placement) = state.db.placement(row.cluster.id).await? else {
        return problem("the cluster is being restored from its backup");
    };
    let fleet = observed_cells(state, &cells);
    let mut replicas = observed_replicas(state, &placement, &fleet);
    replicas.shard = target.clone();
    match plan(&replicas, &fleet) {
        Ok(_) => Ok(()),
        Err(error) => problem(format!("the replicas cannot move to the shard {target}: {error}")),
    }
}

/// Hands the backup over once the replicas have moved. Reverses a move that has not begun and is no longer desired or
/// possible, because the cluster's replicas are repaired only in the shard that they belong in.
async fn follow_replicas(
    state: &Arc<LifecycleState>,
    row: &ClusterRow,
    target: &ShardName,
    desired: &ShardName,
) -> Result<(), MoveProblem> {
    let mut cells = state.db.cells().await?;
    cells.retain(|cell| row.cluster.cells.contains(&cell.id));
    let placement = state.db.placement(row.cluster.id).await?;
    let is_changing = placement.as_ref().is_some_and(|placement| placement.changing);
    let is_in_target = |id: &CellId| cells.iter().any(|cell| cell.id == *id && cell.shard == *target);

    let lost = maintenance::stopped_lost_cells(state, &cells).await;
    let running: Vec<CellId> =
        row.cluster.cells.iter().copied().filter(|cell| !lost.contains(cell)).collect();
    if running.iter().all(is_in_target) {
        // The old replicas are deleted at the end of the change. Until then, one of them may write to the backup.
        let is_settled = placement.is_some_and(|placement| placement.replicas.is_settled());
        if is_changing && is_settled && !running.is_empty() {
            return Ok(());
        }
        if running.is_empty() || row.recover_from_backup {
            check_has_backup(state, row, target).await?;
        }
        return hand_over(state, row, target, &cells).await;
    }
    if is_changing {
        return Ok(());
    }

    if *desired == row.shard {
        set_target(state, row, None).await?;
        return Ok(());
    }
    let movable = check_movable(state, row, target).await;
    if movable.is_err() && !row.cluster.cells.iter().any(is_in_target) {
        set_target(state, row, None).await?;
    }
    movable
}

/// A cluster without replicas has only its backup. If that was destroyed, a handover would take the cluster out of
/// the reach of its shard's rollback, and [`finish`] would delete the remaining objects.
async fn check_has_backup(
    state: &LifecycleState,
    row: &ClusterRow,
    target: &ShardName,
) -> Result<(), MoveProblem> {
    let Some((bucket, _)) = &state.backup_store.bucket else { return Ok(()) };
    let id = row.cluster.id;
    if bucket.has_backup(id, &row.shard).await? || bucket.has_backup(id, target).await? {
        return Ok(());
    }
    problem("the cluster has neither a replica nor a backup; roll its backup back, or purge it")
}

/// Completes the copy of the backup with a new key, and lets the cluster's new `cells` use it.
async fn hand_over(
    state: &Arc<LifecycleState>,
    row: &ClusterRow,
    target: &ShardName,
    cells: &[CellRow],
) -> Result<(), MoveProblem> {
    let id = row.cluster.id;
    // The cells may know that the handover has happened, even if neither the database nor the journal does.
    for cell in cells {
        if state.observed.can_write(cell.id) && cell_resync::adopt_if_newer(state, cell, id).await? {
            return Ok(());
        }
    }

    let has_same_cells = |current: &ClusterRow| current.cluster.cells == row.cluster.cells;
    if let Some((bucket, _)) = &state.backup_store.bucket {
        let copy = async {
            journal::use_active_key(state).await?;
            let handover = bucket.prepare_handover(id, &row.shard, target).await?;
            if at_same_step(state, row).await?.filter(has_same_cells).is_none() {
                return Ok(false);
            }
            bucket.commit_handover(handover).await?;
            Ok::<bool, MoveProblem>(true)
        };
        let is_complete = copy.await;
        delete_copy_if_purged(state, bucket, id, target).await?;
        if !is_complete? {
            return Ok(());
        }
    }

    let Some(current) = at_same_step(state, row).await?.filter(has_same_cells) else { return Ok(()) };
    if state.db.switch_shard(&current).await? {
        tracing::info!(cluster = %id, from = %row.shard, to = %target, "cluster has moved to another shard");
        journal::flush(state).await;
        // The work queue continues if this takes longer.
        let _ = tokio::time::timeout(ASSIGNMENT_WAIT, drive_soon(state, id)).await;
    }
    Ok(())
}

/// A purge that ran during a copy may have missed some of its objects.
async fn delete_copy_if_purged(
    state: &LifecycleState,
    bucket: &ManagerBucket,
    id: ClusterId,
    target: &ShardName,
) -> Result<(), MoveProblem> {
    let row = current_row(state, id).await?;
    if row.is_none_or(|row| row.cluster.state == ClusterState::Deleting && row.shard != *target) {
        bucket.delete_copy_of_purged(id, target).await?;
    }
    Ok(())
}

/// Returns the operator's next step for a cluster that has a replica on a lost cell of its previous shard.
fn lost_replica_remedy(state: ClusterState) -> &'static str {
    match state {
        // `fleet cluster rebuild` does not find a deleted cluster.
        ClusterState::Deleted => "it is deleted, so purge it, or recover and then rebuild it",
        _ => "rebuild it",
    }
}

/// Deletes the backup in the shard that the cluster has left, after one of its new cells has restored the copy.
async fn finish(state: &LifecycleState, row: &ClusterRow, previous: &ShardName) -> Result<(), MoveProblem> {
    let id = row.cluster.id;
    let cells = state.db.cells().await?;
    if let Some(cell) =
        cells.iter().find(|cell| row.cluster.cells.contains(&cell.id) && cell.shard != row.shard)
    {
        let remedy = lost_replica_remedy(row.cluster.state);
        return problem(format!("the cluster still has a replica on the lost cell {}; {remedy}", cell.name));
    }

    if let Some((bucket, _)) = state.backup_store.bucket.as_ref().filter(|_| *previous != row.shard) {
        let paused = || problem("the old backup is kept until the brake is released");
        if state.is_brake_applied() {
            return paused();
        }
        if bucket.has_backup(id, previous).await? {
            match backup_verification::verify(state, &row.cluster).await {
                Ok(Attempt::Restored) => {}
                Ok(Attempt::Postponed(reason)) => {
                    return problem(format!("the copy is not verified, because {reason}"));
                }
                Err(DriveError::Cell(status)) if status.code() == Code::Unimplemented => {
                    return problem(
                        "the copy is not verified, because the cluster's cells have no backup store",
                    );
                }
                Err(error) => {
                    let reason = base_error::chain(&error);
                    return problem(format!(
                        "the old backup is kept, because its copy cannot be restored: {reason}"
                    ));
                }
            }
        }

        // A recovery must not look for the backup in the old prefix.
        journal::sync(state).await?;
        if at_same_step(state, row).await?.is_none() {
            return Ok(());
        }
        // The brake may have been applied during the verification.
        let Some(permit) = state.deletion_permit() else { return paused() };
        bucket.delete_backup(id, previous, &permit).await?;
    }
    Ok(state.db.finish_shard_move(id, previous).await?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_deleted_cluster_must_be_recovered_before_its_rebuild() {
        assert_eq!(lost_replica_remedy(ClusterState::Ready), "rebuild it");
        assert!(lost_replica_remedy(ClusterState::Deleted).contains("recover and then rebuild"));
    }
}
