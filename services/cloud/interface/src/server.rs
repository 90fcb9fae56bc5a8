//! The gRPC server for a provider.

use base_mtls::{ClientAuth, TlsIdentity};
use base_net::tasks::TaskGroup;
use tokio::net::TcpListener;
use tonic::transport::Server;
use tonic::{Request, Response, Status};

use crate::proto::provider_server::{Provider, ProviderServer};
use crate::{SharedCloud, convert, proto};

/// Maximum concurrent calls per connection. A cell uses one connection for thousands of clusters, and clouds
/// apply rate limits far below this.
const MAX_CONCURRENT_CALLS: usize = 64;

/// The common name that the fleet's CA issues only to cells.
const CELL_COMMON_NAME: &str = "cell";

/// Serves `cloud` over gRPC in a background task until `tasks` is stopped. Only cells are accepted.
pub fn serve(listener: TcpListener, identity: &TlsIdentity, cloud: SharedCloud, tasks: &TaskGroup) {
    let server = Server::builder()
        .concurrency_limit_per_connection(MAX_CONCURRENT_CALLS)
        .add_service(ProviderServer::with_interceptor(ProviderService(cloud), cells_only));
    let incoming = identity.incoming(listener, ClientAuth::Required);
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

struct ProviderService(SharedCloud);

#[tonic::async_trait]
impl Provider for ProviderService {
    async fn describe(
        &self,
        _: Request<proto::DescribeRequest>,
    ) -> Result<Response<proto::DescribeResponse>, Status> {
        Ok(Response::new(self.0.describe().await?.into()))
    }

    async fn create_machine(
        &self,
        request: Request<proto::CreateMachineRequest>,
    ) -> Result<Response<proto::CreateMachineResponse>, Status> {
        let spec = request.into_inner().try_into()?;
        let machine = self.0.create_machine(&spec).await?;
        Ok(Response::new(proto::CreateMachineResponse { machine: Some(machine.into()) }))
    }

    async fn list_machines(
        &self,
        request: Request<proto::ListMachinesRequest>,
    ) -> Result<Response<proto::ListMachinesResponse>, Status> {
        let cluster = convert::parse_cluster_id(&request.into_inner().cluster_id)?;
        let machines = self.0.list_machines(cluster).await?.into_iter().map(Into::into).collect();
        Ok(Response::new(proto::ListMachinesResponse { machines }))
    }

    async fn delete_machine(
        &self,
        request: Request<proto::DeleteMachineRequest>,
    ) -> Result<Response<proto::DeleteMachineResponse>, Status> {
        let request = request.into_inner();
        self.0.delete_machine(convert::parse_cluster_id(&request.cluster_id)?, &request.id).await?;
        Ok(Response::new(proto::DeleteMachineResponse {}))
    }

    async fn ensure_load_balancer(
        &self,
        request: Request<proto::EnsureLoadBalancerRequest>,
    ) -> Result<Response<proto::EnsureLoadBalancerResponse>, Status> {
        let spec = request.into_inner().try_into()?;
        let balancer = self.0.ensure_balancer(&spec).await?;
        Ok(Response::new(proto::EnsureLoadBalancerResponse { load_balancer: Some(balancer.into()) }))
    }

    async fn list_load_balancers(
        &self,
        request: Request<proto::ListLoadBalancersRequest>,
    ) -> Result<Response<proto::ListLoadBalancersResponse>, Status> {
        let cluster = convert::parse_cluster_id(&request.into_inner().cluster_id)?;
        let load_balancers = self.0.list_balancers(cluster).await?.into_iter().map(Into::into).collect();
        Ok(Response::new(proto::ListLoadBalancersResponse { load_balancers }))
    }

    async fn delete_load_balancer(
        &self,
        request: Request<proto::DeleteLoadBalancerRequest>,
    ) -> Result<Response<proto::DeleteLoadBalancerResponse>, Status> {
        let request = request.into_inner();
        self.0.delete_balancer(convert::parse_cluster_id(&request.cluster_id)?, &request.id).await?;
        Ok(Response::new(proto::DeleteLoadBalancerResponse {}))
    }
}
