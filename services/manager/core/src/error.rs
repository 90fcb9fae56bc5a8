//! The error of starting a manager.

use std::net::SocketAddr;

use base_ids::Slug;
use base_net::tls::TlsError;
use fleet_model::EmailAddress;
use manager_db::DbError;

/// The error of a part of the manager that this crate does not know.
type PartError = Box<dyn std::error::Error + Send + Sync>;

/// An error from starting a manager or from calling it in-process.
#[derive(Debug, thiserror::Error)]
pub enum ManagerError {
    #[error("cannot listen on {address}: {cause}; is another manager running?")]
    Listen { address: SocketAddr, cause: std::io::Error },
    #[error("failed to start the watchdog thread")]
    Watchdog(#[source] std::io::Error),
    #[error("database access failed")]
    Db(#[from] DbError),
    #[error(
        "cannot change clusters.domain, because existing kubeconfigs and nodes use {0}; set it to {0} again, or \
         delete and purge all clusters first"
    )]
    DomainInUse(String),
    #[error("clusters.domain must be a DNS name of at most 219 characters, not {0}")]
    InvalidDomain(String),
    #[error(
        "links cannot use {domain}, because browsers would let tenants' pages act on {host}; use a domain that is \
         registered only for links"
    )]
    SharedLinkSite { domain: String, host: String },
    #[error("another cell named {0} is already registered; give this one a different name")]
    CellName(Slug),
    #[error("invalid mail settings: {0}")]
    Mail(String),
    #[error("invalid egress rules")]
    Egress(#[from] tenant_outbound::NetworkError),
    #[error("failed to configure TLS")]
    Tls(#[from] TlsError),
    #[error("failed to process a certificate")]
    Pki(#[from] base_net::pki::PkiError),
    #[error("failed to load the HTTPS certificate")]
    Https(#[source] PartError),
    #[error("failed to compare the database with its journal in the bucket")]
    Recovery(#[source] PartError),
    #[error("failed to process the password")]
    Password(#[source] PartError),
    #[error("failed to load the receipt signing key")]
    Receipts(#[source] PartError),
    #[error("failed to configure mutual TLS")]
    Mtls(#[from] base_mtls::MtlsError),
    #[error(
        "the database has no fleet; run `roadstead fleet recover` if the database was lost, or `roadstead fleet \
         init` for a new fleet"
    )]
    NotInitialized,
    #[error("the fleet key does not belong to this database; copy the key file from another manager")]
    WrongFleetKey,
    /// The text names both formats and the remedy.
    #[error("{0}")]
    UnsupportedFormat(String),
    #[error("another manager named {name} is running at {address}; give this one a different name")]
    ManagerName { name: Slug, address: String },
    #[error(
        "the manager {name} is running at {address}; set `fleet.advertise` to this manager's own address"
    )]
    ManagerAddress { name: Slug, address: String },
    #[error(
        "this manager was removed from the fleet; to use the machine again, start with an empty data directory"
    )]
    Removed,
    /// The text has the evidence and the remedy.
    #[error("{0}")]
    CopyRefused(String),
    #[error("failed to apply the brake after a takeover")]
    Brake(#[source] PartError),
    #[error("the account {0} exists but is not an operator; use another email address")]
    NotOperator(EmailAddress),
}
