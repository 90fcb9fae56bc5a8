//! One open cluster. Start at `hosted`; `leader` starts the control loops.
//!
//! Not here: the other clusters of the cell (`replicas`), and the changes of state (`lifecycle`).

pub(crate) mod activity;
pub(crate) mod client_policy;
pub(crate) mod cloud_loop;
pub(crate) mod empty_api;
pub(crate) mod frontend;
pub(crate) mod hosted;
pub(crate) mod idle;
#[cfg(debug_assertions)]
pub(crate) mod injection;
pub(crate) mod leader;
pub(crate) mod links;
pub(crate) mod machine_tokens;
pub(crate) mod nodes;
pub(crate) mod rejected_joins;
pub(crate) mod settings;
pub(crate) mod signing_keys;
pub(crate) mod storage_limit;
pub(crate) mod tunnels;
pub(crate) mod usage;
