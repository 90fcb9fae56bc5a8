//! Connections to the API server: TCP, TLS with a configurable server name, and a replaceable client
//! certificate.

use std::future::Future;
use std::io;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use base_net::pki::{CertificateAndKey, certs_from_pem, key_from_pem};
use base_tunnel::BoxedIo;
use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use http::{HeaderName, HeaderValue, Request, Uri};
use hyper_util::client::legacy::connect::{Connected, Connection};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use kube::client::Body;
use parking_lot::RwLock;
use rand::seq::SliceRandom;
use rustls::SignatureScheme;
use rustls::client::{ResolvesClientCert, Resumption};
use rustls::pki_types::ServerName;
use rustls::sign::CertifiedKey;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tower::ServiceBuilder;

use crate::ClientError;
use crate::http_proxy::HttpProxy;

/// Time limit for each of DNS, TCP and TLS.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// Time after which the server's next address is tried in parallel, as in RFC 8305. It is longer than there,
/// because an attempt includes the TLS handshake: a gateway that accepts but reaches no cell is dead too.
const NEXT_ADDRESS_DELAY: Duration = Duration::from_millis(500);

/// The API server's address and TLS server name.
#[derive(Debug, Clone)]
pub struct ServerTarget {
    pub uri: Uri,
    host: String,
    port: u16,
    name: ServerName<'static>,
    pub(crate) proxy: Option<HttpProxy>,
}

impl ServerTarget {
    /// Parses `server`, which is `https://HOST:PORT`. The TLS server name defaults to its host.
    pub fn new(
        server: &str,
        tls_server_name: Option<&str>,
        proxy: Option<HttpProxy>,
    ) -> Result<ServerTarget, ClientError> {
        let invalid_server = || ClientError::Server { given: server.to_owned() };
        let uri: Uri = server.trim_end_matches('/').parse().map_err(|_| invalid_server())?;
        if uri.scheme_str() != Some("https") {
            return Err(invalid_server());
        }
        let host = uri.host().ok_or_else(invalid_server)?.trim_matches(['[', ']']).to_owned();
        let port = uri.port_u16().unwrap_or(443);
        let tls_name = tls_server_name.unwrap_or(&host).to_owned();
        let name = ServerName::try_from(tls_name.clone())
            .map_err(|_| ClientError::Server { given: format!("{server} (TLS name {tls_name})") })?;
        Ok(ServerTarget { uri, host, port, name, proxy })
    }

    /// Returns the value for the HTTP/2 `:authority` header.
    pub fn authority(&self) -> String {
        format!("{}:{}", self.name.to_str(), self.port)
    }

    pub fn server(&self) -> String {
        format!("{}:{}", self.host, self.port)
    }

    /// Returns this machine's source address for the route to the server. Only the routing table is used, so
    /// a node can start while the server is unreachable.
    pub fn local_address(&self) -> BoxFuture<'_, io::Result<IpAddr>> {
        Box::pin(async move {
            if let Some(proxy) = &self.proxy {
                let address = source_address_for(proxy.host()).await?;
                // A proxy on this machine does not show how others reach it, so use the default route.
                return if address.is_loopback() {
                    source_address_for("192.0.2.1").await
                } else {
                    Ok(address)
                };
            }
            source_address_for(&self.host).await
        })
    }

    /// Opens a TLS connection over the socket that `wrap` returns. The server's name is resolved each time, because
    /// gateways come and go.
    pub(crate) async fn connect<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        tls: &TlsConnector,
        wrap: fn(TcpStream) -> S,
    ) -> io::Result<TlsStream<S>> {
        if let Some(proxy) = &self.proxy {
            return self.handshake(proxy.connect(&self.uri), tls, wrap).await;
        }
        let lookup = tokio::net::lookup_host((self.host.clone(), self.port));
        let mut addresses: Vec<SocketAddr> = with_timeout(lookup).await?.collect();
        // The resolver sorts addresses, which would send all nodes of a network to one gateway.
        addresses.shuffle(&mut rand::rng());
        let mut attempts = Vec::new();
        for address in addresses {
            attempts.push(self.handshake(TcpStream::connect(address), tls, wrap));
        }
        first_success(attempts).await
    }

    async fn handshake<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        tcp: impl Future<Output = io::Result<TcpStream>>,
        tls: &TlsConnector,
        wrap: fn(TcpStream) -> S,
    ) -> io::Result<TlsStream<S>> {
        let tcp = with_timeout(tcp).await?;
        tcp.set_nodelay(true)?;
        with_timeout(tls.connect(self.name.clone(), wrap(tcp))).await
    }
}

async fn with_timeout<T>(step: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    let timed_out = |_| io::Error::new(io::ErrorKind::TimedOut, "connection timed out");
    tokio::time::timeout(CONNECT_TIMEOUT, step).await.map_err(timed_out)?
}

/// Returns the first attempt that succeeds. The next one starts when one fails, or after [`NEXT_ADDRESS_DELAY`].
async fn first_success<T, F>(attempts: Vec<F>) -> io::Result<T>
where
    F: Future<Output = io::Result<T>>,
{
    let mut waiting = attempts.into_iter();
    let mut running = FuturesUnordered::new();
    let mut error = io::Error::new(io::ErrorKind::NotFound, "the server's name has no address");
    loop {
        running.extend(waiting.next());
        match tokio::time::timeout(NEXT_ADDRESS_DELAY, running.next()).await {
            Ok(Some(Ok(connection))) => return Ok(connection),
            // A TLS error, such as a wrong CA, says more than an unreachable address.
            Ok(Some(Err(cause))) if error.kind() != io::ErrorKind::InvalidData => error = cause,
            Ok(None) => return Err(error),
            Ok(Some(Err(_))) | Err(_) => {}
        }
    }
}

/// Connecting a UDP socket chooses its source address and sends nothing.
async fn source_address_for(host: &str) -> io::Result<IpAddr> {
    let source = |destination: SocketAddr| {
        let socket = UdpSocket::bind(if destination.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" }).ok()?;
        socket.connect(destination).and_then(|()| socket.local_addr()).ok().map(|local| local.ip())
    };
    // Prefer IPv4 if the name has both families, because it is every cluster's primary family.
    let address = with_timeout(tokio::net::lookup_host((host, 443)))
        .await?
        .filter_map(source)
        .min_by_key(IpAddr::is_ipv6);
    address.ok_or_else(|| io::ErrorKind::NetworkUnreachable.into())
}

/// A replaceable client certificate. Requests made after a replacement use the new one.
#[derive(Debug, Default)]
pub struct RotatingIdentity {
    current: RwLock<Option<Arc<CertifiedKey>>>,
    issued: RwLock<Option<CertificateAndKey>>,
    /// Incremented when the certificate changes.
    generation: watch::Sender<u64>,
}

impl RotatingIdentity {
    pub fn set(&self, issued: &CertificateAndKey) -> Result<(), ClientError> {
        let chain = certs_from_pem(&issued.cert_pem)?;
        let key = key_from_pem(&issued.key_pem)?;
        let signer = rustls::crypto::aws_lc_rs::sign::any_supported_type(&key).map_err(ClientError::Key)?;
        let new = Arc::new(CertifiedKey::new(chain, signer));
        node_kubelet::metrics::record_client_certificate(&issued.cert_pem);
        *self.issued.write() = Some(issued.clone());
        let previous = self.current.write().replace(new.clone());
        if previous.is_none_or(|previous| previous.cert != new.cert) {
            self.generation.send_modify(|generation| *generation += 1);
        }
        Ok(())
    }

    /// Returns the certificate that new requests use.
    pub fn cert_pem(&self) -> Option<String> {
        self.issued.read().as_ref().map(|issued| issued.cert_pem.clone())
    }
}

impl ResolvesClientCert for RotatingIdentity {
    fn resolve(&self, _: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        self.current.read().clone()
    }
    fn has_certs(&self) -> bool {
        self.current.read().is_some()
    }
}

/// The trusted CAs and the client certificate of an [`ApiConnector`], as the agent passes them to the dataplane.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClientCredentials {
    ca_pem: String,
    cert_pem: String,
    key_pem: String,
}

/// Opens connections and creates clients for one API server.
#[derive(Clone)]
pub struct ApiConnector {
    target: ServerTarget,
    tls: Arc<RwLock<TlsConnector>>,
    ca_pem: Arc<RwLock<String>>,
    pub(crate) identity: Arc<RotatingIdentity>,
}

impl ApiConnector {
    /// Creates a connector that trusts only `ca_pem` and presents `identity`, if given.
    pub fn with_ca(
        target: ServerTarget,
        ca_pem: &str,
        identity: Option<Arc<RotatingIdentity>>,
    ) -> Result<ApiConnector, ClientError> {
        let tls = Arc::new(RwLock::new(ApiConnector::tls_connector(ca_pem, identity.clone())?));
        let ca_pem = Arc::new(RwLock::new(ca_pem.to_owned()));
        Ok(ApiConnector { target, tls, ca_pem, identity: identity.unwrap_or_default() })
    }

    pub fn with_credentials(
        target: ServerTarget,
        credentials: &ClientCredentials,
    ) -> Result<ApiConnector, ClientError> {
        let connector = ApiConnector::with_ca(target, &credentials.ca_pem, Some(Arc::default()))?;
        connector.set_credentials(credentials)?;
        Ok(connector)
    }

    /// Returns the credentials that new connections use. The certificate and key are empty if there are none.
    pub fn credentials(&self) -> ClientCredentials {
        // A renewed certificate is read before the CAs, so that it never comes with an older bundle.
        let issued = self.identity.issued.read().clone();
        let (cert_pem, key_pem) = issued.map(|issued| (issued.cert_pem, issued.key_pem)).unwrap_or_default();
        ClientCredentials { ca_pem: self.ca_pem.read().clone(), cert_pem, key_pem }
    }

    /// Replaces the credentials of this connector and of its clones, if they differ.
    pub fn set_credentials(&self, credentials: &ClientCredentials) -> Result<(), ClientError> {
        if self.credentials() == *credentials {
            return Ok(());
        }
        let ClientCredentials { ca_pem, cert_pem, key_pem } = credentials.clone();
        self.set_ca(&ca_pem)?;
        self.identity.set(&CertificateAndKey { cert_pem, key_pem })
    }

    /// Replaces the trusted CAs for the new connections of this connector and of its clones.
    pub fn set_ca(&self, ca_pem: &str) -> Result<(), ClientError> {
        *self.tls.write() = ApiConnector::tls_connector(ca_pem, Some(self.identity.clone()))?;
        *self.ca_pem.write() = ca_pem.to_owned();
        Ok(())
    }

    fn tls_connector(
        ca_pem: &str,
        identity: Option<Arc<RotatingIdentity>>,
    ) -> Result<TlsConnector, ClientError> {
        let mut config = (*base_net::tls::client(ca_pem, None, &["h2", "http/1.1"])?).clone();
        if let Some(identity) = identity {
            config.client_auth_cert_resolver = identity;
            // A resumed session would keep using the original session's certificate.
            config.resumption = Resumption::disabled();
        }
        Ok(TlsConnector::from(Arc::new(config)))
    }

    /// Creates a connector that does not verify the server's certificate. Only for data that is verified by
    /// other means.
    pub fn insecure(target: ServerTarget) -> Result<ApiConnector, ClientError> {
        let config = base_net::tls::unverified_client(&["h2", "http/1.1"]);
        let tls = Arc::new(RwLock::new(TlsConnector::from(Arc::new(config))));
        Ok(ApiConnector { target, tls, ca_pem: Arc::default(), identity: Arc::default() })
    }

    pub fn target(&self) -> &ServerTarget {
        &self.target
    }

    /// Returns a receiver that is notified when the client certificate is replaced.
    pub fn certificate_changes(&self) -> watch::Receiver<u64> {
        self.identity.generation.subscribe()
    }

    async fn connect(&self) -> io::Result<TlsStream<TcpStream>> {
        let tls = self.tls.read().clone();
        self.target.connect(&tls, std::convert::identity).await
    }

    /// Connects and requires HTTP/2, for the tunnel.
    pub fn connect_h2(&self) -> BoxFuture<'_, io::Result<BoxedIo>> {
        Box::pin(async move {
            let stream = self.connect().await?;
            if stream.get_ref().1.alpn_protocol() != Some(b"h2") {
                return Err(io::Error::new(io::ErrorKind::Unsupported, "the server does not support HTTP/2"));
            }
            Ok(Box::new(stream) as BoxedIo)
        })
    }

    /// A Kubernetes client over connections of this kind, with a bearer token if given.
    pub fn client(&self, bearer: Option<&str>) -> Result<kube::Client, ClientError> {
        let header = bearer
            .map(|token| HeaderValue::from_str(&format!("Bearer {token}")))
            .transpose()
            .map_err(|_| ClientError::InvalidToken)?;
        Ok(self.client_with(header.map(|value| (http::header::AUTHORIZATION, value))))
    }

    /// Returns a Kubernetes client that impersonates `user`. The cluster must allow this identity to do so.
    pub fn client_as(&self, user: &'static str) -> kube::Client {
        self.client_with(Some((HeaderName::from_static("impersonate-user"), HeaderValue::from_static(user))))
    }

    fn client_with(&self, header: Option<(HeaderName, HeaderValue)>) -> kube::Client {
        // A connection keeps the certificate that it was opened with, and heartbeats would keep it open until
        // that expires. Each certificate therefore gets a new pool. Watches on old connections run until they
        // end.
        let connector = self.clone();
        let mut pool = self.pool();
        let mut pool_generation = 0;
        let host = self.target.server();

        let http = tower::service_fn(move |request: Request<Body>| {
            let generation = *connector.identity.generation.borrow();
            if std::mem::replace(&mut pool_generation, generation) != generation {
                pool = connector.pool();
            }

            let host = host.clone();
            let method = request.method().clone();
            let started = std::time::Instant::now();
            let response = pool.request(request);
            async move {
                let response = response.await;
                let status = response.as_ref().ok().map(http::Response::status);
                node_kubelet::metrics::record_api_request(&host, &method, status, started.elapsed());
                response
            }
        });

        let base = self.target.uri.clone();
        let service = ServiceBuilder::new()
            .map_request(move |mut request: Request<Body>| {
                *request.uri_mut() = absolute_uri(&base, request.uri());
                if let Some((name, value)) = &header {
                    request.headers_mut().insert(name.clone(), value.clone());
                }
                request
            })
            .service(http);
        kube::Client::new(service, "default")
    }

    fn pool(&self) -> hyper_util::client::legacy::Client<ApiConnector, Body> {
        hyper_util::client::legacy::Client::builder(TokioExecutor::new())
            .timer(TokioTimer::new())
            .pool_timer(TokioTimer::new())
            .pool_idle_timeout(Duration::from_secs(90))
            // Without keepalives, watches on a silently dropped connection would hang for about 15 minutes.
            // The node is no longer Ready 50 s after it last renewed its Lease, which may have been 10 s before
            // the connection died. Interval and timeout together must therefore stay well below 40 s.
            .http2_keep_alive_interval(Some(Duration::from_secs(15)))
            .http2_keep_alive_timeout(Duration::from_secs(8))
            .http2_keep_alive_while_idle(true)
            .build(self.clone())
    }
}

fn absolute_uri(base: &Uri, relative: &Uri) -> Uri {
    let mut parts = relative.clone().into_parts();
    parts.scheme = base.scheme().cloned();
    parts.authority = base.authority().cloned();
    if parts.path_and_query.is_none() {
        parts.path_and_query = Some(http::uri::PathAndQuery::from_static("/"));
    }
    Uri::from_parts(parts).unwrap_or_else(|_| base.clone())
}

impl tower::Service<Uri> for ApiConnector {
    type Response = TokioIo<AlpnStream>;
    type Error = io::Error;
    type Future = Pin<Box<dyn Future<Output = io::Result<TokioIo<AlpnStream>>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
    fn call(&mut self, _: Uri) -> Self::Future {
        let connector = self.clone();
        Box::pin(async move { Ok(TokioIo::new(AlpnStream(connector.connect().await?))) })
    }
}

/// A TLS stream that reports the negotiated protocol to hyper.
pub struct AlpnStream(TlsStream<TcpStream>);

impl Connection for AlpnStream {
    fn connected(&self) -> Connected {
        let connected = Connected::new();
        match self.0.get_ref().1.alpn_protocol() {
            Some(b"h2") => connected.negotiated_h2(),
            _ => connected,
        }
    }
}
impl AsyncRead for AlpnStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut tokio::io::ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_read(cx, buf)
    }
}
impl AsyncWrite for AlpnStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(cx, buf)
    }
    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(cx)
    }
    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_dead_address_delays_the_next_one_only_briefly() {
        use io::ErrorKind::{ConnectionRefused, InvalidData, NotFound, TimedOut};
        let dead = (10_000, Err(TimedOut));
        let refused = (0, Err(ConnectionRefused));
        let untrusted = (0, Err(InvalidData));
        for (addresses, expected, expected_ms) in [
            (vec![dead, dead, (20, Ok(3))], Ok(3), 1_020),
            (vec![refused, (20, Ok(2))], Ok(2), 20),
            (vec![(700, Ok(1)), dead], Ok(1), 700),
            (vec![untrusted, dead], Err(InvalidData), 10_000),
            (vec![], Err(NotFound), 0),
        ] {
            let attempt = async |(delay_ms, result): (u64, Result<u8, io::ErrorKind>)| {
                tokio::time::sleep(Duration::from_millis(delay_ms)).await;
                result.map_err(io::Error::from)
            };
            let started = tokio::time::Instant::now();
            let actual = first_success(addresses.iter().map(|address| attempt(*address)).collect()).await;
            let actual = (actual.map_err(|error| error.kind()), started.elapsed().as_millis());
            assert_eq!(actual, (expected, expected_ms), "{addresses:?}");
        }
    }

    #[test]
    fn only_a_different_certificate_is_a_change() {
        let ca = base_net::pki::Ca::generate("test").unwrap();
        let profile = base_net::pki::CertificateProfile {
            common_name: "n1".to_owned(),
            client: true,
            lifetime: base_net::pki::YEAR,
            ..Default::default()
        };
        let [first, second] = [(); 2].map(|()| ca.issue(&profile).unwrap());
        let identity = RotatingIdentity::default();
        for (certificate, expected) in [(&first, 1), (&first, 1), (&second, 2)] {
            identity.set(certificate).unwrap();
            assert_eq!(*identity.generation.borrow(), expected);
        }
    }

    #[test]
    fn parses_server_url_and_tls_name() {
        for (server, name, authority) in [
            ("https://172.31.240.1:6443", Some("c1.roadstead.local"), Some("c1.roadstead.local:6443")),
            ("https://api.example.org", None, Some("api.example.org:443")),
            ("https://[fd00::1]:6443/", None, Some("fd00::1:6443")),
            ("http://api.example.org", None, None),
            ("api.example.org:6443", None, None),
            ("https://api.example.org", Some("not a name"), None),
        ] {
            let parsed = ServerTarget::new(server, name, None).ok().map(|target| target.authority());
            assert_eq!(parsed.as_deref(), authority, "{server} {name:?}");
        }
    }
}
