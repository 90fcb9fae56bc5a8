//! The table as a value, and the transaction that leads from one to the next.

use std::collections::{BTreeMap, BTreeSet};

use node_network::nft;

pub(crate) const TABLE: &str = "roadstead-policies";

#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum Chain {
    Prerouting,
    Input,
    Forward,
    FromPods,
    ToPods,
    Admin(Way),
    Baseline(Way),
}

/// Of a connection, as a pod of this node sees it.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum Way {
    In,
    Out,
    ToNode,
}

impl Chain {
    /// Chains on a hook are named after it.
    pub fn name(self) -> &'static str {
        match self {
            Chain::Prerouting => "prerouting",
            Chain::Input => "input",
            Chain::Forward => "forward",
            Chain::FromPods => "from-pods",
            Chain::ToPods => "to-pods",
            Chain::Admin(Way::In) => "admin-in",
            Chain::Admin(Way::Out) => "admin-out",
            Chain::Admin(Way::ToNode) => "admin-to-node",
            Chain::Baseline(Way::In) => "baseline-in",
            Chain::Baseline(Way::Out) => "baseline-out",
            Chain::Baseline(Way::ToNode) => "baseline-to-node",
        }
    }
}

/// Without rules, there is no table.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct Ruleset {
    rules: Vec<(Chain, String)>,
    pub sets: BTreeMap<String, Set>,
}

#[derive(Debug, PartialEq)]
pub(crate) struct Set {
    pub types: String,
    pub elements: BTreeSet<String>,
}

impl Ruleset {
    pub fn rule(&mut self, chain: Chain, rule: impl Into<String>) {
        self.rules.push((chain, rule.into()));
    }

    pub fn is_empty(&self) -> bool {
        self.rules.is_empty()
    }

    /// What turns `present` into this; `None` if the kernel may hold anything.
    pub fn transaction(&self, present: Option<&Ruleset>) -> String {
        match present {
            Some(present) if present == self => String::new(),
            _ if self.is_empty() => nft::no_table(TABLE),
            Some(present) if !present.is_empty() => self.difference(present),
            _ => empty_chains() + &self.difference(&Ruleset::default()),
        }
    }

    fn difference(&self, present: &Ruleset) -> String {
        let (mut text, none) = (String::new(), BTreeSet::new());
        for (name, set) in &self.sets {
            let before = present.sets.get(name).map(|set| &set.elements);
            if before.is_none() {
                text += &format!("add set inet {TABLE} {name} {{ type {}; }}\n", set.types);
            }
            let before = before.unwrap_or(&none);
            text += &nft::elements("delete", TABLE, name, &Vec::from_iter(before.difference(&set.elements)));
            text += &nft::elements("add", TABLE, name, &Vec::from_iter(set.elements.difference(before)));
        }
        if self.rules != present.rules {
            text += &format!("flush table inet {TABLE}\n");
            for (chain, rule) in &self.rules {
                text += &format!("add rule inet {TABLE} {} {rule}\n", chain.name());
            }
        }
        for name in present.sets.keys().filter(|name| !self.sets.contains_key(*name)) {
            text += &format!("delete set inet {TABLE} {name}\n");
        }
        text
    }
}

fn empty_chains() -> String {
    let mut text = nft::empty_table(TABLE);
    for name in [Chain::Prerouting, Chain::Input, Chain::Forward].map(Chain::name) {
        text += &format!("add chain inet {TABLE} {name} {{ type filter hook {name} priority filter; }}\n");
    }
    let tiers = [Way::In, Way::Out, Way::ToNode]
        .into_iter()
        .flat_map(|way| [Chain::Admin(way), Chain::Baseline(way)]);
    for name in tiers.chain([Chain::FromPods, Chain::ToPods]).map(Chain::name) {
        text += &format!("add chain inet {TABLE} {name}\n");
    }
    text
}
