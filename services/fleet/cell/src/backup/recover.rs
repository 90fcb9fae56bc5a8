//! Creates a cluster again from its own backup, with the same keys, objects and cloud ledger.
//!
//! The first replica reads the backup and founds a Raft group that starts with that state. The group either
//! exists with all of it or does not exist, so there is no partial state to hide from clients and
//! controllers, and nothing to resume after a crash.
//!
//! Not here: restores into a cluster that exists (`restore`).

use std::sync::Arc;

use base_clock::Timestamp;
use base_ids::{CellId, ClusterId};
use store_backup::{RestorePoint, RestoredState};
use store_mvcc::{KeySpace, KeySpaceLimits, Revision, StoreKey, StoredEntry, StoredValue};
use store_raft::RaftGroup;
use tenant_auth::ClusterPki;

use super::RestoreError;
use crate::hosted::KEYS_COLLECTION;
use crate::{CellState, ReplicaError, cloud};

/// Minimum number of revisions that a recovery skips. Clients have seen revisions that are not in the backup,
/// and must relist instead of receiving other events with the same numbers. It is ten times the number that a
/// forced new group skips, because the backup may have missed one of those.
const MIN_REVISIONS_SKIPPED: u64 = 10_000_000_000;

/// Founds the Raft group of cluster `id` from the newest state in its backup. This cell is the first of
/// `cells`, which may be empty for a single replica.
pub(crate) async fn found_group(
    cell: &CellState,
    id: ClusterId,
    cells: &[CellId],
) -> Result<RaftGroup, ReplicaError> {
    let state = initial_state(cell, id).await.map_err(|error| {
        tracing::error!(tenant = %id, error = %base_error::chain(&error), "failed to read the backup for a recovery");
        ReplicaError::Recovery { reason: error.to_string(), transient: error.is_transient() }
    })?;
    let cells = if cells.is_empty() { std::slice::from_ref(&cell.id) } else { cells };
    Ok(cell.host.create_from_state(id, cells, state).await?)
}

/// Checks that `state` has the keys without which a cluster cannot return with its identity.
pub(super) fn check_keys(state: &RestoredState) -> Result<(), RestoreError> {
    let entry = |name: &str| state.entries.get(&StoreKey::new(KEYS_COLLECTION, name));
    let pki = ClusterPki::from_entries(|name| entry(name).map(|entry| entry.value.body.clone()));
    pki.map(drop).map_err(|_| RestoreError::NoKeys)
}

async fn initial_state(cell: &CellState, id: ClusterId) -> Result<KeySpace, RestoreError> {
    let mut state = cell.backups.read(id, None, RestorePoint::Latest).await?;
    check_keys(&state)?;
    let now = cell.clock.now();
    let revision = first_revision(state.at.revision, now);
    tracing::warn!(
        tenant = %id,
        backup_revision = state.at.revision.0,
        last_change = %Timestamp::from_millisecond(state.at.at_ms).unwrap_or_default(),
        "recovering the cluster from its backup"
    );
    let marker = StoredEntry {
        key: cloud::recovery_time_key(),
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
    tokio::task::spawn_blocking(build).await.map_err(|_| RestoreError::Interrupted)
}

/// Returns true if a backup at revision `backed_up` was written by a group that has replaced the one at revision
/// `own`. The old group must not write to it. Half of the gap allows for its revisions that were never backed up.
pub(super) fn is_from_later_recovery(backed_up: Revision, own: Revision) -> bool {
    backed_up.0.saturating_sub(own.0) > MIN_REVISIONS_SKIPPED / 2
}

/// Returns the revision at which a recovered cluster starts. It is at least the time in microseconds, so that
/// a second recovery from the same backup also starts after everything that the first one served.
fn first_revision(backed_up: Revision, now: Timestamp) -> Revision {
    Revision((backed_up.0 + MIN_REVISIONS_SKIPPED).max(u64::try_from(now.as_microsecond()).unwrap_or(0)))
}
