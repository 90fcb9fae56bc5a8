//! Binds TCP listeners for servers that get bursts of connections.

use std::io;
use std::net::SocketAddr;

use tokio::net::{TcpListener, TcpSocket};

/// The number of connections that may wait to be accepted. All clients of a server that has failed reconnect at once.
/// The kernel drops the attempts that do not fit, and their clients then wait for a second or more. It lowers this
/// value to `net.core.somaxconn`.
pub const BACKLOG: u32 = 4096;

/// Like `TcpListener::bind`, but with [`BACKLOG`] instead of 128. Call it inside a tokio runtime.
///
/// # Errors
/// Fails if the address is in use, is not local, or needs privileges.
pub fn bind(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(BACKLOG)
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, TcpStream};
    use std::time::Duration;

    use super::*;

    #[tokio::test]
    async fn a_burst_of_connections_waits_to_be_accepted() {
        let listener = bind((Ipv4Addr::LOCALHOST, 0).into()).unwrap();
        let address = listener.local_addr().unwrap();
        let connect = |number| {
            TcpStream::connect_timeout(&address, Duration::from_secs(10))
                .unwrap_or_else(|error| panic!("connection {number}: {error}"))
        };
        let _waiting: Vec<TcpStream> = (0..300).map(connect).collect();
        assert_eq!(bind(address).unwrap_err().kind(), io::ErrorKind::AddrInUse);
    }
}
