//! The objects through which a control plane tells nodes and applications about the cluster's links.
//!
//! Two ConfigMaps in [`NAMESPACE`] have JSON under [`DATA_KEY`]. Nodes may read them, only the control plane writes
//! them, and they exist only while the cluster has a link. Every node watches [`LinkTunnels`], which rarely changes.
//! Only the carriers watch [`LinkTargets`], which changes with the pods.
//!
//! Not here: the links themselves (`fleet-model`), and the tunnel's protocol (`base-edge-tunnel`).

use std::net::SocketAddr;

use api_machinery::Object;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// The namespace of [`TUNNELS_CONFIG_MAP`] and [`TARGETS_CONFIG_MAP`]. For NetworkPolicies, a link's connections come
/// from it.
pub const NAMESPACE: &str = "kube-system";

/// The ConfigMap with the [`LinkTunnels`].
pub const TUNNELS_CONFIG_MAP: &str = "roadstead-link-tunnels";

/// The ConfigMap with the [`LinkTargets`].
pub const TARGETS_CONFIG_MAP: &str = "roadstead-link-targets";

/// The key of the JSON in both ConfigMaps.
pub const DATA_KEY: &str = "links.json";

/// The ConfigMap with all URLs of the cluster, in each namespace that has a link. See [`url_variable`].
pub const URLS_CONFIG_MAP: &str = "roadstead-links";

/// The label that tells a published [`URLS_CONFIG_MAP`] from a user's ConfigMap of the same name. Its value is the
/// namespace, so that a copy in another namespace is the user's too.
pub const URLS_LABEL: &str = "roadstead.dev/link-urls";

/// For NetworkPolicies, a link's connections come from a pod that has only this label, with the value `true`.
pub const SOURCE_LABEL: &str = "roadstead.dev/link-source";

/// The annotation with which a Node says that it can run tunnels. Its value is `true`.
pub const CARRIER_ANNOTATION: &str = "roadstead.dev/carries-links";

/// Returns true for the two ConfigMaps that nodes read.
pub fn is_node_config_map(namespace: &str, name: &str) -> bool {
    namespace == NAMESPACE && matches!(name, TUNNELS_CONFIG_MAP | TARGETS_CONFIG_MAP)
}

/// Parses the JSON in one of those two. Returns `None` if it is missing or malformed.
pub fn read_config_map<T: DeserializeOwned>(map: &Object) -> Option<T> {
    serde_json::from_str(map.field("data")?[DATA_KEY].as_str()?).ok()
}

/// Returns the key of a link's URL in [`URLS_CONFIG_MAP`], such as `LINK_MY_APP_URL` for the link `my-app`.
pub fn url_variable(link_name: &str) -> String {
    format!("LINK_{}_URL", link_name.to_ascii_uppercase().replace('-', "_"))
}

/// The tunnels that the cluster must have: one from each carrier to each edge.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LinkTunnels {
    pub cluster_id: String,
    pub edges: Vec<LinkEdge>,
    /// The names of up to three nodes. For a moment, it also has the nodes that they replace.
    pub carriers: Vec<String>,
}

/// An edge, as nodes reach it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default)]
pub struct LinkEdge {
    /// `HOST:PORT`.
    pub address: String,
    /// The hash of the edge's public key, which the node pins.
    pub key_hash: String,
}

/// The only addresses to which a carrier connects for an edge.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LinkTargets {
    pub links: Vec<ResolvedLink>,
    /// The ConfigMap's `resourceVersion`, which a node adds as it reads. It never falls, not even in a recovery.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub revision: Option<u64>,
}

/// A link with the pods that serve it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ResolvedLink {
    pub id: String,
    /// `NAMESPACE/SERVICE:PORT`, such as `web/api:80`.
    pub target: String,
    pub protocol: LinkProtocol,
    /// Empty if there is a problem.
    pub pods: Vec<LinkPod>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub problem: Option<TargetProblem>,
}

/// The protocol that a link's pods speak.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LinkProtocol {
    #[default]
    Http1,
    /// HTTP/2 without TLS.
    Http2,
    Https,
}

/// A ready pod's address and port.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LinkPod {
    pub address: SocketAddr,
    /// True if the pod's NetworkPolicies do not admit links. It explains a failure; the pod's node enforces them.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub blocked: bool,
}

/// The reason why a link has no pods.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TargetProblem {
    NoService,
    /// The Service has no TCP port with that number or name, or its ready pods lack the target port.
    NoPort,
    /// The Service selects no pods: it has no selector, or the type `ExternalName`.
    NoSelector,
    NoReadyPod,
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn url_variables_are_valid_in_a_shell() {
        assert_eq!(url_variable("web"), "LINK_WEB_URL");
        assert_eq!(url_variable("my-2nd-app"), "LINK_MY_2ND_APP_URL");
    }

    /// Nodes of other releases read this form.
    #[test]
    fn targets_keep_their_form() {
        let pods = json!([{"address": "10.244.0.2:8080"}, {"address": "[fd00::2]:8080", "blocked": true}]);
        let sample = json!({"links": [
            {"id": "a", "target": "web/api:80", "protocol": "http2", "pods": pods},
            {"id": "b", "target": "web/db:sql", "protocol": "http1", "pods": [], "problem": "no_ready_pod"},
        ]});
        let targets: LinkTargets = serde_json::from_value(sample.clone()).unwrap();
        assert_eq!(serde_json::to_value(targets).unwrap(), sample);
    }
}
