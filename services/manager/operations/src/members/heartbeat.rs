//! Handles heartbeats. The response comes from memory. Recording the heartbeat is a separate task, whose
//! failure the response only mentions, so members get settings and certificates without the database.

use std::sync::Arc;
use std::time::Duration;

use base_ids::CellId;
use base_mtls::Peer;
use fleet_model::fleet::FleetRole;
use fleet_model::member_disk::{DiskHistory, DiskVerdict, ReportedDisk};
use fleet_pki::{MemberSubject, key_hash};
use fleet_rpc::{HeartbeatRequest, HeartbeatResponse, SettingsUpdate};
use futures::future::BoxFuture;
use manager_core::error::ManagerError;
use manager_core::problem::ApiError;
use manager_core::settings;
use manager_db::{CellRegistration, DbError};
use manager_lifecycle::cell_resync::{self, UnservedCluster};
use manager_lifecycle::{replication, routing};
use tokio::sync::oneshot;
use tonic::Status;

use super::LAST_SEEN_RESOLUTION;
use super::description::{CertificateState, MemberRegistration, ValidDescription, check_text, parse_time};
use super::join::{enrolled_subject, name_conflict};
use crate::OperationsState;

/// Time that a response waits for the heartbeat to be recorded.
const RECORD_WAIT: Duration = Duration::from_secs(2);
/// The same for a starting member. A starting cell's lost assignments are sent again in this time.
const STARTING_RECORD_WAIT: Duration = Duration::from_secs(30);

/// Maximum number of unserved clusters in a response. It keeps the response small if a whole disk is lost.
const MAX_UNSERVED_MESSAGES: usize = 1000;

pub(crate) async fn heartbeat(
    state: &Arc<OperationsState>,
    peer: &Peer,
    request: HeartbeatRequest,
) -> Result<HeartbeatResponse, Status> {
    let subject = enrolled_subject(peer)?;
    manager_recovery::ownership::check_follower(state, request.owner.as_ref())
        .map_err(Status::unavailable)?;
    let id = subject.id;
    let role = subject.role;
    let dedicated = subject.dedicated;
    let shard = subject.shard.clone();
    let starting = request.starting;
    let description = ValidDescription::parse(request.description)?;
    description.build.check_format(state.settings().format).map_err(Status::failed_precondition)?;
    let certificate = CertificateState {
        key_hash: key_hash(&peer.public_key),
        expires_at: parse_time(request.certificate_expires_ms)?,
        ca_bundle_digest: check_text("bundle digest", request.ca_bundle_digest)?,
    };

    let (sender, outcome) = oneshot::channel();
    if let Some(permit) = state.members.recordings.try_acquire(id) {
        let shared = state.clone();
        let decisions = request.decisions;
        let disk = DiskHistory::parse(&request.disk_json);
        state.tasks.spawn(async move {
            let mut outcome =
                record_heartbeat(&shared, &subject, &description, certificate, disk, &decisions, starting)
                    .await;
            if role == FleetRole::Cell && outcome.problem.is_empty() {
                outcome.awaited_replicas =
                    count_awaited_replicas(&shared, CellId::from_uuid(*id.as_uuid())).await;
            }
            drop(permit);
            // The response may have been sent already.
            let _ = sender.send(outcome);
        });
    } else {
        drop(sender);
    }
    let wait = if starting { STARTING_RECORD_WAIT } else { RECORD_WAIT };
    let outcome = tokio::time::timeout(wait, outcome).await.ok().and_then(Result::ok);
    let outcome =
        outcome.unwrap_or_else(|| RecordOutcome::failed("the manager's database is slow or unreachable"));

    // The removal may be newer than the request.
    if state.settings().removed_members.contains(&id) {
        return Err(base_mtls::removed_status());
    }
    let update = state.fleet_settings.update();
    let authority = state.authority.current();
    let resolved = state.members.recorded.lock().get(&id).and_then(|recorded| recorded.row.resolved_address);
    Ok(HeartbeatResponse {
        settings: (update.digest != request.settings_digest).then(|| SettingsUpdate::clone(&update)),
        secrets_json: match role {
            FleetRole::Cell => {
                // If this manager does not know the shard or the store, the cell keeps the secrets that it has.
                let secrets = settings::secrets(&state.config, &state.settings(), &shard, dedicated)
                    .filter(|_| manager_recovery::fleet_store::has_cell_credentials(state));
                secrets.and_then(|secrets| serde_json::to_string(&secrets).ok()).unwrap_or_default()
            }
            _ => String::new(),
        },
        ca_bundle_digest: authority.bundle_digest.clone(),
        ca_epoch: authority.row.epoch,
        resolved_rpc_address: resolved.map(|address| address.to_string()).unwrap_or_default(),
        unserved: outcome.unserved,
        problem: outcome.problem,
        fleet_time_ms: crate::clocks::is_enforced(state).then(|| state.now().as_millisecond()),
        unconfirmed_ms: state
            .time
            .clock
            .unconfirmed()
            .and_then(|amount| amount.as_millis().try_into().ok())
            .unwrap_or(u64::MAX),
        disk_disputed: outcome.is_disk_disputed,
        awaited_replicas: outcome.awaited_replicas,
    })
}

async fn count_awaited_replicas(state: &OperationsState, cell: CellId) -> Option<u32> {
    let awaited = super::replacement::follow_rebuild(state, cell).await;
    let log = |error: &ApiError| tracing::warn!(%cell, reason = error.response_parts().2, "failed to follow the rebuild of a replaced cell");
    awaited.inspect_err(log).ok()
}

#[derive(Default)]
struct RecordOutcome {
    unserved: Vec<String>,
    /// Empty if everything was recorded.
    problem: String,
    is_disk_disputed: bool,
    awaited_replicas: Option<u32>,
}

impl RecordOutcome {
    fn failed(problem: impl Into<String>) -> RecordOutcome {
        RecordOutcome { problem: problem.into(), ..RecordOutcome::default() }
    }
}

async fn record_heartbeat(
    state: &Arc<OperationsState>,
    subject: &MemberSubject,
    description: &ValidDescription,
    certificate: CertificateState,
    disk: Option<DiskHistory>,
    decisions: &[String],
    starting: bool,
) -> RecordOutcome {
    let problem = |error: ManagerError| {
        tracing::debug!(member = %subject.name, error = %base_error::chain(&error), "failed to record a heartbeat");
        match error {
            ManagerError::Db(DbError::Constraint) | ManagerError::CellName(_) => name_conflict(subject),
            ManagerError::Db(DbError::Full(_)) => "the disk of the manager's database is full".to_owned(),
            _ => "the manager's database is slow or unreachable".to_owned(),
        }
    };

    // Decisions come first, because a removal may free this member's name.
    if let Err(error) = settings::restore_decisions(state, decisions).await {
        return RecordOutcome::failed(problem(error.into()));
    }

    // Routes and assignments must not get the addresses of a clone.
    if let Some(history) = disk {
        let expected = DiskVerdict::Accepted { choice: history.choice };
        let disk = ReportedDisk { history, host: description.host.clone() };
        match super::disks::check(state, subject.id, &certificate.key_hash, &disk).await {
            Ok(verdict) if verdict == expected => {}
            Ok(_) => {
                state.members.recorded.lock().remove(&subject.id);
                // The heartbeat is not recorded, so routes and assignments keep the accepted disk's addresses.
                let outcome = RecordOutcome::failed("this member's key is on more than one disk");
                return RecordOutcome { is_disk_disputed: true, ..outcome };
            }
            Err(error) => return RecordOutcome::failed(problem(error.into())),
        }
    }

    let reported = match description.resolve(subject, certificate, state.now()).await {
        Ok(registration) => registration,
        Err(problem) => return RecordOutcome::failed(problem),
    };
    if !starting && is_recorded(state, &reported) {
        return RecordOutcome::default();
    }

    // Placement and the operator's commands rely on the host, so only a join with a new token can change it.
    let registration = match state.db.fleet_member(subject.id).await {
        Ok(Some(stored)) => reported.clone().with_host(stored.member.host),
        Ok(None) => reported.clone(),
        Err(error) => return RecordOutcome::failed(problem(error.into())),
    };

    let mut outcome = RecordOutcome::default();
    match put_member(state, &registration).await {
        Ok(true) => {}
        Ok(false) => return RecordOutcome::failed("this member was removed from the fleet"),
        // A cell with unchanged addresses can be registered without a write.
        Err(error @ DbError::Full(_)) => outcome.problem = problem(error.into()),
        Err(error) => return RecordOutcome::failed(problem(error.into())),
    }

    if let Some(cell) = &registration.cell {
        match register_cell(state, cell, starting).await {
            Ok(unserved) => {
                let describe = |entry: UnservedCluster| {
                    let UnservedCluster { cluster, organization, name, reason } = entry;
                    format!(
                        "{} does not serve cluster {name} of {organization} ({cluster}): {reason}",
                        cell.name
                    )
                };
                outcome.unserved = unserved.into_iter().take(MAX_UNSERVED_MESSAGES).map(describe).collect();
            }
            Err(error) => return RecordOutcome::failed(problem(error)),
        }
    }

    if outcome.problem.is_empty() {
        state.members.recorded.lock().insert(subject.id, reported);
    }
    outcome
}

/// Returns true if this manager has recently written the same registration.
pub(super) fn is_recorded(state: &OperationsState, registration: &MemberRegistration) -> bool {
    let Some(mut recorded) = state.members.recorded.lock().get(&registration.row.member.id).cloned() else {
        return false;
    };
    let now = registration.row.member.last_seen_at;
    let last_seen_at = std::mem::replace(&mut recorded.row.member.last_seen_at, now);
    recorded == *registration && now.duration_since(last_seen_at).unsigned_abs() < LAST_SEEN_RESOLUTION
}

/// Writes a member's row, also if a restored database lacks it. Returns false if the member was removed.
pub(super) async fn put_member(
    state: &OperationsState,
    registration: &MemberRegistration,
) -> Result<bool, DbError> {
    let row = &registration.row;
    if state.db.is_member_removed(row.member.id).await? {
        return Ok(false);
    }
    let previous = state.db.fleet_member(row.member.id).await?;
    state.db.put_fleet_member(row).await?;
    let is_in_settings = !matches!(row.member.role, FleetRole::Gateway | FleetRole::Edge);
    let has_moved = previous.is_none_or(|previous| {
        previous.member.address != row.member.address
            || previous.resolved_address != row.resolved_address
            || previous.api_address != row.api_address
    });
    if is_in_settings && has_moved {
        settings::publish(state).await;
    }
    Ok(true)
}

/// Stores a cell. If it is new, has changed or is `starting`, it is also compared with the database, and the
/// clusters that it cannot serve are returned.
pub fn register_cell<'a>(
    state: &'a Arc<OperationsState>,
    cell: &'a CellRegistration,
    starting: bool,
) -> BoxFuture<'a, Result<Vec<UnservedCluster>, ManagerError>> {
    Box::pin(async move {
        let changed = state.db.put_cell(cell).await.map_err(|error| match error {
            DbError::Constraint => ManagerError::CellName(cell.name.clone()),
            other => ManagerError::Db(other),
        })?;
        if !changed && !starting {
            return Ok(Vec::new());
        }
        state.cells.invalidate(cell.id);
        if changed {
            settings::publish(state).await;
            routing::publish(state).await?;
        }
        replication::maintenance::record_recoveries(state, &state.db.cells().await?, cell.id).await?;
        let unserved = cell_resync::resync(&state.lifecycle, cell.id, &cell.name).await?;
        state.wake_driver.notify_one();
        Ok(unserved)
    })
}
