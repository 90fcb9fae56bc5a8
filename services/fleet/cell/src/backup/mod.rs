//! Backs up the clusters that this cell leads, and restores clusters from their backups.
//!
//! One timer for the whole cell ([`run`]) polls the open clusters. A cluster without new writes costs one
//! comparison, and a hibernated cluster costs nothing. `restore` writes a past state into a cluster, `view`
//! serves a past state read-only, and `handlers` implements the manager's requests.
//!
//! Not here: the backup format (`store-backup`) and the restore rules for each kind (`tenant-restore`).

pub(crate) mod handlers;
mod restore;
mod view;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use base_clock::SharedClock;
use base_ids::ClusterId;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use store_backup::{
    BackupBacklog, BackupError, BackupStore, DirectoryStore, RestorePoint, RestoredState, RetentionPolicy,
};
use store_raft::{KeyFile, WriteError};
use tenant_restore::UndeleteError;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout};

use crate::hosted::HostedCluster;
use crate::{CellConfig, CellError, CellState, STOP_TIMEOUT, keys};

pub(crate) use restore::give_up as give_up_restore;
pub(crate) use view::HistoryMount;

/// Interval between polls for new writes. It is short enough that the event ring buffers do not overflow in
/// between.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Time that a change waits so that later changes can share its flush. A backup may lag by 10 s; the
/// remainder is reserved for the flush itself or for an election.
const FLUSH_DELAY: Duration = Duration::from_secs(4);
/// Pending bytes that trigger an immediate flush. Changes that are not backed up must fit into the event ring
/// buffers, where the next leader finds them.
const FLUSH_THRESHOLD_BYTES: u64 = 2 << 20;
/// Maximum number of concurrent flushes. Each uses a thread that mostly waits for the object store.
const MAX_CONCURRENT_FLUSHES: usize = 8;
/// Maximum number of concurrent backup reads. Each builds a whole cluster in memory.
const MAX_CONCURRENT_READS: usize = 2;
/// Maximum number of attempts for a flush that conflicts with another replica's flush.
const MAX_FLUSH_ATTEMPTS: u32 = 5;
/// Interval between scans of all backups for expired data.
const PRUNE_INTERVAL: Duration = Duration::from_secs(3600);
/// Maximum size of one cluster's backup history: sixteen times the default storage quota.
const RETENTION_BYTES: u64 = 8 << 30;
/// Disk space that backups leave free: more than the write-ahead logs of a few cells need to accept writes.
const RESERVE_BYTES: u64 = 512 << 20;

/// Location and retention of cluster backups. It must be the same on all cells of a fleet.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct BackupConfig {
    /// Backup directory. A cell never creates it: if it is missing, the object store counts as unreachable.
    pub directory: PathBuf,
    /// The [`KeyFile`] that wraps the clusters' backup keys, unless the cell has a KMS plug-in. It is
    /// separate from the key-encryption key file, which may differ between cells.
    pub key: PathBuf,
    pub retention_seconds: u64,
}

impl BackupConfig {
    /// Returns the size of the free-space reserve in bytes if the backup disk has less than that free.
    /// Backups stop in that case.
    pub fn missing_reserve(&self) -> Option<u64> {
        crate::is_free_space_below(&self.directory, RESERVE_BYTES).then_some(RESERVE_BYTES)
    }

    /// Creates the key file if it is missing, unless the directory already holds backups encrypted with
    /// another key.
    ///
    /// # Errors
    /// Returns `NotFound` if the key is missing but backups exist, or the I/O error from reading or creating
    /// the file.
    pub fn ensure_key(&self) -> std::io::Result<()> {
        let mut entries = std::fs::read_dir(&self.directory).into_iter().flatten().flatten();
        let has_backups =
            entries.any(|entry| entry.file_name().to_string_lossy().parse::<ClusterId>().is_ok());
        match KeyFile::read(&self.key) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound && !has_backups => {
                KeyFile::create(&self.key)
            }
            result => result,
        }
        .map(drop)
    }
}

/// A failed backup or restore operation. The messages are safe to show to the tenant.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RestoreError {
    #[error("backups are not enabled in this fleet")]
    Disabled,
    #[error(transparent)]
    Backup(#[from] BackupError),
    #[error(transparent)]
    Undelete(#[from] UndeleteError),
    #[error("{0} is in the future")]
    Future(RestorePoint),
    #[error("the restored state would exceed the cluster's storage quota")]
    OverQuota,
    #[error("the state exceeds the storage quota of a new cluster; only the operator can fork it")]
    TooLargeToFork,
    #[error("an earlier restore of this cluster has not finished")]
    Unfinished,
    #[error("the cluster is hibernated; wake it first")]
    Hibernated,
    #[error("this replica is not the cluster's leader")]
    NotLeader,
    #[error(transparent)]
    Store(#[from] WriteError),
    #[error("the operation was interrupted on the cluster's cell")]
    Interrupted,
}

impl RestoreError {
    /// Returns true if a later retry may succeed.
    fn is_transient(&self) -> bool {
        match self {
            Self::Backup(error) => error.is_transient(),
            Self::Disabled
            | Self::Undelete(_)
            | Self::Future(_)
            | Self::OverQuota
            | Self::TooLargeToFork
            | Self::Hibernated => false,
            Self::Unfinished | Self::NotLeader | Self::Store(_) | Self::Interrupted => true,
        }
    }
}

/// Gives a cell access to the backups of all clusters in the fleet.
pub(crate) struct BackupService {
    store: Option<Arc<BackupStore>>,
    clock: SharedClock,
    flushes: Arc<Semaphore>,
    reads: Arc<Semaphore>,
    views: view::ViewCache,
}

/// Backup state of one open cluster.
pub(crate) struct ClusterBackupState {
    backlog: BackupBacklog,
    schedule: Mutex<FlushSchedule>,
    /// Held during a flush. Set to false when the cluster stops, because a later flush could run after the
    /// cluster's deletion.
    flush_allowed: Arc<tokio::sync::Mutex<bool>>,
    pub(crate) gate: restore::RestoreGate,
}

#[derive(Default)]
struct FlushSchedule {
    /// Time since which work has been pending.
    pending_since: Option<Instant>,
    busy: bool,
    failing: bool,
}

impl ClusterBackupState {
    pub(crate) fn new() -> ClusterBackupState {
        ClusterBackupState {
            backlog: BackupBacklog::new(tenant_restore::is_backed_up),
            schedule: Mutex::default(),
            flush_allowed: Arc::new(tokio::sync::Mutex::new(true)),
            gate: restore::RestoreGate::default(),
        }
    }

    /// Waits for a running flush and prevents new ones.
    pub(crate) async fn close(&self, max_wait: Duration) {
        if let Ok(mut open) = timeout(max_wait, self.flush_allowed.lock()).await {
            *open = false;
        }
    }
}

impl BackupService {
    pub(crate) fn new(cell: &CellConfig, clock: SharedClock) -> Result<Arc<BackupService>, CellError> {
        let open_store = |config: &BackupConfig| {
            let key_provider = keys::load_key_provider(&config.key, cell.kms_plugin.as_deref())?;
            let age_ms = i64::try_from(config.retention_seconds).unwrap_or(i64::MAX).saturating_mul(1000);
            let objects = Arc::new(DirectoryStore::new(&config.directory, RESERVE_BYTES));
            let retention = RetentionPolicy { age_ms, bytes: RETENTION_BYTES };
            Ok::<_, CellError>(Arc::new(BackupStore::new(objects, key_provider, retention)))
        };
        Ok(Arc::new(BackupService {
            store: cell.backup.as_ref().map(open_store).transpose()?,
            clock,
            flushes: Arc::new(Semaphore::new(MAX_CONCURRENT_FLUSHES)),
            reads: Arc::new(Semaphore::new(MAX_CONCURRENT_READS)),
            views: view::ViewCache::default(),
        }))
    }

    /// Returns true if this replica has changes to back up. Such a replica does not hibernate automatically.
    pub(crate) fn is_behind(&self, hosted: &HostedCluster) -> bool {
        self.store.is_some()
            && is_leader(hosted)
            && hosted.backup.backlog.collect(hosted.group().space()).is_some()
    }

    /// Attempts a final flush before a cluster closes. Changes that it misses are backed up when the cluster
    /// next opens.
    pub(crate) async fn flush_before_closing(&self, hosted: &HostedCluster) {
        if self.is_behind(hosted)
            && !matches!(timeout(STOP_TIMEOUT, self.flush_once(hosted)).await, Ok(Ok(())))
        {
            tracing::warn!(tenant = %hosted.id(), "failed to back up the latest changes before closing the cluster");
        }
    }

    /// Reloads the ID of the newest key. A cell without clusters must do this too, for clusters assigned to
    /// it later.
    pub(crate) async fn refresh_keys(&self) -> Result<(), RestoreError> {
        match self.run_blocking(&self.flushes, BackupStore::refresh_keys).await {
            Err(RestoreError::Disabled) => Ok(()),
            outcome => outcome,
        }
    }

    /// Rewraps the backup keys of `clusters` with the newest key. Returns one message for each failure.
    pub(crate) async fn rewrap(&self, clusters: &[ClusterId]) -> Vec<String> {
        let mut problems = Vec::new();
        for &id in clusters.iter().filter(|_| self.store.is_some()) {
            let rewrap = move |store: &BackupStore| store.rewrap(id);
            let mut outcome = self.run_blocking(&self.flushes, rewrap).await;
            if matches!(outcome, Err(RestoreError::Backup(BackupError::Conflict))) {
                tokio::time::sleep(POLL_INTERVAL).await;
                outcome = self.run_blocking(&self.flushes, rewrap).await;
            }
            problems.extend(
                outcome
                    .err()
                    .map(|error| format!("failed to rewrap the backup key of cluster {id}: {error}")),
            );
        }
        problems
    }

    /// Backs up all changes that this replica has applied.
    async fn flush(&self, hosted: &HostedCluster) -> Result<(), RestoreError> {
        for _ in 1..MAX_FLUSH_ATTEMPTS {
            match self.flush_once(hosted).await {
                Err(RestoreError::Backup(BackupError::Conflict)) => tokio::time::sleep(POLL_INTERVAL).await,
                Err(RestoreError::Backup(BackupError::Ahead(revision))) => {
                    hosted.group().read_index().await?;
                    hosted.backup.backlog.confirm_rewind(revision);
                }
                outcome => return outcome,
            }
        }
        self.flush_once(hosted).await
    }

    async fn flush_once(&self, hosted: &HostedCluster) -> Result<(), RestoreError> {
        let flush_allowed = hosted.backup.flush_allowed.clone().lock_owned().await;
        if !*flush_allowed {
            return Err(RestoreError::Interrupted);
        }
        let (id, space) = (hosted.id(), hosted.group().space().clone());
        let (backup_state, clock) = (hosted.backup.clone(), self.clock.clone());
        self.run_blocking(&self.flushes, move |store| {
            let _flush_guard = flush_allowed;
            store.flush(id, &backup_state.backlog, &space, clock.now().as_millisecond()).map(drop)
        })
        .await
    }

    /// Backs up every acknowledged write. Without a quorum it backs up the writes that this replica has,
    /// because that is when a backup is needed most.
    async fn catch_up(&self, hosted: &HostedCluster) -> Result<(), RestoreError> {
        if hosted.group().read_index().await.is_ok() {
            return self.flush(hosted).await;
        }
        match self.flush_once(hosted).await {
            Err(RestoreError::Backup(BackupError::Ahead(_))) => Ok(()),
            outcome => outcome,
        }
    }

    /// Reads a cluster's state at `point`. If the cluster is `hosted` on this cell, the state may be newer
    /// than the last flush.
    async fn read(
        &self,
        id: ClusterId,
        hosted: Option<&HostedCluster>,
        point: RestorePoint,
    ) -> Result<RestoredState, RestoreError> {
        // Allow one second of clock skew, because users often request the current time.
        if matches!(point, RestorePoint::Time(at_ms) if at_ms > self.clock.now().as_millisecond() + 1000) {
            return Err(RestoreError::Future(point));
        }
        if let Some(hosted) = hosted
            && let Err(error) = self.catch_up(hosted).await
        {
            // A full backup store is still readable, but an older state must not be returned in place of the
            // requested one.
            let windows = self.run_blocking(&self.flushes, move |store| store.windows(id)).await?;
            let is_backed_up = windows.last().is_some_and(|window| match point {
                RestorePoint::Latest => false,
                RestorePoint::Revision(revision) | RestorePoint::Exact { revision, .. } => {
                    revision <= window.last.revision
                }
                RestorePoint::Time(at_ms) => at_ms <= window.last.at_ms,
            });
            if !is_backed_up {
                return Err(error);
            }
        }
        self.run_blocking(&self.reads, move |store| store.read(id, point)).await
    }

    /// Runs `work` on a blocking thread while holding one of `permits`.
    async fn run_blocking<T: Send + 'static>(
        &self,
        permits: &Arc<Semaphore>,
        work: impl FnOnce(&BackupStore) -> Result<T, BackupError> + Send + 'static,
    ) -> Result<T, RestoreError> {
        let store = self.store.clone().ok_or(RestoreError::Disabled)?;
        let permit = permits.clone().acquire_owned().await;
        let task = tokio::task::spawn_blocking(move || {
            let _permit = permit;
            work(&store)
        });
        Ok(task.await.map_err(|_| RestoreError::Interrupted)??)
    }
}

/// Flushes backups that are due and resumes restores that an earlier leader left unfinished. Never returns.
pub(crate) async fn run(shared: Arc<CellState>) {
    if shared.backups.store.is_none() {
        return abandon_leftover_restores(&shared).await;
    }
    shared.tasks.spawn(prune(shared.clone()));
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let now = Instant::now();
        let open_clusters = shared.replicas.open_clusters();
        for hosted in open_clusters.into_iter().filter(|hosted| claim_if_due(hosted, now)) {
            shared.tasks.spawn(resume_and_flush(shared.backups.clone(), hosted));
        }
        shared.backups.views.expire(now);
    }
}

/// Handles restores left over from a time when this cell had backups enabled. They keep failing until they
/// are abandoned.
async fn abandon_leftover_restores(shared: &CellState) {
    loop {
        tokio::time::sleep(FLUSH_DELAY).await;
        let led_clusters: Vec<_> =
            shared.replicas.open_clusters().into_iter().filter(|hosted| is_leader(hosted)).collect();
        for hosted in led_clusters {
            if let Err(error) = restore::resume(&shared.backups, &hosted).await {
                tracing::warn!(
                    tenant = %hosted.id(),
                    error = %base_error::chain(&error),
                    "failed to finish restore"
                );
            }
        }
    }
}

/// Returns true if this replica should flush the cluster's backup now. In that case it marks the schedule as
/// busy, and the caller must run `resume_and_flush`.
fn claim_if_due(hosted: &HostedCluster, now: Instant) -> bool {
    let (backup_state, space) = (&hosted.backup, hosted.group().space());
    let mut schedule = backup_state.schedule.lock();
    if !is_leader(hosted) {
        backup_state.backlog.release();
        return false;
    }
    // While the object store is unavailable, the event ring buffers are the only buffer. Collecting backlogs
    // for all clusters would use too much memory.
    let pending_bytes = if schedule.failing { Some(0) } else { backup_state.backlog.collect(space) };
    let has_interrupted_restore = backup_state.gate.has_interrupted_job(space);
    if pending_bytes.is_none() && !has_interrupted_restore {
        schedule.pending_since = None;
        return false;
    }
    let is_urgent =
        !schedule.failing && (has_interrupted_restore || pending_bytes >= Some(FLUSH_THRESHOLD_BYTES));
    let is_due = now - *schedule.pending_since.get_or_insert(now) >= FLUSH_DELAY || is_urgent;
    if schedule.busy || !is_due {
        return false;
    }
    (schedule.busy, schedule.pending_since) = (true, None);
    true
}

async fn resume_and_flush(backups: Arc<BackupService>, hosted: Arc<HostedCluster>) {
    let resumed = restore::resume(&backups, &hosted).await;
    let outcome = backups.flush(&hosted).await.and(resumed);
    let mut schedule = hosted.backup.schedule.lock();
    match &outcome {
        Ok(()) if schedule.failing => tracing::info!(tenant = %hosted.id(), "backup has caught up"),
        Ok(()) | Err(RestoreError::Interrupted) => {}
        Err(_) if schedule.failing => hosted.backup.backlog.release(),
        Err(error) => {
            tracing::error!(
                tenant = %hosted.id(),
                error = %base_error::chain(error),
                "failed to back up cluster; retrying"
            );
        }
    }
    (schedule.busy, schedule.failing) = (false, outcome.is_err());
}

/// Applies the retention policy to the backups of this cell's clusters, without waking them.
async fn prune(shared: Arc<CellState>) {
    let backups = &shared.backups;
    loop {
        tokio::time::sleep(PRUNE_INTERVAL).await;
        for id in shared.host.tenants() {
            let now_ms = shared.clock.now().as_millisecond();
            if let Err(error) =
                backups.run_blocking(&backups.flushes, move |store| store.prune(id, now_ms)).await
            {
                tracing::warn!(tenant = %id, error = %base_error::chain(&error), "failed to prune backup");
            }
        }
    }
}

fn is_leader(hosted: &HostedCluster) -> bool {
    hosted.group().leader_term().is_some()
}
