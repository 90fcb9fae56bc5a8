//! The table as a whole, and the transaction that leads from one state of it to the next.

use std::collections::{BTreeMap, BTreeSet};

use node_network::{Family, Subnet, nft};

use crate::compile::{Datagrams, Field, MASQUERADE_MARK, Map, Pieces, Value};
use crate::model::ServiceKey;

const MAPS: [Map; 10] = [
    Map::SharedIps,
    Map::ServiceIps,
    Map::ServiceNodePorts,
    Map::RefusedIps,
    Map::RefusedNodePorts,
    Map::ClusterIps,
    Map::Endpoints,
    Map::PortEndpoints,
    Map::Hairpin,
    Map::Listeners,
];

/// What the kernel should hold. [`Rules::change`] keeps it and says how to get there.
#[derive(Debug)]
pub struct Rules {
    table: String,
    services: BTreeMap<ServiceKey, Pieces>,
    /// Who wants an element, and as what. Two Services may claim one (an external IP, an address being
    /// reused); the first by name has it until it lets go.
    claims: BTreeMap<Element, Vec<(ServiceKey, String)>>,
    /// Shared chains stay when their last user goes, so that the next one needs elements only. There are a few
    /// for each number of endpoints that a Service has had. By name: its number in `shared-chains`, and its rules.
    shared: BTreeMap<String, (usize, Vec<String>)>,
    service_cidrs: Vec<Subnet>,
}

type Element = (Map, Family, String);

/// One step of the table.
#[derive(Debug, Default)]
pub struct Change {
    script: Script,
    /// Deletions first.
    edits: Vec<Edit>,
    /// UDP destinations whose tracked flows may lead to where nobody is.
    pub datagrams: Datagrams,
}

/// An element that comes or, without a value, goes.
#[derive(Debug)]
pub struct Edit {
    pub(crate) element: Element,
    pub(crate) value: Option<String>,
}

impl Change {
    /// The edits, unless chains or sets change as well.
    pub fn only_edits(&self) -> Option<&[Edit]> {
        (self.script == Script::default()).then_some(&self.edits)
    }

    /// All of it for `nft -f -`; empty if nothing has to change.
    pub fn transaction(&self, table: &str) -> String {
        self.script.finish(table, self.edits.iter().map(|edit| (&edit.element, edit.value.as_ref())))
    }
}

impl Rules {
    /// An empty table of that name, not yet in the kernel.
    pub fn new(table: &str, service_cidrs: Vec<Subnet>) -> Rules {
        let (services, claims, shared) = Default::default();
        Rules { table: table.to_owned(), services, claims, shared, service_cidrs }
    }

    /// Puts `changes` in place of what these Services had (`None`: gone).
    pub fn change(&mut self, changes: Vec<(ServiceKey, Option<Pieces>)>) -> Change {
        let mut change = Change::default();
        let mut touched: BTreeMap<Element, Option<String>> = BTreeMap::new();
        for (key, next) in changes {
            let mut next = next.unwrap_or_default();
            let last = self.services.remove(&key).unwrap_or_default();
            keep_numbers(&last, &mut next);
            note_datagrams(&last.datagrams, &next.datagrams, &mut change.datagrams);
            change.script.chains_and_sets(&self.table, &last, &next);
            self.share(&mut next, &mut change.script);
            let gone = last.elements.keys().filter(|element| !next.elements.contains_key(element));
            let new =
                next.elements.iter().filter(|(element, value)| last.elements.get(element) != Some(value));
            for element in gone.chain(new.map(|(element, _)| element)) {
                let claims = self.claims.entry(element.clone()).or_insert_with(|| Vec::with_capacity(1));
                touched.entry(element.clone()).or_insert_with(|| winner(claims).cloned());
                claims.retain(|(owner, _)| *owner != key);
                claims.extend(next.elements.get(element).map(|value| (key.clone(), value.clone())));
                if claims.is_empty() {
                    self.claims.remove(element);
                }
            }
            if next != Pieces::default() {
                self.services.insert(key, next);
            }
        }
        let mut additions = Vec::new();
        for (element, before) in touched {
            let after = self.claims.get(&element).and_then(|claims| winner(claims));
            if before.as_ref() == after {
                continue;
            }
            if before.is_some() {
                change.edits.push(Edit { element: element.clone(), value: None });
            }
            additions.extend(after.map(|value| Edit { element, value: Some(value.clone()) }));
        }
        change.edits.append(&mut additions);
        change
    }

    /// Takes over the shared chains of `pieces`, which from then on goes to them by number.
    fn share(&mut self, pieces: &mut Pieces, script: &mut Script) {
        for (chain, rules) in std::mem::take(&mut pieces.shared) {
            let number = self.shared.len();
            self.shared.entry(chain).or_insert_with_key(|chain| {
                script.shared_chain(&self.table, chain, number, &rules);
                (number, rules)
            });
        }
        let elements = std::mem::take(&mut pieces.elements).into_iter().map(|((map, family, key), value)| {
            match (map, value.strip_prefix("goto ").and_then(|chain| self.shared.get(chain))) {
                (Map::ServiceIps, Some((number, _))) => ((Map::SharedIps, family, key), number.to_string()),
                _ => ((map, family, key), value),
            }
        });
        pieces.elements = elements.collect();
    }

    /// Builds the whole table anew, whatever the kernel holds now.
    pub fn everything(&self) -> String {
        let mut script = Script::default();
        for (chain, (number, rules)) in &self.shared {
            script.shared_chain(&self.table, chain, *number, rules);
        }
        for pieces in self.services.values() {
            script.chains_and_sets(&self.table, &Pieces::default(), pieces);
        }
        let elements = self.claims.iter().map(|(element, claims)| (element, winner(claims)));
        base(&self.table, &self.service_cidrs) + &script.finish(&self.table, elements)
    }

    /// Every UDP destination: any flow may have begun while the table was not what it should be.
    pub fn datagrams(&self) -> Datagrams {
        // Backwards, so that the first by name has the last word.
        self.services.values().rev().flat_map(|pieces| pieces.datagrams.clone()).collect()
    }
}

fn winner(claims: &[(ServiceKey, String)]) -> Option<&String> {
    claims.iter().min().map(|(_, value)| value)
}

/// Renumbers the endpoints of `next` so that those which stay keep their element. Numbers have no gaps, so the
/// last endpoint takes the place of one that goes.
fn keep_numbers(last: &Pieces, next: &mut Pieces) {
    if last.elements.is_empty() {
        return;
    }
    let mut destinations: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for (element, value) in &mut next.elements {
        if let (Map::Endpoints | Map::PortEndpoints, family, key) = element {
            let destination = key.rsplit_once(" . ").map(|(destination, _number)| destination);
            destinations.entry((family, destination)).or_default().push((last.elements.get(element), value));
        }
    }
    for places in destinations.into_values() {
        let mut unplaced: BTreeSet<String> = places.iter().map(|(_, value)| String::clone(value)).collect();
        let mut free = Vec::new();
        for (before, place) in places {
            match before.and_then(|before| unplaced.take(before)) {
                Some(stays) => *place = stays,
                None => free.push(place),
            }
        }
        free.into_iter().zip(unplaced).for_each(|(place, endpoint)| *place = endpoint);
    }
}

fn note_datagrams(last: &Datagrams, next: &Datagrams, changed: &mut Datagrams) {
    for target in last.keys().chain(next.keys()).filter(|target| last.get(target) != next.get(target)) {
        changed.entry(target.clone()).or_default().extend(next.get(target).into_iter().flatten());
    }
}

/// The parts of a transaction, in the order nft needs: what is referred to exists before, and what goes
/// is referred to by nothing any more.
#[derive(Debug, Default, PartialEq)]
struct Script {
    declare: String,
    fill: String,
    empty: String,
    remove: String,
}

impl Script {
    fn chains_and_sets(&mut self, table: &str, last: &Pieces, next: &Pieces) {
        for (set, declaration) in &next.sets {
            // A set of the same name is the same: what cannot be changed about it is in the name.
            if !last.sets.contains_key(set) {
                self.declare += &format!("add set inet {table} {set} {{ {declaration} }}\n");
            }
        }
        for (chain, rules) in &next.chains {
            match last.chains.get(chain) {
                Some(before) if before == rules => continue,
                Some(_) => self.fill += &format!("flush chain inet {table} {chain}\n"),
                None => self.declare += &format!("add chain inet {table} {chain}\n"),
            }
            for rule in rules {
                self.fill += &format!("add rule inet {table} {chain} {rule}\n");
            }
        }
        for chain in last.chains.keys().filter(|chain| !next.chains.contains_key(*chain)) {
            self.drop_chain(table, chain);
        }
        for set in last.sets.keys().filter(|set| !next.sets.contains_key(*set)) {
            self.remove += &format!("delete set inet {table} {set}\n");
        }
    }

    fn shared_chain(&mut self, table: &str, chain: &str, number: usize, rules: &[String]) {
        self.fill += &format!("add element inet {table} shared-chains {{ {number} : goto {chain} }}\n");
        self.declare += &format!("add chain inet {table} {chain}\n");
        for rule in rules {
            self.fill += &format!("add rule inet {table} {chain} {rule}\n");
        }
    }

    fn drop_chain(&mut self, table: &str, chain: &str) {
        self.empty += &format!("flush chain inet {table} {chain}\n");
        self.remove += &format!("delete chain inet {table} {chain}\n");
    }

    fn finish<'a>(
        &self,
        table: &str,
        edits: impl Iterator<Item = (&'a Element, Option<&'a String>)>,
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
        text + &self.empty + &self.remove
    }
}

/// The table without any Service.
fn base(table: &str, service_cidrs: &[Subnet]) -> String {
    let mut text = nft::empty_table(table);
    text += &format!("add map inet {table} shared-chains {{ type mark : verdict; }}\n");
    for family in Family::BOTH {
        let types = |fields: &[Field]| {
            let names = fields.iter().map(|field| match field {
                Field::Address => family.address_type(),
                Field::Protocol => "inet_proto",
                Field::Port => "inet_service",
                Field::Mark => "mark",
            });
            names.collect::<Vec<_>>().join(" . ")
        };
        for map in MAPS {
            let (kind, types) = match map.layout() {
                (key, Value::Nothing) => ("set", types(key)),
                (key, Value::Verdict) => ("map", types(key) + " : verdict"),
                (key, Value::Fields(value)) => ("map", types(key) + " : " + &types(value)),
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
    // A reset where possible: an ICMP error that arrives while connect() still holds its socket is put
    // aside, and the client waits a second for its next attempt.
    text += &chain("refuse", "", &["meta l4proto tcp reject with tcp reset", "reject"]);
    text += &chain(
        "services",
        "",
        &[
            "ip daddr . meta l4proto . th dport vmap @service-ips-4",
            "ip6 daddr . meta l4proto . th dport vmap @service-ips-6",
            "ct mark set ip daddr . meta l4proto . th dport map @shared-ips-4 ct mark vmap @shared-chains",
            "ct mark set ip6 daddr . meta l4proto . th dport map @shared-ips-6 ct mark vmap @shared-chains",
            // 127.0.0.1 is left out: what would leave it has no way back.
            "meta nfproto ipv4 fib daddr type local ip daddr != 127.0.0.0/8 meta l4proto . th dport vmap @service-nodeports-4",
            "meta nfproto ipv6 fib daddr type local ip6 daddr != ::1 meta l4proto . th dport vmap @service-nodeports-6",
        ],
    );
    // Before kube-proxy (-100), which would send the node's own Services to their endpoints.
    text += &chain("nat-prerouting", "nat hook prerouting priority -110", &["jump services"]);
    text += &chain("nat-output", "nat hook output priority -110", &["jump services"]);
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
    // Only what found no Service above still has its first destination here.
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
    // Dropped, not refused: the Service may be a moment away, and the client's next attempt finds it.
    for cidr in service_cidrs {
        text += &format!("add rule inet {table} unknown {} daddr {cidr} drop\n", cidr.family().keyword());
    }
    for (name, hook) in [
        ("filter-forward", "filter hook forward priority -110"),
        ("filter-output", "filter hook output priority -90"),
    ] {
        text += &chain(
            name,
            hook,
            &["ct status dnat accept", "ct state new jump refused", "ct state new jump unknown"],
        );
    }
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
