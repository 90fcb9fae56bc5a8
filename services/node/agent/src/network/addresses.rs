//! Reads the cluster's address ranges and DNS domain, before the node sets up its network.
//!
//! The control plane publishes them in the ConfigMap of `settings`, but only if they are not the defaults. They never
//! change, so a node reads them once per start, and uses its cached copy if the API server does not respond.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use k8s_openapi::api::core::v1::ConfigMap;
use kube::Api;
use node_client::ApiConnector;
use node_client::watch::KUBE_PROXY;
use node_network::Subnet;
use tokio::time::{sleep, timeout};
use tracing::warn;

use super::settings;
use crate::config::{ClusterAddresses, NodeConfig, write_private};

/// The file in the data directory that caches the published values. It exists only if there are any.
pub const CACHE_FILE: &str = "cluster-addresses.json";
/// Timeout of one request. It is short so that pods do not wait long for an unreachable API server.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Returns the cluster's addresses, or else those of `config`. A node that has never read its cluster's network
/// settings waits for the API server, because a wrong guess would last until its next start.
pub async fn read(config: &NodeConfig, connector: &ApiConnector, node_address: IpAddr) -> ClusterAddresses {
    let api = Api::<ConfigMap>::namespaced(connector.client_as(KUBE_PROXY), "kube-system");
    let file = config.data_dir.join(CACHE_FILE);
    let cached: Option<ClusterAddresses> =
        std::fs::read(&file).ok().and_then(|bytes| serde_json::from_slice(&bytes).ok());
    let has_run_before = cached.is_some() || config.data_dir.join(settings::CACHE_FILE).exists();

    let published = loop {
        match timeout(REQUEST_TIMEOUT, api.get(settings::CONFIG_MAP)).await {
            Ok(Ok(map)) => break from_data(&map.data.unwrap_or_default()),
            // The control plane is about to recreate the ConfigMap.
            Ok(Err(kube::Error::Api(status))) if matches!(status.code, 403 | 404) => break None,
            _ if has_run_before => break None,
            _ => warn!("failed to read the cluster's address ranges; will retry"),
        }
        sleep(RETRY_DELAY).await;
    };

    if let Some(addresses) = published.as_ref().filter(|_| published != cached)
        && let Err(error) = write_private(&file, &serde_json::json!(addresses).to_string())
    {
        warn!(error = %base_error::chain(&error), "failed to store the cluster's address ranges");
    }

    let addresses = published.or(cached).unwrap_or_else(|| config.cluster.clone());
    if let Some(range) = addresses.ranges().into_iter().find(|range| range.contains(node_address)) {
        warn!(%node_address, %range, "the node's address is in a range of the cluster, so pods may not reach its network");
    }
    addresses
}

fn from_data(data: &BTreeMap<String, String>) -> Option<ClusterAddresses> {
    let text = |key: &str| data.get(key).cloned();
    let range = |key: &str| text(key)?.parse::<Subnet>().ok();
    let service_cidr = range("serviceCIDR")?;
    let mut ipv6 = ClusterAddresses::default().ipv6;
    ipv6.pod_cidr = range("ipv6PodCIDR")?;
    Some(ClusterAddresses {
        service_cidr,
        pod_cidr: range("podCIDR")?,
        ipv6,
        api_service: service_cidr.address_at(1)?,
        dns_service: service_cidr.address_at(10)?,
        domain: text("dnsDomain")?,
    })
}

#[cfg(test)]
mod tests {
    use dev_testkit::NodeSample;

    use super::*;

    #[test]
    fn well_known_addresses_follow_the_service_range() {
        assert_eq!(from_data(&BTreeMap::new()), None);
        let data = [
            ("podCIDR", "10.128.0.0/14"),
            ("ipv6PodCIDR", "fd52:10:244::/54"),
            ("serviceCIDR", "172.20.0.0/16"),
            ("dnsDomain", "prod.internal"),
        ];
        let addresses =
            from_data(&data.map(|(key, value)| (key.to_owned(), value.to_owned())).into()).unwrap();
        let actual = format!("{} {} {}", addresses.api_service, addresses.dns_service, addresses.domain);
        assert_eq!(actual, "172.20.0.1 172.20.0.10 prod.internal");
        assert_eq!(addresses.ranges().map(|range| range.prefix()), [16, 14, 112, 54]);
    }

    #[tokio::test]
    async fn samples_of_the_caches_replace_an_unreachable_api_server() {
        base_net::tls::install_crypto_provider();
        for sample in NodeSample::all() {
            let config = NodeConfig::new("worker-1", sample.data_dir(), "https://127.0.0.1:1");
            let connector = ApiConnector::insecure(config.server_target().unwrap()).unwrap();

            let tasks = base_net::tasks::TaskGroup::new();
            let custom =
                settings::NetworkSettings::start(&config, &connector, &tasks).await.unwrap().custom();
            sample
                .assert_fields_kept(&config.data_dir.join(settings::CACHE_FILE), &serde_json::json!(custom));

            let addresses = read(&config, &connector, IpAddr::from([192, 0, 2, 10])).await;
            sample.assert_fields_kept(&config.data_dir.join(CACHE_FILE), &serde_json::json!(addresses));
        }
    }
}
