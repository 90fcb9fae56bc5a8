//! Validates what a member says about itself, and resolves its addresses.

use std::net::SocketAddr;
use std::time::Duration;

use base_clock::Timestamp;
use base_ids::CellId;
use fleet_model::HostPort;
use fleet_model::fleet::{FleetMember, FleetRole};
use fleet_model::version::BuildVersion;
use fleet_pki::MemberSubject;
use manager_db::{CellRegistration, MemberRow};
use tonic::Status;

/// The limit of a DNS name. It also bounds the version.
const MAX_TEXT_BYTES: usize = 253;

/// A working resolver responds in milliseconds.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(3);

/// A valid `MemberDescription`.
#[derive(Debug, Clone)]
pub(super) struct ValidDescription {
    pub(super) host: String,
    pub(super) rpc_address: Option<HostPort>,
    pub(super) api_address: Option<HostPort>,
    admin_address: Option<HostPort>,
    max_replicas: u32,
    unconfined: bool,
    pub(super) build: BuildVersion,
    started_at: Timestamp,
}

/// The state of a member's key and certificate.
pub(super) struct CertificateState {
    pub(super) key_hash: String,
    pub(super) expires_at: Timestamp,
    pub(super) ca_bundle_digest: String,
}

/// Everything that is stored about a member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct MemberRegistration {
    pub(super) row: MemberRow,
    /// Set for a cell that has both of its addresses.
    pub(super) cell: Option<CellRegistration>,
}

impl MemberRegistration {
    pub(super) fn with_host(mut self, host: String) -> MemberRegistration {
        if let Some(cell) = &mut self.cell {
            cell.host.clone_from(&host);
        }
        self.row.member.host = host;
        self
    }
}

/// Checks text that is shown to operators, so that it cannot flood or garble their terminal.
pub(super) fn check_text(field: &str, text: String) -> Result<String, Status> {
    if text.len() <= MAX_TEXT_BYTES && text.bytes().all(|byte| byte.is_ascii_graphic()) {
        return Ok(text);
    }
    Err(Status::invalid_argument(format!(
        "the {field} must be at most {MAX_TEXT_BYTES} printable ASCII characters without spaces"
    )))
}

pub(super) fn parse_time(milliseconds: i64) -> Result<Timestamp, Status> {
    // RFC 3339, in which the REST API shows times, has no negative years.
    let time = Timestamp::from_millisecond(milliseconds).ok().filter(|_| milliseconds >= 0);
    time.ok_or_else(|| Status::invalid_argument("a time is out of range"))
}

impl ValidDescription {
    pub(super) fn parse(proto: Option<fleet_rpc::MemberDescription>) -> Result<ValidDescription, Status> {
        let proto = proto.ok_or_else(|| Status::invalid_argument("description is required"))?;
        let address = |text: String| match text.is_empty() {
            true => Ok(None),
            false => text
                .parse::<HostPort>()
                .map(Some)
                .map_err(|error| Status::invalid_argument(error.to_string())),
        };
        Ok(ValidDescription {
            host: check_text("host name", proto.host)?,
            rpc_address: address(proto.rpc_address)?,
            api_address: address(proto.api_address)?,
            admin_address: address(proto.admin_address)?,
            max_replicas: proto.max_replicas,
            unconfined: proto.unconfined,
            build: BuildVersion {
                version: check_text("version", proto.version)?,
                min_format: proto.min_format,
                max_format: proto.max_format,
            },
            started_at: parse_time(proto.started_ms)?,
        })
    }

    /// Resolves the advertised addresses and builds the member's rows. The error is a message for the operator.
    pub(super) async fn resolve(
        &self,
        subject: &MemberSubject,
        certificate: CertificateState,
        now: Timestamp,
    ) -> Result<MemberRegistration, String> {
        // Otherwise a provider could leave and enter the fleet's settings at will, which restarts all cloud controllers.
        if subject.role == FleetRole::Provider && self.rpc_address.is_none() {
            return Err("a provider must advertise an address; set `rpc.advertise`".to_owned());
        }

        // Only nodes connect to an edge's address, so it need not resolve in the managers' network.
        let api_to_resolve = self.api_address.as_ref().filter(|_| subject.role != FleetRole::Edge);
        let (rpc_address, api_address) =
            tokio::try_join!(resolve(self.rpc_address.as_ref()), resolve(api_to_resolve))?;

        let cell_addresses = rpc_address.zip(api_address).filter(|_| subject.role == FleetRole::Cell);
        let cell = cell_addresses.map(|(rpc_address, api_address)| CellRegistration {
            id: CellId::from_uuid(*subject.id.as_uuid()),
            name: subject.name.clone(),
            zone: subject.zone.clone(),
            host: self.host.clone(),
            shard: subject.shard.clone(),
            rpc_address,
            api_address,
            capacity: if subject.dedicated { 1 } else { self.max_replicas },
            dedicated: subject.dedicated,
        });

        let text = |address: &Option<HostPort>| address.as_ref().map(ToString::to_string).unwrap_or_default();
        // A gateway has no gRPC service. Managers connect to its clients' port instead, to probe clusters.
        let (address, resolved_address) = match subject.role {
            FleetRole::Gateway | FleetRole::Edge => (&self.api_address, api_address),
            _ => (&self.rpc_address, rpc_address),
        };
        let member = FleetMember {
            id: subject.id,
            role: subject.role,
            name: subject.name.clone(),
            zone: subject.zone.clone(),
            host: self.host.clone(),
            dedicated: subject.dedicated,
            unconfined: self.unconfined,
            address: text(address),
            admin_address: text(&self.admin_address),
            build: self.build.clone(),
            certificate_expires_at: certificate.expires_at,
            started_at: self.started_at,
            last_seen_at: now,
            online: false,
        };

        let CertificateState { key_hash, ca_bundle_digest, .. } = certificate;
        let row = MemberRow {
            member,
            resolved_address,
            api_address: self.api_address.clone(),
            key_hash,
            ca_bundle_digest,
        };
        Ok(MemberRegistration { row, cell })
    }
}

/// Resolves a name to its lowest address, so that a name with several addresses gives a stable result.
async fn resolve(address: Option<&HostPort>) -> Result<Option<SocketAddr>, String> {
    let Some(address) = address else { return Ok(None) };
    let lookup = tokio::net::lookup_host((address.host(), address.port()));
    let found =
        tokio::time::timeout(RESOLVE_TIMEOUT, lookup).await.unwrap_or_else(|elapsed| Err(elapsed.into()));
    let found = found.map_err(|error| {
        format!("the manager cannot resolve the advertised address {address} ({error}); correct it or its DNS record")
    })?;
    found.filter(|found| !found.ip().is_unspecified()).min().map(Some).ok_or_else(|| {
        format!("{address} cannot be advertised; advertise an address at which other machines reach this one")
    })
}
