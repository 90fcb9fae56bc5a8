//! Exchanges an enrollment token, or a pod's service account token, for a certificate, and renews certificates.
//!
//! [`join`] runs all of its checks first and then writes one transaction, so a refused join changes nothing.

use std::net::SocketAddr;
use std::time::Duration;

use base_clock::Timestamp;
use base_ids::{FleetMemberId, Slug};
use base_mtls::Peer;
use base_net::pki::{expires_at, public_key_hash};
use fleet_model::HostPort;
use fleet_model::enrollment::check_host;
use fleet_model::fleet::FleetRole;
use fleet_model::shard::ShardName;
use fleet_pki::{MemberSubject, check_clock_skew, derived_member_id, key_hash};
use fleet_rpc::{IssuedCertificate, JoinRequest, JoinResponse, SettingsUpdate};
use manager_core::pods::{PodGrant, PodTokenError, PodVerifier};
use manager_core::problem::ApiError;
use manager_core::{secret, settings};
use manager_db::{DbError, EnrollmentTokenRow, MemberRow};
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;
use tonic::Status;

use super::description::{CertificateState, ValidDescription};
use super::{TOKEN_PREFIX, replacement};
use crate::OperationsState;

/// Time limit for reaching one advertised address. A firewall that drops packets uses all of it.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// Time that a join waits for its turn. Machines that boot together are served in order instead of refused.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(10);

const NEW_TOKEN_ADVICE: &str = "create a new one with `roadstead fleet token create`";

/// The member that a token may enroll.
struct JoinGrant {
    zone: String,
    shard: ShardName,
    dedicated: bool,
    /// `None` if the member chooses it.
    host: Option<String>,
    /// `None` for a pod.
    token: Option<EnrollmentTokenRow>,
}

impl JoinGrant {
    fn used_token(&self) -> Option<&EnrollmentTokenRow> {
        self.token.as_ref().filter(|token| token.info.used)
    }
}

pub(crate) async fn join(state: &OperationsState, request: JoinRequest) -> Result<JoinResponse, Status> {
    let invalid = |field: &str| Status::invalid_argument(format!("the {field} is invalid"));
    let role = FleetRole::parse(&request.role).filter(|role| *role != FleetRole::Manager);
    let role = role.ok_or_else(|| invalid("role"))?;
    let name: Slug = request.name.parse().map_err(|_| invalid("name"))?;
    let id: FleetMemberId = request.member_id.parse().map_err(|_| invalid("member ID"))?;
    let mut description = ValidDescription::parse(request.description)?;
    // Certificates are verified by the system's clock, so `state.clock` does not apply here.
    check_clock_skew(request.now_ms, Timestamp::now().as_millisecond())
        .map_err(Status::failed_precondition)?;

    let grant = {
        let turn = tokio::time::timeout(QUEUE_TIMEOUT, state.members.joins.acquire()).await;
        let _turn = turn.map_err(|_| Status::unavailable("too many machines are joining; try again"))?;
        match state.config.pod_verifier.as_deref().filter(|_| !request.token.starts_with(TOKEN_PREFIX)) {
            Some(verifier) => verify_pod(verifier, &request.token, role, &name).await?,
            None => find_token(state, &request.token, role).await?,
        }
    };
    description.build.check_format(state.settings().format).map_err(Status::failed_precondition)?;
    manager_recovery::ownership::check_follower(state, request.owner.as_ref())
        .map_err(Status::failed_precondition)?;
    super::check_role_is_available(state, role).map_err(Status::failed_precondition)?;
    if role == FleetRole::Provider && state.settings().is_drill {
        return Err(Status::failed_precondition(
            "this fleet is a drill, which must not touch cloud resources",
        ));
    }
    let dedicated = grant.dedicated;
    if request.dedicated != dedicated {
        return Err(Status::permission_denied(match dedicated {
            true => "the token is for a dedicated cell; join with --dedicated",
            false => "the token is not for a dedicated cell; create one with --dedicated",
        }));
    }
    let shard = grant.shard.clone();
    let subject = MemberSubject { id, role, name, zone: grant.zone.clone(), dedicated, shard };
    let (certificate, certificate_state) = issue(state, &subject, &request.csr_pem)?;
    if grant.used_token().is_some_and(|token| token.used_by_key_hash != certificate_state.key_hash) {
        return Err(token_used());
    }
    if let Some(host) = &grant.host {
        description.host.clone_from(host);
    }
    check_host(&description.host).map_err(|rule| {
        Status::invalid_argument(format!("the host name {rule}; set `host` in the configuration file"))
    })?;
    check_claim(state, &subject, &description.host, &certificate_state.key_hash, &grant).await?;
    let predecessor = match grant.token {
        Some(_) => None,
        None => {
            replacement::find_predecessor(state, &subject, &description.host).await.map_err(database_error)?
        }
    };
    check_cell(state, &subject, predecessor.as_ref().map(|member| member.id)).await?;
    let registration = description
        .resolve(&subject, certificate_state, state.now())
        .await
        .map_err(Status::failed_precondition)?;
    if !request.probe.is_empty() {
        let rpc = description.rpc_address.as_ref().zip(registration.row.resolved_address);
        let api =
            description.api_address.as_ref().zip(registration.cell.as_ref().map(|cell| cell.api_address));
        for (advertised, resolved) in rpc.into_iter().chain(api) {
            probe(advertised, resolved, &request.probe).await?;
        }
    }

    if let Some(predecessor) = &predecessor {
        replacement::retire(state, predecessor).await.map_err(|error| match error {
            ApiError::Conflict(message) => Status::failed_precondition(message),
            error => {
                tracing::warn!(reason = error.response_parts().2, "failed to replace a member");
                Status::unavailable("failed to replace the pod's earlier member; try again")
            }
        })?;
    }

    // A cell receives replicas only after its first heartbeat, which registers it as a cell.
    let token_id = grant.token.as_ref().map(|token| token.info.id.as_str());
    match state.db.enroll(token_id, &registration.row).await {
        Ok(true) => {}
        Ok(false) => return Err(token_used()),
        Err(DbError::Constraint) => return Err(Status::already_exists(name_conflict(&subject))),
        Err(error) => return Err(database_error(error)),
    }
    tracing::info!(%role, member = %subject.name, %id, zone = subject.zone, "a member has joined the fleet");
    state.members.recorded.lock().remove(&id);
    if role == FleetRole::Provider {
        settings::publish(state).await;
    }
    let settings = SettingsUpdate::clone(&state.fleet_settings.update());
    Ok(JoinResponse {
        zone: subject.zone,
        dedicated,
        shard: subject.shard.to_string(),
        certificate: Some(certificate),
        settings: Some(settings),
    })
}

/// Issues a certificate with the same subject and key as the caller's.
pub(crate) fn renew(
    state: &OperationsState,
    peer: &Peer,
    csr_pem: &str,
) -> Result<IssuedCertificate, Status> {
    let (certificate, certificate_state) = issue(state, &enrolled_subject(peer)?, csr_pem)?;
    if certificate_state.key_hash != key_hash(&peer.public_key) {
        return Err(Status::permission_denied("the signing request is for another key"));
    }
    Ok(certificate)
}

/// Returns the cell, gateway, edge or cloud provider that a client certificate belongs to.
pub(super) fn enrolled_subject(peer: &Peer) -> Result<MemberSubject, Status> {
    MemberSubject::from_peer(peer).filter(|subject| subject.role != FleetRole::Manager).ok_or_else(|| {
        Status::permission_denied("the client certificate does not belong to an enrolled member")
    })
}

pub(super) fn name_conflict(subject: &MemberSubject) -> String {
    let MemberSubject { role, name, .. } = subject;
    format!(
        "another {role} is named {name}; choose another name, or first remove that one with \
         `roadstead fleet remove {role} {name}`"
    )
}

async fn verify_pod(
    verifier: &dyn PodVerifier,
    token: &str,
    role: FleetRole,
    name: &Slug,
) -> Result<JoinGrant, Status> {
    let grant: PodGrant = verifier.verify(token).await.map_err(|error| match error {
        PodTokenError::Refused(message) => Status::permission_denied(message),
        PodTokenError::Unavailable(message) => Status::unavailable(message),
    })?;
    if grant.role != role || grant.name != *name {
        return Err(Status::permission_denied(format!(
            "the pod {} may enroll only as the {} {}",
            grant.pod, grant.role, grant.name
        )));
    }
    Ok(JoinGrant {
        zone: grant.zone,
        shard: grant.shard,
        dedicated: false,
        host: Some(grant.pod),
        token: None,
    })
}

async fn find_token(state: &OperationsState, token: &str, role: FleetRole) -> Result<JoinGrant, Status> {
    let unknown = || {
        Status::permission_denied(format!(
            "the token is unknown: it is mistyped or was deleted; {NEW_TOKEN_ADVICE}"
        ))
    };
    let (id, token_secret) = secret::split(TOKEN_PREFIX, token).ok_or_else(unknown)?;
    let row = state.db.enrollment_token(id).await.map_err(database_error)?;
    let row = row.filter(|row| row.secret_hash == secret::hash(token_secret)).ok_or_else(unknown)?;
    if row.info.expires_at <= state.now() {
        let expired_at = base_clock::rfc3339(row.info.expires_at);
        return Err(Status::permission_denied(format!(
            "the token expired at {expired_at}; {NEW_TOKEN_ADVICE}"
        )));
    }
    if row.info.role != role {
        return Err(Status::permission_denied(format!(
            "the token is for a {}, not for a {role}; create one with `roadstead fleet token create --role {role}`",
            row.info.role
        )));
    }

    Ok(JoinGrant {
        zone: row.info.zone.clone(),
        shard: row.info.shard.clone(),
        dedicated: row.info.dedicated,
        host: row.host.clone(),
        token: Some(row),
    })
}

fn token_used() -> Status {
    Status::permission_denied(format!("the token was already used by another machine; {NEW_TOKEN_ADVICE}"))
}

/// Checks that the holder of the key may have the ID and the name of `subject`, and the host.
async fn check_claim(
    state: &OperationsState,
    subject: &MemberSubject,
    host: &str,
    key_hash: &str,
    grant: &JoinGrant,
) -> Result<(), Status> {
    let id = subject.id;
    if state.db.is_member_removed(id).await.map_err(database_error)? {
        return Err(base_mtls::removed_status());
    }

    let existing = state.db.fleet_member(id).await.map_err(database_error)?;
    // A used token only repeats an interrupted join. Otherwise its holder could change its name and host.
    let is_repeated = |row: &MemberRow| row.member.name == subject.name && row.member.host == host;
    if grant.used_token().is_some() && !existing.as_ref().is_some_and(is_repeated) {
        return Err(Status::permission_denied(format!(
            "the token was already used with another name or host; {NEW_TOKEN_ADVICE}"
        )));
    }

    // A shared cell has held the fleet's secrets, and a dedicated cell may have been taken over by its tenant.
    if existing.as_ref().is_some_and(|row| row.member.dedicated != subject.dedicated) {
        return Err(Status::permission_denied(
            "a cell cannot change between shared and dedicated; join with an empty data directory",
        ));
    }

    let has_key =
        id == derived_member_id(key_hash) || existing.as_ref().is_some_and(|row| row.key_hash == key_hash);
    let may_adopt = grant.token.as_ref().is_some_and(|token| token.may_adopt);
    if !(has_key || may_adopt) || existing.is_some_and(|row| row.member.role != subject.role) {
        return Err(Status::permission_denied(format!(
            "this machine's key does not belong to the {} with the ID {id}; restore the key, or join with an \
             empty data directory",
            subject.role
        )));
    }
    Ok(())
}

/// Checks a cell's name and shard. Only the member that it replaces may have the same name.
async fn check_cell(
    state: &OperationsState,
    subject: &MemberSubject,
    replaced: Option<FleetMemberId>,
) -> Result<(), Status> {
    if subject.role != FleetRole::Cell {
        return Ok(());
    }

    // The database enforces unique names among members, but a cell may have a row without being a member.
    for cell in state.db.cells().await.map_err(database_error)? {
        let id = FleetMemberId::from_uuid(*cell.id.as_uuid());
        if cell.name == subject.name && id != subject.id && Some(id) != replaced {
            return Err(Status::already_exists(name_conflict(subject)));
        }
        // It has had the credentials of its shard, and the keys of that shard's clusters.
        if id == subject.id && cell.shard != subject.shard {
            return Err(Status::permission_denied(
                "a cell cannot change its shard; join with an empty data directory",
            ));
        }
    }
    Ok(())
}

/// Signs a certificate, after verifying that the requester has the key.
fn issue(
    state: &OperationsState,
    subject: &MemberSubject,
    csr_pem: &str,
) -> Result<(IssuedCertificate, CertificateState), Status> {
    let authority = state.authority.current();
    let invalid = |_| Status::invalid_argument("the certificate signing request is invalid");
    let certificate_pem = authority.signing_ca.sign_csr(csr_pem, &subject.profile()).map_err(invalid)?;
    let certificate_state = CertificateState {
        key_hash: public_key_hash(&certificate_pem).map_err(invalid)?,
        expires_at: expires_at(&certificate_pem).and_then(|time| time.try_into().ok()).unwrap_or_default(),
        ca_bundle_digest: authority.bundle_digest.clone(),
    };
    let ca_bundle_pem = authority.bundle_pem.clone();
    Ok((
        IssuedCertificate { certificate_pem, ca_bundle_pem, ca_epoch: authority.row.epoch },
        certificate_state,
    ))
}

/// Verifies that an advertised address leads to the joining process. Nothing is sent to the address.
async fn probe(advertised: &HostPort, resolved: SocketAddr, expected: &[u8]) -> Result<(), Status> {
    let exchange = async {
        let mut received = vec![0; expected.len()];
        TcpStream::connect(resolved).await?.read_exact(&mut received).await?;
        if received == expected { Ok(()) } else { Err(std::io::Error::other("another program responds")) }
    };
    let outcome = tokio::time::timeout(PROBE_TIMEOUT, exchange).await;
    outcome.unwrap_or_else(|_| Err(std::io::ErrorKind::TimedOut.into())).map_err(|error| {
        Status::failed_precondition(format!(
            "the manager cannot reach this machine at the advertised address {advertised} ({error}); correct the \
             address, or open the port in the firewall"
        ))
    })
}

/// Logs the details, which the caller must not see, and returns a status on which it tries another manager.
fn database_error(error: DbError) -> Status {
    tracing::warn!(error = %base_error::chain(&error), "failed to enroll a member");
    Status::unavailable(match error {
        DbError::Full(_) => {
            "the disk of the manager's database is full; free space and run this command again"
        }
        _ => "the manager's database is unreachable; run this command again when it is back",
    })
}
