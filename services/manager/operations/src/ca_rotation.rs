//! Rotates the fleet CA.
//!
//! A rotation has three steps. The new CA is added to the bundle, then it becomes the signing CA, and then the
//! old CA is dropped. The bundle lists the signing CA first, so every step has another bundle. A step is taken
//! only after all members have confirmed the previous bundle, so any two members always trust each other.
//!
//! Not here: storing and loading the CAs (`authority` in `manager-core`).

use base_clock::Timestamp;
use fleet_model::enrollment::{FleetCa, RotationPhase};
use fleet_model::fleet::FleetRole;
use manager_core::authority::{LoadedAuthority, generate_ca, rewrap, wrap};
use manager_core::problem::ApiError;
use manager_core::{CoreState, settings};
use manager_db::{AuthorityRow, DbError, MemberRow, StoredCa};

use crate::members;

/// Returns the CA and the progress of its rotation.
pub async fn status(state: &CoreState) -> Result<FleetCa, DbError> {
    let current = state.authority.current();
    Ok(FleetCa {
        waiting_for: unconfirmed_members(state, &current).await?,
        ca_hash: current.ca_hash.clone(),
        ca_bundle_pem: current.bundle_pem.clone(),
        phase: current.phase(),
    })
}

/// Starts to replace the CA that has the hash `ca_hash`. Does nothing if a rotation is in progress.
pub async fn start_rotation(state: &CoreState, ca_hash: &str) -> Result<(), ApiError> {
    let current = state.authority.current();
    if current.ca_hash != ca_hash {
        return Err(ApiError::Conflict(
            "the fleet CA has another hash; it may have been rotated already".into(),
        ));
    }
    if current.phase() == RotationPhase::Idle {
        let new_ca = generate_ca().map_err(|error| ApiError::Internal(error.into()))?;
        let other = wrap(&state.config.fleet_key, &new_ca);
        let signing = rewrap(&state.config.fleet_key, &current.row.signing);
        let next = AuthorityRow { epoch: current.row.epoch + 1, signing, other };
        state.db.advance_authority(&next).await?;
        settings::publish(state).await;
    }
    Ok(())
}

/// Takes the next step of a rotation if all members are ready for it. Any manager may do so.
pub async fn advance_rotation(state: &CoreState) -> Result<(), DbError> {
    let current = state.authority.current();
    let AuthorityRow { epoch, signing, other } = current.row.clone();
    let (signing, other) = match current.phase() {
        RotationPhase::Idle => return Ok(()),
        RotationPhase::Trusting => (other, signing),
        RotationPhase::Reissuing => (signing, StoredCa::default()),
    };
    if unconfirmed_members(state, &current).await?.is_empty() {
        // This manager may have read the row before a rotation of the fleet key.
        let signing = rewrap(&state.config.fleet_key, &signing);
        let other = rewrap(&state.config.fleet_key, &other);
        if state.db.advance_authority(&AuthorityRow { epoch: epoch + 1, signing, other }).await? {
            tracing::info!(completed = ?current.phase(), "the rotation of the fleet CA has advanced");
        }
        settings::publish(state).await;
    }
    Ok(())
}

/// Returns the members that the next step would lock out, each as `ROLE NAME`.
async fn unconfirmed_members(state: &CoreState, current: &LoadedAuthority) -> Result<Vec<String>, DbError> {
    let must_confirm = |row: &MemberRow| match row.member.role {
        // A manager reads the CAs from the database when it returns.
        FleetRole::Manager => members::is_online(&row.member, state.now()),
        // With an expired certificate, a member has to join again anyway.
        _ => row.member.certificate_expires_at > Timestamp::now() || state.time.clock.is_machine_skewed(),
    };
    let rows = state.db.fleet_members().await?.into_iter();
    let unconfirmed = rows.filter(|row| row.ca_bundle_digest != current.bundle_digest && must_confirm(row));
    Ok(unconfirmed.map(|row| format!("{} {}", row.member.role, row.member.name)).collect())
}
