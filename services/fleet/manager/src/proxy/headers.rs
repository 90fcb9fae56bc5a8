//! Filters the headers that the proxy forwards between a user and a cluster.

use axum::http::header::{self, HeaderMap, HeaderName, HeaderValue};

/// Hop-by-hop headers (RFC 9110, 7.6.1).
const HOP_BY_HOP: [&str; 9] = [
    "connection",
    "keep-alive",
    "proxy-authenticate",
    "proxy-authorization",
    "proxy-connection",
    "te",
    "trailer",
    "transfer-encoding",
    "upgrade",
];

/// Request headers that carry credentials or identity. The cluster must receive those only from the manager.
const BLOCKED_REQUEST_HEADERS: [&str; 8] =
    ["authorization", "cookie", "expect", "forwarded", "host", "idempotency-key", "origin", "referer"];
const BLOCKED_REQUEST_PREFIXES: [&str; 5] = ["impersonate-", "x-remote-", "x-forwarded-", "sec-", "x-real-"];

/// Response headers that a cluster must not set on the manager's origin.
const BLOCKED_RESPONSE_HEADERS: [&str; 6] = [
    "set-cookie",
    "www-authenticate",
    "strict-transport-security",
    "clear-site-data",
    "content-security-policy",
    "service-worker-allowed",
];
const BLOCKED_RESPONSE_PREFIXES: [&str; 1] = ["access-control-"];

/// Returns the headers to send to the cluster, with `token` as the credential.
pub(crate) fn request_headers(original: &HeaderMap, token: &str) -> HeaderMap {
    let mut headers = filter_headers(original, &BLOCKED_REQUEST_HEADERS, &BLOCKED_REQUEST_PREFIXES);
    // A cell's token contains only base64 and dots, so it is always a valid header value.
    if let Ok(mut value) = HeaderValue::from_str(&format!("Bearer {token}")) {
        value.set_sensitive(true);
        headers.insert(header::AUTHORIZATION, value);
    }
    headers
}

/// Returns the headers to send back to the user.
pub(crate) fn response_headers(original: &HeaderMap) -> HeaderMap {
    let mut headers = filter_headers(original, &BLOCKED_RESPONSE_HEADERS, &BLOCKED_RESPONSE_PREFIXES);
    // Sandbox the response, so that a pod's page reached through the API's proxy cannot act as the viewer.
    headers.insert(
        header::CONTENT_SECURITY_POLICY,
        HeaderValue::from_static("default-src 'none'; frame-ancestors 'none'; sandbox"),
    );
    headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    headers.insert(
        HeaderName::from_static("cross-origin-resource-policy"),
        HeaderValue::from_static("same-origin"),
    );
    if !headers.contains_key(header::CACHE_CONTROL) {
        headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    }
    headers
}

fn filter_headers(original: &HeaderMap, blocked: &[&str], prefixes: &[&str]) -> HeaderMap {
    // `Connection` can list further hop-by-hop headers.
    let connection_headers: Vec<String> = original
        .get_all(header::CONNECTION)
        .iter()
        .filter_map(|value| value.to_str().ok())
        .flat_map(|value| value.split(','))
        .map(|name| name.trim().to_ascii_lowercase())
        .collect();
    let mut filtered = HeaderMap::with_capacity(original.len());
    for (name, value) in original {
        let text = name.as_str();
        let is_blocked = HOP_BY_HOP.contains(&text)
            || blocked.contains(&text)
            || prefixes.iter().any(|prefix| text.starts_with(prefix))
            || connection_headers.iter().any(|listed| listed == text);
        if !is_blocked {
            filtered.append(name.clone(), value.clone());
        }
    }
    filtered
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(pairs: &[(&str, &str)]) -> HeaderMap {
        let mut headers = HeaderMap::new();
        for (name, value) in pairs {
            headers.append(HeaderName::from_bytes(name.as_bytes()).unwrap(), value.parse().unwrap());
        }
        headers
    }

    #[test]
    fn strips_credentials_and_identity_from_requests() {
        let original = headers(&[
            ("Accept", "application/json"),
            ("Authorization", "Bearer rs_1_2"),
            ("Cookie", "__Host-roadstead=rss_1_2"),
            ("Impersonate-User", "admin"),
            ("Impersonate-Extra-Scopes", "all"),
            ("X-Remote-User", "admin"),
            ("X-Remote-Group", "system:masters"),
            ("X-Forwarded-For", "10.0.0.1"),
            ("Sec-WebSocket-Protocol", "base64url.bearer.authorization.k8s.io.eA"),
            ("Connection", "keep-alive, X-Secret"),
            ("X-Secret", "1"),
            ("Upgrade", "websocket"),
            ("Transfer-Encoding", "chunked"),
            ("Idempotency-Key", "1"),
            ("Content-Type", "application/merge-patch+json"),
            ("Kubectl-Command", "get"),
        ]);
        let sent = request_headers(&original, "abc");
        let mut names: Vec<&str> = sent.keys().map(HeaderName::as_str).collect();
        names.sort_unstable();
        assert_eq!(names, ["accept", "authorization", "content-type", "kubectl-command"]);
        assert_eq!(sent["authorization"], "Bearer abc");
    }

    #[test]
    fn strips_origin_affecting_headers_from_responses() {
        let original = headers(&[
            ("Content-Type", "text/html"),
            ("Set-Cookie", "__Host-roadstead=mine"),
            ("Set-Cookie", "b=2"),
            ("Access-Control-Allow-Origin", "*"),
            ("Content-Security-Policy", "script-src *"),
            ("Clear-Site-Data", "\"*\""),
            ("Audit-Id", "1"),
            ("Warning", "299 - \"one\""),
            ("Warning", "299 - \"two\""),
            ("Cache-Control", "no-cache, private"),
        ]);
        let returned = response_headers(&original);
        assert_eq!(returned.get_all("warning").iter().count(), 2);
        for (name, expected) in [
            ("content-type", Some("text/html")),
            ("set-cookie", None),
            ("access-control-allow-origin", None),
            ("clear-site-data", None),
            ("audit-id", Some("1")),
            ("cache-control", Some("no-cache, private")),
            ("content-security-policy", Some("default-src 'none'; frame-ancestors 'none'; sandbox")),
        ] {
            assert_eq!(returned.get(name).map(|value| value.to_str().unwrap()), expected, "{name}");
        }
    }
}
