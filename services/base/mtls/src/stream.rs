//! A TLS connection that fails as soon as its peer is no longer accepted.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use base_ids::FleetMemberId;
use base_net::eviction::{EvictionFuture, EvictionTicket};
use base_net::limiter::KeyedPermit;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::Sleep;
use tokio_rustls::TlsStream;
use tonic::transport::server::Connected;

use crate::{Caller, Peer, TlsIdentity};

/// An established connection. See the crate's documentation for when it ends.
pub struct MtlsStream {
    pub(crate) tls: TlsStream<TcpStream>,
    pub(crate) admission: Admission,
    /// Counts an accepted connection toward its member's limit.
    pub(crate) _permit: Option<KeyedPermit<FleetMemberId>>,
}

/// The condition under which a connection stays open.
pub(crate) enum Admission {
    /// While `identity` accepts the peer.
    Authenticated { identity: TlsIdentity, peer: Arc<Peer> },
    /// Until the deadline, or until a newer connection evicts it.
    Unauthenticated {
        caller: Caller,
        deadline: Pin<Box<Sleep>>,
        evicted: Pin<Box<EvictionFuture>>,
        _ticket: EvictionTicket,
    },
}

impl MtlsStream {
    /// Returns the TLS stream if the connection may still be used.
    fn checked(&mut self, cx: &mut Context<'_>) -> io::Result<Pin<&mut TlsStream<TcpStream>>> {
        match &mut self.admission {
            Admission::Authenticated { identity, peer } => identity.check(peer).map_err(io::Error::other)?,
            Admission::Unauthenticated { deadline, evicted, .. } => {
                if evicted.as_mut().poll(cx).is_ready() {
                    return Err(io::ErrorKind::ConnectionAborted.into());
                }
                if deadline.as_mut().poll(cx).is_ready() {
                    return Err(io::ErrorKind::TimedOut.into());
                }
            }
        }
        Ok(Pin::new(&mut self.tls))
    }
}

impl Connected for MtlsStream {
    type ConnectInfo = Caller;

    fn connect_info(&self) -> Caller {
        match &self.admission {
            Admission::Authenticated { peer, .. } => Caller::Authenticated(peer.clone()),
            Admission::Unauthenticated { caller, .. } => caller.clone(),
        }
    }
}

impl AsyncRead for MtlsStream {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.get_mut().checked(cx)?.poll_read(cx, buf)
    }
}

impl AsyncWrite for MtlsStream {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.get_mut().checked(cx)?.poll_write(cx, buf)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.get_mut().checked(cx)?.poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.tls.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.get_mut().checked(cx)?.poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.get_mut().checked(cx)?.poll_shutdown(cx)
    }
}
