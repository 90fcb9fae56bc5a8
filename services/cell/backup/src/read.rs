//! Reads a past state or the size of a backup. Start at [`BackupService::read`].
//!
//! Not here: what is done with the state (`restore`, `recover`, `view`).

use std::collections::BTreeSet;
use std::sync::Arc;

use base_fair_cpu::without_permit;
use base_ids::ClusterId;
use futures::future::BoxFuture;
use store_backup::{BackupError, BackupStore, RestorePoint, RestoredState};
use store_mvcc::{KeySpace, StoreKey};
use tenant_restore::DeletedNamespaces;

use crate::jobs::Job;
use crate::restore::RestoreKind;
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

    /// Removes from the state of a restore the permissions that were revoked before their namespace was deleted. The
    /// restore brings back such a namespace with its roles and bindings. `space` is the cluster's present state.
    /// Also returns the keys of the namespaces that it has checked.
    pub(crate) async fn without_revoked_rbac(
        &self,
        job: &Job,
        kind: &RestoreKind,
        space: Arc<KeySpace>,
        mut state: RestoredState,
    ) -> Result<(RestoredState, BTreeSet<StoreKey>), RestoreError> {
        if !kind.withholds_rbac() {
            return Ok((state, BTreeSet::new()));
        }

        let id = job.cluster;
        let update = move |store: &BackupStore| -> Result<_, BackupError> {
            let current = without_permit(|| space.entries());
            let Some(mut namespaces) = DeletedNamespaces::find(&state.entries, &current) else {
                return Ok((state, BTreeSet::new()));
            };

            if let Some(log) = store.log(id)? {
                for (generation, _) in
                    log.generations().into_iter().skip_while(|(id, _)| *id != state.generation)
                {
                    log.replay(generation, |_, key, entry| namespaces.apply(&key, entry))?;
                    namespaces.end_generation();
                }
            }
            namespaces.update_rbac(&mut state.entries);
            Ok((state, namespaces.into_keys()))
        };
        self.run_job(job, update).await
    }
}
