//! Dynamic resource allocation with structured parameters (KEP-4381): which devices there are, and who has them.
//!
//! [`Devices`] is told of every DeviceClass, ResourceSlice and ResourceClaim. `pool` is what drivers offer,
//! `request` what claims ask for, `search` brings the two together on one node, and `allocation` writes down what
//! it found. The plug-in that asks is `plugins::dynamic_resources`.
//!
//! Not here: extended resources that a DeviceClass stands in for (KEP-5004).

mod allocation;
mod pool;
mod request;
mod search;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, HashMap};

use api_machinery::Quantity;
use k8s_openapi::api::resource::v1::{
    AllocationResult, DeviceClass, DeviceClassSpec, DeviceRequestAllocationResult, ResourceClaim,
    ResourceSlice,
};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity as Text;

use self::pool::{Pool, PoolId, Slice};
pub(crate) use self::search::{Allocator, Failure, STEPS_PER_NODE};
use crate::storage::Name;

/// The kinds that are known here.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum DeviceKind {
    Classes,
    Slices,
    Claims,
}

impl DeviceKind {
    pub const ALL: [DeviceKind; 3] = [DeviceKind::Classes, DeviceKind::Slices, DeviceKind::Claims];
}

/// A claim that has to be reserved for a pod before that is bound.
#[derive(Debug, Clone, PartialEq)]
pub struct Reservation {
    pub claim: Name,
    pub uid: String,
    /// What the pod's node was chosen with.
    pub allocation: AllocationResult,
    /// The claim has no allocation yet, and is to get this one.
    pub is_new: bool,
}

/// Classes, devices and claims as last observed.
#[derive(Debug, Default)]
pub struct Devices {
    classes: HashMap<String, DeviceClassSpec>,
    claims: HashMap<Name, ResourceClaim>,
    /// Allocations that are decided and not yet seen in the API, with the uid of the pod they were made for.
    assumed: HashMap<Name, (String, AllocationResult)>,
    pools: HashMap<PoolId, Pool>,
    pool_of_slice: HashMap<String, PoolId>,
    /// Pools with their number of slices, by the node these name; by the empty name if they name none.
    by_node: HashMap<String, BTreeMap<PoolId, usize>>,
    /// By pool and name of the device.
    used: HashMap<PoolId, HashMap<String, Usage>>,
}

/// What claims have of one device.
#[derive(Debug, Default)]
struct Usage {
    whole: isize,
    shares: isize,
    capacity: BTreeMap<String, Quantity>,
}

impl Devices {
    pub fn see_class(&mut self, class: DeviceClass) {
        self.classes.insert(class.metadata.name.unwrap_or_default(), class.spec);
    }

    pub fn see_slice(&mut self, slice: ResourceSlice) {
        let name = slice.metadata.name.unwrap_or_default();
        self.lose_slice(&name);
        let id = PoolId { driver: slice.spec.driver.clone(), name: slice.spec.pool.name.clone() };
        let slice = Slice::of(slice.spec);
        *self.by_node.entry(slice.node.clone()).or_default().entry(id.clone()).or_default() += 1;
        self.pool_of_slice.insert(name.clone(), id.clone());
        self.pools.entry(id).or_default().edit().insert(name, slice);
    }

    /// True when devices may have become free. An older version than the known one is passed over: answers to
    /// the scheduler's own writes run ahead of its watch.
    pub fn see_claim(&mut self, mut claim: ResourceClaim) -> bool {
        let name = name_of(&claim);
        if self.claims.get(&name).is_some_and(|known| revision(known) > revision(&claim)) {
            return false;
        }
        claim.metadata.managed_fields = None;
        let known = self.claims.remove(&name).and_then(|known| known.status?.allocation);
        let assumed = allocation_of(&claim).and_then(|_| self.assumed.remove(&name));
        let mut freed = false;
        for before in known.into_iter().chain(assumed.map(|(_, allocation)| allocation)) {
            self.count(&before, -1);
            freed |= allocation_of(&claim).is_none_or(|now| now.devices != before.devices);
        }
        if let Some(allocation) = allocation_of(&claim) {
            self.count(allocation, 1);
        }
        self.claims.insert(name, claim);
        freed
    }

    pub fn lose(&mut self, of: DeviceKind, namespace: &str, name: &str) {
        match of {
            DeviceKind::Classes => drop(self.classes.remove(name)),
            DeviceKind::Slices => self.lose_slice(name),
            DeviceKind::Claims => {
                let gone = self.claims.remove(&(namespace.to_owned(), name.to_owned()));
                if let Some(allocation) = gone.as_ref().and_then(allocation_of) {
                    self.count(allocation, -1);
                }
            }
        }
    }

    /// Namespace and name of every object of a kind.
    pub fn names(&self, of: DeviceKind) -> Vec<Name> {
        let global = |name: &String| (String::new(), name.clone());
        match of {
            DeviceKind::Classes => self.classes.keys().map(global).collect(),
            DeviceKind::Slices => self.pool_of_slice.keys().map(global).collect(),
            DeviceKind::Claims => self.claims.keys().cloned().collect(),
        }
    }

    /// Counts the devices as taken for the pod with this uid, before the API says so.
    pub fn assume(&mut self, pod: &str, reservations: &[Reservation]) {
        for one in reservations.iter().filter(|one| one.is_new) {
            self.count(&one.allocation, 1);
            self.assumed.insert(one.claim.clone(), (pod.to_owned(), one.allocation.clone()));
        }
    }

    /// The writes are over, well or not: the claims as they were `read` afterwards take the place of what was
    /// assumed. True when devices may have become free.
    pub fn settle(&mut self, pod: &str, reservations: &[Reservation], read: Vec<ResourceClaim>) -> bool {
        let mut freed = false;
        for claim in read {
            // One that the watch has shown as deleted since must stay so.
            if self.claim(&name_of(&claim)).is_some_and(|known| known.metadata.uid == claim.metadata.uid) {
                freed |= self.see_claim(claim);
            }
        }
        for one in reservations {
            if self.assumed.get(&one.claim).is_some_and(|(owner, _)| owner == pod) {
                self.assumed.remove(&one.claim);
                self.count(&one.allocation, -1);
                freed = true;
            }
        }
        freed
    }

    pub(crate) fn claim(&self, name: &Name) -> Option<&ResourceClaim> {
        self.claims.get(name)
    }
    pub(crate) fn is_being_allocated(&self, name: &Name) -> bool {
        self.assumed.contains_key(name)
    }

    fn lose_slice(&mut self, name: &str) {
        let Some(id) = self.pool_of_slice.remove(name) else { return };
        let Some(slices) = self.pools.get_mut(&id).map(Pool::edit) else { return };
        let Some(gone) = slices.remove(name) else { return };
        if slices.is_empty() {
            self.pools.remove(&id);
        }
        let Some(pools) = self.by_node.get_mut(&gone.node) else { return };
        if let Some(more @ 2..) = pools.remove(&id) {
            pools.insert(id, more - 1);
        }
        if pools.is_empty() {
            self.by_node.remove(&gone.node);
        }
    }

    /// An allocation came (`by` 1) or went (-1). Administrators take nothing from anybody.
    fn count(&mut self, allocation: &AllocationResult, by: isize) {
        for result in results_of(allocation).filter(|result| result.admin_access != Some(true)) {
            let id = PoolId { driver: result.driver.clone(), name: result.pool.clone() };
            let pool = self.used.entry(id.clone()).or_default();
            let usage = pool.entry(result.device.clone()).or_default();
            match result.share_id {
                Some(_) => usage.shares += by,
                None => usage.whole += by,
            }
            for (name, amount) in result.consumed_capacity.iter().flatten() {
                let sum = usage.capacity.entry(name.clone()).or_default();
                *sum = if by > 0 { sum.plus(quantity(amount)) } else { sum.minus(quantity(amount)) };
            }
            if usage.whole + usage.shares == 0 {
                pool.remove(&result.device);
            }
            if pool.is_empty() {
                self.used.remove(&id);
            }
        }
    }
}

pub(crate) fn name_of(claim: &ResourceClaim) -> Name {
    (claim.metadata.namespace.clone().unwrap_or_default(), claim.metadata.name.clone().unwrap_or_default())
}
pub(crate) fn allocation_of(claim: &ResourceClaim) -> Option<&AllocationResult> {
    claim.status.as_ref()?.allocation.as_ref()
}
pub(crate) fn results_of(
    allocation: &AllocationResult,
) -> impl Iterator<Item = &DeviceRequestAllocationResult> {
    allocation.devices.iter().flat_map(|devices| devices.results.iter().flatten())
}

fn revision(claim: &ResourceClaim) -> Option<u64> {
    claim.metadata.resource_version.as_ref()?.parse().ok()
}
/// What cannot be read was refused by validation.
fn quantity(text: &Text) -> Quantity {
    Quantity::parse(&text.0).unwrap_or_default()
}
