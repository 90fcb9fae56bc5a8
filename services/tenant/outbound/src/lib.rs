//! The only way to connect to an address that a tenant chose.
//!
//! A cluster's owner sets the addresses of admission webhooks, conversion webhooks and aggregated API
//! servers. Without checks, a tenant could make this process connect to targets that only the operator may
//! reach (server-side request forgery): loopback, cloud metadata, the manager or another cell. All such
//! connections therefore use [`Outbound`]:
//!
//! - A **Service** is reached through the tunnel of the node that runs the chosen endpoint (`cluster`,
//!   `endpoints`), as the tenant's own pods would reach it.
//! - A **URL** is reached through [`EgressDialer`], which resolves the name once, checks every address and
//!   connects only to checked addresses. It does not follow redirects.
//!
//! Start with `addresses`, which decides on parsed addresses, never on text, whether a target is allowed.
//! Each cluster has its own connection budget, so its slow webhook cannot use up the sockets of others.
//!
//! Not here: request contents (`tenant-admission`, conversion, the aggregator), and connections to kubelets
//! (`tenant-apiserver`).

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests serve no tenants"))]

mod addresses;
pub mod claims;
mod cluster;
mod destination;
mod egress;
mod endpoints;
mod fetch;
mod http1;
pub mod oidc;
mod pinned;
mod pool;
pub mod testing;
mod tls;

pub use addresses::{AllowedTarget, NetworkError, is_inside_cluster, is_public};
pub use cluster::{ClusterOutbound, Outbound, OutboundConnection};
pub use destination::{
    CallLimits, Destination, DestinationError, DestinationLocation, OutboundError, ServerTrust,
};
pub use egress::{EgressClientId, EgressConfig, EgressDialer, HostResolver, SystemResolver};
pub use endpoints::{ReadyEndpoint, ServiceResolver, port_name, ready_endpoints};
pub use fetch::{download, fetch};
pub use http1::{LenientEofStream, http1_handshake};
pub use pinned::{download_pinned, sha256_hex};
pub use tls::unverified_tls_config;
