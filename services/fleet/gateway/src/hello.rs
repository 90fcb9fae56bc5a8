//! Extracts the server name from a TLS ClientHello.

use std::io::Cursor;

use rustls::server::Acceptor;
use tokio::io::{AsyncRead, AsyncReadExt};

/// Maximum size of a ClientHello. In practice one is at most 2 KiB with all extensions, including
/// post-quantum key shares.
const MAX_HELLO_BYTES: usize = 16 * 1024;

#[derive(Debug, thiserror::Error)]
pub enum HelloError {
    #[error("the connection closed during the ClientHello")]
    Ended(#[source] std::io::Error),
    #[error("the ClientHello exceeds {MAX_HELLO_BYTES} bytes")]
    TooLong,
    #[error("{0}")]
    Invalid(rustls::Error),
}

#[derive(Debug)]
pub struct ParsedHello {
    /// In lower case. `None` if the client sent no name, as is usual when it dials an IP address.
    pub server_name: Option<String>,
    /// All bytes read so far. They are forwarded to the cell first.
    pub bytes: Vec<u8>,
}

/// Reads until the ClientHello is complete. Never writes to the connection.
pub async fn read(reader: &mut (impl AsyncRead + Unpin)) -> Result<ParsedHello, HelloError> {
    let mut bytes = Vec::with_capacity(2048);
    let mut acceptor = Acceptor::default();
    loop {
        let offset = bytes.len();
        if offset >= MAX_HELLO_BYTES {
            return Err(HelloError::TooLong);
        }
        let read = reader.read_buf(&mut bytes).await.map_err(HelloError::Ended)?;
        if read == 0 {
            return Err(HelloError::Ended(std::io::ErrorKind::UnexpectedEof.into()));
        }
        let mut new_bytes = Cursor::new(&bytes[offset..]);
        while new_bytes.position() < read as u64 {
            acceptor.read_tls(&mut new_bytes).map_err(HelloError::Ended)?;
        }
        match acceptor.accept() {
            Ok(Some(accepted)) => {
                let server_name = accepted.client_hello().server_name().map(str::to_ascii_lowercase);
                return Ok(ParsedHello { server_name, bytes });
            }
            Ok(None) => {}
            Err((error, _alert)) => return Err(HelloError::Invalid(error)),
        }
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    pub(crate) fn client_hello(name: &str) -> Vec<u8> {
        let ca = base_net::pki::Ca::generate("test").unwrap();
        let config = base_net::tls::client(ca.cert_pem(), None, &["h2"]).unwrap();
        let name = name.to_owned().try_into().unwrap();
        let mut connection = rustls::ClientConnection::new(config, name).unwrap();
        let mut bytes = Vec::new();
        connection.write_tls(&mut bytes).unwrap();
        bytes
    }

    #[tokio::test]
    async fn the_name_is_read_and_no_byte_is_lost() {
        let sent = client_hello("C1.roadstead.local");
        for chunk in [1, 7, sent.len()] {
            let mut reader = tokio_test_reader(&sent, chunk);
            let hello = read(&mut reader).await.unwrap();
            assert_eq!(hello.server_name.as_deref(), Some("c1.roadstead.local"));
            assert_eq!(hello.bytes, sent, "in chunks of {chunk}");
        }
    }

    #[tokio::test]
    async fn other_input_has_no_name() {
        for (sent, expected) in [
            (b"GET / HTTP/1.1\r\nHost: x\r\n\r\n".to_vec(), "Invalid"),
            (Vec::new(), "Ended"),
            (client_hello("10.0.0.1"), "Ok(None)"),
            (client_hello("c1.roadstead.local")[..40].to_vec(), "Ended"),
        ] {
            let actual = read(&mut sent.as_slice()).await.map(|hello| hello.server_name);
            let actual_text = format!("{actual:?}");
            assert!(actual_text.contains(expected), "{actual_text} should be {expected}");
        }
    }

    /// Returns a reader that yields `chunk` bytes at a time.
    fn tokio_test_reader(bytes: &[u8], chunk: usize) -> impl AsyncRead + Unpin {
        let (mut tx, rx) = tokio::io::duplex(chunk);
        let bytes = bytes.to_vec();
        tokio::spawn(async move {
            use tokio::io::AsyncWriteExt;
            let _ = tx.write_all(&bytes).await;
        });
        rx
    }
}
