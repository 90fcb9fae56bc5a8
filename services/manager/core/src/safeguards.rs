//! Stores the brake and the modes of the safeguards, which reach all members with the fleet's settings.
//!
//! Not here: the meaning of both (`fleet_model::safeguards`).

use base_brake::{BrakeSource, DeletionPermit};
use base_clock::Timestamp;
use fleet_model::merge_patch;
use fleet_model::safeguards::{
    BRAKE_MESSAGE, Brake, EnforcedSafeguards, Safeguard, SafeguardMode, SafeguardSettings,
};
use futures::future::BoxFuture;
use manager_db::{DbError, DocumentOwner, ManagerDb};
use serde_json::Value;

use crate::problem::ApiError;
use crate::{CoreState, documents, settings};

const DOCUMENT_NAME: &str = "current";

/// Reads the switches from the database.
pub async fn read(db: &ManagerDb) -> Result<SafeguardSettings, DbError> {
    let row = db.document::<SafeguardSettings>(DocumentOwner::Fleet, DOCUMENT_NAME).await?;
    Ok(row.map(|row| row.value).unwrap_or_default())
}

/// Applies the brake. A brake that is already applied keeps its reason and its time.
pub fn apply_brake<'a>(state: &'a CoreState, reason: &'a str) -> BoxFuture<'a, Result<(), ApiError>> {
    Box::pin(async move {
        let brake = Brake { reason: reason.to_owned(), applied_at: state.now() };
        let apply = |safeguards: &mut SafeguardSettings| {
            safeguards.brake.get_or_insert_with(|| brake.clone());
            Ok(())
        };
        update(state, apply).await.map(drop)
    })
}

/// Logs a likely mistake, and applies the brake if `safeguard` is enforced. The brake's alert then names the mistake.
pub fn report_mistake<'a>(state: &'a CoreState, safeguard: Safeguard, reason: &'a str) -> BoxFuture<'a, ()> {
    Box::pin(async move {
        tracing::error!("{reason}");
        if state.settings().safeguard_mode(safeguard) == SafeguardMode::Enforced
            && let Err(error) = apply_brake(state, reason).await
        {
            tracing::error!(?error, "failed to apply the brake");
        }
    })
}

/// Releases the brake, if it is applied.
pub fn release_brake(state: &CoreState) -> BoxFuture<'_, Result<(), ApiError>> {
    Box::pin(async move {
        let release = |safeguards: &mut SafeguardSettings| {
            safeguards.brake = None;
            Ok(())
        };
        update(state, release).await?;
        state.wake_driver.notify_one();
        Ok(())
    })
}

/// Applies a merge patch to [`EnforcedSafeguards`], and returns the result.
pub fn patch<'a>(
    state: &'a CoreState,
    patch: &'a Value,
) -> BoxFuture<'a, Result<EnforcedSafeguards, ApiError>> {
    Box::pin(async move {
        let apply = |safeguards: &mut SafeguardSettings| {
            safeguards.set_enforced(merge_patch::patched(&safeguards.enforced(), patch)?);
            Ok(())
        };
        Ok(update(state, apply).await?.enforced())
    })
}

/// Refuses a request that destroys data with `Conflict` while the brake is applied.
pub fn check_brake(state: &CoreState) -> Result<DeletionPermit<'_>, ApiError> {
    state.deletion_permit().ok_or_else(|| ApiError::Conflict(format!("{BRAKE_MESSAGE}; try again later")))
}

/// Returns the time by which expired data may be deleted, or `None` while the brake is applied.
pub fn pruning_time(state: &CoreState) -> Option<(Timestamp, DeletionPermit<'_>)> {
    state.deletion_permit().map(|permit| (state.time.clock.confirmed_time(), permit))
}

async fn update(
    state: &CoreState,
    change: impl FnMut(&mut SafeguardSettings) -> Result<(), ApiError>,
) -> Result<SafeguardSettings, ApiError> {
    documents::create(state, DocumentOwner::Fleet, DOCUMENT_NAME, SafeguardSettings::default(), true).await?;
    let updated = documents::update(state, DocumentOwner::Fleet, DOCUMENT_NAME, change).await?;
    settings::publish(state).await;
    Ok(updated)
}
