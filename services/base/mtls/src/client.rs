//! Client channels: authenticated ones, and the two kinds that a process needs before it has enrolled.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use base_net::tls;
use hyper_util::rt::TokioIo;
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tonic::transport::{Channel, Endpoint, Uri};

use crate::stream::Admission;
use crate::{ALPN_H2, MtlsError, MtlsStream, Peer, TlsIdentity};

/// Time limit for name resolution, the TCP connection and the handshake, unless the endpoint sets another.
const DEFAULT_CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

impl TlsIdentity {
    /// Returns a channel to `address` (`HOST:PORT`), whose server must have the DNS name `server_name`. It
    /// connects on first use and after each failure, always with the current certificate. `configure` sets
    /// timeouts and HTTP/2 options. Must be called inside a tokio runtime.
    ///
    /// # Errors
    /// Fails if the address or the name is malformed.
    pub fn channel(
        &self,
        address: &str,
        server_name: &str,
        configure: impl FnOnce(Endpoint) -> Endpoint,
    ) -> Result<Channel, MtlsError> {
        let for_config = self.clone();
        let identity = self.clone();
        let config = move || for_config.0.configs.load().client.clone();
        lazy_channel(address, server_name, configure, config, move |tls| {
            let peer = Peer::from_chain(tls.get_ref().1.peer_certificates().unwrap_or_default())?;
            identity.check(&peer).map_err(io::Error::other)?;
            let admission = Admission::Authenticated { identity: identity.clone(), peer: Arc::new(peer) };
            Ok(MtlsStream { tls: tls.into(), admission, _permit: None })
        })
    }
}

/// Like [`TlsIdentity::channel`], without a client certificate. The server is verified against `ca_pem`.
///
/// # Errors
/// Fails if an argument is malformed.
pub fn anonymous_channel(address: &str, server_name: &str, ca_pem: &str) -> Result<Channel, MtlsError> {
    let config = tls::client(ca_pem, None, &[ALPN_H2])?;
    lazy_channel(address, server_name, |endpoint| endpoint, move || config.clone(), Ok)
}

/// Returns a channel that accepts any server. Send no secrets over it, and verify its responses by other
/// means. It exists to fetch a CA certificate whose hash is known.
///
/// # Errors
/// Fails if the address or the name is malformed.
pub fn unverified_channel(address: &str, server_name: &str) -> Result<Channel, MtlsError> {
    let config = Arc::new(tls::unverified_client(&[ALPN_H2]));
    lazy_channel(address, server_name, |endpoint| endpoint, move || config.clone(), Ok)
}

/// Builds a channel that connects with `config()` and passes each new connection through `admit`.
fn lazy_channel<S: AsyncRead + AsyncWrite + Send + Unpin + 'static>(
    address: &str,
    server_name: &str,
    configure: impl FnOnce(Endpoint) -> Endpoint,
    config: impl Fn() -> Arc<ClientConfig> + Send + 'static,
    admit: impl Fn(TlsStream<TcpStream>) -> io::Result<S> + Clone + Send + 'static,
) -> Result<Channel, MtlsError> {
    let name = ServerName::try_from(server_name.to_owned())
        .map_err(|_| MtlsError::Address(server_name.to_owned()))?;
    // With the scheme `https`, tonic would add its own TLS on top.
    let endpoint = Endpoint::from_shared(format!("http://{address}"))
        .map_err(|_| MtlsError::Address(address.to_owned()))?;
    let endpoint = configure(endpoint);
    let timeout = endpoint.get_connect_timeout().unwrap_or(DEFAULT_CONNECT_TIMEOUT);
    let address = address.to_owned();
    let connector = tower::service_fn(move |_: Uri| {
        let address = address.clone();
        let name = name.clone();
        let config = config();
        let admit = admit.clone();
        let connect = async move {
            let tcp = TcpStream::connect(address).await?;
            tcp.set_nodelay(true)?;
            let tls = TlsConnector::from(config).connect(name, tcp).await?;
            admit(tls).map(TokioIo::new)
        };
        async move { tokio::time::timeout(timeout, connect).await.unwrap_or_else(|elapsed| Err(elapsed.into())) }
    });
    // tonic reports the connector's errors as UNAVAILABLE, on which callers fail over, but its own connect
    // timeout as UNKNOWN. The connector's timeout must therefore come first.
    Ok(endpoint.connect_timeout(timeout * 2).connect_with_connector_lazy(connector))
}
