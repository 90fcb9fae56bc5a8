//! The members of the fleet: tokens, joining (`join`), heartbeats ([`heartbeat`]) and removal. A manager is a
//! member too, and registers itself ([`this_manager`]).
//!
//! Not here: the members of an organization, and the member's side of the protocol (`fleet-member`).

mod description;
pub mod disks;
pub mod heartbeat;
pub(crate) mod join;
mod replacement;
pub mod this_manager;

use std::collections::HashMap;
use std::time::Duration;

use base_clock::Timestamp;
use base_ids::{CellId, FleetMemberId};
use base_net::limiter::KeyedLimiter;
use fleet_model::enrollment::{CreateEnrollmentToken, EnrollmentToken, EnrollmentTokenInfo};
use fleet_model::fleet::{FleetMember, FleetRole};
use fleet_model::gates::Gate;
use futures::future::BoxFuture;
use manager_core::problem::ApiError;
use manager_core::time::saturating_add;
use manager_core::{secret, settings};
use manager_db::{DbError, EnrollmentTokenRow};
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use crate::OperationsState;
use description::MemberRegistration;

/// Prefix of enrollment tokens. Secret scanners use it to find leaks.
const TOKEN_PREFIX: &str = "rse_";

/// Enough time to copy a command to another machine and to fix a mistake.
const DEFAULT_TOKEN_LIFETIME: Duration = Duration::from_secs(3600);

/// Time for which an expired token is kept, so that its holder is told that it has expired.
const EXPIRED_TOKEN_RETENTION: Duration = Duration::from_secs(7 * 24 * 3600);

/// A heartbeat that changes nothing is written at most this often, so an idle fleet costs few writes.
const LAST_SEEN_RESOLUTION: Duration = Duration::from_secs(60);

/// A member is offline after `LAST_SEEN_RESOLUTION` and three missed heartbeats.
const OFFLINE_AFTER: Duration = Duration::from_secs(90);

/// Limit on joins whose token is being looked up, which anyone can cause. It is half of the database connections.
const MAX_CONCURRENT_JOINS: usize = 4;

/// Limit on the heartbeats of one member that are being recorded: one of a process and one of its predecessor.
const MAX_RECORDINGS_PER_MEMBER: usize = 2;

/// This manager's in-memory state about members.
pub struct MemberTracker {
    /// The last registration that this manager wrote for each member, with the host that the member reported.
    recorded: Mutex<HashMap<FleetMemberId, MemberRegistration>>,
    recordings: KeyedLimiter<FleetMemberId>,
    disk_reports: KeyedLimiter<FleetMemberId>,
    /// The members whose disks have recently changed the settings.
    disks_published_at: Mutex<HashMap<FleetMemberId, tokio::time::Instant>>,
    joins: Semaphore,
}

impl Default for MemberTracker {
    fn default() -> MemberTracker {
        MemberTracker {
            recorded: Mutex::default(),
            recordings: KeyedLimiter::new(MAX_RECORDINGS_PER_MEMBER),
            disk_reports: KeyedLimiter::new(MAX_RECORDINGS_PER_MEMBER),
            disks_published_at: Mutex::default(),
            joins: Semaphore::new(MAX_CONCURRENT_JOINS),
        }
    }
}

pub(crate) fn is_online(member: &FleetMember, now: Timestamp) -> bool {
    now < saturating_add(member.last_seen_at, OFFLINE_AFTER)
}

/// Checks that the fleet may have a member with this role. The error is a message for the operator.
pub fn check_role_is_available(state: &OperationsState, role: FleetRole) -> Result<(), &'static str> {
    if role == FleetRole::Edge && !state.settings().allows(Gate::Links) {
        return Err("an edge cannot join during an upgrade; run `roadstead fleet finalize` first");
    }
    Ok(())
}

/// Returns all members, ordered by role and name.
pub async fn list(state: &OperationsState) -> Result<Vec<FleetMember>, DbError> {
    let rows = state.db.fleet_members().await?;
    let now = state.now();
    Ok(rows
        .into_iter()
        .map(|row| FleetMember { online: is_online(&row.member, now), ..row.member })
        .collect())
}

/// Raises the data format that the fleet writes. It cannot be lowered.
pub async fn set_format(state: &OperationsState, format: u32) -> Result<(), DbError> {
    state.db.raise_format(format).await?;
    settings::publish(state).await;
    Ok(())
}

/// Removes a member for good. Managers refuse it at once, and other members after their next heartbeat.
///
/// # Errors
/// `NotFound`, or `Conflict` for a manager that is online and for a cell that holds replicas and is not lost.
pub fn remove(state: &OperationsState, id: FleetMemberId) -> BoxFuture<'_, Result<(), ApiError>> {
    Box::pin(async move {
        let member = state.db.fleet_member(id).await?.map(|row| row.member);
        // A cell that has never enrolled is not a member, and can be removed all the same.
        let cell = state.db.cell(CellId::from_uuid(*id.as_uuid())).await?;
        let name = member.as_ref().map(|member| &member.name).or(cell.as_ref().map(|cell| &cell.name));
        let name = name.ok_or(ApiError::NotFound("member"))?;

        let is_running_manager =
            |member: &FleetMember| member.role == FleetRole::Manager && is_online(member, state.now());
        if id == state.config.id || member.as_ref().is_some_and(is_running_manager) {
            return Err(ApiError::Conflict(format!(
                "the manager {name} is online; stop it, and remove it {} s later",
                OFFLINE_AFTER.as_secs()
            )));
        }

        match state.db.remove_fleet_member(id, false).await {
            Ok(true) => {}
            // A constraint fails if a replica was placed on the cell at the same moment.
            Ok(false) | Err(DbError::Constraint) => {
                return Err(ApiError::Conflict(format!(
                    "the cell {name} still holds replicas; first run `roadstead cell drain {name}`, or \
                     `roadstead cell replace {name}` if its machine is lost"
                )));
            }
            Err(error) => return Err(error.into()),
        }

        tracing::info!(member = %name, %id, "removed a member from the fleet");
        state.members.recorded.lock().remove(&id);
        settings::publish(state).await;
        if let Some(cell) = cell {
            state.cells.invalidate(cell.id);
        }
        Ok(())
    })
}

/// Creates a token with the ID `id` (hexadecimal). With `may_adopt`, its holder can claim a member ID without
/// proof. Fails with `Constraint` if a token with this ID was used already.
pub fn create_token<'a>(
    state: &'a OperationsState,
    id: String,
    request: &'a CreateEnrollmentToken,
    may_adopt: bool,
    created_by_token: Option<&'a str>,
) -> BoxFuture<'a, Result<EnrollmentToken, DbError>> {
    Box::pin(async move {
        let now = state.now();
        let new_secret = secret::with_id(TOKEN_PREFIX, id);
        let lifetime = request
            .expires_in_seconds
            .map_or(DEFAULT_TOKEN_LIFETIME, |seconds| Duration::from_secs(seconds.into()));
        let role = request.role;
        let zone = request.zone.clone();
        let expires_at = saturating_add(now, lifetime);

        let row = EnrollmentTokenRow {
            info: EnrollmentTokenInfo {
                id: new_secret.id,
                role,
                zone: zone.clone(),
                shard: request.shard.clone().unwrap_or_default(),
                expires_at,
                used: false,
                dedicated: request.dedicated,
            },
            secret_hash: new_secret.hash,
            may_adopt,
            host: request.host.clone(),
            used_by_key_hash: String::new(),
        };

        if !state
            .db
            .put_enrollment_token(
                &row,
                created_by_token,
                now.saturating_sub(EXPIRED_TOKEN_RETENTION).unwrap_or(now),
            )
            .await?
        {
            return Err(DbError::Constraint);
        }

        Ok(EnrollmentToken {
            id: row.info.id,
            role,
            zone,
            expires_at,
            token: new_secret.plaintext,
            ca_hash: state.authority.current().ca_hash.clone(),
            managers: state.settings().managers.clone(),
            dedicated: request.dedicated,
        })
    })
}
