//! A network address whose host may be a DNS name.

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// The limits of RFC 1035, section 2.3.4, for a name in text form and for one label.
const MAX_NAME_BYTES: usize = 253;
const MAX_LABEL_BYTES: usize = 63;

/// A host and a port: `cell-1.internal:7000`, `10.0.1.7:7000` or `[fd00::7]:7000`.
///
/// The host is an IP address or a valid DNS name in lower case. The port is never 0.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct HostPort {
    host: String,
    port: u16,
}

#[derive(Debug, thiserror::Error)]
#[error("invalid address {0:?}: expected HOST:PORT, such as fleet.example.com:8444 or [fd00::7]:8444")]
pub struct ParseHostPortError(String);

impl HostPort {
    /// Returns the DNS name or the IP address, without brackets.
    pub fn host(&self) -> &str {
        &self.host
    }

    pub fn port(&self) -> u16 {
        self.port
    }

    /// Returns the socket address if the host is an IP address.
    pub fn socket_addr(&self) -> Option<SocketAddr> {
        self.host.parse::<IpAddr>().ok().map(|ip| SocketAddr::new(ip, self.port))
    }

    /// Returns true if `name` is a DNS host name in lower case (RFC 1123, section 2.1).
    pub fn is_dns_name(name: &str) -> bool {
        let is_label = |label: &str| {
            (1..=MAX_LABEL_BYTES).contains(&label.len())
                && label.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-'))
                && !label.starts_with('-')
                && !label.ends_with('-')
        };
        // A numeric last label means a mistyped IP address.
        let is_numeric = |label: &str| label.bytes().all(|byte| byte.is_ascii_digit());
        name.len() <= MAX_NAME_BYTES
            && name.split('.').all(is_label)
            && !name.rsplit('.').next().is_some_and(is_numeric)
    }
}

impl From<SocketAddr> for HostPort {
    fn from(address: SocketAddr) -> HostPort {
        HostPort { host: address.ip().to_string(), port: address.port() }
    }
}

impl FromStr for HostPort {
    type Err = ParseHostPortError;
    fn from_str(text: &str) -> Result<HostPort, ParseHostPortError> {
        let named = || {
            let (host, port) = text.rsplit_once(':')?;
            let host = host.to_ascii_lowercase();
            HostPort::is_dns_name(&host).then_some(HostPort { host, port: port.parse().ok()? })
        };
        let parsed = text.parse::<SocketAddr>().ok().map(HostPort::from).or_else(named);
        parsed.filter(|address| address.port != 0).ok_or_else(|| ParseHostPortError(text.to_owned()))
    }
}

impl fmt::Display for HostPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.socket_addr() {
            Some(address) => address.fmt(f),
            None => write!(f, "{}:{}", self.host, self.port),
        }
    }
}

impl TryFrom<String> for HostPort {
    type Error = ParseHostPortError;
    fn try_from(text: String) -> Result<HostPort, ParseHostPortError> {
        text.parse()
    }
}

impl From<HostPort> for String {
    fn from(address: HostPort) -> String {
        address.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_names_and_ip_addresses() {
        for (text, expected) in [
            ("Fleet.Example.com:8444", Some("fleet.example.com:8444")),
            ("10.0.1.7:7000", Some("10.0.1.7:7000")),
            ("[fd00::7]:7000", Some("[fd00::7]:7000")),
            ("fleet", None),
            ("fleet:0", None),
            ("fleet:65536", None),
            (":7000", None),
            ("fd00::7:7000", None),
            ("10.0.1.256:7000", None),
            ("https://fleet:7000", None),
            ("a..b:7000", None),
            ("-a:7000", None),
        ] {
            let actual = text.parse::<HostPort>().ok().map(|address| address.to_string());
            assert_eq!(actual.as_deref(), expected, "{text}");
        }
    }
}
