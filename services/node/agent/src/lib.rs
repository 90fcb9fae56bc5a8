//! One node: join, tunnel, network, kubelet, proxy, DNS.
//!
//! [`run()`] is the whole node from a [`NodeConfig`] until it is told to stop; [`join()`] makes that
//! configuration, and the node's identity, on a machine that has a token. `run` starts the parts in
//! order and stops them in the other; `join` is token discovery and TLS bootstrap; `certificates` keeps the
//! identity fresh; `connect` is the one road to the API server; `network` starts Services, DNS, policies and
//! the pod network, and feeds them from the API.
//! [`leave()`] undoes a join. [`companion()`] is the node without its kubelet, beside a stock one.
//!
//! Not here: the parts themselves. This crate decides nothing about pods, packets or names.

mod certificates;
mod companion;
mod config;
mod connect;
mod drain;
mod http_proxy;
mod join;
mod leave;
mod lock;
mod network;
mod resolvers;
mod run;
mod tunnel;

pub use companion::{CompanionOptions, companion};
pub use config::{
    AgentError, Bootstrap, CapacityConfig, ClusterAddresses, NetworkConfig, NodeConfig, TaintConfig,
    default_cni_bin_dir,
};
pub use http_proxy::HttpProxy;
pub use join::{JoinOptions, join};
pub use leave::leave;
pub use run::{run, stop_signal};
