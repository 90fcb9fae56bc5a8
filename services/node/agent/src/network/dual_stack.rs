//! Finds a node's second address, if its cluster is dual-stack (KEP-563).
//!
//! The kubelet needs it before it registers, when there is no `podCIDRs` to tell by; so the default ServiceCIDR is
//! asked. Pods' own IPv6 does not depend on this: it also crosses machines that have IPv4 alone.

use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use k8s_openapi::api::networking::v1::ServiceCIDR;
use kube::Api;
use kube::api::ListParams;
use node_kubelet::Lenient;
use tokio::time::{Instant, sleep, timeout};
use tracing::warn;

use super::watch::KUBE_PROXY;
use crate::config::{AgentError, NodeConfig};
use crate::connect::Connector;

/// In the data directory once the cluster has answered: empty if it is dual-stack, else `SINGLE_STACK`.
pub const FILE: &str = "dual-stack";
const SINGLE_STACK: &str = "no";
/// For the API server's answer: pods must not wait long for one that is away.
const PATIENCE: Duration = Duration::from_secs(5);
/// For the first answer ever, since a wrong guess stands until the next start. Outlasts an API server's failover.
const FIRST_PATIENCE: Duration = Duration::from_secs(20);
const PAUSE: Duration = Duration::from_millis(500);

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
    let api = Api::all(connector.client_as(KUBE_PROXY));
    Ok(is_dual_stack(&config.data_dir.join(FILE), || has_two_families(&api)).await.then_some(found))
}

/// The last answer is kept in `file`, so that a start without the API server does not change the node's addresses.
async fn is_dual_stack<F: Future<Output = Option<bool>>>(file: &Path, mut ask: impl FnMut() -> F) -> bool {
    let remembered = std::fs::read(file).ok().map(|text| text.is_empty());
    let deadline = Instant::now() + FIRST_PATIENCE;
    let dual_stack = loop {
        if let Some(known) = timeout(PATIENCE, ask()).await.ok().flatten().or(remembered) {
            break known;
        }
        if Instant::now() >= deadline {
            warn!(
                "the cluster's IP families are unknown: the node reports no IPv6 address until its next start"
            );
            return false;
        }
        sleep(PAUSE).await;
    };
    if remembered != Some(dual_stack)
        && let Err(error) = std::fs::write(file, if dual_stack { "" } else { SINGLE_STACK })
    {
        warn!(%error, file = %file.display(), "failed to store the cluster's IP families");
    }
    dual_stack
}

async fn has_two_families(api: &Api<Lenient<ServiceCIDR>>) -> Option<bool> {
    // kube-proxy may list them, but not get one.
    let default = ListParams::default().fields("metadata.name=kubernetes");
    let listed = api.list(&default).await.ok()?;
    listed.into_iter().find_map(|one| one.0.spec?.cidrs).map(|cidrs| cidrs.len() > 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A row is one start of the same node.
    #[tokio::test(start_paused = true)]
    async fn only_a_node_that_never_had_an_answer_asks_again() {
        let folder = tempfile::tempdir().unwrap();
        for (answers, expected, waited) in [
            (vec![], false, FIRST_PATIENCE),
            (vec![None, None, Some(true)], true, 2 * PAUSE),
            (vec![], true, Duration::ZERO),
            (vec![Some(false)], false, Duration::ZERO),
            (vec![], false, Duration::ZERO),
        ] {
            let (began, mut left) = (Instant::now(), answers.iter().copied());
            let found =
                is_dual_stack(&folder.path().join(FILE), || std::future::ready(left.next().flatten())).await;
            assert_eq!((found, began.elapsed()), (expected, waited), "{answers:?}");
        }
    }
}
