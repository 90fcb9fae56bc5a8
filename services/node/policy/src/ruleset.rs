//! The nftables table as a value, and the transaction that changes one ruleset into another.

use std::collections::{BTreeMap, BTreeSet};

use node_network::nft;

use crate::model::ObjectKey;

pub(crate) const TABLE: &str = "roadstead-policies";

#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum PolicyChain {
    Prerouting,
    Input,
    Forward,
    Output,
    FromPods,
    ToPods,
    Admin(TrafficPath),
    Baseline(TrafficPath),
}

/// The path of a connection, from the view of a pod on this node.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum TrafficPath {
    Ingress,
    Egress,
    ToNode,
}

impl PolicyChain {
    /// Returns the chain's name. Base chains are named after their hook.
    pub fn name(self) -> &'static str {
        match self {
            PolicyChain::Prerouting => "prerouting",
            PolicyChain::Input => "input",
            PolicyChain::Forward => "forward",
            PolicyChain::Output => "output",
            PolicyChain::FromPods => "from-pods",
            PolicyChain::ToPods => "to-pods",
            PolicyChain::Admin(TrafficPath::Ingress) => "admin-in",
            PolicyChain::Admin(TrafficPath::Egress) => "admin-out",
            PolicyChain::Admin(TrafficPath::ToNode) => "admin-to-node",
            PolicyChain::Baseline(TrafficPath::Ingress) => "baseline-in",
            PolicyChain::Baseline(TrafficPath::Egress) => "baseline-out",
            PolicyChain::Baseline(TrafficPath::ToNode) => "baseline-to-node",
        }
    }
}

/// The content of the table. A ruleset without rules means that there is no table.
#[derive(Debug, Default, PartialEq)]
pub struct Ruleset {
    rules: Vec<(PolicyChain, String)>,
    pub(crate) sets: BTreeMap<String, NftSet>,
    /// The policies whose rules exceed a limit, and are left out.
    pub rejected: BTreeSet<ObjectKey>,
    /// The policies whose sets exceed a limit, and lack the pods of some namespaces.
    pub truncated: BTreeSet<ObjectKey>,
}

#[derive(Debug, PartialEq)]
pub(crate) struct NftSet {
    pub types: String,
    pub elements: BTreeSet<String>,
}

impl Ruleset {
    pub(crate) fn add_rule(&mut self, chain: PolicyChain, rule: impl Into<String>) {
        self.rules.push((chain, rule.into()));
    }

    pub fn is_empty(&self) -> bool {
        self.rules.is_empty()
    }

    /// Returns the nft script that changes `current` into this ruleset. Pass `None` if the kernel's state is
    /// unknown.
    pub fn transaction(&self, current: Option<&Ruleset>) -> String {
        match current {
            Some(current) if current == self => String::new(),
            _ if self.is_empty() => nft::delete_table(TABLE),
            Some(current) if !current.is_empty() => self.diff_script(current),
            _ => empty_chains() + &self.diff_script(&Ruleset::default()),
        }
    }

    fn diff_script(&self, current: &Ruleset) -> String {
        let mut text = String::new();
        let no_elements = BTreeSet::new();
        for (name, set) in &self.sets {
            let existing = current.sets.get(name).map(|set| &set.elements);
            if existing.is_none() {
                text += &format!("add set inet {TABLE} {name} {{ type {}; }}\n", set.types);
            }
            let existing = existing.unwrap_or(&no_elements);
            text +=
                &nft::elements("delete", TABLE, name, &Vec::from_iter(existing.difference(&set.elements)));
            text += &nft::elements("add", TABLE, name, &Vec::from_iter(set.elements.difference(existing)));
        }
        if self.rules != current.rules {
            text += &format!("flush table inet {TABLE}\n");
            for (chain, rule) in &self.rules {
                text += &format!("add rule inet {TABLE} {} {rule}\n", chain.name());
            }
        }
        for name in current.sets.keys().filter(|name| !self.sets.contains_key(*name)) {
            text += &format!("delete set inet {TABLE} {name}\n");
        }
        text
    }
}

fn empty_chains() -> String {
    let mut text = nft::empty_table(TABLE);
    // The priority is before the point at which `node_network::firewall` starts to count the drops of other programs.
    let hooks = [PolicyChain::Prerouting, PolicyChain::Input, PolicyChain::Forward, PolicyChain::Output];
    for name in hooks.map(PolicyChain::name) {
        text +=
            &format!("add chain inet {TABLE} {name} {{ type filter hook {name} priority filter - 10; }}\n");
    }
    let tiers = [TrafficPath::Ingress, TrafficPath::Egress, TrafficPath::ToNode]
        .into_iter()
        .flat_map(|path| [PolicyChain::Admin(path), PolicyChain::Baseline(path)]);
    for name in tiers.chain([PolicyChain::FromPods, PolicyChain::ToPods]).map(PolicyChain::name) {
        text += &format!("add chain inet {TABLE} {name}\n");
    }
    text
}
