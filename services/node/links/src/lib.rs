//! The node's part of links: tunnels to the edges, and connections to the pods behind them.
//!
//! Start at [`LinkCarrier::run`]. `state` follows the two ConfigMaps of `api_helpers::links`, `carrier` decides which
//! tunnels this node must have, `tunnels` keeps one open to an edge, and `pods` chooses a pod for each stream. A node
//! that carries no links has one watch and nothing else.
//!
//! Not here: the tunnel's protocol (`base-edge-tunnel`), and the source address by which NetworkPolicies recognize a
//! link (`node-dataplane`).

mod carrier;
mod pods;
mod state;
mod tunnels;

pub use carrier::{CarrierConfig, LinkCarrier};
pub use pods::PodConnector;
