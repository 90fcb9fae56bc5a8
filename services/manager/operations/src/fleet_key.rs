//! Rotates the fleet key.
//!
//! The operator adds a key to the key file of every manager, and each manager [`report`]s its keys. [`rotate`] records
//! the new key as the active one. [`advance`] then moves everything that is stored to that key, step by step. Each step
//! can be repeated, and the old keys decrypt throughout. Only after [`retire`] has confirmed that nothing needs the old
//! keys does the operator remove them from the file. `docs/internals/backups.md` gives the reasons.
//!
//! Not here: the key file (`fleet-pki`), and the stored record (`fleet_key` in `manager-core`).

use std::sync::Arc;
use std::time::Duration;

use fleet_model::fleet_key::{FleetKeyInfo, FleetKeyState, FleetKeyStatus};
use futures::future::BoxFuture;
use manager_core::fleet_key::{KeyRotation, ROTATION_NAME, RotationStep};
use manager_core::problem::ApiError;
use manager_core::reencrypt::reencrypt_database;
use manager_core::{CoreState, documents, settings};
use manager_db::{DbError, DocumentOwner, ManagerFleetKeys};
use manager_lifecycle::LifecycleState;
use manager_lifecycle::backup_store::bucket::DumpName;
use manager_lifecycle::receipts::version_expiry;
use manager_recovery::RecoveryError;
use manager_recovery::disaster_recovery::backups;
use manager_recovery::journal::{self, use_active_key};

/// Interval between checks for a step that is due. A check reads one row.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// The same after a failure, because a step may read the key of every cluster.
const RETRY_INTERVAL: Duration = Duration::from_secs(60);

/// Reads this manager's key file again, and records which keys the manager has.
pub fn report(state: &CoreState) -> BoxFuture<'_, Result<(), DbError>> {
    Box::pin(async move {
        let key = &state.config.fleet_key;
        if let Err(error) = key.reload() {
            tracing::warn!(
                error = format!("{error:#}"),
                "failed to reload the fleet key; keeping the loaded one"
            );
        }
        state.db.put_manager_fleet_keys(state.config.id, &key.ids(), &key.active_id()).await
    })
}

async fn last_rotation(state: &CoreState) -> Result<Option<KeyRotation>, DbError> {
    Ok(state.db.document::<KeyRotation>(DocumentOwner::Fleet, ROTATION_NAME).await?.map(|row| row.value))
}

/// Returns the managers' keys, and everything that still needs an old one.
pub fn status(state: &LifecycleState) -> BoxFuture<'_, Result<FleetKeyStatus, DbError>> {
    Box::pin(async move {
        report(state).await?;
        let rotation = last_rotation(state).await?;
        let managers = state.db.manager_fleet_keys().await?;

        let oldest_key = || state.config.fleet_key.ids().into_iter().next().unwrap_or_default();
        let active_key = rotation.as_ref().map_or_else(oldest_key, |rotation| rotation.active_key.clone());
        let keys = list_keys(&active_key, &managers);
        let old_keys_needed_by = match rotation {
            Some(rotation) if keys.iter().any(|key| key.state == FleetKeyState::Old) => {
                let mut needs = find_needs(state, &rotation, &managers).await?;
                needs.extend(find_old_versions(state, &rotation));
                needs
            }
            _ => Vec::new(),
        };
        Ok(FleetKeyStatus { active_key, keys, old_keys_needed_by })
    })
}

/// Merges the managers' lists of keys. A key is new if it follows `active` in a list.
fn list_keys(active: &str, managers: &[ManagerFleetKeys]) -> Vec<FleetKeyInfo> {
    let mut keys: Vec<FleetKeyInfo> = Vec::new();
    for manager in managers {
        let active_position = manager.key_ids.iter().position(|id| id == active).unwrap_or(usize::MAX);
        for (position, id) in manager.key_ids.iter().enumerate() {
            if keys.iter().any(|key| key.id == *id) {
                continue;
            }
            let state = match position.cmp(&active_position) {
                std::cmp::Ordering::Less => FleetKeyState::Old,
                std::cmp::Ordering::Equal => FleetKeyState::Active,
                std::cmp::Ordering::Greater => FleetKeyState::New,
            };
            keys.push(FleetKeyInfo {
                id: id.clone(),
                state,
                managers: names_where(managers, |other| other.key_ids.contains(id)),
                missing_on: names_where(managers, |other| !other.key_ids.contains(id)),
            });
        }
    }
    keys.sort_by_key(|key| key.state);
    keys
}

fn names_where(managers: &[ManagerFleetKeys], condition: impl Fn(&ManagerFleetKeys) -> bool) -> Vec<String> {
    managers.iter().filter(|manager| condition(manager)).map(|manager| manager.name.clone()).collect()
}

/// Describes everything that is known to need a key from before `rotation`, except for old versions in the bucket.
async fn find_needs(
    state: &LifecycleState,
    rotation: &KeyRotation,
    managers: &[ManagerFleetKeys],
) -> Result<Vec<String>, DbError> {
    let behind = names_where(managers, |manager| manager.active_key != rotation.active_key);
    let mut needs: Vec<String> =
        behind.iter().map(|name| format!("manager {name}, which does not use the active key yet")).collect();

    for (step, subject) in [
        (RotationStep::Database, "the secrets in the database"),
        (RotationStep::BackupKeys, "the clusters' backup keys"),
        (RotationStep::Descriptors, "the cells' signed records of their clusters"),
    ] {
        if rotation.step <= step {
            needs.push(format!("{subject}, which the managers have not moved to the active key yet"));
        }
    }
    if rotation.step != RotationStep::Done {
        return Ok(needs);
    }

    let unconfirmed = state.db.count_old_descriptors().await?;
    if unconfirmed > 0 {
        needs.push(format!(
            "clusters whose cells have not all confirmed a newly signed record: {unconfirmed}"
        ));
    }
    match split_dumps(state, rotation).await {
        Ok((_, old)) => needs.extend(old.first().map(|newest| {
            let time = base_clock::rfc3339(newest.created_at);
            format!(
                "dumps of the database until {time}, with their journal, which have not expired: {}",
                old.len()
            )
        })),
        Err(error) => needs.push(format!("possibly dumps of the database: {}", base_error::chain(&error))),
    }
    Ok(needs)
}

/// Describes the versions from before `rotation` that a versioned bucket still has. A rollback would bring them back.
fn find_old_versions(state: &LifecycleState, rotation: &KeyRotation) -> Option<String> {
    let expires_at = version_expiry(rotation.rewrapped_at?, state.config.backup_version_retention?);
    let time = base_clock::rfc3339(expires_at);
    (state.time.clock.confirmed_time() < expires_at)
        .then(|| format!("old versions in the bucket, which expire at {time}"))
}

/// Returns the dumps that need only the active key, and the others. Both are sorted newest first.
async fn split_dumps(
    state: &LifecycleState,
    rotation: &KeyRotation,
) -> Result<(Vec<DumpName>, Vec<DumpName>), RecoveryError> {
    let Some((bucket, fleet)) = &state.backup_store.bucket else { return Ok((Vec::new(), Vec::new())) };
    let dumps = bucket.dumps(Some(*fleet)).await?;
    Ok(dumps.into_iter().partition(|dump| dump.segment > rotation.last_old_segment))
}

/// Makes the key `key_id` the active one. Does nothing if it is active already.
///
/// # Errors
/// `Conflict` unless it is a new key that every manager has, in the same file.
pub fn rotate<'a>(state: &'a Arc<LifecycleState>, key_id: &'a str) -> BoxFuture<'a, Result<(), ApiError>> {
    Box::pin(async move {
        let current = status(state).await?;
        if current.active_key == key_id {
            return Ok(());
        }
        if !current.keys.iter().any(|key| key.id == key_id && key.state == FleetKeyState::New) {
            return Err(ApiError::Conflict("no manager has a new key with this ID".to_owned()));
        }

        // The order of the keys decides which ones count as old, so it must be the same everywhere.
        let key = &state.config.fleet_key;
        let own_ids = key.ids();
        let managers = state.db.manager_fleet_keys().await?;
        let different = names_where(&managers, |manager| manager.key_ids != own_ids);
        if !different.is_empty() {
            return Err(ApiError::Conflict(format!(
                "the key file of manager {} differs from that of {}; copy the newest file to every manager, and start \
                 or remove each manager that is stopped",
                state.config.name,
                different.join(", ")
            )));
        }

        let rotation = KeyRotation {
            active_key: key_id.to_owned(),
            seed: key.seed_id(),
            step: RotationStep::Database,
            last_old_segment: i64::MAX,
            rewrapped_at: None,
        };
        documents::create(state, DocumentOwner::Fleet, ROTATION_NAME, rotation.clone(), true).await?;
        documents::update(state, DocumentOwner::Fleet, ROTATION_NAME, |stored: &mut KeyRotation| {
            // A concurrent request may have activated a still newer key.
            if stored.active_key == current.active_key {
                *stored = rotation.clone();
            }
            Ok(())
        })
        .await?;

        tracing::info!(key_id, "the rotation of the fleet key has started");
        settings::publish(state).await;
        Ok(())
    })
}

/// Takes the steps of a rotation. Never returns. Run it under the lease.
pub(crate) async fn run(state: Arc<LifecycleState>) {
    loop {
        match advance(&state).await {
            Ok(true) => {}
            Ok(false) => tokio::time::sleep(CHECK_INTERVAL).await,
            Err(error) => {
                tracing::warn!(error = %base_error::chain(&error), "failed to rotate the fleet key; will retry");
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
        }
    }
}

/// Takes the next step of a rotation. Returns false if there is none, or if it waits for a manager.
pub fn advance(state: &LifecycleState) -> BoxFuture<'_, Result<bool, RecoveryError>> {
    Box::pin(async move {
        let db = &state.db;
        let row = db.document::<KeyRotation>(DocumentOwner::Fleet, ROTATION_NAME).await?;
        let Some(mut row) = row.filter(|row| row.value.step != RotationStep::Done) else { return Ok(false) };
        let rotation = &mut row.value;

        // A manager that still uses an old key would add to the work.
        use_active_key(state).await?;
        report(state).await?;
        if db.manager_fleet_keys().await?.iter().any(|manager| manager.active_key != rotation.active_key) {
            return Ok(false);
        }

        let completed = rotation.step;
        rotation.step = match completed {
            RotationStep::Database => {
                // Only a pass that finds nothing proves that no row was missed.
                while reencrypt_database(state, false).await? > 0 {}
                journal::sync(state).await?;
                rotation.last_old_segment = db.journal_state().await?.segment;
                RotationStep::BackupKeys
            }
            RotationStep::BackupKeys => {
                if let Some((bucket, _)) = &state.backup_store.bucket {
                    backups::back_up(state).await?;
                    bucket.rewrap_backup_keys().await?;
                    rotation.rewrapped_at = Some(state.now());
                }
                RotationStep::Descriptors
            }
            RotationStep::Descriptors | RotationStep::Done => {
                for id in db.clusters_to_resign().await? {
                    db.resign_descriptor(id).await?;
                }
                state.changes.notify();
                RotationStep::Done
            }
        };

        // If another rotation has started in the meantime, this result does not count for it.
        if db.update_document(&row).await? {
            tracing::info!(?completed, "the rotation of the fleet key has advanced");
        }
        Ok(true)
    })
}

/// Confirms that nothing needs the keys before the returned active key. It checks the database and the bucket again,
/// because a restore of either may have brought back older content. A member that has been off since the rotation has
/// its removals only with the old signature, but the journal keeps them.
///
/// # Errors
/// `Conflict`, with the things that still need those keys, and `Unavailable` if the bucket cannot be checked.
pub fn retire(
    state: &LifecycleState,
    delete_old_dumps: bool,
) -> BoxFuture<'_, Result<FleetKeyStatus, ApiError>> {
    Box::pin(async move {
        manager_core::safeguards::check_brake(state)?;

        let still_needed = |needs: &[String]| {
            ApiError::Conflict(format!("the old keys are still needed by: {}", needs.join("; ")))
        };
        let rotation = last_rotation(state).await?;
        let rotation =
            rotation.ok_or_else(|| ApiError::Conflict("the fleet key has not been rotated".to_owned()))?;
        use_active_key(state).await.map_err(to_api_error)?;

        if rotation.step == RotationStep::Done {
            // A manager without an old key would take a ciphertext under it for a damaged one.
            let keys = status(state).await?.keys;
            let own_ids = state.config.fleet_key.ids();
            if let Some(key) =
                keys.iter().find(|key| key.state == FleetKeyState::Old && !own_ids.contains(&key.id))
            {
                return Err(ApiError::Conflict(format!(
                    "manager {} no longer has the old key {}; copy its key file to {}, or copy theirs to it",
                    state.config.name,
                    key.id,
                    key.managers.join(", ")
                )));
            }

            if reencrypt_database(state, true).await? > 0 {
                // The dumps since the rotation may have these rows too.
                let start_over = |stored: &mut KeyRotation| {
                    stored.step = RotationStep::Database;
                    Ok(())
                };
                documents::update(state, DocumentOwner::Fleet, ROTATION_NAME, start_over).await?;
                return Err(still_needed(&["the secrets in the database".to_owned()]));
            }
            release_bucket(state, &rotation, delete_old_dumps).await?;
        }

        let mut needs = find_needs(state, &rotation, &state.db.manager_fleet_keys().await?).await?;
        // The managers cannot delete versions, and a stolen key must not wait for them.
        if !delete_old_dumps {
            needs.extend(find_old_versions(state, &rotation));
        }
        if !needs.is_empty() {
            return Err(still_needed(&needs));
        }
        let current = status(state).await?;
        if current.active_key != rotation.active_key {
            return Err(ApiError::Conflict("another rotation has just started".to_owned()));
        }
        Ok(current)
    })
}

/// Leaves nothing in the bucket that needs an old key, unless old dumps remain and may not be deleted.
async fn release_bucket(
    state: &LifecycleState,
    rotation: &KeyRotation,
    delete_old_dumps: bool,
) -> Result<(), ApiError> {
    let Some((bucket, fleet)) = &state.backup_store.bucket else { return Ok(()) };
    if !delete_old_dumps && !split_dumps(state, rotation).await.map_err(to_api_error)?.1.is_empty() {
        return Ok(());
    }
    bucket.rewrap_backup_keys().await.map_err(to_api_error)?;

    // Nothing is deleted before a dump that replaces it has been read back.
    backups::back_up(state).await.map_err(to_api_error)?;
    let (current, old) = split_dumps(state, rotation).await.map_err(to_api_error)?;
    let readable = bucket.first_readable(&current).await.map_err(to_api_error)?;
    readable.ok_or(RecoveryError::NoDump).map_err(to_api_error)?;

    // The brake may have been applied during the slow work above.
    let permit = manager_core::safeguards::check_brake(state)?;
    bucket.delete(*fleet, &current, &old, &permit).await.map_err(to_api_error)
}

fn to_api_error(error: impl Into<RecoveryError>) -> ApiError {
    let error: RecoveryError = error.into();
    match error {
        RecoveryError::Db(error) => error.into(),
        // Only the operator can call this, so the details may be shown.
        other => ApiError::Unavailable(base_error::chain(&other).to_string()),
    }
}
