//! Pinning settings, named as in upstream's KubeletConfiguration, and the resources they leave for pods.

use std::collections::BTreeMap;

use api_machinery::Quantity;
use serde::{Deserialize, Serialize};

use crate::{ExclusiveGrant, IdSet, MachineTopology};

/// Maximum number of NUMA nodes, because every subset is tried for each container. Upstream has the same
/// limit.
const MAX_NUMA_NODES: usize = 8;

/// Settings of the CPU, memory and topology managers. By default nothing is pinned or aligned.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct PinningSettings {
    cpu_manager_policy: ManagerPolicy,
    cpu_manager_policy_options: BTreeMap<CpuOption, String>,
    /// CPUs that are never allocated exclusively. Their number replaces `systemReserved.cpu`.
    #[serde(rename = "reservedSystemCPUs")]
    pub reserved_system_cpus: IdSet,
    memory_manager_policy: ManagerPolicy,
    reserved_memory: Vec<ReservedMemory>,
    pub(crate) topology_manager_policy: TopologyPolicy,
    pub(crate) topology_manager_scope: TopologyScope,
}

/// A manager's policy. Upstream writes the CPU manager's policy in lower case and capitalizes the memory
/// manager's.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
enum ManagerPolicy {
    #[default]
    #[serde(alias = "none")]
    None,
    #[serde(alias = "static")]
    Static,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum CpuOption {
    /// Allocates whole cores only, so that containers do not share a core (KEP-2625).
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
pub(crate) enum TopologyPolicy {
    #[default]
    None,
    BestEffort,
    Restricted,
    SingleNumaNode,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum TopologyScope {
    #[default]
    Container,
    Pod,
}

/// A machine's topology minus the reserved CPUs and memory. The default value suffices for settings that need
/// no topology.
#[derive(Debug, Clone, Default)]
pub struct PinningMachine {
    pub(crate) settings: PinningSettings,
    pub(crate) topology: MachineTopology,
    pub(crate) reserved_cpus: IdSet,
}

impl PinningSettings {
    /// The CPU manager's policy is `static`.
    pub fn pins_cpus(&self) -> bool {
        self.cpu_manager_policy == ManagerPolicy::Static
    }

    /// The memory manager's policy is `Static`.
    pub fn pins_memory(&self) -> bool {
        self.memory_manager_policy == ManagerPolicy::Static
    }

    /// Returns true if any allocation depends on the machine's topology.
    pub fn needs_topology(&self) -> bool {
        self.pins_cpus() || self.selects_numa_nodes()
    }

    pub(crate) fn has_cpu_option(&self, option: CpuOption) -> bool {
        self.cpu_manager_policy_options.get(&option).is_some_and(|value| value == "true")
    }

    fn selects_numa_nodes(&self) -> bool {
        self.pins_memory() || self.topology_manager_policy != TopologyPolicy::None
    }
}

impl PinningMachine {
    /// Applies `settings` to `topology`. The two reserved amounts are the node's capacity minus its
    /// allocatable.
    ///
    /// # Errors
    /// Returns a one-line message if the settings are invalid or do not fit the machine.
    pub fn new(
        settings: PinningSettings,
        mut topology: MachineTopology,
        reserved_cpu_millis: u64,
        reserved_memory_bytes: u64,
    ) -> Result<PinningMachine, String> {
        if settings.cpu_manager_policy_options.values().any(|value| value.parse::<bool>().is_err()) {
            return Err("values of cpuManagerPolicyOptions must be \"true\" or \"false\"".into());
        }
        if settings.selects_numa_nodes() && topology.nodes.len() > MAX_NUMA_NODES {
            return Err(format!("memory and topology managers support {MAX_NUMA_NODES} NUMA nodes at most"));
        }
        let (cpus, mut reserved_cpus) = (topology.cpus(), settings.reserved_system_cpus.clone());
        if !reserved_cpus.is_subset(&cpus) {
            return Err(format!("reservedSystemCPUs {reserved_cpus} are not among the node's CPUs {cpus}"));
        }
        if reserved_cpus.is_empty() {
            reserved_cpus = topology.take_packed(&cpus, reserved_cpu_millis.div_ceil(1000) as usize);
        }
        if settings.pins_cpus() && reserved_cpus.is_empty() {
            return Err("cpuManagerPolicy static needs reservedSystemCPUs or systemReserved.cpu".into());
        }
        let mut reserved_bytes = 0;
        for ReservedMemory { numa_node, limits } in &settings.reserved_memory {
            for (resource, text) in limits {
                let bytes = Quantity::parse(text).ok().and_then(|amount| u64::try_from(amount.value()).ok());
                let available = topology.memory.get_mut(resource).and_then(|nodes| nodes.get_mut(numa_node));
                let Some((bytes, available)) =
                    bytes.zip(available).filter(|(bytes, available)| bytes <= available)
                else {
                    return Err(format!(
                        "reservedMemory: NUMA node {numa_node} does not have {text} of {resource}"
                    ));
                };
                *available -= bytes;
                reserved_bytes += if resource == "memory" { bytes } else { 0 };
            }
        }
        if settings.pins_memory() && reserved_bytes != reserved_memory_bytes {
            return Err(format!(
                "reservedMemory must add up to systemReserved and evictionHard: {reserved_memory_bytes} bytes, not {reserved_bytes}"
            ));
        }
        Ok(PinningMachine { settings, topology, reserved_cpus })
    }

    /// Returns the CPUs shared by all containers without exclusive CPUs. The set is never empty, because a
    /// runtime would read that as "all". If nothing else is left, reserved CPUs are included even with strict
    /// reservation.
    pub fn shared_pool<'a>(&self, grants: impl Iterator<Item = &'a ExclusiveGrant>) -> IdSet {
        let mut pool =
            grants.fold(&self.topology.cpus() - &self.reserved_cpus, |pool, grant| &pool - &grant.cpus);
        if pool.is_empty() || !self.settings.has_cpu_option(CpuOption::StrictCpuReservation) {
            pool.extend(self.reserved_cpus.iter());
        }
        pool
    }

    /// Returns all non-empty sets of NUMA nodes, smallest first.
    pub(crate) fn node_sets(&self) -> Vec<IdSet> {
        let nodes = || self.topology.nodes.keys().enumerate();
        let set = |bits: usize| {
            nodes().filter(|(index, _)| bits >> index & 1 == 1).map(|(_, node)| *node).collect()
        };
        let mut sets: Vec<IdSet> = (1..1 << nodes().len()).map(set).collect();
        sets.sort_by_key(|set| set.len());
        sets
    }
}
