//! A request passed on to the server behind, and its answer back.
//!
//! The server behind believes who asks, because of the certificate that this one shows: the cluster's front proxy.
//! What goes wrong on the way is said in plain text, as upstream says it: clients tell it by the code.

use std::time::Duration;

use api_machinery::Status;
use http::header::{CONTENT_LENGTH, HOST, LOCATION, UPGRADE, X_CONTENT_TYPE_OPTIONS};
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode};
use tenant_client::UserInfo;
use tenant_outbound::OutboundError;

use super::Elsewhere;
use crate::body::{Response, empty, erase};
use crate::paths;
use crate::pipeline::{Call, Inbound};
use crate::{kubelet, openapi, proxy, streams};

/// Reaching a server, TLS included.
const CONNECT: Duration = Duration::from_secs(20);
/// Clients ask all servers what they have, and wait for the slowest.
const DISCOVERY: Duration = Duration::from_secs(5);

/// Why a server's answer is not passed back.
struct Refusal(u16, String);

impl Refusal {
    fn unreachable(cause: impl std::fmt::Display) -> Refusal {
        Refusal(503, format!("error trying to reach service: {cause}"))
    }
    fn response(&self) -> Response {
        let mut response = paths::plain(self.0, "text/plain; charset=utf-8", format!("{}\n", self.1));
        response.headers_mut().insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
        response
    }
}

/// Passes a request on and the answer back.
pub async fn answer(call: &Call, to: &Elsewhere, inbound: Inbound) -> Result<Response, Status> {
    if !to.available {
        return Ok(Refusal(503, "service unavailable".to_owned()).response());
    }
    if let Some(converted) = openapi::converted(call, to).await {
        return converted;
    }
    let passed = pass(call, to, inbound);
    let answered = if call.info.resource.is_none() {
        tokio::time::timeout(DISCOVERY, passed)
            .await
            .unwrap_or_else(|_| Err(Refusal::unreachable("context deadline exceeded")))
    } else {
        passed.await
    };
    Ok(answered.unwrap_or_else(|refusal| refusal.response()))
}

async fn pass(call: &Call, to: &Elsewhere, inbound: Inbound) -> Result<Response, Refusal> {
    let upgrading = call.headers.contains_key(UPGRADE);
    let unreachable = |cause: String| match upgrading {
        true => Refusal(503, format!("error dialing backend: {cause}")),
        false => Refusal::unreachable(cause),
    };
    let destination = to.destination(&call.plane).map_err(unreachable)?;
    let connected = call.plane.outbound().connect(&destination, CONNECT).await;
    let connection = connected.map_err(|cause| match cause {
        OutboundError::NoEndpoint(why) => {
            tracing::debug!(service = %to.name, why, "aggregated API has no ready endpoint");
            Refusal(503, "service unavailable".to_owned())
        }
        cause => unreachable(cause.to_string()),
    })?;
    let authority = connection.authority.clone();
    let mut sender = kubelet::handshake(&call.plane, connection.stream).await.map_err(unreachable)?;
    let target = match call.uri.query() {
        Some(query) => format!("{}?{query}", call.uri.path()),
        None => call.uri.path().to_owned(),
    };
    let headers = forwarded(call, &authority, upgrading);
    let body = if upgrading { empty() } else { inbound.body };
    let wrong = |status: Status| Refusal(status.code, status.message);
    let request = streams::build(call.method.clone(), &target, headers, body).map_err(wrong)?;
    let response = sender.send_request(request).await.map_err(|cause| unreachable(cause.to_string()))?;
    let response = response.map(erase);
    let code = response.status();
    if upgrading && code == StatusCode::SWITCHING_PROTOCOLS {
        return streams::join(call, inbound.upgrade, response).map_err(wrong);
    }
    if upgrading && code.as_u16() < 400 {
        return Err(Refusal(503, format!("invalid upgrade response: status code {}", code.as_u16())));
    }
    if code.is_redirection() && response.headers().contains_key(LOCATION) {
        // It would lead a client, with its credentials, to wherever the server behind likes.
        let why = "the backend attempted to redirect this request, which is not permitted";
        return Err(Refusal(502, why.to_owned()));
    }
    let (mut parts, body) = response.into_parts();
    proxy::strip_hop_by_hop(&mut parts.headers);
    proxy::strip_cors(&mut parts.headers);
    Ok(http::Response::from_parts(parts, body))
}

fn forwarded(call: &Call, authority: &str, upgrading: bool) -> HeaderMap {
    let mut headers = call.headers.clone();
    streams::strip_credentials(&mut headers);
    if !upgrading {
        proxy::strip_hop_by_hop(&mut headers);
    }
    // The body may come in pieces of another size than the client's.
    headers.remove(CONTENT_LENGTH);
    identify(&mut headers, &call.user);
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

/// Who asks, in the headers that servers behind a front proxy read.
pub(super) fn identify(headers: &mut HeaderMap, user: &UserInfo) {
    let mut add = |name: &str, value: &str| {
        let name = HeaderName::from_bytes(name.as_bytes());
        // As bytes: names of users may be in any language.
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
            crate::query::encode(&key.to_ascii_lowercase()).to_ascii_lowercase()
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
    fn the_user_travels_in_headers_and_nobody_elses_does() {
        let mut headers = HeaderMap::new();
        headers.insert("x-remote-user", HeaderValue::from_static("root"));
        headers.insert("authorization", HeaderValue::from_static("Bearer x"));
        streams::strip_credentials(&mut headers);
        let mut user = UserInfo::component("ann");
        user.uid = "7".to_owned();
        user.extra.insert("Example.com/Scopes".to_owned(), vec!["a".to_owned(), "b".to_owned()]);
        identify(&mut headers, &user);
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
