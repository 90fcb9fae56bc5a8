//! Sends one probe through a gateway, on a new connection, as a new client would.

use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use base_ids::ClusterId;
use bytes::Bytes;
use fleet_model::probes::PROBE_HEADER;
use http::header::{AUTHORIZATION, CONTENT_TYPE, HOST};
use http::{Request, StatusCode};
use http_body_util::Full;
use hyper_util::rt::TokioIo;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout, timeout_at};
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::pki_types::ServerName;
use tokio_rustls::rustls::{self, AlertDescription, ClientConfig};

use crate::results::{FailureKind, ProbeOutcome};

/// Allows one retransmission of the SYN.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// Time limit for the whole probe. It allows for slow links, and for a gateway that tries several cells.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);

/// A Lease, because its renewals are not audited and let the canary's controllers rest.
const CANARY_OBJECT: &str =
    "/apis/coordination.k8s.io/v1/namespaces/default/leases/probe?fieldManager=prober&force=true";

/// An anonymous probe carries no secret, so it needs no CA.
static UNVERIFIED_TLS: LazyLock<Arc<ClientConfig>> =
    LazyLock::new(|| Arc::new(base_net::tls::unverified_client(&["http/1.1"])));

/// The means to write to one canary.
pub(crate) struct CanaryCredential {
    /// Trusts only the canary's CA.
    pub(crate) tls: Arc<ClientConfig>,
    pub(crate) token: String,
}

pub(crate) struct Probe {
    pub(crate) gateway: SocketAddr,
    pub(crate) with_proxy_header: bool,
    pub(crate) cluster: ClusterId,
    /// With a credential the probe is a write. Without one it asks for the replica's readiness.
    pub(crate) credential: Option<Arc<CanaryCredential>>,
}

impl Probe {
    pub(crate) async fn send(&self) -> ProbeOutcome {
        let deadline = Instant::now() + PROBE_TIMEOUT;
        let Ok(Ok(stream)) = timeout(CONNECT_TIMEOUT, TcpStream::connect(self.gateway)).await else {
            return Err(FailureKind::NoConnection);
        };
        match timeout_at(deadline, self.exchange(stream)).await {
            Ok(Ok(status)) => outcome_of(status, self.credential.is_some()),
            Ok(Err(error)) => Err(kind_of(&error)),
            Err(_) => Err(FailureKind::NoResponse),
        }
    }

    async fn exchange(&self, mut stream: TcpStream) -> io::Result<StatusCode> {
        stream.set_nodelay(true)?;
        if self.with_proxy_header {
            let header = base_preamble::proxy_protocol::header(stream.local_addr()?)?;
            stream.write_all(&header).await?;
        }

        let name = fleet_model::server_name(&self.cluster);
        let request = self.request(&name).map_err(io::Error::other)?;
        let tls = self.credential.as_ref().map_or(&*UNVERIFIED_TLS, |credential| &credential.tls);
        let name = ServerName::try_from(name).map_err(io::Error::other)?;
        let stream = TlsConnector::from(tls.clone()).connect(name, stream).await?;

        let handshake = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await;
        let (mut sender, connection) = handshake.map_err(io::Error::other)?;
        // A connection that fails also fails its request.
        let drive = async {
            let _ = connection.await;
            std::future::pending().await
        };
        let response = tokio::select! {
            response = base_net::http_client::send_http1(&mut sender, request) => response,
            never = drive => never,
        };
        Ok(response.map_err(io::Error::other)?.status())
    }

    fn request(&self, host: &str) -> http::Result<Request<Full<Bytes>>> {
        let Some(credential) = &self.credential else {
            return Request::get("/readyz")
                .header(HOST, host)
                .header(PROBE_HEADER, "1")
                .body(Full::default());
        };

        // Each write must change the object, or the API server would not store it.
        let lease = serde_json::json!({
            "apiVersion": "coordination.k8s.io/v1",
            "kind": "Lease",
            "metadata": {"name": "probe"},
            "spec": {"holderIdentity": base_ids::OperationId::generate()},
        });
        Request::patch(CANARY_OBJECT)
            .header(HOST, host)
            .header(AUTHORIZATION, format!("Bearer {}", credential.token))
            .header(CONTENT_TYPE, "application/apply-patch+yaml")
            .body(Full::from(lease.to_string()))
    }
}

fn outcome_of(status: StatusCode, is_write: bool) -> ProbeOutcome {
    match status.as_u16() {
        200..=299 => Ok(()),
        500 => Err(FailureKind::ServerError),
        502..=504 => Err(FailureKind::Unavailable),
        _ if is_write => Err(FailureKind::Rejected),
        // The tenant does not allow the manager's address, for example.
        _ => Ok(()),
    }
}

fn kind_of(error: &io::Error) -> FailureKind {
    match error.get_ref().and_then(|cause| cause.downcast_ref::<rustls::Error>()) {
        Some(rustls::Error::AlertReceived(AlertDescription::UnrecognisedName)) => FailureKind::UnknownName,
        Some(rustls::Error::InvalidCertificate(_)) => FailureKind::Rejected,
        _ => FailureKind::NoResponse,
    }
}

/// Finds out whether a gateway expects a PROXY protocol header from this manager. It does if the manager is in the
/// network of its load balancers, and closes the connection after the wrong choice.
#[derive(Debug, Default)]
pub(crate) struct ProxyHeaderChoice {
    pub(crate) is_sent: bool,
    is_certain: bool,
}

impl ProxyHeaderChoice {
    pub(crate) fn learn(&mut self, was_sent: bool, outcome: ProbeOutcome) {
        match outcome {
            Err(FailureKind::NoResponse) if !self.is_certain => self.is_sent = !was_sent,
            Err(FailureKind::NoResponse | FailureKind::NoConnection) => {}
            _ => *self = ProxyHeaderChoice { is_sent: was_sent, is_certain: true },
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt;
    use tokio::net::TcpListener;

    use super::*;

    /// Starts a gateway that has no routes.
    async fn start_gateway(expects_header: bool) -> SocketAddr {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                let is_admitted =
                    !expects_header || base_preamble::proxy_protocol::read_header(&mut stream).await.is_ok();
                let is_tls = stream.read_u8().await.is_ok_and(|content_type| content_type == 22);
                if is_admitted && is_tls {
                    stream.write_all(&base_net::tls::UNRECOGNIZED_NAME).await.unwrap();
                    let _ = stream.read_to_end(&mut Vec::new()).await;
                }
            }
        });
        address
    }

    #[tokio::test]
    async fn the_prober_learns_whether_a_gateway_expects_a_proxy_header() {
        for (expects_header, first) in [(false, FailureKind::UnknownName), (true, FailureKind::NoResponse)] {
            let gateway = start_gateway(expects_header).await;
            let mut choice = ProxyHeaderChoice::default();
            for expected in [first, FailureKind::UnknownName] {
                let cluster = ClusterId::generate();
                let probe = Probe { gateway, with_proxy_header: choice.is_sent, cluster, credential: None };
                let outcome = probe.send().await;
                assert_eq!(outcome, Err(expected));
                choice.learn(probe.with_proxy_header, outcome);
            }

            // A cell that is down does not change the choice.
            choice.learn(expects_header, Err(FailureKind::NoResponse));
            assert_eq!(choice.is_sent, expects_header);
        }
    }

    #[test]
    fn a_tenants_refusal_is_not_a_failure() {
        assert_eq!(outcome_of(StatusCode::FORBIDDEN, false), Ok(()));
        assert_eq!(outcome_of(StatusCode::FORBIDDEN, true), Err(FailureKind::Rejected));
        assert_eq!(outcome_of(StatusCode::SERVICE_UNAVAILABLE, false), Err(FailureKind::Unavailable));
    }
}
