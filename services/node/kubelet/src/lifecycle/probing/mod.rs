//! Executes probes and lifecycle hooks.
//!
//! This module runs a handler once. [`schedule`] runs probes periodically.
//!
//! A probe that the runtime could not run is ignored. Otherwise a restart of containerd would restart every pod.

mod client;
mod exec_hook;
pub mod holds;
pub mod schedule;
mod url;

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use base_net::limiter::KeyedLimiter;
use k8s_openapi::api::core::v1::{
    Container, ExecAction, GRPCAction, HTTPGetAction, Pod, Probe, TCPSocketAction,
};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use node_runtime::CriClient;
use tokio::net::TcpStream;
use tokio::time::Instant;

use self::client::{HttpProbeError, ProbeResponse};
use self::holds::ProbeHolds;
use self::url::{ProbeUrl, bracketed};
use super::observed::ObservedPod;
use crate::context::KubeletContext;
use crate::pod::PodExt;
use crate::translate::env::expand_command;

/// Maximum size of the output or response body that is read. Matches upstream's limit for probes.
const MAX_BODY_BYTES: usize = 10 << 10;

/// Maximum number of characters of a response body in a warning, because the kubelet remembers its Events.
const MAX_WARNING_CHARS: usize = 1024;

/// Delay between a gRPC probe's attempts to connect. Like Go's client, it keeps trying until its timeout.
const GRPC_RECONNECT_DELAY: Duration = Duration::from_millis(100);

const PROBE_USER_AGENT: &str = "kube-probe";
const HOOK_USER_AGENT: &str = "kube-lifecycle";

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
    fn from_probe(probe: &Probe) -> Option<ProbeHandler> {
        if let Some(exec) = &probe.exec {
            Some(ProbeHandler::Exec(exec.clone()))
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
    /// The minor version of Kubernetes in the user agent.
    pub minor: u8,
    pub container_id: String,
    pub container: Container,
    /// The pod's address, used if the handler names no host.
    pub ip: String,
    namespace: String,
    pod_uid: String,
    exec_permits: KeyedLimiter<String>,
    holds: ProbeHolds,
}

impl ProbeTarget {
    fn user_agent(&self, product: &str) -> String {
        format!("{product}/1.{}", self.minor)
    }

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
            minor: crate::version::emulated(kubelet).minor(),
            container_id: id.to_owned(),
            container: container.clone(),
            ip,
            namespace: pod.namespace().to_owned(),
            pod_uid: pod.uid().to_owned(),
            exec_permits: kubelet.shares.exec_probes.clone(),
            holds: kubelet.probe_holds.clone(),
        }
    }
}

/// The reason a probe did not succeed. Uses upstream's wording where clients are known to depend on it.
enum ProbeError {
    Failed(String),
    /// The runtime is unreachable or could not run the command, or a response did not end. The container's
    /// health is unknown.
    Unknown(String),
}

/// Runs a lifecycle hook. An HTTP hook succeeds on any response, regardless of its status.
pub async fn run_hook(target: &ProbeTarget, handler: &ProbeHandler, timeout: Duration) -> Result<(), String> {
    if let ProbeHandler::Exec(exec) = handler {
        return with_timeout(timeout, exec_hook::run(target, exec.command.clone().unwrap_or_default())).await;
    }
    let ProbeHandler::Http(http) = handler else {
        let outcome = run_handler(target, handler, timeout).await;
        return outcome
            .map(drop)
            .map_err(|(ProbeError::Failed(reason) | ProbeError::Unknown(reason))| reason);
    };
    let response = match run_http(target, http, HOOK_USER_AGENT, timeout).await {
        // Kubelets before 1.26 ignored the scheme, so upstream falls back to HTTP, without credentials.
        Err(HttpProbeError::NotTls { .. }) => {
            let mut plain = HTTPGetAction { scheme: None, ..http.clone() };
            plain
                .http_headers
                .get_or_insert_default()
                .retain(|header| !header.name.eq_ignore_ascii_case("authorization"));
            run_http(target, &plain, HOOK_USER_AGENT, timeout).await
        }
        response => response,
    };
    response.map(drop).map_err(|error| error.to_string())
}

/// Runs a probe once. A success may come with a warning.
async fn run_handler(
    target: &ProbeTarget,
    handler: &ProbeHandler,
    timeout: Duration,
) -> Result<Option<String>, ProbeError> {
    let response = match handler {
        ProbeHandler::Exec(exec) => return run_exec(target, exec, timeout).await.map(|()| None),
        ProbeHandler::Http(http) => {
            let response = run_http(target, http, PROBE_USER_AGENT, timeout).await;
            return evaluate(response.map_err(|error| ProbeError::Failed(error.to_string()))?);
        }
        ProbeHandler::Tcp(tcp) => with_timeout(timeout, run_tcp(target, tcp)).await,
        ProbeHandler::Grpc(grpc) => with_timeout(timeout, run_grpc(target, grpc, timeout)).await,
        ProbeHandler::Sleep(pause) => {
            tokio::time::sleep(*pause).await;
            Ok(())
        }
    };
    response.map(|()| None).map_err(ProbeError::Failed)
}

fn evaluate(response: ProbeResponse) -> Result<Option<String>, ProbeError> {
    match (response.status, response.body) {
        (200..=399, None) => {
            Err(ProbeError::Unknown("context deadline exceeded while reading the body".to_owned()))
        }
        (200..=299, Some(_)) => Ok(None),
        (300..=399, Some(body)) => {
            let body: String = String::from_utf8_lossy(&body).chars().take(MAX_WARNING_CHARS).collect();
            Ok(Some(format!("Probe terminated redirects, Response body: {body}")))
        }
        (code, _) => Err(ProbeError::Failed(format!("HTTP probe failed with statuscode: {code}"))),
    }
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

/// Returns a probe's command, which may refer to the variables of `container` that have literal values in the spec.
fn probe_command(exec: &ExecAction, container: &Container) -> Vec<String> {
    let variables = container.env.iter().flatten();
    let values: BTreeMap<&str, _> = variables.map(|variable| (&*variable.name, &variable.value)).collect();
    let value_of = |name: &str| values.get(name).and_then(|value| (*value).clone());
    // The kernel would refuse a command that is too large to expand, so it runs as it is written.
    expand_command(exec.command.as_deref(), &value_of)
        .unwrap_or_else(|_| exec.command.clone().unwrap_or_default())
}

/// Runs an exec probe. The wait for its namespace's turn does not count toward the timeout.
async fn run_exec(target: &ProbeTarget, exec: &ExecAction, timeout: Duration) -> Result<(), ProbeError> {
    let _permit = target.exec_permits.acquire(target.namespace.clone()).await;
    let command = probe_command(exec, &target.container);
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
    dial(host, port).await.map(drop).map_err(|error| error.to_string())
}

async fn run_http(
    target: &ProbeTarget,
    http: &HTTPGetAction,
    user_agent: &str,
    timeout: Duration,
) -> Result<ProbeResponse, HttpProbeError> {
    let host = http.host.as_deref().filter(|host| !host.is_empty()).unwrap_or(&target.ip);
    let https = http.scheme.as_deref().is_some_and(|scheme| scheme.eq_ignore_ascii_case("https"));
    let port = resolve_port(&http.port, &target.container).map_err(HttpProbeError::Failed)?;
    let url = ProbeUrl::new(https, host, port, http.path.as_deref().unwrap_or_default());
    let headers = http.http_headers.as_deref().unwrap_or_default();
    Box::pin(client::get(url, headers, &target.user_agent(user_agent), Instant::now() + timeout)).await
}

async fn dial(host: &str, port: u16) -> io::Result<TcpStream> {
    let stream = TcpStream::connect((host, port)).await;
    stream.map_err(|error| io::Error::other(format!("dial tcp {}:{port}: connect: {error}", bracketed(host))))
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
const NOT_SERVING: i32 = 2;

async fn run_grpc(target: &ProbeTarget, grpc: &GRPCAction, timeout: Duration) -> Result<(), String> {
    let host = bracketed(&target.ip);
    let describe = |error: &dyn std::error::Error| base_error::chain(error).to_string();
    let endpoint = tonic::transport::Endpoint::try_from(format!("http://{host}:{}", grpc.port));
    let endpoint = endpoint
        .and_then(|endpoint| endpoint.user_agent(target.user_agent(PROBE_USER_AGENT)))
        .map_err(|error| describe(&error))?;

    let deadline = Instant::now() + timeout;
    let channel = loop {
        match endpoint.connect().await {
            Ok(channel) => break channel,
            Err(error) if Instant::now() + GRPC_RECONNECT_DELAY >= deadline => {
                return Err(format!("timeout: failed to connect service: {}", describe(&error)));
            }
            Err(_) => {}
        }
        tokio::time::sleep(GRPC_RECONNECT_DELAY).await;
    };

    let mut client = tonic::client::Grpc::new(channel);
    client.ready().await.map_err(|error| describe(&error))?;
    let request = HealthCheckRequest { service: grpc.service.clone().unwrap_or_default() };
    let path = http::uri::PathAndQuery::from_static("/grpc.health.v1.Health/Check");
    let codec = tonic_prost::ProstCodec::<HealthCheckRequest, HealthCheckResponse>::default();
    let response = client.unary(tonic::Request::new(request), path, codec).await;

    match response.map(|response| response.into_inner().status) {
        Ok(SERVING) => Ok(()),
        Ok(NOT_SERVING) => Err("service unhealthy (responded with \"NOT_SERVING\")".to_owned()),
        Ok(other) => Err(format!("service unhealthy (responded with {other})")),
        Err(status) if status.code() == tonic::Code::Unimplemented => Err(format!(
            "error: this server does not implement the grpc health protocol (grpc.health.v1.Health): {}",
            status.message()
        )),
        Err(status) => Err(format!("error: health rpc probe failed: {}", status.message())),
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
