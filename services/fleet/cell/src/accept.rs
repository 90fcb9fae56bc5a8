//! Accepts client connections and routes each to its cluster by TLS server name (SNI), before any cluster key
//! is used.

use std::sync::Arc;
use std::time::Duration;

use base_handover::{HandoverListener, HandoverReceiver};
use base_ids::ClusterId;
use base_net::tls::UNRECOGNIZED_NAME;
use rustls::server::Acceptor;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio_rustls::LazyConfigAcceptor;

use crate::CellState;
use crate::activity::frontend;

/// Time limit for a client's TLS handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum number of open connections across all clusters. Each gateway has its own limit; this one covers
/// several gateways and clients that reach the cell directly. Further clients wait in the kernel's backlog.
const MAX_CONNECTIONS: usize = 50_000;

/// Serves connections accepted on `listener` and connections handed over by a gateway on the same machine.
pub(crate) async fn run(listener: TcpListener, handover: Option<HandoverListener>, shared: Arc<CellState>) {
    let slots = Arc::new(Semaphore::new(MAX_CONNECTIONS));
    loop {
        // The semaphore is local to this function and is never closed.
        let Ok(slot) = slots.clone().acquire_owned().await else { return };
        let handed_over = async {
            match &handover {
                Some(handover) => handover.accept().await,
                None => std::future::pending().await,
            }
        };
        let accepted = tokio::select! {
            dialed = listener.accept() => dialed.map(|(stream, _)| AcceptedConnection::Dialed(stream)),
            offer = handed_over => offer.map(AcceptedConnection::HandedOver),
        };
        match accepted {
            Ok(accepted) => {
                let task_state = shared.clone();
                shared.tasks.spawn(async move {
                    let served = match accepted {
                        AcceptedConnection::Dialed(stream) => serve_dialed(stream, &task_state).await,
                        AcceptedConnection::HandedOver(offer) => serve_handed_over(offer, &task_state).await,
                    };
                    if let Err(error) = served {
                        tracing::debug!(error = %base_error::chain(&error), "connection ended");
                    }
                    drop(slot);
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

enum AcceptedConnection {
    Dialed(TcpStream),
    HandedOver(HandoverReceiver),
}

async fn serve_dialed(stream: TcpStream, shared: &Arc<CellState>) -> std::io::Result<()> {
    // Watch events and small responses must not wait for the peer's delayed ACK.
    stream.set_nodelay(true)?;
    serve(stream, shared).await
}

async fn serve_handed_over(offer: HandoverReceiver, shared: &Arc<CellState>) -> std::io::Result<()> {
    let timed_out =
        std::io::Error::new(std::io::ErrorKind::TimedOut, "timed out waiting for the connection handover");
    serve(
        tokio::time::timeout(HANDSHAKE_TIMEOUT, offer.receive_connection())
            .await
            .map_err(|_| timed_out)??,
        shared,
    )
    .await
}

async fn serve<S>(stream: S, shared: &Arc<CellState>) -> std::io::Result<()>
where
    S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
{
    let timed_out = || std::io::Error::new(std::io::ErrorKind::TimedOut, "TLS handshake timed out");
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
    let id = hello.server_name().and_then(|name| name.split('.').next()).and_then(ClusterId::from_dns_label);
    let tls_and_frontend = match id {
        Some(id) => tokio::time::timeout(HANDSHAKE_TIMEOUT, frontend::tls_config_for_cluster(shared, id))
            .await
            .map_err(|_| timed_out())?,
        None => None,
    };
    let Some((id, (tls, frontend))) = id.zip(tls_and_frontend) else {
        // Send the same alert whether the cluster never existed or was deleted.
        let mut stream = start.io;
        stream.write_all(&UNRECOGNIZED_NAME).await?;
        return Err(std::io::Error::other("the requested cluster is not hosted on this cell"));
    };
    let stream =
        tokio::time::timeout(HANDSHAKE_TIMEOUT, start.into_stream(tls)).await.map_err(|_| timed_out())??;
    let peer_certificates = stream
        .get_ref()
        .1
        .peer_certificates()
        .unwrap_or_default()
        .iter()
        .map(|certificate| certificate.clone().into_owned())
        .collect();
    frontend.serve(shared.clone(), id, stream, peer_certificates).await;
    Ok(())
}
