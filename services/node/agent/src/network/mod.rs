//! The network of one node: starts its parts, and feeds them from the API.
//!
//! `services` feeds the proxy and the DNS, `policies` the enforcer, and `nodes` keeps the way to other nodes'
//! pods; `watch` is how all three read. Rules and routes stay when the agent stops, for the pods that run on,
//! until [`clean`] removes them.

mod admin_policies;
pub mod dual_stack;
mod nodes;
mod policies;
mod services;
mod watch;

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use base_net::tasks::Tasks;
use node_dns::{Dns, DnsConfig};
use node_network::CommandError;
use node_network::underlay::Underlay;
use node_policy::Enforcer;
use node_proxy::model::Protocol;
use node_proxy::{LocalService, NodeFacts, Proxy};

use self::watch::{KUBE_PROXY, Reader};
use crate::config::{AgentError, NodeConfig};
use crate::connect::Connector;
use crate::resolvers::Resolvers;
use crate::run::listen;

/// Any other where it is taken. Fixed, so that what connection tracking remembers stays right over a restart.
const DNS_PORT: u16 = 10053;
/// Where balancers expect kube-proxy.
const HEALTHZ_PORT: u16 = 10256;
/// The nftables table of Services.
const SERVICES_TABLE: &str = "roadstead-services";

/// Handles on the parts. One that is switched off is told nothing, or not run.
#[derive(Clone)]
pub struct Network {
    config: NodeConfig,
    reader: Reader,
    proxy: Proxy,
    dns: Dns,
    enforcer: Enforcer,
}

/// Starts all parts for the node at `address`, which serves the Service `kubernetes` at `api_at`.
pub async fn start(
    config: &NodeConfig,
    connector: &Connector,
    address: IpAddr,
    api_at: SocketAddr,
    resolvers: &Resolvers,
    tasks: &Tasks,
) -> Result<Network, AgentError> {
    let underlay = Underlay::new(address, config.network.underlay, config.cluster.pod_cidr).await?;
    let underlay = underlay.with_ipv6(config.cluster.ipv6);
    let dns = Dns::new(DnsConfig {
        domain: config.cluster.domain.clone(),
        ranges: config.cluster.ranges().into(),
        resolvers: resolvers.servers.iter().map(|server| SocketAddr::new(*server, 53)).collect(),
    });
    let what = "cluster DNS";
    let bound = listen(what, address, DNS_PORT, |at| dns.bind(at)).await?;
    let dns_at = bound.local_addr().map_err(|cause| AgentError::Listen {
        what,
        address: (address, 0).into(),
        cause,
    })?;
    tasks.spawn_to_end(bound.run(tasks.stopping()));

    let proxy = proxy(config, api_at, dns_at);
    let reader = Reader { as_proxy: connector.client_as(KUBE_PROXY), as_node: connector.client(None)? };
    let network =
        Network { config: config.clone(), reader, proxy: proxy.clone(), dns, enforcer: Enforcer::default() };
    if config.network.policies {
        policies::start(&network, api_at, dns_at, tasks);
    } else {
        Enforcer::remove().await?;
    }
    tasks.spawn(async move { proxy.run().await });
    tasks.spawn(services::services(network.clone()));
    tasks.spawn(services::slices(network.clone()));
    tasks.spawn(services::dns_settings(network.clone()));
    nodes::start(&network, underlay, tasks);
    Ok(network)
}

/// Removes all rules, routes and links of a node that does not run.
pub async fn clean() -> Result<(), CommandError> {
    Proxy::remove(SERVICES_TABLE).await.and(Underlay::remove().await).and(Enforcer::remove().await)
}

/// Where the container runtime finds the pods' CNI configuration.
pub fn conf_dir(config: &NodeConfig) -> PathBuf {
    config.network.cni_conf_dir.clone().unwrap_or_else(|| config.data_dir.join("cni/net.d"))
}

fn proxy(config: &NodeConfig, api_at: SocketAddr, dns_at: SocketAddr) -> Proxy {
    let own = |address, port, protocol, to| LocalService { address, port, protocol, to };
    let (api, dns) = (config.cluster.api_service, config.cluster.dns_service);
    let services = vec![
        own(api, 443, Protocol::Tcp, api_at),
        own(dns, 53, Protocol::Udp, dns_at),
        own(dns, 53, Protocol::Tcp, dns_at),
    ];
    let mut facts = NodeFacts {
        pod_cidrs: vec![config.cluster.pod_cidr, config.cluster.ipv6.pod_cidr],
        ..NodeFacts::default()
    };
    if config.network.services {
        facts.service_cidrs = vec![config.cluster.service_cidr, config.cluster.ipv6.service_cidr];
        facts.healthz_port = Some(HEALTHZ_PORT);
    }
    Proxy::new(SERVICES_TABLE, &config.name, facts, services)
}
