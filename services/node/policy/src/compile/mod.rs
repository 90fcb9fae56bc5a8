//! Compiles all policies that select a pod on this node into one nftables table.
//!
//! Pod traffic is routed, so every packet passes the `forward` hook, after Service DNAT and before
//! masquerading. The first packet of a connection goes through `from-pods` if its source is isolated, and
//! through `to-pods` if its destination is isolated. In those chains a matching allow rule returns, and the
//! last rule drops.
//!
//! The node's own connections are exempt, except those that it opens for links. They pass the `output` hook, and then
//! the same chains as on any other node.
//!
//! The rules depend only on the policies. The pods that they match are kept in sets, so adding or removing a
//! pod changes only set elements. `budget` limits the rules, and `pod_sets` the elements.

mod budget;
mod pod_sets;
mod tiers;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;

use k8s_openapi::api::networking::v1::{IPBlock, NetworkPolicyPeer, NetworkPolicyPort, NetworkPolicySpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use node_network::{IpFamily, Subnet, cni, nft};

use self::pod_sets::{PodSet, PodSetMembers};
use crate::model::{LINK_SOURCE, Labels, NodeLocalService, ObjectKey, PodIdentity, PolicyInputs};
use crate::ruleset::{NftSet, PolicyChain, Ruleset, TrafficPath};

/// Returns the ruleset for `cluster`, or `None` if the required watches are not synced yet.
pub fn compile(cluster: &PolicyInputs) -> Option<Ruleset> {
    let mut ruleset = Ruleset::default();
    // Wait for `groups` too: the control plane reports the installed admin policy kinds through the same
    // watch.
    let has_unsynced_tier =
        [&cluster.admin, &cluster.baseline].iter().any(|tier| tier.defined && !tier.policies.synced);
    if has_unsynced_tier || !cluster.policies.synced || !cluster.groups.synced {
        return None;
    }

    if !cluster.has_policies() {
        return Some(ruleset);
    }

    let synced_flags = [
        cluster.namespaces.synced,
        cluster.pods.synced,
        cluster.nodes.synced || !cluster.has_admin_policies(),
    ];
    if synced_flags.contains(&false) || cluster.pod_cidrs.is_empty() {
        return None;
    }

    // Policies identify pods by address, so drop packets with a spoofed source. The `ptp` CNI plug-in names
    // its links `veth*`.
    ruleset.add_rule(PolicyChain::Prerouting, "iifname \"veth*\" fib saddr . iif oif missing drop");
    for chain in [PolicyChain::Forward, PolicyChain::Input, PolicyChain::Output] {
        ruleset.add_rule(chain, "ct state established,related accept");
    }
    // A pod that may not reach its node still needs neighbor discovery to find its gateway.
    ruleset.add_rule(PolicyChain::Input, "icmpv6 type { nd-neighbor-solicit, nd-neighbor-advert } accept");

    if cluster.has_admin_policies() {
        // Admin policies can block traffic from a pod to its node, but they cannot match link-local
        // addresses.
        for address_field in ["saddr", "daddr"] {
            ruleset.add_rule(
                PolicyChain::Input,
                format!("iifname \"veth*\" ip6 {address_field} fe80::/10 drop"),
            );
        }
    }

    ruleset.rejected = budget::rejected_policies(cluster);
    for cidr in &cluster.pod_cidrs {
        RuleCompiler::new(cluster, *cidr, &mut ruleset).compile();
    }
    for chain in [PolicyChain::FromPods, PolicyChain::ToPods] {
        ruleset.add_rule(chain, "counter drop");
    }
    Some(ruleset)
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum PolicyDirection {
    Ingress,
    Egress,
}

/// The peers and ports of one policy rule. An empty list matches everything.
type PeersAndPorts<'a> = (&'a [NetworkPolicyPeer], &'a [NetworkPolicyPort]);

impl PolicyDirection {
    /// Returns the policy's rules for this direction, or `None` if it does not isolate pods in this
    /// direction.
    fn rules(self, spec: &NetworkPolicySpec) -> Option<Vec<PeersAndPorts<'_>>> {
        let (name, rules): (_, Vec<_>) = match self {
            PolicyDirection::Ingress => (
                "Ingress",
                or_empty(&spec.ingress)
                    .iter()
                    .map(|rule| (or_empty(&rule.from), or_empty(&rule.ports)))
                    .collect(),
            ),
            PolicyDirection::Egress => (
                "Egress",
                or_empty(&spec.egress)
                    .iter()
                    .map(|rule| (or_empty(&rule.to), or_empty(&rule.ports)))
                    .collect(),
            ),
        };
        let isolates = match or_empty(&spec.policy_types) {
            [] => self == PolicyDirection::Ingress || !rules.is_empty(),
            types => types.iter().any(|policy_type| policy_type == name),
        };
        isolates.then_some(rules)
    }

    /// Returns the chain, the address field of the selected pod and the address field of its peer.
    fn chain_and_fields(self) -> (PolicyChain, &'static str, &'static str) {
        match self {
            PolicyDirection::Ingress => (PolicyChain::ToPods, "daddr", "saddr"),
            PolicyDirection::Egress => (PolicyChain::FromPods, "saddr", "daddr"),
        }
    }
}

/// Compiles the rules for one IP family.
struct RuleCompiler<'a> {
    cluster: &'a PolicyInputs,
    cidr: Subnet,
    /// The nftables keyword of the family: `ip` or `ip6`.
    ip: &'static str,
    local_pods: BTreeMap<IpAddr, &'a PodIdentity>,
    /// The pods of all nodes, by namespace.
    pods_by_namespace: BTreeMap<&'a str, Vec<(&'a PodIdentity, Vec<IpAddr>)>>,
    /// Maps a description of a set's content to its name, because many admin policies have the same peers.
    shared_sets: HashMap<String, String>,
    /// The sets of peers and of named ports, by such a description.
    pod_sets: BTreeMap<String, PodSet>,
    ruleset: &'a mut Ruleset,
}

impl<'a> RuleCompiler<'a> {
    fn new(cluster: &'a PolicyInputs, cidr: Subnet, ruleset: &'a mut Ruleset) -> RuleCompiler<'a> {
        let mut local = cluster.local_addresses();
        local.retain(|address, _| cidr.contains(*address));
        // Without its namespace's labels, a pod cannot be matched against admin policy subjects, so its
        // traffic stays blocked.
        local.retain(|_, pod| !cluster.has_admin_policies() || cluster.has_namespace(&pod.namespace));

        // For this node's own range, local data is more current than the groups.
        let is_remote =
            |address: &IpAddr| IpFamily::from_address(*address) == cidr.family() && !cidr.contains(*address);
        let remote = cluster
            .groups
            .items
            .values()
            .map(|group| (&group.identity, group.addresses.iter().copied().filter(is_remote).collect()));

        let is_in_family = |address: &IpAddr| IpFamily::from_address(*address) == cidr.family();
        let link_sources: Vec<IpAddr> = cluster.link_sources.iter().copied().filter(is_in_family).collect();
        let links = (&*LINK_SOURCE, link_sources);

        let mut pods_by_namespace: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for (identity, addresses) in
            local.iter().map(|(address, identity)| (*identity, vec![*address])).chain(remote).chain([links])
        {
            pods_by_namespace.entry(identity.namespace.as_str()).or_default().push((identity, addresses));
        }

        RuleCompiler {
            cluster,
            cidr,
            ip: cidr.family().keyword(),
            local_pods: local,
            pods_by_namespace,
            shared_sets: HashMap::new(),
            pod_sets: BTreeMap::new(),
            ruleset,
        }
    }

    fn compile(mut self) {
        let ip = self.ip;
        let cidr = self.cidr;
        let known_addresses = self.add_set("known", None, address_strings(self.local_pods.keys()));
        for address_field in ["saddr", "daddr"] {
            self.ruleset.add_rule(
                PolicyChain::Forward,
                format!("{ip} {address_field} {cidr} {ip} {address_field} != {known_addresses} counter drop"),
            );
        }

        self.add_link_rule(&format!("{ip} daddr {cidr} {ip} daddr != {known_addresses} counter drop"));

        // Traffic from a pod to itself is always allowed. It can pass through here by way of a Service.
        let pairs = self.local_pods.keys().map(|address| format!("{address} . {address}")).collect();
        let self_pairs = self.add_set("itself", Some(cidr.family().address_type()), pairs);
        self.ruleset.add_rule(PolicyChain::Forward, format!("{ip} saddr . {ip} daddr {self_pairs} accept"));

        for local_service in self
            .cluster
            .local_services
            .iter()
            .filter(|service| IpFamily::from_address(service.listener.ip()) == cidr.family())
        {
            let allowed = self.local_pods.iter().filter(|(_, pod)| self.may_reach(pod, local_service));
            let allowed = address_strings(allowed.map(|(address, _)| address));
            let allowed = self.add_set("clients", None, allowed);

            let protocol = local_service.protocol.to_lowercase();
            let listener = local_service.listener;
            let listener_match = format!("{ip} daddr {} {protocol} dport {}", listener.ip(), listener.port());
            // The node also has addresses in the pod CIDR, so its own traffic is excluded.
            self.ruleset.add_rule(
                PolicyChain::Input,
                format!("{listener_match} iif != lo {ip} saddr {cidr} {ip} saddr != {allowed} counter drop"),
            );
            self.ruleset.add_rule(PolicyChain::Input, format!("{listener_match} accept"));
        }

        self.compile_direction(PolicyDirection::Egress);
        self.compile_direction(PolicyDirection::Ingress);
        self.fill_pod_sets();
    }

    fn compile_direction(&mut self, direction: PolicyDirection) {
        let (ip, (chain, pod_field, peer_field)) = (self.ip, direction.chain_and_fields());
        let mut isolated = BTreeSet::new();
        for (key @ (namespace, name), spec) in &self.cluster.policies.items {
            let Some(rules) = self.accepted_rules(direction, key, spec) else { continue };
            let selected = self.local_pods.iter().filter(|(_, pod)| policy_selects_pod(namespace, spec, pod));
            let selected = address_strings(selected.map(|(address, _)| address));
            isolated.extend(selected.iter().cloned());
            if selected.is_empty() || rules.is_empty() {
                continue;
            }

            let selected = self.add_set("selected", None, selected);
            let comment = comment(&format!("{namespace}/{name}"));
            for (peers, ports) in rules {
                let peers = self.merged_peer_matches(key, peers, peer_field);
                let ports = self.port_matches(ports, Some(key));
                for (peer, port) in peers.iter().flat_map(|peer| ports.iter().map(move |port| (peer, port))) {
                    self.ruleset.add_rule(
                        chain,
                        format!("{ip} {pod_field} {selected} {peer} {port} return {comment}"),
                    );
                }
            }
        }

        let isolated = self.add_set("isolated", None, isolated);
        if !self.cluster.has_admin_policies() {
            let jump = format!("{ip} {pod_field} {isolated} jump {}", chain.name());
            if direction == PolicyDirection::Ingress {
                self.add_link_rule(&jump);
            }
            self.ruleset.add_rule(PolicyChain::Forward, jump);
        } else if direction == PolicyDirection::Ingress {
            self.compile_admin_tiers(TrafficPath::Ingress, &isolated);
        } else {
            self.compile_admin_tiers(TrafficPath::Egress, &isolated);
            self.compile_admin_tiers(TrafficPath::ToNode, &isolated);
        }
    }

    /// Adds `rule` for the connections that this node opens for links.
    fn add_link_rule(&mut self, rule: &str) {
        if let Some(source) = cni::link_source(&self.cidr) {
            self.ruleset.add_rule(PolicyChain::Output, format!("{} saddr {source} {rule}", self.ip));
        }
    }

    /// Like [`PolicyDirection::rules`], but a rejected policy has no rules. It isolates its pods, and allows nothing.
    fn accepted_rules<'spec>(
        &self,
        direction: PolicyDirection,
        key: &ObjectKey,
        spec: &'spec NetworkPolicySpec,
    ) -> Option<Vec<PeersAndPorts<'spec>>> {
        direction
            .rules(spec)
            .map(|rules| if self.ruleset.rejected.contains(key) { Vec::new() } else { rules })
    }

    /// Returns alternative match expressions for the `peers` of `policy`: one for all selectors, one for all
    /// blocks without exceptions, and one for each other block.
    fn merged_peer_matches(
        &mut self,
        policy: &ObjectKey,
        peers: &[NetworkPolicyPeer],
        address_field: &str,
    ) -> Vec<String> {
        if peers.is_empty() {
            return vec![String::new()];
        }

        let field = format!("{} {address_field}", self.ip);
        let mut expressions = Vec::new();
        let mut whole_blocks = Vec::new();
        let blocks = peers.iter().filter_map(|peer| parse_ip_block(peer.ip_block.as_ref()?));
        for (cidr, except) in blocks.filter(|(cidr, _)| cidr.family() == self.cidr.family()) {
            match nft::list(except) {
                Some(except) => expressions.push(format!("{field} {cidr} {field} != {except}")),
                None => whole_blocks.push(cidr),
            }
        }
        expressions.extend(nft::list(Subnet::outermost(whole_blocks)).map(|list| format!("{field} {list}")));

        let selectors: Vec<_> = peers.iter().filter(|peer| peer.ip_block.is_none()).cloned().collect();
        if !selectors.is_empty() {
            let is_namespaced = selectors.iter().any(|peer| peer.namespace_selector.is_none());
            let namespace = if is_namespaced { policy.0.clone() } else { String::new() };
            let set = self.pod_set(PodSetMembers::Peers { namespace, selectors }, Some(policy));
            expressions.push(format!("{field} {set}"));
        }
        expressions
    }

    /// Returns alternative match expressions for `ports`: per protocol, one for all named ports and one for
    /// all numbered ports. Each becomes one rule per peer, so the policy must not control their number.
    /// `policy` is `None` for an admin policy.
    fn port_matches(&mut self, ports: &[NetworkPolicyPort], policy: Option<&ObjectKey>) -> Vec<String> {
        if ports.is_empty() {
            return vec![String::new()];
        }

        let mut named: BTreeMap<&str, BTreeSet<&String>> = BTreeMap::new();
        let mut numbered: BTreeMap<&str, Vec<_>> = BTreeMap::new();
        for port in ports {
            let Some(protocol) = protocol(port) else { continue };
            match &port.port {
                Some(IntOrString::String(name)) => named.entry(protocol).or_default().extend([name]),
                _ => numbered.entry(protocol).or_default().extend(port_range(port)),
            }
        }

        let mut expressions = Vec::new();
        for (protocol, names) in named {
            // A named port resolves according to the destination pod.
            let names = names.into_iter().cloned().collect();
            let set =
                self.pod_set(PodSetMembers::NamedPorts { protocol: protocol.to_owned(), names }, policy);
            expressions.push(format!("{} daddr . {} dport {set}", self.ip, protocol.to_lowercase()));
        }

        for (protocol, ranges) in numbered {
            expressions.extend(
                nft::list(merge_port_ranges(ranges))
                    .map(|list| format!("{} dport {list}", protocol.to_lowercase())),
            );
        }
        expressions
    }

    /// Returns true if `peer`, from a policy in `namespace`, selects pods in the namespace `candidate`.
    fn selects_namespace(&self, namespace: &str, peer: &NetworkPolicyPeer, candidate: &str) -> bool {
        let Some(selector) = &peer.namespace_selector else {
            return namespace == candidate && peer.pod_selector.is_some();
        };
        let labels = self.cluster.namespaces.items.get(&(String::new(), candidate.to_owned()));
        labels.is_some_and(|labels| selector_matches(Some(selector), labels))
    }

    fn may_reach(&self, pod: &PodIdentity, local_service: &NodeLocalService) -> bool {
        let service_identity = local_service.identity.as_ref();
        let is_peer = |peer: &NetworkPolicyPeer, address: &SocketAddr| match &peer.ip_block {
            Some(block) => parse_ip_block(block).is_some_and(|(cidr, except)| {
                cidr.contains(address.ip())
                    && !except.iter().any(|exception| exception.contains(address.ip()))
            }),
            None => service_identity.is_some_and(|service_identity| {
                self.selects_namespace(&pod.namespace, peer, &service_identity.namespace)
                    && selector_matches(peer.pod_selector.as_ref(), &service_identity.labels)
            }),
        };

        let allows = |(peers, ports): &PeersAndPorts<'_>| {
            local_service.virtual_addresses.iter().any(|address| {
                (peers.is_empty() || peers.iter().any(|peer| is_peer(peer, address)))
                    && ports_match(ports, local_service, address.port())
            })
        };

        let policies = self
            .cluster
            .policies
            .items
            .iter()
            .filter(|((namespace, _), spec)| policy_selects_pod(namespace, spec, pod));
        let policies: Vec<_> = policies
            .filter_map(|(key, spec)| self.accepted_rules(PolicyDirection::Egress, key, spec))
            .collect();

        self.tier_allows(&self.cluster.admin, pod, local_service)
            .or_else(|| (!policies.is_empty()).then(|| policies.iter().flatten().any(allows)))
            .or_else(|| self.tier_allows(&self.cluster.baseline, pod, local_service))
            .unwrap_or(true)
    }

    fn shared_set(
        &mut self,
        description: String,
        role: &str,
        elements: impl FnOnce(&Self) -> BTreeSet<String>,
    ) -> String {
        if let Some(set) = self.shared_sets.get(&description) {
            return set.clone();
        }
        let set = self.add_set(role, None, elements(self));
        self.shared_sets.insert(description, set.clone());
        set
    }

    /// Adds a set of addresses, or of pairs of an address and a value of `second_type`. Returns the reference
    /// to use in rules. All sets with the same role have the same type, so a set name never changes its type.
    fn add_set(&mut self, role: &str, second_type: Option<&str>, elements: BTreeSet<String>) -> String {
        let family = self.cidr.family();
        let name = format!("{role}{}-{}", family.version(), self.ruleset.sets.len());
        let types: Vec<&str> = [family.address_type()].into_iter().chain(second_type).collect();
        self.ruleset.sets.insert(name.clone(), NftSet { types: types.join(" . "), elements });
        format!("@{name}")
    }
}

/// Returns true if a rule's `ports` match port `number` of `local_service`.
fn ports_match(ports: &[NetworkPolicyPort], local_service: &NodeLocalService, number: u16) -> bool {
    let matches_port = |port: &NetworkPolicyPort| match &port.port {
        _ if protocol(port) != Some(local_service.protocol) => false,
        Some(IntOrString::String(name)) => local_service
            .identity
            .iter()
            .any(|identity| identity.ports_named(name, local_service.protocol).contains(&number)),
        _ => port_range(port).is_some_and(|range| range.contains(&number)),
    };
    ports.is_empty() || ports.iter().any(matches_port)
}

/// Returns an nftables comment with the policy name, to help debugging. A comment is limited to 128 bytes.
fn comment(policy: &str) -> String {
    let text: String = policy.chars().filter(|c| c.is_ascii_graphic() && *c != '"').take(120).collect();
    format!("comment \"{text}\"")
}

fn policy_selects_pod(namespace: &str, spec: &NetworkPolicySpec, pod: &PodIdentity) -> bool {
    pod.namespace == namespace && selector_matches(spec.pod_selector.as_ref(), &pod.labels)
}

/// Returns true if `labels` match the selector. A missing selector matches everything.
fn selector_matches(selector: Option<&LabelSelector>, labels: &Labels) -> bool {
    let Some(selector) = selector else { return true };
    selector.match_labels.iter().flatten().all(|(key, value)| labels.get(key) == Some(value))
        && or_empty(&selector.match_expressions).iter().all(|expression| {
            let value = labels.get(&expression.key);
            let is_listed = value.is_some_and(|value| or_empty(&expression.values).contains(value));
            match expression.operator.as_str() {
                "In" => is_listed,
                "NotIn" => !is_listed,
                "Exists" => value.is_some(),
                "DoesNotExist" => value.is_none(),
                _ => false,
            }
        })
}

/// Parses an `ipBlock` into its CIDR and exceptions. Returns `None` if any part is invalid, so that the block
/// allows nothing.
fn parse_ip_block(block: &IPBlock) -> Option<(Subnet, Vec<Subnet>)> {
    let cidr: Subnet = block.cidr.parse().ok()?;
    let except: Vec<Subnet> =
        or_empty(&block.except).iter().map(|exception| exception.parse().ok()).collect::<Option<_>>()?;
    except.iter().all(|exception| cidr.covers(exception)).then(|| (cidr, Subnet::outermost(except)))
}

fn protocol(port: &NetworkPolicyPort) -> Option<&'static str> {
    ["TCP", "UDP", "SCTP"].into_iter().find(|name| *name == port.protocol.as_deref().unwrap_or("TCP"))
}

fn port_range(port: &NetworkPolicyPort) -> Option<RangeInclusive<u16>> {
    let range = match port.port {
        None => 0..=u16::MAX,
        Some(IntOrString::Int(first)) => {
            first.try_into().ok()?..=port.end_port.unwrap_or(first).try_into().ok()?
        }
        Some(IntOrString::String(_)) => return None,
    };
    (!range.is_empty()).then_some(range)
}

/// Formats port ranges for nft, which accepts neither overlapping ranges nor a range of one port.
fn merge_port_ranges(mut ranges: Vec<RangeInclusive<u16>>) -> Vec<String> {
    ranges.sort_by_key(|range| *range.start());
    ranges.dedup_by(|next, previous| {
        let overlaps = next.start() <= previous.end();
        if overlaps {
            *previous = *previous.start()..=*previous.end().max(next.end());
        }
        overlaps
    });
    let text =
        |(first, last): (u16, u16)| if first == last { first.to_string() } else { format!("{first}-{last}") };
    ranges.into_iter().map(|range| text(range.into_inner())).collect()
}

fn or_empty<T>(list: &Option<Vec<T>>) -> &[T] {
    list.as_deref().unwrap_or_default()
}

fn address_strings<'a>(addresses: impl Iterator<Item = &'a IpAddr>) -> BTreeSet<String> {
    addresses.map(IpAddr::to_string).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::admin::AdminPolicy;

    /// Returns the nftables script for a fully synced cluster that has one policy of this kind.
    fn table(kind: &str, pod_cidr: &str) -> String {
        let mut cluster =
            PolicyInputs { pod_cidrs: vec![pod_cidr.parse().unwrap()], ..PolicyInputs::default() };
        let PolicyInputs { policies, admin, baseline, groups, namespaces, pods, nodes, .. } = &mut cluster;
        [policies.synced, groups.synced, namespaces.synced, pods.synced, nodes.synced] = [true; 5];
        let key = (String::new(), "default".to_owned());
        let policy =
            AdminPolicy { priority: 0, subject: Default::default(), ingress: vec![], egress: vec![] };
        match kind {
            "admin" => admin.policies.items.extend([(key, policy)]),
            "baseline" => baseline.policies.items.extend([(key, policy)]),
            _ => policies.items.extend([(key, NetworkPolicySpec::default())]),
        }
        compile(&cluster).unwrap().transaction(None)
    }

    #[test]
    fn admin_policies_drop_link_local_traffic_except_neighbor_discovery() {
        for (kind, pod_cidr, expects_drop) in [
            ("admin", "fd52::/64", true),
            // A link has link-local addresses even if pods do not use IPv6.
            ("admin", "10.244.0.0/24", true),
            ("baseline", "10.244.0.0/24", true),
            ("plain", "fd52::/64", false),
        ] {
            let table = table(kind, pod_cidr);
            let discovery = table.find("nd-neighbor-advert } accept").unwrap();
            for address_field in ["saddr", "daddr"] {
                let dropped =
                    table.find(&format!("input iifname \"veth*\" ip6 {address_field} fe80::/10 drop"));
                assert_eq!(
                    dropped.map(|offset| offset > discovery),
                    expects_drop.then_some(true),
                    "{kind}: {table}"
                );
            }
        }
    }
}
