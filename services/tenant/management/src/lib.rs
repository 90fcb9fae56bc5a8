//! The controllers that a managed service adds to one cluster.
//!
//! [`join_tokens`] lets machines join, and publishes the ConfigMaps that kubeadm needs ([`KubeadmConfig`]).
//! [`ClusterSigner`] signs approved certificate requests, [`addons`] installs add-ons, and [`agent_updates`] offers
//! a new agent to the nodes. All of them work through the cluster's own API server. [`revoke_node`] ends a node's access.
//!
//! Not here: upstream's controllers (`tenant-controllers`), and the decisions of when to run these and with which
//! settings (`cell-server`).

pub mod addons;
pub mod agent_updates;
pub mod join_tokens;
mod kubeadm;
mod node_revocation;
mod signer;

use std::sync::Arc;

use tenant_apiserver::ControlPlane;
use tenant_client::{SharedApi, UserInfo};

pub use kubeadm::KubeadmConfig;
pub use node_revocation::revoke_node;
pub use signer::{ClusterSigner, ServingNames};

/// Returns an API client with the manager's identity, which appears in the audit log.
pub fn manager_client(plane: &Arc<ControlPlane>) -> SharedApi {
    let manager = UserInfo {
        name: "roadstead:manager".to_owned(),
        groups: vec![UserInfo::MASTERS.to_owned(), UserInfo::AUTHENTICATED.to_owned()],
        ..UserInfo::default()
    };
    plane.exempt_client(manager, None)
}

/// Truncates text for the manager that may contain tenant input.
pub fn truncate_message(text: &str) -> String {
    const MAX_BYTES: usize = 1024;
    text[..text.floor_char_boundary(MAX_BYTES)].to_owned()
}
