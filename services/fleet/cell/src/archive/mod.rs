//! Keeps the archives of the clusters that this cell leads up to date, and takes clusters back to what is in them.
//!
//! One timer for the cell ([`run`]) looks at the open clusters. One that has written nothing costs it a comparison,
//! and a hibernated one nothing. `restore` writes a past state into a cluster, `view` serves one read-only, and
//! `orders` is what the manager asks.
//!
//! Not here: the archive's format (`store-archive`), and what a restore does with each kind (`tenant-restore`).

pub(crate) mod orders;
mod restore;
mod view;

use std::error::Error;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use base_clock::SharedClock;
use base_ids::TenantId;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use store_archive::{Archive, ArchiveError, Backlog, Directory, Past, Point, Retention};
use store_raft::{KeyFile, WriteError};
use tenant_restore::UndeleteError;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout};

use crate::hosted::Hosted;
use crate::{CellError, Config, STOP_PATIENCE, Shared, keys};

pub(crate) use restore::give_up as give_up_restore;
pub(crate) use view::HistoryMount;

/// Between two looks at what the open clusters have written: well within what their rings hold.
const ROUND: Duration = Duration::from_millis(200);
/// How long a change waits for others to share its flush. The rest of the 10 s that the archive may be behind is
/// for the flush itself, or for an election.
const FLUSH_AFTER: Duration = Duration::from_secs(4);
/// So many bytes of changes do not wait: what is not archived has to fit into the rings, where the next leader
/// finds it.
const FLUSH_BYTES: u64 = 2 << 20;
/// Flushes at the same time; each is a thread that mostly waits for the object store.
const FLUSHES_AT_ONCE: usize = 8;
/// Reads at the same time; each builds a whole cluster in memory.
const READS_AT_ONCE: usize = 2;
/// Tries of a flush that another replica's got in the way of.
const FLUSH_TRIES: u32 = 5;
/// Between two looks at every archive for what has expired.
const PRUNE_INTERVAL: Duration = Duration::from_secs(3600);
/// History of one cluster at most: sixteen times the default quota of its store.
const RETENTION_BYTES: u64 = 8 << 30;
/// What the archive leaves free of its disk: more than the logs of a few cells need to accept writes.
const RESERVE_BYTES: u64 = 512 << 20;

/// Where clusters are archived. The same for all cells of a fleet.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ArchiveConfig {
    /// Never made by a cell: when it is missing, the object store is unreachable.
    pub directory: PathBuf,
    /// Wraps clusters' archive keys ([`KeyFile`]), unless the cell has a KMS plug-in. It is not the provider's key
    /// file, of which each cell may have its own.
    pub key: PathBuf,
    pub retention_seconds: u64,
}

impl ArchiveConfig {
    /// What the archive leaves free of its disk, in bytes, if not even that is free: nothing is archived then.
    pub fn missing_reserve(&self) -> Option<u64> {
        crate::has_less_free(&self.directory, RESERVE_BYTES).then_some(RESERVE_BYTES)
    }

    /// Makes the key, unless it is there or the directory holds archives that another one sealed.
    pub fn ensure_key(&self) -> std::io::Result<()> {
        let mut folders = std::fs::read_dir(&self.directory).into_iter().flatten().flatten();
        let in_use = folders.any(|one| one.file_name().to_string_lossy().parse::<TenantId>().is_ok());
        match KeyFile::read(&self.key) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound && !in_use => KeyFile::make(&self.key),
            found => found,
        }
        .map(drop)
    }
}

/// Why something was not done with an archive. Messages are fit for the tenant.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RestoreError {
    #[error("backups are not enabled in this fleet")]
    Disabled,
    #[error(transparent)]
    Archive(#[from] ArchiveError),
    #[error(transparent)]
    Undelete(#[from] UndeleteError),
    #[error("{0} is in the future")]
    Future(Point),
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
    /// Whether trying again later may help.
    fn is_transient(&self) -> bool {
        match self {
            Self::Archive(error) => error.is_transient(),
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

/// A cell's way to the archives of the whole fleet.
pub(crate) struct Archiver {
    archive: Option<Arc<Archive>>,
    clock: SharedClock,
    flushes: Arc<Semaphore>,
    reads: Arc<Semaphore>,
    views: view::Views,
}

/// What the archiver keeps of one open cluster.
pub(crate) struct Archiving {
    backlog: Backlog,
    pace: Mutex<Pace>,
    /// Held during a flush. False once the cluster is stopped: a later one could outlive its deletion.
    open: Arc<tokio::sync::Mutex<bool>>,
    pub(crate) gate: restore::Gate,
}

#[derive(Default)]
struct Pace {
    /// Since when there is something to do.
    since: Option<Instant>,
    busy: bool,
    failing: bool,
}

impl Archiving {
    pub(crate) fn new() -> Archiving {
        Archiving {
            backlog: Backlog::new(tenant_restore::is_archived),
            pace: Mutex::default(),
            open: Arc::new(tokio::sync::Mutex::new(true)),
            gate: restore::Gate::default(),
        }
    }

    /// Waits for a flush that is under way, and lets no other begin.
    pub(crate) async fn close(&self, patience: Duration) {
        if let Ok(mut open) = timeout(patience, self.open.lock()).await {
            *open = false;
        }
    }
}

impl Archiver {
    pub(crate) fn new(cell: &Config, clock: SharedClock) -> Result<Arc<Archiver>, CellError> {
        let open = |config: &ArchiveConfig| {
            let vault = keys::existing_vault(&config.key, cell.kms_plugin.as_deref())?;
            let age_ms = i64::try_from(config.retention_seconds).unwrap_or(i64::MAX).saturating_mul(1000);
            let objects = Arc::new(Directory::new(&config.directory, RESERVE_BYTES));
            let retention = Retention { age_ms, bytes: RETENTION_BYTES };
            Ok::<_, CellError>(Arc::new(Archive::new(objects, vault, retention)))
        };
        Ok(Arc::new(Archiver {
            archive: cell.archive.as_ref().map(open).transpose()?,
            clock,
            flushes: Arc::new(Semaphore::new(FLUSHES_AT_ONCE)),
            reads: Arc::new(Semaphore::new(READS_AT_ONCE)),
            views: view::Views::default(),
        }))
    }

    /// Whether this replica has changes to archive. It then does not hibernate by itself.
    pub(crate) fn is_behind(&self, hosted: &Hosted) -> bool {
        self.archive.is_some()
            && leads(hosted)
            && hosted.archiving.backlog.collect(hosted.group().space()).is_some()
    }

    /// The last flush of a cluster that is closed in any case. What it misses is archived at the next opening.
    pub(crate) async fn flush_before_closing(&self, hosted: &Hosted) {
        if self.is_behind(hosted)
            && !matches!(timeout(STOP_PATIENCE, self.flush_once(hosted)).await, Ok(Ok(())))
        {
            tracing::warn!(tenant = %hosted.id(), "failed to back up the latest changes before closing the cluster");
        }
    }

    /// Learns which key is the newest. A cell without clusters has to as well, for those that it gets later.
    pub(crate) async fn refresh_keys(&self) -> Result<(), RestoreError> {
        match self.call(&self.flushes, Archive::refresh_keys).await {
            Err(RestoreError::Disabled) => Ok(()),
            outcome => outcome,
        }
    }

    /// Wraps the archive keys of `clusters` by the newest key; says which were not, and why.
    pub(crate) async fn rewrap(&self, clusters: &[TenantId]) -> Vec<String> {
        let mut problems = Vec::new();
        for &id in clusters.iter().filter(|_| self.archive.is_some()) {
            let rewrap = move |archive: &Archive| archive.rewrap(id);
            let mut outcome = self.call(&self.flushes, rewrap).await;
            if matches!(outcome, Err(RestoreError::Archive(ArchiveError::Raced))) {
                tokio::time::sleep(ROUND).await;
                outcome = self.call(&self.flushes, rewrap).await;
            }
            problems.extend(
                outcome
                    .err()
                    .map(|error| format!("failed to rewrap the backup key of cluster {id}: {error}")),
            );
        }
        problems
    }

    /// Archives what this replica has applied.
    async fn flush(&self, hosted: &Hosted) -> Result<(), RestoreError> {
        for _ in 1..FLUSH_TRIES {
            match self.flush_once(hosted).await {
                Err(RestoreError::Archive(ArchiveError::Raced)) => tokio::time::sleep(ROUND).await,
                Err(RestoreError::Archive(ArchiveError::Ahead(revision))) => {
                    hosted.group().read_index().await?;
                    hosted.archiving.backlog.confirm_rewind(revision);
                }
                outcome => return outcome,
            }
        }
        self.flush_once(hosted).await
    }

    async fn flush_once(&self, hosted: &Hosted) -> Result<(), RestoreError> {
        let open = hosted.archiving.open.clone().lock_owned().await;
        if !*open {
            return Err(RestoreError::Interrupted);
        }
        let (id, space) = (hosted.id(), hosted.group().space().clone());
        let (archiving, clock) = (hosted.archiving.clone(), self.clock.clone());
        self.call(&self.flushes, move |archive| {
            let _open = open;
            archive.flush(id, &archiving.backlog, &space, clock.now().as_millisecond()).map(drop)
        })
        .await
    }

    /// Archives every acknowledged write; without a quorum those that this replica has, for that is when
    /// people need their backup.
    async fn catch_up(&self, hosted: &Hosted) -> Result<(), RestoreError> {
        if hosted.group().read_index().await.is_ok() {
            return self.flush(hosted).await;
        }
        match self.flush_once(hosted).await {
            Err(RestoreError::Archive(ArchiveError::Ahead(_))) => Ok(()),
            outcome => outcome,
        }
    }

    /// A cluster's state at `point`. If it is `hosted` here, that may be one that was not archived yet.
    async fn read(&self, id: TenantId, hosted: Option<&Hosted>, point: Point) -> Result<Past, RestoreError> {
        // A second for clocks that differ, since "now" is a time that people ask for.
        if matches!(point, Point::Time(at_ms) if at_ms > self.clock.now().as_millisecond() + 1000) {
            return Err(RestoreError::Future(point));
        }
        if let Some(hosted) = hosted
            && let Err(error) = self.catch_up(hosted).await
        {
            // A full store can still be read, but an older state must not pass for the one that was asked for.
            let windows = self.call(&self.flushes, move |archive| archive.windows(id)).await?;
            let is_archived = windows.last().is_some_and(|window| match point {
                Point::Latest => false,
                Point::Revision(revision) | Point::Exact { revision, .. } => revision <= window.last.revision,
                Point::Time(at_ms) => at_ms <= window.last.at_ms,
            });
            if !is_archived {
                return Err(error);
            }
        }
        self.call(&self.reads, move |archive| archive.read(id, point)).await
    }

    /// Runs `work` on a thread that may block, under one of `permits`.
    async fn call<T: Send + 'static>(
        &self,
        permits: &Arc<Semaphore>,
        work: impl FnOnce(&Archive) -> Result<T, ArchiveError> + Send + 'static,
    ) -> Result<T, RestoreError> {
        let archive = self.archive.clone().ok_or(RestoreError::Disabled)?;
        let permit = permits.clone().acquire_owned().await;
        let done = tokio::task::spawn_blocking(move || {
            let _permit = permit;
            work(&archive)
        });
        Ok(done.await.map_err(|_| RestoreError::Interrupted)??)
    }
}

/// Flushes what is due and takes up restores that an earlier leader left, for ever.
pub(crate) async fn run(shared: Arc<Shared>) {
    if shared.archiver.archive.is_none() {
        return give_up_restores(&shared).await;
    }
    shared.tasks.spawn(prune(shared.clone()));
    loop {
        tokio::time::sleep(ROUND).await;
        let now = Instant::now();
        let open: Vec<_> = shared.clusters.read().values().cloned().collect();
        for hosted in open.into_iter().filter(|hosted| claim_if_due(hosted, now)) {
            shared.tasks.spawn(tend(shared.archiver.clone(), hosted));
        }
        shared.archiver.views.expire(now);
    }
}

/// A cell without an archive may have restores from when it had one. They fail until they are given up.
async fn give_up_restores(shared: &Shared) {
    loop {
        tokio::time::sleep(FLUSH_AFTER).await;
        let led: Vec<_> = shared.clusters.read().values().filter(|hosted| leads(hosted)).cloned().collect();
        for hosted in led {
            if let Err(error) = restore::resume(&shared.archiver, &hosted).await {
                tracing::warn!(tenant = %hosted.id(), %error, "failed to finish restore");
            }
        }
    }
}

fn claim_if_due(hosted: &Hosted, now: Instant) -> bool {
    let (archiving, space) = (&hosted.archiving, hosted.group().space());
    let mut pace = archiving.pace.lock();
    if !leads(hosted) {
        archiving.backlog.release();
        return false;
    }
    // While the object store is away the rings are the only buffer: all clusters' backlogs would add up.
    let waiting_bytes = if pace.failing { Some(0) } else { archiving.backlog.collect(space) };
    let abandoned = archiving.gate.is_abandoned(space);
    if waiting_bytes.is_none() && !abandoned {
        pace.since = None;
        return false;
    }
    let is_urgent = !pace.failing && (abandoned || waiting_bytes >= Some(FLUSH_BYTES));
    let is_due = now - *pace.since.get_or_insert(now) >= FLUSH_AFTER || is_urgent;
    if pace.busy || !is_due {
        return false;
    }
    (pace.busy, pace.since) = (true, None);
    true
}

async fn tend(archiver: Arc<Archiver>, hosted: Arc<Hosted>) {
    let resumed = restore::resume(&archiver, &hosted).await;
    let outcome = archiver.flush(&hosted).await.and(resumed);
    let mut pace = hosted.archiving.pace.lock();
    match &outcome {
        Ok(()) if pace.failing => tracing::info!(tenant = %hosted.id(), "backup has caught up"),
        Ok(()) | Err(RestoreError::Interrupted) => {}
        Err(_) if pace.failing => hosted.archiving.backlog.release(),
        Err(error) => {
            tracing::error!(tenant = %hosted.id(), error = error as &dyn Error, "failed to back up cluster; retrying");
        }
    }
    (pace.busy, pace.failing) = (false, outcome.is_err());
}

/// Applies retention to the archives of this cell's clusters, without waking any.
async fn prune(shared: Arc<Shared>) {
    let archiver = &shared.archiver;
    loop {
        tokio::time::sleep(PRUNE_INTERVAL).await;
        for id in shared.host.tenants() {
            let now_ms = shared.clock.now().as_millisecond();
            if let Err(error) =
                archiver.call(&archiver.flushes, move |archive| archive.prune(id, now_ms)).await
            {
                tracing::warn!(tenant = %id, error = &error as &dyn Error, "failed to prune backup");
            }
        }
    }
}

fn leads(hosted: &Hosted) -> bool {
    hosted.group().leads_in().is_some()
}
