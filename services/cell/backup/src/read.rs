//! Reads a past state or the size of a backup. Start at [`BackupService::read`].
//!
//! Not here: what is done with the state (`restore`, `recover`, `view`).

use base_ids::ClusterId;
use futures::future::BoxFuture;
use store_backup::{BackupError, BackupStore, RestorePoint, RestoredState};

use crate::jobs::Job;
use crate::{BackupService, OpenCluster, RestoreError};

impl BackupService {
    /// Returns the size of a cluster's backup and audit log, or `None` if they cannot be read.
    pub fn size_bytes(&self, id: ClusterId) -> BoxFuture<'_, Option<u64>> {
        Box::pin(async move {
            let measure = move |store: &BackupStore| store.size_bytes(id);
            self.run_blocking(&self.flushes, Some(id), measure).await.ok()
        })
    }

    /// Backs up every acknowledged write. Without a quorum it backs up the writes that this replica has,
    /// because that is when a backup is needed most.
    pub(crate) async fn catch_up(&self, hosted: &dyn OpenCluster) -> Result<(), RestoreError> {
        if hosted.group().read_index().await.is_ok() {
            return self.flush(hosted).await;
        }
        match self.flush_once(hosted).await {
            Err(RestoreError::Backup(BackupError::Ahead(_) | BackupError::Diverged(_))) => Ok(()),
            outcome => outcome,
        }
    }

    /// Reads a cluster's state at `point`. If the cluster is `hosted` on this cell, the state may be newer
    /// than the last flush.
    pub(crate) async fn read(
        &self,
        job: &Job,
        id: ClusterId,
        hosted: Option<&dyn OpenCluster>,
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
            let windows = self.run_blocking(&self.flushes, Some(id), move |store| store.windows(id)).await?;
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
        self.run_job(job, move |store| store.read(id, point)).await
    }
}
