//! What drivers offer: pools, published in slices, of devices.

use std::collections::{BTreeMap, HashSet};
use std::sync::{Arc, OnceLock};

use api_cel::device::Attribute;
use api_machinery::Quantity;
use k8s_openapi::api::core::v1::NodeSelector;
use k8s_openapi::api::resource::v1::{
    self as api, CapacityRequestPolicy, Counter, DeviceTaint, ResourceSliceSpec,
};

use super::quantity;
use crate::model::NodeFacts;
use crate::plugins::node_affinity::Drawn;

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct PoolId {
    pub driver: String,
    pub name: String,
}

/// Amounts by counter set and counter (KEP-4815): partitions of one piece of hardware draw on the same.
pub(super) type Counters = BTreeMap<(String, String), Quantity>;

#[derive(Debug, Default)]
pub(super) struct Pool {
    slices: BTreeMap<String, Slice>,
    /// Found out when somebody asks, so that publishing a pool slice by slice costs no more than its size.
    summary: OnceLock<Summary>,
}

#[derive(Debug)]
pub(super) struct Summary {
    generation: i64,
    pub state: State,
    pub counters: Counters,
    /// Slices and devices: what going through it costs.
    pub size: usize,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum State {
    Usable,
    /// Not all slices of its latest generation are there.
    Incomplete,
    /// Its slices contradict one another.
    Invalid,
}

#[derive(Debug)]
pub(super) struct Slice {
    /// Empty unless all its devices are on one node.
    pub node: String,
    generation: i64,
    slices_in_pool: i64,
    counters: Counters,
    devices: Vec<Device>,
}

#[derive(Debug)]
pub(super) struct Device {
    pub name: String,
    pub reach: Arc<Reach>,
    pub attributes: BTreeMap<String, Attribute>,
    pub capacity: BTreeMap<String, Capacity>,
    pub counters: Counters,
    /// Those that keep new claims away (KEP-5055).
    pub taints: Vec<DeviceTaint>,
    /// Several claims may each have some of its capacity (KEP-5075).
    pub is_shareable: bool,
    pub binds_to_node: bool,
    pub binding_conditions: Option<Vec<String>>,
    pub binding_failure_conditions: Option<Vec<String>>,
}

/// The nodes that can use a device.
#[derive(Debug)]
pub(super) enum Reach {
    Node(String),
    Selected(NodeSelector, Drawn),
    All,
}

#[derive(Debug)]
pub(super) struct Capacity {
    pub total: Quantity,
    policy: CapacityRequestPolicy,
}

impl Pool {
    /// Its slices by name.
    pub fn edit(&mut self) -> &mut BTreeMap<String, Slice> {
        self.summary.take();
        &mut self.slices
    }
    /// Of the latest generation, in the order in which they are tried.
    pub fn devices(&self) -> impl Iterator<Item = &Device> {
        self.of_generation(self.summary().generation).flat_map(|slice| &slice.devices)
    }

    pub fn summary(&self) -> &Summary {
        self.summary.get_or_init(|| {
            let generation = self.slices.values().map(|slice| slice.generation).max().unwrap_or(0);
            let slices = || self.of_generation(generation);
            let devices = || slices().flat_map(|slice| &slice.devices);
            let counters: Counters = slices().flat_map(|slice| slice.counters.clone()).collect();
            let mut names = HashSet::new();
            let is_sound = counters.len() == slices().map(|slice| slice.counters.len()).sum::<usize>()
                && devices().all(|device| names.insert(&device.name))
                && devices().flat_map(|device| device.counters.keys()).all(|one| counters.contains_key(one));
            let count = slices().count() as i64;
            let state = match slices().all(|slice| slice.slices_in_pool == count) {
                false => State::Incomplete,
                true if is_sound => State::Usable,
                true => State::Invalid,
            };
            Summary { generation, state, counters, size: self.slices.len() + devices().count() }
        })
    }

    fn of_generation(&self, generation: i64) -> impl Iterator<Item = &Slice> {
        self.slices.values().filter(move |slice| slice.generation == generation)
    }
}

impl Slice {
    pub fn of(spec: ResourceSliceSpec) -> Slice {
        let node = spec.node_name.clone().unwrap_or_default();
        let common = Reach::of(spec.node_name, spec.node_selector);
        let common = (spec.per_device_node_selection != Some(true)).then_some(common);
        let sets = spec.shared_counters.into_iter().flatten();
        Slice {
            node,
            generation: spec.pool.generation,
            slices_in_pool: spec.pool.resource_slice_count,
            counters: counters(sets.map(|set| (set.name, set.counters))),
            devices: spec.devices.into_iter().flatten().map(|one| Device::of(one, common.clone())).collect(),
        }
    }
}

impl Device {
    fn of(device: api::Device, reach: Option<Arc<Reach>>) -> Device {
        let attributes = device.attributes.into_iter().flatten().filter_map(|(name, one)| {
            let plain = one.bool.map(Attribute::Bool).or(one.int.map(Attribute::Int));
            Some((name, plain.or(one.string.map(Attribute::String)).or(one.version.map(Attribute::Version))?))
        });
        let capacity = device.capacity.into_iter().flatten().map(|(name, one)| {
            (name, Capacity { total: quantity(&one.value), policy: one.request_policy.unwrap_or_default() })
        });
        let consumed = device.consumes_counters.into_iter().flatten();
        let taints = device.taints.into_iter().flatten();
        Device {
            name: device.name,
            reach: reach.unwrap_or_else(|| Reach::of(device.node_name, device.node_selector)),
            attributes: attributes.collect(),
            capacity: capacity.collect(),
            counters: counters(consumed.map(|set| (set.counter_set, set.counters))),
            taints: taints.filter(|taint| matches!(&*taint.effect, "NoSchedule" | "NoExecute")).collect(),
            is_shareable: device.allow_multiple_allocations == Some(true),
            binds_to_node: device.binds_to_node == Some(true),
            binding_conditions: device.binding_conditions.filter(|all| !all.is_empty()),
            binding_failure_conditions: device.binding_failure_conditions,
        }
    }
    /// By its name with the domain, which a driver may leave out where it is its own.
    pub fn attribute(&self, driver: &str, name: &str) -> Option<&Attribute> {
        let short = || self.attributes.get(name.strip_prefix(driver)?.strip_prefix('/')?);
        self.attributes.get(name).or_else(short)
    }
}

impl Reach {
    fn of(node: Option<String>, selector: Option<NodeSelector>) -> Arc<Reach> {
        Arc::new(match (node.filter(|node| !node.is_empty()), selector) {
            (Some(node), _) => Reach::Node(node),
            (None, Some(selector)) => Reach::Selected(selector.clone(), Drawn::to(&selector)),
            (None, None) => Reach::All,
        })
    }
    pub fn includes(&self, node: &NodeFacts) -> bool {
        match self {
            Reach::Node(name) => *name == node.name,
            Reach::Selected(_, drawn) => drawn.admits(node),
            Reach::All => true,
        }
    }
}

impl Capacity {
    /// What a request takes of it, rounded up as the driver wants; `None` when that much is never given.
    pub fn taken_by(&self, asked: Option<Quantity>) -> Option<Quantity> {
        let policy = &self.policy;
        let taken = match (asked, &policy.valid_range, &policy.valid_values) {
            (None, ..) => policy.default.as_ref().map_or(self.total, quantity),
            (Some(asked), Some(range), _) => {
                let least = quantity(&range.min);
                let mut taken = asked.max(least);
                if let Some(step) = &range.step {
                    let above = u64::try_from(taken.minus(least).value()).ok()?;
                    let above =
                        above.checked_next_multiple_of(u64::try_from(quantity(step).value()).ok()?)?;
                    taken = least.plus(Quantity::whole(i64::try_from(above).ok()?));
                }
                range.max.as_ref().is_none_or(|most| taken <= quantity(most)).then_some(taken)?
            }
            (Some(asked), None, Some(values)) => {
                values.iter().map(quantity).filter(|one| *one >= asked).min()?
            }
            (Some(asked), None, None) => asked,
        };
        (!taken.is_negative() && taken <= self.total).then_some(taken)
    }
}

fn counters(sets: impl Iterator<Item = (String, BTreeMap<String, Counter>)>) -> Counters {
    let mut all = Counters::new();
    for (set, counters) in sets {
        all.extend(counters.into_iter().map(|(name, one)| ((set.clone(), name), quantity(&one.value))));
    }
    all
}
