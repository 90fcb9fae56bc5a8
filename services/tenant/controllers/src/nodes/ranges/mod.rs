//! Gives each node its block of pod addresses (node IPAM).

use std::collections::{BTreeSet, HashMap};
use std::net::Ipv4Addr;
use std::ops::Range;
use std::sync::Arc;

use api_reconcile::{Action, EventText, PatchKind, Plan};
use serde_json::json;

use crate::catalog::{ResourceId, res};
use crate::controller::{Change, ChangeKind, Controller, Key, Now};
use crate::convert;
use crate::world::World;

pub struct PodRanges {
    all: Range<u64>,
    block_bits: u8,
    /// What each node has or was offered: a write that seemed to fail may have been applied.
    taken: HashMap<Arc<str>, Range<u64>>,
    /// Nodes for which nothing was left.
    waiting: BTreeSet<Key>,
}

impl PodRanges {
    /// Blocks of `/block_bits` out of `cidr`. A block that doesn't fit into it leaves none to give.
    pub fn new(cidr: (Ipv4Addr, u8), block_bits: u8) -> PodRanges {
        let (taken, waiting) = Default::default();
        PodRanges { all: addresses(cidr.0, cidr.1), block_bits: block_bits.min(30), taken, waiting }
    }

    /// Nodes may come with ranges of their own, of any size.
    fn free(&self) -> Option<Range<u64>> {
        let size = 1 << (32 - self.block_bits);
        let mut taken: Vec<&Range<u64>> = self.taken.values().collect();
        taken.sort_unstable_by_key(|range| range.start);
        let mut start = self.all.start;
        for range in taken {
            if range.start < start + size {
                start = start.max(range.end.next_multiple_of(size));
            }
        }
        (start + size <= self.all.end).then_some(start..start + size)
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
        } else if let Some(range) = change.object.field("spec.podCIDR").and_then(|text| parse(text.as_str()?))
        {
            self.taken.insert(key.name, range);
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
        let Some(range) = self.taken.get(&key.name).cloned().or_else(|| self.free()) else {
            self.waiting.insert(key.clone());
            let text = EventText::normal(
                "CIDRNotAvailable",
                format!("Node {} status is now: CIDRNotAvailable", key.name),
            );
            return Plan::of(vec![Action::Event(convert::regarding(&resource.gvk, node), text)]);
        };
        let block = format!("{}/{}", Ipv4Addr::from(range.start as u32), self.block_bits);
        self.taken.insert(key.name.clone(), range);
        Plan::of(vec![Action::Patch {
            of: resource.gvr.clone(),
            subresource: None,
            namespace: None,
            name: key.name.to_string(),
            kind: PatchKind::Merge,
            patch: json!({"metadata": {"uid": node.header.uid.to_string()},
                "spec": {"podCIDR": block, "podCIDRs": [block]}}),
        }])
    }
}

fn parse(cidr: &str) -> Option<Range<u64>> {
    let (address, bits) = cidr.split_once('/')?;
    Some(addresses(address.parse().ok()?, bits.parse().ok()?))
}

fn addresses(address: Ipv4Addr, bits: u8) -> Range<u64> {
    let size = 1 << (32 - bits.min(32));
    let start = u64::from(u32::from(address)) / size * size;
    start..start + size
}

#[cfg(test)]
mod tests;
