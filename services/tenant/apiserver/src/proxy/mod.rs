//! Forwards requests to kubelets, pods and Services through the cluster's node tunnels.
//!
//! `kubelet` serves logs, exec, attach and port-forward. `reverse_proxy` serves the `proxy` subresource and uses
//! `link_rewriting` for redirects and HTML pages. `connect_admission` runs admission for CONNECT requests, and
//! `upgrade` handles connections that switch to SPDY or WebSocket. `dial` opens the streams of all of them.
//!
//! Not here: aggregated API servers (`aggregation`), and the tunnels themselves (`base-tunnel`).

pub mod connect_admission;
pub mod dial;
pub mod kubelet;
mod link_rewriting;
pub mod reverse_proxy;
pub mod upgrade;
