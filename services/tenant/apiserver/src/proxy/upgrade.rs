//! Upgraded connections: upgrades relayed to a kubelet or a proxy backend, and WebSockets that the API server
//! serves itself.
//!
//! Exec, attach and port-forward use WebSocket (`v5.channel.k8s.io`, `v4.channel.k8s.io`, or tunneled SPDY)
//! or SPDY/3.1. The API server does not interpret these protocols. It forwards the client's handshake to the
//! kubelet, returns the kubelet's response, and then copies bytes in both directions.

use api_machinery::Status;
use base64::Engine;
use bytes::Bytes;
use futures::{SinkExt, Stream, StreamExt};
use http::header::{
    CONNECTION, HOST, SEC_WEBSOCKET_ACCEPT, SEC_WEBSOCKET_KEY, SEC_WEBSOCKET_PROTOCOL, UPGRADE,
};
use http::{HeaderMap, HeaderValue, Method, StatusCode};
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use tenant_request_budget::RequestBudget;
use tokio::time::timeout;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::handshake::derive_accept_key;
use tokio_tungstenite::tungstenite::protocol::{Message, Role, WebSocketConfig};

use crate::proxy::kubelet::KubeletConnection;
use crate::proxy::reverse_proxy;
use crate::request::context::ApiRequest;
use crate::transport::body::{Body, Response, empty};
use crate::transport::delivery::SEND_TIMEOUT;
use crate::transport::websocket_frames::FrameSplitter;

/// Maximum size of a message from a client that only receives. Such messages are ignored.
const MAX_IGNORED_MESSAGE_BYTES: usize = 4096;

pub fn is_websocket(headers: &HeaderMap) -> bool {
    let has_token = |name, expected: &str| {
        headers
            .get_all(name)
            .iter()
            .filter_map(|value| value.to_str().ok())
            .flat_map(|line| line.split(','))
            .any(|token| token.trim().eq_ignore_ascii_case(expected))
    };
    has_token(CONNECTION, "upgrade") && has_token(UPGRADE, "websocket")
}

/// Returns `BadRequest` (400) unless the request upgrades to WebSocket or SPDY/3.1. Exec, attach and
/// port-forward check this before contacting the kubelet.
pub fn require_upgrade(request: &ApiRequest) -> Result<(), Status> {
    let upgrade = request.header("upgrade").unwrap_or_default();
    if is_websocket(&request.headers) || upgrade.eq_ignore_ascii_case("SPDY/3.1") {
        return Ok(());
    }
    if upgrade.is_empty() {
        return Err(Status::bad_request("Upgrade request required"));
    }
    Err(Status::bad_request(format!("unable to upgrade to {upgrade}: expected websocket or SPDY/3.1")))
}

/// Forwards the client's upgrade request to `target` on a kubelet and relays between the two connections.
pub async fn tunnel(
    api_request: &ApiRequest,
    upgrade: Option<OnUpgrade>,
    mut kubelet: KubeletConnection,
    target: &str,
) -> Result<Response, Status> {
    let mut headers = api_request.headers.clone();
    // The client is already authenticated, and its credentials must not reach the node.
    strip_credentials(&mut headers);
    if let Ok(host) = HeaderValue::from_str(kubelet.authority()) {
        headers.insert(HOST, host);
    }
    let request = build_request(api_request.method.clone(), target, headers, empty())?;
    let response = kubelet.forward(request).await?;
    match response.status() {
        StatusCode::SWITCHING_PROTOCOLS => relay_upgraded(api_request, upgrade, response),
        // Return the kubelet's error unchanged. Clients append it to their own message.
        code if code.as_u16() >= 400 => {
            let (mut parts, body) = response.into_parts();
            reverse_proxy::strip_hop_by_hop(&mut parts.headers);
            Ok(Response::from_parts(parts, body))
        }
        code => Err(Status::unclassified(format!("invalid upgrade response: status code {}", code.as_u16()))),
    }
}

/// Returns the backend's 101 response and spawns a task that copies bytes in both directions until both sides
/// close.
pub fn relay_upgraded(
    request: &ApiRequest,
    upgrade: Option<OnUpgrade>,
    mut response: http::Response<Body>,
) -> Result<Response, Status> {
    let client = upgrade.ok_or_else(|| Status::bad_request("Upgrade request required"))?;
    let backend = hyper::upgrade::on(&mut response);
    let split_frames = is_websocket(response.headers());
    let span = tracing::Span::current();
    let long_running_guard = request.long_running_guard.lock().take();
    let relay = request.plane.with_cpu_share(async move {
        let _running = long_running_guard;
        let (client, backend) = match tokio::try_join!(client, backend) {
            Ok(connections) => connections,
            Err(cause) => {
                span.in_scope(|| {
                    tracing::debug!(
                        error = %base_error::chain(&cause),
                        "failed to upgrade the connection"
                    )
                });
                return;
            }
        };
        let (client, backend) = (TokioIo::new(client), TokioIo::new(backend));
        let relayed = if split_frames {
            base_net::relay(client, FrameSplitter::new(backend)).await
        } else {
            base_net::relay(client, backend).await
        };
        if let Err(cause) = relayed {
            span.in_scope(|| {
                tracing::debug!(
                    error = %base_error::chain(&cause),
                    "failed to relay an upgraded connection"
                )
            });
        }
    });
    request.spawn_upgraded(relay);
    let (parts, _) = response.into_parts();
    let mut client_response = Response::new(empty());
    *client_response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
    *client_response.headers_mut() = parts.headers;
    Ok(client_response)
}

pub fn build_request(
    method: Method,
    target: &str,
    headers: HeaderMap,
    body: Body,
) -> Result<http::Request<Body>, Status> {
    let mut request = http::Request::builder()
        .method(method)
        .uri(target)
        .body(body)
        .map_err(|_| Status::bad_request(format!("invalid request path {target:?}")))?;
    *request.headers_mut() = headers;
    Ok(request)
}

pub fn strip_credentials(headers: &mut HeaderMap) {
    headers.remove(http::header::AUTHORIZATION);
    let identity_headers: Vec<_> = headers
        .keys()
        .filter(|name| {
            let name = name.as_str();
            name.starts_with("impersonate-") || name.starts_with("x-remote-")
        })
        .cloned()
        .collect();
    for name in identity_headers {
        headers.remove(name);
    }
    // A bearer token can also be passed as a WebSocket subprotocol.
    let protocols: Vec<String> = headers
        .get_all(SEC_WEBSOCKET_PROTOCOL)
        .iter()
        .filter_map(|value| value.to_str().ok())
        .flat_map(|line| line.split(','))
        .map(str::trim)
        .filter(|protocol| !protocol.starts_with("base64url.bearer.authorization.k8s.io."))
        .map(str::to_owned)
        .collect();
    if headers.remove(SEC_WEBSOCKET_PROTOCOL).is_some()
        && !protocols.is_empty()
        && let Ok(value) = HeaderValue::from_str(&protocols.join(", "))
    {
        headers.insert(SEC_WEBSOCKET_PROTOCOL, value);
    }
}

/// Sends each of `chunks` as a WebSocket message. Used for logs and watches when the client requests a
/// WebSocket.
///
/// `protocols` lists the supported subprotocols. Those that start with `base64.` use base64-encoded text
/// messages.
pub fn send_websocket<S, E>(
    request: &ApiRequest,
    upgrade: Option<OnUpgrade>,
    chunks: S,
    protocols: &[&'static str],
) -> Result<Response, Status>
where
    S: Stream<Item = Result<Bytes, E>> + Send + 'static,
    E: std::fmt::Display + Send,
{
    let key =
        request.header("sec-websocket-key").ok_or_else(|| Status::bad_request("not websocket protocol"))?;
    let accept = HeaderValue::from_str(&derive_accept_key(key.as_bytes()))
        .map_err(|_| Status::bad_request("bad WebSocket key"))?;
    let upgrade = upgrade.ok_or_else(|| Status::bad_request("Upgrade request required"))?;
    let requested: Vec<&str> = request
        .headers
        .get_all(SEC_WEBSOCKET_PROTOCOL)
        .iter()
        .filter_map(|value| value.to_str().ok())
        .flat_map(|line| line.split(','))
        .map(str::trim)
        .collect();
    let chosen = requested
        .iter()
        .find_map(|requested_protocol| protocols.iter().find(|supported| *supported == requested_protocol))
        .copied();
    let mut response = Response::new(empty());
    *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
    let headers = response.headers_mut();
    headers.insert(CONNECTION, HeaderValue::from_static("Upgrade"));
    headers.insert(UPGRADE, HeaderValue::from_static("websocket"));
    headers.insert(SEC_WEBSOCKET_ACCEPT, accept);
    headers.remove(SEC_WEBSOCKET_KEY);
    if let Some(protocol) = chosen {
        headers.insert(SEC_WEBSOCKET_PROTOCOL, HeaderValue::from_static(protocol));
    }
    let base64 = chosen.is_some_and(|protocol| protocol.starts_with("base64."));
    // Watch events are text. Logs are arbitrary bytes.
    let text = protocols.is_empty();
    let long_running_guard = request.long_running_guard.lock().take();
    let budget = RequestBudget::current();
    let sending = request.plane.with_cpu_share(async move {
        let _running = long_running_guard;
        let Ok(upgraded) = upgrade.await else { return };
        let config = WebSocketConfig::default()
            .read_buffer_size(MAX_IGNORED_MESSAGE_BYTES)
            .max_frame_size(Some(MAX_IGNORED_MESSAGE_BYTES))
            .max_message_size(Some(MAX_IGNORED_MESSAGE_BYTES));
        let mut socket =
            WebSocketStream::from_raw_socket(TokioIo::new(upgraded), Role::Server, Some(config)).await;
        let mut chunks = std::pin::pin!(chunks);
        loop {
            tokio::select! {
                chunk = chunks.next() => {
                    let Some(Ok(chunk)) = chunk else { break };
                    // The chunk, the message and the socket's buffer.
                    let Ok(_allowance) = budget.hold(3 * chunk.len()) else { return };
                    let message = if base64 {
                        Message::text(base64::engine::general_purpose::STANDARD.encode(&chunk))
                    } else if text {
                        Message::text(String::from_utf8_lossy(&chunk).into_owned())
                    } else {
                        Message::binary(chunk)
                    };
                    if !matches!(timeout(SEND_TIMEOUT, socket.send(message)).await, Ok(Ok(()))) {
                        return;
                    }
                }
                // Client messages are ignored except for close. Reading also responds to pings.
                incoming = socket.next() => match incoming {
                    Some(Ok(Message::Close(_))) | Some(Err(_)) | None => return,
                    // Without waiting here, a client that does not read could queue pongs without limit.
                    Some(Ok(_)) => {
                        if timeout(SEND_TIMEOUT, socket.flush()).await.is_err() {
                            return;
                        }
                    }
                },
            }
        }
        let _ = timeout(SEND_TIMEOUT, socket.close(None)).await;
    });
    request.spawn_upgraded(sending);
    Ok(response)
}
