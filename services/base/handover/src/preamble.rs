//! The first bytes of a TCP connection from a gateway to a cell's API port.
//!
//! | bytes | meaning |
//! |---|---|
//! | a PROXY header, then TLS | a client's connection |
//! | a PROXY header, a [`cluster_line`], then TLS | a client's connection that was routed by its address |
//! | a PROXY header, then [`CLOSE`] | a request to close that client's connection gracefully |
//! | [`PROBE`] | a health check, which continues with further [probes](crate::probe) |
//! | TLS | a direct connection, such as the manager's |
//!
//! The preamble is not authenticated, so only fleet members may reach the port. A client cannot send one
//! through a gateway: the gateway always writes its own header first, forwards only streams that start with
//! a ClientHello, and [`read`] accepts one header at most.

use std::io;
use std::net::SocketAddr;

use base_ids::ClusterId;
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;

use crate::probe::PROBE;
use crate::proxy_protocol;

/// Follows the header of a close request.
pub const CLOSE: &[u8] = b"close\n";

/// The start of a [`cluster_line`]. It is not a valid TLS record.
const CLUSTER_PREFIX: &str = "for ";
/// The prefix, a cluster's DNS label and a line feed.
const CLUSTER_LINE_BYTES: usize = CLUSTER_PREFIX.len() + 34;

/// Names the cluster of a connection whose ClientHello does not.
pub fn cluster_line(cluster: ClusterId) -> String {
    format!("{CLUSTER_PREFIX}{}\n", cluster.dns_label())
}

/// The purpose of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Preamble {
    /// TLS follows. `client` is `None` for a direct connection.
    Tls {
        client: Option<SocketAddr>,
    },
    /// TLS for `cluster` follows, whatever its server name.
    TlsForCluster {
        client: SocketAddr,
        cluster: ClusterId,
    },
    Close {
        client: SocketAddr,
    },
    /// Probes follow. The first one is still unread.
    HealthCheck,
}

/// Determines the purpose of a connection. Consumes only the PROXY header and the cluster line, if present.
///
/// # Errors
/// Fails if the header is invalid or the connection closes.
pub async fn read(stream: &mut TcpStream) -> io::Result<Preamble> {
    match peek_byte(stream).await? {
        byte if byte == PROBE[0] => Ok(Preamble::HealthCheck),
        byte if byte == ppp::v2::PROTOCOL_PREFIX[0] => {
            let client = proxy_protocol::read_header(stream).await?;
            match (client, peek_byte(stream).await?) {
                (Some(client), byte) if byte == CLOSE[0] => Ok(Preamble::Close { client }),
                (Some(client), byte) if byte == CLUSTER_PREFIX.as_bytes()[0] => {
                    Ok(Preamble::TlsForCluster { client, cluster: read_cluster_line(stream).await? })
                }
                _ => Ok(Preamble::Tls { client }),
            }
        }
        _ => Ok(Preamble::Tls { client: None }),
    }
}

async fn read_cluster_line(stream: &mut TcpStream) -> io::Result<ClusterId> {
    let mut line = [0; CLUSTER_LINE_BYTES];
    stream.read_exact(&mut line).await?;
    let label =
        str::from_utf8(&line).ok().and_then(|line| line.strip_prefix(CLUSTER_PREFIX)?.strip_suffix('\n'));
    label.and_then(ClusterId::from_dns_label).ok_or_else(|| io::ErrorKind::InvalidData.into())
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
    use tokio::io::AsyncWriteExt;
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn recognizes_each_purpose_and_only_the_first_header() {
        const TLS: &[u8] = &[22, 3, 1];
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let client: SocketAddr = "192.0.2.7:99".parse().unwrap();
        let header = proxy_protocol::header(client).unwrap();
        let forged = proxy_protocol::header("10.0.0.1:1".parse().unwrap()).unwrap();
        let cluster = ClusterId::generate();
        let with_cluster = [header.as_slice(), cluster_line(cluster).as_bytes()].concat();
        for (consumed, unread, expected) in [
            (&[][..], TLS, Preamble::Tls { client: None }),
            (&[], PROBE, Preamble::HealthCheck),
            (&header, TLS, Preamble::Tls { client: Some(client) }),
            (&with_cluster, TLS, Preamble::TlsForCluster { client, cluster }),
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
