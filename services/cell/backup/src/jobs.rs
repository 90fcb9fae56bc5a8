//! Runs the blocking work of backups under the share of the cluster that causes it.
//!
//! Work that writes a backup or an audit log is essential ([`BackupService::run_blocking`]): it is charged and slowed,
//! but never refused. Work that reads one is a [`Job`], which has a deadline and a memory limit, and ends when its
//! caller leaves or its cluster is deleted.
//!
//! Not here: time slices and the watchdog (`base-fair-cpu`).

use std::collections::HashMap;
use std::io;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};
use std::time::Duration;

use base_fair_cpu::{JobError, TenantShare, without_permit};
use base_ids::ClusterId;
use base_net::limiter::KeyedLimiter;
use parking_lot::Mutex;
use store_backup::{BackupError, BackupStore, ObjectStore, PutCondition};
use tokio_util::sync::CancellationToken;

use crate::{BackupService, ClusterBackupState, OpenCluster, RestoreError};

/// Threads for reading history, and as many for restores. A cluster gets one of each. The CPU scheduler and the memory
/// budgets limit what they use, so there can be enough of them for a few busy clusters not to delay the others. The
/// pools are separate, so that readers cannot delay a restore.
const MAX_CONCURRENT_READS: usize = 16;
/// Threads for searches of audit logs, in total and for one cluster.
const MAX_CONCURRENT_AUDIT_READS: usize = 8;
const MAX_CONCURRENT_AUDIT_READS_PER_CLUSTER: usize = 2;
/// Each verification builds a whole cluster in memory, outside of any budget.
const MAX_CONCURRENT_VERIFICATIONS: usize = 2;

/// Deadline of a job for which a client waits. It is the API server's request timeout.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
/// Deadline of each step before a restore's first write. It is enough to search the largest backup at 15 MB/s.
const RESTORE_TIMEOUT: Duration = Duration::from_secs(600);
/// Deadline of a verification or a recovery. A slow bucket must not make a recovery fail.
const VERIFICATION_TIMEOUT: Duration = Duration::from_secs(3600);

/// Returns the share of a cluster, or `None` if the cell has no replica of it.
pub type ShareLookup = Box<dyn Fn(ClusterId) -> Option<TenantShare> + Send + Sync>;

/// Blocking work that reads a backup or interprets its objects.
#[derive(Clone)]
pub(crate) struct Job {
    /// The cluster that is charged. For a fork, it is the new cluster.
    pub(crate) cluster: ClusterId,
    pub(crate) kind: JobKind,
}

#[derive(Clone)]
pub(crate) enum JobKind {
    /// Loads a view or lists changes, within the cluster's memory budget.
    History,
    /// Reads the audit log. It holds one segment at a time, and must also work for a full cluster.
    AuditRead,
    /// Checks or previews a restore point. It may use as much memory as a restore to that point.
    PointCheck(Arc<ClusterBackupState>),
    /// A step of a restore that has written nothing, and can therefore still fail.
    Restore(Arc<ClusterBackupState>),
    /// A step of a restore that must end: it has begun to write, or it is the operator's fork of a lost cluster.
    UnlimitedRestore,
    /// Reads a backup for the fleet, or on a cell without the cluster. The cluster's writes must not fail for that, so
    /// only the CPU time is charged.
    Verification,
}

impl JobKind {
    /// Returns the kind of job that reads a restore point of a cluster, which may not be open on this cell.
    pub(crate) fn for_point_check(hosted: Option<&dyn OpenCluster>) -> JobKind {
        hosted.map_or(JobKind::Verification, |hosted| JobKind::PointCheck(hosted.backup().clone()))
    }

    fn activity(&self) -> &'static str {
        match self {
            JobKind::History => "reading history",
            JobKind::AuditRead => "reading the audit log",
            JobKind::PointCheck(_) => "checking a restore point",
            JobKind::Restore(_) | JobKind::UnlimitedRestore => "restoring",
            JobKind::Verification => "verifying the backup",
        }
    }

    fn timeout(&self) -> Duration {
        match self {
            JobKind::History | JobKind::AuditRead | JobKind::PointCheck(_) => REQUEST_TIMEOUT,
            JobKind::Restore(_) => RESTORE_TIMEOUT,
            JobKind::UnlimitedRestore => Duration::MAX,
            JobKind::Verification => VERIFICATION_TIMEOUT,
        }
    }

    fn has_room(&self, share: &TenantShare) -> bool {
        match self {
            JobKind::History => !share.memory().is_over_budget(),
            JobKind::PointCheck(backup) | JobKind::Restore(backup) => {
                share.memory().allocated_bytes() <= backup.max_restore_bytes.load(Relaxed)
            }
            JobKind::AuditRead | JobKind::UnlimitedRestore | JobKind::Verification => true,
        }
    }
}

/// The shares, threads and cancellation tokens of a cell's jobs.
pub(crate) struct JobRunner {
    shares: ShareLookup,
    /// Pays for all clusters that have no replica here, and for work that belongs to no cluster.
    guest_share: TenantShare,
    history_reads: KeyedLimiter<ClusterId>,
    restores: KeyedLimiter<ClusterId>,
    audit_reads: KeyedLimiter<ClusterId>,
    verifications: KeyedLimiter<ClusterId>,
    /// The token of each cluster that has running jobs.
    tokens: Mutex<HashMap<ClusterId, Weak<CancellationToken>>>,
}

impl JobRunner {
    pub(crate) fn new(shares: ShareLookup) -> JobRunner {
        JobRunner {
            shares,
            guest_share: TenantShare::new(),
            history_reads: KeyedLimiter::new(1).with_total(MAX_CONCURRENT_READS),
            restores: KeyedLimiter::new(1).with_total(MAX_CONCURRENT_READS),
            audit_reads: KeyedLimiter::new(MAX_CONCURRENT_AUDIT_READS_PER_CLUSTER)
                .with_total(MAX_CONCURRENT_AUDIT_READS),
            verifications: KeyedLimiter::new(1).with_total(MAX_CONCURRENT_VERIFICATIONS),
            tokens: Mutex::default(),
        }
    }

    pub(crate) fn share(&self, cluster: Option<ClusterId>) -> TenantShare {
        cluster.and_then(&self.shares).unwrap_or_else(|| self.guest_share.clone())
    }

    fn threads(&self, kind: &JobKind) -> &KeyedLimiter<ClusterId> {
        match kind {
            JobKind::History | JobKind::PointCheck(_) => &self.history_reads,
            JobKind::AuditRead => &self.audit_reads,
            JobKind::Restore(_) | JobKind::UnlimitedRestore => &self.restores,
            JobKind::Verification => &self.verifications,
        }
    }

    /// Returns a token that the next [`BackupService::cancel_jobs`] for `cluster` cancels.
    pub(crate) fn token(&self, cluster: ClusterId) -> Arc<CancellationToken> {
        let mut tokens = self.tokens.lock();
        if let Some(token) = tokens.get(&cluster).and_then(Weak::upgrade) {
            return token;
        }

        let token = Arc::new(CancellationToken::new());
        tokens.retain(|_, token| token.strong_count() > 0);
        tokens.insert(cluster, Arc::downgrade(&token));
        token
    }

    /// Runs `work`, which needs no backup store, and therefore waits for no thread of a pool.
    pub(crate) async fn compute<T: Send + 'static>(
        &self,
        job: &Job,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, RestoreError> {
        let token = self.token(job.cluster);
        let share = self.share(Some(job.cluster));
        let has_room = {
            let kind = job.kind.clone();
            let share = share.clone();
            move || kind.has_room(&share)
        };
        let is_memory_charged = !matches!(job.kind, JobKind::Verification);
        let work = move || if is_memory_charged { work() } else { base_memory::unaccounted(work) };

        let running =
            tokio::time::timeout(job.kind.timeout(), share.run_job(job.kind.activity(), has_room, work));
        match token.run_until_cancelled(running).await {
            Some(Ok(Ok(output))) => Ok(output),
            Some(Ok(Err(JobError::OverBudget))) => Err(RestoreError::OverBudget),
            Some(Err(_)) => Err(RestoreError::TimedOut),
            Some(Ok(Err(JobError::Interrupted))) | None => Err(RestoreError::Interrupted),
        }
    }
}

impl BackupService {
    /// Ends the cluster's running and waiting jobs, including a restore. Later jobs run as usual.
    pub fn cancel_jobs(&self, cluster: ClusterId) {
        let token = self.jobs.tokens.lock().remove(&cluster);
        if let Some(token) = token.and_then(|token| token.upgrade()) {
            token.cancel();
        }
    }

    /// Runs `work` as `job`. Dropping the future stops the work and its requests to a bucket.
    pub(crate) async fn run_job<T: Send + 'static>(
        &self,
        job: &Job,
        work: impl FnOnce(&BackupStore) -> Result<T, BackupError> + Send + 'static,
    ) -> Result<T, RestoreError> {
        let token = self.jobs.token(job.cluster);
        let permit = token.run_until_cancelled(self.jobs.threads(&job.kind).acquire(job.cluster)).await;
        let permit = permit.ok_or(RestoreError::Interrupted)?;

        let cancel = CancellationToken::new();
        let store = self.destination_for(Some(job.cluster))?.store(cancel.clone());
        let _cancel_on_drop = cancel.drop_guard();
        let work = move || {
            let _permit = permit;
            work(&store)
        };
        Ok(self.jobs.compute(job, work).await??)
    }

    /// Runs `work` as an essential job while holding one of `permits`. Dropping the future cancels the thread's
    /// requests to a bucket.
    pub(crate) async fn run_blocking<T: Send + 'static>(
        &self,
        permits: &KeyedLimiter<Option<ClusterId>>,
        cluster: Option<ClusterId>,
        work: impl FnOnce(&BackupStore) -> Result<T, BackupError> + Send + 'static,
    ) -> Result<T, RestoreError> {
        let permit = permits.acquire(cluster).await;
        let cancel = CancellationToken::new();
        let unconfirmed_ms =
            self.link.clock.unconfirmed().and_then(|amount| amount.as_millis().try_into().ok());
        let store = self.destination_for(cluster)?.store(cancel.clone());
        let store = store.with_pruning(Arc::new(self.link.clone()), unconfirmed_ms);
        let _cancel_on_drop = cancel.drop_guard();
        let task =
            self.jobs.share(cluster).spawn_essential("writing the backup or the audit log", move || {
                let _permit = permit;
                work(&store)
            });
        Ok(task.await.map_err(|_| RestoreError::Interrupted)??)
    }
}

/// An object store whose callers hold no CPU permit while they wait for it, and take turns between objects.
#[derive(Debug)]
pub(crate) struct PacedStore(pub(crate) Arc<dyn ObjectStore>);

impl ObjectStore for PacedStore {
    fn get(&self, tenant: ClusterId, name: &str) -> io::Result<Option<Vec<u8>>> {
        without_permit(|| self.0.get(tenant, name))
    }

    fn put(
        &self,
        tenant: ClusterId,
        name: &str,
        bytes: &[u8],
        condition: PutCondition<'_>,
    ) -> io::Result<bool> {
        without_permit(|| self.0.put(tenant, name, bytes, condition))
    }

    fn list(&self, tenant: ClusterId) -> io::Result<Vec<String>> {
        without_permit(|| self.0.list(tenant))
    }

    fn delete(&self, tenant: ClusterId, name: &str) -> io::Result<()> {
        without_permit(|| self.0.delete(tenant, name))
    }

    fn destroy(&self, tenant: ClusterId, secret_name: &str) -> io::Result<()> {
        without_permit(|| self.0.destroy(tenant, secret_name))
    }
}
