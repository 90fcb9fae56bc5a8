//! Handles the manager's membership requests (`proto/fleet/v1/membership.proto`).

use std::str::FromStr;
use std::sync::Arc;

use base_ids::{CellId, ParseIdError};
use fleet_rpc::membership_server::Membership;
use fleet_rpc::{
    ChangeMembershipRequest, ChangeMembershipResponse, GetMembershipRequest, GetMembershipResponse,
    ListRecoveredRequest, ListRecoveredResponse, RemoveReplicaRequest, RemoveReplicaResponse,
    TransferLeadershipRequest, TransferLeadershipResponse,
};
use store_raft::MembershipError;
use tonic::{Request, Response, Status};

use crate::CellState;
use crate::hosted::HostedCluster;
use crate::rpc::run_to_completion;

type RpcResult<T> = Result<Response<T>, Status>;

pub(crate) struct MembershipService(pub(crate) Arc<CellState>);

impl MembershipService {
    async fn hosted(&self, cluster: &str) -> Result<Arc<HostedCluster>, Status> {
        let (cell, cluster) = (self.0.clone(), parse_id(cluster)?);
        run_to_completion(async move { cell.get_or_wake(cluster).await }).await?.ok_or_else(not_served)
    }
}

#[tonic::async_trait]
impl Membership for MembershipService {
    async fn get_membership(
        &self,
        request: Request<GetMembershipRequest>,
    ) -> RpcResult<GetMembershipResponse> {
        let hosted = self.hosted(&request.get_ref().cluster_id).await?;
        let (members, is_leader) = (hosted.group().membership(), hosted.group().leader_term().is_some());
        Ok(Response::new(GetMembershipResponse {
            version: members.version,
            leads: is_leader,
            epoch: members.epoch,
        }))
    }

    async fn set_voters(
        &self,
        request: Request<ChangeMembershipRequest>,
    ) -> RpcResult<ChangeMembershipResponse> {
        let request = request.into_inner();
        let hosted = self.hosted(&request.cluster_id).await?;
        let _awake = hosted.keep_awake();
        hosted.group().set_voters(request.version, &parse_cell_ids(&request)?).await.map_err(to_status)?;
        Ok(Response::new(ChangeMembershipResponse {}))
    }

    async fn remove_learners(
        &self,
        request: Request<ChangeMembershipRequest>,
    ) -> RpcResult<ChangeMembershipResponse> {
        let request = request.into_inner();
        let hosted = self.hosted(&request.cluster_id).await?;
        let _awake = hosted.keep_awake();
        hosted
            .group()
            .remove_learners(request.version, &parse_cell_ids(&request)?)
            .await
            .map_err(to_status)?;
        Ok(Response::new(ChangeMembershipResponse {}))
    }

    async fn transfer_leadership(
        &self,
        request: Request<TransferLeadershipRequest>,
    ) -> RpcResult<TransferLeadershipResponse> {
        let request = request.into_inner();
        // Do not wake a hibernated cluster for this.
        let hosted = self.0.cluster(parse_id(&request.cluster_id)?).ok_or_else(not_served)?;
        hosted.group().transfer_leadership(parse_id(&request.cell_id)?).await.map_err(to_status)?;
        Ok(Response::new(TransferLeadershipResponse {}))
    }

    async fn remove_replica(
        &self,
        request: Request<RemoveReplicaRequest>,
    ) -> RpcResult<RemoveReplicaResponse> {
        let request = request.into_inner();
        let (cell, cluster) = (self.0.clone(), parse_id(&request.cluster_id)?);
        run_to_completion(async move { super::remove_replica(&cell, cluster, request.generation).await })
            .await?;
        Ok(Response::new(RemoveReplicaResponse {}))
    }

    async fn list_recovered(&self, _: Request<ListRecoveredRequest>) -> RpcResult<ListRecoveredResponse> {
        let host = &self.0.host;
        let epochs = host.tenants().into_iter().filter_map(|tenant| {
            let epoch = u32::try_from(host.recovered_epoch(tenant)?).ok()?;
            Some((tenant.to_string(), epoch))
        });
        Ok(Response::new(ListRecoveredResponse { epochs: epochs.collect() }))
    }
}

fn parse_id<T: FromStr<Err = ParseIdError>>(text: &str) -> Result<T, Status> {
    text.parse().map_err(|error: ParseIdError| Status::invalid_argument(error.to_string()))
}

fn parse_cell_ids(request: &ChangeMembershipRequest) -> Result<Vec<CellId>, Status> {
    request.cell_ids.iter().map(|cell| parse_id(cell)).collect()
}

fn not_served() -> Status {
    Status::not_found("this cell does not serve that cluster")
}

fn to_status(error: MembershipError) -> Status {
    match error {
        MembershipError::NotLeader => Status::failed_precondition(error.to_string()),
        MembershipError::Busy | MembershipError::Stale { .. } => Status::aborted(error.to_string()),
        _ => Status::unavailable(error.to_string()),
    }
}
