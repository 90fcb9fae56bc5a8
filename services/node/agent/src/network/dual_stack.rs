//! Finds a node's second address, if its cluster is dual-stack (KEP-563).
//!
//! The kubelet needs it before it registers, when there is no `podCIDRs` to tell by; so the default ServiceCIDR is
//! asked. Pods' own IPv6 does not depend on this: it also crosses machines that have IPv4 alone.

use std::net::IpAddr;
use std::time::Duration;

use k8s_openapi::api::networking::v1::ServiceCIDR;
use kube::Api;
use kube::api::ListParams;
use tracing::warn;

use super::watch::KUBE_PROXY;
use crate::config::{AgentError, NodeConfig};
use crate::connect::Connector;

/// In the data directory of a node whose cluster is dual-stack.
pub const FILE: &str = "dual-stack";
/// For the API server's answer: pods must not wait long for one that is away.
const PATIENCE: Duration = Duration::from_secs(5);

/// The IPv6 address that the node at `address` reports beside that one.
pub async fn second_address(
    config: &NodeConfig,
    connector: &Connector,
    address: IpAddr,
) -> Result<Option<IpAddr>, AgentError> {
    if address.is_ipv6() {
        return Ok(None);
    }
    if config.node_ipv6.is_some() {
        return Ok(config.node_ipv6);
    }
    let Some(found) = node_network::underlay::ipv6_beside(address).await? else { return Ok(None) };
    Ok(is_dual_stack(config, connector).await.then_some(found))
}

/// The last answer is kept, so that a start without the API server does not change the node's addresses.
async fn is_dual_stack(config: &NodeConfig, connector: &Connector) -> bool {
    let file = config.data_dir.join(FILE);
    let remembered = file.exists();
    let api = Api::<ServiceCIDR>::all(connector.client_as(KUBE_PROXY));
    // kube-proxy may list them, but not get one.
    let default = ListParams::default().fields("metadata.name=kubernetes");
    let Ok(Ok(listed)) = tokio::time::timeout(PATIENCE, api.list(&default)).await else { return remembered };
    let Some(cidrs) = listed.into_iter().find_map(|one| one.spec?.cidrs) else { return remembered };
    let dual_stack = cidrs.len() > 1;
    if dual_stack != remembered {
        let noted = if dual_stack { std::fs::write(&file, "") } else { std::fs::remove_file(&file) };
        if let Err(error) = noted {
            warn!(%error, file = %file.display(), "the cluster's IP families cannot be noted");
        }
    }
    dual_stack
}
