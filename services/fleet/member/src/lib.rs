//! Enrollment, heartbeats and certificate renewal of a cell, gateway, edge or cloud provider.
//!
//! [`join()`] exchanges a token for a certificate, once. At every later start, [`Member::load`] reads it from
//! disk without a manager, and [`Member::spawn_heartbeats`] keeps the certificate and the fleet's settings
//! current. The rest of the process uses them through a [`FleetLink`].
//!
//! Not here: the manager's side (`manager-server`), and what a member does with the settings.

mod address_search;
mod disk;
mod heartbeat;
mod join;
mod link;
mod migrate;
mod storage;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use base_clock::Timestamp;
use base_ids::{FleetMemberId, Slug};
use base_mtls::{MtlsError, TlsIdentity};
use base_net::pki::{CertificateAndKey, PkiError};
use fleet_model::HostPort;
use fleet_model::fleet::FleetRole;
use fleet_model::version::{BuildVersion, needs_migration};
use fleet_pki::{MemberKey, MemberSubject};
use tokio::sync::watch;

pub use address_search::AddressSearch;
pub use heartbeat::{HEARTBEAT_INTERVAL, HeartbeatOutcome};
pub use join::{JoinOptions, join};
pub use link::FleetLink;

use heartbeat::HeartbeatState;
use storage::{MemberDirectory, MemberRecord};

/// A process's description of itself, sent when it joins and with each heartbeat.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MemberReport {
    /// The name of the machine. Placement keeps the replicas of a cluster on different hosts.
    pub host: String,
    /// The advertised gRPC address of a cell or cloud provider.
    pub rpc_address: Option<HostPort>,
    /// The advertised address to which gateways send a cell's clients, through which managers probe a gateway, or to
    /// which nodes connect at an edge.
    pub api_address: Option<HostPort>,
    pub admin_address: Option<HostPort>,
    /// The number of replicas that a cell accepts.
    pub max_replicas: u32,
    /// True if the kernel of a cell, gateway or edge lacks a feature with which it would confine itself.
    pub unconfined: bool,
}

impl MemberReport {
    fn to_proto(&self, started_at: Timestamp) -> fleet_rpc::MemberDescription {
        let text = |address: &Option<HostPort>| address.as_ref().map(ToString::to_string).unwrap_or_default();
        let build = BuildVersion::current();
        fleet_rpc::MemberDescription {
            host: self.host.clone(),
            rpc_address: text(&self.rpc_address),
            api_address: text(&self.api_address),
            admin_address: text(&self.admin_address),
            max_replicas: self.max_replicas,
            unconfined: self.unconfined,
            version: build.version.clone(),
            min_format: build.min_format,
            max_format: build.max_format,
            started_ms: started_at.as_millisecond(),
        }
    }
}

/// Everything that another process needs in order to serve as this member.
#[derive(Debug, Clone)]
pub struct MemberCredentials {
    pub ca_bundle_pem: String,
    pub certificate: CertificateAndKey,
    pub removed_members: BTreeSet<FleetMemberId>,
}

/// A failure to join, to load a member or to send a heartbeat. Only `Unreachable` is worth a retry.
#[derive(Debug, thiserror::Error)]
pub enum MemberError {
    /// The text lists each manager with its error.
    #[error("no manager is available ({0}); check the managers' addresses and that one of them is running")]
    Unreachable(String),
    /// The text is the reason and the remedy.
    #[error("{0}")]
    Refused(String),
    #[error(
        "the CA of the manager at {0} does not match --ca-hash, so the token was not sent; check the address, \
         or create a new token if the fleet CA was rotated"
    )]
    WrongCaHash(HostPort),
    #[error(
        "this member's certificate has expired; if this machine's clock is right, create a token with \
         `roadstead fleet token create` and run its join command here. The member keeps its ID and its data"
    )]
    Expired,
    #[error(
        "this member was removed from the fleet; to use the machine again, join with an empty data directory"
    )]
    Removed,
    #[error("{} is damaged ({reason}); restore it from a backup", path.display())]
    Damaged { path: PathBuf, reason: String },
    #[error("failed to access the member's files")]
    Storage(#[source] Box<dyn std::error::Error + Send + Sync>),
    #[error("the manager's response is malformed: {0}")]
    Malformed(String),
    #[error("failed to process a key")]
    Pki(#[from] PkiError),
    #[error(transparent)]
    Tls(#[from] MtlsError),
}

/// An enrolled member. Clones refer to the same member.
#[derive(Clone)]
pub struct Member(Arc<MemberState>);

struct MemberState {
    subject: MemberSubject,
    key: MemberKey,
    directory: MemberDirectory,
    started_at: Timestamp,
    link: FleetLink,
    credentials: watch::Sender<MemberCredentials>,
    disk: disk::DiskReporter,
    removed: watch::Sender<bool>,
    /// The manager's message, once it has refused this binary's data formats.
    unsupported: watch::Sender<Option<String>>,
    /// Held during a heartbeat, so that responses are applied in order.
    heartbeat: tokio::sync::Mutex<HeartbeatState>,
}

impl Member {
    /// Reads the member that is enrolled in `data_dir`, or returns `None` if there is none. It contacts no
    /// manager, and also loads a member whose certificate has expired.
    ///
    /// `managers` are tried before the managers that the member has learned from the fleet.
    ///
    /// # Errors
    /// Fails if a file is unreadable or damaged, or if this binary does not support the fleet's data format.
    pub fn load(data_dir: &Path, managers: &[HostPort]) -> Result<Option<Member>, MemberError> {
        let directory = MemberDirectory::new(data_dir);
        let Some(record) = directory.read_record()? else { return Ok(None) };
        if !needs_migration(record.settings.format) {
            BuildVersion::current().check_format(record.settings.format).map_err(MemberError::Refused)?;
        }
        let key = directory.read_key()?.ok_or_else(|| directory.missing_key())?;
        let member = Member::new(directory, key, record, managers)?;

        // Nothing expires by this machine's clock before a manager has compared it.
        let clock = &member.0.link.clock;
        clock.set(clock.machine_time(), None);
        Ok(Some(member))
    }

    fn new(
        directory: MemberDirectory,
        key: MemberKey,
        record: MemberRecord,
        managers: &[HostPort],
    ) -> Result<Member, MemberError> {
        let credentials = record.credentials(&key);
        let identity = TlsIdentity::new(&credentials.ca_bundle_pem, &credentials.certificate)
            .map_err(|error| directory.damaged_record(base_error::chain(&error)))?;
        identity.set_removed_members(credentials.removed_members.clone());
        let managers = managers.iter().chain(&record.joined_through).cloned().collect();
        let MemberRecord { id, role, dedicated, .. } = record;
        Ok(Member(Arc::new(MemberState {
            subject: MemberSubject {
                id,
                role,
                name: record.name.clone(),
                zone: record.zone.clone(),
                dedicated,
                shard: record.shard.clone(),
            },
            key,
            directory,
            started_at: Timestamp::now(),
            link: FleetLink {
                name: Some(record.name.clone()),
                shard: record.shard.clone(),
                ..FleetLink::new(identity, record.settings.clone(), managers, dedicated)
            },
            credentials: watch::Sender::new(credentials),
            disk: disk::DiskReporter::default(),
            removed: watch::Sender::new(false),
            unsupported: watch::Sender::new(None),
            heartbeat: tokio::sync::Mutex::new(HeartbeatState::new(record)),
        })))
    }

    pub fn id(&self) -> FleetMemberId {
        self.0.subject.id
    }

    pub fn name(&self) -> Slug {
        self.0.subject.name.clone()
    }

    pub fn zone(&self) -> String {
        self.0.subject.zone.clone()
    }

    pub fn role(&self) -> FleetRole {
        self.0.subject.role
    }

    /// Returns true if the certificate has expired. The member must then [`join()`] again.
    pub fn is_expired(&self) -> bool {
        self.0.link.identity.expires_at() < SystemTime::now()
    }

    pub fn link(&self) -> FleetLink {
        self.0.link.clone()
    }

    /// Returns the credentials, which change with each renewal and each removal of a member.
    pub fn credentials(&self) -> watch::Receiver<MemberCredentials> {
        self.0.credentials.subscribe()
    }

    /// Resolves with the reason once this process must exit: the member was removed, or this binary does not
    /// support the fleet's data format.
    pub async fn rejected(&self) -> String {
        let mut unsupported = self.0.unsupported.subscribe();
        tokio::select! {
            () = self.removed() => MemberError::Removed.to_string(),
            Ok(reason) = unsupported.wait_for(Option::is_some) => reason.clone().unwrap_or_default(),
        }
    }

    /// Resolves once a manager has responded that this member was removed.
    pub async fn removed(&self) {
        // `self` keeps the sender alive, so this cannot fail.
        let _ = self.0.removed.subscribe().wait_for(|removed| *removed).await;
    }
}

impl std::fmt::Debug for Member {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Member").field(&self.0.subject).finish()
    }
}

/// Converts the failure of a call to one manager. It is `Unreachable` if another manager may succeed.
fn call_error(manager: &HostPort, status: tonic::Status) -> MemberError {
    use std::error::Error as _;
    use tonic::Code;
    match status.code() {
        _ if base_mtls::is_removed_status(&status) => MemberError::Removed,
        Code::InvalidArgument | Code::PermissionDenied | Code::AlreadyExists | Code::FailedPrecondition => {
            MemberError::Refused(status.message().to_owned())
        }
        _ => {
            let root_cause = std::iter::successors(status.source(), |&cause| cause.source()).last();
            let reason = root_cause.map_or_else(|| status.message().to_owned(), ToString::to_string);
            MemberError::Unreachable(format!("{manager}: {reason}"))
        }
    }
}

/// Awaits a call to one manager for at most `timeout`.
async fn call<T>(
    manager: &HostPort,
    timeout: std::time::Duration,
    response: impl Future<Output = Result<tonic::Response<T>, tonic::Status>>,
) -> Result<T, MemberError> {
    match tokio::time::timeout(timeout, response).await {
        Ok(response) => {
            response.map(tonic::Response::into_inner).map_err(|status| call_error(manager, status))
        }
        Err(_) => Err(MemberError::Unreachable(format!("{manager}: no response within {timeout:?}"))),
    }
}
