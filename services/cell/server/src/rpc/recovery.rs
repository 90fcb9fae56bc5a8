//! Handles the manager's recovery requests (`proto/fleet/v1/recovery.proto`).

use std::sync::Arc;

use fleet_rpc::recovery_server::Recovery;
use fleet_rpc::{
    AcceptStateRequest, AcceptStateResponse, ForceNewGroupRequest, ForceNewGroupResponse, GetStartRequest,
    GetStartResponse, InspectReplicaRequest, InspectReplicaResponse, KeepCopyRequest, KeepCopyResponse,
    PublishReplacementRequest, PublishReplacementResponse, SetAsideReplicaRequest, SetAsideReplicaResponse,
};
use tonic::{Request, Response, Status};

use crate::error::run_to_completion;
use crate::lifecycle::divergence;
use crate::lifecycle::recovery::ExpectedReplica;
use crate::rpc::service::parse_cluster_id;
use crate::state::CellState;

pub(crate) struct RecoveryService(pub(crate) Arc<CellState>);

#[tonic::async_trait]
impl Recovery for RecoveryService {
    async fn get_start(&self, _: Request<GetStartRequest>) -> Result<Response<GetStartResponse>, Status> {
        Ok(Response::new(GetStartResponse { start_id: self.0.peers.start_id() }))
    }

    async fn inspect_replica(
        &self,
        request: Request<InspectReplicaRequest>,
    ) -> Result<Response<InspectReplicaResponse>, Status> {
        let cell = &self.0;
        let id = parse_cluster_id(&request.get_ref().cluster_id)?;
        if cell.has_lost_data(id) {
            return Ok(Response::new(InspectReplicaResponse::default()));
        }
        if let Some(message) = cell.replicas.state(id).missing_key() {
            return Err(Status::failed_precondition(message));
        }

        let position = cell.host.last_log_position(id);
        let response = position.map(|(last_term, last_index)| InspectReplicaResponse {
            has_data: true,
            last_term,
            last_index,
            revision: cell.applied_revision(id),
            recovered_epoch: cell.host.recovered_epoch(id).map_or(0, to_wire_epoch),
            is_tied: divergence::is_tied(cell, id),
        });
        Ok(Response::new(response.unwrap_or_default()))
    }

    async fn force_new_group(
        &self,
        request: Request<ForceNewGroupRequest>,
    ) -> Result<Response<ForceNewGroupResponse>, Status> {
        let ForceNewGroupRequest { cluster_id, epoch, generation, revision, ends_tie } = request.into_inner();
        let id = parse_cluster_id(&cluster_id)?;
        let expected = ExpectedReplica { epoch: epoch.into(), generation, revision, is_tied: ends_tie };

        let cell = self.0.clone();
        let epoch = run_to_completion(async move { Ok(cell.force_new_group(id, expected).await) }).await??;
        Ok(Response::new(ForceNewGroupResponse { epoch: to_wire_epoch(epoch) }))
    }

    async fn keep_copy(
        &self,
        request: Request<KeepCopyRequest>,
    ) -> Result<Response<KeepCopyResponse>, Status> {
        let id = parse_cluster_id(&request.get_ref().cluster_id)?;
        let cell = self.0.clone();
        run_to_completion(async move { Ok(divergence::keep_tied_copy(&cell, id).await) }).await??;
        Ok(Response::new(KeepCopyResponse {}))
    }

    async fn accept_state(
        &self,
        request: Request<AcceptStateRequest>,
    ) -> Result<Response<AcceptStateResponse>, Status> {
        let id = parse_cluster_id(&request.get_ref().cluster_id)?;
        let cell = self.0.clone();
        if request.get_ref().has_left {
            run_to_completion(async move { Ok(cell.dismiss_copies(id).await) }).await??;
        } else {
            run_to_completion(async move { Ok(cell.accept_state(id).await) }).await??;
        }
        Ok(Response::new(AcceptStateResponse {}))
    }

    async fn publish_replacement(
        &self,
        request: Request<PublishReplacementRequest>,
    ) -> Result<Response<PublishReplacementResponse>, Status> {
        let PublishReplacementRequest { cluster_id, replaced_cell_id, notice } = request.into_inner();
        let id = parse_cluster_id(&cluster_id)?;
        let replaced =
            replaced_cell_id.parse().map_err(|_| Status::invalid_argument("the cell ID must be a UUID"))?;
        if self.0.replicas.assignment(id).is_none() {
            return Err(Status::failed_precondition("the cluster is not assigned to this cell"));
        }

        let published = self.0.backups.publish_replacement(id, replaced, notice.to_vec()).await;
        published.map_err(|error| Status::unavailable(base_error::chain(&error).to_string()))?;
        Ok(Response::new(PublishReplacementResponse {}))
    }

    async fn set_aside_replica(
        &self,
        request: Request<SetAsideReplicaRequest>,
    ) -> Result<Response<SetAsideReplicaResponse>, Status> {
        let SetAsideReplicaRequest { cluster_id, generation, dry_run } = request.into_inner();
        let id = parse_cluster_id(&cluster_id)?;

        let cell = self.0.clone();
        run_to_completion(async move { Ok(cell.set_aside(id, generation, dry_run).await) }).await??;
        Ok(Response::new(SetAsideReplicaResponse {}))
    }
}

/// An epoch has 16 bits, so it always fits.
fn to_wire_epoch(epoch: u64) -> u32 {
    u32::try_from(epoch).unwrap_or(u32::MAX)
}
