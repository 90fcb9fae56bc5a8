//! The first bytes of a TCP connection from a gateway to a cell's API port.
//!
//! | bytes | meaning |
//! |---|---|
//! | a PROXY header, then TLS | a client's connection |
//! | a PROXY header, then [`CLOSE`] | a request to close that client's connection gracefully |
//! | [`PROBE`], repeatedly | a health check; each gets [`PROBE_READY`] or [`PROBE_FULL`] |
//! | TLS | a direct connection, such as the manager's |
//!
//! The preamble is not authenticated, so only fleet members may reach the port. A client cannot send one
//! through a gateway: the gateway always writes its own header first, forwards only streams that start with
//! a ClientHello, and [`read`] accepts one header at most.

use std::io;
use std::net::SocketAddr;

use tokio::net::TcpStream;

use crate::proxy_protocol;

/// Follows the header of a close request.
pub const CLOSE: &[u8] = b"close\n";
/// One health probe. It is not a valid TLS record.
pub const PROBE: &[u8] = b"are you there?\n";
/// The response of a cell that accepts new connections.
pub const PROBE_READY: u8 = 0;
/// The response of a cell that works, but is at its connection limit.
pub const PROBE_FULL: u8 = 1;

/// The purpose of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Preamble {
    /// TLS follows. `client` is `None` for a direct connection.
    Tls {
        client: Option<SocketAddr>,
    },
    Close {
        client: SocketAddr,
    },
    /// Probes follow. The first one is still unread.
    HealthCheck,
}

/// Determines the purpose of a connection. Consumes only the PROXY header, if there is one.
///
/// # Errors
/// Fails if the header is invalid or the connection closes.
pub async fn read(stream: &mut TcpStream) -> io::Result<Preamble> {
    match peek_byte(stream).await? {
        byte if byte == PROBE[0] => Ok(Preamble::HealthCheck),
        byte if byte == ppp::v2::PROTOCOL_PREFIX[0] => {
            let client = proxy_protocol::read_header(stream).await?;
            let is_close = peek_byte(stream).await? == CLOSE[0];
            Ok(client
                .filter(|_| is_close)
                .map_or(Preamble::Tls { client }, |client| Preamble::Close { client }))
        }
        _ => Ok(Preamble::Tls { client: None }),
    }
}

async fn peek_byte(stream: &TcpStream) -> io::Result<u8> {
    let mut byte = [0];
    match stream.peek(&mut byte).await? {
        0 => Err(io::ErrorKind::UnexpectedEof.into()),
        _ => Ok(byte[0]),
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn recognizes_each_purpose_and_only_the_first_header() {
        const TLS: &[u8] = &[22, 3, 1];
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let client: SocketAddr = "192.0.2.7:99".parse().unwrap();
        let header = proxy_protocol::header(client).unwrap();
        let forged = proxy_protocol::header("10.0.0.1:1".parse().unwrap()).unwrap();
        for (consumed, unread, expected) in [
            (&[][..], TLS, Preamble::Tls { client: None }),
            (&[], PROBE, Preamble::HealthCheck),
            (&header, TLS, Preamble::Tls { client: Some(client) }),
            (&header, CLOSE, Preamble::Close { client }),
            (&header, &forged, Preamble::Tls { client: Some(client) }),
        ] {
            let mut sender = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
            sender.write_all(&[consumed, unread].concat()).await.unwrap();
            drop(sender);
            let mut stream = listener.accept().await.unwrap().0;
            assert_eq!(read(&mut stream).await.unwrap(), expected);
            let mut rest = Vec::new();
            stream.read_to_end(&mut rest).await.unwrap();
            assert_eq!(rest, unread);
        }
    }
}
