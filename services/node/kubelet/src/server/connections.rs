//! Accepts connections on the kubelet's port: connection limits, TLS and client certificates.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::extract::Request;
use base_net::deferred_auth::DeferredAuthServer;
use base_net::eviction::{EvictingPool, EvictionTicket};
use base_net::limiter::KeyedLimiter;
use base_net::pki::{CertificateAndKey, certs_from_pem, key_from_pem};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use tokio::net::TcpListener;
use tokio::sync::{Semaphore, watch};
use tokio_rustls::TlsAcceptor;

use super::ServerError;

/// Maximum number of concurrent connections. The API server keeps few open, plus one for each `kubectl logs
/// -f` or `exec`.
const MAX_CONNECTIONS: usize = 1000;

/// Maximum number of connections without a client certificate. Pods can reach this port and must not exhaust it, so
/// a further connection evicts the oldest one of the address that holds the most.
const MAX_UNAUTHENTICATED_CONNECTIONS: usize = 256;

/// Connections with a client certificate that cannot be evicted, in total and per subject. Any certificate of the
/// cluster counts, also one without permissions. One subject's share covers all sessions of a tunnel.
const MAX_PROTECTED_CONNECTIONS: usize = 704;
const MAX_PROTECTED_CONNECTIONS_PER_SUBJECT: usize = 512;

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// Time in which an HTTP/1.1 client must send the headers of its next request. It equals upstream's idle timeout, so
/// that a client that scrapes every 30 or 60 s does not race with the close.
const IDLE_TIMEOUT: Duration = Duration::from_secs(90);

/// Interval between HTTP/2 pings, and the time in which the client must respond to one.
const PING_INTERVAL: Duration = Duration::from_secs(30);

/// The identity from a verified client certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClientIdentity {
    pub name: String,
    pub groups: Vec<String>,
    /// The last second of the certificate's validity, in Unix time. A connection can stay open for longer.
    pub not_after_seconds: i64,
}

/// Serves `router` forever. Each request has an `Option<ClientIdentity>` extension.
pub async fn accept(listener: TcpListener, tls: watch::Receiver<DeferredAuthServer>, router: Router) {
    let slots = Arc::new(Semaphore::new(MAX_CONNECTIONS));
    let unauthenticated = EvictingPool::new(MAX_UNAUTHENTICATED_CONNECTIONS);
    let protected =
        KeyedLimiter::new(MAX_PROTECTED_CONNECTIONS_PER_SUBJECT).with_total(MAX_PROTECTED_CONNECTIONS);

    loop {
        let Ok(permit) = slots.clone().acquire_owned().await else { return };
        let (stream, peer) = match listener.accept().await {
            Ok(accepted) => accepted,
            Err(error) => {
                // Most likely out of file descriptors. Wait for other connections to close.
                tracing::warn!(
                    error = %base_error::chain(&error),
                    "failed to accept a connection on the kubelet's port"
                );
                tokio::time::sleep(Duration::from_millis(100)).await;
                continue;
            }
        };

        let ticket = EvictionTicket::new(&unauthenticated, peer.ip());
        let tls = tls.borrow().clone();
        let acceptor = TlsAcceptor::from(tls.handshake_config());
        let router = router.clone();
        let protected = protected.clone();
        tokio::spawn(async move {
            let _permit = permit;
            // Disable Nagle's algorithm, so that keystrokes and a command's last output are not delayed.
            let _ = stream.set_nodelay(true);
            let handshake = tokio::time::timeout(HANDSHAKE_TIMEOUT, acceptor.accept(stream));
            let Some(Ok(Ok(stream))) = ticket.unless_evicted(handshake).await else {
                tracing::debug!(%peer, "failed to complete TLS handshake");
                return;
            };

            let caller = tls.verified_chain(stream.get_ref().1).first().and_then(client_identity);
            ticket.promote(|| protected.try_acquire(caller.as_ref()?.name.clone()));
            let service = tower::ServiceExt::<Request>::map_request(
                router,
                move |mut request: http::Request<hyper::body::Incoming>| {
                    request.extensions_mut().insert(caller.clone());
                    request.map(Body::new)
                },
            );

            let mut builder = hyper_util::server::conn::auto::Builder::new(TokioExecutor::new());
            builder.http1().timer(TokioTimer::new()).header_read_timeout(IDLE_TIMEOUT);
            builder
                .http2()
                .timer(TokioTimer::new())
                .max_header_list_size(64 * 1024)
                .keep_alive_interval(PING_INTERVAL)
                .keep_alive_timeout(PING_INTERVAL);

            let served = builder
                .serve_connection_with_upgrades(TokioIo::new(stream), TowerToHyperService::new(service));
            if let Some(Err(error)) = ticket.unless_evicted(served).await {
                tracing::debug!(%peer, error = %base_error::chain(&*error), "failed to serve connection");
            }
        });
    }
}

/// Returns a TLS configuration that requests a client certificate but does not require one.
pub fn tls(
    identity: watch::Receiver<Option<CertificateAndKey>>,
    client_ca_pem: &str,
) -> Result<DeferredAuthServer, ServerError> {
    DeferredAuthServer::with_resolver(Arc::new(RotatingCertResolver { identity }), client_ca_pem)
        .map_err(|error| ServerError::ClientCa(Box::new(error)))
}

/// Resolves to the current serving certificate. Handshakes fail until the first one is issued, and clients
/// retry.
#[derive(Debug)]
struct RotatingCertResolver {
    identity: watch::Receiver<Option<CertificateAndKey>>,
}

impl ResolvesServerCert for RotatingCertResolver {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let identity = self.identity.borrow().clone()?;
        let certified = || -> Result<CertifiedKey, Box<dyn std::error::Error>> {
            let key = key_from_pem(&identity.key_pem)?;
            let key = rustls::crypto::aws_lc_rs::sign::any_supported_type(&key)?;
            Ok(CertifiedKey::new(certs_from_pem(&identity.cert_pem)?, key))
        };
        match certified() {
            Ok(certified) => Some(Arc::new(certified)),
            Err(error) => {
                tracing::warn!(
                    error = %base_error::chain(&*error),
                    "failed to load the kubelet's serving certificate"
                );
                None
            }
        }
    }
}

fn client_identity(certificate: &rustls::pki_types::CertificateDer<'_>) -> Option<ClientIdentity> {
    let (_, parsed) = x509_parser::parse_x509_certificate(certificate).ok()?;
    let text = |value: &x509_parser::x509::AttributeTypeAndValue<'_>| value.as_str().ok().map(str::to_owned);
    let subject = parsed.subject();
    let name = subject.iter_common_name().filter_map(text).next()?;
    Some(ClientIdentity {
        name,
        groups: subject.iter_organization().filter_map(text).collect(),
        not_after_seconds: parsed.validity().not_after.timestamp(),
    })
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpStream;
    use tokio_rustls::client::TlsStream;

    use super::*;

    #[test]
    fn identity_is_read_from_certificate_subject() {
        let ca = base_net::pki::Ca::generate("test").unwrap();
        let profile = base_net::pki::CertificateProfile {
            common_name: "kube-admin".into(),
            organizations: vec!["admins".into(), "others".into()],
            client: true,
            lifetime: base_net::pki::YEAR,
            ..Default::default()
        };
        let issued = ca.issue_at(&profile, std::time::UNIX_EPOCH + base_net::pki::YEAR).unwrap();
        let certificate = &certs_from_pem(&issued.cert_pem).unwrap()[0];
        let expected = ClientIdentity {
            name: "kube-admin".into(),
            groups: vec!["admins".into(), "others".into()],
            not_after_seconds: 2 * 365 * 24 * 3600,
        };
        assert_eq!(client_identity(certificate), Some(expected));
    }

    /// Starts a server. Returns its address, a connection with a client certificate and a newer one without. Each
    /// has sent one request and read the first byte of the response.
    async fn serve_two_clients() -> (SocketAddr, Vec<TlsStream<TcpStream>>) {
        base_net::tls::install_crypto_provider();
        let ca = base_net::pki::Ca::generate("test").unwrap();
        let profile = base_net::pki::CertificateProfile {
            common_name: "node".into(),
            dns_names: vec!["node".into()],
            server: true,
            client: true,
            lifetime: base_net::pki::YEAR,
            ..Default::default()
        };
        let certificate = ca.issue(&profile).unwrap();

        let config = tls(watch::channel(Some(certificate.clone())).1, ca.cert_pem()).unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        tokio::spawn(accept(listener, watch::channel(config).1, Router::new()));

        let mut streams = Vec::new();
        for identity in [Some(&certificate), None] {
            let config = base_net::tls::client(ca.cert_pem(), identity, &["http/1.1"]).unwrap();
            let connector = tokio_rustls::TlsConnector::from(config);
            let tcp = TcpStream::connect(address).await;
            let mut stream = connector.connect("node".try_into().unwrap(), tcp.unwrap()).await.unwrap();
            // The response shows that the server has checked the certificate.
            stream.write_all(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n").await.unwrap();
            stream.read_u8().await.unwrap();
            streams.push(stream);
        }

        (address, streams)
    }

    /// Returns true if a connection from [`serve_two_clients`] gets a response to a second request.
    async fn is_open(stream: &mut TlsStream<TcpStream>) -> bool {
        let _ = stream.write_all(b"GET / HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n").await;
        let mut responses = Vec::new();
        let _ = stream.read_to_end(&mut responses).await;
        // The first response has lost its first byte.
        String::from_utf8_lossy(&responses).contains("HTTP/1.1 404")
    }

    #[tokio::test]
    async fn connection_survives_a_scrape_interval() {
        let (_, mut streams) = serve_two_clients().await;
        tokio::time::pause();
        tokio::time::sleep(Duration::from_secs(60)).await;
        tokio::time::resume();
        assert!(is_open(&mut streams[1]).await);
    }

    #[tokio::test]
    async fn flood_evicts_only_connections_without_a_certificate() {
        // The first is the oldest, so it would be evicted first.
        let (address, mut streams) = serve_two_clients().await;
        let mut flood = Vec::new();
        for _ in 0..MAX_UNAUTHENTICATED_CONNECTIONS {
            flood.push(TcpStream::connect(address).await.unwrap());
        }
        // This read ends with the eviction, or else with the idle timeout of both connections.
        let _ = streams[1].read_to_end(&mut Vec::new()).await;
        assert!(is_open(&mut streams[0]).await);
    }
}
