//! The identity of the other side of a connection, as its certificate states it.

use std::io;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use base_ids::FleetMemberId;
use rustls::pki_types::CertificateDer;
use tonic::metadata::MetadataValue;
use tonic::{Request, Status};
use x509_parser::extensions::GeneralName;

/// Metadata key of the status that a removed member receives.
const REMOVED_KEY: &str = "roadstead-member-removed";

/// The contents of a verified certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Peer {
    /// The common name, which the fleet's CA sets to the holder's role.
    pub role: String,
    /// The ID in the name from [`member_dns_name`]. `None` if the certificate has no such name.
    pub id: Option<FleetMemberId>,
    /// The first organization of the subject, or an empty string.
    pub organization: String,
    /// The DER-encoded SubjectPublicKeyInfo.
    pub public_key: Vec<u8>,
    pub(crate) expires_at: SystemTime,
    /// The DER-encoded name of the CA.
    pub(crate) issuer: Vec<u8>,
}

/// The client of an accepted connection. Handlers read it through [`peer`].
#[derive(Debug, Clone)]
pub enum Caller {
    Authenticated(Arc<Peer>),
    /// The client sent no certificate.
    Anonymous,
    /// The client is a removed member. It has the rights of an anonymous client, and is told why.
    Removed,
}

/// Returns the DNS name that identifies one member in its certificate. `role` is the common name.
pub fn member_dns_name(role: &str, id: FleetMemberId) -> String {
    format!("{id}.{role}.roadstead")
}

impl Peer {
    /// Reads a chain that rustls has verified. Intermediate CAs are refused, so that the issuer's name
    /// identifies the trusted CA.
    pub(crate) fn from_chain(chain: &[CertificateDer<'_>]) -> io::Result<Peer> {
        let peer = match chain {
            [certificate] => Peer::parse(certificate),
            _ => None,
        };
        peer.ok_or_else(|| io::Error::other("the peer's certificate was not issued directly by a fleet CA"))
    }

    fn parse(der: &[u8]) -> Option<Peer> {
        let (_, certificate) = x509_parser::parse_x509_certificate(der).ok()?;
        let subject = certificate.subject();
        let role = subject.iter_common_name().next()?.as_str().ok()?;
        let alt_names = certificate.subject_alternative_name().ok()?;
        let id = alt_names.iter().flat_map(|names| &names.value.general_names).find_map(|name| {
            let GeneralName::DNSName(name) = name else { return None };
            let id = name.split('.').next()?.parse().ok()?;
            (*name == member_dns_name(role, id)).then_some(id)
        });
        let organization = subject.iter_organization().next().and_then(|value| value.as_str().ok());
        let expiry_seconds = u64::try_from(certificate.validity().not_after.timestamp()).ok()?;
        Some(Peer {
            role: role.to_owned(),
            id,
            organization: organization.unwrap_or_default().to_owned(),
            public_key: certificate.public_key().raw.to_vec(),
            expires_at: SystemTime::UNIX_EPOCH.checked_add(Duration::from_secs(expiry_seconds))?,
            issuer: certificate.issuer().as_raw().to_vec(),
        })
    }
}

/// Returns the authenticated caller of a request that arrived through [`crate::TlsIdentity::incoming`].
///
/// # Errors
/// `UNAUTHENTICATED` without a client certificate, and [`removed_status`] for a removed member.
pub fn peer<T>(request: &Request<T>) -> Result<Arc<Peer>, Status> {
    match request.extensions().get::<Caller>() {
        Some(Caller::Authenticated(peer)) => Ok(peer.clone()),
        Some(Caller::Removed) => Err(removed_status()),
        Some(Caller::Anonymous) | None => Err(Status::unauthenticated("a client certificate is required")),
    }
}

/// Returns a tonic interceptor that admits only callers with this role. All roles have certificates from the
/// same CA, so every service needs such a check.
pub fn require_role(role: &'static str) -> impl Fn(Request<()>) -> Result<Request<()>, Status> + Copy {
    move |request| match peer(&request)?.role == role {
        true => Ok(request),
        false => Err(Status::permission_denied(format!("only a {role} may call this service"))),
    }
}

/// Returns the `PERMISSION_DENIED` status for a removed member.
pub fn removed_status() -> Status {
    let mut status = Status::permission_denied("this member was removed from the fleet");
    status.metadata_mut().insert(REMOVED_KEY, MetadataValue::from_static("true"));
    status
}

/// Returns true if a server responded with [`removed_status`].
pub fn is_removed_status(status: &Status) -> bool {
    status.metadata().contains_key(REMOVED_KEY)
}
