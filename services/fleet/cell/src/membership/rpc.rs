//! The manager's orders about a group's members (`proto/fleet/v1/membership.proto`).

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

use crate::Shared;
use crate::hosted::Hosted;
use crate::rpc::to_the_end;

type Answer<T> = Result<Response<T>, Status>;

pub(crate) struct MembershipService(pub(crate) Arc<Shared>);

impl MembershipService {
    async fn hosted(&self, cluster: &str) -> Result<Arc<Hosted>, Status> {
        let (cell, cluster) = (self.0.clone(), id(cluster)?);
        to_the_end(async move { cell.awake(cluster).await }).await?.ok_or_else(not_served)
    }
}

#[tonic::async_trait]
impl Membership for MembershipService {
    async fn get_membership(&self, request: Request<GetMembershipRequest>) -> Answer<GetMembershipResponse> {
        let hosted = self.hosted(&request.get_ref().cluster_id).await?;
        let (members, leads) = (hosted.group().membership(), hosted.group().leads_in().is_some());
        Ok(Response::new(GetMembershipResponse { version: members.version, leads, epoch: members.epoch }))
    }

    async fn set_voters(
        &self,
        request: Request<ChangeMembershipRequest>,
    ) -> Answer<ChangeMembershipResponse> {
        let request = request.into_inner();
        let hosted = self.hosted(&request.cluster_id).await?;
        let _awake = hosted.keep_awake();
        hosted.group().set_voters(request.version, &cells(&request)?).await.map_err(refuse)?;
        Ok(Response::new(ChangeMembershipResponse {}))
    }

    async fn remove_learners(
        &self,
        request: Request<ChangeMembershipRequest>,
    ) -> Answer<ChangeMembershipResponse> {
        let request = request.into_inner();
        let hosted = self.hosted(&request.cluster_id).await?;
        let _awake = hosted.keep_awake();
        hosted.group().remove_learners(request.version, &cells(&request)?).await.map_err(refuse)?;
        Ok(Response::new(ChangeMembershipResponse {}))
    }

    async fn transfer_leadership(
        &self,
        request: Request<TransferLeadershipRequest>,
    ) -> Answer<TransferLeadershipResponse> {
        let request = request.into_inner();
        // Nobody is woken for this.
        let hosted = self.0.cluster(id(&request.cluster_id)?).ok_or_else(not_served)?;
        hosted.group().transfer_leadership(id(&request.cell_id)?).await.map_err(refuse)?;
        Ok(Response::new(TransferLeadershipResponse {}))
    }

    async fn remove_replica(&self, request: Request<RemoveReplicaRequest>) -> Answer<RemoveReplicaResponse> {
        let request = request.into_inner();
        let (cell, cluster) = (self.0.clone(), id(&request.cluster_id)?);
        to_the_end(async move { super::remove_replica(&cell, cluster, request.generation).await }).await?;
        Ok(Response::new(RemoveReplicaResponse {}))
    }

    async fn list_recovered(&self, _: Request<ListRecoveredRequest>) -> Answer<ListRecoveredResponse> {
        let host = &self.0.host;
        let epochs = host.tenants().into_iter().filter_map(|tenant| {
            let epoch = u32::try_from(host.recovered(tenant)?).ok()?;
            Some((tenant.to_string(), epoch))
        });
        Ok(Response::new(ListRecoveredResponse { epochs: epochs.collect() }))
    }
}

fn id<T: FromStr<Err = ParseIdError>>(text: &str) -> Result<T, Status> {
    text.parse().map_err(|error: ParseIdError| Status::invalid_argument(error.to_string()))
}

fn cells(request: &ChangeMembershipRequest) -> Result<Vec<CellId>, Status> {
    request.cell_ids.iter().map(|cell| id(cell)).collect()
}

fn not_served() -> Status {
    Status::not_found("this cell does not serve that cluster")
}

fn refuse(error: MembershipError) -> Status {
    match error {
        MembershipError::NotLeader => Status::failed_precondition(error.to_string()),
        MembershipError::Busy | MembershipError::Stale { .. } => Status::aborted(error.to_string()),
        _ => Status::unavailable(error.to_string()),
    }
}
