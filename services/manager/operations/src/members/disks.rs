//! Decides which of the disks with a member's key is used, and lets the operator choose another.
//!
//! A member's reports can raise an alarm only about that member.
//!
//! Not here: the rules (`fleet_model::member_disk`).

use std::time::Duration;

use base_ids::{CellId, FleetMemberId};
use base_mtls::Peer;
use fleet_model::fleet::FleetMember;
use fleet_model::member_disk::{DiskHistory, DiskVerdict, MemberDisks, ReportedDisk};
use fleet_model::safeguards::{DiskCandidate, FindingRemedy, Safeguard, SafeguardFinding, SafeguardMode};
use fleet_model::stops::Stop;
use fleet_rpc::{ReportDiskRequest, ReportDiskResponse};
use futures::future::BoxFuture;
use manager_core::problem::{ApiError, MAX_PATCH_ATTEMPTS, concurrent_modification};
use manager_core::settings;
use manager_db::DbError;
use manager_recovery::ownership::running_start;
use tokio::time::Instant;
use tonic::Status;

use super::description::check_text;
use super::join::enrolled_subject;
use crate::OperationsState;

/// One member's reports change the settings of all members at most this often. The periodic reload does the rest.
const MIN_PUBLISH_INTERVAL: Duration = Duration::from_secs(5);

/// Handles `ReportDisk`.
pub(crate) async fn report(
    state: &OperationsState,
    peer: &Peer,
    request: ReportDiskRequest,
) -> Result<ReportDiskResponse, Status> {
    let id = enrolled_subject(peer)?.id;
    let history = DiskHistory::parse(&request.disk_json);
    let history = history.ok_or_else(|| Status::invalid_argument("the disk's history is invalid"))?;
    let disk = ReportedDisk { history, host: check_text("host", request.host)? };

    let unavailable = || Status::unavailable("the manager's database is slow or unreachable");
    let _permit = state.members.disk_reports.try_acquire(id).ok_or_else(unavailable)?;
    let verdict = check(state, id, &fleet_pki::key_hash(&peer.public_key), &disk).await;
    Ok(match verdict.map_err(|_| unavailable())? {
        DiskVerdict::Accepted { choice } => ReportDiskResponse { accepted: true, refused: false, choice },
        DiskVerdict::Refused => ReportDiskResponse { refused: true, ..Default::default() },
        DiskVerdict::NeedsTick => ReportDiskResponse::default(),
    })
}

/// Records a member's disk, and returns the verdict that applies in the safeguard's mode.
pub(super) async fn check(
    state: &OperationsState,
    id: FleetMemberId,
    key_hash: &str,
    disk: &ReportedDisk,
) -> Result<DiskVerdict, DbError> {
    let mode = state.settings().safeguard_mode(Safeguard::MemberIdentity);
    let unchanged = DiskVerdict::Accepted { choice: disk.history.choice };

    for _ in 0..MAX_PATCH_ATTEMPTS {
        let mut row = state.db.member_disks(id).await?;
        let before = row.disks.clone();
        if before.key_hash != key_hash {
            row.disks = MemberDisks { key_hash: key_hash.to_owned(), ..MemberDisks::default() };
        }

        let accepted_id = row.disks.accepted.history.id();
        let is_new_start = !["", disk.history.id()].contains(&accepted_id) && !disk.history.is_refused;
        let mut is_accepted_running = false;
        if is_new_start && let Some(cell) = state.db.cell(CellId::from_uuid(*id.as_uuid())).await? {
            is_accepted_running = running_start(state, &cell).await.as_deref() == Some(accepted_id);
        }
        let verdict = row.disks.check(disk, is_accepted_running);

        if row.disks != before {
            match state.db.put_member_disks(&row).await {
                // Members must start while the database is full. An outdated row raises no alarm.
                Ok(true) | Err(DbError::Full(_)) => {}
                Ok(false) => continue,
                Err(error) => return Err(error),
            }
        }
        if row.disks.decision() != before.decision() && is_publication_due(state, id) {
            tracing::warn!(member = %id, "the member's key is on more than one disk; see `roadstead fleet status`");
            settings::publish(state).await;
        }

        let is_tolerated = verdict == DiskVerdict::Refused && mode == SafeguardMode::ReportOnly;
        return Ok(if is_tolerated { unchanged } else { verdict });
    }
    Ok(DiskVerdict::NeedsTick)
}

fn is_publication_due(state: &OperationsState, id: FleetMemberId) -> bool {
    let mut published = state.members.disks_published_at.lock();
    published.retain(|_, time| time.elapsed() < MIN_PUBLISH_INTERVAL);
    published.insert(id, Instant::now()).is_none()
}

/// Uses the disk `disk_id` for a member from now on, and refuses its other disks.
///
/// # Errors
/// `NotFound` if the member has not reported such a disk.
pub fn choose<'a>(
    state: &'a OperationsState,
    id: FleetMemberId,
    disk_id: &'a str,
) -> BoxFuture<'a, Result<(), ApiError>> {
    Box::pin(async move {
        for _ in 0..MAX_PATCH_ATTEMPTS {
            let mut row = state.db.member_disks(id).await?;
            if !row.disks.choose(disk_id) {
                return Err(ApiError::NotFound("disk"));
            }
            if state.db.put_member_disks(&row).await? {
                tracing::info!(member = %id, disk = disk_id, "the operator has chosen the member's disk");
                settings::publish(state).await;
                return Ok(());
            }
        }
        Err(concurrent_modification())
    })
}

/// Returns one finding for each refused disk about which the operator has not decided.
pub(crate) async fn findings(
    state: &OperationsState,
    members: &[FleetMember],
) -> Result<Vec<SafeguardFinding>, DbError> {
    let effect = match state.settings().safeguard_mode(Safeguard::MemberIdentity) {
        SafeguardMode::Enforced => "does not serve",
        SafeguardMode::ReportOnly => "serves all the same",
    };
    let describe = |disk: &ReportedDisk| match disk.history.id() {
        "" => "a disk that has not reported since the database was restored".to_owned(),
        id => format!("disk {id} on {}", disk.host),
    };

    let mut findings = Vec::new();
    for row in state.db.disputed_disks().await? {
        let Some(FleetMember { role, name, .. }) = members.iter().find(|member| member.id == row.member)
        else {
            continue;
        };
        for refused in row.disks.refused.iter().filter(|refused| !refused.is_settled) {
            let disks = [(&row.disks.accepted, false), (&refused.disk, true)].map(|(disk, is_copy)| {
                DiskCandidate { id: disk.history.id().to_owned(), host: disk.host.clone(), is_copy }
            });
            let remedy = FindingRemedy {
                member_id: Some(row.member.to_string()),
                disks: disks.into_iter().filter(|disk| !disk.id.is_empty()).collect(),
                ..FindingRemedy::new(Stop::DiskCopy, &[("ROLE", role.as_str()), ("MEMBER", name.as_str())])
            };
            findings.push(SafeguardFinding {
                remedy,
                safeguard: Safeguard::MemberIdentity,
                member: Some(name.clone()),
                cluster: None,
                message: format!(
                    "{role} {name}: {} is an old or cloned copy of {}, and {effect}",
                    describe(&refused.disk),
                    describe(&row.disks.accepted),
                ),
            });
        }
    }
    Ok(findings)
}
