//! The first bytes of a TCP connection from a gateway to a cell's API port.
//!
//! | bytes | meaning |
//! |---|---|
//! | a PROXY header, then TLS | a client's connection |
//! | a PROXY header, a [`cluster_line`], then TLS | a client's connection that was routed by its address |
//! | a PROXY header, then [`CLOSE`] | a request to close that client's connection gracefully |
//! | [`PROBE`] | a health check, which continues with further [probes](crate::probe) |
//! | a PROXY header without an address, then TLS | a manager's own connection |
//! | TLS | a direct connection of anyone else |
//!
//! Gateways and managers write a [`signed_header`]. Its signature covers the client's address and the bytes that follow,
//! up to the end of the ClientHello, so it cannot be moved to another connection. It is in an extension of the header.
//! The cell verifies it with the fleet CA, which needs no manager and no shared secret.
//!
//! A client cannot send a header through a gateway: the gateway always writes its own first, forwards only streams that
//! start with a ClientHello, and [`read`] accepts one header at most.
//!
//! Not here: the decision which signers to trust (`cell-server`).

mod peekable;
pub mod probe;
pub mod proxy_protocol;

use std::io;
use std::net::SocketAddr;

use base_ids::ClusterId;
use base_mtls::TlsIdentity;
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;

pub use peekable::PeekableStream;
use probe::PROBE;
use proxy_protocol::ProxyHeader;

/// Maximum number of connections that a cell lets unauthenticated clients hold to one cluster. It leaves room for
/// a burst of clients with tokens. A gateway cannot see authentication, so it must allow a cluster more than this.
pub const MAX_UNAUTHENTICATED_PER_CLUSTER: usize = 768;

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

/// The signature of a header, before it is verified. The default is that of a header without one.
#[derive(Debug, Default)]
pub struct HeaderSignature {
    message: Vec<u8>,
    proof: Vec<u8>,
}

impl HeaderSignature {
    /// Returns true if a member with one of `roles` has signed the header. `identity` is the caller's own.
    pub fn is_of(&self, identity: &TlsIdentity, roles: &[&str]) -> bool {
        identity
            .verify(&self.message, &self.proof)
            .is_some_and(|signer| roles.contains(&signer.role.as_str()))
    }
}

/// Returns a header that states `client`, for a connection that continues with `following`.
///
/// # Errors
/// Fails if `following` has 64 KiB or more.
pub fn signed_header(
    identity: &TlsIdentity,
    client: Option<SocketAddr>,
    following: &[u8],
) -> io::Result<Vec<u8>> {
    let length = u16::try_from(following.len()).map_err(io::Error::other)?;
    let proof = identity.sign(&signed_message(client, following))?;
    proxy_protocol::header_with_signature(client, &[&length.to_be_bytes()[..], &proof].concat())
}

fn signed_message(client: Option<SocketAddr>, following: &[u8]) -> Vec<u8> {
    // A header has no room for the scope of an IPv6 address.
    let client = client.map(|client| format!("{} {}", client.ip(), client.port())).unwrap_or_default();
    [format!("preamble {client}\n").as_bytes(), following].concat()
}

/// Waits for the bytes that the signature of `header` covers, and leaves them unread.
async fn signature_of(
    header: &ProxyHeader,
    stream: &mut PeekableStream<TcpStream>,
) -> io::Result<HeaderSignature> {
    let Some((length, proof)) = header.signature.split_first_chunk() else {
        return Ok(HeaderSignature::default());
    };
    let following = stream.peek(u16::from_be_bytes(*length).into()).await?;
    Ok(HeaderSignature { message: signed_message(header.client, following), proof: proof.to_vec() })
}

/// Determines the purpose of a connection. Consumes only the PROXY header and the cluster line, if present.
///
/// # Errors
/// Fails if the header is invalid or the connection closes.
pub async fn read(stream: &mut PeekableStream<TcpStream>) -> io::Result<(Preamble, HeaderSignature)> {
    match stream.peek(1).await?[0] {
        byte if byte == PROBE[0] => return Ok((Preamble::HealthCheck, HeaderSignature::default())),
        byte if byte == ppp::v2::PROTOCOL_PREFIX[0] => {}
        _ => return Ok((Preamble::Tls { client: None }, HeaderSignature::default())),
    }

    let header = proxy_protocol::read(stream).await?;
    let signature = signature_of(&header, stream).await?;
    let preamble = match (header.client, stream.peek(1).await?[0]) {
        (Some(client), byte) if byte == CLOSE[0] => Preamble::Close { client },
        (Some(client), byte) if byte == CLUSTER_PREFIX.as_bytes()[0] => {
            Preamble::TlsForCluster { client, cluster: read_cluster_line(stream).await? }
        }
        (client, _) => Preamble::Tls { client },
    };
    Ok((preamble, signature))
}

async fn read_cluster_line(stream: &mut PeekableStream<TcpStream>) -> io::Result<ClusterId> {
    let mut line = [0; CLUSTER_LINE_BYTES];
    stream.read_exact(&mut line).await?;
    let label =
        str::from_utf8(&line).ok().and_then(|line| line.strip_prefix(CLUSTER_PREFIX)?.strip_suffix('\n'));
    label.and_then(ClusterId::from_dns_label).ok_or_else(|| io::ErrorKind::InvalidData.into())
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
            let mut stream = PeekableStream::new(listener.accept().await.unwrap().0);
            assert_eq!(read(&mut stream).await.unwrap().0, expected);
            let mut rest = Vec::new();
            stream.read_to_end(&mut rest).await.unwrap();
            assert_eq!(rest, unread);
        }
    }
}
