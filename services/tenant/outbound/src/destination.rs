//! Destinations, limits and errors of outbound calls.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use base_net::pki::CertificateAndKey;
use base64::Engine;
use http::Uri;
use http::uri::Authority;
use serde_json::Value;

/// The target of an outbound call and the way its server is authenticated.
#[derive(Debug, Clone)]
pub struct Destination {
    pub location: DestinationLocation,
    pub trust: ServerTrust,
    /// The client certificate to present if the server requests one, such as the front proxy's.
    pub identity: Option<Arc<CertificateAndKey>>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DestinationLocation {
    /// An `https` URL outside the cluster.
    Url(Uri),
    /// A Service in the cluster.
    Service { namespace: String, name: String, port: u16, path: String },
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ServerTrust {
    /// Trust the machine's root CAs.
    System,
    /// Trust only the CAs in this PEM bundle.
    Ca(Arc<str>),
    /// Skip verification. Use it only where upstream has a setting for that (`insecureSkipTLSVerify`).
    Insecure,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DestinationError {
    #[error("webhook configuration must have either service or URL")]
    MissingTarget,
    #[error("Unparsable URL: {0}")]
    Url(String),
    #[error("unable to load root certificates: unable to parse bytes as PEM block")]
    Ca,
}

/// The port of a Service reference that specifies none.
const DEFAULT_PORT: u16 = 443;

impl Destination {
    /// Parses the `clientConfig` of an admission or conversion webhook: `url` or `service`, and an optional
    /// base64 `caBundle`. Without a bundle, the system's root CAs are trusted.
    ///
    /// # Errors
    /// Fails if neither target is set, if the URL is not `https` or contains credentials, or if the bundle
    /// cannot be decoded.
    pub fn from_client_config(config: &Value) -> Result<Destination, DestinationError> {
        let text = |pointer: &str| config.pointer(pointer).and_then(Value::as_str).unwrap_or_default();
        let location = if config.get("service").is_some_and(Value::is_object) {
            let port = config.pointer("/service/port").and_then(Value::as_u64);
            DestinationLocation::Service {
                namespace: text("/service/namespace").to_owned(),
                name: text("/service/name").to_owned(),
                port: port
                    .and_then(|port| u16::try_from(port).ok())
                    .filter(|port| *port != 0)
                    .unwrap_or(DEFAULT_PORT),
                path: clean_path(text("/service/path")),
            }
        } else {
            let url = text("/url");
            if url.is_empty() {
                return Err(DestinationError::MissingTarget);
            }

            let url = parse_url(url)?;
            let authority = url.authority().map_or("", Authority::as_str);
            DestinationLocation::Url(parse_url(&format!("https://{authority}{}", clean_path(url.path())))?)
        };

        let trust = match text("/caBundle") {
            "" => ServerTrust::System,
            encoded => {
                let pem = base64::engine::general_purpose::STANDARD
                    .decode(encoded)
                    .map_err(|_| DestinationError::Ca)?;
                // The comments between PEM blocks may have any encoding.
                ServerTrust::Ca(String::from_utf8_lossy(&pem).into())
            }
        };

        Ok(Destination { location, trust, identity: None })
    }

    /// Returns the base URL, such as `https://web.default.svc:443`. Errors show it, and the server's
    /// certificate must name its host.
    pub fn base(&self) -> String {
        match &self.location {
            DestinationLocation::Url(url) => {
                let port = url.port_u16().map(|port| format!(":{port}")).unwrap_or_default();
                format!("https://{}{port}", url.host().unwrap_or_default())
            }
            DestinationLocation::Service { namespace, name, port, .. } => {
                format!("https://{name}.{namespace}.svc:{port}")
            }
        }
    }

    /// Returns the path and query for a request to this destination.
    pub fn target(&self, query: &str) -> String {
        let path = match &self.location {
            DestinationLocation::Url(url) => url.path(),
            DestinationLocation::Service { path, .. } => path,
        };
        let path = if path.is_empty() { "/" } else { path };
        if query.is_empty() { path.to_owned() } else { format!("{path}?{query}") }
    }

    /// For the `Host` header.
    pub(crate) fn authority(&self) -> String {
        self.base().trim_start_matches("https://").to_owned()
    }
}

/// Resolves `.` and `..`, and removes repeated and trailing slashes, as upstream's `rest.NewRequest` does.
/// envtest registers webhooks at `//path`, to which a Go server responds with a redirect.
fn clean_path(path: &str) -> String {
    let mut segments = Vec::new();
    for segment in path.split('/') {
        match segment {
            "" | "." => {}
            ".." => _ = segments.pop(),
            _ => segments.push(segment),
        }
    }
    format!("/{}", segments.join("/"))
}

pub(crate) fn parse_url(text: &str) -> Result<Uri, DestinationError> {
    let invalid_url = || DestinationError::Url(text.to_owned());
    let uri: Uri = text.parse().map_err(|_| invalid_url())?;
    let authority = uri.authority().ok_or_else(invalid_url)?;
    // Reject credentials in a URL. They would never be sent, but anyone who can read the configuration would
    // see them.
    if uri.scheme_str() != Some("https") || authority.host().is_empty() || authority.as_str().contains('@') {
        return Err(invalid_url());
    }
    Ok(uri)
}

#[derive(Debug, Clone, Copy)]
pub struct CallLimits {
    /// Total timeout, covering the wait for the cluster's budget, DNS, connecting, TLS and the whole
    /// response.
    pub timeout: Duration,
    pub response_bytes: usize,
}

/// The reason why a call got no response. The messages match those of Go's HTTP client where possible,
/// because users search for them.
#[derive(Debug, thiserror::Error)]
pub enum OutboundError {
    #[error("dial tcp {0}: address not allowed")]
    Refused(SocketAddr),
    #[error("the server is outside the cluster, and the cluster's setting confinement.block_outbound is on")]
    Confined,
    /// Does not reveal whether the name exists, which would leak the operator's internal names.
    #[error("dial tcp: lookup {0}: no such host")]
    NoHost(String),
    #[error("{0}")]
    NoEndpoint(String),
    #[error("dial tcp {address}: {cause}")]
    Connect { address: SocketAddr, cause: io::Error },
    #[error("{0}")]
    Tls(String),
    #[error("unable to load root certificates: {0}")]
    Trust(String),
    #[error("{0}")]
    Http(String),
    #[error("the response is longer than {0} bytes")]
    TooLarge(usize),
    #[error("context deadline exceeded")]
    Timeout,
    #[error("too many outbound calls of this cluster are waiting for a response")]
    Busy,
}

impl OutboundError {
    /// Returns true if the call timed out instead of being rejected.
    pub fn is_timeout(&self) -> bool {
        matches!(self, OutboundError::Timeout)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn parses_client_config() {
        for (config, expected) in [
            (
                json!({"url": "https://hooks.example.com/a/b"}),
                Ok(("https://hooks.example.com", "/a/b?timeout=10s")),
            ),
            (
                json!({"url": "https://hooks.example.com:8443"}),
                Ok(("https://hooks.example.com:8443", "/?timeout=10s")),
            ),
            (
                json!({"service": {"namespace": "ns", "name": "web", "path": "check", "port": 8443}}),
                Ok(("https://web.ns.svc:8443", "/check?timeout=10s")),
            ),
            (
                json!({"service": {"namespace": "ns", "name": "web"}}),
                Ok(("https://web.ns.svc:443", "/?timeout=10s")),
            ),
            (json!({"url": "https://[::1]:9443//check"}), Ok(("https://[::1]:9443", "/check?timeout=10s"))),
            (json!({"url": "https://h/../a/./b/../c/"}), Ok(("https://h", "/a/c?timeout=10s"))),
            (
                json!({"service": {"namespace": "ns", "name": "web", "path": "/check/"}}),
                Ok(("https://web.ns.svc:443", "/check?timeout=10s")),
            ),
            (json!({"url": "http://hooks.example.com"}), Err("Unparsable URL: http://hooks.example.com")),
            (json!({"url": "https://u:p@h"}), Err("Unparsable URL: https://u:p@h")),
            (json!({"url": "nonsense"}), Err("Unparsable URL: nonsense")),
            (json!({}), Err("webhook configuration must have either service or URL")),
            (
                json!({"url": "https://h", "caBundle": "!"}),
                Err("unable to load root certificates: unable to parse bytes as PEM block"),
            ),
        ] {
            let actual = Destination::from_client_config(&config)
                .map(|destination| (destination.base(), destination.target("timeout=10s")))
                .map_err(|cause| cause.to_string());
            let expected =
                expected.map(|(base, target)| (base.to_owned(), target.to_owned())).map_err(str::to_owned);
            assert_eq!(actual, expected, "{config}");
        }
    }
}
