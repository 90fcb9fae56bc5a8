//! The fields of Services and EndpointSlices that affect packet routing.

use std::fmt;
use std::net::IpAddr;

use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use node_network::Subnet;

/// The label that names the Service of an EndpointSlice.
const SERVICE_NAME: &str = "kubernetes.io/service-name";
/// The label of Services that another proxy handles.
const PROXY_NAME: &str = "service.kubernetes.io/service-proxy-name";
/// The label of EndpointSlices that are only for DNS. It has no meaning on a Service.
const HEADLESS: &str = "service.kubernetes.io/headless";

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, serde::Serialize, serde::Deserialize)]
pub struct ServiceKey {
    pub namespace: String,
    pub name: String,
}

impl ServiceKey {
    pub fn new(namespace: impl Into<String>, name: impl Into<String>) -> ServiceKey {
        ServiceKey { namespace: namespace.into(), name: name.into() }
    }
}

impl fmt::Display for ServiceKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.namespace, self.name)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Protocol {
    Tcp,
    Udp,
    Sctp,
}

impl Protocol {
    /// Returns the protocol name in nftables syntax.
    pub fn as_str(self) -> &'static str {
        match self {
            Protocol::Tcp => "tcp",
            Protocol::Udp => "udp",
            Protocol::Sctp => "sctp",
        }
    }
    /// Returns `None` for an unknown protocol. A missing value means TCP.
    fn parse(name: Option<&str>) -> Option<Protocol> {
        match name {
            None | Some("TCP" | "") => Some(Protocol::Tcp),
            Some("UDP") => Some(Protocol::Udp),
            Some("SCTP") => Some(Protocol::Sctp),
            Some(_) => None,
        }
    }
}

/// The parts of a Service that the proxy needs, with parsed addresses and ports.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServiceModel {
    pub cluster_ips: Vec<IpAddr>,
    /// `spec.externalIPs`.
    pub external_ips: Vec<IpAddr>,
    /// Load balancer IPs with `ipMode: VIP`, whose packets reach the node with an unchanged destination.
    pub load_balancer_ips: Vec<IpAddr>,
    /// The sources that may reach the load balancer IPs. `None` allows all sources.
    pub source_ranges: Option<Vec<Subnet>>,
    pub ports: Vec<ServicePort>,
    /// internalTrafficPolicy: Local
    pub internal_local: bool,
    /// externalTrafficPolicy: Local
    pub external_local: bool,
    /// `healthCheckNodePort`: the port on which load balancers check whether this node has endpoints.
    pub health_port: Option<u16>,
    /// sessionAffinity: ClientIP
    pub affinity_seconds: Option<u32>,
    /// True for a Service in `kube-system` that selects the pods of the cluster's DNS server.
    pub selects_cluster_dns: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServicePort {
    pub name: String,
    pub protocol: Protocol,
    pub port: u16,
    pub node_port: Option<u16>,
}

impl ServiceModel {
    /// Converts a Service. Returns `None` if it has no cluster IP or another proxy handles it. Addresses and
    /// ports that cannot be parsed are skipped.
    pub fn from_service(service: &Service) -> Option<ServiceModel> {
        let spec = service.spec.as_ref()?;
        if spec.type_.as_deref() == Some("ExternalName") || has_label(&service.metadata, PROXY_NAME) {
            return None;
        }

        let raw_ips = spec.cluster_ips.iter().flatten().chain(&spec.cluster_ip);
        let mut cluster_ips: Vec<IpAddr> = raw_ips.filter_map(|ip| ip.parse().ok()).collect();
        cluster_ips.sort();
        cluster_ips.dedup();
        if cluster_ips.is_empty() {
            return None;
        }

        let ports = spec.ports.iter().flatten().filter_map(|port| {
            Some(ServicePort {
                name: port.name.clone().unwrap_or_default(),
                protocol: Protocol::parse(port.protocol.as_deref())?,
                port: u16::try_from(port.port).ok()?,
                node_port: port.node_port.and_then(|port| u16::try_from(port).ok()).filter(|port| *port != 0),
            })
        });

        let ingress = service.status.as_ref().and_then(|status| status.load_balancer.as_ref());
        let ingress = ingress.and_then(|balancer| balancer.ingress.as_ref()).into_iter().flatten();
        let load_balancer_ips = ingress
            .filter(|ingress| ingress.ip_mode.as_deref().is_none_or(|mode| mode == "VIP"))
            .filter_map(|ingress| ingress.ip.as_ref()?.parse().ok());

        let affinity = (spec.session_affinity.as_deref() == Some("ClientIP")).then(|| {
            let client_ip =
                spec.session_affinity_config.as_ref().and_then(|config| config.client_ip.as_ref());
            client_ip.and_then(|client_ip| client_ip.timeout_seconds).unwrap_or(10_800)
        });

        let app = spec
            .selector
            .as_ref()
            .filter(|labels| labels.len() == 1)
            .and_then(|labels| labels.get("k8s-app"));
        let selects_cluster_dns = service.metadata.namespace.as_deref() == Some("kube-system")
            && app.is_some_and(|app| app == "kube-dns");

        Some(ServiceModel {
            selects_cluster_dns,
            cluster_ips,
            external_ips: spec.external_ips.iter().flatten().filter_map(|ip| ip.parse().ok()).collect(),
            load_balancer_ips: load_balancer_ips.collect(),
            source_ranges: spec
                .load_balancer_source_ranges
                .as_ref()
                .filter(|ranges| !ranges.is_empty())
                .map(|ranges| ranges.iter().filter_map(|range| range.trim().parse().ok()).collect()),
            ports: ports.collect(),
            internal_local: spec.internal_traffic_policy.as_deref() == Some("Local"),
            external_local: spec.external_traffic_policy.as_deref() == Some("Local"),
            health_port: spec
                .health_check_node_port
                .and_then(|port| u16::try_from(port).ok())
                .filter(|port| *port != 0 && spec.external_traffic_policy.as_deref() == Some("Local")),
            affinity_seconds: affinity.and_then(|seconds| u32::try_from(seconds).ok()),
        })
    }
}

/// One EndpointSlice.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SliceModel {
    pub ports: Vec<SlicePort>,
    pub endpoints: Vec<EndpointModel>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SlicePort {
    pub name: String,
    pub protocol: Protocol,
    pub port: u16,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EndpointModel {
    pub address: IpAddr,
    /// True if the endpoint is on this node. `None` if the slice names no node.
    pub local: Option<bool>,
    /// True if `hints.forNodes` names this node. `None` if there are no node hints.
    pub for_this_node: Option<bool>,
    /// `hints.forZones`
    pub for_zones: Vec<String>,
    pub ready: bool,
    pub serving: bool,
    pub terminating: bool,
}

impl SliceModel {
    /// Converts an EndpointSlice for use on `node`, and returns it with the key of its Service. Returns
    /// `None` if the slice names no Service. A slice that is labeled as headless has no endpoints.
    pub fn from_endpoint_slice(slice: &EndpointSlice, node: &str) -> Option<(ServiceKey, SliceModel)> {
        let key = SliceModel::service_of(slice)?;
        let ports = slice.ports.iter().flatten().filter_map(|port| {
            Some(SlicePort {
                name: port.name.clone().unwrap_or_default(),
                protocol: Protocol::parse(port.protocol.as_deref())?,
                port: u16::try_from(port.port?).ok()?,
            })
        });

        let mut endpoints = Vec::new();
        let is_proxied = !has_label(&slice.metadata, HEADLESS);
        for endpoint in slice.endpoints.iter().filter(|_| is_proxied).flatten() {
            let conditions = endpoint.conditions.as_ref();
            let ready = conditions.and_then(|conditions| conditions.ready).unwrap_or(true);
            let serving = conditions.and_then(|conditions| conditions.serving).unwrap_or(true);
            let terminating = conditions.and_then(|conditions| conditions.terminating).unwrap_or(false);

            // Only the first address is used. The others have no defined meaning (KEP-752).
            let Some(address) = endpoint.addresses.first().and_then(|address| address.parse().ok()) else {
                continue; // FQDN slices have no addresses
            };

            let hints = endpoint.hints.as_ref();
            let nodes = hints.and_then(|hints| hints.for_nodes.as_ref()).filter(|nodes| !nodes.is_empty());
            let zones = hints.and_then(|hints| hints.for_zones.as_ref()).into_iter().flatten();
            endpoints.push(EndpointModel {
                address,
                local: endpoint.node_name.as_ref().map(|name| name == node),
                for_this_node: nodes.map(|nodes| nodes.iter().any(|hint| hint.name == node)),
                for_zones: zones.map(|zone| zone.name.clone()).collect(),
                ready,
                serving,
                terminating,
            });
        }

        Some((key, SliceModel { ports: ports.collect(), endpoints }))
    }

    pub fn service_of(slice: &EndpointSlice) -> Option<ServiceKey> {
        let name = slice.metadata.labels.as_ref()?.get(SERVICE_NAME)?;
        Some(ServiceKey::new(slice.metadata.namespace.clone()?, name.clone()))
    }
}

fn has_label(metadata: &ObjectMeta, label: &str) -> bool {
    metadata.labels.as_ref().is_some_and(|labels| labels.contains_key(label))
}
