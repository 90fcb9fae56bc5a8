//! Gives a dedicated cell the backup key of its own cluster, but not the key that wraps those of all clusters.
//!
//! The dedicated cell asks a manager ([`DelegatedKeys`]), which authorizes the request and passes it on to a shared
//! cell ([`BackupKeyService`]). Only cells know the wrapping key in all configurations: it may come from the managers,
//! from a file or from a KMS. The objects in the backup store are the same for both kinds of cell.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use base_ids::ClusterId;
use fleet_member::FleetLink;
use fleet_rpc::backup_keys_client::BackupKeysClient;
use fleet_rpc::backup_keys_server::BackupKeys;
use fleet_rpc::{ConvertBackupKeyRequest, ConvertBackupKeyResponse};
use parking_lot::Mutex;
use store_raft::{KeyProvider, UnwrappedKey};
use tokio::runtime::Handle;
use tonic::{Code, Request, Response, Status};

use crate::BackupService;

/// The file with the cluster's backup key, so that backups continue after a restart while no manager runs. It holds the
/// key as it is in the backup store, followed by the key wrapped by this cell's key-encryption key.
pub const SAVED_KEY_FILE: &str = "backup-key";

/// Time limit for one manager. It equals the manager's own limit for a call to a cell.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);

/// The [`KeyProvider`] for the backups of a dedicated cell. Its calls block.
#[derive(Debug)]
pub struct DelegatedKeys {
    link: FleetLink,
    runtime: Handle,
    /// The cell's cluster, once it has one.
    occupant: Arc<OnceLock<ClusterId>>,
    key_encryption_key: Arc<dyn KeyProvider>,
    /// The path of [`SAVED_KEY_FILE`]. It is locked during a write.
    file: Mutex<PathBuf>,
}

impl DelegatedKeys {
    /// Must be called inside a tokio runtime.
    pub fn new(
        data_dir: &Path,
        link: FleetLink,
        occupant: Arc<OnceLock<ClusterId>>,
        key_encryption_key: Arc<dyn KeyProvider>,
    ) -> DelegatedKeys {
        let file = Mutex::new(data_dir.join(SAVED_KEY_FILE));
        DelegatedKeys { link, runtime: Handle::current(), occupant, key_encryption_key, file }
    }

    fn convert(&self, tenant: ClusterId, key: &[u8], wrap: bool) -> io::Result<ConvertBackupKeyResponse> {
        let request =
            ConvertBackupKeyRequest { cluster_id: tenant.to_string(), key: key.to_vec().into(), wrap };
        let (link, (sender, outcome)) = (self.link.clone(), std::sync::mpsc::sync_channel(1));
        self.runtime.spawn(async move { sender.send(call_any_manager(&link, request).await).is_ok() });
        outcome.recv().map_err(io::Error::other)?.map_err(|status| {
            let is_unknown_key = status.code() == Code::DataLoss;
            let kind = if is_unknown_key { io::ErrorKind::InvalidData } else { io::ErrorKind::Other };
            io::Error::new(kind, format!("no manager has provided the backup key: {}", status.message()))
        })
    }

    fn load(&self, tenant: ClusterId, wrapped: &[u8]) -> Option<UnwrappedKey> {
        let content = std::fs::read(&*self.file.lock()).ok()?;
        self.key_encryption_key.unwrap(tenant, content.strip_prefix(wrapped)?).ok()
    }

    fn save(&self, tenant: ClusterId, wrapped: &[u8], key: &[u8]) -> io::Result<()> {
        let content = [wrapped, self.key_encryption_key.wrap(tenant, key)?.as_slice()].concat();
        base_files::write_private(&self.file.lock(), &content).map_err(io::Error::other)
    }
}

impl KeyProvider for DelegatedKeys {
    fn wrap(&self, tenant: ClusterId, key: &[u8]) -> io::Result<Vec<u8>> {
        Ok(self.convert(tenant, key, true)?.key.into())
    }

    fn unwrap(&self, tenant: ClusterId, wrapped: &[u8]) -> io::Result<UnwrappedKey> {
        let saved = self.load(tenant, wrapped);
        let response = match self.convert(tenant, wrapped, false) {
            Ok(response) => response,
            // A backup must not be reported as readable if only this cell can read it.
            Err(error) if error.kind() == io::ErrorKind::InvalidData => return Err(error),
            // The key counts as stale, so that a rotation cannot succeed without having checked it.
            Err(error) => return saved.map(|saved| UnwrappedKey { stale: true, ..saved }).ok_or(error),
        };
        // The key of a fork's source is not kept.
        if self.occupant.get() == Some(&tenant)
            && saved.is_none_or(|saved| saved.stale)
            && let Err(error) = self.save(tenant, wrapped, &response.key)
        {
            tracing::warn!(error = %base_error::chain(&error), "failed to save the backup key");
        }
        Ok(UnwrappedKey { key: Vec::from(response.key).into(), stale: response.stale })
    }
}

async fn call_any_manager(
    link: &FleetLink,
    request: ConvertBackupKeyRequest,
) -> Result<ConvertBackupKeyResponse, Status> {
    let mut failure = Status::unavailable("no manager is known");
    for (_, channel) in link.manager_channels() {
        let mut client = BackupKeysClient::new(channel);
        match tokio::time::timeout(CALL_TIMEOUT, client.convert_backup_key(request.clone())).await {
            Ok(Ok(response)) => return Ok(response.into_inner()),
            Ok(Err(status)) => failure = status,
            Err(elapsed) => failure = Status::deadline_exceeded(elapsed.to_string()),
        }
    }
    Err(failure)
}

/// Handles the requests that a manager has authorized.
pub struct BackupKeyService(pub Arc<BackupService>);

#[tonic::async_trait]
impl BackupKeys for BackupKeyService {
    async fn convert_backup_key(
        &self,
        request: Request<ConvertBackupKeyRequest>,
    ) -> Result<Response<ConvertBackupKeyResponse>, Status> {
        if self.0.delegated_keys.is_some() {
            return Err(Status::failed_precondition("a dedicated cell does not have the fleet's backup key"));
        }

        let ConvertBackupKeyRequest { cluster_id, key, wrap } = request.into_inner();
        let id: ClusterId = cluster_id.parse().map_err(|_| Status::invalid_argument("invalid cluster ID"))?;
        let keys = self.0.destination()?.key_provider.clone();

        let convert = move || -> io::Result<ConvertBackupKeyResponse> {
            // A rotation may reach the dedicated cell before this one. This cell's own rewrap reports a failure.
            let _ = keys.refresh();
            if wrap {
                return Ok(ConvertBackupKeyResponse { key: keys.wrap(id, &key)?.into(), stale: false });
            }
            let unwrapped = keys.unwrap(id, &key)?;
            Ok(ConvertBackupKeyResponse { key: unwrapped.key.to_vec().into(), stale: unwrapped.stale })
        };

        #[expect(clippy::disallowed_methods, reason = "it wraps one key, and mostly waits for the KMS")]
        let converted = tokio::task::spawn_blocking(convert).await.map_err(io::Error::other);
        converted.flatten().map(Response::new).map_err(|error| {
            tracing::warn!(tenant = %id, error = %base_error::chain(&error), "failed to convert a backup key");
            match error.kind() {
                io::ErrorKind::PermissionDenied | io::ErrorKind::InvalidData => {
                    Status::data_loss("the key is wrapped by a key that this fleet does not have")
                }
                _ => Status::unavailable("the key service is unavailable"),
            }
        })
    }
}
