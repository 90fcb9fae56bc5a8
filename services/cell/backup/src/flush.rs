//! Writes the changes of open clusters to their backups. Start at [`claim_if_due`].
//!
//! Not here: the polling (`timer`), the spacing of flushes (`schedule`), and conflicts with a backup (`history`).

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::future::BoxFuture;
use parking_lot::Mutex;
use store_backup::{BackupBacklog, BackupError, is_from_later_recovery};
use store_mvcc::Revision;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;

use crate::cluster::is_leader;
use crate::schedule::{FlushRound, FlushTiming};
use crate::timer::POLL_INTERVAL;
use crate::{BackupService, CellReplicas, DestinationId, OpenCluster, RestoreError, history, restore};

/// Time that a change waits so that later changes can share its flush. Unless its flushes are spaced (`schedule`), a
/// backup may lag by 10 s; the remainder is reserved for the flush itself or for an election.
const FLUSH_DELAY: Duration = Duration::from_secs(4);
/// Pending bytes that trigger an immediate flush. Changes that are not backed up must fit into the event ring
/// buffers, where the next leader finds them.
const FLUSH_THRESHOLD_BYTES: u64 = 2 << 20;
/// Time that a closing cluster waits for its last flush. Its clients and the cell's shutdown wait as well.
const CLOSING_FLUSH_TIMEOUT: Duration = Duration::from_secs(5);
/// Time for which a failing backup keeps an unused cluster from hibernating. During a longer outage, the
/// cell would run out of memory. The cluster is woken again when the object store is back.
const MAX_HIBERNATION_DELAY: Duration = Duration::from_secs(300);
/// Maximum number of attempts for a flush that conflicts with another replica's flush.
pub(crate) const MAX_FLUSH_ATTEMPTS: u32 = 5;

/// The health of the backups that a cell is responsible for.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct BackupStatus {
    pub enabled: bool,
    /// Clusters whose last flush failed, including those that have hibernated since.
    pub failing_clusters: u64,
    /// Age of the oldest change that is not backed up. It counts from when the cluster was last opened.
    pub max_lag_seconds: u64,
}

/// Backup state of one open cluster.
pub struct ClusterBackupState {
    pub(crate) backlog: BackupBacklog,
    pub(crate) schedule: Mutex<FlushSchedule>,
    /// Held during a flush.
    pub(crate) flush_lock: Arc<tokio::sync::Mutex<()>>,
    /// Canceled when the cluster stops, because a later flush could run after the cluster's deletion.
    pub(crate) closed: CancellationToken,
    pub(crate) max_restore_bytes: AtomicU64,
    pub gate: restore::RestoreGate,
}

#[derive(Default)]
pub(crate) struct FlushSchedule {
    timing: FlushTiming,
    /// True if the cluster waits for a flush in order to hibernate.
    is_awaited: bool,
    /// Time of the oldest change that is not backed up. Unlike the time in `timing`, a failed flush keeps it.
    behind_since: Option<Instant>,
    /// The destination of the last successful flush.
    pub(crate) flushed_to: Option<DestinationId>,
    busy: bool,
    pub(crate) failing: bool,
}

impl Default for ClusterBackupState {
    fn default() -> ClusterBackupState {
        ClusterBackupState {
            backlog: BackupBacklog::new(tenant_restore::is_backed_up),
            schedule: Mutex::default(),
            flush_lock: Arc::default(),
            closed: CancellationToken::new(),
            max_restore_bytes: AtomicU64::new(u64::MAX),
            gate: restore::RestoreGate::default(),
        }
    }
}

impl ClusterBackupState {
    /// Returns true if the last flush has failed.
    pub fn is_failing(&self) -> bool {
        self.schedule.lock().failing
    }

    /// Makes the next flush read the backup's key, which may have a new generation after an assignment.
    pub fn reread_key(&self) {
        self.backlog.forget_manifest();
    }

    /// Sets the memory of the whole cluster above which a restore fails, unless it has begun to write.
    pub fn set_max_restore_bytes(&self, bytes: u64) {
        self.max_restore_bytes.store(bytes, Ordering::Relaxed);
    }

    /// Interrupts a restore, prevents new flushes, and waits for a running one to end. Its requests to a bucket are
    /// canceled.
    pub fn close(&self, max_wait: Duration) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            self.closed.cancel();
            let _ = timeout(max_wait, self.flush_lock.lock()).await;
        })
    }
}

impl BackupService {
    /// Returns the health of the backups of the clusters that `cell` leads. It does no I/O.
    pub fn status(&self, cell: &dyn CellReplicas) -> BackupStatus {
        if !self.is_enabled() {
            return BackupStatus::default();
        }
        let mut status = BackupStatus { enabled: true, ..BackupStatus::default() };
        let mut count = |failing: bool, behind_since: Option<Instant>| {
            status.failing_clusters += u64::from(failing);
            let lag_seconds = behind_since.map_or(0, |since| since.elapsed().as_secs());
            status.max_lag_seconds = status.max_lag_seconds.max(lag_seconds);
        };
        for hosted in cell.open_clusters().iter().filter(|hosted| is_leader(hosted.as_ref())) {
            let schedule = hosted.backup().schedule.lock();
            count(schedule.failing, schedule.behind_since);
        }
        let closed_behind = self.closed_behind.lock().clone();
        for (_, since) in closed_behind.into_iter().filter(|(id, _)| cell.is_hibernated(*id)) {
            count(true, Some(since));
        }
        status
    }

    /// Returns true if this replica has changes to back up.
    pub(crate) fn is_behind(&self, hosted: &dyn OpenCluster) -> bool {
        self.is_enabled()
            && !hosted.id().is_canary()
            && is_leader(hosted)
            && (hosted.backup().backlog.collect(hosted.group().space()).is_some()
                || self
                    .destination_id()
                    .is_some_and(|id| hosted.backup().schedule.lock().flushed_to != Some(id)))
    }

    /// Returns true if the cluster should not hibernate automatically yet, because a flush is pending. That flush then
    /// starts within seconds.
    pub fn delays_hibernation(&self, hosted: &dyn OpenCluster) -> bool {
        let is_behind = self.is_behind(hosted);
        let mut schedule = hosted.backup().schedule.lock();
        schedule.is_awaited = is_behind;
        is_behind && schedule.behind_since.is_none_or(|since| since.elapsed() < MAX_HIBERNATION_DELAY)
    }

    /// Attempts a final flush before a cluster closes. Changes that it misses are backed up when the cluster
    /// next opens.
    ///
    /// Returns the destination that has all changes, if there is one. A follower relies on its leader.
    /// The follower cannot see the leader's flush, but the leader's own hibernation stub records a failure.
    pub fn flush_before_closing<'a>(
        &'a self,
        hosted: &'a dyn OpenCluster,
    ) -> BoxFuture<'a, Option<DestinationId>> {
        Box::pin(async move {
            let destination = self.destination_id();
            if !self.is_behind(hosted)
                || matches!(timeout(CLOSING_FLUSH_TIMEOUT, self.flush_once(hosted)).await, Ok(Ok(())))
            {
                self.closed_behind.lock().remove(&hosted.id());
                return destination;
            }
            tracing::warn!(cluster = %hosted.id(), "failed to back up the latest changes before closing the cluster");
            let behind_since = hosted.backup().schedule.lock().behind_since.unwrap_or_else(Instant::now);
            self.closed_behind.lock().entry(hosted.id()).or_insert(behind_since);
            None
        })
    }

    /// Backs up the writes that a leader has committed for other replicas after [`BackupService::flush_before_closing`].
    /// Call it when its group has closed. Its successor cannot be relied on, because that cell may be stopping too.
    pub fn flush_after_closing<'a>(&'a self, hosted: &'a dyn OpenCluster) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let has_failed = self.closed_behind.lock().contains_key(&hosted.id());
            let has_changes = hosted.backup().backlog.collect(hosted.group().space()).is_some();
            if self.is_enabled() && !hosted.id().is_canary() && has_changes && !has_failed {
                // A running successor may have flushed first, or else does so within seconds.
                let _ = timeout(CLOSING_FLUSH_TIMEOUT, self.write_backup(hosted)).await;
            }
        })
    }

    /// Backs up all changes that this replica has applied.
    pub(crate) async fn flush(&self, hosted: &dyn OpenCluster) -> Result<(), RestoreError> {
        for _ in 1..MAX_FLUSH_ATTEMPTS {
            match self.flush_once(hosted).await {
                Err(RestoreError::Backup(BackupError::Conflict)) => tokio::time::sleep(POLL_INTERVAL).await,
                Err(RestoreError::Backup(BackupError::Ahead(last))) => {
                    // A lagging follower or a deposed leader is behind without any conflict.
                    if hosted.group().read_index().await? < last {
                        self.handle_conflict(hosted, last).await?;
                    }
                }
                Err(RestoreError::Backup(BackupError::Diverged(last))) => {
                    self.handle_conflict(hosted, last).await?
                }
                outcome => return outcome,
            }
        }
        self.flush_once(hosted).await
    }

    pub(crate) async fn flush_once(&self, hosted: &dyn OpenCluster) -> Result<(), RestoreError> {
        tokio::select! {
            biased;
            () = hosted.backup().closed.cancelled() => Err(RestoreError::Interrupted),
            outcome = self.write_backup(hosted) => outcome,
        }
    }

    async fn write_backup(&self, hosted: &dyn OpenCluster) -> Result<(), RestoreError> {
        if let Some(last) = history::paused_at(hosted.group().space()) {
            return Err(BackupError::Diverged(last).into());
        }

        let flush_guard = hosted.backup().flush_lock.clone().lock_owned().await;
        // If the destination changes from here on, the next poll sees the old ID and flushes again.
        let destination = self.destination_id();
        if hosted.backup().schedule.lock().flushed_to != destination {
            hosted.backup().backlog.forget_manifest();
        }

        let started = Instant::now();
        let id = hosted.id();
        let space = hosted.group().space().clone();
        let backup_state = hosted.backup().clone();
        let clock = self.clock.clone();
        let max_bytes = hosted.max_backup_bytes();
        let flushed = self.run_blocking(&self.flushes, Some(id), move |store| {
            let _flush_guard = flush_guard;
            let store = store.limited_to(max_bytes).keeping(&backup_state.gate.needed_generations(&space));
            store.flush(id, &backup_state.backlog, &space, clock.now().as_millisecond())?;
            let mut schedule = backup_state.schedule.lock();
            schedule.flushed_to = destination;
            schedule.timing.flushed_at = Some(started);
            schedule.is_awaited = false;
            Ok(())
        });

        let outcome = flushed.await;
        // Even a failed flush may have left objects to prune.
        self.next_prune_ms.lock().remove(&id);
        if outcome.is_ok() {
            self.closed_behind.lock().remove(&id);
        }
        outcome
    }
}

/// Returns true if this replica should flush the cluster's backup now. In that case it marks the schedule as
/// busy, and the caller must run `flush_claimed`. The changes of a backup that `is_moving` are only collected.
pub(crate) fn claim_if_due(
    hosted: &dyn OpenCluster,
    destination: Option<DestinationId>,
    is_moving: bool,
    round: &FlushRound<'_>,
) -> bool {
    let now = round.now;
    let backup_state = hosted.backup();
    let space = hosted.group().space();
    let mut schedule = backup_state.schedule.lock();
    if !is_leader(hosted) {
        backup_state.backlog.release();
        schedule.behind_since = None;
        // If this replica leads again, it does not know how much its predecessor has left.
        schedule.timing.flushed_at = None;
        return false;
    }

    // While the object store is unavailable, the event ring buffers are the only buffer. Collecting backlogs
    // for all clusters would use too much memory.
    let pending_bytes = if schedule.failing { Some(0) } else { backup_state.backlog.collect(space) };
    // A new destination needs a flush even if nothing has changed.
    let is_moved = destination.is_some() && schedule.flushed_to != destination;
    let pending_bytes = pending_bytes.or(is_moved.then_some(0));
    schedule.behind_since = pending_bytes.map(|_| schedule.behind_since.unwrap_or(now));

    if pending_bytes.is_none() {
        schedule.timing.pending_since = None;
        return false;
    }

    // The first flush of a recovered group fences the old group out of the backup.
    let must_fence = is_moved && is_from_later_recovery(space.revision(), Revision(0));
    let is_urgent = !schedule.failing && (must_fence || pending_bytes >= Some(FLUSH_THRESHOLD_BYTES));
    let may_wait = || {
        let essential_change = space.last_change_where(tenant_restore::is_essential);
        !(schedule.failing || schedule.is_awaited || is_moved)
            && backup_state.backlog.flushed_revision() >= Some(essential_change)
            && round.is_redundant(hosted)
    };
    let is_due = is_urgent || schedule.timing.is_due(now, FLUSH_DELAY, round.interval, may_wait);
    if schedule.busy || is_moving || !is_due {
        schedule.timing.pending_since.get_or_insert(now);
        return false;
    }

    (schedule.busy, schedule.timing.pending_since) = (true, None);
    true
}

pub(crate) async fn flush_claimed(backups: Arc<BackupService>, hosted: Arc<dyn OpenCluster>) {
    let outcome = backups.flush(&*hosted).await;
    let mut schedule = hosted.backup().schedule.lock();
    match &outcome {
        Ok(()) if schedule.failing => tracing::info!(cluster = %hosted.id(), "backup has caught up"),
        Ok(()) | Err(RestoreError::Interrupted) => {}
        Err(_) if schedule.failing => hosted.backup().backlog.release(),
        Err(error) => {
            tracing::error!(
                cluster = %hosted.id(),
                error = %base_error::chain(error),
                "failed to back up cluster; retrying"
            );
        }
    }
    if outcome.is_ok() {
        // Only the changes since the start of this flush are left.
        schedule.behind_since = schedule.timing.pending_since;
    }
    (schedule.busy, schedule.failing) = (false, outcome.is_err());
}
