//! All policies that select a pod of this node, as one table.
//!
//! Pods are routed, so each of their packets passes `forward`, after Services were translated and before
//! anything is masqueraded. The first packet of a connection goes through `from-pods` if its source is isolated
//! and through `to-pods` if its destination is; there a rule that allows it returns, and the end drops.
//!
//! Rules follow from policies alone. Which pods they mean is in sets, so pods come and go as elements.

mod tiers;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;

use k8s_openapi::api::networking::v1::{IPBlock, NetworkPolicyPeer, NetworkPolicyPort, NetworkPolicySpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use node_network::{Family, Subnet, nft};

use crate::model::{Cluster, Identity, Labels, StandIn};
use crate::ruleset::{Chain, Ruleset, Set, Way};

/// The table for `cluster`; `None` while too little of it is known.
pub(crate) fn compile(cluster: &Cluster) -> Option<Ruleset> {
    let mut ruleset = Ruleset::default();
    // Which kinds are defined is told with the groups.
    let is_awaited =
        [&cluster.admin, &cluster.baseline].iter().any(|tier| tier.defined && !tier.policies.complete);
    if is_awaited || !cluster.policies.complete || !cluster.groups.complete {
        return None;
    }
    if !cluster.has_policies() {
        return Some(ruleset);
    }
    let listed = [
        cluster.namespaces.complete,
        cluster.pods.complete,
        cluster.nodes.complete || !cluster.has_admin_policies(),
    ];
    if listed.contains(&false) || cluster.pod_cidrs.is_empty() {
        return None;
    }
    // Policies know pods by their addresses, so none may send under another's. `ptp` names its links so.
    ruleset.rule(Chain::Prerouting, "iifname \"veth*\" fib saddr . iif oif missing drop");
    for chain in [Chain::Forward, Chain::Input] {
        ruleset.rule(chain, "ct state established,related accept");
    }
    // A pod that may not reach its node must still find its gateway.
    ruleset.rule(Chain::Input, "icmpv6 type { nd-neighbor-solicit, nd-neighbor-advert } accept");
    if cluster.has_admin_policies() {
        // These can close the node to a pod, and know of no link-local address.
        for end in ["saddr", "daddr"] {
            ruleset.rule(Chain::Input, format!("iifname \"veth*\" ip6 {end} fe80::/10 drop"));
        }
    }
    for cidr in &cluster.pod_cidrs {
        Compiler::new(cluster, *cidr, &mut ruleset).compile();
    }
    for chain in [Chain::FromPods, Chain::ToPods] {
        ruleset.rule(chain, "counter drop");
    }
    Some(ruleset)
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Direction {
    Ingress,
    Egress,
}

/// Peers and ports of one rule of a policy; an empty list means all.
type Rule<'a> = (&'a [NetworkPolicyPeer], &'a [NetworkPolicyPort]);

impl Direction {
    /// `None` if the policy does not isolate in this direction.
    fn rules(self, spec: &NetworkPolicySpec) -> Option<Vec<Rule<'_>>> {
        let (name, rules): (_, Vec<_>) = match self {
            Direction::Ingress => (
                "Ingress",
                all(&spec.ingress).iter().map(|rule| (all(&rule.from), all(&rule.ports))).collect(),
            ),
            Direction::Egress => {
                ("Egress", all(&spec.egress).iter().map(|rule| (all(&rule.to), all(&rule.ports))).collect())
            }
        };
        let isolates = match all(&spec.policy_types) {
            [] => self == Direction::Ingress || !rules.is_empty(),
            types => types.iter().any(|one| one == name),
        };
        isolates.then_some(rules)
    }

    /// The chain, and where in a packet the selected pod and its peer are.
    fn places(self) -> (Chain, &'static str, &'static str) {
        match self {
            Direction::Ingress => (Chain::ToPods, "daddr", "saddr"),
            Direction::Egress => (Chain::FromPods, "saddr", "daddr"),
        }
    }
}

/// For one family.
struct Compiler<'a> {
    cluster: &'a Cluster,
    cidr: Subnet,
    /// `ip` or `ip6`
    ip: &'static str,
    local: BTreeMap<IpAddr, &'a Identity>,
    /// The pods of all nodes, by namespace.
    everybody: BTreeMap<&'a str, Vec<(&'a Identity, Vec<IpAddr>)>>,
    /// Sets by what they stand for: many policies have the same peers.
    shared: HashMap<String, String>,
    ruleset: &'a mut Ruleset,
}

impl<'a> Compiler<'a> {
    fn new(cluster: &'a Cluster, cidr: Subnet, ruleset: &'a mut Ruleset) -> Compiler<'a> {
        let mut local = cluster.local_addresses();
        local.retain(|address, _| cidr.contains(*address));
        // Without its namespace's labels nobody knows whose subject a pod is, so it stays closed.
        local.retain(|_, pod| !cluster.has_admin_policies() || cluster.has_namespace(&pod.namespace));
        // Of its own addresses this node knows better.
        let is_remote = |address: &IpAddr| Family::of(*address) == cidr.family() && !cidr.contains(*address);
        let remote = cluster
            .groups
            .items
            .values()
            .map(|group| (&group.identity, group.addresses.iter().copied().filter(is_remote).collect()));
        let mut everybody: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for (identity, addresses) in
            local.iter().map(|(address, identity)| (*identity, vec![*address])).chain(remote)
        {
            everybody.entry(identity.namespace.as_str()).or_default().push((identity, addresses));
        }
        Compiler {
            cluster,
            cidr,
            ip: cidr.family().keyword(),
            local,
            everybody,
            shared: HashMap::new(),
            ruleset,
        }
    }

    fn compile(mut self) {
        let (ip, cidr) = (self.ip, self.cidr);
        let known = self.set("known", None, texts(self.local.keys()));
        for end in ["saddr", "daddr"] {
            self.ruleset
                .rule(Chain::Forward, format!("{ip} {end} {cidr} {ip} {end} != {known} counter drop"));
        }
        // A pod cannot be kept from itself, and a Service may lead there.
        let pairs = self.local.keys().map(|address| format!("{address} . {address}")).collect();
        let itself = self.set("itself", Some(cidr.family().address_type()), pairs);
        self.ruleset.rule(Chain::Forward, format!("{ip} saddr . {ip} daddr {itself} accept"));
        for stand_in in
            self.cluster.stand_ins.iter().filter(|one| Family::of(one.listener.ip()) == cidr.family())
        {
            let allowed = self.local.iter().filter(|(_, pod)| self.may_reach(pod, stand_in));
            let allowed = texts(allowed.map(|(address, _)| address));
            let allowed = self.set("clients", None, allowed);
            let (protocol, at) = (stand_in.protocol.to_lowercase(), stand_in.listener);
            let to = format!("{ip} daddr {} {protocol} dport {}", at.ip(), at.port());
            // The node itself has addresses in the pods' range too.
            self.ruleset.rule(
                Chain::Input,
                format!("{to} iif != lo {ip} saddr {cidr} {ip} saddr != {allowed} counter drop"),
            );
            self.ruleset.rule(Chain::Input, format!("{to} accept"));
        }
        self.direction(Direction::Egress);
        self.direction(Direction::Ingress);
    }

    fn direction(&mut self, direction: Direction) {
        let (ip, (chain, own_end, peer_end)) = (self.ip, direction.places());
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
            self.ruleset.rule(Chain::Forward, format!("{ip} {own_end} {isolated} jump {}", chain.name()));
        } else if direction == Direction::Ingress {
            self.tiers(Way::In, &isolated);
        } else {
            self.tiers(Way::Out, &isolated);
            self.tiers(Way::ToNode, &isolated);
        }
    }

    /// The match for a peer; `None` if it is nobody in this family.
    fn peer(&mut self, namespace: &str, peer: &NetworkPolicyPeer, end: &str) -> Option<String> {
        let ip = self.ip;
        if let Some(block) = &peer.ip_block {
            let (cidr, except) = ranges(block).filter(|(cidr, _)| cidr.family() == self.cidr.family())?;
            let except = nft::list(except).map(|except| format!(" {ip} {end} != {except}"));
            return Some(format!("{ip} {end} {cidr}{}", except.unwrap_or_default()));
        }
        let meaning = format!("{peer:?} {:?}", peer.namespace_selector.is_none().then_some(namespace));
        let set = self.shared_set(meaning, "peers", None, |this| {
            let namespaces = this.everybody.iter().filter(|(other, _)| this.spans(namespace, peer, other));
            let pods = namespaces
                .flat_map(|(_, pods)| pods)
                .filter(|(pod, _)| matches(peer.pod_selector.as_ref(), &pod.labels));
            texts(pods.flat_map(|(_, addresses)| addresses))
        });
        Some(format!("{ip} {end} {set}"))
    }

    /// Matches of which a packet has to meet one: for each protocol, one of all names and one of all numbers. Each
    /// is a rule for every peer, so their count must not be the policy's to choose.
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
            // A name means what the destination says it does.
            let set =
                self.shared_set(format!("{protocol} {names:?}"), "ports", Some("inet_service"), |this| {
                    let mut elements = BTreeSet::new();
                    for (pod, addresses) in this.everybody.values().flatten() {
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

    /// Whether `peer`, of a policy in `namespace`, looks for pods in `other`.
    fn spans(&self, namespace: &str, peer: &NetworkPolicyPeer, other: &str) -> bool {
        let Some(selector) = &peer.namespace_selector else {
            return namespace == other && peer.pod_selector.is_some();
        };
        let labels = self.cluster.namespaces.items.get(&(String::new(), other.to_owned()));
        labels.is_some_and(|labels| matches(Some(selector), labels))
    }

    fn may_reach(&self, pod: &Identity, stand_in: &StandIn) -> bool {
        let other = stand_in.identity.as_ref();
        let is_peer = |peer: &NetworkPolicyPeer, at: &SocketAddr| match &peer.ip_block {
            Some(block) => ranges(block).is_some_and(|(cidr, except)| {
                cidr.contains(at.ip()) && !except.iter().any(|one| one.contains(at.ip()))
            }),
            None => other.is_some_and(|other| {
                self.spans(&pod.namespace, peer, &other.namespace)
                    && matches(peer.pod_selector.as_ref(), &other.labels)
            }),
        };
        let allows = |(peers, ports): &Rule<'_>| {
            stand_in.known_at.iter().any(|at| {
                (peers.is_empty() || peers.iter().any(|peer| is_peer(peer, at)))
                    && opens(ports, stand_in, at.port())
            })
        };
        let policies =
            self.cluster.policies.items.iter().filter(|((namespace, _), spec)| selects(namespace, spec, pod));
        let policies: Vec<_> = policies.filter_map(|(_, spec)| Direction::Egress.rules(spec)).collect();
        self.verdict(&self.cluster.admin, pod, stand_in)
            .or_else(|| (!policies.is_empty()).then(|| policies.iter().flatten().any(allows)))
            .or_else(|| self.verdict(&self.cluster.baseline, pod, stand_in))
            .unwrap_or(true)
    }

    fn shared_set(
        &mut self,
        meaning: String,
        role: &str,
        second: Option<&str>,
        elements: impl FnOnce(&Self) -> BTreeSet<String>,
    ) -> String {
        if let Some(set) = self.shared.get(&meaning) {
            return set.clone();
        }
        let set = self.set(role, second, elements(self));
        self.shared.insert(meaning, set.clone());
        set
    }

    /// Adds a set of addresses, or of addresses with a `second` type, and returns how rules refer to it. Sets of
    /// one role have one type, so a name never changes its type.
    fn set(&mut self, role: &str, second: Option<&str>, elements: BTreeSet<String>) -> String {
        let family = self.cidr.family();
        let name = format!("{role}{}-{}", family.version(), self.ruleset.sets.len());
        let types: Vec<&str> = [family.address_type()].into_iter().chain(second).collect();
        self.ruleset.sets.insert(name.clone(), Set { types: types.join(" . "), elements });
        format!("@{name}")
    }
}

/// Whether a rule's `ports` mean the port `number` of `stand_in`.
fn opens(ports: &[NetworkPolicyPort], stand_in: &StandIn, number: u16) -> bool {
    let means = |port: &NetworkPolicyPort| match &port.port {
        _ if protocol(port) != Some(stand_in.protocol) => false,
        Some(IntOrString::String(name)) => {
            stand_in.identity.iter().any(|it| it.ports_named(name, stand_in.protocol).contains(&number))
        }
        _ => numbers(port).is_some_and(|range| range.contains(&number)),
    };
    ports.is_empty() || ports.iter().any(means)
}

/// For whoever reads the table. A comment holds 128 bytes.
fn comment(policy: &str) -> String {
    let text: String = policy.chars().filter(|c| c.is_ascii_graphic() && *c != '"').take(120).collect();
    format!("comment \"{text}\"")
}

/// The matches for `items`; for none at all, the one that everything meets.
fn alternatives<T>(items: &[T], each: impl FnMut(&T) -> Option<String>) -> Vec<String> {
    if items.is_empty() { vec![String::new()] } else { items.iter().filter_map(each).collect() }
}

fn selects(namespace: &str, spec: &NetworkPolicySpec, pod: &Identity) -> bool {
    pod.namespace == namespace && matches(spec.pod_selector.as_ref(), &pod.labels)
}

/// No selector is an empty one here: it matches everything.
fn matches(selector: Option<&LabelSelector>, labels: &Labels) -> bool {
    let Some(selector) = selector else { return true };
    selector.match_labels.iter().flatten().all(|(key, value)| labels.get(key) == Some(value))
        && all(&selector.match_expressions).iter().all(|expression| {
            let value = labels.get(&expression.key);
            let listed = value.is_some_and(|value| all(&expression.values).contains(value));
            match expression.operator.as_str() {
                "In" => listed,
                "NotIn" => !listed,
                "Exists" => value.is_some(),
                "DoesNotExist" => value.is_none(),
                _ => false,
            }
        })
}

/// A block and its exceptions. One that cannot be read in full allows nothing.
fn ranges(block: &IPBlock) -> Option<(Subnet, Vec<Subnet>)> {
    let cidr: Subnet = block.cidr.parse().ok()?;
    let except: Vec<Subnet> = all(&block.except).iter().map(|one| one.parse().ok()).collect::<Option<_>>()?;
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

/// Ranges of ports as nft takes them: none overlapping, and none of one number.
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

fn all<T>(list: &Option<Vec<T>>) -> &[T] {
    list.as_deref().unwrap_or_default()
}

fn texts<'a>(addresses: impl Iterator<Item = &'a IpAddr>) -> BTreeSet<String> {
    addresses.map(IpAddr::to_string).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::admin::AdminPolicy;

    /// The table of a node that knows all of its cluster, which has one policy of this kind.
    fn table(kind: &str, pod_cidr: &str) -> String {
        let mut cluster = Cluster { pod_cidrs: vec![pod_cidr.parse().unwrap()], ..Cluster::default() };
        let Cluster { policies, admin, baseline, groups, namespaces, pods, nodes, .. } = &mut cluster;
        [policies.complete, groups.complete, namespaces.complete, pods.complete, nodes.complete] = [true; 5];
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
    fn admin_policies_leave_link_local_addresses_to_neighbour_discovery() {
        for (kind, pod_cidr, closed) in [
            ("admin", "fd52::/64", true),
            // A link has such addresses even where pods have no IPv6.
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
