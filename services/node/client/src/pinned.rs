//! Connections to servers other than the API server, with the node's certificate and through the node's proxy.

use std::io;
use std::sync::Arc;

use base_net::tls::PinnedKey;
use futures::future::BoxFuture;
use rustls::client::Resumption;
use tokio::io::BufReader;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use crate::{ApiConnector, ServerTarget};

/// A TLS server that is known by its public key.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct PinnedServer {
    /// `HOST:PORT`.
    pub address: String,
    pub server_name: String,
    /// As from `base_net::pki::public_key_hash`.
    pub key_hash: String,
    /// The protocol that the server must choose.
    pub alpn: &'static [u8],
}

impl ApiConnector {
    /// Connects to `server` with the node's current certificate. TLS reads through the buffer that `buffer` adds.
    ///
    /// The server may still refuse the certificate, because it checks it after our part of the handshake.
    pub fn connect_pinned<'a>(
        &'a self,
        server: &'a PinnedServer,
        buffer: fn(TcpStream) -> BufReader<TcpStream>,
    ) -> BoxFuture<'a, io::Result<TlsStream<BufReader<TcpStream>>>> {
        Box::pin(async move {
            let url = format!("https://{}", server.address);
            let target = ServerTarget::new(&url, Some(&server.server_name), self.target().proxy.clone())
                .map_err(io::Error::other)?;

            let mut config = base_net::tls::client_builder()
                .dangerous()
                .with_custom_certificate_verifier(Arc::new(PinnedKey(server.key_hash.clone())))
                .with_client_cert_resolver(self.identity.clone());
            config.alpn_protocols = vec![server.alpn.to_vec()];
            config.resumption = Resumption::disabled();

            let stream = target.connect(&TlsConnector::from(Arc::new(config)), buffer).await?;
            if stream.get_ref().1.alpn_protocol() != Some(server.alpn) {
                return Err(io::Error::new(io::ErrorKind::Unsupported, "the server speaks another protocol"));
            }
            Ok(stream)
        })
    }
}
