//! Starts the gRPC server, and decides who may call each service.

use std::future::ready;
use std::pin::pin;
use std::sync::Arc;

use base_fair_cpu::TaskMultiplexer;
use base_mtls::{Caller, ClientAuth, MtlsStream, TlsIdentity, require_role};
use base_net::tasks::TaskGroup;
use base_telemetry::TracedServerLayer;
use cell_backup::BackupObjectService;
use fleet_rpc::backup_objects_server::BackupObjectsServer;
use fleet_rpc::cell_server::CellServer;
use fleet_rpc::membership_server::MembershipServer;
use fleet_rpc::recovery_server::RecoveryServer;
use futures::TryStreamExt;
use hyper::body::Incoming;
use hyper::server::conn::http2;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Server;
use tonic::transport::server::Connected;
use tower::ServiceBuilder;

use crate::peers::link::{CONNECTION_WINDOW_BYTES, KEEP_ALIVE, STREAM_WINDOW_BYTES, SessionExecutor};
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
    let routes = Routes::new(PeerService::server(shared.clone()))
        .add_service(InterceptedService::new(backup_objects, managers_only))
        .add_service(MembershipServer::with_interceptor(MembershipService(shared.clone()), managers_only))
        .add_service(RecoveryServer::with_interceptor(RecoveryService(shared.clone()), managers_only))
        .add_service(CellServer::with_interceptor(CellService(shared), managers_only));

    let other_routes = routes.clone();
    let stop = tasks.stopping();
    let other_connections = identity.incoming(listener, ClientAuth::Required).try_filter_map(move |stream| {
        let is_from_cell =
            matches!(stream.connect_info(), Caller::Authenticated(peer) if peer.role == fleet_pki::CELL_ROLE);
        if !is_from_cell {
            return ready(Ok(Some(stream)));
        }
        tokio::spawn(serve_cell(stream, routes.clone(), stop.clone()));
        ready(Ok(None))
    });

    let server = Server::builder()
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        // Close the streams of a manager whose machine went down.
        .http2_keepalive_interval(Some(KEEP_ALIVE))
        .http2_keepalive_timeout(Some(KEEP_ALIVE))
        .layer(TracedServerLayer)
        .add_routes(other_routes);
    let stopped = tasks.stopping().cancelled_owned();
    tasks.spawn(async move {
        if let Err(error) = server.serve_with_incoming_shutdown(other_connections, stopped).await {
            tracing::error!(error = %base_error::chain(&error), "failed to serve gRPC");
        }
    });
}

/// Serves another cell's connection in a single task. tonic's server gives each stream a task of its own, so every
/// heartbeat and every Raft message would wake two more threads.
async fn serve_cell(stream: MtlsStream, routes: Routes, stop: CancellationToken) {
    let caller = stream.connect_info();
    let add_caller = move |mut request: hyper::Request<Incoming>| {
        request.extensions_mut().insert(caller.clone());
        request
    };
    let service =
        ServiceBuilder::new().map_request(add_caller).layer(TracedServerLayer).service(routes.prepare());

    let streams = TaskMultiplexer::without_share();
    let connection = http2::Builder::new(SessionExecutor(streams.clone()))
        .timer(TokioTimer::new())
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        // A connection for relays has a stream for each session with a node.
        .max_concurrent_streams(None)
        .keep_alive_interval(KEEP_ALIVE)
        .keep_alive_timeout(KEEP_ALIVE)
        .serve_connection(TokioIo::new(stream), TowerToHyperService::new(service));

    // The streams report the errors that matter.
    let serving = async {
        let mut connection = pin!(connection);
        if stop.run_until_cancelled(connection.as_mut()).await.is_none() {
            connection.as_mut().graceful_shutdown();
            let _ = connection.await;
        }
    };
    streams.run(serving).await;
}
