//! Accepts connections, with limits on what clients can use before they have authenticated.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use base_ids::FleetMemberId;
use base_net::eviction::{EvictingPool, EvictionTicket};
use base_net::limiter::KeyedLimiter;
use futures::{Stream, StreamExt};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsAcceptor;

use crate::stream::Admission;
use crate::{Caller, ClientAuth, MtlsStream, Peer, PeerRejection, TlsIdentity};

/// A handshake takes milliseconds. This leaves room for an overloaded machine.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// Lifetime of a connection without an accepted certificate. It is enough for one enrollment.
pub(crate) const UNAUTHENTICATED_LIFETIME: Duration = Duration::from_secs(30);

/// Limit on handshakes in progress and connections without an accepted certificate, together. All members of a large
/// fleet can reconnect at once. A further connection evicts one, so that idle connections cannot lock anybody out.
const MAX_UNAUTHENTICATED: usize = 1024;

/// A member needs a few connections to a listener, and keep-alive pings close those that it has lost. The limit bounds
/// the memory that a member can take with connections that it does not read.
pub(crate) const MAX_CONNECTIONS_PER_MEMBER: usize = 32;

/// Delay after a failed `accept`, which usually means that the process has no file descriptors left.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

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
        self.incoming_with_limit(listener, client_auth, MAX_UNAUTHENTICATED)
    }

    pub(crate) fn incoming_with_limit(
        &self,
        listener: TcpListener,
        client_auth: ClientAuth,
        max_unauthenticated: usize,
    ) -> impl Stream<Item = io::Result<MtlsStream>> + Send + use<> {
        let identity = self.clone();
        let pool = EvictingPool::new(max_unauthenticated);
        let members = KeyedLimiter::new(MAX_CONNECTIONS_PER_MEMBER);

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
            let identity = identity.clone();
            let members = members.clone();
            let ticket = EvictionTicket::new(&pool, address.ip());
            async move {
                let handshake = identity.accept(tcp, client_auth, ticket.clone(), &members);
                let outcome = ticket.unless_evicted(tokio::time::timeout(HANDSHAKE_TIMEOUT, handshake)).await?;
                let log = |error: &io::Error| {
                    tracing::debug!(%address, error = %base_error::chain(error), "failed to accept a TLS client");
                };
                outcome.unwrap_or_else(|elapsed| Err(elapsed.into())).inspect_err(log).ok()
            }
        });

        // The extra place is for the connection that evicts another.
        handshakes
            .buffer_unordered(max_unauthenticated + 1)
            .filter_map(|stream| std::future::ready(stream.map(Ok)))
    }

    async fn accept(
        self,
        tcp: TcpStream,
        client_auth: ClientAuth,
        ticket: EvictionTicket,
        members: &KeyedLimiter<FleetMemberId>,
    ) -> io::Result<MtlsStream> {
        tcp.set_nodelay(true)?;
        let config = match client_auth {
            ClientAuth::Required => self.0.configs.load().server_with_required_auth.clone(),
            ClientAuth::Optional => self.0.configs.load().server_with_optional_auth.clone(),
        };
        let tls = TlsAcceptor::from(config).accept(tcp).await?;
        let unauthenticated = |caller: Caller| Admission::Unauthenticated {
            caller,
            deadline: Box::pin(tokio::time::sleep(UNAUTHENTICATED_LIFETIME)),
            evicted: Box::pin(ticket.evicted()),
            _ticket: ticket.clone(),
        };
        let admission = match tls.get_ref().1.peer_certificates().map(Peer::from_chain).transpose()? {
            None => unauthenticated(Caller::Anonymous),
            Some(peer) => match self.check(&peer) {
                Ok(()) => Admission::Authenticated { identity: self, peer: Arc::new(peer) },
                Err(PeerRejection::Removed) if client_auth == ClientAuth::Optional => {
                    unauthenticated(Caller::Removed)
                }
                Err(rejection) => return Err(io::Error::other(rejection)),
            },
        };

        let member = match &admission {
            Admission::Authenticated { peer, .. } => peer.id,
            Admission::Unauthenticated { .. } => None,
        };
        let too_many = || io::Error::other("the member has too many connections");
        let permit = member.map(|id| members.try_acquire(id).ok_or_else(too_many)).transpose()?;
        Ok(MtlsStream { tls: tls.into(), admission, _permit: permit })
    }
}
