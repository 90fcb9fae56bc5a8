//! Notices that the database has gone back in time, so that nothing acts on outdated rows.
//!
//! Not here: bringing it up to date (`journal` in `manager-recovery`).

use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::time::Duration;

use base_clock::Timestamp;
use manager_db::DbError;
use manager_db::journal::JournalState;

use crate::LifecycleState;

/// Time that a request waits while a restored database is brought up to date. It is below clients' timeouts.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(15);
const CATCH_UP_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// One manager's knowledge of whether its database is current.
pub struct FreshnessState {
    started_at: Timestamp,
    /// The highest change count that this manager has read. A database with a lower one was restored.
    max_change_count: AtomicI64,
    /// True once the database has been compared with the journal in the bucket, or if there is no bucket.
    pub is_verified: AtomicBool,
    /// True if the last attempt to write the journal failed.
    pub is_failing: AtomicBool,
    /// True once this manager has reacted to a restore by ending all sessions.
    has_noticed_restore: AtomicBool,
    /// Notified when something waits for the catch-up.
    pub wake: tokio::sync::Notify,
    /// Held while this manager writes or replays the journal.
    pub sync_lock: tokio::sync::Mutex<()>,
}

impl FreshnessState {
    /// `has_replayed` says whether the database was behind the journal. It is `None` if the bucket was unreachable.
    pub fn new(change_count: i64, has_replayed: Option<bool>, now: Timestamp) -> FreshnessState {
        FreshnessState {
            started_at: now,
            max_change_count: change_count.into(),
            is_verified: has_replayed.is_some().into(),
            is_failing: has_replayed.is_none().into(),
            has_noticed_restore: (has_replayed == Some(true)).into(),
            wake: Default::default(),
            sync_lock: Default::default(),
        }
    }
}

/// The result of [`wait_until_current`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Freshness {
    Current,
    /// The database has just been brought up to date. Rows that were read before are outdated.
    CaughtUp,
    /// The database was restored, and has not been brought up to date yet.
    Outdated,
}

/// Reads the journal's state. If the database has gone back in time, also returns the change count that it had.
pub async fn read_state(state: &LifecycleState) -> Result<(JournalState, Option<i64>), DbError> {
    // Load this first, so that a concurrent read of a newer count is not mistaken for a restore.
    let max_count = state.freshness.max_change_count.load(Ordering::SeqCst);
    let journal = state.db.journal_state().await?;
    state.freshness.max_change_count.fetch_max(journal.change_count, Ordering::SeqCst);
    Ok((journal, (journal.change_count < max_count).then_some(max_count)))
}

/// Checks that the database was not restored under this running manager, and waits for the catch-up if it was.
pub async fn wait_until_current(state: &LifecycleState) -> Result<Freshness, DbError> {
    let deadline = tokio::time::Instant::now() + CATCH_UP_TIMEOUT;
    let mut freshness = Freshness::Current;
    while read_state(state).await?.1.is_some() {
        if tokio::time::Instant::now() > deadline {
            return Ok(Freshness::Outdated);
        }
        if !is_failing(state) {
            state.freshness.wake.notify_one();
        }
        freshness = Freshness::CaughtUp;
        tokio::time::sleep(CATCH_UP_POLL_INTERVAL).await;
    }
    Ok(freshness)
}

/// Returns false if the journal in the bucket may hold newer state of a row that was created at `created_at`.
pub fn is_verified(state: &LifecycleState, created_at: Timestamp) -> bool {
    state.freshness.is_verified.load(Ordering::SeqCst)
        || created_at.as_second() >= state.freshness.started_at.as_second()
}

/// Returns true if the last attempt to read or write the journal has failed.
pub fn is_failing(state: &LifecycleState) -> bool {
    state.freshness.is_failing.load(Ordering::SeqCst)
}

/// Returns true if this manager has already reacted to a restore, by ending all sessions.
pub(crate) fn has_noticed_restore(state: &LifecycleState) -> bool {
    state.freshness.has_noticed_restore.load(Ordering::SeqCst)
}

pub fn set_noticed_restore(state: &LifecycleState) {
    state.freshness.has_noticed_restore.store(true, Ordering::SeqCst);
}

/// Fails if the database was restored and has not been brought up to date. Its routes must not be published then.
pub async fn check_current(state: &LifecycleState) -> Result<(), DbError> {
    match read_state(state).await?.1 {
        Some(_) => Err(DbError::Restoring),
        None => Ok(()),
    }
}
