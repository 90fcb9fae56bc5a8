//! The fleet's own CA and its certificates, for mutual TLS between components and for the manager's HTTPS.
//!
//! Start with [`load_or_create_ca`]. Each component has a certificate profile, such as [`gateway_profile`],
//! and [`reuse_or_issue`] returns a current certificate for it.
//!
//! ```
//! # fn main() -> anyhow::Result<()> {
//! let dir = tempfile::tempdir()?;
//! let ca = fleet_pki::load_or_create_ca(&dir.path().join("ca.pem"), &dir.path().join("ca.key"), false)?;
//! let profile = fleet_pki::gateway_profile();
//! let first = fleet_pki::reuse_or_issue(&ca, &profile, None)?;
//! let after_restart = fleet_pki::reuse_or_issue(&ca, &profile, Some(first.clone()))?;
//! assert_eq!(after_restart.cert_pem, first.cert_pem);
//! # Ok(())
//! # }
//! ```
//!
//! Not here: X.509 encoding and signing (`base-net`), a cluster's own CAs (`tenant-auth`), and the files in
//! which components keep their certificates (`roadstead up`).

mod ca;
mod certificates;

pub use ca::load_or_create_ca;
pub use certificates::{
    cell_profile, external_provider_profile, gateway_profile, local_provider_profile, manager_profile,
    reuse_or_issue,
};
