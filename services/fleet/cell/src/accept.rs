//! Clients: which cluster they mean, from the TLS server name, before any key is touched.

use std::sync::Arc;
use std::time::Duration;

use base_handover::{Door, Giver};
use base_ids::TenantId;
use base_net::tls::UNRECOGNIZED_NAME;
use rustls::server::Acceptor;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio_rustls::LazyConfigAcceptor;

use crate::Shared;
use crate::temperature::front;

/// A client that has not finished its handshake by then is let go.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// Connections open at the same time, of all clusters together. Gateways bound their own; this is for when there
/// are several, or somebody reaches the cell without one. Who comes then waits in the kernel's backlog.
const MAX_CONNECTIONS: usize = 50_000;

/// Serves who dials `listener`, and who is handed over by a gateway on this machine.
pub(crate) async fn run(listener: TcpListener, door: Option<Door>, shared: Arc<Shared>) {
    let slots = Arc::new(Semaphore::new(MAX_CONNECTIONS));
    loop {
        // Closed never: it is ours.
        let Ok(slot) = slots.clone().acquire_owned().await else { return };
        let handed_over = async {
            match &door {
                Some(door) => door.accept().await,
                None => std::future::pending().await,
            }
        };
        let accepted = tokio::select! {
            dialed = listener.accept() => dialed.map(|(stream, _)| Accepted::Dialed(stream)),
            giver = handed_over => giver.map(Accepted::HandedOver),
        };
        match accepted {
            Ok(accepted) => {
                let serving = shared.clone();
                shared.tasks.spawn(async move {
                    let served = match accepted {
                        Accepted::Dialed(stream) => dialed(stream, &serving).await,
                        Accepted::HandedOver(giver) => take(giver, &serving).await,
                    };
                    if let Err(error) = served {
                        tracing::debug!(%error, "connection ended");
                    }
                    drop(slot);
                });
            }
            Err(error) => {
                // Out of file descriptors, most likely; accepting in a tight loop would not help.
                tracing::warn!(%error, "failed to accept connection");
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        }
    }
}

enum Accepted {
    Dialed(TcpStream),
    HandedOver(Giver),
}

async fn dialed(stream: TcpStream, shared: &Arc<Shared>) -> std::io::Result<()> {
    // Watches and small answers must not wait for the peer's delayed acknowledgement.
    stream.set_nodelay(true)?;
    serve(stream, shared).await
}

async fn take(giver: Giver, shared: &Arc<Shared>) -> std::io::Result<()> {
    let late =
        std::io::Error::new(std::io::ErrorKind::TimedOut, "timed out waiting for the connection handover");
    serve(tokio::time::timeout(HANDSHAKE_TIMEOUT, giver.take()).await.map_err(|_| late)??, shared).await
}

async fn serve<S>(stream: S, shared: &Arc<Shared>) -> std::io::Result<()>
where
    S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
{
    let late = || std::io::Error::new(std::io::ErrorKind::TimedOut, "TLS handshake timed out");
    let acceptor = LazyConfigAcceptor::new(Acceptor::default(), stream);
    tokio::pin!(acceptor);
    let start = match tokio::time::timeout(HANDSHAKE_TIMEOUT, acceptor.as_mut()).await {
        Ok(Ok(start)) => start,
        Ok(Err(error)) => {
            if let Some(mut stream) = acceptor.take_io() {
                // `protocol_version`: most of these spoke plain HTTP to a TLS port.
                let _ = stream.write_all(&[21, 3, 3, 0, 2, 2, 70]).await;
            }
            return Err(error);
        }
        Err(_) => return Err(late()),
    };
    let hello = start.client_hello();
    let id = hello.server_name().and_then(|name| name.split('.').next()).and_then(TenantId::from_dns_label);
    let found = match id {
        Some(id) => {
            tokio::time::timeout(HANDSHAKE_TIMEOUT, front::tls(shared, id)).await.map_err(|_| late())?
        }
        None => None,
    };
    let Some((id, (tls, front))) = id.zip(found) else {
        // The same whether it never was or is gone.
        let mut stream = start.io;
        stream.write_all(&UNRECOGNIZED_NAME).await?;
        return Err(std::io::Error::other("the requested cluster is not hosted on this cell"));
    };
    let stream =
        tokio::time::timeout(HANDSHAKE_TIMEOUT, start.into_stream(tls)).await.map_err(|_| late())??;
    let peer = stream
        .get_ref()
        .1
        .peer_certificates()
        .unwrap_or_default()
        .iter()
        .map(|certificate| certificate.clone().into_owned())
        .collect();
    front.serve(shared.clone(), id, stream, peer).await;
    Ok(())
}
