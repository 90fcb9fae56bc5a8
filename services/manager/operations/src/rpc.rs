//! The manager's gRPC server, which hosts the services for members.
//!
//! Clients without a certificate can connect, because joining machines have none. Every call except `Discover`
//! and `Join` therefore checks its caller.
//!
//! Not here: what the calls do (`members`, `backup_keys`, `backup_relay`, `routing`).

use std::sync::Arc;
use std::time::Duration;

use base_clock::Timestamp;
use base_mtls::{ClientAuth, require_role};
use fleet_rpc::backup_keys_server::BackupKeysServer;
use fleet_rpc::backup_objects_server::BackupObjectsServer;
use fleet_rpc::enrollment_server::{Enrollment, EnrollmentServer};
use fleet_rpc::routing_server::RoutingServer;
use fleet_rpc::{
    CheckClaimRequest, CheckClaimResponse, DiscoverRequest, DiscoverResponse, HeartbeatRequest,
    HeartbeatResponse, IssuedCertificate, JoinRequest, JoinResponse, RenewRequest, ReportDiskRequest,
    ReportDiskResponse,
};
use manager_lifecycle::routing::RoutingService;
use tokio::net::TcpListener;
use tonic::service::Routes;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Server;
use tonic::{Request, Response, Status};

use crate::OperationsState;
use crate::backup_keys::BackupKeyService;
use crate::backup_relay::{BackupRelay, dedicated_caller};
use crate::members::{disks, heartbeat, join};

/// The largest request is a heartbeat that returns 256 decisions of about 110 bytes each.
const MAX_REQUEST_BYTES: usize = 64 << 10;

/// A member has one heartbeat and a few streams at a time. Together with the size of a request, this bounds
/// the memory that a client without a certificate can use.
const MAX_STREAMS_PER_CONNECTION: u32 = 16;

/// HTTP/2 keep-alive interval and timeout. They close the streams of a member whose machine went down.
const KEEP_ALIVE: Duration = Duration::from_secs(20);

/// Serves on `listener` until the manager's tasks stop. `other_services` must check their callers themselves.
pub fn serve(state: &Arc<OperationsState>, listener: TcpListener, other_services: Routes) {
    let enrollment = EnrollmentServer::new(EnrollmentService(state.clone()));
    let backup_keys = BackupKeysServer::new(BackupKeyService::new(state.lifecycle.clone()));
    let relay = BackupRelay::new(state.lifecycle.clone());
    let backup_objects =
        BackupObjectsServer::new(relay).max_decoding_message_size(fleet_rpc::MAX_BACKUP_MESSAGE_BYTES);
    // These messages are large, so the caller is checked before they are read.
    let dedicated_only = |request: Request<()>| dedicated_caller(&request).map(|_| request);
    let gateways_only = require_role(fleet_pki::GATEWAY_ROLE);
    let server = Server::builder()
        .max_concurrent_streams(MAX_STREAMS_PER_CONNECTION)
        .http2_keepalive_interval(Some(KEEP_ALIVE))
        .http2_keepalive_timeout(Some(KEEP_ALIVE))
        .add_routes(other_services)
        .add_service(enrollment.max_decoding_message_size(MAX_REQUEST_BYTES))
        .add_service(backup_keys.max_decoding_message_size(MAX_REQUEST_BYTES))
        .add_service(InterceptedService::new(backup_objects, dedicated_only))
        .add_service(RoutingServer::with_interceptor(RoutingService(state.lifecycle.clone()), gateways_only));
    let incoming = state.identity.incoming(listener, ClientAuth::Optional);
    let stop = state.tasks.stopping();
    state.tasks.spawn(async move {
        if let Err(error) = server.serve_with_incoming_shutdown(incoming, stop.cancelled_owned()).await {
            tracing::error!(error = %base_error::chain(&error), "failed to serve gRPC");
        }
    });
}

struct EnrollmentService(Arc<OperationsState>);

#[tonic::async_trait]
impl Enrollment for EnrollmentService {
    async fn discover(&self, _: Request<DiscoverRequest>) -> Result<Response<DiscoverResponse>, Status> {
        let ca_pem = self.0.authority.signing_ca().cert_pem().to_owned();
        Ok(Response::new(DiscoverResponse { ca_pem, now_ms: Timestamp::now().as_millisecond() }))
    }

    async fn join(&self, request: Request<JoinRequest>) -> Result<Response<JoinResponse>, Status> {
        join::join(&self.0, request.into_inner()).await.map(Response::new)
    }

    async fn heartbeat(
        &self,
        request: Request<HeartbeatRequest>,
    ) -> Result<Response<HeartbeatResponse>, Status> {
        let peer = base_mtls::peer(&request)?;
        heartbeat::heartbeat(&self.0, &peer, request.into_inner()).await.map(Response::new)
    }

    async fn renew(&self, request: Request<RenewRequest>) -> Result<Response<IssuedCertificate>, Status> {
        let peer = base_mtls::peer(&request)?;
        // The member would replace its certificate with one that no other machine accepts.
        if self.0.time.clock.is_machine_skewed() {
            return Err(Status::unavailable("the manager's clock is wrong, so it renews no certificate"));
        }
        join::renew(&self.0, &peer, &request.get_ref().csr_pem).map(Response::new)
    }

    async fn report_disk(
        &self,
        request: Request<ReportDiskRequest>,
    ) -> Result<Response<ReportDiskResponse>, Status> {
        let peer = base_mtls::peer(&request)?;
        disks::report(&self.0, &peer, request.into_inner()).await.map(Response::new)
    }

    async fn check_claim(
        &self,
        request: Request<CheckClaimRequest>,
    ) -> Result<Response<CheckClaimResponse>, Status> {
        if base_mtls::peer(&request)?.role != fleet_pki::MANAGER_ROLE {
            return Err(Status::permission_denied("only a manager may call this method"));
        }
        let found = self.0.db.has_claim(&request.get_ref().claim).await;
        let same_database =
            found.map_err(|_| Status::unavailable("the manager's database is unreachable"))?;
        Ok(Response::new(CheckClaimResponse { same_database, manager_id: self.0.config.id.to_string() }))
    }
}
