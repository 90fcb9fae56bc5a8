//! Proxies requests to a cluster's Kubernetes API for authenticated callers.
//!
//! The manager holds no cluster keys. It requests a ten-minute token for each user from the cluster's cell
//! (`TokenCache`). It then forwards the request over one multiplexed connection per cluster
//! (`ClusterConnections`), with that token in place of the user's manager credentials.
//!
//! A response comes from an untrusted cluster but is served from the manager's origin, so it must not set
//! cookies or run scripts.
//!
//! A WebSocket for exec or attach has a connection of its own ([`websocket`]).
//!
//! Not here: authorization (`rest`) and upgrades to SPDY.

mod connections;
mod headers;
mod tokens;
pub(crate) mod websocket;

pub(crate) use connections::ClusterConnections;
pub(crate) use connections::LinkError;
pub(crate) use connections::ProxyTarget;
pub(crate) use connections::dial;
pub(crate) use headers::request_headers;
pub(crate) use headers::response_headers;
pub(crate) use tokens::ClusterToken;
pub(crate) use tokens::ClusterUser;
pub(crate) use tokens::LIFETIME_SECONDS;
pub(crate) use tokens::TokenCache;
