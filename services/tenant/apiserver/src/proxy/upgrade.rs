//! Upgraded connections: upgrades relayed to a kubelet or a proxy backend, and WebSockets that the API server
//! serves itself.
//!
//! Exec, attach and port-forward use WebSocket (`v5.channel.k8s.io`, `v4.channel.k8s.io`, or tunneled SPDY)
//! or SPDY/3.1. The API server does not interpret these protocols. It forwards the client's handshake to the
//! kubelet, returns the kubelet's response, and then copies bytes in both directions.

use api_machinery::{Status, StatusReason};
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
use tokio_tungstenite::tungstenite::protocol::frame::coding::CloseCode;
use tokio_tungstenite::tungstenite::protocol::{CloseFrame, Message, Role, WebSocketConfig};

use crate::proxy::kubelet::KubeletConnection;
use crate::proxy::reverse_proxy;
use crate::request::context::ApiRequest;
use crate::transport::body::{Body, Response, empty};
use crate::transport::delivery::SEND_TIMEOUT;
use crate::transport::websocket_frames::{FrameSplitter, TextAsBinary};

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
        StatusCode::SWITCHING_PROTOCOLS => {
            // The base64 protocols use text frames.
            let is_base64 = subprotocols(response.headers()).any(|protocol| protocol.contains("base64."));
            spawn_relay(api_request, upgrade, response, !is_base64)
        }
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
    response: http::Response<Body>,
) -> Result<Response, Status> {
    spawn_relay(request, upgrade, response, false)
}

fn spawn_relay(
    request: &ApiRequest,
    upgrade: Option<OnUpgrade>,
    mut response: http::Response<Body>,
    text_as_binary: bool,
) -> Result<Response, Status> {
    let client = upgrade.ok_or_else(|| Status::bad_request("Upgrade request required"))?;
    let backend = hyper::upgrade::on(&mut response);
    let split_frames = is_websocket(response.headers());
    let span = base_telemetry::current_span();
    let long_running_guard = request.long_running_guard.lock().take();

    let relay = async move {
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

        let client = TokioIo::new(client);
        let backend = TokioIo::new(backend);
        let relayed = if split_frames && text_as_binary {
            base_net::relay(TextAsBinary::new(client), FrameSplitter::new(backend)).await
        } else if split_frames {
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
    };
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
    let protocols: Vec<String> = subprotocols(headers).map(str::to_owned).collect();
    if headers.remove(SEC_WEBSOCKET_PROTOCOL).is_some()
        && !protocols.is_empty()
        && let Ok(value) = HeaderValue::from_str(&protocols.join(", "))
    {
        headers.insert(SEC_WEBSOCKET_PROTOCOL, value);
    }
}

/// Returns the WebSocket subprotocols in their order, without any that carries a bearer token.
fn subprotocols(headers: &HeaderMap) -> impl Iterator<Item = &str> {
    headers
        .get_all(SEC_WEBSOCKET_PROTOCOL)
        .into_iter()
        .filter_map(|value| value.to_str().ok())
        .flat_map(|line| line.split(','))
        .map(str::trim)
        .filter(|protocol| !protocol.is_empty() && !protocol.starts_with(tenant_auth::BEARER_PROTOCOL_PREFIX))
}

const LOG_PROTOCOL: &str = "binary.k8s.io";
const BASE64_LOG_PROTOCOL: &str = "base64.binary.k8s.io";

/// The content of a WebSocket that the API server serves itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WebSocketContent {
    /// Bytes in binary messages, or in base64 if the client asks for it. Upstream: `wsstream/stream.go`.
    Log,
    /// One event in each text message. Upstream: `endpoints/handlers/watch.go`.
    JsonWatch,
    /// One event in each binary message, without the length that precedes it in an HTTP body.
    ProtobufWatch,
}

impl WebSocketContent {
    /// Selects a subprotocol. A watch accepts any, because a browser that sends its token as a subprotocol must
    /// offer another one, and closes the connection unless that is selected.
    fn negotiate(self, headers: &HeaderMap) -> Result<Option<&str>, Status> {
        let is_supported = |protocol: &&str| {
            self != WebSocketContent::Log || [LOG_PROTOCOL, BASE64_LOG_PROTOCOL].contains(protocol)
        };
        let selected = subprotocols(headers).find(is_supported);
        if selected.is_none() && subprotocols(headers).next().is_some() {
            let message = format!(
                "requested protocol(s) are not supported; supports [{LOG_PROTOCOL} {BASE64_LOG_PROTOCOL}]"
            );
            return Err(Status::failure(403, StatusReason::Forbidden, message));
        }
        Ok(selected)
    }

    fn message(self, chunk: Bytes, base64: bool) -> Message {
        match self {
            WebSocketContent::Log if base64 => {
                Message::text(base64::engine::general_purpose::STANDARD.encode(&chunk))
            }
            WebSocketContent::Log => Message::binary(chunk),
            WebSocketContent::JsonWatch => Message::text(String::from_utf8_lossy(&chunk).into_owned()),
            WebSocketContent::ProtobufWatch => {
                Message::binary(chunk.slice(chunk.len().min(size_of::<u32>())..))
            }
        }
    }
}

/// Sends each of `chunks` as a WebSocket message. Used for logs and watches when the client requests a
/// WebSocket.
pub fn send_websocket<S, E>(
    request: &ApiRequest,
    upgrade: Option<OnUpgrade>,
    chunks: S,
    content: WebSocketContent,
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
    let chosen = content.negotiate(&request.headers)?;

    let mut response = Response::new(empty());
    *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
    let headers = response.headers_mut();
    headers.insert(CONNECTION, HeaderValue::from_static("Upgrade"));
    headers.insert(UPGRADE, HeaderValue::from_static("websocket"));
    headers.insert(SEC_WEBSOCKET_ACCEPT, accept);
    headers.remove(SEC_WEBSOCKET_KEY);
    if let Some(protocol) = chosen.and_then(|protocol| HeaderValue::from_str(protocol).ok()) {
        headers.insert(SEC_WEBSOCKET_PROTOCOL, protocol);
    }

    let base64 = chosen == Some(BASE64_LOG_PROTOCOL);
    let long_running_guard = request.long_running_guard.lock().take();
    let budget = RequestBudget::current();
    let sending = async move {
        let _running = long_running_guard;
        let Ok(upgraded) = upgrade.await else { return };

        let config = WebSocketConfig::default()
            .read_buffer_size(MAX_IGNORED_MESSAGE_BYTES)
            .max_frame_size(Some(MAX_IGNORED_MESSAGE_BYTES))
            .max_message_size(Some(MAX_IGNORED_MESSAGE_BYTES));
        let mut socket =
            WebSocketStream::from_raw_socket(TokioIo::new(upgraded), Role::Server, Some(config)).await;

        // An empty message signals to the client that the log is open.
        if content == WebSocketContent::Log {
            let opening = socket.send(content.message(Bytes::new(), base64));
            if !matches!(timeout(SEND_TIMEOUT, opening).await, Ok(Ok(()))) {
                return;
            }
        }

        let mut chunks = std::pin::pin!(chunks);
        loop {
            tokio::select! {
                chunk = chunks.next() => {
                    let Some(Ok(chunk)) = chunk else { break };
                    // The chunk, the message and the socket's buffer.
                    let Ok(_allowance) = budget.hold(3 * chunk.len()) else { return };
                    let message = content.message(chunk, base64);
                    if !matches!(timeout(SEND_TIMEOUT, socket.send(message)).await, Ok(Ok(()))) {
                        return;
                    }
                }
                // Client messages are ignored except for close. Reading also responds to pings.
                incoming = socket.next() => match incoming {
                    Some(Ok(Message::Close(_))) => {
                        // Sends the reply, without which the client would report an abnormal closure.
                        let _ = timeout(SEND_TIMEOUT, socket.flush()).await;
                        return;
                    }
                    Some(Err(_)) | None => return,
                    // Without waiting here, a client that does not read could queue pongs without limit.
                    Some(Ok(_)) => {
                        if timeout(SEND_TIMEOUT, socket.flush()).await.is_err() {
                            return;
                        }
                    }
                },
            }
        }

        let normal = CloseFrame { code: CloseCode::Normal, reason: "".into() };
        let _ = timeout(SEND_TIMEOUT, socket.close(Some(normal))).await;
    };

    request.spawn_upgraded(sending);
    Ok(response)
}

#[cfg(test)]
mod tests {
    use super::WebSocketContent::{JsonWatch, Log, ProtobufWatch};
    use super::*;

    #[test]
    fn selects_a_subprotocol_but_never_the_token() {
        for (content, offered, expected) in [
            (Log, "", Ok(None)),
            (Log, "x, base64.binary.k8s.io, binary.k8s.io", Ok(Some("base64.binary.k8s.io"))),
            (Log, "v4.channel.k8s.io", Err(403)),
            (JsonWatch, "", Ok(None)),
            (JsonWatch, "base64url.bearer.authorization.k8s.io.eA, undefined", Ok(Some("undefined"))),
        ] {
            let headers = HeaderMap::from_iter([(SEC_WEBSOCKET_PROTOCOL, HeaderValue::from_static(offered))]);
            assert_eq!(content.negotiate(&headers).map_err(|status| status.code), expected, "{offered}");
        }
    }

    #[test]
    fn frame_type_follows_the_content() {
        for (content, base64, chunk, expected) in [
            (Log, false, b"\xff".as_slice(), Message::binary(vec![0xff_u8])),
            (Log, true, b"hi".as_slice(), Message::text("aGk=")),
            (JsonWatch, true, b"{}\n".as_slice(), Message::text("{}\n")),
            (ProtobufWatch, false, b"\0\0\0\x01\xff".as_slice(), Message::binary(vec![0xff_u8])),
        ] {
            assert_eq!(content.message(Bytes::from_static(chunk), base64), expected, "{content:?}");
        }
    }
}
