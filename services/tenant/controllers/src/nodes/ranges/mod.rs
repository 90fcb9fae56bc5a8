//! Gives each node its block of pod addresses (node IPAM); in a dual-stack cluster one of each family, or none.

use std::collections::{BTreeSet, HashMap};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use api_machinery::Object;
use api_reconcile::{Action, EventText, PatchKind, Plan};
use ipnet::IpNet;
use serde_json::json;

use crate::catalog::{ResourceId, res};
use crate::controller::{Change, ChangeKind, Controller, Key, Now};
use crate::convert;
use crate::world::World;

/// Every cluster's pod ranges, which nodes know too, and the prefix of a node's block: 256 blocks in each family.
const IPV4: (IpNet, u8) = (IpNet::new_assert(IpAddr::V4(Ipv4Addr::new(10, 244, 0, 0)), 16), 24);
const IPV6: (IpNet, u8) =
    (IpNet::new_assert(IpAddr::V6(Ipv6Addr::new(0xfd52, 0x10, 0x244, 0, 0, 0, 0, 0)), 56), 64);

pub struct PodRanges {
    cidrs: Vec<(IpNet, u8)>,
    /// What each node has or was offered: a write that seemed to fail may have been applied.
    taken: HashMap<Arc<str>, Vec<IpNet>>,
    /// Nodes for which nothing was left.
    waiting: BTreeSet<Key>,
}

impl PodRanges {
    /// With the ranges that every cluster has.
    pub fn of_cluster(dual_stack: bool) -> PodRanges {
        PodRanges::new(if dual_stack { vec![IPV4, IPV6] } else { vec![IPV4] })
    }

    /// For each family, its range and the prefix length of a node's block. A block that doesn't fit into its range
    /// leaves none to give.
    fn new(cidrs: Vec<(IpNet, u8)>) -> PodRanges {
        PodRanges { cidrs, taken: HashMap::new(), waiting: BTreeSet::new() }
    }

    /// The first free block of each range. Nodes may come with ranges of their own, of any size.
    fn free(&self) -> Option<Vec<IpNet>> {
        let mut taken: Vec<&IpNet> = self.taken.values().flatten().collect();
        taken.sort_unstable_by_key(|range| range.network());
        let first_free = |(cidr, bits): &(IpNet, u8)| {
            let mut taken = taken.iter().peekable();
            cidr.subnets(*bits).ok()?.find(|block| {
                while taken.next_if(|range| range.broadcast() < block.network()).is_some() {}
                taken.peek().is_none_or(|range| range.network() > block.broadcast())
            })
        };
        self.cidrs.iter().map(first_free).collect()
    }
}

impl Controller for PodRanges {
    fn name(&self) -> &'static str {
        "node-controller"
    }
    fn source(&self) -> &'static str {
        "cidrAllocator"
    }
    fn resources(&self) -> &'static [ResourceId] {
        &[res::NODES]
    }

    fn concerns(&mut self, _world: &World, change: &Change<'_>, _now: Now, wake: &mut dyn FnMut(Key)) {
        let key = Key::of(res::NODES, change.object);
        if change.kind == ChangeKind::Gone {
            self.waiting.remove(&key);
            if self.taken.remove(&key.name).is_some() {
                std::mem::take(&mut self.waiting).into_iter().for_each(wake);
            }
        } else if let Some(ranges) = ranges_of(change.object) {
            self.taken.insert(key.name, ranges);
        } else if !self.waiting.contains(&key) {
            wake(key);
        }
    }

    fn plan(&mut self, world: &World, key: &Key, _now: Now) -> Plan {
        let Some(node) = world.at(key) else { return Plan::nothing() };
        if node.field("spec.podCIDR").is_some_and(|range| range != "") || world.is_deleting(node) {
            return Plan::nothing();
        }
        let resource = world.catalog().get(res::NODES);
        let Some(ranges) = self.taken.get(&key.name).cloned().or_else(|| self.free()) else {
            self.waiting.insert(key.clone());
            let text = EventText::normal(
                "CIDRNotAvailable",
                format!("Node {} status is now: CIDRNotAvailable", key.name),
            );
            return Plan::of(vec![Action::Event(convert::regarding(&resource.gvk, node), text)]);
        };
        let blocks: Vec<String> = ranges.iter().map(IpNet::to_string).collect();
        self.taken.insert(key.name.clone(), ranges);
        Plan::of(vec![Action::Patch {
            of: resource.gvr.clone(),
            subresource: None,
            namespace: None,
            name: key.name.to_string(),
            kind: PatchKind::Merge,
            patch: json!({"metadata": {"uid": node.header.uid.to_string()},
                "spec": {"podCIDR": blocks.first(), "podCIDRs": blocks}}),
        }])
    }
}

/// `None` for a node that has none yet.
fn ranges_of(node: &Object) -> Option<Vec<IpNet>> {
    let all = node.field("spec.podCIDRs").unwrap_or_else(|| json!([node.field("spec.podCIDR")]));
    let ranges: Vec<IpNet> = all.as_array()?.iter().filter_map(|one| one.as_str()?.parse().ok()).collect();
    (!ranges.is_empty()).then_some(ranges)
}

#[cfg(test)]
mod tests;
