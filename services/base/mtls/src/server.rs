//! Accepts connections, with limits on what clients can use before they have authenticated.

use std::collections::VecDeque;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use base_net::limiter::{KeyedLimiter, KeyedPermit};
use futures::{Stream, StreamExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};
use tokio_rustls::TlsAcceptor;

use crate::stream::Admission;
use crate::{Caller, ClientAuth, MtlsStream, Peer, PeerRejection, TlsIdentity};

/// A handshake takes milliseconds. This leaves room for an overloaded machine.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// Lifetime of a connection without an accepted certificate. It is enough for one enrollment.
pub(crate) const UNAUTHENTICATED_LIFETIME: Duration = Duration::from_secs(30);

/// Limit on handshakes in progress. All members of a large fleet can reconnect at once. A further connection
/// evicts the oldest handshake, so that idle connections cannot lock members out.
const MAX_PENDING_HANDSHAKES: usize = 512;

/// Limit on established connections without an accepted certificate. Members do not count against it.
const MAX_UNAUTHENTICATED: usize = 512;

/// Limit on both kinds together for one address, so that a single host cannot use up either limit.
pub(crate) const MAX_UNAUTHENTICATED_PER_ADDRESS: usize = 128;

/// Delay after a failed `accept`, which usually means that the process has no file descriptors left.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Counts one connection without an accepted certificate against the limits above.
pub(crate) type ConnectionPermit = (OwnedSemaphorePermit, KeyedPermit<IpAddr>);

/// The handshakes in progress, oldest first. Dropping a sender evicts its handshake.
#[derive(Default)]
struct PendingHandshakes(VecDeque<oneshot::Sender<()>>);

impl PendingHandshakes {
    /// Adds a handshake. The receiver resolves when it is evicted, and dropping the receiver frees its slot.
    fn admit(&mut self) -> oneshot::Receiver<()> {
        self.0.retain(|handshake| !handshake.is_closed());
        if self.0.len() >= MAX_PENDING_HANDSHAKES {
            self.0.pop_front();
        }
        let (sender, evicted) = oneshot::channel();
        self.0.push_back(sender);
        evicted
    }
}

impl TlsIdentity {
    /// Returns the connections of `listener` that complete a handshake, for tonic's `serve_with_incoming`. The
    /// stream never ends and yields no errors.
    ///
    /// With [`ClientAuth::Optional`], clients without a certificate and removed members are connected for a
    /// short time, and [`crate::peer`] fails for their requests.
    pub fn incoming(
        &self,
        listener: TcpListener,
        client_auth: ClientAuth,
    ) -> impl Stream<Item = io::Result<MtlsStream>> + Send + use<> {
        let identity = self.clone();
        let total = Arc::new(Semaphore::new(MAX_UNAUTHENTICATED));
        let per_address = KeyedLimiter::new(MAX_UNAUTHENTICATED_PER_ADDRESS);
        let mut pending = PendingHandshakes::default();
        let accepted = futures::stream::unfold(listener, |listener| async move {
            loop {
                match listener.accept().await {
                    Ok(connection) => return Some((connection, listener)),
                    Err(error) => {
                        tracing::warn!(error = %base_error::chain(&error), "failed to accept a connection");
                        tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                    }
                }
            }
        });
        let handshakes = accepted.map(move |(tcp, address)| {
            let slot = per_address.try_acquire(address.ip()).map(|permit| (permit, pending.admit()));
            let (identity, total) = (identity.clone(), total.clone());
            async move {
                let (permit, evicted) = slot?;
                let handshake = identity.accept(tcp, client_auth, total, permit);
                let outcome = tokio::select! {
                    outcome = tokio::time::timeout(HANDSHAKE_TIMEOUT, handshake) => outcome,
                    _ = evicted => return None,
                };
                let log = |error: &io::Error| {
                    tracing::debug!(%address, error = %base_error::chain(error), "failed to accept a TLS client");
                };
                outcome.unwrap_or_else(|elapsed| Err(elapsed.into())).inspect_err(log).ok()
            }
        });
        // The extra place is for the connection that evicts another.
        handshakes
            .buffer_unordered(MAX_PENDING_HANDSHAKES + 1)
            .filter_map(|stream| std::future::ready(stream.map(Ok)))
    }

    async fn accept(
        self,
        tcp: TcpStream,
        client_auth: ClientAuth,
        total: Arc<Semaphore>,
        address_permit: KeyedPermit<IpAddr>,
    ) -> io::Result<MtlsStream> {
        tcp.set_nodelay(true)?;
        let config = match client_auth {
            ClientAuth::Required => self.0.configs.load().server_with_required_auth.clone(),
            ClientAuth::Optional => self.0.configs.load().server_with_optional_auth.clone(),
        };
        let tls = TlsAcceptor::from(config).accept(tcp).await?;
        let unauthenticated = |caller: Caller| -> io::Result<Admission> {
            let total_permit = total.try_acquire_owned().map_err(io::Error::other)?;
            Ok(Admission::Unauthenticated {
                caller,
                deadline: Box::pin(tokio::time::sleep(UNAUTHENTICATED_LIFETIME)),
                _permit: (total_permit, address_permit),
            })
        };
        let admission = match tls.get_ref().1.peer_certificates().map(Peer::from_chain).transpose()? {
            None => unauthenticated(Caller::Anonymous)?,
            Some(peer) => match self.check(&peer) {
                Ok(()) => Admission::Authenticated { identity: self, peer: Arc::new(peer) },
                Err(PeerRejection::Removed) if client_auth == ClientAuth::Optional => {
                    unauthenticated(Caller::Removed)?
                }
                Err(rejection) => return Err(io::Error::other(rejection)),
            },
        };
        Ok(MtlsStream { tls: tls.into(), admission })
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot::error::TryRecvError;

    use super::*;

    #[test]
    fn oldest_handshake_is_evicted_only_at_the_limit() {
        let mut pending = PendingHandshakes::default();
        let mut handshakes: Vec<_> = (0..MAX_PENDING_HANDSHAKES).map(|_| pending.admit()).collect();
        handshakes.pop();
        handshakes.push(pending.admit());
        assert_eq!(handshakes[0].try_recv(), Err(TryRecvError::Empty));
        handshakes.push(pending.admit());
        assert_eq!(handshakes[0].try_recv(), Err(TryRecvError::Closed));
        assert_eq!(handshakes[1].try_recv(), Err(TryRecvError::Empty));
    }
}
