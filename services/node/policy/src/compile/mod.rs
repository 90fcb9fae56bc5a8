//! Compiles all policies that select a pod on this node into one nftables table.
//!
//! Pod traffic is routed, so every packet passes the `forward` hook, after Service DNAT and before
//! masquerading. The first packet of a connection goes through `from-pods` if its source is isolated, and
//! through `to-pods` if its destination is isolated. In those chains a matching allow rule returns, and the
//! last rule drops.
//!
//! The rules depend only on the policies. The pods that they match are kept in sets, so adding or removing a
//! pod changes only set elements.

mod tiers;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;

use k8s_openapi::api::networking::v1::{IPBlock, NetworkPolicyPeer, NetworkPolicyPort, NetworkPolicySpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use node_network::{IpFamily, Subnet, nft};

use crate::model::{Labels, NodeLocalService, PodIdentity, PolicyInputs};
use crate::ruleset::{NftSet, PolicyChain, Ruleset, TrafficPath};

/// Returns the ruleset for `cluster`, or `None` if the required watches are not synced yet.
pub(crate) fn compile(cluster: &PolicyInputs) -> Option<Ruleset> {
    let mut ruleset = Ruleset::default();
    // The set of installed admin policy kinds arrives with `groups`.
    let is_awaited =
        [&cluster.admin, &cluster.baseline].iter().any(|tier| tier.defined && !tier.policies.synced);
    if is_awaited || !cluster.policies.synced || !cluster.groups.synced {
        return None;
    }
    if !cluster.has_policies() {
        return Some(ruleset);
    }
    let listed = [
        cluster.namespaces.synced,
        cluster.pods.synced,
        cluster.nodes.synced || !cluster.has_admin_policies(),
    ];
    if listed.contains(&false) || cluster.pod_cidrs.is_empty() {
        return None;
    }
    // Policies identify pods by address, so drop packets with a spoofed source. The `ptp` CNI plug-in names
    // its links `veth*`.
    ruleset.rule(PolicyChain::Prerouting, "iifname \"veth*\" fib saddr . iif oif missing drop");
    for chain in [PolicyChain::Forward, PolicyChain::Input] {
        ruleset.rule(chain, "ct state established,related accept");
    }
    // A pod that may not reach its node still needs neighbor discovery to find its gateway.
    ruleset.rule(PolicyChain::Input, "icmpv6 type { nd-neighbor-solicit, nd-neighbor-advert } accept");
    if cluster.has_admin_policies() {
        // Admin policies can block traffic from a pod to its node, but they cannot match link-local
        // addresses.
        for end in ["saddr", "daddr"] {
            ruleset.rule(PolicyChain::Input, format!("iifname \"veth*\" ip6 {end} fe80::/10 drop"));
        }
    }
    for cidr in &cluster.pod_cidrs {
        RuleCompiler::new(cluster, *cidr, &mut ruleset).compile();
    }
    for chain in [PolicyChain::FromPods, PolicyChain::ToPods] {
        ruleset.rule(chain, "counter drop");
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
            types => types.iter().any(|one| one == name),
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
    local: BTreeMap<IpAddr, &'a PodIdentity>,
    /// The pods of all nodes, by namespace.
    pods_by_namespace: BTreeMap<&'a str, Vec<(&'a PodIdentity, Vec<IpAddr>)>>,
    /// Maps a description of a set's content to its name, because many policies have the same peers.
    shared_sets: HashMap<String, String>,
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
        let mut pods_by_namespace: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for (identity, addresses) in
            local.iter().map(|(address, identity)| (*identity, vec![*address])).chain(remote)
        {
            pods_by_namespace.entry(identity.namespace.as_str()).or_default().push((identity, addresses));
        }
        RuleCompiler {
            cluster,
            cidr,
            ip: cidr.family().keyword(),
            local,
            pods_by_namespace,
            shared_sets: HashMap::new(),
            ruleset,
        }
    }

    fn compile(mut self) {
        let (ip, cidr) = (self.ip, self.cidr);
        let known = self.set("known", None, texts(self.local.keys()));
        for end in ["saddr", "daddr"] {
            self.ruleset
                .rule(PolicyChain::Forward, format!("{ip} {end} {cidr} {ip} {end} != {known} counter drop"));
        }
        // Traffic from a pod to itself is always allowed. It can pass through here by way of a Service.
        let pairs = self.local.keys().map(|address| format!("{address} . {address}")).collect();
        let itself = self.set("itself", Some(cidr.family().address_type()), pairs);
        self.ruleset.rule(PolicyChain::Forward, format!("{ip} saddr . {ip} daddr {itself} accept"));
        for local_service in self
            .cluster
            .local_services
            .iter()
            .filter(|one| IpFamily::from_address(one.listener.ip()) == cidr.family())
        {
            let allowed = self.local.iter().filter(|(_, pod)| self.may_reach(pod, local_service));
            let allowed = texts(allowed.map(|(address, _)| address));
            let allowed = self.set("clients", None, allowed);
            let (protocol, at) = (local_service.protocol.to_lowercase(), local_service.listener);
            let to = format!("{ip} daddr {} {protocol} dport {}", at.ip(), at.port());
            // The node also has addresses in the pod CIDR, so its own traffic is excluded.
            self.ruleset.rule(
                PolicyChain::Input,
                format!("{to} iif != lo {ip} saddr {cidr} {ip} saddr != {allowed} counter drop"),
            );
            self.ruleset.rule(PolicyChain::Input, format!("{to} accept"));
        }
        self.direction(PolicyDirection::Egress);
        self.direction(PolicyDirection::Ingress);
    }

    fn direction(&mut self, direction: PolicyDirection) {
        let (ip, (chain, own_end, peer_end)) = (self.ip, direction.chain_and_fields());
        let mut isolated = BTreeSet::new();
        for ((namespace, name), spec) in &self.cluster.policies.items {
            let Some(rules) = direction.rules(spec) else { continue };
            let selected = self.local.iter().filter(|(_, pod)| selects(namespace, spec, pod));
            let selected = texts(selected.map(|(address, _)| address));
            isolated.extend(selected.iter().cloned());
            if selected.is_empty() || rules.is_empty() {
                continue;
            }
            let selected = self.set("selected", None, selected);
            let comment = comment(&format!("{namespace}/{name}"));
            for (peers, ports) in rules {
                let peers = alternatives(peers, |peer| self.peer(namespace, peer, peer_end));
                let ports = self.ports(ports);
                for (peer, port) in peers.iter().flat_map(|peer| ports.iter().map(move |port| (peer, port))) {
                    self.ruleset
                        .rule(chain, format!("{ip} {own_end} {selected} {peer} {port} return {comment}"));
                }
            }
        }
        let isolated = self.set("isolated", None, isolated);
        if !self.cluster.has_admin_policies() {
            self.ruleset
                .rule(PolicyChain::Forward, format!("{ip} {own_end} {isolated} jump {}", chain.name()));
        } else if direction == PolicyDirection::Ingress {
            self.tiers(TrafficPath::Ingress, &isolated);
        } else {
            self.tiers(TrafficPath::Egress, &isolated);
            self.tiers(TrafficPath::ToNode, &isolated);
        }
    }

    /// Returns the match expression for a peer, or `None` if the peer matches nothing in this family.
    fn peer(&mut self, namespace: &str, peer: &NetworkPolicyPeer, end: &str) -> Option<String> {
        let ip = self.ip;
        if let Some(block) = &peer.ip_block {
            let (cidr, except) = ranges(block).filter(|(cidr, _)| cidr.family() == self.cidr.family())?;
            let except = nft::list(except).map(|except| format!(" {ip} {end} != {except}"));
            return Some(format!("{ip} {end} {cidr}{}", except.unwrap_or_default()));
        }
        let description = format!("{peer:?} {:?}", peer.namespace_selector.is_none().then_some(namespace));
        let set = self.shared_set(description, "peers", None, |this| {
            let namespaces = this
                .pods_by_namespace
                .iter()
                .filter(|(other, _)| this.selects_namespace(namespace, peer, other));
            let pods = namespaces
                .flat_map(|(_, pods)| pods)
                .filter(|(pod, _)| matches(peer.pod_selector.as_ref(), &pod.labels));
            texts(pods.flat_map(|(_, addresses)| addresses))
        });
        Some(format!("{ip} {end} {set}"))
    }

    /// Returns alternative match expressions for `ports`: per protocol, one for all named ports and one for
    /// all numbered ports. Each becomes one rule per peer, so the policy must not control their number.
    fn ports(&mut self, ports: &[NetworkPolicyPort]) -> Vec<String> {
        if ports.is_empty() {
            return vec![String::new()];
        }
        let mut named: BTreeMap<&str, BTreeSet<&String>> = BTreeMap::new();
        let mut numbered: BTreeMap<&str, Vec<_>> = BTreeMap::new();
        for port in ports {
            let Some(protocol) = protocol(port) else { continue };
            match &port.port {
                Some(IntOrString::String(name)) => named.entry(protocol).or_default().extend([name]),
                _ => numbered.entry(protocol).or_default().extend(numbers(port)),
            }
        }
        let mut found = Vec::new();
        for (protocol, names) in named {
            // A named port resolves according to the destination pod.
            let set =
                self.shared_set(format!("{protocol} {names:?}"), "ports", Some("inet_service"), |this| {
                    let mut elements = BTreeSet::new();
                    for (pod, addresses) in this.pods_by_namespace.values().flatten() {
                        for number in names.iter().flat_map(|name| pod.ports_named(name, protocol)) {
                            elements.extend(addresses.iter().map(|address| format!("{address} . {number}")));
                        }
                    }
                    elements
                });
            found.push(format!("{} daddr . {} dport {set}", self.ip, protocol.to_lowercase()));
        }
        for (protocol, ranges) in numbered {
            found.extend(
                nft::list(merged(ranges)).map(|list| format!("{} dport {list}", protocol.to_lowercase())),
            );
        }
        found
    }

    /// Returns true if `peer`, from a policy in `namespace`, selects pods in the namespace `other`.
    fn selects_namespace(&self, namespace: &str, peer: &NetworkPolicyPeer, other: &str) -> bool {
        let Some(selector) = &peer.namespace_selector else {
            return namespace == other && peer.pod_selector.is_some();
        };
        let labels = self.cluster.namespaces.items.get(&(String::new(), other.to_owned()));
        labels.is_some_and(|labels| matches(Some(selector), labels))
    }

    fn may_reach(&self, pod: &PodIdentity, local_service: &NodeLocalService) -> bool {
        let other = local_service.identity.as_ref();
        let is_peer = |peer: &NetworkPolicyPeer, at: &SocketAddr| match &peer.ip_block {
            Some(block) => ranges(block).is_some_and(|(cidr, except)| {
                cidr.contains(at.ip()) && !except.iter().any(|one| one.contains(at.ip()))
            }),
            None => other.is_some_and(|other| {
                self.selects_namespace(&pod.namespace, peer, &other.namespace)
                    && matches(peer.pod_selector.as_ref(), &other.labels)
            }),
        };
        let allows = |(peers, ports): &PeersAndPorts<'_>| {
            local_service.virtual_addresses.iter().any(|at| {
                (peers.is_empty() || peers.iter().any(|peer| is_peer(peer, at)))
                    && ports_match(ports, local_service, at.port())
            })
        };
        let policies =
            self.cluster.policies.items.iter().filter(|((namespace, _), spec)| selects(namespace, spec, pod));
        let policies: Vec<_> = policies.filter_map(|(_, spec)| PolicyDirection::Egress.rules(spec)).collect();
        self.tier_allows(&self.cluster.admin, pod, local_service)
            .or_else(|| (!policies.is_empty()).then(|| policies.iter().flatten().any(allows)))
            .or_else(|| self.tier_allows(&self.cluster.baseline, pod, local_service))
            .unwrap_or(true)
    }

    fn shared_set(
        &mut self,
        description: String,
        role: &str,
        second: Option<&str>,
        elements: impl FnOnce(&Self) -> BTreeSet<String>,
    ) -> String {
        if let Some(set) = self.shared_sets.get(&description) {
            return set.clone();
        }
        let set = self.set(role, second, elements(self));
        self.shared_sets.insert(description, set.clone());
        set
    }

    /// Adds a set of addresses, or of pairs of an address and a `second` type. Returns the reference to use
    /// in rules. All sets with the same role have the same type, so a set name never changes its type.
    fn set(&mut self, role: &str, second: Option<&str>, elements: BTreeSet<String>) -> String {
        let family = self.cidr.family();
        let name = format!("{role}{}-{}", family.version(), self.ruleset.sets.len());
        let types: Vec<&str> = [family.address_type()].into_iter().chain(second).collect();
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
            .any(|it| it.ports_named(name, local_service.protocol).contains(&number)),
        _ => numbers(port).is_some_and(|range| range.contains(&number)),
    };
    ports.is_empty() || ports.iter().any(matches_port)
}

/// Returns an nftables comment with the policy name, to help debugging. A comment is limited to 128 bytes.
fn comment(policy: &str) -> String {
    let text: String = policy.chars().filter(|c| c.is_ascii_graphic() && *c != '"').take(120).collect();
    format!("comment \"{text}\"")
}

/// Returns the match expressions for `items`. An empty list yields one empty expression, which matches
/// everything.
fn alternatives<T>(items: &[T], each: impl FnMut(&T) -> Option<String>) -> Vec<String> {
    if items.is_empty() { vec![String::new()] } else { items.iter().filter_map(each).collect() }
}

fn selects(namespace: &str, spec: &NetworkPolicySpec, pod: &PodIdentity) -> bool {
    pod.namespace == namespace && matches(spec.pod_selector.as_ref(), &pod.labels)
}

/// Returns true if `labels` match the selector. A missing selector matches everything.
fn matches(selector: Option<&LabelSelector>, labels: &Labels) -> bool {
    let Some(selector) = selector else { return true };
    selector.match_labels.iter().flatten().all(|(key, value)| labels.get(key) == Some(value))
        && or_empty(&selector.match_expressions).iter().all(|expression| {
            let value = labels.get(&expression.key);
            let listed = value.is_some_and(|value| or_empty(&expression.values).contains(value));
            match expression.operator.as_str() {
                "In" => listed,
                "NotIn" => !listed,
                "Exists" => value.is_some(),
                "DoesNotExist" => value.is_none(),
                _ => false,
            }
        })
}

/// Parses an `ipBlock` into its CIDR and exceptions. Returns `None` if any part is invalid, so that the block
/// allows nothing.
fn ranges(block: &IPBlock) -> Option<(Subnet, Vec<Subnet>)> {
    let cidr: Subnet = block.cidr.parse().ok()?;
    let except: Vec<Subnet> =
        or_empty(&block.except).iter().map(|one| one.parse().ok()).collect::<Option<_>>()?;
    except.iter().all(|one| cidr.covers(one)).then(|| (cidr, Subnet::outermost(except)))
}

fn protocol(port: &NetworkPolicyPort) -> Option<&'static str> {
    ["TCP", "UDP", "SCTP"].into_iter().find(|known| *known == port.protocol.as_deref().unwrap_or("TCP"))
}

fn numbers(port: &NetworkPolicyPort) -> Option<RangeInclusive<u16>> {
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
fn merged(mut ranges: Vec<RangeInclusive<u16>>) -> Vec<String> {
    ranges.sort_by_key(|range| *range.start());
    ranges.dedup_by(|next, kept| {
        let overlaps = next.start() <= kept.end();
        if overlaps {
            *kept = *kept.start()..=*kept.end().max(next.end());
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

fn texts<'a>(addresses: impl Iterator<Item = &'a IpAddr>) -> BTreeSet<String> {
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
        for (kind, pod_cidr, closed) in [
            ("admin", "fd52::/64", true),
            // A link has link-local addresses even if pods do not use IPv6.
            ("admin", "10.244.0.0/24", true),
            ("baseline", "10.244.0.0/24", true),
            ("plain", "fd52::/64", false),
        ] {
            let table = table(kind, pod_cidr);
            let discovery = table.find("nd-neighbor-advert } accept").unwrap();
            for end in ["saddr", "daddr"] {
                let dropped = table.find(&format!("input iifname \"veth*\" ip6 {end} fe80::/10 drop"));
                assert_eq!(dropped.map(|at| at > discovery), closed.then_some(true), "{kind}: {table}");
            }
        }
    }
}
