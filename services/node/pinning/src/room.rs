//! Hands out what is free to the containers of one pod, in the order in which they start.
//!
//! What an init container was given stays the pod's, and goes first to the containers after it. So a pod holds no
//! more than the scheduler has counted for it, and can run its init containers again.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::settings::{Alignment, CpuOption, Scope};
use crate::topology::Memory;
use crate::{Ids, Machine};

/// The NUMA nodes of healthy devices, by resource and id. A device that names none is near to all.
pub type Devices = BTreeMap<String, BTreeMap<String, Ids>>;

/// What a container wants to itself.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Need {
    pub cpus: usize,
    /// Bytes, by resource.
    pub memory: BTreeMap<String, u64>,
    /// How many, by resource.
    pub devices: BTreeMap<String, usize>,
}

/// What a container has to itself for as long as its pod lives.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Grant {
    /// Empty: it runs in the shared pool.
    pub cpus: Ids,
    /// Empty: its memory may be anywhere.
    pub memory_nodes: Ids,
    /// Ids, by resource.
    pub devices: BTreeMap<String, Vec<String>>,
    /// Beyond what it takes over from init containers.
    memory: Memory,
}

/// Why a pod cannot run here, in upstream's words.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
pub enum Refusal {
    #[error("Resources cannot be allocated with Topology locality")]
    Topology,
    #[error("SMT Alignment Error: requested {0} cpus, which whole free cores do not add up to")]
    PartOfCore(usize),
    #[error("Allocate failed due to {0}, which is unexpected")]
    Failed(String),
}

/// What one pod can choose from.
pub struct Room<'a> {
    machine: &'a Machine,
    devices: &'a Devices,
    free: Stock,
    /// The part of `free` that init containers of this pod have had.
    reusable: Stock,
    /// The kernel does not say from which of a container's nodes it takes, so sets in use must not overlap.
    memory_sets: BTreeSet<Ids>,
}

#[derive(Default)]
struct Stock {
    cpus: Ids,
    memory: Memory,
    devices: Devices,
}

/// One resource of a need.
#[derive(Clone, Copy)]
enum Part<'a> {
    Cpus,
    Memory(&'a str),
    Devices(&'a str),
}

impl Refusal {
    /// For the pod's status.
    pub fn reason(&self) -> &'static str {
        match self {
            Refusal::Topology => "TopologyAffinityError",
            Refusal::PartOfCore(_) => "SMTAlignmentError",
            Refusal::Failed(_) => "UnexpectedAdmissionError",
        }
    }
}

impl<'a> Room<'a> {
    /// What the grants of `others` leave.
    pub fn new<'b>(
        machine: &'a Machine,
        devices: &'a Devices,
        others: impl Iterator<Item = &'b Grant>,
    ) -> Room<'a> {
        let (mut free, mut memory_sets) = (Stock::all(machine, devices), BTreeSet::new());
        free.cpus = &free.cpus - &machine.reserved_cpus;
        for grant in others {
            free.remove(grant);
            memory_sets.insert(grant.memory_nodes.clone());
        }
        if machine.settings.has(CpuOption::FullPcpusOnly) {
            let whole = machine.topology.cores.iter().filter(|core| core.is_subset(&free.cpus));
            free.cpus = whole.flat_map(|core| core.iter().copied()).collect();
        }
        Room { machine, devices, free, reusable: Stock::default(), memory_sets }
    }

    /// The NUMA nodes for all containers of a pod that needs `peak` at most, if the scope is `pod`.
    pub fn align_pod(&self, peak: &Need) -> Result<Option<Ids>, Refusal> {
        (self.machine.settings.topology_manager_scope == Scope::Pod).then(|| self.align(peak)).transpose()
    }

    /// The narrowest set of NUMA nodes that has all of `need` free; empty if any will do.
    pub fn align(&self, need: &Need) -> Result<Ids, Refusal> {
        let policy = self.machine.settings.topology_manager_policy;
        let is_placed = |name: &str| {
            self.devices.get(name).is_some_and(|all| all.values().any(|nodes| !nodes.is_empty()))
        };
        let devices = need.devices.iter().filter(|(name, _)| is_placed(name));
        let mut parts = Vec::from_iter(devices.map(|(name, count)| (Part::Devices(name), *count as u64)));
        parts.extend(need.memory.iter().map(|(name, bytes)| (Part::Memory(name), *bytes)));
        parts.extend((need.cpus > 0).then_some((Part::Cpus, need.cpus as u64)));
        if policy == Alignment::None || parts.is_empty() {
            return Ok(Ids::default());
        }
        let (sets, all) = (self.machine.node_sets(), Stock::all(self.machine, self.devices));
        let fits = |nodes: &&Ids| {
            parts.iter().all(|&(part, amount)| self.has(part, amount, nodes))
                && (need.memory.is_empty() || self.may_pin_memory(nodes))
        };
        // Taking over memory is not worth a set so wide that the policy refuses it.
        let width = |nodes: &Ids| (policy != Alignment::BestEffort).then_some(nodes.len());
        let found = sets
            .iter()
            .filter(fits)
            .min_by_key(|nodes| (width(nodes), Reverse(self.reused_bytes(need, nodes))));
        // Upstream's "preferred": no resource would do with fewer nodes on an empty machine.
        let is_preferred = |nodes: &&Ids| {
            let mut narrower = sets.iter().take_while(|set| set.len() < nodes.len());
            !narrower
                .any(|set| parts.iter().any(|&(part, amount)| all.within(self.machine, part, set) >= amount))
        };
        match policy {
            Alignment::None | Alignment::BestEffort => Ok(found.cloned().unwrap_or_default()),
            Alignment::Restricted => found.filter(is_preferred).cloned().ok_or(Refusal::Topology),
            Alignment::SingleNumaNode => {
                found.filter(|nodes| nodes.len() == 1).cloned().ok_or(Refusal::Topology)
            }
        }
    }

    /// For `count` devices near `nodes`: those that must be among them, and those that the rest is chosen from.
    pub fn candidates(&self, resource: &str, count: usize, nodes: &Ids) -> (Vec<String>, Vec<String>) {
        let mut ranks = BTreeMap::<_, Vec<String>>::new();
        for (id, own) in self.free.devices.get(resource).into_iter().flatten() {
            let is_reusable = self.reusable.devices.get(resource).is_some_and(|all| all.contains_key(id));
            ranks.entry((!is_reusable, !is_near(own, nodes))).or_default().push(id.clone());
        }
        let mut certain = Vec::new();
        for rank in ranks.into_values() {
            if certain.len() + rank.len() >= count {
                return (certain, rank);
            }
            certain.extend(rank);
        }
        (certain, Vec::new())
    }

    /// Grants the next container its `need`, from `nodes` as far as they go. `wishes` are the devices that plug-ins
    /// prefer, by resource; `ends` is true of an init container that is no sidecar.
    pub fn take(
        &mut self,
        need: &Need,
        nodes: &Ids,
        wishes: &BTreeMap<String, Vec<String>>,
        ends: bool,
    ) -> Result<Grant, Refusal> {
        let mut grant = Grant { cpus: self.choose_cpus(need.cpus, nodes)?, ..Grant::default() };
        for (resource, &count) in &need.devices {
            let (mut ids, mut others) = self.candidates(resource, count, nodes);
            others.sort_by_cached_key(|id| !wishes.get(resource).is_some_and(|wished| wished.contains(id)));
            ids.extend(others);
            if ids.len() < count {
                return Err(Refusal::Failed(format!(
                    "requested number of devices unavailable for {resource}. Requested: {count}, Available: {}",
                    ids.len()
                )));
            }
            ids.truncate(count);
            grant.devices.insert(resource.clone(), ids);
        }
        if !need.memory.is_empty() {
            grant.memory_nodes = self.choose_memory_nodes(need, nodes)?;
            self.memory_sets.insert(grant.memory_nodes.clone());
        }
        if ends {
            self.reusable.cpus.extend(grant.cpus.iter());
            for (resource, ids) in &grant.devices {
                let placed = ids.iter().map(|id| (id.clone(), self.devices[resource][id].clone()));
                self.reusable.devices.entry(resource.clone()).or_default().extend(placed);
            }
        } else {
            self.free.remove(&grant);
            self.reusable.remove(&grant);
        }
        for (resource, &bytes) in &need.memory {
            grant
                .memory
                .insert(resource.clone(), self.take_memory(resource, bytes, &grant.memory_nodes, ends));
        }
        Ok(grant)
    }

    fn choose_cpus(&self, count: usize, nodes: &Ids) -> Result<Ids, Refusal> {
        let (topology, free, reusable) = (&self.machine.topology, &self.free.cpus, &self.reusable.cpus);
        let (near, mut cpus) = (topology.cpus_of(nodes), Ids::default());
        for from in [&(reusable & &near), reusable, &(free & &near), free] {
            let more = topology.pack(&(from - &cpus), count - cpus.len());
            cpus.extend(more.iter());
        }
        let splits_core =
            topology.cores.iter().any(|core| !core.is_subset(&cpus) && !core.is_disjoint(&cpus));
        if self.machine.settings.has(CpuOption::FullPcpusOnly) && (splits_core || cpus.len() < count) {
            return Err(Refusal::PartOfCore(count));
        }
        if cpus.len() < count {
            return Err(Refusal::Failed(format!(
                "not enough cpus available to satisfy request: requested={count}, available={}",
                cpus.len()
            )));
        }
        Ok(cpus)
    }

    fn choose_memory_nodes(&self, need: &Need, near: &Ids) -> Result<Ids, Refusal> {
        let fits = |nodes: &Ids| {
            let has = |(name, bytes): (&String, &u64)| {
                self.free.within(self.machine, Part::Memory(name), nodes) >= *bytes
            };
            self.may_pin_memory(nodes) && need.memory.iter().all(has)
        };
        let rank = |nodes: &Ids| (!nodes.is_superset(near), Reverse(self.reused_bytes(need, nodes)));
        let found = self.machine.node_sets().into_iter().filter(fits).min_by_key(rank);
        found.ok_or_else(|| Refusal::Failed("no set of NUMA nodes having enough memory free".into()))
    }

    /// How much of `need` the pod holds on `nodes` already, from its init containers.
    fn reused_bytes(&self, need: &Need, nodes: &Ids) -> u64 {
        let held = |name: &str| self.reusable.within(self.machine, Part::Memory(name), nodes);
        need.memory.iter().map(|(name, bytes)| held(name).min(*bytes)).sum()
    }

    /// Gives, by node, how much more the pod holds now.
    fn take_memory(&mut self, resource: &str, mut bytes: u64, nodes: &Ids, ends: bool) -> BTreeMap<u16, u64> {
        let mut more = BTreeMap::new();
        for &node in nodes.iter() {
            let (free, reusable) = (self.free.bytes(resource, node), self.reusable.bytes(resource, node));
            let part = bytes.min(*free);
            bytes -= part;
            more.insert(node, part.saturating_sub(*reusable));
            (*free, *reusable) = if ends {
                (*free, part.max(*reusable))
            } else {
                (*free - part, reusable.saturating_sub(part))
            };
        }
        more
    }

    /// Whether `nodes` have that much free, without passing over what init containers have had elsewhere.
    fn has(&self, part: Part<'_>, amount: u64, nodes: &Ids) -> bool {
        let everywhere = self.machine.topology.nodes.keys().copied().collect();
        let reusable = |nodes| self.reusable.within(self.machine, part, nodes).min(amount);
        self.free.within(self.machine, part, nodes) >= amount
            && (matches!(part, Part::Memory(_)) || reusable(nodes) == reusable(&everywhere))
    }

    fn may_pin_memory(&self, nodes: &Ids) -> bool {
        self.memory_sets.iter().all(|used| used == nodes || used.is_disjoint(nodes))
    }
}

impl Stock {
    fn all(machine: &Machine, devices: &Devices) -> Stock {
        Stock {
            cpus: machine.topology.cpus(),
            memory: machine.topology.memory.clone(),
            devices: devices.clone(),
        }
    }

    fn within(&self, machine: &Machine, part: Part<'_>, nodes: &Ids) -> u64 {
        match part {
            Part::Cpus => (&self.cpus & &machine.topology.cpus_of(nodes)).len() as u64,
            Part::Memory(name) => nodes.iter().filter_map(|node| self.memory.get(name)?.get(node)).sum(),
            Part::Devices(name) => {
                self.devices.get(name).into_iter().flatten().filter(|(_, own)| is_near(own, nodes)).count()
                    as u64
            }
        }
    }

    fn remove(&mut self, grant: &Grant) {
        self.cpus = &self.cpus - &grant.cpus;
        for (resource, ids) in &grant.devices {
            self.devices.entry(resource.clone()).or_default().retain(|id, _| !ids.contains(id));
        }
        for (resource, nodes) in &grant.memory {
            for (&node, &bytes) in nodes {
                let left = self.bytes(resource, node);
                *left = left.saturating_sub(bytes);
            }
        }
    }

    fn bytes(&mut self, resource: &str, node: u16) -> &mut u64 {
        self.memory.entry(resource.to_owned()).or_default().entry(node).or_default()
    }
}

fn is_near(device: &Ids, nodes: &Ids) -> bool {
    device.is_empty() || nodes.is_empty() || !device.is_disjoint(nodes)
}
