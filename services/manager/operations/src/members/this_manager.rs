//! This manager's own membership: its row, and the loop that follows the fleet's settings.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use base_clock::Timestamp;
use fleet_model::HostPort;
use fleet_model::enrollment::RotationPhase;
use fleet_model::fleet::{BackupSettings, DEFAULT_MAX_BACKUP_BYTES, FleetMember, FleetRole};
use fleet_model::safeguards::Safeguard;
use fleet_model::version::BuildVersion;
use futures::future::BoxFuture;
use manager_core::changefeed::Topic;
use manager_core::error::ManagerError;
use manager_core::safeguards::report_mistake;
use manager_core::{authority, settings};
use manager_db::{DbError, MemberRow};
use manager_lifecycle::names;
use manager_recovery::fleet_store;
use tokio::net::TcpStream;
use tokio::time::Instant;

use super::description::MemberRegistration;
use super::heartbeat::{is_recorded, put_member};
use super::is_online;
use crate::{OperationsState, ca_rotation, fleet_key};

/// Interval between checks of this manager's row, like a member's heartbeat. The shorter one applies during a
/// rotation of the CA.
const INTERVAL: Duration = Duration::from_secs(10);
const ROTATION_INTERVAL: Duration = Duration::from_secs(1);

/// The settings are read this often even without a notification, which a crash can lose.
const RELOAD_INTERVAL: Duration = Duration::from_secs(60);

/// Time limit for finding out whether a manager with the same name or address is running.
const NAMESAKE_TIMEOUT: Duration = Duration::from_secs(1);

/// Registers this manager, stores the settings from its configuration, and spawns the loops that keep both
/// current. `bound` is the address of its gRPC listener. A full disk does not fail it.
pub fn start(state: &Arc<OperationsState>, bound: SocketAddr) -> BoxFuture<'_, Result<(), ManagerError>> {
    Box::pin(async move {
        let config = &state.config;
        if state.settings().removed_members.contains(&config.id) {
            return Err(ManagerError::Removed);
        }

        let on_host = || format!("{}:{}", config.host, bound.port()).parse().ok();
        let derived = bound.ip().is_unspecified().then(on_host).flatten().unwrap_or_else(|| bound.into());
        let address: HostPort = config.rpc_advertise.clone().unwrap_or(derived);

        let member = FleetMember {
            id: config.id,
            role: FleetRole::Manager,
            name: config.name.clone(),
            zone: config.zone.clone(),
            host: config.host.clone(),
            dedicated: false,
            unconfined: false,
            address: address.to_string(),
            admin_address: config.admin_address.as_ref().map(ToString::to_string).unwrap_or_default(),
            build: BuildVersion::current().clone(),
            certificate_expires_at: Timestamp::UNIX_EPOCH,
            started_at: state.now(),
            last_seen_at: state.now(),
            online: false,
        };

        let changes = state.feed.subscribe(Topic::Settings);
        let register = async {
            names::check_change(state, &config.clusters).await?;
            if config.rpc_advertise.is_some() {
                check_address(state, &member, bound).await?;
            }
            replace_namesake(state, &member).await?;
            // Cells must receive the brake no later than the new limits.
            if let (Some(old), Some(new)) = (&state.settings().backup, &config.backup)
                && discards_most_history(old, new)
            {
                let reason = format!(
                    "manager {} has lowered the retention or the size limit of backups by more than half",
                    config.name
                );
                report_mistake(state, Safeguard::BackupHistory, &reason).await;
            }
            let has_changed = state.db.put_fleet_settings(&config.clusters, config.backup.as_ref()).await?;
            if fleet_store::record(state).await? || has_changed {
                settings::publish(state).await;
            }
            fleet_key::report(state).await?;
            Ok(record(state, &member).await?)
        };
        match register.await {
            Err(ManagerError::Db(error @ DbError::Full(_))) => {
                tracing::warn!(error = %base_error::chain(&error), "failed to register this manager; will retry");
            }
            outcome => outcome?,
        }

        settings::reload(state).await?;
        state.tasks.spawn(authority::renew_own_certificate(state.core.clone()));
        state.tasks.spawn(run(state.clone(), member, changes));
        Ok(())
    })
}

/// Returns true for a change that may be a typo in a unit, and that no later correction could undo.
fn discards_most_history(old: &BackupSettings, new: &BackupSettings) -> bool {
    let max_bytes =
        |settings: &BackupSettings| settings.max_bytes_per_cluster.unwrap_or(DEFAULT_MAX_BACKUP_BYTES);
    old.url == new.url
        && (new.retention_seconds < old.retention_seconds / 2 || max_bytes(new) < max_bytes(old) / 2)
}

/// Refuses an address that leads to another running manager, as in a copied configuration file. Members could not
/// fail over to this manager. One that is registered with the address already must still start.
async fn check_address(
    state: &OperationsState,
    own: &FleetMember,
    bound: SocketAddr,
) -> Result<(), ManagerError> {
    let mut sharing = state.db.managers_and_providers().await?;
    sharing.retain(|row| row.member.role == own.role && row.member.address == own.address);
    let is_registered = sharing.iter().any(|row| row.member.id == own.id);
    let is_other = |member: &FleetMember| {
        member.id != own.id && member.name != own.name && is_online(member, state.now())
    };
    let Some(other) = sharing.into_iter().map(|row| row.member).find(is_other) else { return Ok(()) };

    // The address may have moved here from a manager that has just stopped.
    let connected = tokio::time::timeout(NAMESAKE_TIMEOUT, TcpStream::connect(&own.address)).await;
    let Ok(Ok(stream)) = connected else { return Ok(()) };
    let here = stream.local_addr().ok().map(|local| SocketAddr::new(local.ip(), bound.port()));
    if stream.peer_addr().ok() == here {
        return Ok(());
    }

    let error = ManagerError::ManagerAddress { name: other.name, address: other.address };
    if !is_registered {
        return Err(error);
    }
    tracing::error!(error = %base_error::chain(&error), "members cannot reach this manager");
    Ok(())
}

/// Deletes the row of a stopped manager with this manager's name, so that a rebuilt machine can start even if
/// no other manager is left to remove its predecessor.
async fn replace_namesake(state: &OperationsState, own: &FleetMember) -> Result<(), ManagerError> {
    let members = state.db.managers_and_providers().await?.into_iter().map(|row| row.member);
    for other in
        members.filter(|other| other.role == own.role && other.name == own.name && other.id != own.id)
    {
        if is_online(&other, state.now()) && other.address != own.address {
            let connected = tokio::time::timeout(NAMESAKE_TIMEOUT, TcpStream::connect(&other.address)).await;
            if matches!(connected, Ok(Ok(_))) {
                return Err(ManagerError::ManagerName { name: other.name, address: other.address });
            }
        }
        state.db.forget_fleet_member(other.id).await?;
    }
    Ok(())
}

/// Writes this manager's row if it has changed or is getting old.
async fn record(state: &OperationsState, own: &FleetMember) -> Result<(), DbError> {
    let ca_bundle_digest = state.authority.current().bundle_digest.clone();
    let certificate_expires_at = state.identity.expires_at().try_into().unwrap_or_default();
    let member = FleetMember { certificate_expires_at, last_seen_at: state.now(), ..own.clone() };
    let row = MemberRow {
        member,
        resolved_address: None,
        api_address: None,
        key_hash: String::new(),
        ca_bundle_digest,
    };
    let registration = MemberRegistration { row, cell: None };
    if !is_recorded(state, &registration) {
        if !put_member(state, &registration).await? {
            tracing::error!("this manager was removed from the fleet and other members refuse it; stop it");
        }
        state.members.recorded.lock().insert(own.id, registration);
    }
    Ok(())
}

async fn run(state: Arc<OperationsState>, own: FleetMember, mut changes: tokio::sync::watch::Receiver<u64>) {
    let mut next_reload = Instant::now() + RELOAD_INTERVAL;
    loop {
        let is_rotating = state.authority.current().phase() != RotationPhase::Idle;
        tokio::select! {
            Ok(()) = changes.changed() => next_reload = Instant::now(),
            () = tokio::time::sleep(if is_rotating { ROTATION_INTERVAL } else { INTERVAL }) => {}
        }
        let round = async {
            if next_reload <= Instant::now() {
                settings::reload(&state).await?;
                next_reload = Instant::now() + RELOAD_INTERVAL;
            }
            record(&state, &own).await?;
            fleet_key::report(&state).await?;
            Ok::<(), ManagerError>(ca_rotation::advance_rotation(&state).await?)
        };
        if let Err(error) = round.await {
            tracing::warn!(error = %base_error::chain(&error), "failed to update this manager's membership");
        }
    }
}
