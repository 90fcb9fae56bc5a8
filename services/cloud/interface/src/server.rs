//! The gRPC server for a provider. A shared cell may act for any cluster, and a dedicated cell only for its own.

use std::collections::HashMap;
use std::sync::Arc;

use base_ids::ClusterId;
use base_mtls::{ClientAuth, Peer};
use base_net::tasks::TaskGroup;
use tokio::net::TcpListener;
use tonic::transport::Server;
use tonic::{Request, Response, Status};

use crate::proto::provider_server::{Provider, ProviderServer};
use crate::{LoadBalancerSpec, MachineSpec, ServerIdentity, SharedCloud, WithoutNewMachines, convert, proto};

/// Maximum concurrent calls per connection. A cell uses one connection for thousands of clusters, and clouds
/// apply rate limits far below this.
const MAX_CONCURRENT_CALLS: usize = 64;

/// The common name that the fleet's CA issues only to cells.
const CELL_COMMON_NAME: &str = "cell";

/// Starts the organization in a dedicated cell's certificate. A manager that predates dedicated cells cannot
/// parse such a name, so it refuses the cell instead of sending it the fleet's secrets.
pub const DEDICATED_PREFIX: &str = "dedicated:";

/// Serves `cloud` over gRPC in a background task until `tasks` is stopped. Only cells are accepted.
pub fn serve(listener: TcpListener, identity: &ServerIdentity, cloud: SharedCloud, tasks: &TaskGroup) {
    let service = ProviderService { cloud, identity: identity.clone() };
    let server = Server::builder()
        .concurrency_limit_per_connection(MAX_CONCURRENT_CALLS)
        .add_service(ProviderServer::with_interceptor(service, cells_only));
    let incoming = identity.tls.incoming(listener, ClientAuth::Required);
    let stop = tasks.stopping();
    tasks.spawn_graceful(async move {
        let shutdown = async move { stop.cancelled().await };
        if let Err(error) = server.serve_with_incoming_shutdown(incoming, shutdown).await {
            tracing::error!(error = %base_error::chain(&error), "failed to serve the provider's gRPC API");
        }
    });
}

/// Rejects all callers except cells. Managers and gateways have certificates from the same CA, but these
/// calls cost money, and only cells record them in a ledger.
fn cells_only(request: Request<()>) -> Result<Request<()>, Status> {
    match base_mtls::peer(&request)?.role == CELL_COMMON_NAME {
        true => Ok(request),
        false => Err(Status::unauthenticated("only cells may call a cloud provider")),
    }
}

fn is_dedicated(peer: &Peer) -> bool {
    peer.organization.starts_with(DEDICATED_PREFIX)
}

struct ProviderService {
    cloud: SharedCloud,
    identity: ServerIdentity,
}

impl ProviderService {
    /// Returns the provider as `peer` may use it for `cluster`.
    ///
    /// # Errors
    /// `UNAUTHENTICATED` for a dedicated cell without a grant for the cluster. The caller retries, because its grant
    /// may still be on its way. `PERMISSION_DENIED` is reserved for the cloud's own credentials.
    fn authorize(&self, peer: &Peer, cluster: ClusterId) -> Result<SharedCloud, Status> {
        let grants = self.identity.grants.read();
        let Some(grants) = grants.as_ref().filter(|_| is_dedicated(peer)) else {
            return Ok(self.cloud.clone());
        };
        match peer.id.and_then(|id| grants.get(&id)).filter(|grant| grant.cluster == cluster) {
            Some(grant) if grant.may_create_machines => Ok(self.cloud.clone()),
            Some(_) => Ok(Arc::new(WithoutNewMachines(self.cloud.clone()))),
            None => Err(Status::unauthenticated(format!(
                "this dedicated cell has no grant for cluster {cluster}; a new grant takes a few seconds to arrive"
            ))),
        }
    }
}

#[tonic::async_trait]
impl Provider for ProviderService {
    async fn describe(
        &self,
        _: Request<proto::DescribeRequest>,
    ) -> Result<Response<proto::DescribeResponse>, Status> {
        Ok(Response::new(self.cloud.describe().await?.into()))
    }

    async fn create_machine(
        &self,
        request: Request<proto::CreateMachineRequest>,
    ) -> Result<Response<proto::CreateMachineResponse>, Status> {
        let peer = base_mtls::peer(&request)?;
        let spec: MachineSpec = request.into_inner().try_into()?;
        let cloud = self.authorize(&peer, spec.cluster)?;
        let machine = cloud.create_machine(&spec).await?;
        Ok(Response::new(proto::CreateMachineResponse { machine: Some(machine.into()) }))
    }

    async fn list_machines(
        &self,
        request: Request<proto::ListMachinesRequest>,
    ) -> Result<Response<proto::ListMachinesResponse>, Status> {
        let peer = base_mtls::peer(&request)?;
        let cluster = convert::parse_cluster_id(&request.get_ref().cluster_id)?;
        let cloud = self.authorize(&peer, cluster)?;
        let machines = cloud.list_machines(cluster).await?.into_iter().map(Into::into).collect();
        Ok(Response::new(proto::ListMachinesResponse { machines }))
    }

    async fn delete_machine(
        &self,
        request: Request<proto::DeleteMachineRequest>,
    ) -> Result<Response<proto::DeleteMachineResponse>, Status> {
        let (peer, request) = (base_mtls::peer(&request)?, request.into_inner());
        let cluster = convert::parse_cluster_id(&request.cluster_id)?;
        let cloud = self.authorize(&peer, cluster)?;
        cloud.delete_machine(cluster, &request.id).await?;
        Ok(Response::new(proto::DeleteMachineResponse {}))
    }

    async fn ensure_load_balancer(
        &self,
        request: Request<proto::EnsureLoadBalancerRequest>,
    ) -> Result<Response<proto::EnsureLoadBalancerResponse>, Status> {
        let peer = base_mtls::peer(&request)?;
        let mut spec: LoadBalancerSpec = request.into_inner().try_into()?;
        let cloud = self.authorize(&peer, spec.cluster)?;
        // A provider may trust the address of a target that names a machine, and reach other clusters' machines.
        if is_dedicated(&peer) && spec.targets.iter().any(|target| target.machine_id.is_some()) {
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
        let peer = base_mtls::peer(&request)?;
        let cluster = convert::parse_cluster_id(&request.get_ref().cluster_id)?;
        let cloud = self.authorize(&peer, cluster)?;
        let load_balancers = cloud.list_balancers(cluster).await?.into_iter().map(Into::into).collect();
        Ok(Response::new(proto::ListLoadBalancersResponse { load_balancers }))
    }

    async fn delete_load_balancer(
        &self,
        request: Request<proto::DeleteLoadBalancerRequest>,
    ) -> Result<Response<proto::DeleteLoadBalancerResponse>, Status> {
        let (peer, request) = (base_mtls::peer(&request)?, request.into_inner());
        let cluster = convert::parse_cluster_id(&request.cluster_id)?;
        let cloud = self.authorize(&peer, cluster)?;
        cloud.delete_balancer(cluster, &request.id).await?;
        Ok(Response::new(proto::DeleteLoadBalancerResponse {}))
    }
}
