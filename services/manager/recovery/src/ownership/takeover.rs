//! Implements `roadstead fleet take-over`, with which the operator chooses the database that continues the fleet.

use std::collections::BTreeSet;
use std::time::Duration;

use base_clock::Timestamp;
use base_ids::FleetId;
use futures::future::BoxFuture;
use manager_core::authority::FleetAuthority;
use manager_core::config::ManagerConfig;
use manager_core::error::ManagerError;
use manager_core::{fleet_key, secret};
use manager_db::owner::{self, Takeover};
use manager_db::{ManagerDb, backup_store};
use manager_lifecycle::backup_store::bucket::ManagerBucket;
use tokio::time::Instant;

use super::claims::{self, Claim};
use super::{ASK_TIMEOUT, OBJECTION_POLL_INTERVAL, ask_managers};
use crate::{RecoveryError, journal};

/// Catches up with the journal, and gives the database of `config` a new owner ID, which it returns. The next manager
/// on it needs no confirmation unless it reaches a cell. Running managers have the time `wait` to object.
///
/// # Errors
/// Fails if a manager of the fleet is running, or if the bucket is unreachable.
pub fn take_over(
    config: &ManagerConfig,
    wait: Duration,
    now: Timestamp,
) -> BoxFuture<'_, Result<FleetId, ManagerError>> {
    Box::pin(async move {
        let db = ManagerDb::open(&config.database).await?;
        let outcome = take_over_database(&db, config, wait, now).await;
        db.close().await;
        outcome
    })
}

async fn take_over_database(
    db: &ManagerDb,
    config: &ManagerConfig,
    wait: Duration,
    now: Timestamp,
) -> Result<FleetId, ManagerError> {
    let refused = |error: RecoveryError| match error {
        RecoveryError::OriginalRunning(_) => ManagerError::CopyRefused(error.to_string()),
        error => error.into(),
    };
    let from = db.owner_id().await?.ok_or(ManagerError::NotInitialized)?;
    let identity = FleetAuthority::open(db, config).await?.identity;
    if let Some((name, _)) = ask_managers(db, &identity, "", ASK_TIMEOUT).await?.first() {
        return Err(refused(RecoveryError::OriginalRunning(format!("the manager {name} responds"))));
    }
    let bucket = ManagerBucket::open(config)?;
    if let Some(bucket) = &bucket {
        check_managers_stopped(bucket, from, wait).await.map_err(refused)?;
    }

    // This replays the old journal, which nothing reads afterwards.
    journal::open(db, config, now).await?;
    let takeover = Takeover { from, segment: db.journal_state().await?.segment, to: FleetId::generate() };
    if let Some(bucket) = &bucket {
        if claims::has_continued(bucket, &takeover).await? {
            return Err(refused(RecoveryError::OriginalRunning("its journal has just changed".to_owned())));
        }
        announce(db, config, bucket, &takeover).await?;
    }

    let mut tx = db.begin().await?;
    owner::take_over(&mut tx, takeover).await?;
    // The new owner's journal starts in the store that has the record of the takeover.
    if bucket.is_some() {
        backup_store::put_settings(&mut tx, config.backup.as_ref()).await?;
    }
    tx.commit().await?;
    Ok(takeover.to)
}

/// Fails if a manager objects through the bucket within `wait`. It also asks the owner's predecessor and successors.
pub(crate) async fn check_managers_stopped(
    bucket: &ManagerBucket,
    owner: FleetId,
    wait: Duration,
) -> Result<(), RecoveryError> {
    let mut owners = vec![owner];
    let mut last = owner;
    while let Some(takeover) = claims::successor(bucket, last).await? {
        last = takeover.to;
        owners.push(last);
    }
    let stored: BTreeSet<FleetId> = bucket.dumps(None).await?.iter().map(|dump| dump.fleet).collect();
    for other in stored {
        if claims::successor(bucket, other).await?.is_some_and(|takeover| takeover.to == owner) {
            owners.push(other);
        }
    }

    let claim = Claim::Takeover { id: secret::random_hex::<16>() };
    for owner in &owners {
        claims::put(bucket, *owner, &claim).await?;
    }

    let deadline = Instant::now() + wait;
    let mut objector = None;
    while objector.is_none() && Instant::now() < deadline {
        tokio::time::sleep(OBJECTION_POLL_INTERVAL).await;
        for owner in &owners {
            objector = objector.or(claims::take_objection(bucket, *owner, &claim).await?);
        }
    }

    for owner in &owners {
        claims::close(bucket, *owner, &claim, None).await?;
    }
    match objector {
        Some(name) => Err(RecoveryError::OriginalRunning(format!(
            "the manager {name} has responded through the bucket"
        ))),
        None => Ok(()),
    }
}

/// Tells the previous owner, and later recoveries, about a takeover.
pub(crate) async fn announce(
    db: &ManagerDb,
    config: &ManagerConfig,
    bucket: &ManagerBucket,
    takeover: &Takeover,
) -> Result<(), RecoveryError> {
    // The record must stay readable for as long as the previous owner's dumps do.
    fleet_key::activate_recorded(db, &config.fleet_key).await?;
    Ok(claims::put_successor(bucket, takeover).await?)
}
