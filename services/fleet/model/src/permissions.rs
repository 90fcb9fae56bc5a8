//! The operations of the REST API that a caller may use, so that a client can hide the others.
//!
//! Not here: the rules themselves (the route table in `manager-http`), and permissions within a cluster, which
//! its Kubernetes API reports.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::Role;

/// The caller's rights in an organization or a cluster. Every request is still authorized by itself.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Permissions {
    /// The caller's role in the organization.
    pub role: Role,
    /// The `operationId`s of the operations that the caller may call there now, sorted.
    pub operations: Vec<String>,
}
