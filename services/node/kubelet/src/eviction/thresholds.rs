//! Pure evaluation of eviction thresholds: computes the pressure conditions and decides whether a pod must be
//! evicted.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use node_volumes::quantity;
use serde::{Deserialize, Serialize};

use crate::machine::MachineConfig;
use crate::stats::node::ResourceLevel;

/// An eviction signal. Ordered from most to least urgent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum EvictionSignal {
    #[serde(rename = "memory.available")]
    Memory,
    #[serde(rename = "nodefs.available")]
    NodeFs,
    #[serde(rename = "imagefs.available")]
    ImageFs,
    #[serde(rename = "nodefs.inodesFree")]
    NodeFsInodes,
    #[serde(rename = "imagefs.inodesFree")]
    ImageFsInodes,
    #[serde(rename = "pid.available")]
    Pids,
}

pub const MEMORY_PRESSURE: &str = "MemoryPressure";
pub const DISK_PRESSURE: &str = "DiskPressure";
pub const PID_PRESSURE: &str = "PIDPressure";

impl EvictionSignal {
    /// Returns the Node condition that reports this signal.
    pub fn condition(self) -> &'static str {
        match self {
            EvictionSignal::Memory => MEMORY_PRESSURE,
            EvictionSignal::NodeFs
            | EvictionSignal::ImageFs
            | EvictionSignal::NodeFsInodes
            | EvictionSignal::ImageFsInodes => DISK_PRESSURE,
            EvictionSignal::Pids => PID_PRESSURE,
        }
    }

    /// Returns the resource name used in requests and messages.
    pub fn resource(self) -> &'static str {
        match self {
            EvictionSignal::Memory => "memory",
            EvictionSignal::NodeFs | EvictionSignal::ImageFs => "ephemeral-storage",
            EvictionSignal::NodeFsInodes | EvictionSignal::ImageFsInodes => "inodes",
            EvictionSignal::Pids => "pids",
        }
    }
}

/// `500Mi` or `10%`.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
#[serde(try_from = "Quantity", into = "Quantity")]
pub enum ThresholdValue {
    Absolute(u64),
    Percent(f64),
}

impl ThresholdValue {
    pub fn resolve(self, capacity: u64) -> u64 {
        match self {
            ThresholdValue::Absolute(amount) => amount,
            ThresholdValue::Percent(percent) => (capacity as f64 * percent / 100.0) as u64,
        }
    }
}

impl TryFrom<Quantity> for ThresholdValue {
    type Error = String;

    fn try_from(text: Quantity) -> Result<ThresholdValue, String> {
        let amount = match text.0.strip_suffix('%') {
            // Upstream's other way to turn a threshold off.
            Some("100") => Some(ThresholdValue::Absolute(0)),
            Some(percent) => {
                percent.parse().ok().filter(|value| (0.0..100.0).contains(value)).map(ThresholdValue::Percent)
            }
            None => quantity::value(&text)
                .and_then(|value| u64::try_from(value).ok())
                .map(ThresholdValue::Absolute),
        };
        amount.ok_or_else(|| format!("{:?} is neither a quantity nor a percentage", text.0))
    }
}

impl From<ThresholdValue> for Quantity {
    fn from(amount: ThresholdValue) -> Quantity {
        Quantity(match amount {
            ThresholdValue::Absolute(amount) => amount.to_string(),
            ThresholdValue::Percent(percent) => format!("{percent}%"),
        })
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EvictionThreshold {
    /// The threshold is met while less than this is available.
    pub min_available: u64,
    /// The grace period of a soft threshold. `None` for a hard threshold.
    pub grace: Option<Duration>,
}

/// A threshold that calls for an eviction now.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ThresholdBreach {
    pub signal: EvictionSignal,
    pub threshold: EvictionThreshold,
    pub available: u64,
    pub capacity: u64,
}

/// State from earlier observations. Times are monotonic.
#[derive(Debug, Default)]
pub struct ThresholdHistory {
    soft_since: BTreeMap<EvictionSignal, Duration>,
    /// The thresholds that required an eviction in the last observation, identified by signal and grace
    /// period.
    reclaiming: BTreeSet<(EvictionSignal, Option<Duration>)>,
    last_pressure: BTreeMap<&'static str, Duration>,
}

impl ThresholdHistory {
    /// Records one observation, and returns the most urgent threshold that requires an eviction.
    pub fn observe(
        &mut self,
        config: &MachineConfig,
        levels: &BTreeMap<EvictionSignal, ResourceLevel>,
        now: Duration,
    ) -> Option<ThresholdBreach> {
        let transition = config.eviction_pressure_transition_period.unsigned_abs();
        self.last_pressure.retain(|_, last| now.saturating_sub(*last) < transition);
        let previous_soft_since = std::mem::take(&mut self.soft_since);
        let reclaiming = std::mem::take(&mut self.reclaiming);

        let mut shortage = None;
        for (&signal, &ResourceLevel { available, capacity }) in levels {
            let minimum_reclaim = config.minimum_reclaim(signal, capacity);
            let is_met = |candidate: &EvictionThreshold| {
                available < candidate.min_available
                    || (reclaiming.contains(&(signal, candidate.grace))
                        && available - candidate.min_available < minimum_reclaim)
            };

            for threshold in config.thresholds(signal, capacity).filter(is_met) {
                self.last_pressure.insert(signal.condition(), now);
                if let Some(grace) = threshold.grace {
                    let since = previous_soft_since.get(&signal).copied().unwrap_or(now);
                    self.soft_since.insert(signal, since);
                    if now.saturating_sub(since) < grace {
                        continue;
                    }
                }
                self.reclaiming.insert((signal, threshold.grace));
                shortage.get_or_insert(ThresholdBreach { signal, threshold, available, capacity });
            }
        }
        shortage
    }

    /// Conditions that are true. Each outlasts its cause by the transition period, so that it does not flap.
    pub fn conditions(&self) -> BTreeSet<&'static str> {
        self.last_pressure.keys().copied().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn evictions_continue_until_minimum_reclaim() {
        let config = serde_json::json!({ "evictionMinimumReclaim": { "memory.available": "50Mi" } });
        let config = serde_json::from_value(config).unwrap();
        let mut history = ThresholdHistory::default();
        for (mib, evicts) in [(120, false), (99, true), (120, true), (149, true), (150, false), (120, false)]
        {
            let levels =
                [(EvictionSignal::Memory, ResourceLevel { available: mib << 20, capacity: 4 << 30 })].into();
            assert_eq!(history.observe(&config, &levels, Duration::ZERO).is_some(), evicts, "{mib}");
        }
    }

    #[test]
    fn soft_thresholds_wait_hard_ones_do_not_and_conditions_linger() {
        let config = serde_json::json!({
            "evictionSoft": { "memory.available": "500Mi" },
            "evictionSoftGracePeriod": { "memory.available": "30s" },
        });
        let config = serde_json::from_value(config).unwrap();
        let mut history = ThresholdHistory::default();

        for (second, memory_mib, disk_gib, conditions, evicts) in [
            // 8 % of the disk, but 20 GiB.
            (0, 1000, 20, "", None),
            (10, 400, 20, "MemoryPressure", None),
            (20, 500, 20, "MemoryPressure", None),
            (40, 400, 20, "MemoryPressure", None),
            (70, 400, 20, "MemoryPressure", Some((EvictionSignal::Memory, 500))),
            (80, 50, 4, "DiskPressure MemoryPressure", Some((EvictionSignal::Memory, 100))),
            (90, 1000, 4, "DiskPressure MemoryPressure", Some((EvictionSignal::NodeFs, 5120))),
            (380, 1000, 20, "DiskPressure", None),
            (390, 1000, 20, "", None),
        ] {
            let levels = BTreeMap::from([
                (EvictionSignal::Memory, ResourceLevel { available: memory_mib << 20, capacity: 4 << 30 }),
                (EvictionSignal::NodeFs, ResourceLevel { available: disk_gib << 30, capacity: 250 << 30 }),
            ]);
            let shortage = history.observe(&config, &levels, Duration::from_secs(second));

            assert_eq!(
                shortage.map(|breach| (breach.signal, breach.threshold.min_available >> 20)),
                evicts,
                "at {second}"
            );
            assert_eq!(Vec::from_iter(history.conditions()).join(" "), conditions, "at {second}");
        }
    }
}
