//! The gRPC server for a provider. A cell may act only for the clusters that it hosts, and only in the account that
//! their grants name. Managers send the grants, and make the calls about a whole account.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use base_ids::{ClusterId, FleetMemberId};
use base_mtls::ClientAuth;
use base_net::tasks::TaskGroup;
use serde::de::DeserializeOwned;
use tokio::net::TcpListener;
use tonic::metadata::MetadataMap;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Server;
use tonic::{Request, Response, Status};

use crate::convert::{CLAIM_KEY, SCOPE_KEY, parse_json, to_json};
use crate::proto::provider_server::{Provider, ProviderServer};
use crate::redacting::in_redacted_scope;
use crate::{
    CallScope, CloudError, ClusterClaim, ClusterGrant, DesiredResource, InventoryItem, LoadBalancerSpec,
    MachineSpec, ResourceKind, ResourceSpec, ServerIdentity, SharedCloud, SnapshotSetSpec,
    WithoutNewMachines, convert, filter_boot_log, proto,
};

/// Maximum concurrent calls per connection. A cell uses one connection for thousands of clusters, and clouds
/// apply rate limits far below this.
const MAX_CONCURRENT_CALLS: usize = 64;

/// It fits a load balancer with 10,000 targets. A hostile request takes a hundred times its size once it is decoded.
const MAX_REQUEST_BYTES: usize = 1 << 20;

/// HTTP/2 keep-alive interval and timeout. They close the connections of a member whose machine went down.
const KEEP_ALIVE: Duration = Duration::from_secs(20);

/// The common names that the fleet's CA issues only to cells and to managers.
const CELL_COMMON_NAME: &str = "cell";
const MANAGER_COMMON_NAME: &str = "manager";

/// Serves `cloud` over gRPC in a background task until `tasks` is stopped. Only cells and managers are accepted.
pub fn serve(listener: TcpListener, identity: &ServerIdentity, cloud: SharedCloud, tasks: &TaskGroup) {
    let service = ProviderService { cloud, identity: identity.clone() };
    let service = ProviderServer::new(service).max_decoding_message_size(MAX_REQUEST_BYTES);
    let server = Server::builder()
        .http2_keepalive_interval(Some(KEEP_ALIVE))
        .http2_keepalive_timeout(Some(KEEP_ALIVE))
        .concurrency_limit_per_connection(MAX_CONCURRENT_CALLS)
        .layer(base_telemetry::TracedServerLayer)
        .add_service(InterceptedService::new(service, cells_and_managers_only));
    let incoming = identity.tls.incoming(listener, ClientAuth::Required);
    let stop = tasks.stopping();
    tasks.spawn_graceful(async move {
        let shutdown = async move { stop.cancelled().await };
        if let Err(error) = server.serve_with_incoming_shutdown(incoming, shutdown).await {
            tracing::error!(error = %base_error::chain(&error), "failed to serve the provider's gRPC API");
        }
    });
}

/// Rejects gateways and other providers, which have certificates from the same CA, before their message is read.
fn cells_and_managers_only(request: Request<()>) -> Result<Request<()>, Status> {
    Caller::of(&request).map(|_| request)
}

enum Caller {
    Cell(CallingCell),
    /// A manager, with the scope that it names.
    Manager(CallScope),
}

struct CallingCell {
    id: FleetMemberId,
    claim: Option<ClusterClaim>,
}

impl Caller {
    fn of<T>(request: &Request<T>) -> Result<Caller, Status> {
        let peer = base_mtls::peer(request)?;
        match (peer.role.as_str(), peer.id) {
            (CELL_COMMON_NAME, Some(id)) => {
                Ok(Caller::Cell(CallingCell { id, claim: parse_metadata(request.metadata(), CLAIM_KEY)? }))
            }
            (MANAGER_COMMON_NAME, _) => {
                let scope: CallScope = parse_metadata(request.metadata(), SCOPE_KEY)?.unwrap_or_default();
                if let Some(role) = &scope.access.role
                    && !scope.organization.is_some_and(|organization| role.belongs_to(organization))
                {
                    return Err(Status::invalid_argument("the external ID belongs to another organization"));
                }
                Ok(Caller::Manager(scope))
            }
            _ => Err(Status::unauthenticated("only cells and managers may call a cloud provider")),
        }
    }

    /// Admits only cells. These calls cost money, and only cells record them in a ledger.
    fn cell(self) -> Result<CallingCell, Status> {
        match self {
            Caller::Cell(cell) => Ok(cell),
            Caller::Manager(_) => Err(Status::unauthenticated("only cells may make this call")),
        }
    }

    /// Admits only managers, and returns the scope of the call.
    fn manager(self) -> Result<CallScope, Status> {
        match self {
            Caller::Cell(_) => Err(Status::unauthenticated("only managers may make this call")),
            Caller::Manager(scope) => Ok(scope),
        }
    }
}

fn parse_metadata<T: DeserializeOwned>(
    metadata: &MetadataMap,
    key: &'static str,
) -> Result<Option<T>, Status> {
    let Some(value) = metadata.get_bin(key) else { return Ok(None) };
    let parsed = value.to_bytes().ok().and_then(|bytes| serde_json::from_slice(&bytes).ok());
    parsed.map(Some).ok_or_else(|| Status::invalid_argument(format!("the metadata {key} is malformed")))
}

struct ProviderService {
    cloud: SharedCloud,
    identity: ServerIdentity,
}

impl ProviderService {
    /// Returns the grant with which `cell` may act for `cluster`.
    ///
    /// # Errors
    /// `UNAUTHENTICATED` if there is none. The cell retries, because its grant may still be on its way.
    /// `PERMISSION_DENIED` is reserved for the cloud's own credentials.
    fn grant(&self, cell: &CallingCell, cluster: ClusterId) -> Result<ClusterGrant, Status> {
        let min_revision = cell.claim.map_or(0, |claim| claim.accounts_revision);
        let grant = self.identity.grants.get(cluster);
        let grant =
            grant.filter(|grant| grant.cells.contains(&cell.id) && grant.accounts_revision >= min_revision);
        let grant = grant.ok_or_else(|| {
            Status::unauthenticated(format!(
                "this cell has no grant for cluster {cluster}; a new grant takes a few seconds to arrive"
            ))
        })?;

        base_telemetry::record_cluster(cluster);
        Ok(grant)
    }

    /// Returns the provider as the holder of `grant` may use it.
    fn with_grant(&self, grant: &ClusterGrant) -> SharedCloud {
        let cloud = in_redacted_scope(&self.cloud, &grant.scope);
        let allowed = self.identity.machines_only_for.read();
        let is_listed = allowed.as_ref().is_none_or(|names| names.contains(&grant.organization_name));
        if is_listed && !grant.is_denied { cloud } else { Arc::new(WithoutNewMachines(cloud)) }
    }

    fn for_cell(&self, cell: &CallingCell, cluster: ClusterId) -> Result<SharedCloud, Status> {
        Ok(self.with_grant(&self.grant(cell, cluster)?))
    }

    fn for_manager(&self, caller: Caller) -> Result<SharedCloud, Status> {
        let scope = caller.manager()?;
        if let Some(organization) = scope.organization {
            base_telemetry::record_organization(organization);
        }
        Ok(in_redacted_scope(&self.cloud, &scope))
    }

    fn for_either(&self, caller: Caller, cluster: ClusterId) -> Result<SharedCloud, Status> {
        match caller {
            Caller::Cell(cell) => self.for_cell(&cell, cluster),
            manager @ Caller::Manager(_) => {
                base_telemetry::record_cluster(cluster);
                self.for_manager(manager)
            }
        }
    }
}

/// Lets `spec` name another cluster's snapshot only if `grant` lists it with that owner. A volume that exists no longer
/// needs its snapshot, so without a grant the call goes on as one that can create nothing.
async fn check_snapshot_grant(
    cloud: &SharedCloud,
    grant: &ClusterGrant,
    spec: &mut ResourceSpec,
) -> Result<(), CloudError> {
    let DesiredResource::Volume(volume) = &mut spec.desired else { return Ok(()) };
    let Some(owner) = volume.snapshot_owner.filter(|owner| *owner != spec.cluster) else { return Ok(()) };
    let snapshot_id = volume.snapshot_id.clone().unwrap_or_default();
    if grant.snapshots.get(&snapshot_id) == Some(&owner) {
        return Ok(());
    }

    volume.snapshot_id = None;
    volume.snapshot_owner = None;
    if spec.id.is_none() {
        let volumes = cloud.list_resources(spec.cluster, ResourceKind::Volume).await?;
        let existing = volumes.into_iter().find(|listed| listed.client_token == spec.client_token);
        let existing = existing.ok_or_else(|| {
            CloudError::Invalid(format!(
                "this cluster has no grant for snapshot {snapshot_id:?}; a new grant takes a few seconds to arrive"
            ))
        })?;
        spec.id = Some(existing.id);
    }
    Ok(())
}

#[tonic::async_trait]
impl Provider for ProviderService {
    async fn describe(
        &self,
        request: Request<proto::DescribeRequest>,
    ) -> Result<Response<proto::DescribeResponse>, Status> {
        let cloud = match Caller::of(&request)? {
            // The zones depend on the cluster's account.
            Caller::Cell(cell) => match cell.claim {
                Some(claim) => self.for_cell(&cell, claim.cluster)?,
                None => self.cloud.clone(),
            },
            manager @ Caller::Manager(_) => self.for_manager(manager)?,
        };
        Ok(Response::new(cloud.describe().await?.into()))
    }

    async fn create_machine(
        &self,
        request: Request<proto::CreateMachineRequest>,
    ) -> Result<Response<proto::CreateMachineResponse>, Status> {
        let cell = Caller::of(&request)?.cell()?;
        let spec: MachineSpec = request.into_inner().try_into()?;
        let cloud = self.for_cell(&cell, spec.cluster)?;
        let machine = cloud.create_machine(&spec).await?;
        Ok(Response::new(proto::CreateMachineResponse { machine: Some(machine.into()) }))
    }

    async fn list_machines(
        &self,
        request: Request<proto::ListMachinesRequest>,
    ) -> Result<Response<proto::ListMachinesResponse>, Status> {
        let cell = Caller::of(&request)?.cell()?;
        let cluster = convert::parse_cluster_id(&request.get_ref().cluster_id)?;
        let cloud = self.for_cell(&cell, cluster)?;
        let machines = cloud.list_machines(cluster).await?.into_iter().map(Into::into).collect();
        Ok(Response::new(proto::ListMachinesResponse { machines }))
    }

    async fn delete_machine(
        &self,
        request: Request<proto::DeleteMachineRequest>,
    ) -> Result<Response<proto::DeleteMachineResponse>, Status> {
        let cell = Caller::of(&request)?.cell()?;
        let request = request.into_inner();
        let cluster = convert::parse_cluster_id(&request.cluster_id)?;
        let cloud = self.for_cell(&cell, cluster)?;
        cloud.delete_machine(cluster, &request.id).await?;
        Ok(Response::new(proto::DeleteMachineResponse {}))
    }

    async fn reboot_machine(
        &self,
        request: Request<proto::RebootMachineRequest>,
    ) -> Result<Response<proto::RebootMachineResponse>, Status> {
        let cell = Caller::of(&request)?.cell()?;
        let request = request.into_inner();
        let cluster = convert::parse_cluster_id(&request.cluster_id)?;
        let cloud = self.for_cell(&cell, cluster)?;
        cloud.reboot_machine(cluster, &request.id).await?;
        Ok(Response::new(proto::RebootMachineResponse {}))
    }

    async fn get_boot_log(
        &self,
        request: Request<proto::GetBootLogRequest>,
    ) -> Result<Response<proto::GetBootLogResponse>, Status> {
        let cell = Caller::of(&request)?.cell()?;
        let request = request.into_inner();
        let cluster = convert::parse_cluster_id(&request.cluster_id)?;
        let cloud = self.for_cell(&cell, cluster)?;
        let log = filter_boot_log(&cloud.boot_log(cluster, &request.id).await?);
        Ok(Response::new(proto::GetBootLogResponse { log }))
    }

    async fn ensure_load_balancer(
        &self,
        request: Request<proto::EnsureLoadBalancerRequest>,
    ) -> Result<Response<proto::EnsureLoadBalancerResponse>, Status> {
        let cell = Caller::of(&request)?.cell()?;
        let mut spec: LoadBalancerSpec = request.into_inner().try_into()?;
        let grant = self.grant(&cell, spec.cluster)?;
        let cloud = self.with_grant(&grant);

        // An existing load balancer keeps following its Service.
        if grant.is_denied {
            let existing = cloud.list_balancers(spec.cluster).await?;
            if existing.iter().all(|balancer| balancer.client_token != spec.client_token) {
                let reason = "the operator has not enabled its load balancers for this organization";
                return Err(CloudError::Unsupported(reason.to_owned()).into());
            }
        }

        // A provider may trust the address of a target that names a machine, and reach other clusters' machines.
        if spec.targets.iter().any(|target| target.machine_id.is_some()) {
            let machines = cloud.list_machines(spec.cluster).await?;
            let addresses: HashMap<_, _> =
                machines.iter().map(|machine| (&machine.id, &machine.addresses)).collect();
            spec.targets.retain(|target| match &target.machine_id {
                Some(id) => addresses.get(id).is_some_and(|own| own.contains(&target.address)),
                None => true,
            });
        }

        let balancer = cloud.ensure_balancer(&spec).await?;
        Ok(Response::new(proto::EnsureLoadBalancerResponse { load_balancer: Some(balancer.into()) }))
    }

    async fn list_load_balancers(
        &self,
        request: Request<proto::ListLoadBalancersRequest>,
    ) -> Result<Response<proto::ListLoadBalancersResponse>, Status> {
        let cell = Caller::of(&request)?.cell()?;
        let cluster = convert::parse_cluster_id(&request.get_ref().cluster_id)?;
        let cloud = self.for_cell(&cell, cluster)?;
        let load_balancers = cloud.list_balancers(cluster).await?.into_iter().map(Into::into).collect();
        Ok(Response::new(proto::ListLoadBalancersResponse { load_balancers }))
    }

    async fn delete_load_balancer(
        &self,
        request: Request<proto::DeleteLoadBalancerRequest>,
    ) -> Result<Response<proto::DeleteLoadBalancerResponse>, Status> {
        let cell = Caller::of(&request)?.cell()?;
        let request = request.into_inner();
        let cluster = convert::parse_cluster_id(&request.cluster_id)?;
        let cloud = self.for_cell(&cell, cluster)?;
        cloud.delete_balancer(cluster, &request.id).await?;
        Ok(Response::new(proto::DeleteLoadBalancerResponse {}))
    }

    async fn ensure_resource(
        &self,
        request: Request<proto::EnsureResourceRequest>,
    ) -> Result<Response<proto::EnsureResourceResponse>, Status> {
        let cell = Caller::of(&request)?.cell()?;
        let mut spec: ResourceSpec = parse_json(&request.get_ref().json)?;
        spec.tags = convert::parse_tags(spec.tags)?;
        let grant = self.grant(&cell, spec.cluster)?;
        let cloud = self.with_grant(&grant);
        check_snapshot_grant(&cloud, &grant, &mut spec).await?;
        let json = to_json(&cloud.ensure_resource(&spec).await?);
        Ok(Response::new(proto::EnsureResourceResponse { json }))
    }

    async fn ensure_snapshot_set(
        &self,
        request: Request<proto::EnsureSnapshotSetRequest>,
    ) -> Result<Response<proto::EnsureSnapshotSetResponse>, Status> {
        let cell = Caller::of(&request)?.cell()?;
        let mut spec: SnapshotSetSpec = parse_json(&request.get_ref().json)?;
        spec.tags = convert::parse_tags(spec.tags)?;
        let cloud = self.for_cell(&cell, spec.cluster)?;
        let json = to_json(&cloud.ensure_snapshot_set(&spec).await?);
        Ok(Response::new(proto::EnsureSnapshotSetResponse { json }))
    }

    async fn list_resources(
        &self,
        request: Request<proto::ListResourcesRequest>,
    ) -> Result<Response<proto::ListResourcesResponse>, Status> {
        let caller = Caller::of(&request)?;
        let request = request.into_inner();
        let cluster = convert::parse_cluster_id(&request.cluster_id)?;
        let kind: ResourceKind = parse_json(&request.kind_json)?;
        let cloud = self.for_either(caller, cluster)?;
        let json = to_json(&cloud.list_resources(cluster, kind).await?);
        Ok(Response::new(proto::ListResourcesResponse { json }))
    }

    async fn delete_resource(
        &self,
        request: Request<proto::DeleteResourceRequest>,
    ) -> Result<Response<proto::DeleteResourceResponse>, Status> {
        let caller = Caller::of(&request)?;
        let request = request.into_inner();
        let cluster = convert::parse_cluster_id(&request.cluster_id)?;
        let kind: ResourceKind = parse_json(&request.kind_json)?;
        let cloud = self.for_either(caller, cluster)?;
        cloud.delete_resource(cluster, kind, &request.id).await?;
        Ok(Response::new(proto::DeleteResourceResponse {}))
    }

    async fn hand_over_volume(
        &self,
        request: Request<proto::HandOverVolumeRequest>,
    ) -> Result<Response<proto::HandOverVolumeResponse>, Status> {
        let cloud = self.for_manager(Caller::of(&request)?)?;
        let request = request.into_inner();
        let cluster = convert::parse_cluster_id(&request.cluster_id)?;
        base_telemetry::record_cluster(cluster);
        cloud.hand_over_volume(cluster, &request.id).await?;
        Ok(Response::new(proto::HandOverVolumeResponse {}))
    }

    async fn check_account(
        &self,
        request: Request<proto::CheckAccountRequest>,
    ) -> Result<Response<proto::CheckAccountResponse>, Status> {
        let cloud = self.for_manager(Caller::of(&request)?)?;
        Ok(Response::new(proto::CheckAccountResponse { json: to_json(&cloud.check_account().await?) }))
    }

    async fn list_inventory(
        &self,
        request: Request<proto::ListInventoryRequest>,
    ) -> Result<Response<proto::ListInventoryResponse>, Status> {
        let cloud = self.for_manager(Caller::of(&request)?)?;
        Ok(Response::new(proto::ListInventoryResponse { json: to_json(&cloud.list_inventory().await?) }))
    }

    async fn delete_inventory_item(
        &self,
        request: Request<proto::DeleteInventoryItemRequest>,
    ) -> Result<Response<proto::DeleteInventoryItemResponse>, Status> {
        let cloud = self.for_manager(Caller::of(&request)?)?;
        let item: InventoryItem = parse_json(&request.get_ref().json)?;
        cloud.delete_inventory_item(&item).await?;
        Ok(Response::new(proto::DeleteInventoryItemResponse {}))
    }

    async fn update_grants(
        &self,
        request: Request<proto::UpdateGrantsRequest>,
    ) -> Result<Response<proto::UpdateGrantsResponse>, Status> {
        Caller::of(&request)?.manager()?;
        let json = request.into_inner().json;
        let grants = &self.identity.grants;
        if !json.is_empty() {
            grants.replace(parse_json(&json)?).await;
        }
        Ok(Response::new(proto::UpdateGrantsResponse { json: to_json(&grants.digests()) }))
    }
}
