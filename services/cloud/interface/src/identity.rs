//! The identity file that the fleet issues to a manually started provider.
//!
//! Not here: the provider's cloud credentials, which the fleet must never see.

use std::net::SocketAddr;

use base_net::pki::CertificateAndKey;
use serde::{Deserialize, Serialize};

/// The name of the identity file.
pub const IDENTITY_FILE: &str = "identity.json";

/// A provider's name, address and TLS credentials. They are stored in a single file, so that a provider that
/// starts during an update never reads a key that does not match its certificate.
#[derive(Clone, Serialize, Deserialize)]
pub struct ProviderIdentity {
    /// The provider's name in the fleet.
    pub name: String,
    /// The address at which cells connect to the provider.
    pub address: SocketAddr,
    /// The fleet's CA certificate, which is used to authenticate cells.
    pub ca_pem: String,
    /// The provider's certificate, issued for [`crate::TLS_NAME`].
    pub cert_pem: String,
    pub key_pem: String,
}

impl ProviderIdentity {
    pub fn certificate_and_key(&self) -> CertificateAndKey {
        CertificateAndKey { cert_pem: self.cert_pem.clone(), key_pem: self.key_pem.clone() }
    }
}

impl std::fmt::Debug for ProviderIdentity {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        // Omit the key, so that it is never logged.
        f.debug_struct("ProviderIdentity")
            .field("name", &self.name)
            .field("address", &self.address)
            .finish_non_exhaustive()
    }
}
