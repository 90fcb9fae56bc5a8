//! The interface through which a manager that runs in Kubernetes learns which member a pod may be.
//!
//! Not here: the calls to that cluster's API server (`host-kubernetes`), and joining (`manager-operations`).

use base_ids::Slug;
use fleet_model::fleet::FleetRole;
use fleet_model::shard::ShardName;
use futures::future::BoxFuture;

/// The member that a pod may enroll as.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PodGrant {
    pub role: FleetRole,
    pub name: Slug,
    pub zone: String,
    pub shard: ShardName,
    /// The pod's name. It serves as the member's host, because the pod may move to another node.
    pub pod: String,
}

/// The reason why a token grants nothing. The texts are shown to the caller.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PodTokenError {
    #[error("{0}")]
    Refused(String),
    /// Another manager, or a later attempt, may succeed.
    #[error("{0}")]
    Unavailable(String),
}

/// Verifies projected service account tokens.
pub trait PodVerifier: Send + Sync {
    fn verify<'a>(&'a self, token: &'a str) -> BoxFuture<'a, Result<PodGrant, PodTokenError>>;
}
