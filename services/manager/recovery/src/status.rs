//! The state of the database's backups and of a recovery, for the operator and the metrics.

use std::time::Duration;

use base_clock::Timestamp;
use fleet_model::recovery::RecoveryStatus;
use manager_db::DbError;
use manager_lifecycle::LifecycleState;

/// Maximum number of clusters in a status: a few screens.
const MAX_LISTED_CLUSTERS: i64 = 100;

/// Returns the time of the last dump that reached the bucket.
pub async fn last_backup_at(state: &LifecycleState) -> Result<Option<Timestamp>, DbError> {
    Ok(state.db.journal_state().await?.last_backup_at)
}

/// Returns the age of the oldest change that is not in the bucket. It is zero in a fleet without a bucket.
pub async fn journal_lag(state: &LifecycleState) -> Result<Duration, DbError> {
    let since = state.db.journal_state().await?.pending_since.filter(|_| state.backup_store.bucket.is_some());
    // The age is negative if the database's clock is ahead.
    // The database's clock has dated the change.
    let now =
        state.time.database_time().filter(|_| state.config.compare_clocks).unwrap_or_else(|| state.now());
    Ok(since.and_then(|since| Duration::try_from(now.duration_since(since)).ok()).unwrap_or_default())
}

pub async fn status(state: &LifecycleState) -> Result<RecoveryStatus, DbError> {
    let backups_enabled = state.backup_store.bucket.is_some();
    let journal = state.db.journal_state().await?;
    let (remaining, clusters) = state.db.recovering_clusters(MAX_LISTED_CLUSTERS).await?;
    Ok(RecoveryStatus {
        backups_enabled,
        last_backup_at: journal.last_backup_at,
        dumped_rows: state.db.dumped_rows(),
        journal_pending_since: journal.pending_since.filter(|_| backups_enabled),
        remaining: remaining.unsigned_abs(),
        clusters,
    })
}
