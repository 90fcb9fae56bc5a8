//! The edge's own cookies. Applications can neither read nor set them.
//!
//! The prefix `__Host-` makes browsers refuse a cookie of that name from a neighbor. It needs a secure origin, and plain
//! HTTP below `.localhost` counts as one. Headers are handled as bytes, because an application's cookies need not be
//! ASCII.

use std::borrow::Cow;

use http::header::{COOKIE, SET_COOKIE};
use http::{HeaderMap, HeaderValue};

const HOST_PREFIX: &str = "__Host-";
const NAME_PREFIX: &str = "roadstead-link-";

/// A browser sends a name twice if one of the cookies is partitioned. Each value costs a signature check.
const MAX_VALUES: usize = 4;

#[derive(Clone, Copy)]
pub(crate) enum Cookie<'a> {
    /// The session's token for this link.
    Session,
    /// The secret that ties the codes or tickets for this host to one browser.
    Verifier,
    /// A digest of the links for which the browser has got cookies, and the ticket with which it gets further ones.
    Siblings,
    /// On the sign-in host, the secret that redeems the console's code for the link with this label.
    Pending(&'a str),
}

impl Cookie<'_> {
    fn name(self) -> Cow<'static, str> {
        match self {
            Cookie::Session => "__Host-roadstead-link-session".into(),
            Cookie::Verifier => "__Host-roadstead-link-verifier".into(),
            Cookie::Siblings => "__Host-roadstead-link-siblings".into(),
            Cookie::Pending(label) => format!("__Host-roadstead-link-pending-{label}").into(),
        }
    }
}

fn pairs(headers: &HeaderMap) -> impl Iterator<Item = &[u8]> {
    let pairs =
        headers.get_all(COOKIE).into_iter().flat_map(|header| header.as_bytes().split(|byte| *byte == b';'));
    pairs.map(<[u8]>::trim_ascii).filter(|pair| !pair.is_empty())
}

/// Returns the values of `cookie` in a request.
pub(crate) fn values<'a>(
    headers: &'a HeaderMap,
    cookie: Cookie<'_>,
) -> impl Iterator<Item = &'a str> + use<'a> {
    let name = cookie.name();
    let values =
        pairs(headers).filter_map(move |pair| pair.strip_prefix(name.as_bytes())?.strip_prefix(b"="));
    values.filter_map(|value| str::from_utf8(value).ok()).take(MAX_VALUES)
}

/// Adds cookies to a response.
pub(crate) struct CookieJar {
    pub(crate) max_age_seconds: i64,
    /// Set if a page of another site gets the response. Browsers that block third-party cookies accept partitioned
    /// ones. Links are separate sites once their domain is on the Public Suffix List.
    pub(crate) is_partitioned: bool,
}

impl CookieJar {
    pub(crate) fn set(&self, headers: &mut HeaderMap, cookie: Cookie<'_>, value: &str) {
        // `SameSite` cannot tell one cluster's links from another's, so `access` checks the origin instead.
        let scope = if self.is_partitioned { "SameSite=None; Partitioned" } else { "SameSite=None" };
        let name = cookie.name();
        let line =
            format!("{name}={value}; Path=/; Max-Age={}; HttpOnly; Secure; {scope}", self.max_age_seconds);
        if let Ok(line) = HeaderValue::try_from(line) {
            headers.append(SET_COOKIE, line);
        }
    }
}

/// Returns true if `pair` (`name=value`) could be taken for one of the edge's cookies.
pub(crate) fn is_reserved(pair: &[u8]) -> bool {
    // A browser sends the cookie `=name=value` back as `name=value`.
    let pair = pair.trim_ascii_start();
    let name = pair.strip_prefix(b"=").unwrap_or(pair).trim_ascii_start();
    let name = strip_prefix_in_any_case(name, HOST_PREFIX).unwrap_or(name);
    strip_prefix_in_any_case(name, NAME_PREFIX).is_some()
}

pub(crate) fn strip_prefix_in_any_case<'a>(text: &'a [u8], prefix: &str) -> Option<&'a [u8]> {
    let (start, rest) = text.split_at_checked(prefix.len())?;
    start.eq_ignore_ascii_case(prefix.as_bytes()).then_some(rest)
}

/// Removes the edge's cookies from a request. It joins the others in one header, as HTTP/1.1 requires.
pub(crate) fn remove_own(headers: &mut HeaderMap) {
    if headers.get_all(COOKIE).iter().count() <= 1 && !pairs(headers).any(is_reserved) {
        return;
    }

    let mut joined = Vec::new();
    for pair in pairs(headers).filter(|pair| !is_reserved(pair)) {
        if !joined.is_empty() {
            joined.extend_from_slice(b"; ");
        }
        joined.extend_from_slice(pair);
    }
    match HeaderValue::try_from(joined) {
        Ok(value) if !value.is_empty() => headers.insert(COOKIE, value),
        _ => headers.remove(COOKIE),
    };
}
