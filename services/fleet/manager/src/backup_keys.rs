//! Authorizes a dedicated cell's requests for backup keys, and passes them on to a shared cell.
//!
//! Not here: the keys themselves, and why a shared cell handles them (`fleet-cell`, `backup::delegated`).

use std::sync::Arc;

use base_ids::{CellId, ClusterId};
use base_net::limiter::KeyedLimiter;
use fleet_pki::MemberSubject;
use fleet_rpc::backup_keys_client::BackupKeysClient;
use fleet_rpc::backup_keys_server::BackupKeys;
use fleet_rpc::{ConvertBackupKeyRequest, ConvertBackupKeyResponse};
use tonic::{Code, Request, Response, Status};

use crate::ManagerState;
use crate::db::DbError;

/// Enough for a flush, a restore and a few lists of restore points. Each call occupies a thread of a shared cell.
const MAX_CALLS_PER_CELL: usize = 4;

/// Number of shared cells that are asked before a call fails. They all have the same key.
const MAX_ATTEMPTS: usize = 3;

pub(crate) struct BackupKeyService {
    state: Arc<ManagerState>,
    calls: KeyedLimiter<CellId>,
}

impl BackupKeyService {
    pub(crate) fn new(state: Arc<ManagerState>) -> BackupKeyService {
        BackupKeyService { state, calls: KeyedLimiter::new(MAX_CALLS_PER_CELL) }
    }
}

#[tonic::async_trait]
impl BackupKeys for BackupKeyService {
    async fn convert_backup_key(
        &self,
        request: Request<ConvertBackupKeyRequest>,
    ) -> Result<Response<ConvertBackupKeyResponse>, Status> {
        let (state, peer) = (&self.state, base_mtls::peer(&request)?);
        let caller = MemberSubject::from_peer(&peer).filter(|subject| subject.dedicated);
        let caller =
            caller.ok_or_else(|| Status::permission_denied("only a dedicated cell may call this service"))?;
        let caller = CellId::from_uuid(*caller.id.as_uuid());
        let _permit =
            self.calls.try_acquire(caller).ok_or_else(|| Status::resource_exhausted("too many calls"))?;
        let request = request.into_inner();
        let cluster: ClusterId =
            request.cluster_id.parse().map_err(|_| Status::invalid_argument("invalid cluster ID"))?;
        if !state.db.clusters_on_cell(caller).await.map_err(database_error)?.contains(&cluster) {
            return Err(Status::permission_denied(format!(
                "cell {caller} is not a replica of cluster {cluster}"
            )));
        }
        let mut cells = state.db.cells().await.map_err(database_error)?;
        cells.retain(|cell| !cell.dedicated && state.observed.is_reachable(cell.id));
        cells.truncate(MAX_ATTEMPTS);
        let mut failure = Status::unavailable("no shared cell is reachable");
        for cell in cells {
            let Ok(channel) = state.cells.channel(&cell) else { continue };
            match BackupKeysClient::new(channel).convert_backup_key(request.clone()).await {
                Ok(response) => return Ok(Response::new(response.into_inner())),
                Err(status) if status.code() == Code::DataLoss => {
                    failure = Status::data_loss(status.message())
                }
                Err(status) => {
                    failure = Status::unavailable(format!("cell {}: {}", cell.name, status.message()))
                }
            }
        }
        Err(failure)
    }
}

fn database_error(error: DbError) -> Status {
    tracing::warn!(error = %base_error::chain(&error), "failed to authorize a request for a backup key");
    Status::unavailable("the manager's database is unreachable")
}
