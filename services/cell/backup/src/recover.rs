//! Creates a cluster again from its own backup, with the same keys, objects and cloud ledger.
//!
//! The first replica reads the backup and founds a Raft group that starts with that state. The group either
//! exists with all of it or does not exist, so there is no partial state to hide from clients and
//! controllers, and nothing to resume after a crash.
//!
//! Not here: restores into a cluster that exists (`restore`).

use std::sync::Arc;

use base_clock::Timestamp;
use base_ids::ClusterId;
use futures::future::BoxFuture;
use store_backup::{RestorePoint, RestoredState};
use store_mvcc::{KeySpace, KeySpaceLimits, Revision, StoreKey, StoredEntry, StoredValue};
use tenant_auth::ClusterPki;
use tenant_registry::bootstrap::KEYS_COLLECTION;

use crate::jobs::{Job, JobKind};
use crate::{BackupService, RestoreError};

/// Minimum number of revisions that a recovery skips. Clients have seen revisions that are not in the backup,
/// and must relist instead of receiving other events with the same numbers. It is ten times the number that a
/// forced new group skips, because the backup may have missed one of those.
const MIN_REVISIONS_SKIPPED: u64 = 10_000_000_000;

/// Returns the keys in `state`, without which a cluster cannot return with its identity.
pub(crate) fn check_keys(state: &RestoredState) -> Result<ClusterPki, RestoreError> {
    let entry = |name: &str| state.entries.get(&StoreKey::new(KEYS_COLLECTION, name));
    let pki = ClusterPki::from_entries(|name| entry(name).map(|entry| entry.value.body.clone()));
    pki.map_err(|_| RestoreError::NoKeys)
}

/// Returns the newest keys in the backup of cluster `id`. It reads the whole backup.
pub fn backed_up_keys(
    backups: &BackupService,
    id: ClusterId,
) -> BoxFuture<'_, Result<ClusterPki, RestoreError>> {
    Box::pin(async move {
        let job = Job { cluster: id, kind: JobKind::Verification };
        check_keys(&backups.read(&job, id, None, RestorePoint::Latest).await?)
    })
}

/// Returns the state with which cluster `id` starts again: the newest one in its backup, at a later revision. The
/// entry `time_key` holds the time of the recovery, in RFC 3339.
pub fn recovered_state(
    backups: &BackupService,
    id: ClusterId,
    time_key: StoreKey,
) -> BoxFuture<'_, Result<KeySpace, RestoreError>> {
    Box::pin(async move {
        let job = Job { cluster: id, kind: JobKind::Verification };
        let mut state = backups.read(&job, id, None, RestorePoint::Latest).await?;
        check_keys(&state)?;
        let now = backups.clock.now();
        let revision = first_revision(state.at.revision, now);
        tracing::warn!(
            cluster = %id,
            backup_revision = state.at.revision.0,
            last_change = %Timestamp::from_millisecond(state.at.at_ms).unwrap_or_default(),
            "recovering the cluster from its backup"
        );
        let marker = StoredEntry {
            key: time_key,
            value: StoredValue { body: now.to_string().into(), ..StoredValue::default() },
            created: revision,
            modified: revision,
            expires_at_ms: None,
            shared: false,
            memo: Default::default(),
            mark: Default::default(),
            field_hash: Default::default(),
        };
        state.entries.insert(marker.key.clone(), Arc::new(marker));
        let build = move || KeySpace::from_entries(KeySpaceLimits::DEFAULT, revision, state.entries);
        backups.jobs.compute(&job, || base_fair_cpu::without_permit(build)).await
    })
}

/// Returns the revision at which a recovered cluster starts. It is at least the time in microseconds, so that
/// a second recovery from the same backup also starts after everything that the first one served.
fn first_revision(backed_up: Revision, now: Timestamp) -> Revision {
    Revision(backed_up.0 + MIN_REVISIONS_SKIPPED).max(revision_of_time(now))
}

/// Returns the time in microseconds, which grows faster than any cluster's revision.
pub(crate) fn revision_of_time(now: Timestamp) -> Revision {
    Revision(u64::try_from(now.as_microsecond()).unwrap_or(0))
}
