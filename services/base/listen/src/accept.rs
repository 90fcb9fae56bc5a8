//! Accepts connections, and prepares their sockets.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use nix::sys::socket::setsockopt;
use nix::sys::socket::sockopt::{KeepAlive, TcpKeepCount, TcpKeepIdle, TcpKeepInterval};
use tokio::net::{TcpListener, TcpStream};

/// TCP keep-alive settings: probing starts after the idle time, and the connection closes after three
/// unanswered probes. The total of two minutes lets it survive a laptop's short sleep.
const KEEP_ALIVE_IDLE_SECONDS: u32 = 60;
const KEEP_ALIVE_INTERVAL_SECONDS: u32 = 20;
const KEEP_ALIVE_PROBES: u32 = 3;

/// After a failure, the process is probably out of file descriptors, so an immediate retry would not help.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Returns the next connection and its peer's [`canonical`] address. Failures are logged and retried.
pub async fn accept(listener: &TcpListener) -> (TcpStream, SocketAddr) {
    loop {
        match listener.accept().await {
            Ok((stream, peer)) => return (stream, canonical(peer)),
            Err(error) => tracing::warn!(error = %base_error::chain(&error), "failed to accept connection"),
        }
        tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
    }
}

/// Converts an IPv4-mapped address, as a dual-stack socket reports it, to IPv4.
pub fn canonical(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}

/// Disables Nagle's algorithm and enables TCP keep-alive. Without keep-alive, a peer whose machine went down
/// would hold its slot forever.
pub fn set_socket_options(stream: &TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    setsockopt(stream, KeepAlive, &true)?;
    setsockopt(stream, TcpKeepIdle, &KEEP_ALIVE_IDLE_SECONDS)?;
    setsockopt(stream, TcpKeepInterval, &KEEP_ALIVE_INTERVAL_SECONDS)?;
    setsockopt(stream, TcpKeepCount, &KEEP_ALIVE_PROBES)?;
    Ok(())
}
