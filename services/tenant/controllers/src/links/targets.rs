//! Resolves a link to the addresses of the ready pods that its Service selects.
//!
//! Carriers connect to these addresses from their own network. So nothing is taken from EndpointSlices, which anyone
//! may have written, and a pod's address must be one that its node could have given it.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use api_helpers::links::{LinkPod, LinkProtocol, ResolvedLink, TargetProblem};
use api_machinery::json::{items, text};
use api_machinery::{LabelSelector, Object};
use ipnet::IpNet;
use serde_json::Value;

use super::LinkSpec;
use super::carriers::LinkNode;
use super::policies::IngressPolicies;
use crate::cache::InformerCache;
use crate::catalog::res;
use crate::cluster::network::ClusterNetwork;
use crate::controller::ObjectKey;
use crate::convert;
use crate::endpoints::{ServicePort, ServiceSpec, is_family};
use crate::workloads::pods::PodView;

/// The metadata services of AWS, Google Cloud, Azure and Alibaba Cloud that are not at a link-local address.
const METADATA_ADDRESSES: [IpAddr; 4] = [
    IpAddr::V6(Ipv6Addr::new(0xfd00, 0xec2, 0, 0, 0, 0, 0, 0x254)),
    IpAddr::V6(Ipv6Addr::new(0xfd20, 0xce, 0, 0, 0, 0, 0, 0x254)),
    IpAddr::V4(Ipv4Addr::new(168, 63, 129, 16)),
    IpAddr::V4(Ipv4Addr::new(100, 100, 100, 200)),
];

/// A Service that selects pods.
pub(super) struct LinkedService {
    pub selector: LabelSelector,
    spec: ServiceSpec,
}

pub(super) fn read_service(cache: &InformerCache, key: &ObjectKey) -> Result<LinkedService, TargetProblem> {
    let spec = ServiceSpec::from_service(cache.get_by_key(key).ok_or(TargetProblem::NoService)?);
    let selector = convert::map_selector(spec.selector.as_ref()).filter(|_| spec.kind != "ExternalName");
    Ok(LinkedService { selector: selector.ok_or(TargetProblem::NoSelector)?, spec })
}

pub(super) struct LinkResolver<'a> {
    pub cache: &'a InformerCache,
    pub network: &'a ClusterNetwork,
    pub has_custom_pod_network: bool,
    /// The number of ready pods after which the others are ignored.
    pub max_pods: usize,
}

impl LinkResolver<'_> {
    pub fn resolve(&self, link: &LinkSpec, service: &Result<LinkedService, TargetProblem>) -> ResolvedLink {
        let unresolved =
            ResolvedLink { id: link.id.clone(), target: link.target(), ..ResolvedLink::default() };
        let service = match service {
            Ok(service) => service,
            Err(problem) => return ResolvedLink { problem: Some(*problem), ..unresolved },
        };
        let Some(port) = find_port(&service.spec, &link.port) else {
            return ResolvedLink { problem: Some(TargetProblem::NoPort), ..unresolved };
        };

        let protocol = protocol_of(port);
        match self.ready_pods(&link.namespace, service, port) {
            Ok(pods) => ResolvedLink { protocol, pods, ..unresolved },
            Err(problem) => ResolvedLink { protocol, problem: Some(problem), ..unresolved },
        }
    }

    /// Returns at least one pod, in the order of their names.
    fn ready_pods(
        &self,
        namespace: &str,
        service: &LinkedService,
        port: &ServicePort,
    ) -> Result<Vec<LinkPod>, TargetProblem> {
        let is_serving = |pod: &Object| {
            let state = self.cache.pod_state(pod);
            state.ready && !state.is_terminated() && !self.cache.is_deleting(pod)
        };
        let selected = self.cache.select(res::PODS, namespace, &service.selector);
        // A custom network enforces the policies in its own way, or not at all.
        let policies = (!self.has_custom_pod_network)
            .then(|| IngressPolicies::read(self.cache, self.network, namespace));

        let mut pods = Vec::new();
        let mut problem = TargetProblem::NoReadyPod;
        for pod in selected.filter(|pod| is_serving(pod)).take(self.max_pods) {
            let spec = pod.field("spec").unwrap_or_default();
            let uses_host_network = spec["hostNetwork"] == true;
            let declared = declared_ports(&spec);

            // Any other port of the host belongs to the node, and not to the pod.
            let is_own = |number: &u16| !uses_host_network || declared.iter().any(|(_, own)| own == number);
            let Some(number) = target_port(port, &declared).filter(is_own) else {
                problem = TargetProblem::NoPort;
                continue;
            };
            let Some(address) = self.pod_address(pod, &service.spec, uses_host_network) else { continue };

            let blocked = !uses_host_network
                && policies.as_ref().is_some_and(|policies| policies.block(pod, number, &declared));
            pods.push(LinkPod { address: SocketAddr::new(address, number), blocked });
        }
        if pods.is_empty() { Err(problem) } else { Ok(pods) }
    }

    /// Returns the pod's address in the first of the Service's families that it has, unless the pod cannot own it.
    fn pod_address(&self, pod: &Object, service: &ServiceSpec, uses_host_network: bool) -> Option<IpAddr> {
        let view = PodView::from_object(pod);
        let ips = view.ips();
        let ip =
            service.families().into_iter().find_map(|family| ips.iter().find(|ip| is_family(ip, family)))?;
        let address = ip.parse::<IpAddr>().ok()?.to_canonical();

        let node = LinkNode::from_object(self.cache.get(res::NODES, "", view.node())?);
        let is_node_address = node.addresses.contains(&address);
        let is_assignable = if uses_host_network {
            is_node_address
        } else if self.has_custom_pod_network {
            // Plug-ins such as Calico and Cilium ignore the node's range.
            !is_node_address
        } else {
            node.pod_ranges.iter().any(|range| range.contains(&address) && !is_reserved(range, address))
        };

        let is_service_address =
            matches!(address, IpAddr::V4(v4) if self.network.service_range.contains(&v4));
        (is_assignable && !is_service_address && is_remote_host(address)).then_some(address)
    }
}

/// Returns true for the first two addresses and the last one of a node's pod range, which lead to the node itself.
fn is_reserved(range: &IpNet, address: IpAddr) -> bool {
    let bits = |address: IpAddr| match address {
        IpAddr::V4(v4) => u128::from(v4.to_bits()),
        IpAddr::V6(v6) => v6.to_bits(),
    };
    bits(address).abs_diff(bits(range.network())) <= 1 || address == range.broadcast()
}

/// Returns false for the addresses that would lead a carrier to itself, to its cloud's metadata, or to many hosts.
fn is_remote_host(address: IpAddr) -> bool {
    let is_link_local = match address {
        IpAddr::V4(v4) => v4.is_link_local() || v4.is_broadcast(),
        IpAddr::V6(v6) => v6.is_unicast_link_local(),
    };
    !(is_link_local
        || address.is_loopback()
        || address.is_unspecified()
        || address.is_multicast()
        || METADATA_ADDRESSES.contains(&address))
}

/// Finds a TCP port by its number or name.
fn find_port<'a>(service: &'a ServiceSpec, number_or_name: &str) -> Option<&'a ServicePort> {
    let number = number_or_name.parse::<i64>().ok();
    service.ports.iter().flatten().find(|port| {
        let is_match =
            number.map_or(port.name.as_deref() == Some(number_or_name), |number| number == port.port);
        is_match && port.protocol.as_deref().is_none_or(|protocol| protocol == "TCP")
    })
}

fn protocol_of(port: &ServicePort) -> LinkProtocol {
    match port.app_protocol.as_deref().unwrap_or_default().to_ascii_lowercase().as_str() {
        "kubernetes.io/h2c" | "h2c" | "grpc" => LinkProtocol::Http2,
        "kubernetes.io/wss" | "https" => LinkProtocol::Https,
        "kubernetes.io/ws" | "http" => LinkProtocol::Http1,
        _ if port.port == 443 || port.name.as_deref() == Some("https") => LinkProtocol::Https,
        _ => LinkProtocol::Http1,
    }
}

/// Returns the names and numbers of the TCP ports in a pod's spec. A name can be empty.
fn declared_ports(spec: &Value) -> Vec<(&str, u16)> {
    let containers = api_helpers::PodView::from_json_spec(spec).long_running_containers();
    let ports = containers.flat_map(|container| items(&container["ports"]));
    ports
        .filter(|port| matches!(text(&port["protocol"]), "" | "TCP"))
        .filter_map(|port| Some((text(&port["name"]), u16::try_from(port["containerPort"].as_i64()?).ok()?)))
        .collect()
}

/// Returns the pod's port that a Service's port leads to, or `None` if the pod has no port of that name.
fn target_port(port: &ServicePort, declared: &[(&str, u16)]) -> Option<u16> {
    let target = port.target_port.as_ref();
    if let Some(name) = target.and_then(Value::as_str).filter(|name| !name.is_empty()) {
        return declared.iter().find(|(own, _)| *own == name).map(|(_, number)| *number);
    }
    u16::try_from(target.and_then(Value::as_i64).filter(|number| *number != 0).unwrap_or(port.port)).ok()
}
