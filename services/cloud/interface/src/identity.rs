//! The identity file that the fleet issues to a manually started provider.
//!
//! Not here: the provider's cloud credentials, which the fleet must never see.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use base_ids::{FleetMemberId, Slug};
use base_mtls::TlsIdentity;
use base_net::pki::CertificateAndKey;
use base_net::tasks::TaskGroup;
use parking_lot::RwLock;
use serde::{Deserialize, Serialize};

use crate::grant_cipher::GrantCipher;
use crate::grants::GrantStore;

/// The name of the identity file.
pub const IDENTITY_FILE: &str = "identity.json";

/// The directory beside the identity file in which the provider stores its grants.
const GRANTS_DIRECTORY: &str = "grants";

/// Interval at which the identity file is checked for changes. It bounds the time for which a removed cell is
/// still accepted after the file was updated.
const RELOAD_INTERVAL: Duration = Duration::from_secs(1);

/// An identity file is missing, unreadable or invalid.
#[derive(Debug, thiserror::Error)]
#[error(
    "failed to load {}, which `roadstead provider join` or `roadstead up --cloud NAME=IP:PORT` writes",
    path.display()
)]
pub struct IdentityFileError {
    path: PathBuf,
    source: Box<dyn std::error::Error + Send + Sync>,
}

/// A provider's name, address and TLS credentials. They are stored in a single file, so that a provider that
/// starts during an update never reads a key that does not match its certificate.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProviderIdentity {
    /// The provider's name in the fleet.
    pub name: String,
    /// The address at which cells connect to the provider.
    pub address: SocketAddr,
    /// The fleet's CA bundle, which is used to authenticate cells and managers.
    pub ca_pem: String,
    /// The provider's certificate, issued for [`crate::TLS_NAME`].
    pub cert_pem: String,
    pub key_pem: String,
    /// Members whose certificates are refused.
    #[serde(default)]
    pub removed_members: BTreeSet<FleetMemberId>,
    /// The only organizations that may create machines and volumes. `None` allows all of them.
    #[serde(default)]
    pub machines_only_for: Option<Vec<Slug>>,
}

/// The credentials of a provider's server, and the rights of its callers. Clones share them.
#[derive(Debug, Clone)]
pub struct ServerIdentity {
    pub(crate) tls: TlsIdentity,
    pub(crate) machines_only_for: Arc<RwLock<Option<Vec<Slug>>>>,
    pub(crate) grants: Arc<GrantStore>,
}

impl ServerIdentity {
    /// Creates an identity that keeps its grants only in memory. See [`ProviderIdentity::machines_only_for`].
    pub fn new(tls: TlsIdentity, machines_only_for: Option<Vec<Slug>>) -> ServerIdentity {
        let machines_only_for = Arc::new(RwLock::new(machines_only_for));
        ServerIdentity { tls, machines_only_for, grants: Arc::default() }
    }
}

impl ProviderIdentity {
    pub fn certificate_and_key(&self) -> CertificateAndKey {
        CertificateAndKey { cert_pem: self.cert_pem.clone(), key_pem: self.key_pem.clone() }
    }
}

/// Loads the identity file at `path`, and reloads it into the returned [`ServerIdentity`] whenever it changes,
/// until `tasks` is stopped. If a later version is invalid, the previous one stays in use. The grants are stored in
/// a directory beside the file.
///
/// # Errors
/// Fails if the file cannot be read or is invalid.
pub fn watch_identity_file(
    path: &Path,
    tasks: &TaskGroup,
) -> Result<(ProviderIdentity, ServerIdentity), IdentityFileError> {
    let load = || -> Result<_, Box<dyn std::error::Error + Send + Sync>> {
        let content = std::fs::read(path)?;
        let file: ProviderIdentity = serde_json::from_slice(&content)?;
        let identity = TlsIdentity::new(&file.ca_pem, &file.certificate_and_key())?;
        identity.set_removed_members(file.removed_members.clone());
        Ok((content, file, identity))
    };
    let (content, file, identity) =
        load().map_err(|source| IdentityFileError { path: path.to_owned(), source })?;
    let cipher = GrantCipher::new(&file.key_pem);
    let grants = Arc::new(GrantStore::open(path.with_file_name(GRANTS_DIRECTORY), cipher));
    let identity = ServerIdentity { grants, ..ServerIdentity::new(identity, file.machines_only_for.clone()) };
    tasks.spawn(reload_on_change(path.to_owned(), content, identity.clone()));
    Ok((file, identity))
}

async fn reload_on_change(path: PathBuf, mut last_content: Vec<u8>, identity: ServerIdentity) {
    loop {
        base_ticks::tick(RELOAD_INTERVAL).await;
        // An unreadable file counts as empty, so that it is reported once.
        let content = tokio::fs::read(&path).await.unwrap_or_default();
        if content == last_content {
            continue;
        }
        let reload = || -> Result<GrantCipher, Box<dyn std::error::Error + Send + Sync>> {
            let file: ProviderIdentity = serde_json::from_slice(&content)?;
            identity.tls.replace(&file.ca_pem, &file.certificate_and_key())?;
            identity.tls.set_removed_members(file.removed_members);
            *identity.machines_only_for.write() = file.machines_only_for;
            Ok(GrantCipher::new(&file.key_pem))
        };
        match reload() {
            Ok(cipher) => identity.grants.set_cipher(cipher).await,
            Err(error) => {
                tracing::warn!(path = %path.display(), error = %base_error::chain(&*error), "failed to reload the identity file");
            }
        }
        last_content = content;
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
