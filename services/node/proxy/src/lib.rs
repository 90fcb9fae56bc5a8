//! The Service proxy: implements Kubernetes Services with nftables, in place of kube-proxy.
//!
//! [`model`] extracts the fields of Services and EndpointSlices that affect packets. [`compile`] turns one
//! Service into chains and map elements. [`rules`] turns the difference between two compilations into one nft
//! transaction. An endpoint change touches only its own elements, and the number of lookups per packet does
//! not depend on the number of Services. These three modules do no I/O. [`ServiceProxy`] is the loop that
//! receives changes and applies them with `nft` or over netlink (`kernel`). [`HealthServers`] serves the health
//! checks of load balancers, and may run in another process. `budget` limits the rules of each namespace.
//!
//! The behavior follows <https://kubernetes.io/docs/reference/networking/virtual-ips/>.
//!
//! Not here: watching the API (the node agent feeds [`ServiceProxy`]), DNS (`node-dns`), routes and the
//! masquerading of pod traffic that leaves the cluster (`node-network`).

mod affinity;
mod budget;
pub mod compile;
mod health;
mod kernel;
pub mod model;
mod proxy;
pub mod rules;

pub use compile::{LocalService, ProxyNodeConfig};
pub use health::{HealthPorts, HealthServers, HealthStatus};
pub use kernel::flows::{TrackedFlow, delete_flows, list_flows};
pub use proxy::ServiceProxy;
