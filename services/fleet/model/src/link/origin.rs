//! The scheme, domain and port that all links of a fleet share.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::HostPort;

/// Leaves room for a whole label in a DNS name of 253 bytes.
const MAX_DOMAIN_BYTES: usize = 189;

/// The origin below which links live, such as `https://apps.example.net`.
///
/// Plain HTTP is valid only below `.localhost`, which browsers resolve to their own machine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct LinkOrigin {
    is_https: bool,
    domain: String,
    /// `None` for the scheme's default port.
    port: Option<u16>,
}

/// The error for a text that is no [`LinkOrigin`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "invalid origin {0:?}: expected https://DOMAIN or https://DOMAIN:PORT, such as https://apps.example.net; http is \
     allowed only below .localhost"
)]
pub struct ParseLinkOriginError(String);

impl LinkOrigin {
    pub fn domain(&self) -> &str {
        &self.domain
    }

    /// Returns `None` for the scheme's default port.
    pub fn port(&self) -> Option<u16> {
        self.port
    }

    pub fn is_https(&self) -> bool {
        self.is_https
    }

    /// Returns the URL of the link with this label, without a slash at its end.
    pub fn url(&self, label: &str) -> String {
        self.format(&format!("{label}.{}", self.domain))
    }

    /// Returns the first label of `host` in lowercase, if the rest is this domain. A port is ignored.
    pub fn label_of(&self, host: &str) -> Option<String> {
        let name = host.split(':').next()?.to_ascii_lowercase();
        let (label, domain) = name.split_once('.')?;
        (domain == self.domain && HostPort::is_dns_name(&name)).then(|| label.to_owned())
    }

    fn format(&self, host: &str) -> String {
        let scheme = if self.is_https { "https" } else { "http" };
        match self.port {
            Some(port) => format!("{scheme}://{host}:{port}"),
            None => format!("{scheme}://{host}"),
        }
    }

    fn parse(text: &str) -> Option<LinkOrigin> {
        let text = text.trim().to_ascii_lowercase();
        let (scheme, authority) = text.trim_suffix('/').split_once("://")?;
        let (domain, port) = match authority.split_once(':') {
            Some((domain, port)) => (domain, Some(port.parse::<u16>().ok()?)),
            None => (authority, None),
        };
        let default_port = match scheme {
            "https" => 443,
            "http" if domain.ends_with(".localhost") => 80,
            _ => return None,
        };

        let is_valid = HostPort::is_dns_name(domain)
            && domain.contains('.')
            && domain.len() <= MAX_DOMAIN_BYTES
            && port != Some(0);
        is_valid.then(|| LinkOrigin {
            is_https: scheme == "https",
            domain: domain.to_owned(),
            port: port.filter(|port| *port != default_port),
        })
    }
}

impl FromStr for LinkOrigin {
    type Err = ParseLinkOriginError;

    fn from_str(text: &str) -> Result<LinkOrigin, ParseLinkOriginError> {
        LinkOrigin::parse(text).ok_or_else(|| ParseLinkOriginError(text.to_owned()))
    }
}

impl fmt::Display for LinkOrigin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.format(&self.domain))
    }
}

impl TryFrom<String> for LinkOrigin {
    type Error = ParseLinkOriginError;

    fn try_from(text: String) -> Result<LinkOrigin, ParseLinkOriginError> {
        text.parse()
    }
}

impl From<LinkOrigin> for String {
    fn from(origin: LinkOrigin) -> String {
        origin.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_origin_is_https_or_below_localhost() {
        for (text, expected) in [
            ("https://apps.example.net", Some("https://web.apps.example.net")),
            ("HTTPS://Apps.Example.net:443/", Some("https://web.apps.example.net")),
            ("https://apps.example.net:8443", Some("https://web.apps.example.net:8443")),
            ("http://links.localhost:8080", Some("http://web.links.localhost:8080")),
            ("http://apps.example.net", None),
            ("apps.example.net", None),
            ("https://*.example.net", None),
            ("https://apps.example.net/path", None),
            ("https://apps.example.net:0", None),
            ("https://10.0.0.1", None),
            ("https://net", None),
        ] {
            let actual = text.parse::<LinkOrigin>().ok().map(|origin| origin.url("web"));
            assert_eq!(actual.as_deref(), expected, "{text}");
        }
    }

    #[test]
    fn a_host_has_exactly_one_label_before_the_domain() {
        let origin: LinkOrigin = "https://apps.example.net".parse().unwrap();
        for (host, expected) in [
            ("web.apps.example.net", Some("web")),
            ("WEB.apps.example.net:8443", Some("web")),
            ("a.web.apps.example.net", None),
            ("apps.example.net", None),
            (".apps.example.net", None),
            ("web.apps.example.net.example.com", None),
        ] {
            assert_eq!(origin.label_of(host).as_deref(), expected, "{host}");
        }
    }
}
