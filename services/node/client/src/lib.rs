//! The node's connections to its API server, which the agent and the dataplane share.
//!
//! An [`ApiConnector`] opens connections and creates Kubernetes clients, with credentials that can be replaced while
//! they are in use. [`watch`] lists and watches objects with those clients. The connector also reaches a
//! [`PinnedServer`], such as an edge.
//!
//! Not here: obtaining and renewing the credentials (`node-agent`).

mod connect;
mod http_proxy;
mod pinned;
pub mod watch;

pub use connect::{AlpnStream, ApiConnector, ClientCredentials, RotatingIdentity, ServerTarget};
pub use http_proxy::HttpProxy;
pub use pinned::PinnedServer;

/// An invalid address or credential.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    #[error("{given:?} is not a server address such as https://HOST:PORT")]
    Server { given: String },
    #[error("the proxy is not an address such as http://[USER:PASSWORD@]HOST:PORT")]
    InvalidProxy,
    #[error("the token contains characters that are invalid in a header")]
    InvalidToken,
    #[error("this node's key is not usable")]
    Key(#[source] rustls::Error),
    #[error("certificate operation failed")]
    Pki(#[from] base_net::pki::PkiError),
    #[error("failed to configure TLS")]
    Tls(#[from] base_net::tls::TlsError),
}
