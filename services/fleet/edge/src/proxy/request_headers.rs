//! Rewrites a request's headers for the application. It gets none of our credentials, and no header that speaks for the
//! edge but comes from the visitor.

use http::header::{
    ACCESS_CONTROL_REQUEST_HEADERS, ACCESS_CONTROL_REQUEST_METHOD, CONNECTION, CONTENT_LENGTH, ORIGIN, TE,
    TRANSFER_ENCODING,
};
use http::{HeaderMap, HeaderName, HeaderValue};

use crate::proxy::exchange::Exchange;
use crate::table::{Admission, Site};
use crate::visitors::cookies;

static USER: HeaderName = HeaderName::from_static("roadstead-user");
static FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
static FORWARDED_HOST: HeaderName = HeaderName::from_static("x-forwarded-host");
static FORWARDED_PROTO: HeaderName = HeaderName::from_static("x-forwarded-proto");
static FORWARDED_PORT: HeaderName = HeaderName::from_static("x-forwarded-port");

const RESERVED_PREFIXES: [&str; 2] = ["roadstead-", "x-forwarded-"];

/// CGI programs take `Proxy` for the variable `HTTP_PROXY`.
const RESERVED_NAMES: [&str; 4] = ["forwarded", "x-forwarded", "x-real-ip", "proxy"];

/// Does all but `Host`, whose form depends on the connection.
pub(crate) fn rewrite(headers: &mut HeaderMap, site: &Site, exchange: &Exchange) {
    let accepts_trailers = list_items(headers, &TE).any(|coding| coding.eq_ignore_ascii_case("trailers"));
    remove_hop_by_hop(headers);
    remove_reserved(headers);
    cookies::remove_own(headers);
    if accepts_trailers {
        headers.insert(TE, HeaderValue::from_static("trailers"));
    }

    // From here on, the visitor's `Connection` is gone, and cannot name what the edge adds.
    match &exchange.admission {
        Admission::Public => {}
        Admission::Session(session) => _ = headers.insert(&USER, session.user.clone()),
        // Anybody can send a preflight, so it gets no header that could turn it into another request.
        Admission::Preflight => remove_where(headers, |name| {
            ![ORIGIN, ACCESS_CONTROL_REQUEST_METHOD, ACCESS_CONTROL_REQUEST_HEADERS].contains(name)
        }),
    }
    let scheme = if site.origin.is_https() { "https" } else { "http" };
    headers.insert(&FORWARDED_FOR, exchange.visitor.address_header.clone());
    headers.insert(&FORWARDED_HOST, exchange.link.host.header.clone());
    headers.insert(&FORWARDED_PROTO, HeaderValue::from_static(scheme));
    headers.insert(&FORWARDED_PORT, site.port.clone());
}

/// Removes the headers that only the edge may set. It also serves for trailers.
pub(crate) fn remove_reserved(headers: &mut HeaderMap) {
    remove_where(headers, |name| {
        let name = name.as_str();
        RESERVED_PREFIXES.iter().any(|prefix| starts_like(name, prefix))
            || RESERVED_NAMES
                .iter()
                .any(|reserved| name.len() == reserved.len() && starts_like(name, reserved))
    });
}

/// Frameworks turn dashes, underscores and other punctuation into the same character, so any of them matches a dash.
fn starts_like(name: &str, prefix: &str) -> bool {
    let is_alike = |(actual, expected): (u8, u8)| match expected {
        b'-' => !actual.is_ascii_alphanumeric(),
        _ => actual == expected,
    };
    name.len() >= prefix.len() && name.bytes().zip(prefix.bytes()).all(is_alike)
}

/// Removes the headers that describe one connection (RFC 9110, section 7.6.1), from a request or a response.
pub(crate) fn remove_hop_by_hop(headers: &mut HeaderMap) {
    // The body has been read by its transfer coding, so a length beside that is wrong (RFC 9112, section 6.3).
    if headers.contains_key(TRANSFER_ENCODING) {
        headers.remove(CONTENT_LENGTH);
    }

    let named = list_items(headers, &CONNECTION).filter(|name| headers.contains_key(*name));
    let named: Vec<HeaderName> = named.filter_map(|name| name.parse().ok()).collect();
    for name in named {
        headers.remove(name);
    }
    remove_where(headers, |name| {
        matches!(
            name.as_str(),
            "connection"
                | "expect"
                | "http2-settings"
                | "keep-alive"
                | "proxy-authenticate"
                | "proxy-authorization"
                | "proxy-connection"
                | "te"
                | "transfer-encoding"
                | "upgrade"
        )
    });
}

pub(crate) fn remove_where(headers: &mut HeaderMap, is_removed: impl Fn(&HeaderName) -> bool) {
    let names: Vec<HeaderName> = headers.keys().filter(|name| is_removed(name)).cloned().collect();
    for name in names {
        headers.remove(name);
    }
}

/// Returns the items of a header that is a list with commas.
pub(crate) fn list_items<'a>(
    headers: &'a HeaderMap,
    name: &HeaderName,
) -> impl Iterator<Item = &'a str> + use<'a> {
    let lines = headers.get_all(name).into_iter().filter_map(|line| line.to_str().ok());
    lines.flat_map(|line| line.split(',')).map(str::trim).filter(|item| !item.is_empty())
}
