//! Checks regularly that this manager can read the backup store, so that an outage is reported under the store's name.
//!
//! Not here: a store that is full, or that only some cells cannot reach. The lag of the backups shows those.

use std::sync::Arc;
use std::time::Duration;

use fleet_model::status::BackupStoreStatus;

use crate::LifecycleState;

/// Interval between checks of a working store. Each check is one request for each shard, which the store's provider
/// bills.
const CHECK_INTERVAL: Duration = Duration::from_secs(30);

/// Interval between checks after a failure, so that the start and the end of an outage are noticed soon.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// A single failed check is not an outage.
const MIN_FAILURES: u32 = 2;

/// The results of the latest checks.
#[derive(Debug, Default)]
pub struct StoreHealth {
    consecutive_failures: u32,
    /// The last error, during an outage.
    problem: Option<String>,
}

/// Never returns if the manager has a bucket.
pub(crate) async fn run(state: Arc<LifecycleState>) {
    let mut interval = CHECK_INTERVAL;
    while state.backup_store.bucket.is_some() {
        tokio::time::sleep(interval).await;
        interval = if check(&state).await { CHECK_INTERVAL } else { RETRY_INTERVAL };
    }
}

/// Checks the store once and records the result. Returns false if the store has failed.
pub async fn check(state: &LifecycleState) -> bool {
    let (Some((bucket, fleet)), Some(settings)) = (&state.backup_store.bucket, &state.config.backup) else {
        return true;
    };
    let outcome = match bucket.dumps(Some(*fleet)).await {
        Ok(_) => bucket.check_shards().await,
        Err(error) => Err(error),
    };

    let mut health = state.backup_store.health.lock();
    let Err(error) = outcome else {
        if std::mem::take(&mut *health).problem.is_some() {
            tracing::info!(store = settings.url, "the backup store is available again");
        }
        return true;
    };

    health.consecutive_failures = health.consecutive_failures.saturating_add(1);
    if health.consecutive_failures >= MIN_FAILURES {
        let problem = base_error::chain(&error).to_string();
        if health.problem.is_none() {
            tracing::error!(store = settings.url, error = problem, "failed to reach the backup store");
        }
        health.problem = Some(problem);
    }
    false
}

/// Returns `None` if the fleet has no backup store.
pub fn status(state: &LifecycleState) -> Option<BackupStoreStatus> {
    let url = state.settings().backup.as_ref()?.url.clone();
    let unused = (!super::is_in_use(state)).then(|| super::STORE_NOT_IN_USE.to_owned());
    Some(BackupStoreStatus {
        url,
        problem: unused.or_else(|| state.backup_store.health.lock().problem.clone()),
    })
}

/// Returns true if this manager cannot use the fleet's store because of its own file, while another manager may.
pub(crate) fn is_misconfigured(state: &LifecycleState) -> bool {
    let is_failing = state.backup_store.health.lock().problem.is_some();
    !super::is_in_use(state) || (state.backup_store.is_adopted && is_failing)
}
