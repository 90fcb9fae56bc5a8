//! Tells a client why its connection names no cluster.
//!
//! A TLS alert has no text, so the gateway completes the handshake with a certificate of its own and sends an HTTP
//! error. A client that verifies the certificate fails earlier, and can show only the certificate's subject.

use std::io::{self, Cursor};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use base_net::pki::{Ca, CertificateProfile, YEAR};
use base_net::tasks::TaskGroup;
use base_net::tls::UNRECOGNIZED_NAME;
use rustls::ServerConfig;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::Semaphore;
use tokio_rustls::TlsAcceptor;

/// The response to a client that does not use TLS, in the words of Go's HTTP server.
pub(crate) const NOT_TLS_RESPONSE: &[u8] =
    b"HTTP/1.0 400 Bad Request\r\n\r\nClient sent an HTTP request to an HTTPS server.\n";

const SUBJECT: &str = "No cluster at this address. Send a TLS server name (SNI).";
const MESSAGE: &str = "no cluster has this IP address, and the client sent no TLS server name (SNI); use the server \
                       of a new kubeconfig, or a client that supports its tls-server-name";

/// Each explanation takes one of this many permits for [`EXPLANATION_TIME`], which is also its time limit. Anonymous
/// clients therefore cost at most 16 handshakes per second. The others get an alert.
const MAX_CONCURRENT_EXPLANATIONS: usize = 32;
const EXPLANATION_TIME: Duration = Duration::from_secs(2);

pub(crate) struct RefusalExplainer {
    /// Created at the first use. `None` if that failed.
    tls: OnceLock<Option<Arc<ServerConfig>>>,
    permits: Arc<Semaphore>,
}

impl RefusalExplainer {
    pub(crate) fn new() -> RefusalExplainer {
        RefusalExplainer {
            tls: OnceLock::new(),
            permits: Arc::new(Semaphore::new(MAX_CONCURRENT_EXPLANATIONS)),
        }
    }

    /// Responds to `client` in a task of its own. `consumed` is the part of the ClientHello that was already read.
    pub(crate) fn explain(&self, client: TcpStream, consumed: Vec<u8>, tasks: &TaskGroup) {
        let (Some(tls), Ok(permit)) =
            (self.tls.get_or_init(tls_config).clone(), self.permits.clone().try_acquire_owned())
        else {
            // An error only means that the client has disconnected.
            let _ = client.try_write(&UNRECOGNIZED_NAME);
            return;
        };
        tasks.spawn(async move {
            let deadline = tokio::time::Instant::now() + EXPLANATION_TIME;
            // Most clients reject the certificate.
            let _ = tokio::time::timeout_at(deadline, respond(client, consumed, tls)).await;
            tokio::time::sleep_until(deadline).await;
            drop(permit);
        });
    }
}

fn tls_config() -> Option<Arc<ServerConfig>> {
    let profile = CertificateProfile {
        common_name: SUBJECT.to_owned(),
        dns_names: vec!["no-cluster-at-this-address.invalid".to_owned()],
        server: true,
        lifetime: 10 * YEAR,
        ..CertificateProfile::default()
    };
    let identity = Ca::generate("Roadstead gateway").and_then(|ca| ca.issue(&profile)).ok()?;
    // Without ALPN, clients use HTTP/1.1.
    base_net::tls::server(&identity, None, &[]).ok()
}

async fn respond(client: TcpStream, consumed: Vec<u8>, tls: Arc<ServerConfig>) -> io::Result<()> {
    let (reader, writer) = client.into_split();
    let replayed = tokio::io::join(AsyncReadExt::chain(Cursor::new(consumed), reader), writer);
    let mut stream = TlsAcceptor::from(tls).accept(replayed).await?;
    // Clients discard a response that arrives before their request.
    stream.read_u8().await?;
    let status = serde_json::json!({
        "kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Failure", "message": MESSAGE, "code": 421,
    });
    let body = format!("{status}\n");
    let response = format!(
        "HTTP/1.1 421 Misdirected Request\r\nContent-Type: application/json\r\nContent-Length: {}\r\n\
         Connection: close\r\n\r\n{body}",
        body.len()
    );
    stream.write_all(response.as_bytes()).await?;
    stream.shutdown().await?;
    // Unread data would turn the close into a reset that could discard the response.
    tokio::io::copy(&mut stream, &mut tokio::io::sink()).await.map(drop)
}
