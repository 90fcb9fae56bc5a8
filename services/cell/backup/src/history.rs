//! Notices that a cluster's backup has a history which its replicas lack, and keeps that backup from being rewound.
//!
//! Every flush compares the two ([`BackupService::handle_conflict`]). [`BackupService::check_replica`] also does so
//! before a replica serves. Any former host can forge a manifest, so a group with peers only pauses its backup.
//! One check per start of the cell is enough, because a disk is exchanged between two starts.
//!
//! The leader records a pause in the key space. A later leader no longer has the old events, and would otherwise take
//! the conflict for a gap.
//!
//! Not here: remembering a conflict and stopping its replica (`cell-server`), and signing notices (the manager).

use std::sync::Arc;
use std::time::Duration;

use base_ids::{CellId, ClusterId};
use fleet_model::safeguards::{Safeguard, SafeguardMode};
use fleet_pki::ReplicaGeneration;
use futures::future::BoxFuture;
use serde::{Deserialize, Serialize};
use store_backup::{BackupBacklog, BackupError, BackupStore, MIN_REVISIONS_SKIPPED, is_from_later_recovery};
use store_mvcc::{
    HISTORY_COLLECTION, KeyPrecondition, KeySpace, Revision, StoreKey, StoredValue, WriteCommand, WriteOp,
};
use store_raft::RaftGroup;
use tokio::time::{Instant, timeout};

use crate::cluster::is_leader;
use crate::destination::DestinationState;
use crate::flush::MAX_FLUSH_ATTEMPTS;
use crate::recover::revision_of_time;
use crate::timer::POLL_INTERVAL;
use crate::{BackupService, OpenCluster, RestoreError};

/// Time that an opening replica waits for the backup store. It includes two managers that do not respond to a request for
/// the backup key.
const CHECK_TIMEOUT: Duration = Duration::from_secs(5);
/// Time without checks after a slow failure, so that an outage delays a cell's start only once.
const OUTAGE_PAUSE: Duration = Duration::from_secs(30);
/// A check that fails later than this counts as an outage.
const SLOW_FAILURE: Duration = Duration::from_secs(1);
const STARTUP_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Recoveries start at about the time in microseconds. A revision far beyond that is forged, and would leave none to use.
const MAX_PLAUSIBLE_REVISION: u64 = 1 << 62;

/// Evidence that a replica does not have its cluster's latest history. Cells store it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum HistoryConflict {
    /// The cluster continues on other cells without this replica.
    Replaced,
    /// The only replica lacks the history that the backup has up to this revision.
    SingleReplicaBehind(u64),
    /// The same for a group with several replicas.
    GroupBehind(u64),
    /// The same while the safeguard only reported, so that the backup has continued from the replicas' state.
    Rewound(u64),
}

/// The key that pauses a group's backup. A later leader may no longer have the events to find the conflict itself.
fn pause_key() -> StoreKey {
    StoreKey::new(HISTORY_COLLECTION, "conflict")
}

/// Returns the last revision of a paused backup. Any recovery that skips that revision ends the pause.
pub(crate) fn paused_at(space: &KeySpace) -> Option<Revision> {
    let revision = Revision(u64::from_le_bytes(*space.get(&pause_key())?.value.body.first_chunk()?));
    (!is_from_later_recovery(space.revision(), revision)).then_some(revision)
}

impl BackupService {
    /// Looks for a notice that `replica` was replaced. With the key space of a single replica, it also compares that with
    /// the backup.
    ///
    /// # Errors
    /// Fails if the backup could not be read in time.
    pub fn check_replica(
        &self,
        replica: ReplicaGeneration,
        single: Option<Arc<KeySpace>>,
    ) -> BoxFuture<'_, Result<Option<HistoryConflict>, RestoreError>> {
        Box::pin(async move {
            let started = Instant::now();
            if self.no_checks_until.lock().is_some_and(|until| started < until) {
                return Err(RestoreError::TimedOut);
            }

            let found = timeout(CHECK_TIMEOUT, self.find_conflict(replica, single)).await;
            let found = found.unwrap_or(Err(RestoreError::TimedOut));
            if found.is_err() && started.elapsed() >= SLOW_FAILURE {
                tracing::warn!(
                    "failed to read a backup in time; replicas open without being compared with theirs"
                );
                *self.no_checks_until.lock() = Some(Instant::now() + OUTAGE_PAUSE);
            }
            found
        })
    }

    async fn find_conflict(
        &self,
        replica: ReplicaGeneration,
        single: Option<Arc<KeySpace>>,
    ) -> Result<Option<HistoryConflict>, RestoreError> {
        while matches!(*self.destination.read(), DestinationState::Starting) {
            tokio::time::sleep(STARTUP_POLL_INTERVAL).await;
        }

        let id = replica.cluster;
        let settings = self.link.settings.clone();
        let find = move |store: &BackupStore| {
            let notice = store.replacement_notice(id, replica.cell)?;
            if notice.is_some_and(|notice| replica.is_replaced_by(&notice, &settings.borrow())) {
                return Ok(Some(HistoryConflict::Replaced));
            }
            let Some(space) = single else { return Ok(None) };
            match store.check_history(id, &BackupBacklog::new(tenant_restore::is_backed_up), &space) {
                Err(BackupError::Ahead(last) | BackupError::Diverged(last)) => {
                    Ok(Some(HistoryConflict::SingleReplicaBehind(last.0)))
                }
                checked => checked.map(|()| None),
            }
        };
        self.run_blocking(&self.flushes, Some(id), find).await
    }

    /// Reacts to a flush that has found another history, which ends at `last`. Succeeds if the flush may be repeated.
    pub(crate) async fn handle_conflict(
        &self,
        hosted: &dyn OpenCluster,
        last: Revision,
    ) -> Result<(), RestoreError> {
        let group = hosted.group();
        if is_from_later_recovery(group.space().revision(), last) {
            // The operator has just accepted this state.
            return Ok(());
        }
        let is_paused = paused_at(group.space()).is_some();
        let mode = self.link.settings.borrow().safeguard_mode(Safeguard::BackupHistory);
        if mode != SafeguardMode::Enforced {
            if is_paused {
                self.write(group, vec![WriteOp::Delete { key: pause_key(), expect: KeyPrecondition::Any }])
                    .await?;
            }
            hosted.record_conflict(HistoryConflict::Rewound(last.0));
            hosted.backup().backlog.confirm_rewind(last);
            return Ok(());
        }

        if group.progress().is_none() && !is_paused {
            hosted.record_conflict(HistoryConflict::SingleReplicaBehind(last.0));
        } else if is_leader(hosted) {
            if !is_paused {
                let value =
                    StoredValue { body: last.0.to_le_bytes().to_vec().into(), ..StoredValue::default() };
                let pause = WriteOp::Put {
                    key: pause_key(),
                    value,
                    expect: KeyPrecondition::Any,
                    expires_at_ms: None,
                    shared: false,
                };
                self.write(group, vec![pause]).await?;
            }
            hosted.record_conflict(HistoryConflict::GroupBehind(last.0));
        }
        Err(BackupError::Diverged(last).into())
    }

    /// Makes `group` continue after the revisions of its backup, if the two conflict. The backup then continues as after a
    /// recovery, and keeps its other history. `behind` is the revision of [`HistoryConflict::SingleReplicaBehind`].
    ///
    /// # Errors
    /// Fails if the group cannot write. The call can be repeated.
    pub fn accept_state<'a>(
        &'a self,
        id: ClusterId,
        group: &'a RaftGroup,
        behind: Option<u64>,
    ) -> BoxFuture<'a, Result<(), RestoreError>> {
        Box::pin(async move {
            let current = group.read_index().await?;
            let last = behind.or_else(|| paused_at(group.space()).map(|last| last.0));
            let Some(last) = last else { return Ok(()) };

            // A forged manifest pauses the backup again, unless the operator has rolled it back.
            let mut ops = vec![WriteOp::Delete { key: pause_key(), expect: KeyPrecondition::Any }];
            if last <= MAX_PLAUSIBLE_REVISION {
                let unused = Revision(last.max(current.0) + MIN_REVISIONS_SKIPPED);
                ops.push(WriteOp::skip_to(unused.max(revision_of_time(self.clock.now()))));
            }
            self.write(group, ops).await?;
            tracing::warn!(cluster = %id, backup_revision = last, "the operator has accepted the replicas' state");
            Ok(())
        })
    }

    /// Makes a group that was just forced skip the revisions which an earlier recovery may have served without a backup.
    /// Call it after [`BackupService::check_replica`], which would take a conflict for a gap afterwards.
    ///
    /// Two recoveries can still share revisions if the disk is full, or if the revision is ahead of the time in
    /// microseconds. It is ahead for about 17 minutes after an earlier recovery, and longer if that one had a wrong
    /// clock or closely followed another.
    ///
    /// # Errors
    /// Fails if the group cannot write.
    pub fn skip_used_revisions<'a>(
        &'a self,
        group: &'a RaftGroup,
    ) -> BoxFuture<'a, Result<(), RestoreError>> {
        Box::pin(self.write(group, vec![WriteOp::skip_to(revision_of_time(self.clock.now()))]))
    }

    /// Stores the managers' notice for a cell whose replica was replaced. An empty one withdraws it. Does nothing in a
    /// fleet without backups.
    pub fn publish_replacement(
        &self,
        id: ClusterId,
        cell: CellId,
        notice: Vec<u8>,
    ) -> BoxFuture<'_, Result<(), RestoreError>> {
        Box::pin(async move {
            let put = move |store: &BackupStore| store.put_replacement_notice(id, cell, &notice);
            for _ in 0..MAX_FLUSH_ATTEMPTS {
                match self.run_blocking(&self.flushes, Some(id), put.clone()).await {
                    // A directory has one writer at a time, and a recovery causes several notices and a flush.
                    Err(RestoreError::Backup(BackupError::Conflict)) => {
                        tokio::time::sleep(POLL_INTERVAL).await
                    }
                    Err(RestoreError::Disabled) => return Ok(()),
                    stored => return stored,
                }
            }
            Err(BackupError::Conflict.into())
        })
    }

    async fn write(&self, group: &RaftGroup, ops: Vec<WriteOp>) -> Result<(), RestoreError> {
        let at_ms = self.clock.now().as_millisecond();
        group.write(WriteCommand { ops, at_ms, ..WriteCommand::default() }).await?;
        Ok(())
    }
}
