//! From what is left on the node to its pressure conditions, and to whether a pod has to go. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use node_volumes::quantity;
use serde::{Deserialize, Serialize};

use crate::machine::MachineConfig;
use crate::stats::node::Level;

/// What can run out, the most urgent first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Signal {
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

impl Signal {
    /// The Node's condition that tells of it.
    pub fn condition(self) -> &'static str {
        match self {
            Signal::Memory => MEMORY_PRESSURE,
            Signal::NodeFs | Signal::ImageFs | Signal::NodeFsInodes | Signal::ImageFsInodes => DISK_PRESSURE,
            Signal::Pids => PID_PRESSURE,
        }
    }

    /// Its name in requests and messages.
    pub fn resource(self) -> &'static str {
        match self {
            Signal::Memory => "memory",
            Signal::NodeFs | Signal::ImageFs => "ephemeral-storage",
            Signal::NodeFsInodes | Signal::ImageFsInodes => "inodes",
            Signal::Pids => "pids",
        }
    }
}

/// `500Mi` or `10%`.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
#[serde(try_from = "Quantity", into = "Quantity")]
pub enum Amount {
    Absolute(u64),
    Percent(f64),
}

impl Amount {
    pub fn of(self, capacity: u64) -> u64 {
        match self {
            Amount::Absolute(amount) => amount,
            Amount::Percent(percent) => (capacity as f64 * percent / 100.0) as u64,
        }
    }
}

impl TryFrom<Quantity> for Amount {
    type Error = String;

    fn try_from(text: Quantity) -> Result<Amount, String> {
        let amount = match text.0.strip_suffix('%') {
            // Upstream's other way to turn a threshold off.
            Some("100") => Some(Amount::Absolute(0)),
            Some(percent) => {
                percent.parse().ok().filter(|one| (0.0..100.0).contains(one)).map(Amount::Percent)
            }
            None => quantity::whole(&text).and_then(|one| u64::try_from(one).ok()).map(Amount::Absolute),
        };
        amount.ok_or_else(|| format!("{:?} is neither a quantity nor a percentage", text.0))
    }
}

impl From<Amount> for Quantity {
    fn from(amount: Amount) -> Quantity {
        Quantity(match amount {
            Amount::Absolute(amount) => amount.to_string(),
            Amount::Percent(percent) => format!("{percent}%"),
        })
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Threshold {
    /// It is met while less than this is available.
    pub least: u64,
    /// How long a soft threshold may be met; `None` for a hard one.
    pub grace: Option<Duration>,
}

/// A threshold that calls for an eviction now.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Shortage {
    pub signal: Signal,
    pub threshold: Threshold,
    pub available: u64,
}

/// What earlier looks have found, in monotonic time.
#[derive(Debug, Default)]
pub struct History {
    soft_since: BTreeMap<Signal, Duration>,
    /// The thresholds that called for an eviction in the last look, by their grace periods.
    reclaiming: BTreeSet<(Signal, Option<Duration>)>,
    last_pressure: BTreeMap<&'static str, Duration>,
}

impl History {
    /// Takes in one look, and gives the most urgent shortage.
    pub fn observe(
        &mut self,
        config: &MachineConfig,
        levels: &BTreeMap<Signal, Level>,
        now: Duration,
    ) -> Option<Shortage> {
        let transition = config.eviction_pressure_transition_period.unsigned_abs();
        self.last_pressure.retain(|_, last| now.saturating_sub(*last) < transition);
        let before = std::mem::take(&mut self.soft_since);
        let reclaiming = std::mem::take(&mut self.reclaiming);
        let mut shortage = None;
        for (&signal, &Level { available, capacity }) in levels {
            let beyond = config.minimum_reclaim(signal, capacity);
            let is_met = |one: &Threshold| {
                available < one.least
                    || (reclaiming.contains(&(signal, one.grace)) && available - one.least < beyond)
            };
            for threshold in config.thresholds(signal, capacity).filter(is_met) {
                self.last_pressure.insert(signal.condition(), now);
                if let Some(grace) = threshold.grace {
                    let since = before.get(&signal).copied().unwrap_or(now);
                    self.soft_since.insert(signal, since);
                    if now.saturating_sub(since) < grace {
                        continue;
                    }
                }
                self.reclaiming.insert((signal, threshold.grace));
                shortage.get_or_insert(Shortage { signal, threshold, available });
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
    fn evictions_that_have_begun_go_on_to_the_minimum_reclaim() {
        let config = serde_json::json!({ "evictionMinimumReclaim": { "memory.available": "50Mi" } });
        let (config, mut history) = (serde_json::from_value(config).unwrap(), History::default());
        for (mib, evicts) in [(120, false), (99, true), (120, true), (149, true), (150, false), (120, false)]
        {
            let levels = [(Signal::Memory, Level { available: mib << 20, capacity: 4 << 30 })].into();
            assert_eq!(history.observe(&config, &levels, Duration::ZERO).is_some(), evicts, "{mib}");
        }
    }

    #[test]
    fn soft_thresholds_wait_hard_ones_do_not_and_conditions_linger() {
        let config = serde_json::json!({
            "evictionSoft": { "memory.available": "500Mi" },
            "evictionSoftGracePeriod": { "memory.available": "30s" },
        });
        let (config, mut history) = (serde_json::from_value(config).unwrap(), History::default());
        for (second, memory_mib, disk_gib, conditions, evicts) in [
            // 8 % of the disk, but 20 GiB.
            (0, 1000, 20, "", None),
            (10, 400, 20, "MemoryPressure", None),
            (20, 500, 20, "MemoryPressure", None),
            (40, 400, 20, "MemoryPressure", None),
            (70, 400, 20, "MemoryPressure", Some((Signal::Memory, 500))),
            (80, 50, 4, "DiskPressure MemoryPressure", Some((Signal::Memory, 100))),
            (90, 1000, 4, "DiskPressure MemoryPressure", Some((Signal::NodeFs, 5120))),
            (380, 1000, 20, "DiskPressure", None),
            (390, 1000, 20, "", None),
        ] {
            let levels = BTreeMap::from([
                (Signal::Memory, Level { available: memory_mib << 20, capacity: 4 << 30 }),
                (Signal::NodeFs, Level { available: disk_gib << 30, capacity: 250 << 30 }),
            ]);
            let shortage = history.observe(&config, &levels, Duration::from_secs(second));
            assert_eq!(shortage.map(|one| (one.signal, one.threshold.least >> 20)), evicts, "at {second}");
            assert_eq!(Vec::from_iter(history.conditions()).join(" "), conditions, "at {second}");
        }
    }
}
