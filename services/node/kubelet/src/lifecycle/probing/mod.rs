//! Probes and hooks: questions that a node asks a container.
//!
//! Here are the ways to ask once; [`schedule`] keeps asking as a probe says.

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
use node_runtime::Cri;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;

use super::observed::Observed;
use crate::shared::Shared;
use crate::translate::env::expand;

/// How much of an answer is read; upstream's limit for probes.
const BODY_BYTES: usize = 10 << 10;

/// Redirects within the same host that are followed.
const REDIRECTS: usize = 10;

/// One of the ways to ask.
#[derive(Debug, Clone)]
pub enum Question {
    Exec(ExecAction),
    Http(HTTPGetAction),
    Tcp(TCPSocketAction),
    Grpc(GRPCAction),
    Sleep(Duration),
}

impl Question {
    /// A command may name those variables of `container` whose values are in the spec.
    fn of_probe(probe: &Probe, container: &Container) -> Option<Question> {
        if let Some(exec) = &probe.exec {
            let value_of =
                |name: &str| container.env.iter().flatten().rfind(|one| one.name == name)?.value.clone();
            let command = exec.command.iter().flatten().map(|word| expand(word, &value_of)).collect();
            Some(Question::Exec(ExecAction { command: Some(command) }))
        } else if let Some(http) = &probe.http_get {
            Some(Question::Http(http.clone()))
        } else if let Some(tcp) = &probe.tcp_socket {
            Some(Question::Tcp(tcp.clone()))
        } else {
            probe.grpc.clone().map(Question::Grpc)
        }
    }

    pub fn of_hook(hook: &k8s_openapi::api::core::v1::LifecycleHandler) -> Option<Question> {
        if let Some(exec) = &hook.exec {
            Some(Question::Exec(exec.clone()))
        } else if let Some(http) = &hook.http_get {
            Some(Question::Http(http.clone()))
        } else if let Some(sleep) = &hook.sleep {
            Some(Question::Sleep(Duration::from_secs(sleep.seconds.max(0).unsigned_abs())))
        } else {
            hook.tcp_socket.clone().map(Question::Tcp)
        }
    }
}

/// Whom to ask.
#[derive(Debug, Clone)]
pub struct Whom {
    pub cri: Cri,
    pub container_id: String,
    pub container: Container,
    /// The pod's address, for questions that name no host.
    pub ip: String,
}

impl Whom {
    /// The container `id` of a pod.
    pub fn new(shared: &Shared, pod: &Pod, seen: &Observed, container: &Container, id: &str) -> Whom {
        let ip = shared.pod_ips(pod, seen).into_iter().next().unwrap_or_default();
        Whom { cri: shared.cri.clone(), container_id: id.to_owned(), container: container.clone(), ip }
    }
}

/// Why there was no yes, in upstream's words where they are known to be read.
enum Refusal {
    No(String),
    /// The runtime is away or could not run the command, which says nothing of the container's health.
    NotAsked(String),
}

/// Runs a hook. One by HTTP is delivered once there is an answer, whatever its status.
pub async fn run_hook(whom: &Whom, question: &Question, timeout: Duration) -> Result<(), String> {
    match question {
        Question::Http(http) => within(timeout, ask_http(whom, http, "kube-lifecycle/1.36")).await.map(drop),
        other => ask(whom, other, timeout).await.map_err(|(Refusal::No(why) | Refusal::NotAsked(why))| why),
    }
}

async fn ask(whom: &Whom, question: &Question, timeout: Duration) -> Result<(), Refusal> {
    let answer = match question {
        Question::Exec(exec) => return ask_exec(whom, exec, timeout).await,
        Question::Http(http) => match within(timeout, ask_http(whom, http, "kube-probe/1.36")).await {
            Ok(200..=399) => Ok(()),
            Ok(code) => Err(format!("HTTP probe failed with statuscode: {code}")),
            Err(why) => Err(why),
        },
        Question::Tcp(tcp) => within(timeout, ask_tcp(whom, tcp)).await,
        Question::Grpc(grpc) => within(timeout, ask_grpc(whom, grpc, timeout)).await,
        Question::Sleep(pause) => {
            tokio::time::sleep(*pause).await;
            Ok(())
        }
    };
    answer.map_err(Refusal::No)
}

async fn within<T>(
    timeout: Duration,
    question: impl Future<Output = Result<T, String>>,
) -> Result<T, String> {
    match tokio::time::timeout(timeout, question).await {
        Ok(answer) => answer,
        Err(_) => Err(format!("context deadline exceeded: no response within {} s", timeout.as_secs())),
    }
}

async fn ask_exec(whom: &Whom, exec: &ExecAction, timeout: Duration) -> Result<(), Refusal> {
    let command = exec.command.clone().unwrap_or_default();
    match whom.cri.exec_sync(&whom.container_id, command.clone(), timeout).await {
        Ok(answer) if answer.exit_code == 0 => Ok(()),
        Ok(answer) => {
            let said = [answer.stdout, answer.stderr].concat();
            Err(Refusal::No(String::from_utf8_lossy(&said[..said.len().min(BODY_BYTES)]).into_owned()))
        }
        // The runtime's word that the command was late, unlike ours that the runtime is.
        Err(error) if error.code == tonic::Code::DeadlineExceeded && error.message.contains("timeout") => {
            Err(Refusal::No(format!(
                "command timed out: {:?} timed out after {}s",
                command.join(" "),
                timeout.as_secs()
            )))
        }
        Err(error) => Err(Refusal::NotAsked(error.message)),
    }
}

async fn ask_tcp(whom: &Whom, tcp: &TCPSocketAction) -> Result<(), String> {
    let host = tcp.host.as_deref().filter(|host| !host.is_empty()).unwrap_or(&whom.ip);
    let port = port(&tcp.port, &whom.container)?;
    dial(host, port).await.map(drop)
}

/// The status of the last answer.
async fn ask_http(whom: &Whom, http: &HTTPGetAction, agent: &'static str) -> Result<u16, String> {
    let host = http.host.as_deref().filter(|host| !host.is_empty()).unwrap_or(&whom.ip);
    let scheme = http.scheme.as_deref().unwrap_or("http").to_lowercase();
    let path = http.path.as_deref().unwrap_or_default().trim_start_matches('/').replace(' ', "%20");
    let url = format!("{scheme}://{}:{}/{path}", bracketed(host), port(&http.port, &whom.container)?);
    let mut url: Uri = url.parse().map_err(|error| format!("{url}: {error}"))?;
    let headers = headers(http, agent).map_err(|error| error.to_string())?;
    for _ in 0..=REDIRECTS {
        let (status, location) =
            get(host, &url, headers.clone()).await.map_err(|why| format!("Get \"{url}\": {why}"))?;
        // A redirect elsewhere counts as an answer: the node asks nobody but the pod.
        match location.filter(|_| status.is_redirection()).and_then(|location| redirected(&url, &location)) {
            Some(next) => url = next,
            None => return Ok(status.as_u16()),
        }
    }
    Err(format!("stopped after {REDIRECTS} redirects"))
}

/// Those that the pod names, and defaults for others; an empty value takes a default away.
fn headers(http: &HTTPGetAction, agent: &'static str) -> Result<HeaderMap, http::Error> {
    let mut headers = HeaderMap::new();
    for header in http.http_headers.iter().flatten() {
        headers.append(HeaderName::try_from(&header.name)?, HeaderValue::try_from(&header.value)?);
    }
    for (name, default) in [("accept", "*/*"), ("connection", "close"), ("user-agent", agent)] {
        if headers.entry(name).or_insert(HeaderValue::from_static(default)).is_empty() {
            headers.remove(name);
        }
    }
    Ok(headers)
}

/// Where a redirect leads, if that is on the same host.
fn redirected(from: &Uri, location: &str) -> Option<Uri> {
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

trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

async fn get(
    host: &str,
    url: &Uri,
    headers: HeaderMap,
) -> Result<(http::StatusCode, Option<String>), String> {
    let https = url.scheme_str() == Some("https");
    let tcp = dial(host, url.port_u16().unwrap_or(if https { 443 } else { 80 })).await?;
    let stream: Box<dyn Stream> =
        if https { Box::new(untrusting_tls(tcp, host).await?) } else { Box::new(tcp) };
    let text = |error: &dyn std::error::Error| crate::translate::container::chain(error);
    let (mut sender, connection) =
        hyper::client::conn::http1::handshake(TokioIo::new(stream)).await.map_err(|error| text(&error))?;
    let connection = tokio::spawn(connection);
    let abort = AbortOnDrop(connection.abort_handle());
    let request = http::Request::get(url.path_and_query().map_or("/", |path| path.as_str()))
        .header("host", url.authority().map_or(host, |authority| authority.as_str()));
    let mut request = request.body(Empty::<bytes::Bytes>::new()).map_err(|error| text(&error))?;
    request.headers_mut().extend(headers);
    let answer = sender.send_request(request).await.map_err(|error| text(&error))?;
    let status = answer.status();
    let location = answer.headers().get("location").and_then(|value| value.to_str().ok()).map(str::to_owned);
    // Read, not judged: a body that never ends is cut, and the status already decided.
    let _ = Limited::new(answer.into_body(), BODY_BYTES).collect().await;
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

async fn untrusting_tls(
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
    connector.connect(name, tcp).await.map_err(|error| crate::translate::container::chain(&error))
}

/// Probes ask whether somebody answers, not who: a pod's certificate is signed by nobody we know.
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

/// `grpc.health.v1`, by hand: two messages of one field each.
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

async fn ask_grpc(whom: &Whom, grpc: &GRPCAction, timeout: Duration) -> Result<(), String> {
    let host = bracketed(&whom.ip);
    let text = |error: &dyn std::error::Error| crate::translate::container::chain(error);
    let endpoint = tonic::transport::Endpoint::try_from(format!("http://{host}:{}", grpc.port));
    let channel = endpoint.map_err(|error| text(&error))?.connect_timeout(timeout).connect().await;
    let channel = channel.map_err(|error| format!("timeout: failed to connect service: {}", text(&error)))?;
    let mut client = tonic::client::Grpc::new(channel);
    client.ready().await.map_err(|error| text(&error))?;
    let request = HealthCheckRequest { service: grpc.service.clone().unwrap_or_default() };
    let path = http::uri::PathAndQuery::from_static("/grpc.health.v1.Health/Check");
    let codec = tonic_prost::ProstCodec::<HealthCheckRequest, HealthCheckResponse>::default();
    let answer = client.unary(tonic::Request::new(request), path, codec).await;
    match answer.map(|answer| answer.into_inner().status) {
        Ok(SERVING) => Ok(()),
        Ok(other) => Err(format!("service unhealthy (responded with {other})")),
        Err(status) => Err(format!("error: health rpc failed: {}", status.message())),
    }
}

/// A port by number or by the name that the container gave it.
fn port(wanted: &IntOrString, container: &Container) -> Result<u16, String> {
    let number = match wanted {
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
                redirected(&Uri::from_static("http://10.0.0.1:81/a/b"), location),
                path.map(Uri::from_static),
                "{location}"
            );
        }
    }
}
