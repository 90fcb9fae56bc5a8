//! Proxies requests to aggregated API servers.
//!
//! The backend trusts the identity headers because the proxy presents the cluster's front proxy certificate.
//! Proxy errors are plain text, as upstream: clients rely on the status code.

use std::time::Duration;

use api_machinery::Status;
use http::header::{CONTENT_LENGTH, HOST, LOCATION, UPGRADE, X_CONTENT_TYPE_OPTIONS};
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode};
use tenant_client::UserInfo;
use tenant_outbound::OutboundError;

use super::AggregatedApi;
use crate::handlers::openapi;
use crate::proxy::{kubelet, reverse_proxy, upgrade};
use crate::request::context::{ApiRequest, RequestPayload};
use crate::transport::body::{Response, empty, erase, plain_response};

/// Timeout for connecting to a backend, including the TLS handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);
/// Timeout for discovery requests. It is short because clients query all servers and wait for the slowest.
const DISCOVERY_TIMEOUT: Duration = Duration::from_secs(5);

/// A proxy failure: HTTP status code and message.
struct ProxyError(u16, String);

impl ProxyError {
    fn unreachable(cause: impl std::fmt::Display) -> ProxyError {
        ProxyError(503, format!("error trying to reach service: {cause}"))
    }
    fn response(&self) -> Response {
        let mut response = plain_response(self.0, "text/plain; charset=utf-8", format!("{}\n", self.1));
        response.headers_mut().insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
        response
    }
}

/// Forwards a request to the aggregated API server and returns its response.
pub async fn handle(
    call: &ApiRequest,
    to: &AggregatedApi,
    inbound: RequestPayload,
) -> Result<Response, Status> {
    if !to.available {
        return Ok(ProxyError(503, "service unavailable".to_owned()).response());
    }
    if let Some(converted) = openapi::serve_converted_v3(call, to).await {
        return converted;
    }
    let passed = proxy_request(call, to, inbound);
    let answered = if call.info.resource.is_none() {
        tokio::time::timeout(DISCOVERY_TIMEOUT, passed)
            .await
            .unwrap_or_else(|_| Err(ProxyError::unreachable("context deadline exceeded")))
    } else {
        passed.await
    };
    Ok(answered.unwrap_or_else(|refusal| refusal.response()))
}

async fn proxy_request(
    call: &ApiRequest,
    to: &AggregatedApi,
    inbound: RequestPayload,
) -> Result<Response, ProxyError> {
    let upgrading = call.headers.contains_key(UPGRADE);
    let unreachable = |cause: String| match upgrading {
        true => ProxyError(503, format!("error dialing backend: {cause}")),
        false => ProxyError::unreachable(cause),
    };
    let destination = to.destination(&call.plane).map_err(unreachable)?;
    let connected = call.plane.outbound().connect(&destination, CONNECT_TIMEOUT).await;
    let connection = connected.map_err(|cause| match cause {
        OutboundError::NoEndpoint(why) => {
            tracing::debug!(service = %to.name, why, "aggregated API has no ready endpoint");
            ProxyError(503, "service unavailable".to_owned())
        }
        cause => unreachable(cause.to_string()),
    })?;
    let authority = connection.authority.clone();
    let mut sender = kubelet::handshake(&call.plane, connection.stream).await.map_err(unreachable)?;
    let target = match call.uri.query() {
        Some(query) => format!("{}?{query}", call.uri.path()),
        None => call.uri.path().to_owned(),
    };
    let headers = forwarded_headers(call, &authority, upgrading);
    let body = if upgrading { empty() } else { inbound.body };
    let wrong = |status: Status| ProxyError(status.code, status.message);
    let request = upgrade::build_request(call.method.clone(), &target, headers, body).map_err(wrong)?;
    let response = sender.send_request(request).await.map_err(|cause| unreachable(cause.to_string()))?;
    let response = response.map(erase);
    let code = response.status();
    if upgrading && code == StatusCode::SWITCHING_PROTOCOLS {
        return upgrade::relay_upgraded(call, inbound.upgrade, response).map_err(wrong);
    }
    if upgrading && code.as_u16() < 400 {
        return Err(ProxyError(503, format!("invalid upgrade response: status code {}", code.as_u16())));
    }
    if code.is_redirection() && response.headers().contains_key(LOCATION) {
        // A redirect would let the backend send a client, with its credentials, to any address.
        let why = "the backend attempted to redirect this request, which is not permitted";
        return Err(ProxyError(502, why.to_owned()));
    }
    let (mut parts, body) = response.into_parts();
    reverse_proxy::strip_hop_by_hop(&mut parts.headers);
    reverse_proxy::strip_cors(&mut parts.headers);
    Ok(http::Response::from_parts(parts, body))
}

fn forwarded_headers(call: &ApiRequest, authority: &str, upgrading: bool) -> HeaderMap {
    let mut headers = call.headers.clone();
    upgrade::strip_credentials(&mut headers);
    if !upgrading {
        reverse_proxy::strip_hop_by_hop(&mut headers);
    }
    // The body may be forwarded in chunks that differ from the client's.
    headers.remove(CONTENT_LENGTH);
    set_identity_headers(&mut headers, &call.user);
    let mut set = |name: HeaderName, value: &str| {
        if let Ok(value) = HeaderValue::from_str(value) {
            headers.insert(name, value);
        }
    };
    set(HOST, authority);
    set(HeaderName::from_static("audit-id"), &call.request_id);
    if !upgrading {
        set(HeaderName::from_static("x-forwarded-uri"), call.uri.path());
        set(HeaderName::from_static("x-forwarded-host"), authority);
        set(HeaderName::from_static("x-forwarded-proto"), "https");
    }
    headers
}

/// Adds the `X-Remote-*` headers that identify the user to a server behind a front proxy.
pub(super) fn set_identity_headers(headers: &mut HeaderMap, user: &UserInfo) {
    let mut add = |name: &str, value: &str| {
        let name = HeaderName::from_bytes(name.as_bytes());
        // Use bytes because user names may contain non-ASCII characters.
        if let (Ok(name), Ok(value)) = (name, HeaderValue::from_bytes(value.as_bytes())) {
            headers.append(name, value);
        }
    };
    add("x-remote-user", &user.name);
    if !user.uid.is_empty() {
        add("x-remote-uid", &user.uid);
    }
    for group in &user.groups {
        add("x-remote-group", group);
    }
    for (key, values) in &user.extra {
        let name = format!(
            "x-remote-extra-{}",
            crate::request::query::encode(&key.to_ascii_lowercase()).to_ascii_lowercase()
        );
        for value in values {
            add(&name, value);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn identity_headers_replace_client_supplied_ones() {
        let mut headers = HeaderMap::new();
        headers.insert("x-remote-user", HeaderValue::from_static("root"));
        headers.insert("authorization", HeaderValue::from_static("Bearer x"));
        upgrade::strip_credentials(&mut headers);
        let mut user = UserInfo::component("ann");
        user.uid = "7".to_owned();
        user.extra.insert("Example.com/Scopes".to_owned(), vec!["a".to_owned(), "b".to_owned()]);
        set_identity_headers(&mut headers, &user);
        let mut shown: Vec<String> =
            headers.iter().map(|(name, value)| format!("{name}: {}", value.to_str().unwrap())).collect();
        shown.sort();
        assert_eq!(
            shown,
            [
                "x-remote-extra-example.com%2fscopes: a",
                "x-remote-extra-example.com%2fscopes: b",
                "x-remote-group: system:authenticated",
                "x-remote-uid: 7",
                "x-remote-user: ann",
            ]
        );
    }
}
