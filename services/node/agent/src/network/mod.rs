//! Starts a node's network components and keeps them updated from the API.
//!
//! `services` updates the proxy and DNS, `policies` updates the policy enforcer, and `nodes` maintains the
//! routes to other nodes' pods. All three use `watch`. Rules and routes stay in place for running pods when
//! the agent stops, until [`clean_up`] removes them.

mod admin_policies;
pub mod dual_stack;
mod nodes;
mod policies;
mod services;
mod watch;

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use base_net::tasks::TaskGroup;
use node_dns::{DnsConfig, DnsServer};
use node_network::CommandError;
use node_network::underlay::Underlay;
use node_policy::PolicyEnforcer;
use node_proxy::model::Protocol;
use node_proxy::{LocalService, ProxyNodeConfig, ServiceProxy};

use self::watch::{KUBE_PROXY, WatchClients};
use crate::config::{AgentError, NodeConfig};
use crate::connect::ApiConnector;
use crate::resolvers::ResolvConf;
use crate::run::listen;

/// Preferred DNS port; a random one is used if it is taken. A fixed port keeps conntrack entries valid across
/// restarts.
const DNS_PORT: u16 = 10053;
/// The port on which load balancers expect kube-proxy's health check.
const HEALTHZ_PORT: u16 = 10256;
/// The nftables table of Services.
const SERVICES_TABLE: &str = "roadstead-services";

/// Handles to the network components. A disabled component receives no updates or is not run.
#[derive(Clone)]
pub struct NetworkComponents {
    config: NodeConfig,
    watch_clients: WatchClients,
    proxy: ServiceProxy,
    dns: DnsServer,
    enforcer: PolicyEnforcer,
}

/// Starts all network components for the node at `address`. `api_listener` is the local address that accepts
/// connections to the `kubernetes` Service.
pub async fn start(
    config: &NodeConfig,
    connector: &ApiConnector,
    address: IpAddr,
    api_listener: SocketAddr,
    resolvers: &ResolvConf,
    tasks: &TaskGroup,
) -> Result<NetworkComponents, AgentError> {
    let underlay = Underlay::new(address, config.network.underlay, config.cluster.pod_cidr).await?;
    let underlay = underlay.with_ipv6(config.cluster.ipv6);
    let dns = DnsServer::new(DnsConfig {
        domain: config.cluster.domain.clone(),
        ranges: config.cluster.ranges().into(),
        resolvers: resolvers.servers.iter().map(|server| SocketAddr::new(*server, 53)).collect(),
    });
    let subject = "cluster DNS";
    let bound = listen(subject, address, DNS_PORT, |bind_address| dns.bind(bind_address)).await?;
    let dns_listener = bound.local_addr().map_err(|cause| AgentError::Listen {
        subject,
        address: (address, 0).into(),
        cause,
    })?;
    tasks.spawn_graceful(bound.run(tasks.stopping()));

    let proxy = build_service_proxy(config, api_listener, dns_listener);
    let watch_clients =
        WatchClients { as_proxy: connector.client_as(KUBE_PROXY), as_node: connector.client(None)? };
    let network = NetworkComponents {
        config: config.clone(),
        watch_clients,
        proxy: proxy.clone(),
        dns,
        enforcer: PolicyEnforcer::default(),
    };
    if config.network.policies {
        policies::start(&network, api_listener, dns_listener, tasks);
    } else {
        PolicyEnforcer::remove().await?;
    }
    tasks.spawn(async move { proxy.run().await });
    tasks.spawn(services::watch_services(network.clone()));
    tasks.spawn(services::watch_slices(network.clone()));
    tasks.spawn(services::watch_dns_settings(network.clone()));
    nodes::start(&network, underlay, tasks);
    Ok(network)
}

/// Removes all rules, routes and links of a stopped node.
pub async fn clean_up() -> Result<(), CommandError> {
    ServiceProxy::remove(SERVICES_TABLE)
        .await
        .and(Underlay::remove().await)
        .and(PolicyEnforcer::remove().await)
}

/// Returns the directory in which the container runtime finds the CNI configuration.
pub fn conf_dir(config: &NodeConfig) -> PathBuf {
    config.network.cni_conf_dir.clone().unwrap_or_else(|| config.data_dir.join("cni/net.d"))
}

fn build_service_proxy(
    config: &NodeConfig,
    api_listener: SocketAddr,
    dns_listener: SocketAddr,
) -> ServiceProxy {
    let local_service = |address, port, protocol, to| LocalService { address, port, protocol, listener: to };
    let (api, dns) = (config.cluster.api_service, config.cluster.dns_service);
    let services = vec![
        local_service(api, 443, Protocol::Tcp, api_listener),
        local_service(dns, 53, Protocol::Udp, dns_listener),
        local_service(dns, 53, Protocol::Tcp, dns_listener),
    ];
    let mut node_config = ProxyNodeConfig {
        pod_cidrs: vec![config.cluster.pod_cidr, config.cluster.ipv6.pod_cidr],
        ..ProxyNodeConfig::default()
    };
    if config.network.services {
        node_config.service_cidrs = vec![config.cluster.service_cidr, config.cluster.ipv6.service_cidr];
        node_config.healthz_port = Some(HEALTHZ_PORT);
    }
    ServiceProxy::new(SERVICES_TABLE, &config.name, node_config, services)
}
