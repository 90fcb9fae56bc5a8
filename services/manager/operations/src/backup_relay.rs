//! Authorizes a dedicated cell's requests for its cluster's backup, and passes them on to a shared cell of its shard.
//!
//! Not here: the objects themselves (`cell-backup`), and the backup key (`backup_keys`).

use std::sync::Arc;
use std::time::Duration;

use base_ids::{CellId, ClusterId};
use base_net::limiter::{KeyedLimiter, KeyedPermit};
use fleet_pki::MemberSubject;
use fleet_rpc::backup_objects_client::BackupObjectsClient;
use fleet_rpc::backup_objects_server::BackupObjects;
use fleet_rpc::{AccessObjectRequest, AccessObjectResponse, MAX_BACKUP_MESSAGE_BYTES};
use manager_db::{CellRow, DbError};
use manager_lifecycle::LifecycleState;
use manager_lifecycle::cells::CellClients;
use tonic::{Request, Response, Status};

/// Enough for a flush, a restore, a rewrap and a few lists of restore points. Each call occupies a thread of a shared
/// cell.
const MAX_CALLS_PER_CELL: usize = 6;

/// Number of shared cells that are asked before a call fails. They all have the same bucket.
const MAX_ATTEMPTS: usize = 3;

/// Listing the largest backup takes a few hundred requests to the bucket.
const OBJECT_CALL_TIMEOUT: Duration = Duration::from_secs(120);

pub(crate) struct BackupRelay {
    state: Arc<LifecycleState>,
    calls: KeyedLimiter<CellId>,
    /// Objects have connections of their own, so that they do not delay the manager's calls.
    object_clients: CellClients,
}

impl BackupRelay {
    pub(crate) fn new(state: Arc<LifecycleState>) -> BackupRelay {
        let object_clients = CellClients::with_call_timeout(state.identity.clone(), OBJECT_CALL_TIMEOUT);
        BackupRelay { state, calls: KeyedLimiter::new(MAX_CALLS_PER_CELL), object_clients }
    }

    /// Checks that `caller` is a replica of the cluster. Returns a permit for the call, and the shared cells to ask.
    async fn authorize(
        &self,
        caller: CellId,
        cluster_id: &str,
    ) -> Result<(KeyedPermit<CellId>, Vec<CellRow>), Status> {
        let state = &self.state;
        let permit =
            self.calls.try_acquire(caller).ok_or_else(|| Status::resource_exhausted("too many calls"))?;
        let cluster: ClusterId =
            cluster_id.parse().map_err(|_| Status::invalid_argument("invalid cluster ID"))?;
        if !state.db.clusters_on_cell(caller).await.map_err(database_error)?.contains(&cluster) {
            return Err(Status::permission_denied(format!(
                "cell {caller} is not a replica of cluster {cluster}"
            )));
        }
        let mut cells = state.db.cells().await.map_err(database_error)?;
        let shard = cells.iter().find(|cell| cell.id == caller).map(|cell| cell.shard.clone());
        cells.retain(|cell| {
            Some(&cell.shard) == shard.as_ref() && !cell.dedicated && state.observed.can_write(cell.id)
        });
        // Spread the clusters over the shared cells.
        let first = cluster.as_uuid().as_u128().checked_rem(cells.len() as u128).unwrap_or(0);
        cells.rotate_left(first as usize);
        cells.truncate(MAX_ATTEMPTS);
        Ok((permit, cells))
    }
}

/// Returns the caller of a request, which must be a dedicated cell.
pub(crate) fn dedicated_caller<T>(request: &Request<T>) -> Result<CellId, Status> {
    let peer = base_mtls::peer(request)?;
    match MemberSubject::from_peer(&peer) {
        Some(subject) if subject.dedicated => Ok(CellId::from_uuid(*subject.id.as_uuid())),
        _ => Err(Status::permission_denied("only a dedicated cell may call this service")),
    }
}

#[tonic::async_trait]
impl BackupObjects for BackupRelay {
    async fn access_object(
        &self,
        request: Request<AccessObjectRequest>,
    ) -> Result<Response<AccessObjectResponse>, Status> {
        let caller = dedicated_caller(&request)?;
        let request = request.into_inner();
        let (_permit, cells) = self.authorize(caller, &request.cluster_id).await?;
        let mut failure = Status::unavailable("no shared cell is reachable");
        for cell in cells {
            let Ok(channel) = self.object_clients.channel(&cell) else { continue };
            let mut client =
                BackupObjectsClient::new(channel).max_decoding_message_size(MAX_BACKUP_MESSAGE_BYTES);
            match client.access_object(request.clone()).await {
                Ok(response) => return Ok(Response::new(response.into_inner())),
                Err(status) => failure = cell_error(&cell, &status),
            }
        }
        Err(failure)
    }
}

fn cell_error(cell: &CellRow, status: &Status) -> Status {
    Status::unavailable(format!("cell {}: {}", cell.name, status.message()))
}

pub(crate) fn database_error(error: DbError) -> Status {
    tracing::warn!(error = %base_error::chain(&error), "failed to authorize a request for a backup");
    Status::unavailable("the manager's database is unreachable")
}
