//! Proxies logs, exec, attach and port-forward to kubelets.
//!
//! The API server finds the pod's node, connects to the kubelet's HTTPS API through the node's tunnel and
//! relays bytes. It presents the client certificate that kubelets trust. It verifies the kubelet's
//! certificate against the cluster CA and the node name, so one node cannot impersonate another.
//!
//! Not here: the frames of an exec stream, which client and kubelet negotiate (`upgrade` relays the bytes).

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use api_machinery::{Document, FieldPath, Gvr, Object, Status, StatusDetails, StatusReason};
use futures::TryStreamExt;
use http::header::{CONTENT_TYPE, HOST};
use http::{HeaderValue, Method};
use http_body_util::BodyExt;
use hyper::client::conn::http1::SendRequest;
use rustls_pki_types::ServerName;
use serde_json::Value;
use tenant_client::RequestAttributes;
use tenant_registry::{GetOptions, RequestContext};

use crate::control_plane::ControlPlane;
use crate::proxy::dial::{DialError, StreamPurpose, dial};
use crate::proxy::upgrade;
use crate::request::context::{ApiRequest, RequestPayload};
use crate::request::info::ResourcePath;
use crate::request::query::{QueryParams, encode};
use crate::transport::body::{Body, Response, empty, erase, read_within};

pub const PODS: Gvr = Gvr::core("pods");
pub const NODES: Gvr = Gvr::core("nodes");

/// The default port, used if the Node does not report one.
const KUBELET_PORT: u16 = 10250;
/// Timeout for connecting through a tunnel, including the TLS handshake.
const DIAL_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum size of a kubelet's error body.
const MAX_ERROR_BYTES: usize = 64 * 1024;

/// `pods/<name>/log`
pub async fn log(
    request: &ApiRequest,
    resource_path: &ResourcePath,
    payload: RequestPayload,
) -> Result<Response, Status> {
    let query = log_query(&request.query, &resource_path.name)?;
    let pod = get_document(request, &PODS, Some(&resource_path.namespace), &resource_path.name).await?;
    let container = select_container(&pod, request.query.get("container").unwrap_or_default())?;
    let Some(node) = pod.get_str("spec.nodeName").filter(|node| !node.is_empty()) else {
        // Upstream: a pod without a node has logged nothing yet.
        return Ok(text_response(empty()));
    };
    let path = format!(
        "/containerLogs/{}/{}/{}",
        encode(&resource_path.namespace),
        encode(&resource_path.name),
        encode(&container)
    );
    let target = if query.is_empty() { path } else { format!("{path}?{query}") };
    let kubelet_address = address(&request.plane, node).await?;
    let kubelet =
        KubeletConnection::connect(&request.plane, node, kubelet_address, StreamPurpose::Pod(&pod)).await;
    // The message is that of Go's HTTP client, so that users can search for it.
    let describe =
        |cause: &str| Status::unclassified(format!("Get \"https://{kubelet_address}{target}\": {cause}"));
    let mut kubelet = kubelet.map_err(|error| error.to_status(describe))?;
    let response = kubelet.send(Method::GET, &target).await?;
    let response = check_log_response(response, &resource_path.name).await?;
    if upgrade::is_websocket(&request.headers) {
        let chunks = response.into_body().into_data_stream().map_err(|cause| cause.to_string());
        return upgrade::send_websocket(request, payload.upgrade, chunks, upgrade::WebSocketContent::Log);
    }
    Ok(text_response(response.into_body()))
}

fn text_response(body: Body) -> Response {
    let mut response = Response::new(body);
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("text/plain"));
    response
}

/// Serves `exec`, `attach` and `portforward` by relaying an upgraded connection between the client and the
/// kubelet.
pub async fn stream(
    request: &ApiRequest,
    resource_path: &ResourcePath,
    payload: RequestPayload,
) -> Result<Response, Status> {
    require_create(request)?;

    let pod = get_document(request, &PODS, Some(&resource_path.namespace), &resource_path.name).await?;
    let namespace = encode(&resource_path.namespace);
    let name = encode(&resource_path.name);
    let target = if resource_path.subresource == "portforward" {
        let ports: Vec<String> = request
            .query
            .all("ports")
            .filter(|ports| !ports.is_empty())
            .map(|ports| format!("port={}", encode(ports)))
            .collect();
        format!("/portForward/{namespace}/{name}?{}", ports.join("&"))
    } else {
        let phase = pod.get_str("status.phase").unwrap_or_default();
        if matches!(phase, "Succeeded" | "Failed") {
            return Err(Status::bad_request(format!(
                "cannot exec into a container in a completed pod; current phase is {phase}"
            )));
        }
        let container = select_container(&pod, request.query.get("container").unwrap_or_default())?;
        let query = stream_query(&request.query, resource_path.subresource == "exec")?;
        format!("/{}/{namespace}/{name}/{}?{query}", resource_path.subresource, encode(&container))
    };

    let Some(node) = pod.get_str("spec.nodeName").filter(|node| !node.is_empty()) else {
        return Err(Status::bad_request(format!("pod {} does not have a host assigned", resource_path.name)));
    };
    let kubelet_address = address(&request.plane, node).await?;
    upgrade::require_upgrade(request)?;

    let kubelet =
        KubeletConnection::connect(&request.plane, node, kubelet_address, StreamPurpose::Pod(&pod)).await;
    let describe = |cause: &str| Status::unclassified(format!("error dialing backend: {cause}"));
    let kubelet = kubelet.map_err(|error| error.to_status(describe))?;
    upgrade::tunnel(request, payload.upgrade, kubelet, &target).await
}

/// Returns `Forbidden` (403) unless the caller may `create` the request's subresource.
///
/// A WebSocket is opened with GET, which is authorized as `get`. Running commands in a pod is not a read, so `create` is
/// required for every method (upstream since 1.35, except for `nodes/proxy`).
pub fn require_create(request: &ApiRequest) -> Result<(), Status> {
    if request.info.verb == "create" {
        return Ok(());
    }
    let access = RequestAttributes { verb: "create".to_owned(), ..request.info.authorization_attributes() };
    request.plane.authorizer.require(&request.user, &access)
}

/// Translates exec and attach parameters to the kubelet's names.
fn stream_query(query: &QueryParams, exec: bool) -> Result<String, Status> {
    let mut parts = Vec::new();
    for (api_name, kubelet_name) in
        [("stdin", "input"), ("stdout", "output"), ("stderr", "error"), ("tty", "tty")]
    {
        if query.flag(api_name) {
            parts.push(format!("{kubelet_name}=1"));
        }
    }
    if parts.is_empty() {
        return Err(Status::bad_request("you must specify at least one of stdin, stdout, stderr"));
    }
    if exec {
        let commands: Vec<String> =
            query.all("command").map(|argument| format!("command={}", encode(argument))).collect();
        if commands.is_empty() {
            return Err(Status::bad_request("you must specify at least one command for the container"));
        }
        parts.extend(commands);
    }
    Ok(parts.join("&"))
}

/// Validates `PodLogOptions` and translates them to the kubelet's query.
fn log_query(query: &QueryParams, pod: &str) -> Result<String, Status> {
    let mut errors = Vec::new();
    let mut parts = Vec::new();
    for name in ["follow", "previous", "timestamps"] {
        if query.flag(name) {
            parts.push(format!("{name}=true"));
        }
    }

    for (name, min, message) in [
        ("tailLines", 0, "must be greater than or equal to 0"),
        ("limitBytes", 1, "must be greater than 0"),
        ("sinceSeconds", 1, "must be greater than 0"),
    ] {
        if let Some(value) = query.int(name)? {
            if value < min {
                errors.push(FieldPath::new(name).invalid(value, message));
            }
            parts.push(format!("{name}={value}"));
        }
    }

    if let Some(since) = query.non_empty("sinceTime") {
        if query.non_empty("sinceSeconds").is_some() {
            errors.push(
                FieldPath::default()
                    .forbidden("at most one of `sinceTime` or `sinceSeconds` may be specified"),
            );
        }
        if since.parse::<jiff::Timestamp>().is_err() {
            return Err(Status::bad_request(format!("parsing time {since:?} as RFC 3339 failed")));
        }
        parts.push(format!("sinceTime={}", encode(since)));
    }

    if query.get("stream").is_some() {
        // This parameter belongs to a feature gate that is off by default.
        errors.push(FieldPath::new("stream").forbidden("may not be specified"));
    }

    if !errors.is_empty() {
        return Err(Status::invalid("", "PodLogOptions", pod, &errors));
    }
    Ok(parts.join("&"))
}

/// Selects the container, or returns upstream's error if the name is invalid or ambiguous.
fn select_container(pod: &Document, requested: &str) -> Result<String, Status> {
    let names = |path: &str| -> Vec<String> {
        let items = pod.get_array(path).iter();
        items
            .filter_map(|container| container.get("name").and_then(Value::as_str))
            .map(str::to_owned)
            .collect()
    };

    let regular = names("spec.containers");
    let init = names("spec.initContainers");

    if !requested.is_empty() {
        let ephemeral = names("spec.ephemeralContainers");
        if [&regular, &init, &ephemeral]
            .iter()
            .any(|list| list.iter().any(|container| container == requested))
        {
            return Ok(requested.to_owned());
        }
        return Err(Status::bad_request(format!(
            "container {requested} is not valid for pod {}",
            pod.name()
        )));
    }

    match regular.as_slice() {
        [only] => Ok(only.clone()),
        [] => Err(Status::bad_request(format!("a container name must be specified for pod {}", pod.name()))),
        candidates => {
            let mut message = format!(
                "a container name must be specified for pod {}, choose one of: [{}]",
                pod.name(),
                candidates.join(" ")
            );
            if !init.is_empty() {
                message += &format!(" or one of the init containers: [{}]", init.join(" "));
            }
            Err(Status::bad_request(message))
        }
    }
}

/// Reads an object as the caller and parses it.
pub async fn get_document(
    request: &ApiRequest,
    gvr: &Gvr,
    namespace: Option<&str>,
    name: &str,
) -> Result<Document, Status> {
    let ctx = RequestContext::for_user(request.user.clone());
    let object = request.plane.registry().get(&ctx, gvr, namespace, name, &GetOptions::default()).await?;
    parse_stored(&object)
}

pub fn parse_stored(object: &Arc<Object>) -> Result<Document, Status> {
    object.to_document().map_err(|cause| {
        tracing::error!(error = %base_error::chain(&cause), "failed to parse stored object");
        Status::internal("a stored object cannot be read")
    })
}

/// Returns a successful log response unchanged and converts any other to a `Status`.
async fn check_log_response(
    response: http::Response<Body>,
    pod: &str,
) -> Result<http::Response<Body>, Status> {
    let code = response.status().as_u16();
    if (200..=206).contains(&code) {
        return Ok(response);
    }
    let body = read_within(response.into_body(), MAX_ERROR_BYTES).await.unwrap_or_default();
    Err(log_error_status(code, String::from_utf8_lossy(&body).into_owned(), pod))
}

/// Converts a kubelet error to upstream's wording, which rarely includes the kubelet's own message.
fn log_error_status(code: u16, body: String, pod: &str) -> Status {
    let (reason, message) = match code {
        400 => return Status::bad_request(body),
        500 => return Status::internal(body),
        401 => (
            StatusReason::Unauthorized,
            "the server has asked for the client to provide credentials".to_owned(),
        ),
        403 => (StatusReason::Forbidden, body),
        404 => (StatusReason::NotFound, "the server could not find the requested resource".to_owned()),
        503 => (
            StatusReason::ServiceUnavailable,
            "the server is currently unable to handle the request".to_owned(),
        ),
        code if code > 500 => (
            StatusReason::InternalError,
            format!("an error on the server ({body:?}) has prevented the request from succeeding"),
        ),
        code => {
            let message = format!(
                "the server responded with the status code {code} but did not return more information"
            );
            (StatusReason::Unknown, message)
        }
    };

    let mut status = Status::failure(code, reason, format!("{message} ( pods/log {pod})"));
    status.details =
        Some(StatusDetails { name: pod.to_owned(), kind: "pods/log".to_owned(), ..StatusDetails::default() });
    status
}

/// One connection to one kubelet.
pub struct KubeletConnection {
    sender: SendRequest<Body>,
    authority: String,
}

/// Returns the address of the kubelet on `node`.
pub async fn address(plane: &Arc<ControlPlane>, node: &str) -> Result<SocketAddr, Status> {
    let options = GetOptions { resource_version: "0".to_owned() };
    let object = plane.registry().get(&RequestContext::default(), &NODES, None, node, &options).await?;
    let document = parse_stored(&object)?;
    preferred_address(&document).ok_or_else(|| {
        let addresses = document.get_array("status.addresses").iter();
        let addresses: Vec<String> = addresses
            .map(|entry| {
                let text = |name: &str| entry[name].as_str().unwrap_or_default();
                format!("{{{} {}}}", text("type"), text("address"))
            })
            .collect();
        let addresses = addresses.join(" ");
        Status::unclassified(format!("no preferred addresses found; known addresses: [{addresses}]"))
    })
}

impl KubeletConnection {
    /// Connects to the kubelet of `node` at `address` and performs the TLS and HTTP handshakes.
    pub async fn connect(
        plane: &Arc<ControlPlane>,
        node: &str,
        address: SocketAddr,
        purpose: StreamPurpose<'_>,
    ) -> Result<KubeletConnection, DialError> {
        let authority = address.to_string();

        let attempt = async {
            if !plane.egress.may_reach_inside(address) {
                // Otherwise a user who can write a node's status could reach addresses that only the node may
                // reach.
                return Err(format!("dial tcp {address}: address not allowed").into());
            }
            if tenant_auth::is_api_server_name(node) {
                // The API server's own certificate would match, so a node could route us back to ourselves
                // with our own permissions.
                return Err(format!("node name {node:?} is the API server's own").into());
            }

            let stream = dial(plane, node, address, purpose).await?;
            let name = ServerName::try_from(node.to_owned())
                .map_err(|_| format!("node name {node:?} is not a valid DNS name for a certificate"))?;
            let config = client_config(plane)?;
            let tls = tokio_rustls::TlsConnector::from(config)
                .connect(name, stream)
                .await
                .map_err(|cause| format!("tls: {cause}"))?;
            handshake(plane, tls).await.map_err(DialError::Failed)
        };

        let attempt = tokio::time::timeout(DIAL_TIMEOUT, attempt).await;
        let sender = attempt.map_err(|_| format!("dial tcp {authority}: i/o timeout"))??;
        Ok(KubeletConnection { sender, authority })
    }

    /// Sends a request without a body.
    pub async fn send(&mut self, method: Method, target: &str) -> Result<http::Response<Body>, Status> {
        let request = http::Request::builder()
            .method(method)
            .uri(target)
            .header(HOST, &self.authority)
            .body(empty())
            .map_err(|cause| Status::internal(cause.to_string()))?;
        self.forward(request).await
    }

    /// Sends a prepared request whose target is a path.
    pub async fn forward(&mut self, request: http::Request<Body>) -> Result<http::Response<Body>, Status> {
        let response =
            base_net::http_client::send_http1(&mut self.sender, request).await.map_err(|cause| {
                Status::internal(format!("error sending request to https://{}: {cause}", self.authority))
            })?;
        Ok(response.map(erase))
    }

    pub fn authority(&self) -> &str {
        &self.authority
    }
}

/// Performs the HTTP/1.1 handshake over `stream`. A background task drives the connection until it closes or
/// the control plane stops.
pub async fn handshake<S>(plane: &Arc<ControlPlane>, stream: S) -> Result<SendRequest<Body>, String>
where
    S: tokio::io::AsyncRead + tokio::io::AsyncWrite + Unpin + Send + 'static,
{
    let (sender, connection) =
        tenant_outbound::http1_handshake::<_, Body>(stream).await.map_err(|cause| cause.to_string())?;
    plane.spawn(async move {
        // Connection errors also reach the caller that awaits the response.
        let _ = connection.with_upgrades().await;
    });
    Ok(sender)
}

/// Returns the kubelet's address. Prefers the internal IP, because tunnels end inside the node.
fn preferred_address(node: &Document) -> Option<SocketAddr> {
    let addresses = node.get_array("status.addresses");
    let ip = ["InternalIP", "ExternalIP"].iter().find_map(|address_type| {
        addresses
            .iter()
            .filter(|entry| entry.get("type").and_then(Value::as_str) == Some(address_type))
            .find_map(|entry| entry.get("address").and_then(Value::as_str)?.parse::<IpAddr>().ok())
    })?;
    let reported =
        node.get_i64("status.daemonEndpoints.kubeletEndpoint.Port").and_then(|port| u16::try_from(port).ok());
    let port = reported.filter(|port| *port != 0).unwrap_or(KUBELET_PORT);
    Some(SocketAddr::new(ip, port))
}

fn client_config(plane: &Arc<ControlPlane>) -> Result<Arc<rustls::ClientConfig>, String> {
    plane.kubelet_tls.get_or_issue(plane.clock.now(), || {
        let pki = plane.pki();
        let identity = pki
            // No groups: kubelets authorize this name, and it has no special permissions on the API server.
            .issue_client("kube-apiserver-kubelet-client", &[], base_net::pki::YEAR)
            .map_err(|cause| cause.to_string())?;
        let identity = pki.with_cross_certificate(identity);
        base_net::tls::client(pki.ca_pem(), Some(&identity), &["http/1.1"]).map_err(|cause| cause.to_string())
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn pod(containers: &[&str], init: &[&str]) -> Document {
        let named = |names: &[&str]| names.iter().map(|name| json!({"name": name})).collect::<Vec<_>>();
        Document::from_value(json!({
            "metadata": {"name": "web"},
            "spec": {"containers": named(containers), "initContainers": named(init)},
        }))
        .unwrap()
    }

    #[test]
    fn selects_container_or_requires_a_name() {
        for (containers, init, requested, expected) in [
            (&["a"][..], &[][..], "", Ok("a")),
            (&["a", "b"], &[], "b", Ok("b")),
            (&["a"], &["i"], "i", Ok("i")),
            (
                &["a", "b"],
                &[],
                "",
                Err("a container name must be specified for pod web, choose one of: [a b]"),
            ),
            (
                &["a", "b"],
                &["i"],
                "",
                Err(
                    "a container name must be specified for pod web, choose one of: [a b] or one of the init containers: [i]",
                ),
            ),
            (&["a"], &[], "x", Err("container x is not valid for pod web")),
        ] {
            let actual = select_container(&pod(containers, init), requested);
            assert_eq!(
                actual.map_err(|status| status.message),
                expected.map(str::to_owned).map_err(str::to_owned)
            );
        }
    }

    #[test]
    fn maps_kubelet_errors_to_upstream_messages() {
        for (code, body, expected) in [
            (400, "waiting to start", "waiting to start"),
            (
                404,
                "pod \"web\" does not exist",
                "the server could not find the requested resource ( pods/log web)",
            ),
            (500, "oh", "Internal error occurred: oh"),
            (
                502,
                "oh",
                "an error on the server (\"oh\") has prevented the request from succeeding ( pods/log web)",
            ),
        ] {
            let status = log_error_status(code, body.to_owned(), "web");
            assert_eq!((status.code, status.message.as_str()), (code, expected));
        }
    }

    #[test]
    fn parameters_are_translated_for_the_kubelet() {
        for (raw, expected) in [
            ("follow=true&tailLines=5&timestamps=true", Ok("follow=true&timestamps=true&tailLines=5")),
            ("sinceTime=2026-11-30T21%3A00%3A00Z", Ok("sinceTime=2026-11-30T21%3A00%3A00Z")),
            ("tailLines=-1", Err(422)),
            ("limitBytes=0", Err(422)),
            ("tailLines=x", Err(400)),
            ("stream=Stdout", Err(422)),
            ("sinceSeconds=1&sinceTime=2026-11-30T21:00:00Z", Err(422)),
        ] {
            let actual = log_query(&QueryParams::parse(Some(raw)), "web").map_err(|status| status.code);
            assert_eq!(actual, expected.map(str::to_owned), "{raw}");
        }

        for (raw, exec, expected) in [
            (
                "stdin=true&stdout=true&tty=false&command=sh&command=-c&command=a%20b",
                true,
                Ok("input=1&output=1&command=sh&command=-c&command=a%20b"),
            ),
            ("stdout=true", true, Err(400)),
            ("stdout=true", false, Ok("output=1")),
            ("command=sh", true, Err(400)),
        ] {
            let actual = stream_query(&QueryParams::parse(Some(raw)), exec).map_err(|status| status.code);
            assert_eq!(actual, expected.map(str::to_owned), "{raw}");
        }
    }
}
