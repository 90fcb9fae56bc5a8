//! The URLs of HTTP probes, parsed and resolved with the results of Go's `net/url`.
//!
//! `http::Uri` refuses paths that Go escapes, and the `url` crate removes dot segments that Go sends.

use std::fmt;

use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};

const ESCAPED_IN_QUERY: &AsciiSet = &CONTROLS.add(b' ');
const ESCAPED_IN_PATH: &AsciiSet = &ESCAPED_IN_QUERY
    .add(b'"')
    .add(b'<')
    .add(b'>')
    .add(b'\\')
    .add(b'^')
    .add(b'`')
    .add(b'{')
    .add(b'|')
    .add(b'}');
/// For a path that is not a URL reference, in which no character has a special meaning.
const ESCAPED_IN_LITERAL: &AsciiSet = &ESCAPED_IN_PATH.add(b'%').add(b'?').add(b'#');

#[derive(Debug, Clone)]
pub struct ProbeUrl {
    pub https: bool,
    /// Without brackets.
    pub host: String,
    pub port: u16,
    /// Escaped, and starts with a slash.
    path: String,
    /// Empty, or starts with `?`.
    query: String,
}

/// The parts of a URL reference (RFC 3986, section 4.1), without the fragment.
struct UrlReference<'a> {
    scheme: Option<&'a str>,
    authority: Option<&'a str>,
    path: String,
    query: String,
}

impl UrlReference<'_> {
    fn parse(text: &str) -> Option<UrlReference<'_>> {
        let text =
            text.split('#').next().filter(|text| !text.contains(|letter: char| letter.is_ascii_control()))?;
        let (text, query) = text.split_at(text.find('?').unwrap_or(text.len()));
        let (scheme, rest) = match text.split_once(':').filter(|(scheme, _)| !scheme.contains('/')) {
            Some((scheme, rest)) if scheme.starts_with(|letter: char| letter.is_ascii_alphabetic()) => {
                (Some(scheme), rest)
            }
            Some(_) => return None,
            None => (None, text),
        };
        let (authority, path) = match rest.strip_prefix("//").filter(|rest| !rest.starts_with('/')) {
            Some(rest) => {
                let (authority, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
                (Some(authority), path)
            }
            None => (None, rest),
        };
        let is_escape = |rest: &str| rest.bytes().take(2).filter(u8::is_ascii_hexdigit).count() == 2;
        path.split('%').skip(1).all(is_escape).then(|| UrlReference {
            scheme,
            authority,
            path: utf8_percent_encode(path, ESCAPED_IN_PATH).to_string(),
            query: utf8_percent_encode(query, ESCAPED_IN_QUERY).to_string(),
        })
    }
}

impl ProbeUrl {
    /// Returns the URL for the `path` field of a probe, which may have a query.
    pub fn new(https: bool, host: &str, port: u16, path: &str) -> ProbeUrl {
        let (path, query) = match UrlReference::parse(path) {
            Some(reference) => (reference.path, reference.query),
            None => (utf8_percent_encode(path, ESCAPED_IN_LITERAL).to_string(), String::new()),
        };
        let path = if path.starts_with('/') { path } else { format!("/{path}") };
        ProbeUrl { https, host: host.to_owned(), port, path, query }
    }

    /// Resolves a `Location` header against this URL. Also returns true if the location has a scheme.
    /// Returns `None` if it is invalid, or names this host with a scheme other than HTTP and HTTPS.
    pub fn join(&self, location: &str) -> Option<(ProbeUrl, bool)> {
        let UrlReference { scheme, authority, path, query } = UrlReference::parse(location)?;
        let mut next = ProbeUrl { query, ..self.clone() };
        if let Some(scheme) = scheme {
            next.https = scheme.eq_ignore_ascii_case("https");
            next.host.clear();
        }
        if let Some(authority) = authority {
            let address = authority.rsplit('@').next()?;
            let (host, port) =
                address.rsplit_once(':').filter(|(_, port)| !port.contains(']')).unwrap_or((address, ""));
            next.host = host.trim_matches(['[', ']']).to_owned();
            next.port = if port.is_empty() { next.default_port() } else { port.parse().ok()? };
        }
        if authority.is_some() || path.starts_with('/') {
            next.path = remove_dot_segments(&path);
        } else if !path.is_empty() {
            next.path = remove_dot_segments(&format!("{}/{path}", self.path.rsplit_once('/')?.0));
        } else if next.query.is_empty() {
            next.query.clone_from(&self.query);
        }
        let is_http = next.https || scheme.is_none_or(|scheme| scheme.eq_ignore_ascii_case("http"));
        (is_http || next.host != self.host).then_some((next, scheme.is_some()))
    }

    /// Returns the value of the `Host` header.
    pub fn authority(&self) -> String {
        format!("{}:{}", bracketed(&self.host), self.port)
    }

    /// Returns the path and query.
    pub fn request_target(&self) -> String {
        format!("{}{}", self.path, self.query)
    }

    fn default_port(&self) -> u16 {
        if self.https { 443 } else { 80 }
    }
}

impl fmt::Display for ProbeUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let scheme = if self.https { "https" } else { "http" };
        write!(f, "{scheme}://{}{}", self.authority(), self.request_target())
    }
}

/// Puts an IPv6 address in brackets.
pub fn bracketed(host: &str) -> String {
    if host.contains(':') { format!("[{host}]") } else { host.to_owned() }
}

fn remove_dot_segments(path: &str) -> String {
    let mut segments = Vec::new();
    for segment in path.split('/').skip(1) {
        if segment == ".." {
            segments.pop();
        } else if segment != "." {
            segments.push(segment);
        }
    }
    if path.ends_with("/.") || path.ends_with("/..") {
        segments.push("");
    }
    format!("/{}", segments.join("/"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_are_sent_as_go_sends_them() {
        for (path, expected) in [
            ("", "/"),
            ("health", "/health"),
            ("?full=1", "/?full=1"),
            ("/a/../b//c", "/a/../b//c"),
            ("/a b/\u{e9}<>#top", "/a%20b/%C3%A9%3C%3E"),
            ("/a%2Fb?q={\"x\":1}%", "/a%2Fb?q={\"x\":1}%"),
            ("/100%?x", "/100%25%3Fx"),
            ("/a\r\nX: y", "/a%0D%0AX:%20y"),
            ("http://localhost:80/ready", "/ready"),
        ] {
            assert_eq!(ProbeUrl::new(false, "h", 1, path).request_target(), expected, "{path}");
        }
    }

    #[test]
    fn locations_are_resolved() {
        let base = ProbeUrl::new(false, "fd00::1", 81, "/a/b/c?q");
        for (location, expected) in [
            ("../ok", Some("http://[fd00::1]:81/a/ok")),
            ("../../../..", Some("http://[fd00::1]:81/")),
            ("./d/.", Some("http://[fd00::1]:81/a/b/d/")),
            ("?x=1", Some("http://[fd00::1]:81/a/b/c?x=1")),
            ("#top", Some("http://[fd00::1]:81/a/b/c?q")),
            ("login?next=http://x/", Some("http://[fd00::1]:81/a/b/login?next=http://x/")),
            ("/a b", Some("http://[fd00::1]:81/a%20b")),
            ("HTTPS://ann@[fd00::1]", Some("https://[fd00::1]:443/")),
            ("//example.org/x", Some("http://example.org:80/x")),
            ("ftp://[fd00::1]/", None),
            ("/%zz", None),
        ] {
            let actual = base.join(location).map(|(url, _)| url.to_string());
            assert_eq!(actual.as_deref(), expected, "{location}");
        }
    }
}
