//! Selects the headers that the proxy forwards between a user and a cluster.
//!
//! All lists are allow lists, because browsers keep gaining headers that affect a whole origin.

use axum::http::header::{self, HeaderMap, HeaderName, HeaderValue};

/// Credentials, identity and trace context are absent: the cluster must receive those only from the manager.
const REQUEST_HEADERS: [&str; 10] = [
    "accept",
    "accept-encoding",
    "audit-id",
    "content-encoding",
    "content-length",
    "content-type",
    "if-none-match",
    "kubectl-command",
    "kubectl-session",
    "user-agent",
];

/// `Location` is absent, so that a cluster cannot redirect from the manager's origin.
const RESPONSE_HEADERS: [&str; 9] = [
    "audit-id",
    "content-encoding",
    "content-length",
    "etag",
    "retry-after",
    "vary",
    "warning",
    "x-kubernetes-pf-flowschema-uid",
    "x-kubernetes-pf-prioritylevel-uid",
];

/// The media types of the Kubernetes API. A browser neither runs them nor renders them as a page.
const MEDIA_TYPES: [&str; 6] = [
    "application/com.github.proto-openapi.spec.v2.v1.0+protobuf",
    "application/com.github.proto-openapi.spec.v3.v1.0+protobuf",
    "application/json",
    "application/vnd.kubernetes.protobuf",
    "application/yaml",
    "text/plain",
];

/// The API server's own `Cache-Control`. Any other value could keep a response after its reader's access has ended.
const REVALIDATE: &str = "no-cache, private";

/// Returns the headers to send to the cluster, with `token` as the credential.
pub(crate) fn request_headers(original: &HeaderMap, token: &str) -> HeaderMap {
    let mut headers = select_headers(original, &REQUEST_HEADERS);
    // A cell's token contains only base64 and dots, so it is always a valid header value.
    if let Ok(mut value) = HeaderValue::from_str(&format!("Bearer {token}")) {
        value.set_sensitive(true);
        headers.insert(header::AUTHORIZATION, value);
    }
    // The cluster's trace links to this one.
    let trace = base_telemetry::TraceParent::current();
    if let Some(value) = trace.and_then(|trace| HeaderValue::try_from(trace.to_string()).ok()) {
        headers.insert("traceparent", value);
    }
    headers
}

/// Returns the headers to send back to the user. A media type that is not allowed becomes `text/plain`.
pub(crate) fn response_headers(original: &HeaderMap) -> HeaderMap {
    let mut headers = select_headers(original, &RESPONSE_HEADERS);
    let content_type =
        original.get(header::CONTENT_TYPE).filter(|value| is_allowed_media_type(value)).cloned();
    headers.insert(header::CONTENT_TYPE, content_type.unwrap_or(HeaderValue::from_static("text/plain")));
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
    let revalidates = original.get(header::CACHE_CONTROL).is_some_and(|value| value == REVALIDATE);
    let cache_control = if revalidates { REVALIDATE } else { "no-store" };
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static(cache_control));
    headers
}

fn is_allowed_media_type(value: &HeaderValue) -> bool {
    let text = value.to_str().unwrap_or_default();
    let media_type = text.split(';').next().unwrap_or_default().trim();
    // A browser uses the last type of a list.
    !text.contains(',') && MEDIA_TYPES.iter().any(|allowed| allowed.eq_ignore_ascii_case(media_type))
}

pub(super) fn select_headers(original: &HeaderMap, allowed: &[&str]) -> HeaderMap {
    let selected = original.iter().filter(|(name, _)| allowed.contains(&name.as_str()));
    selected.map(|(name, value)| (name.clone(), value.clone())).collect()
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
    fn only_api_media_types_keep_their_label() {
        for (content_type, is_kept) in [
            ("application/json", true),
            ("Application/JSON ;g=apidiscovery.k8s.io;v=v2", true),
            ("application/vnd.kubernetes.protobuf;stream=watch", true),
            ("text/javascript", false),
            ("text/css", false),
            ("image/svg+xml", false),
            ("application/jsonp", false),
            ("application/json;a=b, text/javascript", false),
        ] {
            let returned = response_headers(&headers(&[
                ("Content-Type", content_type),
                ("Content-Type", "text/html"),
                ("Cache-Control", "public, max-age=999"),
            ]));
            let actual: Vec<&HeaderValue> = returned.get_all("content-type").iter().collect();
            assert_eq!(actual.len(), 1, "{content_type}");
            assert_eq!(actual[0].to_str().unwrap(), if is_kept { content_type } else { "text/plain" });
            assert_eq!(returned["cache-control"], "no-store");
        }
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
            ("NEL", "{}"),
            ("Report-To", "{}"),
            ("Alt-Svc", "clear"),
            ("Refresh", "0"),
            ("Location", "//evil.example"),
            ("X-Not-Invented-Yet", "1"),
            ("Warning", "299 - \"one\""),
            ("Warning", "299 - \"two\""),
            ("Cache-Control", "no-cache, private"),
        ]);

        let returned = response_headers(&original);
        assert_eq!(returned.get_all("warning").iter().count(), 2);
        for (name, expected) in [
            ("content-type", Some("text/plain")),
            ("nel", None),
            ("report-to", None),
            ("alt-svc", None),
            ("refresh", None),
            ("location", None),
            ("x-not-invented-yet", None),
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
