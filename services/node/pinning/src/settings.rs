//! What the node's owner has set, by the names of upstream's KubeletConfiguration, and what that leaves for pods.

use std::collections::BTreeMap;

use api_machinery::Quantity;
use serde::{Deserialize, Serialize};

use crate::{Grant, Ids, Topology};

/// Every set of NUMA nodes is tried for a container; upstream draws the line at the same number.
const NUMA_NODES_MAX: usize = 8;

/// By default nothing is pinned and nothing aligned.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Settings {
    cpu_manager_policy: Policy,
    cpu_manager_policy_options: BTreeMap<CpuOption, String>,
    /// No container gets these to itself. Their number replaces `systemReserved.cpu`.
    #[serde(rename = "reservedSystemCPUs")]
    pub reserved_system_cpus: Ids,
    memory_manager_policy: Policy,
    reserved_memory: Vec<ReservedMemory>,
    pub(crate) topology_manager_policy: Alignment,
    pub(crate) topology_manager_scope: Scope,
}

/// Upstream spells the CPU manager's in lower case, and the memory manager's not.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
enum Policy {
    #[default]
    #[serde(alias = "none")]
    None,
    #[serde(alias = "static")]
    Static,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum CpuOption {
    /// No two containers on threads of one core (KEP-2625).
    FullPcpusOnly,
    /// Reserved CPUs are not part of the shared pool either (KEP-4540).
    StrictCpuReservation,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct ReservedMemory {
    numa_node: u16,
    limits: BTreeMap<String, String>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Alignment {
    #[default]
    None,
    BestEffort,
    Restricted,
    SingleNumaNode,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Scope {
    #[default]
    Container,
    Pod,
}

/// A topology less what is reserved. The default one serves settings that need no topology.
#[derive(Debug, Clone, Default)]
pub struct Machine {
    pub(crate) settings: Settings,
    pub(crate) topology: Topology,
    pub(crate) reserved_cpus: Ids,
}

impl Settings {
    /// The CPU manager's policy is `static`.
    pub fn pins_cpus(&self) -> bool {
        self.cpu_manager_policy == Policy::Static
    }

    /// The memory manager's policy is `Static`.
    pub fn pins_memory(&self) -> bool {
        self.memory_manager_policy == Policy::Static
    }

    /// Whether any choice depends on the machine's layout.
    pub fn needs_topology(&self) -> bool {
        self.pins_cpus() || self.chooses_nodes()
    }

    pub(crate) fn has(&self, option: CpuOption) -> bool {
        self.cpu_manager_policy_options.get(&option).is_some_and(|value| value == "true")
    }

    fn chooses_nodes(&self) -> bool {
        self.pins_memory() || self.topology_manager_policy != Alignment::None
    }
}

impl Machine {
    /// The two amounts are the node's capacity less its allocatable. `Err` says in one line what does not fit.
    pub fn new(
        settings: Settings,
        mut topology: Topology,
        kept_cpu_millis: u64,
        kept_memory_bytes: u64,
    ) -> Result<Machine, String> {
        if settings.cpu_manager_policy_options.values().any(|value| value.parse::<bool>().is_err()) {
            return Err("values of cpuManagerPolicyOptions must be \"true\" or \"false\"".into());
        }
        if settings.chooses_nodes() && topology.nodes.len() > NUMA_NODES_MAX {
            return Err(format!("memory and topology managers support {NUMA_NODES_MAX} NUMA nodes at most"));
        }
        let (cpus, mut reserved_cpus) = (topology.cpus(), settings.reserved_system_cpus.clone());
        if !reserved_cpus.is_subset(&cpus) {
            return Err(format!("reservedSystemCPUs {reserved_cpus} are not among the node's CPUs {cpus}"));
        }
        if reserved_cpus.is_empty() {
            reserved_cpus = topology.pack(&cpus, kept_cpu_millis.div_ceil(1000) as usize);
        }
        if settings.pins_cpus() && reserved_cpus.is_empty() {
            return Err("cpuManagerPolicy static needs reservedSystemCPUs or systemReserved.cpu".into());
        }
        let mut reserved_bytes = 0;
        for ReservedMemory { numa_node, limits } in &settings.reserved_memory {
            for (resource, text) in limits {
                let bytes = Quantity::parse(text).ok().and_then(|amount| u64::try_from(amount.value()).ok());
                let there = topology.memory.get_mut(resource).and_then(|nodes| nodes.get_mut(numa_node));
                let Some((bytes, there)) = bytes.zip(there).filter(|(bytes, there)| bytes <= there) else {
                    return Err(format!(
                        "reservedMemory: NUMA node {numa_node} does not have {text} of {resource}"
                    ));
                };
                *there -= bytes;
                reserved_bytes += if resource == "memory" { bytes } else { 0 };
            }
        }
        if settings.pins_memory() && reserved_bytes != kept_memory_bytes {
            return Err(format!(
                "reservedMemory must add up to systemReserved and evictionHard: {kept_memory_bytes} bytes, not {reserved_bytes}"
            ));
        }
        Ok(Machine { settings, topology, reserved_cpus })
    }

    /// The CPUs of all containers that have none to themselves. Never empty, which a runtime would read as "all":
    /// even a strict reservation gives way when nothing else is left.
    pub fn shared_pool<'a>(&self, grants: impl Iterator<Item = &'a Grant>) -> Ids {
        let mut pool =
            grants.fold(&self.topology.cpus() - &self.reserved_cpus, |pool, grant| &pool - &grant.cpus);
        if pool.is_empty() || !self.settings.has(CpuOption::StrictCpuReservation) {
            pool.extend(self.reserved_cpus.iter());
        }
        pool
    }

    /// Every set of NUMA nodes, the narrowest first.
    pub(crate) fn node_sets(&self) -> Vec<Ids> {
        let nodes = || self.topology.nodes.keys().enumerate();
        let set = |bits: usize| {
            nodes().filter(|(place, _)| bits >> place & 1 == 1).map(|(_, node)| *node).collect()
        };
        let mut sets: Vec<Ids> = (1..1 << nodes().len()).map(set).collect();
        sets.sort_by_key(|set| set.len());
        sets
    }
}
