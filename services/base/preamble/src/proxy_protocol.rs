//! Reads and writes the header of the PROXY protocol, with which a proxy passes on its client's address:
//! <https://www.haproxy.org/download/3.0/doc/proxy-protocol.txt>.
//!
//! Not here: timeouts, and the decision whether to trust the sender.

use std::io;
use std::net::SocketAddr;

use ppp::{v1, v2};
use tokio::io::{AsyncRead, AsyncReadExt};

/// The length of the shortest header of either version, `PROXY UNKNOWN\r\n`.
const MIN_HEADER_BYTES: usize = 15;
/// The protocol's limit for a version 1 header.
const MAX_V1_BYTES: usize = 107;
/// Limit for the addresses and extensions of a version 2 header. Cloud load balancers send about 100 bytes.
const MAX_V2_PAYLOAD_BYTES: usize = 2048;

/// The type of the version 2 extension that holds a [signature](crate::signed_header). The protocol reserves it for private use.
const SIGNATURE_TYPE: u8 = 0xe7;

/// The contents of a header.
pub(crate) struct ProxyHeader {
    pub(crate) client: Option<SocketAddr>,
    /// Empty if the header has none.
    pub(crate) signature: Vec<u8>,
}

/// Reads one header of version 1 or 2, and not a byte more. Returns the client's address, or `None` if the
/// header has none, as in a load balancer's own health check.
///
/// # Errors
/// `InvalidData` if the header is missing, malformed or too long, and `UnexpectedEof` if it is incomplete.
pub async fn read_header(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<Option<SocketAddr>> {
    Ok(read(stream).await?.client)
}

/// Like [`read_header`], but also returns the signature.
pub(crate) async fn read(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<ProxyHeader> {
    let mut bytes = vec![0; MIN_HEADER_BYTES];
    stream.read_exact(&mut bytes).await?;

    if bytes.starts_with(v2::PROTOCOL_PREFIX) {
        // The fixed part has 16 bytes, and ends with the length of the rest.
        bytes.push(stream.read_u8().await?);
        let fixed_bytes = bytes.len();
        let length = usize::from(u16::from_be_bytes([bytes[14], bytes[15]]));
        if length > MAX_V2_PAYLOAD_BYTES {
            return Err(invalid("it is too long"));
        }
        bytes.resize(fixed_bytes + length, 0);
        stream.read_exact(&mut bytes[fixed_bytes..]).await?;

        let header = v2::Header::try_from(bytes.as_slice()).map_err(invalid)?;
        let signature = header.tlvs().map_while(Result::ok).find(|field| field.kind == SIGNATURE_TYPE);
        let client = match (header.command, header.addresses) {
            (v2::Command::Proxy, v2::Addresses::IPv4(ip)) => Some((ip.source_address, ip.source_port).into()),
            (v2::Command::Proxy, v2::Addresses::IPv6(ip)) => Some((ip.source_address, ip.source_port).into()),
            _ => None,
        };
        let signature = signature.map(|field| field.value.to_vec()).unwrap_or_default();
        return Ok(ProxyHeader { client, signature });
    }

    if !bytes.starts_with(b"PROXY ") {
        return Err(invalid("the connection starts with other data"));
    }
    while !bytes.ends_with(b"\r\n") {
        if bytes.len() == MAX_V1_BYTES {
            return Err(invalid("it is too long"));
        }
        bytes.push(stream.read_u8().await?);
    }

    // The parser slices text at byte offsets.
    if !bytes.is_ascii() {
        return Err(invalid("it is not ASCII"));
    }
    let client = match v1::Header::try_from(bytes.as_slice()).map_err(invalid)?.addresses {
        v1::Addresses::Tcp4(ip) => Some((ip.source_address, ip.source_port).into()),
        v1::Addresses::Tcp6(ip) => Some((ip.source_address, ip.source_port).into()),
        v1::Addresses::Unknown => None,
    };
    Ok(ProxyHeader { client, signature: Vec::new() })
}

fn invalid(reason: impl std::fmt::Display) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("invalid PROXY protocol header: {reason}"))
}

/// Returns a version 2 header for `client`. No receiver uses the destination, so it repeats the source.
pub fn header(client: SocketAddr) -> io::Result<Vec<u8>> {
    let command = v2::Version::Two | v2::Command::Proxy;
    v2::Builder::with_addresses(command, v2::Protocol::Stream, (client, client)).build()
}

/// Like [`header`], with a signature. Without a `client`, the header says that the connection is the sender's own.
pub(crate) fn header_with_signature(client: Option<SocketAddr>, signature: &[u8]) -> io::Result<Vec<u8>> {
    let command = if client.is_some() { v2::Command::Proxy } else { v2::Command::Local };
    // Parsers look for extensions only after an address.
    let address = client.unwrap_or(([0; 4], 0).into());
    v2::Builder::with_addresses(v2::Version::Two | command, v2::Protocol::Stream, (address, address))
        .write_tlv(SIGNATURE_TYPE, signature)?
        .build()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reads a header that is followed by other data, and describes the result.
    async fn read(header: &[u8]) -> String {
        let input = [header, &[22; 200]].concat();
        let mut rest = input.as_slice();
        match read_header(&mut rest).await {
            Ok(address) => {
                assert_eq!(rest.len(), 200, "exactly the header is consumed");
                address.map_or("none".to_owned(), |address| address.to_string())
            }
            Err(error) => format!("{:?}", error.kind()),
        }
    }

    #[tokio::test]
    async fn reads_both_versions_and_rejects_bad_input() {
        let binary = |fixed: [u8; 4], rest: &[u8]| [v2::PROTOCOL_PREFIX, &fixed, rest].concat();
        let addresses = [192, 0, 2, 7, 10, 0, 0, 1, 0, 99, 1, 187];
        let with_extension = [&addresses[..], &[4, 0, 1, 0]].concat();
        for (input, expected) in [
            (b"PROXY TCP4 192.0.2.7 10.0.0.1 99 443\r\n".to_vec(), "192.0.2.7:99"),
            (b"PROXY TCP6 2001:db8::7 ::1 99 443\r\n".to_vec(), "[2001:db8::7]:99"),
            (b"PROXY UNKNOWN\r\n".to_vec(), "none"),
            (binary([0x21, 0x11, 0, 12], &addresses), "192.0.2.7:99"),
            (binary([0x21, 0x11, 0, 16], &with_extension), "192.0.2.7:99"),
            (binary([0x20, 0x11, 0, 12], &addresses), "none"),
            (binary([0x20, 0, 0, 0], &[]), "none"),
            (header("[2001:db8::7]:99".parse().unwrap()).unwrap(), "[2001:db8::7]:99"),
            (Vec::new(), "InvalidData"),
            (b"PROXY TCP4 192.0.2.7 10.0.0.1 99 443".to_vec(), "InvalidData"),
            (b"PROXY TCP4 192.0.2.777 10.0.0.1 99 443\r\n".to_vec(), "InvalidData"),
            ("PROXY UNKNOWN \r\u{e9}\r\n".as_bytes().to_vec(), "InvalidData"),
            (binary([0x31, 0x11, 0, 12], &addresses), "InvalidData"),
            (binary([0x21, 0x21, 0, 12], &addresses), "InvalidData"),
            (binary([0x21, 0x11, 255, 255], &addresses), "InvalidData"),
            (binary([0x21, 0x11, 4, 0], &addresses), "UnexpectedEof"),
        ] {
            assert_eq!(read(&input).await, expected, "{}", input.escape_ascii());
        }
    }
}
