//! A cluster's links as its cells get them, and the queries with which the manager asks a cell about them.
//!
//! Not here: the REST types, and who may open a link (`link`).

use serde::{Deserialize, Serialize};

use crate::ClusterQuery;
use crate::link::LinkProblem;

/// The links of a cluster. The default is a cluster without links.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ClusterLinks {
    pub links: Vec<LinkDirective>,
    /// The edges that the cluster's nodes dial. Empty without links, so that a new edge wakes no other cluster.
    pub edges: Vec<EdgeAddress>,
}

/// A link, and the Service's port that it leads to.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LinkDirective {
    pub id: String,
    pub name: String,
    pub url: String,
    pub namespace: String,
    pub service: String,
    /// A number or a name.
    pub port: String,
}

/// An edge, as nodes reach it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct EdgeAddress {
    /// `HOST:PORT`.
    pub address: String,
    /// The hash of the edge's public key, which the nodes pin.
    pub key_hash: String,
}

/// Asks which certificates identify the cluster's nodes. It wakes a hibernated cluster.
#[derive(Debug, Serialize, Deserialize)]
pub struct NodeTrustQuery {}

impl ClusterQuery for NodeTrustQuery {
    const NAME: &'static str = "node_trust";
    type Response = NodeTrustReport;
}

/// The facts with which an edge verifies a node's client certificate as the API server does.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeTrustReport {
    /// The cluster's CA certificate, or two of them during a rotation. It never has the front-proxy CA.
    pub client_ca_pem: String,
    /// Sorted by name.
    pub revoked_nodes: Vec<RevokedNode>,
}

/// A node whose certificates were revoked. No clocks are compared: a machine that joins again under the name gets a
/// certificate with a group that the earlier ones lack.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RevokedNode {
    /// The Node's name, without `system:node:`.
    pub name: String,
    /// A certificate for the name is valid only if one of its organizations is this group.
    pub required_group: String,
}

/// Asks why a link cannot serve, as far as the cluster's objects tell. The response is `None` if it can.
#[derive(Debug, Serialize, Deserialize)]
pub struct LinkStatusQuery {
    pub link_id: String,
}

impl ClusterQuery for LinkStatusQuery {
    const NAME: &'static str = "link_status";
    type Response = Option<LinkProblem>;
}
