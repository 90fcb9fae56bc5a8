//! The fleet's keys and the certificates of its members.
//!
//! [`MemberSubject`] defines what a member's certificate attests, and [`MemberKey`] is the key that never leaves
//! the member's machine. [`FleetKey`] protects the fleet's secrets at rest, and is the usual
//! [`BackupKeyWrapper`] of the clusters' backup keys. [`link_token`] signs the tokens of the visitors of links.
//!
//! ```
//! use fleet_model::fleet::FleetRole;
//! use fleet_pki::{MemberKey, MemberSubject, derived_member_id};
//!
//! # fn main() -> anyhow::Result<()> {
//! let key = MemberKey::generate()?;
//! let id = derived_member_id(&key.hash());
//! let (name, zone) = ("cell-1".parse()?, "a".to_owned());
//! let subject = MemberSubject { id, role: FleetRole::Cell, name, zone, dedicated: false, shard: Default::default() };
//! let ca = base_net::pki::Ca::generate("fleet")?;
//! let certificate_pem = ca.sign_csr(&key.csr_pem()?, &subject.profile())?;
//! assert_eq!(base_net::pki::public_key_hash(&certificate_pem)?, key.hash());
//! # Ok(())
//! # }
//! ```
//!
//! Not here: X.509 encoding and signing (`base-net`), a cluster's own CAs (`tenant-auth`), the storage and rotation
//! of the fleet CA (`manager-server`), and a member's files (`fleet-member`).

mod backup_key;
mod fleet_key;
mod key_file;
pub mod link_token;
mod member;
mod replacement;

pub use backup_key::{BackupKeyWrapper, UnwrappedBackupKey};
pub use fleet_key::{DecryptError, FleetKey};
pub use key_file::{add_fleet_key, remove_old_fleet_keys};
pub use member::{
    CELL_ROLE, CERTIFICATE_LIFETIME, EDGE_ROLE, GATEWAY_ROLE, MANAGER_ROLE, MemberKey, MemberSubject,
    bundle_digest, check_clock_skew, derived_member_id, is_renewal_due, key_hash, server_name, test_identity,
};
pub use replacement::{ReplacementSigner, ReplicaGeneration};
