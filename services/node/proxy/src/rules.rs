//! Tracks the whole nftables table and builds the transaction from one state to the next.

use std::collections::{BTreeMap, BTreeSet};

use node_network::{IpFamily, Subnet, nft};

use crate::compile::{ElementField, MASQUERADE_MARK, MapValue, NftMap, ServiceRules, UdpTargets};
use crate::model::ServiceKey;

const MAPS: [NftMap; 11] = [
    NftMap::SharedIps,
    NftMap::ServiceIps,
    NftMap::ServiceNodePorts,
    NftMap::RefusedIps,
    NftMap::RefusedNodePorts,
    NftMap::ClusterIps,
    NftMap::ExternalIps,
    NftMap::Endpoints,
    NftMap::PortEndpoints,
    NftMap::Hairpin,
    NftMap::Listeners,
];

/// The desired content of the table. [`RuleTable::update`] changes it and returns the edits to apply to the
/// kernel.
#[derive(Debug)]
pub struct RuleTable {
    table: String,
    services: BTreeMap<ServiceKey, ServiceRules>,
    /// The Services that claim each element, with their values. Two Services can claim one element, for
    /// example an external IP or a reused address. The first Service by name wins until it drops its claim.
    claims: BTreeMap<ElementKey, Vec<(ServiceKey, String)>>,
    /// Shared chains by name, each with its number in `shared-chains` and its rules. They are kept after
    /// their last user is deleted, so that the next user needs only elements. There are a few for each
    /// endpoint count that a Service has had.
    shared: BTreeMap<String, (usize, Vec<String>)>,
    service_cidrs: Vec<Subnet>,
}

type ElementKey = (NftMap, IpFamily, String);

/// An incremental change to the table.
#[derive(Debug, Default)]
pub struct TableChange {
    script: NftScript,
    /// Deletions first.
    edits: Vec<ElementEdit>,
    /// UDP destinations whose conntrack entries may point to removed endpoints.
    pub udp_targets: UdpTargets,
}

/// Adds an element, or deletes it if `value` is `None`.
#[derive(Debug)]
pub struct ElementEdit {
    pub(crate) element: ElementKey,
    pub(crate) value: Option<String>,
}

impl TableChange {
    /// Returns the element edits, or `None` if chains or sets change as well.
    pub fn only_edits(&self) -> Option<&[ElementEdit]> {
        (self.script == NftScript::default()).then_some(&self.edits)
    }

    /// Returns the whole change as input for `nft -f -`. The string is empty if nothing changes.
    pub fn transaction(&self, table: &str) -> String {
        self.script.finish(table, self.edits.iter().map(|edit| (&edit.element, edit.value.as_ref())))
    }
}

impl RuleTable {
    /// Creates an empty table. Nothing is written to the kernel.
    pub fn new(table: &str, service_cidrs: Vec<Subnet>) -> RuleTable {
        let (services, claims, shared) = Default::default();
        RuleTable { table: table.to_owned(), services, claims, shared, service_cidrs }
    }

    /// Replaces the rules of the given Services and returns the resulting change. `None` deletes a Service.
    pub fn update(&mut self, changes: Vec<(ServiceKey, Option<ServiceRules>)>) -> TableChange {
        let mut change = TableChange::default();
        let mut touched: BTreeMap<ElementKey, Option<String>> = BTreeMap::new();

        for (key, next) in changes {
            let mut next = next.unwrap_or_default();
            let previous = self.services.remove(&key).unwrap_or_default();
            preserve_endpoint_indexes(&previous, &mut next);
            collect_changed_udp_targets(&previous.udp_targets, &next.udp_targets, &mut change.udp_targets);
            change.script.diff_chains_and_sets(&self.table, &previous, &next);
            self.register_shared_chains(&mut next, &mut change.script);

            let removed = previous.elements.keys().filter(|element| !next.elements.contains_key(element));
            let new =
                next.elements.iter().filter(|(element, value)| previous.elements.get(element) != Some(value));
            for element in removed.chain(new.map(|(element, _)| element)) {
                let claims = self.claims.entry(element.clone()).or_insert_with(|| Vec::with_capacity(1));
                touched.entry(element.clone()).or_insert_with(|| winning_value(claims).cloned());
                claims.retain(|(owner, _)| *owner != key);
                claims.extend(next.elements.get(element).map(|value| (key.clone(), value.clone())));
                if claims.is_empty() {
                    self.claims.remove(element);
                }
            }

            if next != ServiceRules::default() {
                self.services.insert(key, next);
            }
        }

        let mut additions = Vec::new();
        for (element, before) in touched {
            let after = self.claims.get(&element).and_then(|claims| winning_value(claims));
            if before.as_ref() == after {
                continue;
            }
            if before.is_some() {
                change.edits.push(ElementEdit { element: element.clone(), value: None });
            }
            additions.extend(after.map(|value| ElementEdit { element, value: Some(value.clone()) }));
        }

        change.edits.append(&mut additions);
        change
    }

    /// Takes over the shared chains of `compiled`, and rewrites its elements to refer to them by number.
    fn register_shared_chains(&mut self, compiled: &mut ServiceRules, script: &mut NftScript) {
        for (chain, rules) in std::mem::take(&mut compiled.shared) {
            let number = self.shared.len();
            self.shared.entry(chain).or_insert_with_key(|chain| {
                script.add_shared_chain(&self.table, chain, number, &rules);
                (number, rules)
            });
        }
        let elements =
            std::mem::take(&mut compiled.elements).into_iter().map(|((map, family, key), value)| {
                match (map, value.strip_prefix("goto ").and_then(|chain| self.shared.get(chain))) {
                    (NftMap::ServiceIps, Some((number, _))) => {
                        ((NftMap::SharedIps, family, key), number.to_string())
                    }
                    _ => ((map, family, key), value),
                }
            });
        compiled.elements = elements.collect();
    }

    pub(crate) fn shared_chain_count(&self) -> usize {
        self.shared.len()
    }

    /// Returns a script that rebuilds the whole table, regardless of the kernel's current state.
    pub fn full_script(&self) -> String {
        let mut script = NftScript::default();
        for (chain, (number, rules)) in &self.shared {
            script.add_shared_chain(&self.table, chain, *number, rules);
        }
        for compiled in self.services.values() {
            script.diff_chains_and_sets(&self.table, &ServiceRules::default(), compiled);
        }
        let elements = self.claims.iter().map(|(element, claims)| (element, winning_value(claims)));
        base_script(&self.table, &self.service_cidrs) + &script.finish(&self.table, elements)
    }

    /// Returns the names of the sets in which the kernel records the clients of Services with session affinity.
    pub(crate) fn affinity_sets(&self) -> impl Iterator<Item = &str> {
        let names = self.services.values().flat_map(|compiled| compiled.sets.keys());
        names.map(String::as_str).filter(|name| name.starts_with("aff-"))
    }

    /// Returns all UDP destinations. After a rebuild, any flow may have started while the table was out of
    /// date.
    pub fn udp_targets(&self) -> UdpTargets {
        // Iterate in reverse, so that the first Service by name wins.
        self.services.values().rev().flat_map(|compiled| compiled.udp_targets.clone()).collect()
    }
}

fn winning_value(claims: &[(ServiceKey, String)]) -> Option<&String> {
    claims.iter().min().map(|(_, value)| value)
}

/// Renumbers the endpoints of `next` so that unchanged endpoints keep their index. Indexes have no gaps, so
/// the last endpoint takes the index of a removed one.
fn preserve_endpoint_indexes(previous: &ServiceRules, next: &mut ServiceRules) {
    if previous.elements.is_empty() {
        return;
    }
    let mut destinations: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for (element, value) in &mut next.elements {
        if let (NftMap::Endpoints | NftMap::PortEndpoints, family, key) = element {
            let destination = key.rsplit_once(" . ").map(|(destination, _number)| destination);
            destinations
                .entry((family, destination))
                .or_default()
                .push((previous.elements.get(element), value));
        }
    }
    for slots in destinations.into_values() {
        let mut unplaced: BTreeSet<String> = slots.iter().map(|(_, value)| String::clone(value)).collect();
        let mut free = Vec::new();
        for (before, slot) in slots {
            match before.and_then(|before| unplaced.take(before)) {
                Some(existing) => *slot = existing,
                None => free.push(slot),
            }
        }
        free.into_iter().zip(unplaced).for_each(|(slot, endpoint)| *slot = endpoint);
    }
}

fn collect_changed_udp_targets(previous: &UdpTargets, next: &UdpTargets, changed: &mut UdpTargets) {
    for target in previous.keys().chain(next.keys()).filter(|target| previous.get(target) != next.get(target))
    {
        changed.entry(target.clone()).or_default().extend(next.get(target).into_iter().flatten());
    }
}

/// The parts of a transaction, in the order that nft requires: objects are declared before they are
/// referenced, and deleted after their last reference.
#[derive(Debug, Default, PartialEq)]
struct NftScript {
    declare: String,
    fill: String,
    flush: String,
    remove: String,
}

impl NftScript {
    fn diff_chains_and_sets(&mut self, table: &str, previous: &ServiceRules, next: &ServiceRules) {
        for (set, declaration) in &next.sets {
            // Sets with the same name are identical, because all immutable properties are part of the name.
            if !previous.sets.contains_key(set) {
                self.declare += &format!("add set inet {table} {set} {{ {declaration} }}\n");
            }
        }
        for (chain, rules) in &next.chains {
            match previous.chains.get(chain) {
                Some(before) if before == rules => continue,
                Some(_) => self.fill += &format!("flush chain inet {table} {chain}\n"),
                None => self.declare += &format!("add chain inet {table} {chain}\n"),
            }
            for rule in rules {
                self.fill += &format!("add rule inet {table} {chain} {rule}\n");
            }
        }
        for chain in previous.chains.keys().filter(|chain| !next.chains.contains_key(*chain)) {
            self.drop_chain(table, chain);
        }
        for set in previous.sets.keys().filter(|set| !next.sets.contains_key(*set)) {
            self.remove += &format!("delete set inet {table} {set}\n");
        }
    }

    fn add_shared_chain(&mut self, table: &str, chain: &str, number: usize, rules: &[String]) {
        self.fill += &format!("add element inet {table} shared-chains {{ {number} : goto {chain} }}\n");
        self.declare += &format!("add chain inet {table} {chain}\n");
        for rule in rules {
            self.fill += &format!("add rule inet {table} {chain} {rule}\n");
        }
    }

    fn drop_chain(&mut self, table: &str, chain: &str) {
        self.flush += &format!("flush chain inet {table} {chain}\n");
        self.remove += &format!("delete chain inet {table} {chain}\n");
    }

    fn finish<'a>(
        &self,
        table: &str,
        edits: impl Iterator<Item = (&'a ElementKey, Option<&'a String>)>,
    ) -> String {
        let mut commands: BTreeMap<_, Vec<String>> = BTreeMap::new();
        for ((map, family, key), value) in edits {
            commands.entry((value.is_some(), *map, *family)).or_default().push(match value {
                Some(value) if !value.is_empty() => format!("{key} : {value}"),
                _ => key.clone(),
            });
        }
        let mut text = self.declare.clone() + &self.fill;
        for ((adds, map, family), elements) in commands {
            text += &nft::elements(if adds { "add" } else { "delete" }, table, &map.name(family), &elements);
        }
        text + &self.flush + &self.remove
    }
}

/// Returns the script for the table without any Services.
fn base_script(table: &str, service_cidrs: &[Subnet]) -> String {
    let mut text = nft::empty_table(table);
    text += &format!("add map inet {table} shared-chains {{ type mark : verdict; }}\n");

    for family in IpFamily::BOTH {
        let types = |fields: &[ElementField]| {
            let names = fields.iter().map(|field| match field {
                ElementField::Address => family.address_type(),
                ElementField::Protocol => "inet_proto",
                ElementField::Port => "inet_service",
                ElementField::Mark => "mark",
            });
            names.collect::<Vec<_>>().join(" . ")
        };
        for map in MAPS {
            let (kind, types) = match map.layout() {
                (key, MapValue::Nothing) => ("set", types(key)),
                (key, MapValue::Verdict) => ("map", types(key) + " : verdict"),
                (key, MapValue::Fields(value)) => ("map", types(key) + " : " + &types(value)),
            };
            text += &format!("add {kind} inet {table} {} {{ type {types}; }}\n", map.name(family));
        }
    }

    let chain = |name: &str, hook: &str, rules: &[&str]| {
        let mut text = match hook {
            "" => format!("add chain inet {table} {name}\n"),
            hook => format!("add chain inet {table} {name} {{ type {hook}; policy accept; }}\n"),
        };
        for rule in rules {
            text += &format!("add rule inet {table} {name} {rule}\n");
        }
        text
    };

    // Use a TCP reset where possible. The kernel defers an ICMP error that arrives while `connect()` still
    // holds the socket, and the client then waits one second before it retries.
    text += &chain("refuse", "", &["meta l4proto tcp reject with tcp reset", "reject"]);
    text += &chain(
        "services",
        "",
        &[
            "ip daddr . meta l4proto . th dport vmap @service-ips-4",
            "ip6 daddr . meta l4proto . th dport vmap @service-ips-6",
            "ct mark set ip daddr . meta l4proto . th dport map @shared-ips-4 ct mark vmap @shared-chains",
            "ct mark set ip6 daddr . meta l4proto . th dport map @shared-ips-6 ct mark vmap @shared-chains",
            // Exclude 127.0.0.0/8, because replies to packets from a loopback address cannot be routed back.
            "meta nfproto ipv4 fib daddr type local ip daddr != 127.0.0.0/8 meta l4proto . th dport vmap @service-nodeports-4",
            "meta nfproto ipv6 fib daddr type local ip6 daddr != ::1 meta l4proto . th dport vmap @service-nodeports-6",
        ],
    );

    // Any user can name the node's gateway, resolver or registry as an external IP. A node that lost its gateway in this
    // way could not even learn that the Service has been deleted.
    text += &chain(
        "own-traffic",
        "",
        &[
            "ip daddr . meta l4proto . th dport @external-ips-4 ip daddr != @cluster-ips-4 fib daddr type != local accept",
            "ip6 daddr . meta l4proto . th dport @external-ips-6 ip6 daddr != @cluster-ips-6 fib daddr type != local accept",
        ],
    );

    // Run before kube-proxy (priority -100), which would send the node's local Services to their endpoints.
    text += &chain("nat-prerouting", "nat hook prerouting priority -110", &["jump services"]);
    text += &chain("nat-output", "nat hook output priority -110", &["jump own-traffic", "jump services"]);
    let masquerade = format!(
        "meta mark & {MASQUERADE_MARK} != 0 meta mark set meta mark xor {MASQUERADE_MARK} masquerade fully-random"
    );
    text += &chain(
        "nat-postrouting",
        "nat hook postrouting priority srcnat",
        &[
            &masquerade,
            "ct status dnat ip saddr . ip daddr @hairpin-4 masquerade fully-random",
            "ct status dnat ip6 saddr . ip6 daddr @hairpin-6 masquerade fully-random",
        ],
    );

    // Only packets that matched no Service above still have their original destination here.
    text += &chain(
        "refused",
        "",
        &[
            "ip daddr . meta l4proto . th dport vmap @refused-ips-4",
            "ip6 daddr . meta l4proto . th dport vmap @refused-ips-6",
        ],
    );

    let unknown_port = ["ip daddr @cluster-ips-4 goto refuse", "ip6 daddr @cluster-ips-6 goto refuse"];
    text += &chain("unknown", "", &unknown_port);
    // Drop instead of reject. The Service may be programmed in a moment, and the client's retransmission then
    // succeeds.
    for cidr in service_cidrs {
        text += &format!("add rule inet {table} unknown {} daddr {cidr} drop\n", cidr.family().keyword());
    }

    let filter = ["ct status dnat accept", "ct state new jump refused", "ct state new jump unknown"];
    text += &chain("filter-forward", "filter hook forward priority -110", &filter);
    let output_filter = [&["ct state new jump own-traffic"], &filter[..]].concat();
    text += &chain("filter-output", "filter hook output priority -90", &output_filter);
    text += &chain(
        "filter-input",
        "filter hook input priority -110",
        &[
            "ct state established accept",
            "ct status & dnat == 0 ip daddr . meta l4proto . th dport @listeners-4 drop",
            "ct status & dnat == 0 ip6 daddr . meta l4proto . th dport @listeners-6 drop",
            "ct state new jump refused",
            "ct state new meta nfproto ipv4 fib daddr type local meta l4proto . th dport vmap @refused-nodeports-4",
            "ct state new meta nfproto ipv6 fib daddr type local meta l4proto . th dport vmap @refused-nodeports-6",
        ],
    );
    text
}
