//! Executes probes and lifecycle hooks.
//!
//! This module runs a handler once. [`schedule`] runs probes periodically.

pub mod schedule;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use http::{HeaderMap, HeaderName, HeaderValue, Uri};
use http_body_util::{BodyExt, Empty, Limited};
use hyper_util::rt::TokioIo;
use k8s_openapi::api::core::v1::{
    Container, ExecAction, GRPCAction, HTTPGetAction, Pod, Probe, TCPSocketAction,
};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use node_runtime::CriClient;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;

use super::observed::ObservedPod;
use crate::context::KubeletContext;
use crate::translate::env::expand;

/// Maximum size of the output or response body that is read. Matches upstream's limit for probes.
const MAX_BODY_BYTES: usize = 10 << 10;

/// Maximum number of redirects to follow. Only redirects to the same host are followed.
const MAX_REDIRECTS: usize = 10;

/// The action of a probe or lifecycle hook.
#[derive(Debug, Clone)]
pub enum ProbeHandler {
    Exec(ExecAction),
    Http(HTTPGetAction),
    Tcp(TCPSocketAction),
    Grpc(GRPCAction),
    Sleep(Duration),
}

impl ProbeHandler {
    /// Returns the probe's handler. An exec command may refer to variables of `container` that have literal
    /// values in the spec.
    fn from_probe(probe: &Probe, container: &Container) -> Option<ProbeHandler> {
        if let Some(exec) = &probe.exec {
            let value_of = |name: &str| {
                container.env.iter().flatten().rfind(|variable| variable.name == name)?.value.clone()
            };
            let command = exec.command.iter().flatten().map(|arg| expand(arg, &value_of)).collect();
            Some(ProbeHandler::Exec(ExecAction { command: Some(command) }))
        } else if let Some(http) = &probe.http_get {
            Some(ProbeHandler::Http(http.clone()))
        } else if let Some(tcp) = &probe.tcp_socket {
            Some(ProbeHandler::Tcp(tcp.clone()))
        } else {
            probe.grpc.clone().map(ProbeHandler::Grpc)
        }
    }

    pub fn from_hook(hook: &k8s_openapi::api::core::v1::LifecycleHandler) -> Option<ProbeHandler> {
        if let Some(exec) = &hook.exec {
            Some(ProbeHandler::Exec(exec.clone()))
        } else if let Some(http) = &hook.http_get {
            Some(ProbeHandler::Http(http.clone()))
        } else if let Some(sleep) = &hook.sleep {
            Some(ProbeHandler::Sleep(Duration::from_secs(sleep.seconds.max(0).unsigned_abs())))
        } else {
            hook.tcp_socket.clone().map(ProbeHandler::Tcp)
        }
    }
}

/// The container that a probe or hook runs against.
#[derive(Debug, Clone)]
pub struct ProbeTarget {
    pub cri: CriClient,
    pub container_id: String,
    pub container: Container,
    /// The pod's address, used if the handler names no host.
    pub ip: String,
}

impl ProbeTarget {
    /// Creates the target for the pod's container `id`.
    pub fn new(
        kubelet: &KubeletContext,
        pod: &Pod,
        observed: &ObservedPod,
        container: &Container,
        id: &str,
    ) -> ProbeTarget {
        let ip = kubelet.pod_ips(pod, observed).into_iter().next().unwrap_or_default();
        ProbeTarget {
            cri: kubelet.cri.clone(),
            container_id: id.to_owned(),
            container: container.clone(),
            ip,
        }
    }
}

/// The reason a probe did not succeed. Uses upstream's wording where clients are known to depend on it.
enum ProbeError {
    Failed(String),
    /// The runtime is unreachable or could not run the command, so the container's health is unknown.
    Unknown(String),
}

/// Runs a lifecycle hook. An HTTP hook succeeds on any response, regardless of its status.
pub async fn run_hook(target: &ProbeTarget, handler: &ProbeHandler, timeout: Duration) -> Result<(), String> {
    match handler {
        ProbeHandler::Http(http) => {
            with_timeout(timeout, run_http(target, http, "kube-lifecycle/1.36")).await.map(drop)
        }
        other => run_handler(target, other, timeout)
            .await
            .map_err(|(ProbeError::Failed(reason) | ProbeError::Unknown(reason))| reason),
    }
}

async fn run_handler(
    target: &ProbeTarget,
    handler: &ProbeHandler,
    timeout: Duration,
) -> Result<(), ProbeError> {
    let response = match handler {
        ProbeHandler::Exec(exec) => return run_exec(target, exec, timeout).await,
        ProbeHandler::Http(http) => {
            match with_timeout(timeout, run_http(target, http, "kube-probe/1.36")).await {
                Ok(200..=399) => Ok(()),
                Ok(code) => Err(format!("HTTP probe failed with statuscode: {code}")),
                Err(reason) => Err(reason),
            }
        }
        ProbeHandler::Tcp(tcp) => with_timeout(timeout, run_tcp(target, tcp)).await,
        ProbeHandler::Grpc(grpc) => with_timeout(timeout, run_grpc(target, grpc, timeout)).await,
        ProbeHandler::Sleep(pause) => {
            tokio::time::sleep(*pause).await;
            Ok(())
        }
    };
    response.map_err(ProbeError::Failed)
}

async fn with_timeout<T>(
    timeout: Duration,
    call: impl Future<Output = Result<T, String>>,
) -> Result<T, String> {
    match tokio::time::timeout(timeout, call).await {
        Ok(response) => response,
        Err(_) => Err(format!("context deadline exceeded: no response within {} s", timeout.as_secs())),
    }
}

async fn run_exec(target: &ProbeTarget, exec: &ExecAction, timeout: Duration) -> Result<(), ProbeError> {
    let command = exec.command.clone().unwrap_or_default();
    match target.cri.exec_sync(&target.container_id, command.clone(), timeout).await {
        Ok(response) if response.exit_code == 0 => Ok(()),
        Ok(response) => {
            let output = [response.stdout, response.stderr].concat();
            Err(ProbeError::Failed(
                String::from_utf8_lossy(&output[..output.len().min(MAX_BODY_BYTES)]).into_owned(),
            ))
        }
        // The runtime reports that the command timed out. A timeout of the CRI call itself is handled below.
        Err(error) if error.code == tonic::Code::DeadlineExceeded && error.message.contains("timeout") => {
            Err(ProbeError::Failed(format!(
                "command timed out: {:?} timed out after {}s",
                command.join(" "),
                timeout.as_secs()
            )))
        }
        Err(error) => Err(ProbeError::Unknown(error.message)),
    }
}

async fn run_tcp(target: &ProbeTarget, tcp: &TCPSocketAction) -> Result<(), String> {
    let host = tcp.host.as_deref().filter(|host| !host.is_empty()).unwrap_or(&target.ip);
    let port = resolve_port(&tcp.port, &target.container)?;
    dial(host, port).await.map(drop)
}

/// Sends the request, follows redirects, and returns the status of the last response.
async fn run_http(
    target: &ProbeTarget,
    http: &HTTPGetAction,
    user_agent: &'static str,
) -> Result<u16, String> {
    let host = http.host.as_deref().filter(|host| !host.is_empty()).unwrap_or(&target.ip);
    let scheme = http.scheme.as_deref().unwrap_or("http").to_lowercase();
    let path = http.path.as_deref().unwrap_or_default().trim_start_matches('/').replace(' ', "%20");
    let url =
        format!("{scheme}://{}:{}/{path}", bracketed(host), resolve_port(&http.port, &target.container)?);
    let mut url: Uri = url.parse().map_err(|error| format!("{url}: {error}"))?;
    let headers = headers(http, user_agent).map_err(|error| error.to_string())?;
    for _ in 0..=MAX_REDIRECTS {
        let (status, location) = http_get(host, &url, headers.clone())
            .await
            .map_err(|reason| format!("Get \"{url}\": {reason}"))?;
        // A redirect to another host counts as the final response, because the kubelet only contacts the pod.
        match location
            .filter(|_| status.is_redirection())
            .and_then(|location| same_host_redirect(&url, &location))
        {
            Some(next) => url = next,
            None => return Ok(status.as_u16()),
        }
    }
    Err(format!("stopped after {MAX_REDIRECTS} redirects"))
}

/// Returns the headers from the spec, plus defaults. An empty value removes a default header.
fn headers(http: &HTTPGetAction, user_agent: &'static str) -> Result<HeaderMap, http::Error> {
    let mut headers = HeaderMap::new();
    for header in http.http_headers.iter().flatten() {
        headers.append(HeaderName::try_from(&header.name)?, HeaderValue::try_from(&header.value)?);
    }
    for (name, default) in [("accept", "*/*"), ("connection", "close"), ("user-agent", user_agent)] {
        if headers.entry(name).or_insert(HeaderValue::from_static(default)).is_empty() {
            headers.remove(name);
        }
    }
    Ok(headers)
}

/// Returns the target of a redirect, if it is on the same host.
fn same_host_redirect(from: &Uri, location: &str) -> Option<Uri> {
    let (scheme, authority) = (from.scheme()?, from.authority()?);
    let next = if location.starts_with("//") {
        format!("{scheme}:{location}")
    } else if location.starts_with('/') {
        format!("{scheme}://{authority}{location}")
    } else if location.contains("://") {
        location.to_owned()
    } else {
        format!("{scheme}://{authority}{}/{location}", from.path().rsplit_once('/')?.0)
    };
    next.parse().ok().filter(|next: &Uri| next.host() == from.host())
}

fn bracketed(host: &str) -> String {
    if host.contains(':') { format!("[{host}]") } else { host.to_owned() }
}

trait ProbeStream: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> ProbeStream for T {}

async fn http_get(
    host: &str,
    url: &Uri,
    headers: HeaderMap,
) -> Result<(http::StatusCode, Option<String>), String> {
    let https = url.scheme_str() == Some("https");
    let tcp = dial(host, url.port_u16().unwrap_or(if https { 443 } else { 80 })).await?;
    let stream: Box<dyn ProbeStream> =
        if https { Box::new(connect_tls_unverified(tcp, host).await?) } else { Box::new(tcp) };
    let describe = |error: &dyn std::error::Error| base_error::chain(error).to_string();
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream))
        .await
        .map_err(|error| describe(&error))?;
    let connection = tokio::spawn(connection);
    let abort = AbortOnDrop(connection.abort_handle());
    let request = http::Request::get(url.path_and_query().map_or("/", |path| path.as_str()))
        .header("host", url.authority().map_or(host, |authority| authority.as_str()));
    let mut request = request.body(Empty::<bytes::Bytes>::new()).map_err(|error| describe(&error))?;
    request.headers_mut().extend(headers);
    let response = sender.send_request(request).await.map_err(|error| describe(&error))?;
    let status = response.status();
    let location =
        response.headers().get("location").and_then(|value| value.to_str().ok()).map(str::to_owned);
    // The status decides the result. The body is read up to a limit and ignored.
    let _ = Limited::new(response.into_body(), MAX_BODY_BYTES).collect().await;
    drop(abort);
    Ok((status, location))
}

struct AbortOnDrop(tokio::task::AbortHandle);

impl Drop for AbortOnDrop {
    fn drop(&mut self) {
        self.0.abort();
    }
}

async fn dial(host: &str, port: u16) -> Result<TcpStream, String> {
    let stream = match host.parse() {
        Ok(ip) => TcpStream::connect(SocketAddr::new(ip, port)).await,
        Err(_) => TcpStream::connect((host, port)).await,
    };
    stream.map_err(|error| format!("dial tcp {host}:{port}: connect: {error}"))
}

async fn connect_tls_unverified(
    tcp: TcpStream,
    host: &str,
) -> Result<tokio_rustls::client::TlsStream<TcpStream>, String> {
    base_net::tls::install_crypto_provider();
    let config = rustls::ClientConfig::builder()
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(AnyCertificate))
        .with_no_client_auth();
    let name = rustls::pki_types::ServerName::try_from(host.to_owned()).map_err(|error| error.to_string())?;
    let connector = tokio_rustls::TlsConnector::from(Arc::new(config));
    connector.connect(name, tcp).await.map_err(|error| base_error::chain(&error).to_string())
}

/// Accepts any certificate. Probes check that a server responds, not its identity, and no known CA signs a
/// pod's certificate.
#[derive(Debug)]
struct AnyCertificate;

impl rustls::client::danger::ServerCertVerifier for AnyCertificate {
    fn verify_server_cert(
        &self,
        _: &rustls::pki_types::CertificateDer<'_>,
        _: &[rustls::pki_types::CertificateDer<'_>],
        _: &rustls::pki_types::ServerName<'_>,
        _: &[u8],
        _: rustls::pki_types::UnixTime,
    ) -> Result<rustls::client::danger::ServerCertVerified, rustls::Error> {
        Ok(rustls::client::danger::ServerCertVerified::assertion())
    }
    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &rustls::pki_types::CertificateDer<'_>,
        _: &rustls::DigitallySignedStruct,
    ) -> Result<rustls::client::danger::HandshakeSignatureValid, rustls::Error> {
        Ok(rustls::client::danger::HandshakeSignatureValid::assertion())
    }
    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &rustls::pki_types::CertificateDer<'_>,
        _: &rustls::DigitallySignedStruct,
    ) -> Result<rustls::client::danger::HandshakeSignatureValid, rustls::Error> {
        Ok(rustls::client::danger::HandshakeSignatureValid::assertion())
    }
    fn supported_verify_schemes(&self) -> Vec<rustls::SignatureScheme> {
        rustls::crypto::aws_lc_rs::default_provider().signature_verification_algorithms.supported_schemes()
    }
}

/// Handwritten messages of `grpc.health.v1`, which have one field each.
#[derive(Clone, PartialEq, prost::Message)]
struct HealthCheckRequest {
    #[prost(string, tag = "1")]
    service: String,
}
#[derive(Clone, PartialEq, prost::Message)]
struct HealthCheckResponse {
    #[prost(int32, tag = "1")]
    status: i32,
}
const SERVING: i32 = 1;

async fn run_grpc(target: &ProbeTarget, grpc: &GRPCAction, timeout: Duration) -> Result<(), String> {
    let host = bracketed(&target.ip);
    let describe = |error: &dyn std::error::Error| base_error::chain(error).to_string();
    let endpoint = tonic::transport::Endpoint::try_from(format!("http://{host}:{}", grpc.port));
    let channel = endpoint.map_err(|error| describe(&error))?.connect_timeout(timeout).connect().await;
    let channel =
        channel.map_err(|error| format!("timeout: failed to connect service: {}", describe(&error)))?;
    let mut client = tonic::client::Grpc::new(channel);
    client.ready().await.map_err(|error| describe(&error))?;
    let request = HealthCheckRequest { service: grpc.service.clone().unwrap_or_default() };
    let path = http::uri::PathAndQuery::from_static("/grpc.health.v1.Health/Check");
    let codec = tonic_prost::ProstCodec::<HealthCheckRequest, HealthCheckResponse>::default();
    let response = client.unary(tonic::Request::new(request), path, codec).await;
    match response.map(|response| response.into_inner().status) {
        Ok(SERVING) => Ok(()),
        Ok(other) => Err(format!("service unhealthy (responded with {other})")),
        Err(status) => Err(format!("error: health rpc failed: {}", status.message())),
    }
}

/// Resolves a port number or the name of a container port.
fn resolve_port(reference: &IntOrString, container: &Container) -> Result<u16, String> {
    let number = match reference {
        IntOrString::Int(number) => Some(*number),
        IntOrString::String(name) => {
            let named = container.ports.iter().flatten().find(|port| port.name.as_deref() == Some(name));
            named.map(|port| port.container_port).or_else(|| name.parse().ok())
        }
    };
    let number = number.and_then(|number| u16::try_from(number).ok()).filter(|number| *number > 0);
    number.ok_or_else(|| "couldn't find port of the probe".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_redirects_to_the_same_host_are_followed() {
        for (location, path) in [
            ("/next?x=1", Some("http://10.0.0.1:81/next?x=1")),
            ("https://10.0.0.1:8443/a", Some("https://10.0.0.1:8443/a")),
            ("c", Some("http://10.0.0.1:81/a/c")),
            ("http://example.org/", None),
            ("//example.org/", None),
            ("not a url at all", None),
        ] {
            assert_eq!(
                same_host_redirect(&Uri::from_static("http://10.0.0.1:81/a/b"), location),
                path.map(Uri::from_static),
                "{location}"
            );
        }
    }
}
