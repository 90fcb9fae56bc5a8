//! The keys and certificates of fleet members, and the rules that managers and members share about them.

use std::time::{Duration, SystemTime};

use anyhow::Result;
use aws_lc_rs::digest::{SHA256, digest};
use base_ids::{FleetMemberId, Slug};
use base_mtls::{Peer, TlsIdentity, member_dns_name};
use base_net::pki::{Ca, CertificateProfile, PkiError};
use fleet_model::fleet::FleetRole;
use fleet_model::shard::ShardName;
use rcgen::{CertificateParams, KeyPair, PublicKeyData};
use zeroize::Zeroize;

/// Lifetime of a member's certificate. It is renewed at half, so a member or all managers can be off for at
/// least 45 days.
pub const CERTIFICATE_LIFETIME: Duration = Duration::from_secs(90 * 24 * 3600);

/// The largest clock difference that a joining machine may have. It is well inside the time by which
/// certificates are backdated ([`base_net::pki::BACKDATE`]).
const MAX_CLOCK_SKEW: Duration = Duration::from_secs(60);

/// The common names of certificates, for [`base_mtls::require_role`]. Each is also a DNS name of the
/// certificate, so `MANAGER_ROLE` is the server name of any manager.
pub const MANAGER_ROLE: &str = "manager";
pub const CELL_ROLE: &str = "cell";
pub const GATEWAY_ROLE: &str = "gateway";
pub const EDGE_ROLE: &str = "edge";

/// Starts the organization in a dedicated cell's certificate.
const DEDICATED_PREFIX: &str = "dedicated:";

fn common_name(role: FleetRole) -> &'static str {
    match role {
        FleetRole::Manager => MANAGER_ROLE,
        FleetRole::Cell => CELL_ROLE,
        FleetRole::Gateway => GATEWAY_ROLE,
        FleetRole::Edge => EDGE_ROLE,
        FleetRole::Provider => cloud_interface::TLS_NAME,
    }
}

/// Returns the server name that only the certificate of this member has.
pub fn server_name(role: FleetRole, id: FleetMemberId) -> String {
    member_dns_name(common_name(role), id)
}

/// The facts that a member's certificate attests. A manager can restore the member's row from them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberSubject {
    pub id: FleetMemberId,
    pub role: FleetRole,
    pub name: Slug,
    pub zone: String,
    /// True for a cell that hosts a single cluster and is not trusted with any other.
    pub dedicated: bool,
    /// The shard of a cell. All other members have the default one.
    pub shard: ShardName,
}

impl MemberSubject {
    /// Returns the profile of this member's certificate. The name and the zone are not DNS names in it, so a
    /// member cannot choose a name that impersonates a server.
    pub fn profile(&self) -> CertificateProfile {
        let role = common_name(self.role);
        let prefix = if self.dedicated { DEDICATED_PREFIX } else { "" };
        let suffix = if self.shard.is_default() { String::new() } else { format!("/{}", self.shard) };
        CertificateProfile {
            common_name: role.to_owned(),
            organizations: vec![format!("{prefix}{}/{}{suffix}", self.name, self.zone)],
            dns_names: vec![role.to_owned(), server_name(self.role, self.id)],
            server: !matches!(self.role, FleetRole::Gateway | FleetRole::Edge),
            client: true,
            lifetime: CERTIFICATE_LIFETIME,
            ..CertificateProfile::default()
        }
    }

    /// Reverses [`MemberSubject::profile`]. Returns `None` for any other certificate.
    pub fn from_peer(peer: &Peer) -> Option<MemberSubject> {
        let role = FleetRole::ALL.into_iter().find(|role| common_name(*role) == peer.role)?;
        let (name, zone) = peer.organization.split_once('/')?;
        let (name, dedicated) =
            name.strip_prefix(DEDICATED_PREFIX).map_or((name, false), |name| (name, true));
        let (zone, shard) = match zone.split_once('/') {
            Some((zone, shard)) => (zone, shard.parse().ok()?),
            None => (zone, ShardName::default()),
        };
        Some(MemberSubject {
            id: peer.id?,
            role,
            name: name.parse().ok()?,
            zone: zone.to_owned(),
            dedicated,
            shard,
        })
    }
}

/// A member's private key. It stays the same across renewals, and proves the member's ID when the member
/// joins again.
pub struct MemberKey(KeyPair);

impl Drop for MemberKey {
    fn drop(&mut self) {
        self.0.zeroize();
    }
}

impl MemberKey {
    /// Generates an ECDSA P-256 key.
    pub fn generate() -> Result<MemberKey, PkiError> {
        base_net::pki::generate_key().map(MemberKey).map_err(PkiError::Generate)
    }

    pub fn from_pem(pem: &str) -> Result<MemberKey, PkiError> {
        KeyPair::from_pem(pem).map(MemberKey).map_err(|cause| PkiError::Input { input: "private key", cause })
    }

    pub fn to_pem(&self) -> String {
        self.0.serialize_pem()
    }

    /// Returns a certificate signing request in PEM. It has no names, because the manager chooses them.
    pub fn csr_pem(&self) -> Result<String, PkiError> {
        let request = CertificateParams::default().serialize_request(&self.0);
        request.and_then(|request| request.pem()).map_err(PkiError::Generate)
    }

    /// Returns the [`key_hash`] of the public key.
    pub fn hash(&self) -> String {
        key_hash(&self.0.subject_public_key_info())
    }
}

/// Returns `sha256:<hex>` of a DER-encoded public key, like [`base_net::pki::public_key_hash`].
pub fn key_hash(public_key: &[u8]) -> String {
    format!("sha256:{}", hex::encode(digest(&SHA256, public_key)))
}

/// Returns the ID of the member whose key has this hash. Nobody can claim such an ID without the key, even at
/// a manager whose database has lost the member.
pub fn derived_member_id(key_hash: &str) -> FleetMemberId {
    let mut bytes = [0; 16];
    bytes.copy_from_slice(&digest(&SHA256, key_hash.as_bytes()).as_ref()[..16]);
    FleetMemberId::from_uuid(uuid::Builder::from_custom_bytes(bytes).into_uuid())
}

/// Returns the digest by which a member confirms that it has stored a CA bundle.
pub fn bundle_digest(ca_bundle_pem: &str) -> String {
    hex::encode(digest(&SHA256, ca_bundle_pem.as_bytes()))
}

/// Returns true if less than half of a member certificate's lifetime is left, or if it was issued in the
/// future by a clock that has since been corrected.
pub fn is_renewal_due(expires_at: SystemTime, now: SystemTime) -> bool {
    let remaining = expires_at.duration_since(now).unwrap_or_default();
    remaining < CERTIFICATE_LIFETIME / 2 || remaining > CERTIFICATE_LIFETIME + base_net::pki::BACKDATE
}

/// Compares the clocks of a joining machine and a manager, both in milliseconds since the Unix epoch.
///
/// # Errors
/// Returns a message for the operator of the joining machine if they differ by more than a minute.
pub fn check_clock_skew(member_ms: i64, manager_ms: i64) -> Result<(), String> {
    let skew = Duration::from_millis(member_ms.abs_diff(manager_ms));
    if skew <= MAX_CLOCK_SKEW {
        return Ok(());
    }
    Err(format!(
        "this machine's clock is {} s {} the manager's; synchronize both clocks (NTP) and join again",
        skew.as_secs(),
        if member_ms > manager_ms { "ahead of" } else { "behind" }
    ))
}

/// Issues an identity without enrollment, for tests and benchmarks.
///
/// # Errors
/// Fails if the CA cannot sign.
pub fn test_identity(ca: &Ca, role: FleetRole, id: FleetMemberId) -> Result<TlsIdentity> {
    let subject = MemberSubject {
        id,
        role,
        name: role.as_str().parse()?,
        zone: "test".to_owned(),
        dedicated: false,
        shard: ShardName::default(),
    };
    Ok(TlsIdentity::new(ca.cert_pem(), &ca.issue(&subject.profile())?)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn renewal_is_due_at_half_of_the_lifetime() {
        let now = SystemTime::now();
        for (days_left, expected) in [(90, false), (46, false), (44, true), (0, true), (91, true)] {
            let expires_at = now + Duration::from_secs(days_left * 24 * 3600);
            assert_eq!(is_renewal_due(expires_at, now), expected, "{days_left} days left");
        }
    }
}
