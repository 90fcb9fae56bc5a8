//! Accepts client connections and routes each to its cluster, before any cluster key is used. The TLS server
//! name (SNI) or the gateway names the cluster. The port also serves the gateways' health checks and close requests
//! ([`base_preamble`]).

use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use base_ids::ClusterId;
use base_net::deferred_auth::REJECTED_CERTIFICATE;
use base_net::eviction::EvictionTicket;
use base_net::limiter::PermitStream;
use base_net::tls::UNRECOGNIZED_NAME;
use base_preamble::{HeaderSignature, PeekableStream, Preamble};
use fleet_pki::{GATEWAY_ROLE, MANAGER_ROLE};
use futures::future::{BoxFuture, OptionFuture};
use rustls::server::Acceptor;
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::OwnedSemaphorePermit;
use tokio_rustls::LazyConfigAcceptor;

use crate::clients::probes;
use crate::clients::requests::{self, ConnectedClient, tls_config_for_cluster};
use crate::process::connections::{ProxiedClient, ProxiedGuard};
use crate::state::CellState;

/// Time limit for each step before a client's first request.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// Serves the connections of `listener` until the cell stops.
pub(crate) async fn run(listener: TcpListener, shared: Arc<CellState>) {
    shared.clients.stopping.run_until_cancelled(accept_all(listener, &shared)).await;
}

async fn accept_all(listener: TcpListener, shared: &Arc<CellState>) {
    loop {
        // The semaphore is never closed.
        let Ok(slot) = shared.clients.slots.clone().acquire_owned().await else { return };

        match listener.accept().await {
            Ok((stream, peer)) => {
                let ticket = EvictionTicket::new(&shared.clients.unauthenticated, peer.ip());
                let permits = ConnectionPermits { _slot: slot, ticket: ticket.clone() };
                let task_state = shared.clone();

                shared.tasks.spawn(async move {
                    // The handshake's state has about 10 KB. It is boxed, so that it is freed when the handshake ends.
                    let opening = Box::pin(open(stream, peer.ip(), permits, &task_state));

                    let serving = async {
                        let established = opening.await?;
                        OptionFuture::from(established).await;
                        io::Result::Ok(())
                    };
                    match ticket.unless_evicted(serving).await {
                        Some(Ok(())) => {}
                        Some(Err(error)) => {
                            tracing::debug!(error = %base_error::chain(&error), "connection ended")
                        }
                        None => {
                            task_state.clients.evictions.fetch_add(1, Ordering::Relaxed);
                        }
                    }
                });
            }
            Err(error) => {
                // The process is probably out of file descriptors, so an immediate retry would not help.
                tracing::warn!(error = %base_error::chain(&error), "failed to accept connection");
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        }
    }
}

/// Serves a connection whose TLS handshake is complete, until it closes.
type EstablishedConnection = BoxFuture<'static, ()>;

/// The limits that one connection counts against.
struct ConnectionPermits {
    _slot: OwnedSemaphorePermit,
    ticket: EvictionTicket,
}

/// Refuses a connection that states a client's address, unless a gateway or a manager has signed it.
///
/// It must not go on with its own address instead, because that may be among the cluster's allowed sources.
fn check_stated_address(signature: &HeaderSignature, shared: &CellState) -> io::Result<()> {
    if signature.is_of(&shared.identity, &[GATEWAY_ROLE, MANAGER_ROLE]) {
        return Ok(());
    }
    shared.clients.unsigned_addresses.fetch_add(1, Ordering::Relaxed);
    Err(io::Error::new(
        io::ErrorKind::PermissionDenied,
        "no gateway or manager has signed the client's address",
    ))
}

/// Returns `None` for a gateway's health check or close request, which has then been handled.
async fn open(
    stream: TcpStream,
    peer: IpAddr,
    permits: ConnectionPermits,
    shared: &Arc<CellState>,
) -> io::Result<Option<EstablishedConnection>> {
    // Watch events and small responses must not wait for the peer's delayed ACK.
    stream.set_nodelay(true)?;

    let peer = peer.to_canonical();
    let mut stream = PeekableStream::new(stream);
    let (preamble, signature) =
        tokio::time::timeout(HANDSHAKE_TIMEOUT, base_preamble::read(&mut stream)).await??;
    if !matches!(preamble, Preamble::Tls { client: None } | Preamble::HealthCheck) {
        check_stated_address(&signature, shared)?;
    }

    match preamble {
        Preamble::Tls { client: None } => {
            let is_manager = signature.is_of(&shared.identity, &[MANAGER_ROLE]);
            handshake(stream, peer, is_manager, None, None, permits, shared).await.map(Some)
        }
        Preamble::Tls { client: Some(client) } => {
            handshake(stream, client.ip(), false, Some((peer, client)), None, permits, shared).await.map(Some)
        }
        Preamble::TlsForCluster { client, cluster } => {
            let proxied = Some((peer, client));
            handshake(stream, client.ip(), false, proxied, Some(cluster), permits, shared).await.map(Some)
        }
        Preamble::Close { client } => {
            if let Some(close) = shared.clients.proxied.lock().get(&(peer, client)) {
                close.cancel();
            }
            Ok(None)
        }
        Preamble::HealthCheck => {
            // A gateway would take an eviction for a failure of the cell.
            permits.ticket.leave();
            probes::respond(stream, peer, shared).await.map(|()| None)
        }
    }
}

/// `addressed` is the cluster whose own address the client dialed, if the gateway routed it by that.
async fn handshake(
    stream: PeekableStream<TcpStream>,
    client_address: IpAddr,
    is_manager: bool,
    proxied: Option<ProxiedClient>,
    addressed: Option<ClusterId>,
    permits: ConnectionPermits,
    shared: &Arc<CellState>,
) -> io::Result<EstablishedConnection> {
    let ticket = permits.ticket.clone();
    // From now on, the connection counts against the client's address and not the gateway's.
    ticket.enter(&shared.clients.unauthenticated, client_address);
    // An upgraded connection outlives this function.
    let stream = PermitStream::new(stream, permits);

    let timed_out = || io::Error::new(io::ErrorKind::TimedOut, "TLS handshake timed out");
    let acceptor = LazyConfigAcceptor::new(Acceptor::default(), stream);
    tokio::pin!(acceptor);
    let start = match tokio::time::timeout(HANDSHAKE_TIMEOUT, acceptor.as_mut()).await {
        Ok(Ok(start)) => start,
        Ok(Err(error)) => {
            if let Some(mut stream) = acceptor.take_io() {
                // TLS alert `protocol_version`: most of these clients sent plain HTTP to a TLS port.
                let _ = stream.write_all(&[21, 3, 3, 0, 2, 2, 70]).await;
            }
            return Err(error);
        }
        Err(_) => return Err(timed_out()),
    };

    let hello = start.client_hello();
    let label = hello.server_name().and_then(|name| name.split('.').next());
    let id = addressed.or(label.and_then(ClusterId::from_dns_label));
    let tls_and_frontend = match id {
        Some(id) => {
            tokio::time::timeout(HANDSHAKE_TIMEOUT, tls_config_for_cluster(shared, id, addressed.is_some()))
                .await
                .map_err(|_| timed_out())?
        }
        None => None,
    };

    let Some((id, (tls, frontend))) = id.zip(tls_and_frontend) else {
        // Send the same alert whether the cluster never existed or was deleted.
        // A stopping cell only disconnects, because clients retry after that but not after the alert.
        let mut stream = start.io;
        if !shared.clients.stopping.is_cancelled() {
            stream.write_all(&UNRECOGNIZED_NAME).await?;
        }
        return Err(io::Error::other("the requested cluster is not hosted on this cell"));
    };

    // This step computes the key exchange and the signature. Only then does the connection enter the cluster's pool,
    // so that a flood cannot evict connections faster than the cell can respond to them.
    let respond = futures::future::lazy(|_| {
        ticket.enter(&frontend.unauthenticated, client_address);
        start.into_stream(tls.handshake_config())
    });
    let handshake = shared.clients.handshakes.run(id, frontend.share.schedule(respond)).await;
    let handshake = frontend.share.schedule(handshake);
    let stream = tokio::time::timeout(HANDSHAKE_TIMEOUT, handshake).await.map_err(|_| timed_out())??;

    let connection = stream.get_ref().1;
    let verify = futures::future::lazy(|_| tls.verified_chain(connection));
    let peer_certificates = frontend.share.schedule(verify).await;
    if peer_certificates.first().is_some_and(|leaf| *leaf != REJECTED_CERTIFICATE) {
        shared.clients.promote(id, &ticket, None);
    }
    let gateway = proxied.map(|(gateway, _)| gateway);
    let client = ConnectedClient {
        certificates: peer_certificates,
        address: client_address,
        is_manager,
        gateway,
        ticket,
    };

    // Each future that is given the stream would reserve space for it again.
    let stream = Box::new(stream);
    let shared = shared.clone();
    Ok(Box::pin(async move {
        let close = frontend.stop.child_token();
        let _guard = proxied.map(|client| {
            shared.clients.proxied.lock().insert(client, close.clone());
            ProxiedGuard(&shared.clients, client)
        });
        requests::serve(frontend, shared.clone(), id, stream, client, close).await;
    }))
}
