//! Sends one HTTP/2 request over TLS with a caller's credentials, and reduces the response to one word.

use std::net::SocketAddr;
use std::time::Duration;

use base_net::pki::CertificateAndKey;
use bytes::Bytes;
use http_body_util::Full;
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use crate::TLS_REFUSED;

/// Only reached by a test that fails.
const TIMEOUT: Duration = Duration::from_secs(120);

/// A column of a matrix: a name and its credentials.
#[derive(Debug)]
pub struct Caller {
    pub name: &'static str,
    certificate: Option<CertificateAndKey>,
    token: Option<String>,
}

impl Caller {
    pub fn anonymous() -> Caller {
        Caller { name: "anonymous", certificate: None, token: None }
    }

    pub fn certificate(name: &'static str, certificate: CertificateAndKey) -> Caller {
        Caller { name, certificate: Some(certificate), token: None }
    }

    pub fn token(name: &'static str, token: &str) -> Caller {
        Caller { name, certificate: None, token: Some(token.to_owned()) }
    }
}

/// The server under test.
#[derive(Debug)]
pub struct TlsServer {
    pub address: SocketAddr,
    /// A DNS name in the server's certificate.
    pub name: String,
    pub ca_pem: String,
}

impl TlsServer {
    /// Sends a request as each caller in turn, on a new connection. `route` is `METHOD /path`.
    ///
    /// An outcome is the name of a gRPC error, an HTTP status code, or [`TLS_REFUSED`]. Bodies are not read.
    pub async fn outcomes(
        &self,
        callers: &[Caller],
        route: &str,
        headers: &[(&str, &str)],
        body: &[u8],
    ) -> Vec<String> {
        let (method, path) = route.split_once(' ').expect("a route is a method and a path");
        let mut outcomes = Vec::new();
        for caller in callers {
            let mut request =
                http::Request::builder().method(method).uri(format!("https://{}{path}", self.name));
            for (name, value) in headers {
                request = request.header(*name, *value);
            }
            if let Some(token) = &caller.token {
                request = request.header("authorization", format!("Bearer {token}"));
            }
            let request = request.body(Full::new(Bytes::copy_from_slice(body))).unwrap();
            let outcome = tokio::time::timeout(TIMEOUT, self.send(caller, request)).await;
            let outcome = outcome.unwrap_or_else(|_| panic!("{} got no response to {route}", caller.name));
            outcomes.push(outcome.unwrap_or_else(|| TLS_REFUSED.to_owned()));
        }
        outcomes
    }

    async fn send(&self, caller: &Caller, request: http::Request<Full<Bytes>>) -> Option<String> {
        let config = base_net::tls::client(&self.ca_pem, caller.certificate.as_ref(), &["h2"]).unwrap();
        let tcp = TcpStream::connect(self.address).await.unwrap();
        tcp.set_nodelay(true).unwrap();
        // In TLS 1.3, the client's handshake ends before the server checks the client's certificate.
        let tls =
            TlsConnector::from(config).connect(self.name.clone().try_into().unwrap(), tcp).await.unwrap();
        let (sender, connection) =
            hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(tls)).await.ok()?;
        tokio::spawn(connection);
        let response = base_net::http_client::send_http2(sender, request).await.ok()?;
        Some(match response.headers().get("grpc-status").map(|code| code.to_str().unwrap()) {
            None | Some("0") => response.status().as_str().to_owned(),
            Some("3") => "invalid".to_owned(),
            Some("5") => "not-found".to_owned(),
            Some("7") => "denied".to_owned(),
            Some("9") => "precondition".to_owned(),
            Some("12") => "unimplemented".to_owned(),
            Some("16") => "unauthenticated".to_owned(),
            Some(code) => format!("grpc-{code}"),
        })
    }
}
