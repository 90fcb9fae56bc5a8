//! Implements the service `Cell` of `proto/fleet/v1/fleet.proto`.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use base_ids::{ClusterId, Slug};
use base_net::pki::{CertificateAndKey, CertificateProfile};
use cell_backup::{cancel_for_deletion, handlers};
use cloud_controllers::NodePoolSpec;
use fleet_model::{ClusterDirectives, ClusterSpec};
use fleet_rpc::cell_server::Cell;
use fleet_rpc::{
    AssignClusterRequest, AssignClusterResponse, BackupPoint, CreateJoinTokenRequest,
    CreateJoinTokenResponse, DeleteJoinTokenRequest, DeleteJoinTokenResponse, DestroyBackupRequest,
    DestroyBackupResponse, DrainClusterRequest, DrainClusterResponse, GetStatsRequest, GetStatsResponse,
    HealthUpdate, IssueCredentialRequest, IssueCredentialResponse, IssueTokenRequest, IssueTokenResponse,
    ListJoinTokensRequest, ListJoinTokensResponse, ListRestorePointsRequest, ListRestorePointsResponse,
    RemoveClusterRequest, RemoveClusterResponse, ReportRequest, ReportResponse, RestoreClusterRequest,
    RestoreClusterResponse, RewrapKeysRequest, RewrapKeysResponse, RotateDataKeyRequest,
    RotateDataKeyResponse, StoreRequest, StoreResponse, VerifyRestorePointRequest, WakeClusterRequest,
    WakeClusterResponse, WatchHealthRequest,
};
use futures::stream::{BoxStream, StreamExt};
use tonic::{Request, Response, Status};

use crate::assignments::{
    AssignedReplica, ClusterAssignment, CredentialRevocation, ReplicaRole, StoredDescriptor,
};
use crate::error::run_to_completion;
use crate::lifecycle::keys;
use crate::maintenance::metrics;
use crate::replicas::access::AccessRules;
use crate::rpc::reports::replica_reports;
use crate::rpc::service::{CellService, parse_cluster_id, parse_cursor};
use crate::rpc::{descriptors, health, management, queries, quota, usage};

/// Maximum lifetime of a cluster credential.
const MAX_CREDENTIAL_LIFETIME: Duration = base_net::pki::YEAR;

/// Time that a request to drain a hibernated cluster waits for this replica to win the election.
const DRAIN_ELECTION_WAIT: Duration = Duration::from_secs(2);

#[tonic::async_trait]
impl Cell for CellService {
    async fn assign_cluster(
        &self,
        request: Request<AssignClusterRequest>,
    ) -> Result<Response<AssignClusterResponse>, Status> {
        let assignment = request
            .into_inner()
            .assignment
            .ok_or_else(|| Status::invalid_argument("assignment is required"))?;
        let stored = self.0.replicas.assignment(parse_cluster_id(&assignment.cluster_id)?);
        descriptors::check_history(stored.as_ref(), &assignment)?;
        let assignment = parse_assignment(assignment)?;
        if self.0.dedicated {
            self.0.occupancy.claim(assignment.cluster)?;
        }
        self.0.offer_access(assignment.cluster, AccessRules::of(&assignment));

        let cell = self.0.clone();
        let assigned = run_to_completion(async move {
            match cell.assign_hibernated(&assignment).await? {
                Some(ca_pem) => Ok(ca_pem),
                None => Ok(cell.assign(assignment).await?.plane().pki().ca_pem().to_owned()),
            }
        });
        Ok(Response::new(AssignClusterResponse { ca_pem: self.0.unless_stalled(assigned).await? }))
    }

    async fn list_descriptors(
        &self,
        request: Request<fleet_rpc::ListDescriptorsRequest>,
    ) -> Result<Response<fleet_rpc::ListDescriptorsResponse>, Status> {
        Ok(Response::new(descriptors::list(&self.0.replicas, request.get_ref())))
    }

    async fn remove_cluster(
        &self,
        request: Request<RemoveClusterRequest>,
    ) -> Result<Response<RemoveClusterResponse>, Status> {
        let id = parse_cluster_id(&request.into_inner().cluster_id)?;
        let cell = self.0.clone();
        self.0.unless_stalled(run_to_completion(async move { cell.remove(id).await })).await?;
        Ok(Response::new(RemoveClusterResponse {}))
    }

    async fn wake_cluster(
        &self,
        request: Request<WakeClusterRequest>,
    ) -> Result<Response<WakeClusterResponse>, Status> {
        self.hosted(&request.into_inner().cluster_id).await?;
        Ok(Response::new(WakeClusterResponse {}))
    }

    async fn issue_credential(
        &self,
        request: Request<IssueCredentialRequest>,
    ) -> Result<Response<IssueCredentialResponse>, Status> {
        let request = request.into_inner();
        let hosted = self.hosted(&request.cluster_id).await?;
        let lifetime = Duration::from_secs(request.lifetime_seconds).min(MAX_CREDENTIAL_LIFETIME);
        let pki = hosted.plane().pki();
        let profile = CertificateProfile {
            common_name: request.user,
            organizations: request.groups,
            client: true,
            lifetime,
            ..CertificateProfile::default()
        };
        let now = issued_at(request.issued_unix_ms);
        let issued = if request.public_key_der.is_empty() {
            pki.ca().issue_at(&profile, now)
        } else {
            let certificate = pki.ca().issue_for_key(&request.public_key_der, &profile, now);
            certificate.map(|cert_pem| CertificateAndKey { cert_pem, key_pem: String::new() })
        };
        let issued = issued.map_err(|error| Status::internal(error.to_string()))?;
        Ok(Response::new(IssueCredentialResponse {
            ca_pem: pki.ca_pem().to_owned(),
            cert_pem: issued.cert_pem,
            key_pem: issued.key_pem,
        }))
    }

    async fn create_join_token(
        &self,
        request: Request<CreateJoinTokenRequest>,
    ) -> Result<Response<CreateJoinTokenResponse>, Status> {
        let request = request.into_inner();
        let hosted = self.served(&request.cluster_id).await?;
        let create = management::create_join_token(&hosted, self.0.clock.now(), request);
        let created = hosted.frontend.run("creating a join token", create).await?;
        Ok(Response::new(created))
    }

    async fn list_join_tokens(
        &self,
        request: Request<ListJoinTokensRequest>,
    ) -> Result<Response<ListJoinTokensResponse>, Status> {
        let hosted = self.served(&request.into_inner().cluster_id).await?;
        let tokens =
            hosted.frontend.run("listing join tokens", management::list_join_tokens(&hosted)).await?;
        Ok(Response::new(ListJoinTokensResponse { tokens }))
    }

    async fn delete_join_token(
        &self,
        request: Request<DeleteJoinTokenRequest>,
    ) -> Result<Response<DeleteJoinTokenResponse>, Status> {
        let request = request.into_inner();
        let hosted = self.served(&request.cluster_id).await?;
        let found = hosted
            .frontend
            .run("deleting a join token", management::delete_join_token(&hosted, &request.id))
            .await?;
        Ok(Response::new(DeleteJoinTokenResponse { found }))
    }

    async fn repair_access(
        &self,
        request: Request<fleet_rpc::RepairAccessRequest>,
    ) -> Result<Response<fleet_rpc::RepairAccessResponse>, Status> {
        let hosted = self.served(&request.into_inner().cluster_id).await?;
        let api = hosted.manager_client();
        let repair = tenant_apiserver::repair_access(hosted.plane(), &api);
        let restored =
            hosted.frontend.run("repairing access", repair).await.map_err(management::unavailable)?;
        Ok(Response::new(fleet_rpc::RepairAccessResponse { restored }))
    }

    async fn issue_token(
        &self,
        request: Request<IssueTokenRequest>,
    ) -> Result<Response<IssueTokenResponse>, Status> {
        let request = request.into_inner();
        let hosted = self.hosted(&request.cluster_id).await?;
        let pki = hosted.plane().pki();
        let seconds = i64::try_from(request.lifetime_seconds).unwrap_or(i64::MAX);
        let now = self.0.clock.now();
        let session = tenant_auth::UserTokenSession {
            issued_seconds: (request.issued_unix_ms > 0).then_some(request.issued_unix_ms / 1000),
            seconds: i64::from(request.session_seconds),
        };
        let (token, expires_at) = tenant_auth::issue_session_token(
            pki.issuer(),
            &request.user,
            &request.groups,
            now,
            seconds,
            session,
        )
        .map_err(|error| Status::invalid_argument(error.to_string()))?;
        Ok(Response::new(IssueTokenResponse {
            token,
            ca_pem: pki.ca_pem().to_owned(),
            expires_at_seconds: expires_at.as_second(),
        }))
    }

    async fn drain_cluster(
        &self,
        request: Request<DrainClusterRequest>,
    ) -> Result<Response<DrainClusterResponse>, Status> {
        let DrainClusterRequest { cluster_id, generation } = request.into_inner();
        let hosted = self.hosted(&cluster_id).await?;
        let _awake = hosted.keep_awake();
        if hosted.manual_hibernation_reason().is_some() {
            // The group may have just been opened, and would hibernate again before a later attempt.
            let mut leadership = hosted.group().leadership();
            let _ = tokio::time::timeout(DRAIN_ELECTION_WAIT, leadership.wait_for(Option::is_some)).await;
        }
        let Some(term) = hosted.group().leader_term() else {
            return Err(Status::failed_precondition("this replica is not the cluster's leader"));
        };
        if generation != 0 && generation < hosted.assignment().generation {
            return Err(Status::aborted("the cluster has changed since this drain was requested"));
        }
        // Abandon any unfinished restore. The draining controller would otherwise wait for it, possibly
        // forever.
        let abandoned = cancel_for_deletion(&self.0.backups, &*hosted, term).await;
        abandoned.map_err(|error| Status::unavailable(error.to_string()))?;
        hosted.allow_loops();
        let drained = hosted.cloud_state().drain(hosted.group(), &self.0.clock, term, generation).await;
        let mut drained = drained.map_err(|error| Status::unavailable(error.to_string()))?;
        (drained.volume_bytes, drained.snapshot_bytes) = crate::rpc::billing::storage_bytes(&hosted);
        Ok(Response::new(drained))
    }

    async fn list_restore_points(
        &self,
        request: Request<ListRestorePointsRequest>,
    ) -> Result<Response<ListRestorePointsResponse>, Status> {
        handlers::list(&self.0.backups, &self.replicas(), parse_cluster_id(&request.into_inner().cluster_id)?)
            .await
            .map(Response::new)
    }

    async fn verify_restore_point(
        &self,
        request: Request<VerifyRestorePointRequest>,
    ) -> Result<Response<BackupPoint>, Status> {
        let request = request.into_inner();
        let id = parse_cluster_id(&request.cluster_id)?;
        if request.for_recovery {
            return handlers::verify_recovery(self.0.backups.clone(), Arc::new(self.replicas()), id)
                .await
                .map(Response::new);
        }
        handlers::verify(
            &self.0.backups,
            &self.replicas(),
            id,
            request.point,
            request.for_fork,
            request.fork_storage_mib,
        )
        .await
        .map(Response::new)
    }

    async fn restore_cluster(
        &self,
        request: Request<RestoreClusterRequest>,
    ) -> Result<Response<RestoreClusterResponse>, Status> {
        let request = request.into_inner();
        let hosted = self.served(&request.cluster_id).await?;
        handlers::restore(self.0.backups.clone(), hosted, request).await.map(Response::new)
    }

    async fn destroy_backup(
        &self,
        request: Request<DestroyBackupRequest>,
    ) -> Result<Response<DestroyBackupResponse>, Status> {
        let destroyed =
            handlers::destroy(&self.0.backups, parse_cluster_id(&request.into_inner().cluster_id)?).await?;
        Ok(Response::new(DestroyBackupResponse { destroyed }))
    }

    type WatchHealthStream = BoxStream<'static, Result<HealthUpdate, Status>>;

    async fn watch_health(
        &self,
        _: Request<WatchHealthRequest>,
    ) -> Result<Response<Self::WatchHealthStream>, Status> {
        Ok(Response::new(health::watch(self.0.clone()).map(Ok).boxed()))
    }

    async fn get_stats(&self, _: Request<GetStatsRequest>) -> Result<Response<GetStatsResponse>, Status> {
        let json = serde_json::to_string(&metrics::stats(&self.0));
        Ok(Response::new(GetStatsResponse {
            json: json.map_err(|error| Status::internal(error.to_string()))?,
        }))
    }

    async fn store(&self, request: Request<StoreRequest>) -> Result<Response<StoreResponse>, Status> {
        let request = request.into_inner();
        let hosted = self.hosted(&request.cluster_id).await?;
        quota::handle(&self.0, &hosted, &request).await.map(Response::new)
    }

    async fn get_usage(
        &self,
        request: Request<fleet_rpc::GetUsageRequest>,
    ) -> Result<Response<fleet_rpc::GetUsageResponse>, Status> {
        let usage = usage::describe(&self.0, parse_cluster_id(&request.into_inner().cluster_id)?)
            .ok_or_else(|| Status::not_found("this cell does not serve that cluster"))?;
        let json = serde_json::to_string(&usage).map_err(|error| Status::internal(error.to_string()))?;
        Ok(Response::new(fleet_rpc::GetUsageResponse { json }))
    }

    async fn query_cluster(
        &self,
        request: Request<fleet_rpc::QueryClusterRequest>,
    ) -> Result<Response<fleet_rpc::QueryClusterResponse>, Status> {
        let json = queries::handle(self, &request.into_inner()).await?;
        Ok(Response::new(fleet_rpc::QueryClusterResponse { json }))
    }

    async fn rotate_data_key(
        &self,
        request: Request<RotateDataKeyRequest>,
    ) -> Result<Response<RotateDataKeyResponse>, Status> {
        let hosted = self.hosted(&request.into_inner().cluster_id).await?;
        let host = self.0.host.clone();
        let rotate = async move {
            let _awake = hosted.keep_awake();
            host.rotate_key(hosted.id()).await?;
            // The audit events on the disk are still encrypted with the old key.
            hosted.audit.set_data_key(hosted.group().data_key());
            tracing::info!(cluster = %hosted.id(), "data key rotated");
            Ok(RotateDataKeyResponse {})
        };
        run_to_completion(rotate).await.map(Response::new)
    }

    async fn rewrap_keys(
        &self,
        request: Request<RewrapKeysRequest>,
    ) -> Result<Response<RewrapKeysResponse>, Status> {
        let after = request.into_inner().after.as_deref().map(parse_cursor).transpose()?;
        keys::rewrap(&self.0, after).await.map(Response::new)
    }

    async fn report(&self, request: Request<ReportRequest>) -> Result<Response<ReportResponse>, Status> {
        let requested_ids = request.into_inner().cluster_ids;
        let selected_ids: HashSet<ClusterId> =
            requested_ids.iter().filter_map(|id| id.parse().ok()).collect();
        let selected = self.0.replicas.select(|id, replica| {
            (!id.is_canary() && (requested_ids.is_empty() || selected_ids.contains(&id)))
                .then(|| replica.clone())
        });
        Ok(Response::new(ReportResponse {
            clusters: selected.iter().flat_map(replica_reports).collect(),
            providers: self.0.clouds.report(),
        }))
    }
}

/// Returns the issue time for a certificate: the manager's timestamp, or an earlier one at which the certificate is
/// already valid by this cell's clock. With a later one, the certificate would escape its revocation.
fn issued_at(unix_ms: i64) -> SystemTime {
    let now = SystemTime::now();
    match u64::try_from(unix_ms) {
        Ok(0) | Err(_) => now,
        Ok(unix_ms) => {
            let requested_time = SystemTime::UNIX_EPOCH + Duration::from_millis(unix_ms);
            requested_time.min(now + base_net::pki::BACKDATE)
        }
    }
}

fn parse_assignment(proto: fleet_rpc::Assignment) -> Result<ClusterAssignment, Status> {
    let invalid = |error: &dyn std::fmt::Display| Status::invalid_argument(error.to_string());
    let parse_replica = |proto: &fleet_rpc::Replica| -> Result<AssignedReplica, Status> {
        Ok(AssignedReplica {
            cell: proto.cell_id.parse().map_err(|error: base_ids::ParseIdError| invalid(&error))?,
            name: proto.cell_name.clone(),
            address: proto.cell_address.parse().map_err(|error| invalid(&error))?,
            role: match proto.role() {
                fleet_rpc::replica::Role::Member => ReplicaRole::Member,
                fleet_rpc::replica::Role::Joining => ReplicaRole::Joining,
                fleet_rpc::replica::Role::Leaving => ReplicaRole::Leaving,
            },
        })
    };

    Ok(ClusterAssignment {
        cluster: parse_cluster_id(&proto.cluster_id)?,
        name: proto.name.parse().map_err(|error| invalid(&error))?,
        organization: proto.organization.parse().map_err(|error| invalid(&error))?,
        kubernetes_version: proto.kubernetes_version,
        spec: ClusterSpec::from_json(&proto.spec_json).map_err(|error| invalid(&error))?,
        directives: Box::new(
            ClusterDirectives::from_json(&proto.directives_json).map_err(|error| invalid(&error))?,
        ),
        server_name: proto.server_name,
        gateway_addresses: proto
            .gateway_addresses
            .iter()
            .map(|address| address.parse().map_err(|error| invalid(&error)))
            .collect::<Result<_, _>>()?,
        generation: proto.generation,
        replicas: proto.replicas.iter().map(parse_replica).collect::<Result<_, _>>()?,
        may_create: proto.founding,
        recover_from_backup: proto.recover_from_backup,
        hibernated: proto.hibernated,
        quarantined: proto.quarantined,
        released_generation: proto.released_generation,
        descriptor: StoredDescriptor::new(proto.descriptor_json, proto.descriptor_signature),
        revocations: proto.revocations.into_iter().map(CredentialRevocation::from).collect(),
        provider: proto.provider,
        node_pools: proto.node_pools.into_iter().map(parse_node_pool).collect::<Result<_, _>>()?,
    })
}

fn parse_node_pool(proto: fleet_rpc::NodePool) -> Result<NodePoolSpec, Status> {
    let invalid = |error: base_ids::ParseIdError| Status::invalid_argument(error.to_string());
    // Validate the name, because it becomes part of machine names.
    let name: Slug = proto.name.parse().map_err(invalid)?;
    let to_taint = |proto_taint: fleet_rpc::Taint| cloud_interface::Taint {
        key: proto_taint.key,
        value: proto_taint.value,
        effect: proto_taint.effect,
    };
    let config = serde_json::from_str(&proto.config_json).map_err(|error| {
        Status::invalid_argument(format!("invalid configuration of node pool {name}: {error}"))
    })?;
    let machine_requests = match proto.machine_requests_json.as_str() {
        "" => Vec::new(),
        json => serde_json::from_str(json).map_err(|error| {
            Status::invalid_argument(format!("invalid machine requests of node pool {name}: {error}"))
        })?,
    };
    Ok(NodePoolSpec {
        config,
        machine_requests,
        id: proto.id.parse().map_err(invalid)?,
        name: name.to_string(),
        size: proto.size,
        machine_type: proto.machine_type,
        labels: proto.labels.into_iter().collect(),
        taints: proto.taints.into_iter().map(to_taint).collect(),
        deleting: proto.deleting,
        provider: proto.provider,
    })
}
