//! Chooses the version that the kubelet reports. It is the cluster's, so that it is never newer than the API server.
//!
//! The kubelet asks before each report of its status. The control plane does not wait for that: when its version
//! changes, it writes the new one into all Nodes that have the annotation [`FOLLOWS_CLUSTER_VERSION`].

use api_kinds::EmulationVersion;
use k8s_openapi::api::core::v1::Node;
use serde::Deserialize;

use crate::config::KUBELET_VERSION;
use crate::context::KubeletContext;

pub const FOLLOWS_CLUSTER_VERSION: &str = "roadstead.dev/follows-cluster-version";

/// The version to report while the cluster's is unknown. No cluster runs an older one.
const OLDEST_VERSION: &str = "v1.35.0";

/// The part of `/version` that names the served API. `minor` is the version of the binary.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct ServerVersion {
    minor: String,
    emulation_minor: Option<String>,
}

impl ServerVersion {
    /// Returns the oldest of the served version, this kubelet's own, and the one to which the node is pinned.
    fn for_kubelet(&self, pinned: Option<&str>) -> Option<String> {
        let minor = |version: &str| version.split('.').nth(1)?.parse::<u32>().ok();
        let served: u32 = self.emulation_minor.as_ref().unwrap_or(&self.minor).parse().ok()?;
        let newest = minor(KUBELET_VERSION)?.min(pinned.and_then(minor).unwrap_or(u32::MAX));
        Some(format!("v1.{}.0", served.min(newest)))
    }
}

/// Asks the API server for the version to report. If that fails, the version stays as it is.
pub async fn fetch(kubelet: &KubeletContext) -> String {
    let fetched = async {
        let request = http::Request::get("/version").body(Vec::new()).ok()?;
        let pinned = kubelet.config.machine.kubernetes_version.as_deref();
        kubelet.config.client.request::<ServerVersion>(request).await.ok()?.for_kubelet(pinned)
    };
    let version = tokio::time::timeout(crate::node::HEARTBEAT_TIMEOUT, fetched).await;
    version.ok().flatten().unwrap_or_else(|| reported(kubelet))
}

/// Returns the version in the Node's status.
pub fn reported(kubelet: &KubeletContext) -> String {
    let version_of = |node: &Node| Some(node.status.as_ref()?.node_info.as_ref()?.kubelet_version.clone());
    let version = kubelet.cluster.node().borrow().as_deref().and_then(version_of);
    version.filter(|version| !version.is_empty()).unwrap_or_else(|| OLDEST_VERSION.to_owned())
}

/// Returns the version whose behavior the kubelet has.
pub fn emulated(kubelet: &KubeletContext) -> EmulationVersion {
    parse(&reported(kubelet))
}

/// Parses a version such as `v1.36.0`.
pub fn parse(version: &str) -> EmulationVersion {
    EmulationVersion::closest_to(version.split('.').nth(1).and_then(|minor| minor.parse().ok()).unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_version_is_neither_newer_than_the_server_nor_than_the_kubelet() {
        for (server, expected) in [
            (json!({"minor": "36", "emulationMinor": "35"}), Some("v1.35.0")),
            (json!({"minor": "35"}), Some("v1.35.0")),
            (json!({"minor": "99", "emulationMinor": "99"}), Some(KUBELET_VERSION)),
            (json!({"minor": ""}), None),
        ] {
            let server: ServerVersion = serde_json::from_value(server).unwrap();
            assert_eq!(server.for_kubelet(None).as_deref(), expected);
            assert_eq!(server.for_kubelet(Some("v1.35.0")).as_deref(), expected.and(Some("v1.35.0")));
        }
    }
}
