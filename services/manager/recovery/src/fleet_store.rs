//! Keeps every manager on the backup store that the fleet uses, whatever its own file says.
//!
//! The first file that names a store chooses it. Later files may change its credentials and limits. Only an operator's
//! command changes its location, because the backups must move along.
//!
//! Not here: that command (`backup_move`).

use base_clock::Timestamp;
use fleet_model::fleet::BackupSettings;
use futures::future::BoxFuture;
use manager_core::config::ManagerConfig;
use manager_db::backup_store::BackupStoreRecord;
use manager_db::{DbError, ManagerDb};
use manager_lifecycle::LifecycleState;
use manager_lifecycle::backup_store::{BackupStore, is_in_use, is_same_store};
use manager_lifecycle::freshness::FreshnessState;

use crate::{RecoveryError, journal};

/// Replays the journal if the database is behind it, and replaces the store in `config` if the fleet uses another one.
/// Call it before anything else is read from the database.
///
/// A manager that starts its own members is the fleet's only one, and its options decide.
pub fn open<'a>(
    db: &'a ManagerDb,
    config: &'a mut ManagerConfig,
    now: Timestamp,
) -> BoxFuture<'a, Result<(BackupStore, FreshnessState), RecoveryError>> {
    Box::pin(async move {
        // This comes first, because a database that was restored from before a move finds the move in the journal.
        let configured = journal::open(db, config, now).await?;
        if config.starts_members || db.authority().await?.is_none() {
            return Ok(configured);
        }
        let stored = db.fleet_settings().await?.backup;
        let Some(stored) = stored.filter(|stored| !is_same_store(Some(stored), config.backup.as_ref()))
        else {
            return Ok(configured);
        };

        tracing::error!(
            store = stored.location(),
            "this manager's `backup` section is missing or names another store, so it uses the fleet's; correct the \
             file, or run `roadstead fleet move-backups`"
        );
        // Each kind of store has its own options for credentials, and refuses those of the others.
        let scheme = |settings: &BackupSettings| settings.url.split(':').next().map(str::to_owned);
        if config.backup.as_ref().and_then(scheme) != scheme(&stored) {
            config.backup_credentials.clear();
            config.manager_backup_credentials = None;
            config.shards.values_mut().for_each(|credentials| credentials.clear());
        }
        config.backup = Some(stored);
        config.backup_version_retention = None;

        let (store, freshness) = journal::open(db, config, now).await?;
        Ok((BackupStore { is_adopted: true, ..store }, freshness))
    })
}

/// Returns true if the credentials in this manager's file are the ones that cells need.
pub fn has_cell_credentials(state: &LifecycleState) -> bool {
    let needs_none = state.config.backup.as_ref().is_some_and(|store| store.url.starts_with("file:"));
    is_in_use(state) && (needs_none || !state.backup_store.is_adopted)
}

/// Records the store of a starting manager. If its own file names the store, a move has ended or was abandoned, and the
/// backups continue. Returns true if the record has changed.
pub async fn record(state: &LifecycleState) -> Result<bool, DbError> {
    if state.backup_store.is_adopted {
        return Ok(false);
    }

    let location = state.config.backup.as_ref().map(BackupSettings::location);
    loop {
        let observed = state.db.backup_store_record().await?;
        let since = observed.as_ref().filter(|record| record.location == location).map(|record| record.since);
        let moving_to = observed.as_ref().and_then(|record| record.moving_to.clone());
        let desired = BackupStoreRecord {
            since: since.unwrap_or_else(|| state.now()),
            // An unfinished copy can be continued.
            moving_to: moving_to.filter(|target| Some(target) != location.as_ref()),
            location: location.clone(),
            is_paused: false,
        };
        if state.db.replace_backup_store_record(observed.as_ref(), &desired).await? {
            return Ok(observed != Some(desired));
        }
    }
}
