//! Types for what is observed about a cluster: its endpoint, zones, nodes and conditions.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::ClusterQuery;

/// The observed status of a cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ClusterStatus {
    /// URL of the Kubernetes API.
    pub endpoint: Option<String>,
    /// Present if several clusters share `endpoint`. It then responds only to clients that send this name in TLS, as
    /// they do with a kubeconfig.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tls_server_name: Option<String>,
    /// The zones of the control plane's replicas.
    pub zones: Vec<String>,
    /// Null while the cluster is hibernated or does not respond.
    pub nodes: Option<ClusterNodeCounts>,
    pub conditions: Vec<ClusterCondition>,
    /// The namespaces of the caller's access entries. Empty if the caller has the whole cluster, or no entry.
    #[serde(default)]
    pub caller_namespaces: Vec<String>,
}

/// The number of a cluster's nodes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ClusterNodeCounts {
    pub total: u32,
    pub ready: u32,
}

/// One aspect of a cluster's status, in the form of a Kubernetes condition.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ClusterCondition {
    /// `Available`, `ReplicasHealthy`, `NodesReady`, `NodePoolsHealthy`, `LoadBalancersHealthy`, `Progressing`,
    /// `Quarantined` or `ChangesConfirmed`.
    #[serde(rename = "type")]
    pub kind: String,
    /// `True`, `False` or `Unknown`.
    pub status: String,
    pub message: String,
}

/// Counts a cluster's nodes. The response is `None` if the cluster is hibernated, because it is not woken.
#[derive(Debug, Serialize, Deserialize)]
pub struct CountNodes {}

impl ClusterQuery for CountNodes {
    const NAME: &'static str = "count_nodes";
    type Response = Option<ClusterNodeCounts>;
}

/// Asks the leader for the load balancers that fail. The response is `None` if the cluster is hibernated.
#[derive(Debug, Serialize, Deserialize)]
pub struct FailingBalancersQuery {}

impl ClusterQuery for FailingBalancersQuery {
    const NAME: &'static str = "failing_balancers";
    type Response = Option<Vec<FailingBalancer>>;
}

/// A load balancer that cannot be created or updated.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailingBalancer {
    /// `namespace/name` of its Service.
    pub service: String,
    pub message: String,
}
