//! Finds a node's IPv6 address if its cluster is dual-stack (KEP-563).
//!
//! The kubelet needs it before it registers, when there is no `podCIDRs` yet, so the default ServiceCIDR is
//! read instead. IPv6 between pods does not depend on this, and also works across IPv4-only machines.

use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use k8s_openapi::api::networking::v1::ServiceCIDR;
use kube::Api;
use kube::api::ListParams;
use node_client::ApiConnector;
use node_client::watch::KUBE_PROXY;
use node_kubelet::WithoutConditions;
use tokio::time::{Instant, sleep, timeout};
use tracing::warn;

use crate::config::{AgentError, NodeConfig};

/// The file in the data directory that caches the result: empty if the cluster is dual-stack, otherwise
/// `SINGLE_STACK`.
pub const CACHE_FILE: &str = "dual-stack";
const SINGLE_STACK: &str = "no";
/// Timeout of one request. It is short so that pods do not wait long for an unreachable API server.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Total timeout when no result is cached, because a wrong guess lasts until the next start. Longer than an
/// API server failover.
const FIRST_LOOKUP_TIMEOUT: Duration = Duration::from_secs(20);
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// Returns the IPv6 address that the node at `address` should also report, if any.
pub async fn ipv6_node_address(
    config: &NodeConfig,
    connector: &ApiConnector,
    address: IpAddr,
) -> Result<Option<IpAddr>, AgentError> {
    if address.is_ipv6() {
        return Ok(None);
    }
    if config.node_ipv6.is_some() {
        return Ok(config.node_ipv6);
    }
    let Some(ipv6_address) = node_underlay::ipv6_on_same_interface(address).await? else {
        return Ok(None);
    };
    let api = Api::all(connector.client_as(KUBE_PROXY));
    Ok(is_dual_stack(&config.data_dir.join(CACHE_FILE), || has_two_families(&api))
        .await
        .then_some(ipv6_address))
}

/// Returns true if the cluster is dual-stack. The result is cached in `file`, so that a start without the API
/// server does not change the node's addresses.
async fn is_dual_stack<F: Future<Output = Option<bool>>>(file: &Path, mut query: impl FnMut() -> F) -> bool {
    let cached = std::fs::read(file).ok().map(|text| text.is_empty());
    let deadline = Instant::now() + FIRST_LOOKUP_TIMEOUT;
    let dual_stack = loop {
        if let Some(result) = timeout(REQUEST_TIMEOUT, query()).await.ok().flatten().or(cached) {
            break result;
        }
        if Instant::now() >= deadline {
            warn!(
                "the cluster's IP families are unknown: the node reports no IPv6 address until its next start"
            );
            return false;
        }
        sleep(RETRY_DELAY).await;
    };
    if cached != Some(dual_stack)
        && let Err(error) = crate::config::write_private(file, if dual_stack { "" } else { SINGLE_STACK })
    {
        warn!(
            error = %base_error::chain(&error),
            file = %file.display(),
            "failed to store the cluster's IP families"
        );
    }
    dual_stack
}

async fn has_two_families(api: &Api<WithoutConditions<ServiceCIDR>>) -> Option<bool> {
    // The kube-proxy role may list ServiceCIDRs, but not get a single one.
    let default = ListParams::default().fields("metadata.name=kubernetes");
    let listed = api.list(&default).await.ok()?;
    listed.into_iter().find_map(|service_cidr| service_cidr.0.spec?.cidrs).map(|cidrs| cidrs.len() > 1)
}

#[cfg(test)]
mod tests {
    use dev_testkit::NodeSample;

    use super::*;

    /// Each row is one start of the same node.
    #[tokio::test(start_paused = true)]
    async fn lookup_is_retried_only_without_a_cached_result() {
        let dir = tempfile::tempdir().unwrap();
        for (responses, expected, waited) in [
            (vec![], false, FIRST_LOOKUP_TIMEOUT),
            (vec![None, None, Some(true)], true, 2 * RETRY_DELAY),
            (vec![], true, Duration::ZERO),
            (vec![Some(false)], false, Duration::ZERO),
            (vec![], false, Duration::ZERO),
        ] {
            let began = Instant::now();
            let mut remaining = responses.iter().copied();
            let actual = is_dual_stack(&dir.path().join(CACHE_FILE), || {
                std::future::ready(remaining.next().flatten())
            })
            .await;
            assert_eq!((actual, began.elapsed()), (expected, waited), "{responses:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn samples_of_the_cache_mean_dual_stack() {
        for sample in NodeSample::all() {
            assert!(is_dual_stack(&sample.data_dir().join(CACHE_FILE), || std::future::ready(None)).await);
        }
    }
}
