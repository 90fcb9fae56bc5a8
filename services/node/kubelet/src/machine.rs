//! How the kubelet looks after its machine: what is kept from pods, when they are evicted, when images go.
//!
//! The section `machine` of a node's configuration. Names are those of upstream's KubeletConfiguration.

use std::collections::BTreeMap;
use std::time::Duration;

use jiff::SignedDuration;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use node_volumes::quantity;
use serde::{Deserialize, Serialize};

use crate::config::Capacity;
use crate::eviction::thresholds::{Amount, Signal, Threshold};
use crate::pod::CRITICAL_PRIORITY;

/// Upstream's percentages of a disk are taken of this much at most, unless the node's owner sets them. What a
/// node needs to go on working does not grow with its disk, and 100 GiB free of a terabyte is no emergency.
const DEFAULTS_OF_BYTES: u64 = 50 << 30;

/// See the module.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default, deny_unknown_fields)]
pub struct MachineConfig {
    system_reserved: Reserved,
    /// Over the defaults, signal by signal; `0` turns one off.
    eviction_hard: BTreeMap<Signal, Amount>,
    eviction_soft: BTreeMap<Signal, Amount>,
    eviction_soft_grace_period: BTreeMap<Signal, SignedDuration>,
    /// Once a threshold is met, it stays so until this much more is available.
    eviction_minimum_reclaim: BTreeMap<Signal, Amount>,
    /// Seconds.
    pub(crate) eviction_max_pod_grace_period: u32,
    pub(crate) eviction_pressure_transition_period: SignedDuration,
    #[serde(rename = "imageGCHighThresholdPercent")]
    image_gc_high_threshold_percent: Option<u8>,
    #[serde(rename = "imageGCLowThresholdPercent")]
    image_gc_low_threshold_percent: Option<u8>,
    #[serde(rename = "imageMinimumGCAge")]
    pub(crate) image_minimum_gc_age: SignedDuration,
    /// Zero: an unused image stays while there is room.
    #[serde(rename = "imageMaximumGCAge")]
    pub(crate) image_maximum_gc_age: SignedDuration,
    /// Zero: pods are not ended when the machine shuts down, and start again with it.
    shutdown_grace_period: SignedDuration,
    shutdown_grace_period_critical_pods: SignedDuration,
    /// In place of the two above.
    shutdown_grace_period_by_pod_priority: Vec<PriorityPeriod>,
    /// The CPU, memory and topology managers.
    #[serde(flatten)]
    pub(crate) pinning: node_pinning::Settings,
    /// How often pressure, storage limits and the size of logs are looked at; slower chores take multiples of it.
    housekeeping_interval: SignedDuration,
}

/// The part of a shutdown for pods from this priority up to the next that is named (KEP-2712).
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct PriorityPeriod {
    priority: i32,
    shutdown_grace_period_seconds: u32,
}

/// Kept for the operating system and the node's own programs.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", default, deny_unknown_fields)]
struct Reserved {
    cpu: Option<Quantity>,
    memory: Option<Amount>,
    ephemeral_storage: Option<Amount>,
}

impl Default for MachineConfig {
    fn default() -> MachineConfig {
        MachineConfig {
            system_reserved: Reserved::default(),
            eviction_hard: BTreeMap::new(),
            eviction_soft: BTreeMap::new(),
            eviction_soft_grace_period: BTreeMap::new(),
            eviction_minimum_reclaim: BTreeMap::new(),
            eviction_max_pod_grace_period: 0,
            eviction_pressure_transition_period: SignedDuration::from_mins(5),
            image_gc_high_threshold_percent: None,
            image_gc_low_threshold_percent: None,
            image_minimum_gc_age: SignedDuration::from_mins(2),
            image_maximum_gc_age: SignedDuration::ZERO,
            shutdown_grace_period: SignedDuration::ZERO,
            shutdown_grace_period_critical_pods: SignedDuration::ZERO,
            shutdown_grace_period_by_pod_priority: Vec::new(),
            pinning: node_pinning::Settings::default(),
            housekeeping_interval: SignedDuration::from_secs(10),
        }
    }
}

impl MachineConfig {
    /// What is wrong with it, in one line.
    pub(crate) fn check(&self) -> Result<(), &'static str> {
        let (high, low) = (self.image_gc_high_threshold_percent, self.image_gc_low_threshold_percent);
        let (high, low) = (high.unwrap_or(85), low.unwrap_or(80));
        if self.system_reserved.cpu.as_ref().is_some_and(|cpu| quantity::milli(cpu).is_none_or(|cpu| cpu < 0))
        {
            Err("systemReserved.cpu must be a non-negative quantity")
        } else if !self.eviction_soft.keys().eq(self.eviction_soft_grace_period.keys()) {
            Err("evictionSoft and evictionSoftGracePeriod must name the same signals")
        } else if high > 100 || low >= high {
            Err(
                "imageGCLowThresholdPercent must be less than imageGCHighThresholdPercent, which must be at most 100",
            )
        } else if self.shutdown_grace_period_critical_pods > self.shutdown_grace_period {
            Err("shutdownGracePeriodCriticalPods must not be longer than shutdownGracePeriod")
        } else if self.shutdown_grace_period.is_positive()
            && !self.shutdown_grace_period_by_pod_priority.is_empty()
        {
            Err("shutdownGracePeriod and shutdownGracePeriodByPodPriority cannot both be set")
        } else if !self.housekeeping_interval.is_positive() {
            Err("housekeepingInterval must be positive")
        } else {
            Ok(())
        }
    }

    pub(crate) fn interval(&self) -> Duration {
        self.housekeeping_interval.unsigned_abs()
    }

    /// The stages of a shutdown, by the priority at which each begins; none if pods are not ended.
    pub(crate) fn shutdown_periods(&self) -> BTreeMap<i32, SignedDuration> {
        let (all, critical) = (self.shutdown_grace_period, self.shutdown_grace_period_critical_pods);
        if all.is_positive() {
            return [(0, all - critical), (CRITICAL_PRIORITY, critical)].into();
        }
        let stage = |one: &PriorityPeriod| {
            (one.priority, SignedDuration::from_secs(one.shutdown_grace_period_seconds.into()))
        };
        self.shutdown_grace_period_by_pod_priority.iter().map(stage).collect()
    }

    /// How far beyond a threshold that was met evictions go on.
    pub(crate) fn minimum_reclaim(&self, signal: Signal, capacity: u64) -> u64 {
        self.eviction_minimum_reclaim.get(&signal).map_or(0, |amount| amount.of(capacity))
    }

    /// What all pods together are held to.
    pub(crate) fn for_pods(&self, capacity: &Capacity) -> Capacity {
        let Reserved { cpu, memory, ephemeral_storage } = &self.system_reserved;
        let cpu = match self.pinning.reserved_system_cpus.len() as u64 {
            0 => cpu.as_ref().and_then(quantity::milli).map_or(0, i64::unsigned_abs),
            named => named * 1000,
        };
        let less = |all: u64, kept: &Option<Amount>| all.saturating_sub(kept.map_or(0, |kept| kept.of(all)));
        Capacity {
            cpu_millis: capacity.cpu_millis.saturating_sub(cpu),
            memory_bytes: less(capacity.memory_bytes, memory),
            ephemeral_storage_bytes: less(capacity.ephemeral_storage_bytes, ephemeral_storage),
            pods: capacity.pods,
        }
    }

    /// Node allocatable: what pods may request, which is what they can use without being evicted.
    pub(crate) fn allocatable(&self, capacity: &Capacity) -> Capacity {
        let mut left = self.for_pods(capacity);
        let memory = self.hard(Signal::Memory, capacity.memory_bytes);
        let disk = self.hard(Signal::NodeFs, capacity.ephemeral_storage_bytes);
        left.memory_bytes = left.memory_bytes.saturating_sub(memory);
        left.ephemeral_storage_bytes = left.ephemeral_storage_bytes.saturating_sub(disk);
        left
    }

    /// The thresholds of a signal of which there is `capacity` in all, the hard one first.
    pub(crate) fn thresholds(&self, signal: Signal, capacity: u64) -> impl Iterator<Item = Threshold> {
        let grace = self.eviction_soft_grace_period.get(&signal).map(|grace| grace.unsigned_abs());
        let soft =
            self.eviction_soft.get(&signal).map(|amount| Threshold { least: amount.of(capacity), grace });
        [Threshold { least: self.hard(signal, capacity), grace: None }].into_iter().chain(soft)
    }

    /// Images are removed when less than the first is available, until the second is.
    pub(crate) fn image_gc_bytes(&self, capacity: u64) -> (u64, u64) {
        let (high, low) = (self.image_gc_high_threshold_percent, self.image_gc_low_threshold_percent);
        let of = if high.or(low).is_some() { capacity } else { capacity.min(DEFAULTS_OF_BYTES) };
        let free = |used_percent: u8| of / 100 * u64::from(100_u8.saturating_sub(used_percent));
        (free(high.unwrap_or(85)), free(low.unwrap_or(80)))
    }

    fn hard(&self, signal: Signal, capacity: u64) -> u64 {
        match (self.eviction_hard.get(&signal), signal) {
            (Some(amount), _) => amount.of(capacity),
            (None, Signal::Memory) => 100 << 20,
            // Upstream has 15 % for images, which is where it begins to collect them: too late to help.
            (None, Signal::NodeFs | Signal::ImageFs) => capacity.min(DEFAULTS_OF_BYTES) / 10,
            (None, Signal::NodeFsInodes | Signal::ImageFsInodes | Signal::Pids) => capacity / 20,
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn pods_get_what_is_neither_reserved_nor_kept_free() {
        let reserved =
            json!({ "systemReserved": { "cpu": "500m", "memory": "1Gi", "ephemeral-storage": "1Gi" } });
        for (config, disk_gib, expected) in [
            (json!({}), 20, (2000, 3996, 18)),
            (json!({}), 250, (2000, 3996, 245)),
            (
                json!({ "evictionHard": { "nodefs.available": "10%", "memory.available": "0" } }),
                250,
                (2000, 4096, 225),
            ),
            (json!({ "reservedSystemCPUs": "0", "systemReserved": { "cpu": "1m" } }), 20, (1000, 3996, 18)),
            (reserved, 20, (1500, 2972, 17)),
            (json!({ "systemReserved": { "memory": "1Ti" } }), 20, (2000, 0, 18)),
        ] {
            let capacity = Capacity {
                cpu_millis: 2000,
                memory_bytes: 4 << 30,
                ephemeral_storage_bytes: disk_gib << 30,
                pods: 110,
            };
            let left = from_value::<MachineConfig>(config.clone()).unwrap().allocatable(&capacity);
            assert_eq!(
                (left.cpu_millis, left.memory_bytes >> 20, left.ephemeral_storage_bytes >> 30),
                expected,
                "{config}"
            );
        }
    }

    #[test]
    fn images_are_collected_between_two_marks() {
        let own = json!({ "imageGCHighThresholdPercent": 70, "imageGCLowThresholdPercent": 60 });
        for (config, disk_gib, free_mib) in
            [(json!({}), 25, (3840, 5120)), (json!({}), 250, (7680, 10240)), (own, 250, (76800, 102400))]
        {
            let (least, enough) = from_value::<MachineConfig>(config).unwrap().image_gc_bytes(disk_gib << 30);
            assert_eq!((least >> 20, enough >> 20), free_mib, "{disk_gib} GiB");
        }
    }

    #[test]
    fn mistakes_in_the_configuration_are_refused() {
        for (config, fine) in [
            (json!(MachineConfig::default()), true),
            (json!({ "evictionHard": { "memory.free": "1Gi" } }), false),
            (json!({ "evictionHard": { "memory.available": "101%" } }), false),
            (json!({ "evictionHard": { "memory.available": "-1" } }), false),
            (json!({ "evictionSoft": { "memory.available": "1Gi" } }), false),
            (json!({ "systemReserved": { "cpu": "some" } }), false),
            (json!({ "cpuManagerPolicy": "static" }), true),
            (json!({ "cpuManagerPolice": "static" }), false),
            (json!({ "imageGCHighThresholdPercent": 70 }), false),
            (json!({ "shutdownGracePeriodCriticalPods": "10s" }), false),
            (json!({ "shutdownGracePeriod": "1m30s", "shutdownGracePeriodCriticalPods": "10s" }), true),
        ] {
            let read = from_value::<MachineConfig>(config.clone());
            assert_eq!(read.is_ok_and(|read| read.check().is_ok()), fine, "{config}");
        }
    }
}
