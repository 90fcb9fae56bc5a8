//! Relays WebSockets, with which a browser runs commands in containers.
//!
//! The handshake is forwarded on an HTTP/1.1 connection of its own. After that, bytes are copied without being
//! parsed.

use axum::body::Body;
use axum::http::header::{self, HeaderMap, HeaderValue};
use axum::http::{Method, Request, Response, Uri, Version};
use hyper::body::Incoming;
use hyper::client::conn::http1;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;

use super::connections::{LinkError, ProxyTarget, connect_tls};
use super::headers::{request_headers, select_headers};

/// Returns the client's pending upgrade if `request` is a WebSocket handshake.
pub(crate) fn take_upgrade(request: &mut Request<Body>) -> Option<OnUpgrade> {
    let protocol = request.headers().get(header::UPGRADE)?;
    if request.method() != Method::GET || !protocol.as_bytes().eq_ignore_ascii_case(b"websocket") {
        return None;
    }
    request.extensions_mut().remove()
}

/// Returns the handshake to send to the cluster, with `token` as the credential. `uri` must be absolute.
pub(crate) fn handshake_request(uri: &Uri, original: &HeaderMap, token: &str) -> Request<Body> {
    let mut headers = request_headers(&select_headers(original, &["accept", "user-agent"]), token);
    headers.extend(upgrade_headers(original, &["sec-websocket-key", "sec-websocket-version"]));
    if let Some(host) = uri.host().and_then(|host| HeaderValue::from_str(host).ok()) {
        headers.insert(header::HOST, host);
    }
    // A subprotocol can also carry a bearer token, which must come only from the manager.
    let offered = original.get_all(header::SEC_WEBSOCKET_PROTOCOL).iter();
    let protocols: Vec<&str> = offered
        .filter_map(|value| value.to_str().ok())
        .flat_map(|value| value.split(','))
        .map(str::trim)
        .filter(|name| name.ends_with("channel.k8s.io") && !name.contains("bearer"))
        .collect();
    if !protocols.is_empty()
        && let Ok(value) = HeaderValue::from_str(&protocols.join(", "))
    {
        headers.insert(header::SEC_WEBSOCKET_PROTOCOL, value);
    }
    let mut request = Request::new(Body::empty());
    *request.uri_mut() = uri.path_and_query().cloned().map(Uri::from).unwrap_or_default();
    *request.version_mut() = Version::HTTP_11;
    *request.headers_mut() = headers;
    request
}

/// Returns the headers of the 101 response to the user.
pub(crate) fn handshake_response_headers(original: &HeaderMap) -> HeaderMap {
    upgrade_headers(original, &["audit-id", "sec-websocket-accept", "sec-websocket-protocol"])
}

fn upgrade_headers(original: &HeaderMap, allowed: &[&str]) -> HeaderMap {
    let mut headers = select_headers(original, allowed);
    headers.insert(header::CONNECTION, HeaderValue::from_static("Upgrade"));
    headers.insert(header::UPGRADE, HeaderValue::from_static("websocket"));
    headers
}

/// Sends a handshake on a new connection. The cluster may refuse it with an ordinary response.
pub(crate) async fn send(
    target: &ProxyTarget,
    request: Request<Body>,
) -> Result<Response<Incoming>, LinkError> {
    let (stream, _) = connect_tls(target, "http/1.1").await?;
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
    tokio::spawn(manager_shares::inherit(async move {
        if let Err(error) = connection.with_upgrades().await {
            tracing::debug!(error = %base_error::chain(&error), "connection to a cluster ended");
        }
    }));
    Ok(sender.send_request(request).await?)
}

/// Copies bytes in both directions until both sides have closed, or one fails.
pub(crate) async fn relay(client: OnUpgrade, cluster: OnUpgrade) {
    let Ok((client, cluster)) = tokio::try_join!(client, cluster) else { return };
    let mut client = TokioIo::new(client);
    let mut cluster = TokioIo::new(cluster);
    if let Err(error) = tokio::io::copy_bidirectional(&mut client, &mut cluster).await {
        tracing::debug!(error = %base_error::chain(&error), "WebSocket to a cluster ended");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(pairs: &[(&'static str, &'static str)]) -> HeaderMap {
        pairs
            .iter()
            .map(|(name, value)| (header::HeaderName::from_static(name), HeaderValue::from_static(value)))
            .collect()
    }

    #[test]
    fn forwards_only_the_handshake() {
        let uri = Uri::from_static("https://cluster/exec?command=sh");
        for (offered, expected_protocols) in [
            ("v5.channel.k8s.io,v4.channel.k8s.io", Some("v5.channel.k8s.io, v4.channel.k8s.io")),
            ("base64url.bearer.authorization.k8s.io.eA, channel.k8s.io", Some("channel.k8s.io")),
            ("base64url.bearer.authorization.k8s.io.channel.k8s.io", None),
            ("chat", None),
        ] {
            let original = headers(&[
                ("authorization", "Bearer rs_1_2"),
                ("connection", "keep-alive, Upgrade"),
                ("content-length", "5"),
                ("cookie", "__Host-roadstead=rss_1_2"),
                ("host", "manager"),
                ("impersonate-user", "admin"),
                ("sec-websocket-extensions", "permessage-deflate"),
                ("sec-websocket-key", "key"),
                ("sec-websocket-protocol", offered),
                ("sec-websocket-version", "13"),
            ]);

            let mut expected = headers(&[
                ("authorization", "Bearer abc"),
                ("connection", "Upgrade"),
                ("host", "cluster"),
                ("sec-websocket-key", "key"),
                ("sec-websocket-version", "13"),
                ("upgrade", "websocket"),
            ]);
            if let Some(protocols) = expected_protocols {
                expected.insert(header::SEC_WEBSOCKET_PROTOCOL, HeaderValue::from_static(protocols));
            }

            let request = handshake_request(&uri, &original, "abc");
            assert_eq!(request.headers(), &expected, "{offered}");
            assert_eq!(request.uri().to_string(), "/exec?command=sh");
        }
    }

    #[test]
    fn cluster_cannot_set_cookies_in_the_handshake() {
        let original = headers(&[("sec-websocket-accept", "a"), ("set-cookie", "b=2"), ("upgrade", "h2c")]);
        let expected =
            headers(&[("sec-websocket-accept", "a"), ("connection", "Upgrade"), ("upgrade", "websocket")]);
        assert_eq!(handshake_response_headers(&original), expected);
    }
}
