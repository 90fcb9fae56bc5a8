//! Gives each cell the backup keys of the clusters that are placed on it, and no others.
//!
//! A replica may have a key created, unwrapped and rewrapped. A shared cell that fills a fork, or that stands in for a
//! cluster's cells, may only have it unwrapped. The manager generates every key, so a cell never chooses what is wrapped.
//! A cell outside the shard that has the backup gets nothing, so the cells that a cluster leaves never get its new key.
//!
//! Not here: the cell's side (`cell-backup`), and the choice of a stand-in (`backup` in `manager-lifecycle`).

use std::io;
use std::sync::Arc;

use base_ids::{CellId, ClusterId};
use base_net::limiter::KeyedLimiter;
use fleet_model::fleet::FleetRole;
use fleet_pki::{BackupKeyWrapper, MemberSubject};
use fleet_rpc::backup_keys_server::BackupKeys;
use fleet_rpc::{ConvertBackupKeyRequest, ConvertBackupKeyResponse};
use manager_core::fleet_key;
use manager_db::DbError;
use manager_lifecycle::LifecycleState;
use manager_lifecycle::freshness::{self, Freshness};
use tonic::{Request, Response, Status};

use crate::backup_relay::database_error;

/// Twice the number of calls that a cell makes at a time, because it may have abandoned some.
const MAX_CALLS_PER_CELL: usize = 8;

pub(crate) struct BackupKeyService {
    state: Arc<LifecycleState>,
    calls: KeyedLimiter<CellId>,
}

impl BackupKeyService {
    pub(crate) fn new(state: Arc<LifecycleState>) -> BackupKeyService {
        BackupKeyService { state, calls: KeyedLimiter::new(MAX_CALLS_PER_CELL) }
    }

    /// Returns true if the cell may have the key. With `may_read`, it need not have a replica.
    async fn is_entitled(&self, cell: CellId, cluster: ClusterId, may_read: bool) -> Result<bool, DbError> {
        // A restored database may list a cell that the cluster has left since.
        if freshness::wait_until_current(&self.state).await? == Freshness::Outdated {
            return Err(DbError::Restoring);
        }
        let access = self.state.db.backup_access(cluster, cell, self.state.now()).await?;
        Ok(access.is_replica || (may_read && access.is_reader))
    }

    async fn wrapper(&self, own_directory: bool) -> Result<Arc<dyn BackupKeyWrapper>, Status> {
        let config = &self.state.config;
        // A rotation of the fleet key would not find the keys in that directory.
        if own_directory {
            return config.directory_backup_key.clone().ok_or_else(|| {
                Status::failed_precondition(
                    "the cell has a backup directory of its own; set backup.keyFile in the managers' configuration",
                )
            });
        }

        if !fleet_key::activate_recorded(&self.state.db, &config.fleet_key).await.map_err(database_error)? {
            return Err(Status::unavailable("this manager lacks the active fleet key"));
        }
        Ok(Arc::new(config.fleet_key.clone()))
    }
}

#[tonic::async_trait]
impl BackupKeys for BackupKeyService {
    async fn convert_backup_key(
        &self,
        request: Request<ConvertBackupKeyRequest>,
    ) -> Result<Response<ConvertBackupKeyResponse>, Status> {
        let peer = base_mtls::peer(&request)?;
        let subject = MemberSubject::from_peer(&peer)
            .filter(|subject| subject.role == FleetRole::Cell)
            .ok_or_else(|| Status::permission_denied("only a cell may call this service"))?;
        let cell = CellId::from_uuid(*subject.id.as_uuid());
        let permit =
            self.calls.try_acquire(cell).ok_or_else(|| Status::resource_exhausted("too many calls"))?;

        let request = request.into_inner();
        let cluster: ClusterId =
            request.cluster_id.parse().map_err(|_| Status::invalid_argument("invalid cluster ID"))?;
        let may_read = !subject.dedicated && !request.key.is_empty() && !request.rewrap;
        if !self.is_entitled(cell, cluster, may_read).await.map_err(database_error)? {
            return Err(Status::permission_denied(format!(
                "cell {cell} is not a replica of cluster {cluster}"
            )));
        }

        let wrapper = self.wrapper(request.own_directory).await?;
        #[expect(clippy::disallowed_methods, reason = "it converts one key, and may wait for a KMS")]
        let task = tokio::task::spawn_blocking(move || {
            let _permit = permit;
            convert(&*wrapper, cluster, &request)
        });
        task.await.map_err(io::Error::other).flatten().map(Response::new).map_err(|error| {
            tracing::warn!(%cluster, %cell, error = %base_error::chain(&error), "failed to convert a backup key");
            match error.kind() {
                io::ErrorKind::PermissionDenied | io::ErrorKind::InvalidData => {
                    Status::data_loss("the key is wrapped by a key that this fleet does not have")
                }
                _ => Status::unavailable("the key service is unavailable"),
            }
        })
    }
}

fn convert(
    wrapper: &dyn BackupKeyWrapper,
    cluster: ClusterId,
    request: &ConvertBackupKeyRequest,
) -> io::Result<ConvertBackupKeyResponse> {
    if request.key.is_empty() {
        // An older wrapping key is better than no backup. The next rewrap reports the failure.
        let _ = wrapper.refresh();
        let wrapped = wrapper.wrap_with_new_generation(cluster, &[])?.into();
        return Ok(ConvertBackupKeyResponse { wrapped, ..ConvertBackupKeyResponse::default() });
    }

    if request.rewrap {
        wrapper.refresh()?;
    }
    let unwrapped = wrapper.unwrap(cluster, &request.key)?;
    let wrapped =
        if request.rewrap && unwrapped.stale { wrapper.wrap(cluster, &unwrapped.key)? } else { Vec::new() };
    Ok(ConvertBackupKeyResponse {
        key: unwrapped.key.to_vec().into(),
        stale: unwrapped.stale,
        wrapped: wrapped.into(),
    })
}
