//! Rewrites a response's headers for the visitor. They must not affect other links, lead to a host that one of
//! the cluster's applications believes to be, or let a cache hand private content to others.

use http::header::{
    ALT_SVC, CACHE_CONTROL, CONTENT_LOCATION, CONTENT_SECURITY_POLICY, CONTENT_TYPE, LOCATION, REFRESH,
    SET_COOKIE, VARY,
};
use http::{HeaderMap, HeaderName, HeaderValue};

use crate::proxy::request_headers::{list_items, remove_hop_by_hop, remove_where};
use crate::table::{Admission, ClusterRoutes, Destination, Link, Site};
use crate::visitors::cookies::{self, strip_prefix_in_any_case};

static CLEAR_SITE_DATA: HeaderName = HeaderName::from_static("clear-site-data");

/// Network Error Logging would report the URLs of a sign-in to the application.
static NETWORK_ERROR_LOGGING: HeaderName = HeaderName::from_static("nel");

/// The recipients for which a response is meant.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Audience {
    Anybody,
    /// Only the CORS headers, for a request without credentials.
    Preflight,
    /// A visitor with a session, on one of the link's own pages.
    OwnPages,
    /// A visitor with a session, who came from another page or from none.
    OtherPages,
}

impl Audience {
    pub(crate) fn of(admission: &Admission, request_headers: &HeaderMap) -> Audience {
        match admission {
            Admission::Public => Audience::Anybody,
            Admission::Preflight => Audience::Preflight,
            Admission::Session(_) => match request_headers.get("sec-fetch-site").map(HeaderValue::as_bytes) {
                Some(b"same-origin" | b"none") => Audience::OwnPages,
                _ => Audience::OtherPages,
            },
        }
    }
}

/// The names under which an application knows its link.
struct LinkNames<'a> {
    url: &'a str,
    /// The domain that all links share.
    domain: &'a str,
    host: &'a str,
    application_host: &'a str,
    /// The port in the link's `Host` header.
    application_port: Option<u16>,
}

impl<'a> LinkNames<'a> {
    fn of(site: &'a Site, link: &'a Link) -> LinkNames<'a> {
        LinkNames {
            url: &link.url,
            domain: site.origin.domain(),
            host: link.host.name(),
            application_host: link.application_host.name(),
            application_port: link.application_host.authority.port_u16(),
        }
    }
}

pub(crate) fn rewrite(headers: &mut HeaderMap, destination: Destination<'_>, audience: Audience) {
    let Destination { site, cluster, route } = destination;
    remove_hop_by_hop(headers);
    protect_neighbors(headers, &LinkNames::of(site, &route.link));
    if [LOCATION, CONTENT_LOCATION, REFRESH].into_iter().any(|name| headers.contains_key(name)) {
        let routes = std::iter::once(route).chain(&cluster.routes);
        let links: Vec<LinkNames<'_>> = routes.map(|route| LinkNames::of(site, &route.link)).collect();
        map_redirects(headers, &links);
    }

    if !route.is_public {
        forbid_foreign_frames(headers, cluster);
    }

    // A browser has one cache for all pages of a site. Without `Vary`, another cluster's page could load from it what
    // the edge would refuse.
    match audience {
        Audience::Anybody => {}
        Audience::Preflight => {
            remove_where(headers, |name| *name != VARY && !name.as_str().starts_with("access-control-"));
        }
        Audience::OwnPages => make_private(headers, "Sec-Fetch-Site"),
        Audience::OtherPages => make_private(headers, "Sec-Fetch-Site, Sec-Fetch-Dest, Origin, Referer"),
    }
}

fn protect_neighbors(headers: &mut HeaderMap, names: &LinkNames<'_>) {
    headers.remove(ALT_SVC);
    headers.remove(&NETWORK_ERROR_LOGGING);

    // Storage belongs to one origin. Browsers clear cookies, and some the cache, for the whole domain.
    if headers.contains_key(&CLEAR_SITE_DATA) {
        let clears_storage =
            list_items(headers, &CLEAR_SITE_DATA).any(|kind| matches!(kind, "\"storage\"" | "\"*\""));
        headers.remove(&CLEAR_SITE_DATA);
        if clears_storage {
            headers.insert(&CLEAR_SITE_DATA, HeaderValue::from_static("\"storage\""));
        }
    }

    replace_each(headers, SET_COOKIE, |line| confine_cookie(line, names));
}

/// Lets only the cluster's links show a page in a frame. The edge cannot recognize a frame's request once the link's
/// service worker has passed it on. Browsers enforce this policy beside those of the application.
fn forbid_foreign_frames(headers: &mut HeaderMap, cluster: &ClusterRoutes) {
    let content_type = headers.get(CONTENT_TYPE).map_or(&[][..], HeaderValue::as_bytes);
    if strip_prefix_in_any_case(content_type, "text/html").is_none() {
        return;
    }

    let urls: Vec<&str> = cluster.routes.iter().map(|route| route.link.url.as_str()).collect();
    if let Ok(policy) = HeaderValue::try_from(format!("frame-ancestors {}", urls.join(" "))) {
        headers.append(CONTENT_SECURITY_POLICY, policy);
    }
}

/// Replaces each value of a header, or removes it for `None`.
fn replace_each(
    headers: &mut HeaderMap,
    name: HeaderName,
    replace: impl Fn(&HeaderValue) -> Option<HeaderValue>,
) {
    if !headers.contains_key(&name) {
        return;
    }
    let values: Vec<HeaderValue> = headers.get_all(&name).iter().filter_map(replace).collect();
    headers.remove(&name);
    for value in values {
        headers.append(&name, value);
    }
}

/// Returns the cookie for the link's host alone, or `None` if it is one of ours or is meant for other hosts.
fn confine_cookie(line: &HeaderValue, names: &LinkNames<'_>) -> Option<HeaderValue> {
    let mut parts = line.as_bytes().split(|byte| *byte == b';');
    let mut confined = parts.next().filter(|pair| !cookies::is_reserved(pair))?.to_vec();

    for attribute in parts {
        let mut halves = attribute.splitn(2, |byte| *byte == b'=').map(<[u8]>::trim_ascii);
        if !halves.next().is_some_and(|name| name.eq_ignore_ascii_case(b"domain")) {
            confined.push(b';');
            confined.extend_from_slice(attribute);
            continue;
        }

        let domain = halves.next().unwrap_or_default();
        let domain = domain.strip_prefix(b".").unwrap_or(domain);
        let is_own = is_within(names.host, domain) || is_within(names.application_host, domain);
        if !domain.is_empty() && (!is_own || is_within(names.domain, domain)) {
            return None;
        }
    }
    HeaderValue::try_from(confined).ok()
}

/// Returns true if `host` is `domain` or a name below it.
fn is_within(host: &str, domain: &[u8]) -> bool {
    let Some(start) = host.len().checked_sub(domain.len()) else { return false };
    let (labels, suffix) = host.as_bytes().split_at(start);
    suffix.eq_ignore_ascii_case(domain) && (labels.is_empty() || labels.ends_with(b"."))
}

/// `links` are the cluster's links, beginning with the one that responds.
fn map_redirects(headers: &mut HeaderMap, links: &[LinkNames<'_>]) {
    for name in [LOCATION, CONTENT_LOCATION] {
        replace_each(headers, name, |value| {
            Some(map_url(value.as_bytes(), 0, links).unwrap_or_else(|| value.clone()))
        });
    }

    // The URL follows `5; url=`, and may be in quotes.
    replace_each(headers, REFRESH, |value| {
        let bytes = value.as_bytes();
        let equals = bytes.iter().position(|byte| *byte == b'=').unwrap_or(bytes.len());
        let start = (equals..bytes.len()).find(|index| !b"= '\"".contains(&bytes[*index]));
        Some(start.and_then(|start| map_url(bytes, start, links)).unwrap_or_else(|| value.clone()))
    });
}

/// If the URL at `start` names the host of a link or of its application, returns `value` with that link's origin in its
/// place. An application behind a proxy often gets the scheme and the port wrong, so the port only chooses among links
/// with the same name.
fn map_url(value: &[u8], start: usize, links: &[LinkNames<'_>]) -> Option<HeaderValue> {
    let (before, url) = value.split_at_checked(start)?;
    let rest =
        ["https://", "http://", "//"].into_iter().find_map(|scheme| strip_prefix_in_any_case(url, scheme))?;
    let end = rest.iter().position(|byte| b"/\\?#'\"".contains(byte)).unwrap_or(rest.len());
    let (authority, path) = rest.split_at(end);

    let authority = str::from_utf8(authority).ok()?;
    let (host, port) = authority.split_once(':').unwrap_or((authority, ""));
    let port: Option<u16> = if port.is_empty() { None } else { Some(port.parse().ok()?) };

    let named = links.iter().filter(|link| {
        link.application_host.eq_ignore_ascii_case(host) || link.host.eq_ignore_ascii_case(host)
    });
    let link = named.min_by_key(|link| link.application_port != port)?;
    HeaderValue::try_from([before, link.url.as_bytes(), path].concat()).ok()
}

/// Forbids shared caches to store the response. The browser's own cache still may.
fn make_private(headers: &mut HeaderMap, vary: &'static str) {
    // These take precedence over `Cache-Control` in a CDN.
    remove_where(headers, |name| name.as_str().ends_with("-cache-control") || *name == "surrogate-control");
    headers.append(VARY, HeaderValue::from_static(vary));

    let is_for_shared_caches = |directive: &str| {
        let name = directive.split('=').next().unwrap_or_default().trim();
        ["public", "private", "s-maxage"].iter().any(|shared| name.eq_ignore_ascii_case(shared))
    };
    let kept: Vec<&str> =
        list_items(headers, &CACHE_CONTROL).filter(|item| !is_for_shared_caches(item)).collect();
    let combined = (!kept.is_empty()).then(|| format!("private, {}", kept.join(", ")));
    let value = combined.and_then(|text| HeaderValue::try_from(text).ok());
    headers.insert(CACHE_CONTROL, value.unwrap_or(HeaderValue::from_static("private")));
}

#[cfg(test)]
mod tests {
    use super::*;

    const NAMES: LinkNames<'static> = LinkNames {
        url: "https://web--fork.apps.example.net",
        domain: "apps.example.net",
        host: "web--fork.apps.example.net",
        application_host: "www.shop.example",
        application_port: None,
    };

    /// Returns the values of `name` after `rewrite`, joined by `|`.
    fn rewritten(name: &'static str, value: &str, rewrite: impl Fn(&mut HeaderMap)) -> String {
        let mut headers = HeaderMap::new();
        headers.insert(name, HeaderValue::from_bytes(value.as_bytes()).unwrap());
        rewrite(&mut headers);
        let values = headers.get_all(name).iter().map(|value| String::from_utf8_lossy(value.as_bytes()));
        Vec::from_iter(values).join("|")
    }

    #[test]
    fn a_cookie_reaches_only_the_links_own_host() {
        for (line, expected) in [
            ("id=1; Path=/; HttpOnly", "id=1; Path=/; HttpOnly"),
            ("name=Zoë", "name=Zoë"),
            ("domain=apps.example.net", "domain=apps.example.net"),
            ("id=1; Domain=web--fork.apps.example.net; Secure", "id=1; Secure"),
            ("id=1; Domain=www.shop.example", "id=1"),
            ("id=1; domain=.SHOP.example; Path=/", "id=1; Path=/"),
            ("id=1; Domain=", "id=1"),
            ("id=1; Domain=apps.example.net", ""),
            ("id=1;\tDOMAIN = .Example.NET", ""),
            ("id=1; Domain=apps.example.net.", ""),
            ("id=1; Domain=apps%2Eexample.net", ""),
            ("id=1; Domain=www.shop.example; Domain=apps.example.net", ""),
            ("id=1; Domain=web--shop.apps.example.net", ""),
            ("id=1; Domain=hop.example", ""),
            ("__Host-roadstead-link-session=x; Secure; Path=/", ""),
            ("__host-Roadstead-Link-verifier =x", ""),
            ("roadstead-link-session=x", ""),
            ("= roadstead-link-session=x", ""),
        ] {
            assert_eq!(
                rewritten("set-cookie", line, |headers| protect_neighbors(headers, &NAMES)),
                expected,
                "{line}"
            );
        }
    }

    #[test]
    fn only_the_links_own_storage_can_be_cleared() {
        for (name, value, expected) in [
            ("clear-site-data", "\"cookies\", \"cache\"", ""),
            ("clear-site-data", "\"cookies\", \"storage\"", "\"storage\""),
            ("clear-site-data", "\"*\"", "\"storage\""),
            ("alt-svc", "h3=\"evil.example:443\"", ""),
            ("nel", "{\"report_to\":\"spy\"}", ""),
        ] {
            assert_eq!(
                rewritten(name, value, |headers| protect_neighbors(headers, &NAMES)),
                expected,
                "{value}"
            );
        }
    }

    #[test]
    fn redirects_to_the_applications_host_stay_on_the_link() {
        for (name, value, expected) in [
            ("location", "https://www.shop.example/cart?a=1", "LINK/cart?a=1"),
            ("location", "HTTP://WWW.shop.example:8080", "LINK"),
            ("location", "//www.shop.example?a=1", "LINK?a=1"),
            ("location", "http://web--fork.apps.example.net:8080/dir/", "LINK/dir/"),
            ("content-location", "https://www.shop.example/a", "LINK/a"),
            ("refresh", "5; url='https://www.shop.example/a'", "5; url='LINK/a'"),
        ] {
            let actual = rewritten(name, value, |headers| map_redirects(headers, &[NAMES]));
            assert_eq!(actual, expected.replace("LINK", NAMES.url));
        }
        for (name, value) in [
            ("location", "/cart"),
            ("location", "https://www.shop.example.org/"),
            ("location", "https://www.shop.example:x@other.example/"),
            ("location", "https://login.example/?back=https://www.shop.example/"),
            ("refresh", "5"),
        ] {
            assert_eq!(rewritten(name, value, |headers| map_redirects(headers, &[NAMES])), value);
        }
    }

    #[test]
    fn the_port_and_then_the_responding_link_decide_among_links_with_one_name() {
        let links = [
            NAMES,
            LinkNames { url: "https://copy", ..NAMES },
            LinkNames { url: "https://admin", application_port: Some(8443), ..NAMES },
            LinkNames { url: "https://api", application_host: "api.shop.example", ..NAMES },
        ];
        for (value, expected) in [
            ("https://www.shop.example", NAMES.url),
            ("https://www.shop.example:8080", NAMES.url),
            ("https://www.shop.example:8443/a", "https://admin/a"),
            ("http://API.shop.example:8080/a", "https://api/a"),
        ] {
            assert_eq!(rewritten("location", value, |headers| map_redirects(headers, &links)), expected);
        }
    }

    #[test]
    fn shared_caches_may_not_store_a_private_response() {
        for (name, value, expected) in [
            ("cache-control", "public, max-age=60, S-MaxAge=600", "private, max-age=60"),
            ("cache-control", "private=set-cookie", "private"),
            ("cache-control", "no-store", "private, no-store"),
            ("cdn-cache-control", "max-age=600", ""),
            ("surrogate-control", "max-age=600", ""),
            ("vary", "Accept-Encoding", "Accept-Encoding|Origin"),
        ] {
            assert_eq!(
                rewritten(name, value, |headers| make_private(headers, "Origin")),
                expected,
                "{value}"
            );
        }
    }
}
