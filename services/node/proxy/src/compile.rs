//! Compiles one Service into nftables chains and map elements.
//!
//! The `services` chain looks up a packet's destination in `service-ips` or `service-nodeports`. The verdict
//! is almost always one of a few chains that all Services share: `ip-tcp-3` for cluster IPs, and
//! `ext-ip-tcp-3` and `port-tcp-3` for external traffic. These pick one of three endpoints at random from the
//! map `endpoints` or `port-endpoints`, whose key is the destination and an index. A typical Service
//! therefore has a few map elements and no chain, so 10,000 Services load quickly and a single change is
//! cheap.
//!
//! Services with session affinity, source ranges or `externalTrafficPolicy: Local` get their own chains. An
//! entry chain (`int-`, `ext-`, `lb-`) marks packets for masquerading and jumps to `svc-` (all endpoints) or
//! `loc-` (this node's endpoints). Ports without endpoints are in the `refused-` maps instead.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use node_network::{IpFamily, Subnet};
use sha2::{Digest, Sha256};

use crate::model::{EndpointModel, Protocol, ServiceKey, ServiceModel, ServicePort, SliceModel};

/// The packet mark that requests masquerading. It is the same bit that kube-proxy uses, because some
/// firewalls rely on it.
pub const MASQUERADE_MARK: &str = "0x4000";

/// The node and cluster settings that the rules depend on, in addition to the Services.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ProxyNodeConfig {
    /// The cluster's pod CIDRs. A pod on another node can reply directly only to these sources.
    pub pod_cidrs: Vec<Subnet>,
    /// The Service CIDRs. Packets to an address in them that belongs to no Service do not leave the node.
    pub service_cidrs: Vec<Subnet>,
    /// The node's `topology.kubernetes.io/zone`.
    pub zone: Option<String>,
    /// The port on which load balancers check the health of this node. kube-proxy uses 10256.
    pub healthz_port: Option<u16>,
    /// The port on the loopback address that serves `/proxyMode`. kube-proxy uses 10249.
    pub status_port: Option<u16>,
    /// The addresses outside the cluster's CIDRs, and the ports, that the node's own components use.
    pub reserved_addresses: Vec<IpAddr>,
    pub reserved_ports: Vec<u16>,
}

impl ProxyNodeConfig {
    /// Returns false for a destination of the cluster itself. Any user can list it in `externalIPs` (CVE-2020-8554).
    fn allows_external(&self, address: IpAddr, port: u16) -> bool {
        let is_internal = self.pod_cidrs.iter().chain(&self.service_cidrs).any(|cidr| cidr.contains(address));
        !is_internal && !self.reserved_addresses.contains(&address) && !self.reserved_ports.contains(&port)
    }
}

/// A Service address that this node serves itself, regardless of the Service's endpoints.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LocalService {
    pub address: IpAddr,
    pub port: u16,
    pub protocol: Protocol,
    /// The local listener. It must be an address of this node, but not a loopback address.
    pub listener: SocketAddr,
}

/// The named maps and sets of the proxy's table.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum NftMap {
    ServiceIps,
    /// Holds the `ServiceIps` elements that lead to a shared chain. `rules` stores the chain's number here
    /// instead of a verdict, because the kernel validates all verdicts whenever one is added. That takes
    /// milliseconds with 10,000 elements.
    SharedIps,
    ServiceNodePorts,
    RefusedIps,
    RefusedNodePorts,
    /// Cluster IPs. Packets to a port that the Service does not define are rejected.
    ClusterIps,
    /// The destinations from `externalIPs`. They capture the node's own traffic only if the node has that address.
    ExternalIps,
    /// Maps a destination and an index to an endpoint.
    Endpoints,
    PortEndpoints,
    /// Endpoints that may be their own clients.
    Hairpin,
    /// The node's listeners for local Services. They accept only traffic that comes through the Service
    /// address.
    Listeners,
}

/// One field of a concatenated key or value.
#[derive(Debug, Clone, Copy)]
pub(crate) enum ElementField {
    Address,
    Protocol,
    Port,
    Mark,
}

/// The value type of a map. Sets have `Nothing`.
#[derive(Debug, Clone, Copy)]
pub(crate) enum MapValue {
    Nothing,
    Verdict,
    Fields(&'static [ElementField]),
}

impl NftMap {
    pub(crate) fn name(self, family: IpFamily) -> String {
        let name = match self {
            NftMap::ServiceIps => "service-ips",
            NftMap::SharedIps => "shared-ips",
            NftMap::ServiceNodePorts => "service-nodeports",
            NftMap::RefusedIps => "refused-ips",
            NftMap::RefusedNodePorts => "refused-nodeports",
            NftMap::ClusterIps => "cluster-ips",
            NftMap::ExternalIps => "external-ips",
            NftMap::Endpoints => "endpoints",
            NftMap::PortEndpoints => "port-endpoints",
            NftMap::Hairpin => "hairpin",
            NftMap::Listeners => "listeners",
        };
        format!("{name}-{}", family.version())
    }

    /// Returns the key fields and the value type.
    pub(crate) fn layout(self) -> (&'static [ElementField], MapValue) {
        use ElementField::{Address, Mark, Port, Protocol};
        match self {
            NftMap::ServiceIps | NftMap::RefusedIps => (&[Address, Protocol, Port], MapValue::Verdict),
            NftMap::ServiceNodePorts | NftMap::RefusedNodePorts => (&[Protocol, Port], MapValue::Verdict),
            NftMap::SharedIps => (&[Address, Protocol, Port], MapValue::Fields(&[Mark])),
            NftMap::ClusterIps => (&[Address], MapValue::Nothing),
            NftMap::Endpoints => (&[Address, Protocol, Port, Mark], MapValue::Fields(&[Address, Port])),
            NftMap::PortEndpoints => (&[Protocol, Port, Mark], MapValue::Fields(&[Address, Port])),
            NftMap::Hairpin => (&[Address, Address], MapValue::Nothing),
            NftMap::Listeners | NftMap::ExternalIps => (&[Address, Protocol, Port], MapValue::Nothing),
        }
    }
}

/// The chains, sets and elements that one Service contributes to the table.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ServiceRules {
    /// Rules by chain.
    pub chains: BTreeMap<String, Vec<String>>,
    /// Chains that other Services also use. Chains with the same name have the same rules.
    pub shared: BTreeMap<String, Vec<String>>,
    /// Declarations by set.
    pub sets: BTreeMap<String, String>,
    /// Values by element; empty for sets.
    pub elements: BTreeMap<(NftMap, IpFamily, String), String>,
    /// UDP destinations whose conntrack entries may still point to a removed endpoint.
    pub udp_targets: UdpTargets,
}

/// Maps each UDP destination to the endpoints that may keep their existing flows.
pub type UdpTargets = BTreeMap<UdpTarget, BTreeSet<SocketAddr>>;

/// A UDP destination: a Service address, or any address of the node for a node port.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct UdpTarget {
    pub family: IpFamily,
    pub address: Option<IpAddr>,
    pub port: u16,
}

/// Compiles one Service and its EndpointSlices into rules, for each port and each IP family in which the
/// Service has a cluster IP.
pub fn compile(
    key: &ServiceKey,
    service: &ServiceModel,
    slices: &[&SliceModel],
    node: &ProxyNodeConfig,
) -> ServiceRules {
    let mut compiled = ServiceRules::default();
    for family in [IpFamily::V4, IpFamily::V6] {
        let of_family = |ips: &[IpAddr]| -> Vec<IpAddr> {
            ips.iter().copied().filter(|ip| IpFamily::from_address(*ip) == family).collect()
        };
        let cluster_ips = of_family(&service.cluster_ips);
        if cluster_ips.is_empty() {
            continue;
        }

        for ip in &cluster_ips {
            compiled.elements.insert((NftMap::ClusterIps, family, ip.to_string()), String::new());
        }
        for port in &service.ports {
            let mut external_ips = of_family(&service.external_ips);
            external_ips.retain(|ip| node.allows_external(*ip, port.port));
            let compiler = PortCompiler {
                id: service_port_id(key, port, family),
                family,
                service,
                port,
                node,
                external_ips,
                load_balancer_ips: of_family(&service.load_balancer_ips),
                cluster_ips: cluster_ips.clone(),
            };
            compiler
                .compile(&SelectedEndpoints::select(slices, port, family, node.zone.as_ref()), &mut compiled);
        }
    }
    compiled
}

/// Compiles a Service address that this node serves itself.
pub fn compile_local(local: &LocalService) -> ServiceRules {
    let family = IpFamily::from_address(local.address);
    let proto = local.protocol.as_str();
    let digest = Sha256::digest(format!("{} {proto} {}", local.address, local.port));
    let chain = format!("own-{}", hex::encode(&digest[..6]));
    let rule = format!("meta l4proto {proto} dnat {} to {}", family.keyword(), local.listener);
    let key = format!("{} . {proto} . {}", local.address, local.port);
    let mut compiled = ServiceRules::default();
    compiled.elements.insert((NftMap::ServiceIps, family, key), format!("goto {chain}"));
    compiled.chains.insert(chain, vec![rule]);
    let listener = format!("{} . {proto} . {}", local.listener.ip(), local.listener.port());
    compiled.elements.insert((NftMap::Listeners, family, listener), String::new());
    if local.protocol == Protocol::Udp {
        let target = UdpTarget { family, address: Some(local.address), port: local.port };
        compiled.udp_targets.insert(target, [local.listener].into());
    }
    compiled
}

/// Compiles a Service that selects the cluster's DNS server, for a node that has that server built in. NodeLocal
/// DNSCache takes over the usual address, and asks such a Service.
pub fn compile_dns_alias(service: &ServiceModel, listener: SocketAddr) -> ServiceRules {
    let mut compiled = ServiceRules::default();
    for &address in service.cluster_ips.iter().filter(|address| address.is_ipv4() == listener.is_ipv4()) {
        for protocol in [Protocol::Udp, Protocol::Tcp] {
            let local = compile_local(&LocalService { address, port: 53, protocol, listener });
            compiled.chains.extend(local.chains);
            compiled.elements.extend(local.elements);
            compiled.udp_targets.extend(local.udp_targets);
        }
    }
    compiled
}

/// The endpoints that receive traffic.
#[derive(Debug, Default)]
struct SelectedEndpoints {
    cluster: BTreeSet<SocketAddr>,
    local: BTreeSet<SocketAddr>,
    /// All serving endpoints, selected or not. Their existing flows are kept.
    serving: BTreeSet<SocketAddr>,
    /// The serving endpoints that may be on this node, and so may connect to themselves through the Service.
    hairpin: BTreeSet<SocketAddr>,
}

impl SelectedEndpoints {
    /// Selects the ready endpoints, filtered by topology hints (KEP-4444, KEP-3015). If none is ready,
    /// selects the terminating endpoints that are still serving (KEP-1669).
    fn select(
        slices: &[&SliceModel],
        port: &ServicePort,
        family: IpFamily,
        zone: Option<&String>,
    ) -> SelectedEndpoints {
        let mut candidates = Vec::new();
        for slice in slices {
            for target in
                slice.ports.iter().filter(|entry| entry.name == port.name && entry.protocol == port.protocol)
            {
                let serving = slice
                    .endpoints
                    .iter()
                    .filter(|entry| entry.ready || (entry.serving && entry.terminating));
                let serving = serving.filter(|entry| IpFamily::from_address(entry.address) == family);
                candidates.extend(serving.map(|entry| (SocketAddr::new(entry.address, target.port), entry)));
            }
        }

        type Test<'a> = &'a dyn Fn(&EndpointModel) -> bool;
        // Finds the first predicate that matches at least one endpoint, and returns its matches.
        let first_matching = |predicates: &[Test<'_>]| -> BTreeSet<SocketAddr> {
            let predicate =
                predicates.iter().find(|predicate| candidates.iter().any(|(_, entry)| predicate(entry)));
            candidates
                .iter()
                .filter(|(_, entry)| predicate.is_some_and(|predicate| predicate(entry)))
                .map(|(address, _)| *address)
                .collect()
        };

        // Ignore hints unless all ready endpoints have them. Partial hints are still being added or removed.
        let by_node = candidates.iter().all(|(_, entry)| !entry.ready || entry.for_this_node.is_some());
        let zone =
            zone.filter(|_| candidates.iter().all(|(_, entry)| !entry.ready || !entry.for_zones.is_empty()));

        SelectedEndpoints {
            cluster: first_matching(&[
                &|entry| entry.ready && by_node && entry.for_this_node == Some(true),
                &|entry| entry.ready && zone.is_some_and(|zone| entry.for_zones.contains(zone)),
                &|entry| entry.ready,
                &|_| true,
            ]),
            local: first_matching(&[&|entry| entry.ready && entry.local == Some(true), &|entry| {
                entry.local == Some(true)
            }]),
            serving: first_matching(&[&|_| true]),
            hairpin: first_matching(&[&|entry| entry.local != Some(false)]),
        }
    }
}

#[derive(Debug, Clone, Copy)]
enum EntryPoint {
    Internal,
    External,
    NodePort,
}

/// Compiles one port of one Service for one IP family.
struct PortCompiler<'a> {
    id: String,
    family: IpFamily,
    service: &'a ServiceModel,
    port: &'a ServicePort,
    node: &'a ProxyNodeConfig,
    cluster_ips: Vec<IpAddr>,
    external_ips: Vec<IpAddr>,
    load_balancer_ips: Vec<IpAddr>,
}

impl PortCompiler<'_> {
    fn compile(&self, endpoints: &SelectedEndpoints, compiled: &mut ServiceRules) {
        let service = self.service;
        let balanced: BTreeSet<&IpAddr> = self.load_balancer_ips.iter().collect();
        for ip in self.external_ips.iter().filter(|ip| !balanced.contains(ip)) {
            compiled.elements.insert((NftMap::ExternalIps, self.family, self.ip_key(*ip)), String::new());
        }

        if endpoints.cluster.is_empty() {
            self.refuse(compiled);
            return self.record_udp_targets(&BTreeSet::new(), compiled);
        }
        for endpoint in &endpoints.hairpin {
            let pair = format!("{0} . {0}", endpoint.ip());
            compiled.elements.insert((NftMap::Hairpin, self.family, pair), String::new());
        }

        let internal = if service.internal_local { &endpoints.local } else { &endpoints.cluster };
        if internal.is_empty() {
            for ip in &self.cluster_ips {
                compiled
                    .elements
                    .insert((NftMap::RefusedIps, self.family, self.ip_key(*ip)), "drop".to_owned());
            }
        } else {
            let chain = match service.affinity_seconds {
                None => self.shared_chain(EntryPoint::Internal, internal.len(), compiled),
                Some(_) => self.internal_chain(internal, compiled),
            };
            self.route_ips(&self.cluster_ips, &chain, internal, compiled);
        }

        let ips: Vec<IpAddr> = self.external_ips.iter().chain(&self.load_balancer_ips).copied().collect();
        if service.external_local || service.affinity_seconds.is_some() {
            if !ips.is_empty() || self.port.node_port.is_some() {
                let chain = self.external_chain(endpoints, compiled);
                let entry = self.load_balancer_entry(&chain, compiled);
                let no_endpoints = BTreeSet::new();
                self.route_ips(&self.external_ips, &chain, &no_endpoints, compiled);
                self.route_ips(&self.load_balancer_ips, &entry, &no_endpoints, compiled);
                self.route_node_port(&chain, &no_endpoints, compiled);
            }
        } else {
            let all_endpoints = &endpoints.cluster;
            if !ips.is_empty() {
                let chain = self.shared_chain(EntryPoint::External, all_endpoints.len(), compiled);
                let entry = self.load_balancer_entry(&chain, compiled);
                self.route_ips(&self.external_ips, &chain, all_endpoints, compiled);
                self.route_ips(&self.load_balancer_ips, &entry, all_endpoints, compiled);
            }
            if self.port.node_port.is_some() {
                let chain = self.shared_chain(EntryPoint::NodePort, all_endpoints.len(), compiled);
                self.route_node_port(&chain, all_endpoints, compiled);
            }
        }
        self.record_udp_targets(&endpoints.serving, compiled);
    }

    fn refuse(&self, compiled: &mut ServiceRules) {
        let verdict = || "goto refuse".to_owned();
        for ip in self.all_ips() {
            compiled.elements.insert((NftMap::RefusedIps, self.family, self.ip_key(ip)), verdict());
        }
        if let Some(port) = self.port.node_port {
            let key = (NftMap::RefusedNodePorts, self.family, self.node_port_key(port));
            compiled.elements.insert(key, verdict());
        }
    }

    /// Directs `ips` to `chain`. A shared chain picks its destination from `endpoints`.
    fn route_ips(
        &self,
        ips: &[IpAddr],
        chain: &str,
        endpoints: &BTreeSet<SocketAddr>,
        compiled: &mut ServiceRules,
    ) {
        for ip in ips {
            let key = self.ip_key(*ip);
            self.insert_endpoints(NftMap::Endpoints, &key, endpoints, compiled);
            compiled.elements.insert((NftMap::ServiceIps, self.family, key), format!("goto {chain}"));
        }
    }

    fn route_node_port(&self, chain: &str, endpoints: &BTreeSet<SocketAddr>, compiled: &mut ServiceRules) {
        if let Some(port) = self.port.node_port {
            let key = self.node_port_key(port);
            self.insert_endpoints(NftMap::PortEndpoints, &key, endpoints, compiled);
            compiled.elements.insert((NftMap::ServiceNodePorts, self.family, key), format!("goto {chain}"));
        }
    }

    fn insert_endpoints(
        &self,
        map: NftMap,
        key: &str,
        endpoints: &BTreeSet<SocketAddr>,
        compiled: &mut ServiceRules,
    ) {
        for (index, endpoint) in endpoints.iter().enumerate() {
            let value = format!("{} . {}", endpoint.ip(), endpoint.port());
            compiled.elements.insert((map, self.family, format!("{key} . {index}")), value);
        }
    }

    /// Adds the shared chain that picks one of `count` endpoints at random, and returns its name.
    fn shared_chain(&self, entry: EntryPoint, count: usize, compiled: &mut ServiceRules) -> String {
        let proto = self.port.protocol.as_str();
        let keyword = self.family.keyword();
        let family = self.family.version();
        let by_address =
            format!("{keyword} daddr . meta l4proto . th dport . ct mark map @endpoints-{family}");
        let (name, marks, map) = match entry {
            EntryPoint::Internal => ("ip", self.mark_non_pod_sources(), by_address),
            EntryPoint::External => ("ext-ip", Some(masquerade_mark_rule()), by_address),
            EntryPoint::NodePort => {
                let by_port = format!("meta l4proto . th dport . ct mark map @port-endpoints-{family}");
                ("port", Some(masquerade_mark_rule()), by_port)
            }
        };
        let chain = format!("{name}-{proto}-{count}-{family}");
        // The random index passes through the connection mark. nft before 1.0.7 cannot read back a map whose
        // key is a `numgen` expression, and then rejects every later change.
        let translate =
            format!("meta l4proto {proto} ct mark set numgen random mod {count} dnat {keyword} to {map}");
        // If an update happens between the two map lookups, the packet may find no endpoint. Drop it, so that
        // the client retransmits.
        compiled
            .shared
            .insert(chain.clone(), marks.into_iter().chain([translate, "drop".to_owned()]).collect());
        chain
    }

    /// Adds the Service's own chains for its cluster IPs, and returns the entry chain.
    fn internal_chain(&self, endpoints: &BTreeSet<SocketAddr>, compiled: &mut ServiceRules) -> String {
        let target = if self.service.internal_local { self.local_chain() } else { self.cluster_chain() };
        self.add_load_balancing_chain(&target, endpoints, compiled);
        let chain = format!("int-{}", self.id);
        let rules = self.mark_non_pod_sources().into_iter().chain([format!("goto {target}")]).collect();
        compiled.chains.insert(chain.clone(), rules);
        chain
    }

    /// Adds the Service's own chains for external traffic, and returns the entry chain.
    fn external_chain(&self, endpoints: &SelectedEndpoints, compiled: &mut ServiceRules) -> String {
        self.add_load_balancing_chain(&self.cluster_chain(), &endpoints.cluster, compiled);
        let uses_local_endpoints = self.service.external_local && !endpoints.local.is_empty();
        if uses_local_endpoints {
            self.add_load_balancing_chain(&self.local_chain(), &endpoints.local, compiled);
        }
        let chain = format!("ext-{}", self.id);
        let local_chain = uses_local_endpoints.then(|| self.local_chain());
        let rules = self.external_rules(&self.cluster_chain(), local_chain.as_deref());
        compiled.chains.insert(chain.clone(), rules);
        chain
    }

    fn cluster_chain(&self) -> String {
        format!("svc-{}", self.id)
    }
    fn local_chain(&self) -> String {
        format!("loc-{}", self.id)
    }
    /// Returns the rule that marks non-pod sources for masquerading, because a pod on another node cannot
    /// reply to them directly.
    fn mark_non_pod_sources(&self) -> Option<String> {
        self.pod_cidr_set()
            .map(|pods| format!("{} saddr != {pods} {}", self.family.keyword(), masquerade_mark_rule()))
    }

    fn external_rules(&self, cluster_chain: &str, local_chain: Option<&str>) -> Vec<String> {
        if !self.service.external_local {
            return vec![masquerade_mark_rule(), format!("goto {cluster_chain}")];
        }
        // Traffic from pods and from this node is not external, so the policy does not apply and any endpoint
        // may be used.
        let mut rules = Vec::new();
        if let Some(pods) = self.pod_cidr_set() {
            rules.push(format!("{} saddr {pods} goto {cluster_chain}", self.family.keyword()));
        }
        rules.push(format!("fib saddr type local {}", masquerade_mark_rule()));
        rules.push(format!("fib saddr type local goto {cluster_chain}"));
        rules.push(local_chain.map_or_else(|| "drop".to_owned(), |chain| format!("goto {chain}")));
        rules
    }

    /// Returns the entry chain for load balancer IPs: a chain that enforces `loadBalancerSourceRanges`, or
    /// `chain` if there are no ranges.
    fn load_balancer_entry(&self, chain: &str, compiled: &mut ServiceRules) -> String {
        let Some(ranges) = self.service.source_ranges.as_ref().filter(|_| !self.load_balancer_ips.is_empty())
        else {
            return chain.to_owned();
        };
        let family_ranges = ranges.iter().filter(|range| range.is_ipv4() == (self.family == IpFamily::V4));
        let family_ranges: Vec<String> =
            Subnet::outermost(family_ranges.copied()).iter().map(Subnet::to_string).collect();
        let drop_rule = if family_ranges.is_empty() {
            "drop".to_owned() // all ranges are of the other family, so no source is allowed
        } else {
            format!("{} saddr != {{ {} }} drop", self.family.keyword(), family_ranges.join(", "))
        };
        let entry = format!("lb-{}", self.id);
        compiled.chains.insert(entry.clone(), vec![drop_rule, format!("goto {chain}")]);
        entry
    }

    /// Fills `chain` with the rules that pick one of `endpoints`, which must not be empty.
    fn add_load_balancing_chain(
        &self,
        chain: &str,
        endpoints: &BTreeSet<SocketAddr>,
        compiled: &mut ServiceRules,
    ) {
        let proto = self.port.protocol.as_str();
        let keyword = self.family.keyword();
        let translate = |endpoint: &SocketAddr| format!("meta l4proto {proto} dnat {keyword} to {endpoint}");

        let rules = match (self.service.affinity_seconds, endpoints.len()) {
            (None, 1) => endpoints.iter().map(translate).collect(),
            (None, count) => {
                let choices: Vec<String> = endpoints
                    .iter()
                    .enumerate()
                    .map(|(index, endpoint)| format!("{index} : {} . {}", endpoint.ip(), endpoint.port()))
                    .collect();
                vec![format!(
                    "meta l4proto {proto} dnat {keyword} to numgen random mod {count} map {{ {} }}",
                    choices.join(", ")
                )]
            }
            (Some(seconds), count) => {
                let mut rules = Vec::new();
                let mut choices = Vec::new();
                for (index, endpoint) in endpoints.iter().enumerate() {
                    let digest = Sha256::digest(endpoint.to_string());
                    // One set per endpoint and port. The `svc-` and `loc-` chains share it, so a client keeps
                    // its endpoint under both policies. The timeout is part of the name because a set's
                    // timeout cannot be changed.
                    let suffix = format!("{}-{}-{seconds}", self.id, hex::encode(&digest[..4]));
                    let set = format!("aff-{suffix}");
                    let endpoint_chain = format!("ep-{suffix}");
                    let declaration = format!(
                        "type {}; flags dynamic,timeout; timeout {seconds}s;",
                        self.family.address_type()
                    );

                    let update_rule = format!("update @{set} {{ {keyword} saddr }}");
                    rules.push(format!("{keyword} saddr @{set} goto {endpoint_chain}"));
                    choices.push(format!("{index} : goto {endpoint_chain}"));
                    compiled.sets.insert(set, declaration);
                    compiled.chains.insert(endpoint_chain, vec![update_rule, translate(endpoint)]);
                }
                rules.push(format!("numgen random mod {count} vmap {{ {} }}", choices.join(", ")));
                rules
            }
        };

        compiled.chains.insert(chain.to_owned(), rules);
    }

    fn record_udp_targets(&self, endpoints: &BTreeSet<SocketAddr>, compiled: &mut ServiceRules) {
        if self.port.protocol != Protocol::Udp {
            return;
        }
        let ips = self.all_ips().map(|ip| (Some(ip), self.port.port));
        for (address, port) in ips.chain(self.port.node_port.map(|port| (None, port))) {
            let target = UdpTarget { family: self.family, address, port };
            compiled.udp_targets.insert(target, endpoints.clone());
        }
    }

    fn all_ips(&self) -> impl Iterator<Item = IpAddr> + '_ {
        self.cluster_ips.iter().chain(&self.external_ips).chain(&self.load_balancer_ips).copied()
    }
    fn ip_key(&self, ip: IpAddr) -> String {
        format!("{ip} . {} . {}", self.port.protocol.as_str(), self.port.port)
    }
    fn node_port_key(&self, port: u16) -> String {
        format!("{} . {port}", self.port.protocol.as_str())
    }
    /// Returns the cluster's pod CIDRs as an anonymous set.
    fn pod_cidr_set(&self) -> Option<String> {
        let cidrs = self.node.pod_cidrs.iter().filter(|cidr| cidr.is_ipv4() == (self.family == IpFamily::V4));
        let cidrs: Vec<String> = cidrs.map(Subnet::to_string).collect();
        (!cidrs.is_empty()).then(|| format!("{{ {} }}", cidrs.join(", ")))
    }
}

fn masquerade_mark_rule() -> String {
    format!("meta mark set meta mark or {MASQUERADE_MARK}")
}

/// Returns the ID of a Service port for chain names: a hash for uniqueness, followed by the Service name for
/// readability.
fn service_port_id(key: &ServiceKey, port: &ServicePort, family: IpFamily) -> String {
    let proto = port.protocol.as_str();
    let identity = format!("{key} {} {proto} {} {family:?}", port.name, port.port);
    let digest = Sha256::digest(identity);
    // Chain names are limited to these characters and to 128 bytes. The hash keeps truncated names unique.
    let readable: String = key
        .to_string()
        .chars()
        .filter(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || matches!(c, '-' | '/'))
        .take(70)
        .collect();
    format!("{}/{readable}/{proto}/{}", hex::encode(&digest[..5]), port.port)
}
