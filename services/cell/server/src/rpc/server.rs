//! Starts the gRPC server, and decides who may call each service.

use std::sync::Arc;

use base_mtls::{ClientAuth, TlsIdentity, require_role};
use base_net::tasks::TaskGroup;
use cell_backup::BackupObjectService;
use fleet_rpc::backup_objects_server::BackupObjectsServer;
use fleet_rpc::cell_server::CellServer;
use fleet_rpc::membership_server::MembershipServer;
use fleet_rpc::recovery_server::RecoveryServer;
use tokio::net::TcpListener;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Server;

use crate::peers::link::KEEP_ALIVE;
use crate::rpc::membership::MembershipService;
use crate::rpc::peer::PeerService;
use crate::rpc::recovery::RecoveryService;
use crate::rpc::service::CellService;
use crate::state::CellState;

pub(crate) fn serve(
    listener: TcpListener,
    identity: &TlsIdentity,
    shared: Arc<CellState>,
    tasks: &TaskGroup,
) {
    let managers_only = require_role(fleet_pki::MANAGER_ROLE);
    let backup_objects = BackupObjectsServer::new(BackupObjectService(shared.backups.clone()))
        .max_decoding_message_size(fleet_rpc::MAX_BACKUP_MESSAGE_BYTES);
    let server = Server::builder()
        // One cell sends many clusters' messages through one stream.
        .initial_stream_window_size(8 << 20)
        .initial_connection_window_size(16 << 20)
        // Close the streams of a cell or manager whose machine went down.
        .http2_keepalive_interval(Some(KEEP_ALIVE))
        .http2_keepalive_timeout(Some(KEEP_ALIVE))
        .layer(base_telemetry::TracedServerLayer)
        .add_service(PeerService::server(shared.clone()))
        .add_service(InterceptedService::new(backup_objects, managers_only))
        .add_service(MembershipServer::with_interceptor(MembershipService(shared.clone()), managers_only))
        .add_service(RecoveryServer::with_interceptor(RecoveryService(shared.clone()), managers_only))
        .add_service(CellServer::with_interceptor(CellService(shared), managers_only));

    let incoming = identity.incoming(listener, ClientAuth::Required);
    let stop = tasks.stopping();
    tasks.spawn(async move {
        if let Err(error) = server.serve_with_incoming_shutdown(incoming, stop.cancelled_owned()).await {
            tracing::error!(error = %base_error::chain(&error), "failed to serve gRPC");
        }
    });
}
