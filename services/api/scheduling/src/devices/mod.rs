//! Dynamic resource allocation with structured parameters (KEP-4381): tracks devices and their allocations.
//!
//! [`DeviceCache`] receives every DeviceClass, ResourceSlice and ResourceClaim. `pool` models the devices
//! that drivers publish, and `request` models the requests in claims. `search` matches requests to devices on
//! one node, and `allocation` converts the match to an allocation result. The plug-in that uses all this is
//! `plugins::dynamic_resources`.
//! `extended` turns requests for extended resources into a claim.

mod allocation;
pub(crate) mod extended;
mod pool;
mod request;
mod search;
mod taint_rules;
#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap};

use api_helpers::DEVICE_CLASS_RESOURCE_PREFIX;
use api_machinery::Quantity;
use k8s_openapi::api::resource::v1::{
    AllocationResult, DeviceClaim, DeviceClass, DeviceClassSpec, DeviceRequestAllocationResult,
    DeviceTaintRule, ResourceClaim, ResourceSlice,
};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity as Text;

pub use self::extended::{ExtendedResourceClaim, ExtendedResourceRequest};
use self::pool::{DevicePool, DeviceSlice, PoolId};
pub(crate) use self::search::{AllocationFailure, DeviceAllocator, STEPS_PER_NODE};
use crate::model::PodInfo;
use crate::storage::NamespacedName;

/// The kinds of objects in the device cache.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum DeviceKind {
    Classes,
    Slices,
    Claims,
    TaintRules,
}

impl DeviceKind {
    /// The kinds that all versions of Kubernetes serve.
    pub const REQUIRED: [DeviceKind; 3] = [DeviceKind::Classes, DeviceKind::Slices, DeviceKind::Claims];
}

/// A ResourceClaim that must be reserved for a pod before the pod is bound.
#[derive(Debug, Clone, PartialEq)]
pub struct ClaimReservation {
    pub claim: NamespacedName,
    /// Empty if the claim does not exist yet.
    pub uid: String,
    /// The allocation that was used to choose the pod's node.
    pub allocation: AllocationResult,
    /// True if the claim is not allocated yet, so `allocation` must be written to it.
    pub is_new: bool,
    /// Set on the claim for the pod's extended resources, which is created to reserve it and deleted to
    /// release it.
    pub extended: Option<ExtendedResourceClaim>,
}

/// The last observed DeviceClasses, devices and ResourceClaims.
#[derive(Debug, Default)]
pub struct DeviceCache {
    classes: HashMap<String, DeviceClassSpec>,
    /// The creation time of each class, in Unix seconds.
    class_created_s: HashMap<String, i64>,
    /// The classes that name each extended resource, newest first and then by name.
    classes_by_resource: HashMap<String, BTreeSet<(Reverse<i64>, String)>>,
    claims: HashMap<NamespacedName, ResourceClaim>,
    /// The claims for extended resources, each after the UID of its pod.
    extended_claims: BTreeSet<(String, NamespacedName)>,
    /// Allocations that are decided but not yet observed in the API, each with the UID of its pod.
    assumed: HashMap<NamespacedName, (String, AllocationResult)>,
    pools: HashMap<PoolId, DevicePool>,
    pool_of_slice: HashMap<String, PoolId>,
    taint_rules: taint_rules::TaintRules,
    /// The pools on each node, with their slice counts. Slices without a node name are under the empty name.
    by_node: HashMap<String, BTreeMap<PoolId, usize>>,
    /// Device usage by pool and device name.
    used: HashMap<PoolId, HashMap<String, DeviceUsage>>,
}

/// The part of one device that is allocated to claims.
#[derive(Debug, Default)]
struct DeviceUsage {
    exclusive: isize,
    shares: isize,
    capacity: BTreeMap<String, Quantity>,
}

impl DeviceCache {
    pub fn update_class(&mut self, class: DeviceClass) {
        let name = class.metadata.name.unwrap_or_default();
        self.remove_class(&name);
        let spec = class.spec.unwrap_or_default();
        if let Some(resource) = spec.extended_resource_name.clone() {
            let created_s = class.metadata.creation_timestamp.map_or(0, |time| time.0.as_second());
            self.class_created_s.insert(name.clone(), created_s);
            self.classes_by_resource.entry(resource).or_default().insert((Reverse(created_s), name.clone()));
        }
        self.classes.insert(name, spec);
    }

    /// Returns true if a DeviceClass provides one of the pod's extended resources.
    pub fn provides_resources_for(&self, pod: &PodInfo) -> bool {
        pod.extended_resources.iter().any(|request| self.class_for(&request.resource).is_some())
    }

    pub fn update_slice(&mut self, slice: ResourceSlice) {
        let name = slice.metadata.name.unwrap_or_default();
        self.remove_slice(&name);
        let id = PoolId { driver: slice.spec.driver.clone(), name: slice.spec.pool.name.clone() };
        let slice = DeviceSlice::from_spec(slice.spec);
        *self.by_node.entry(slice.node.clone()).or_default().entry(id.clone()).or_default() += 1;
        self.pool_of_slice.insert(name.clone(), id.clone());
        self.pools.entry(id).or_default().slices_mut().insert(name, slice);
    }

    pub fn update_taint_rule(&mut self, rule: DeviceTaintRule) {
        self.taint_rules.update(rule);
    }

    /// Updates a claim. Returns true if devices may have become free. A version older than the cached one is
    /// ignored, because responses to the scheduler's own writes arrive before its watch events.
    pub fn update_claim(&mut self, mut claim: ResourceClaim) -> bool {
        let name = name_of(&claim);
        if self.claims.get(&name).is_some_and(|cached| revision(cached) > revision(&claim)) {
            return false;
        }
        claim.metadata.managed_fields = None;
        let cached = self.remove_claim(&name);
        let was_extended = cached.as_ref().and_then(extended::owner_of).is_some();
        let cached = cached.and_then(|cached| cached.status?.allocation);
        let assumed = allocation_of(&claim).and_then(|_| self.assumed.remove(&name));
        // A pod may be waiting for the deletion of this claim.
        let mut freed = was_extended && extended::owner_of(&claim).is_none();
        for before in cached.into_iter().chain(assumed.map(|(_, allocation)| allocation)) {
            self.adjust_usage(&before, -1);
            freed |= allocation_of(&claim).is_none_or(|current| current.devices != before.devices);
        }
        if let Some(allocation) = allocation_of(&claim) {
            self.adjust_usage(allocation, 1);
        }
        self.extended_claims.extend(extended::owner_of(&claim).map(|pod| (pod.to_owned(), name.clone())));
        self.claims.insert(name, claim);
        freed
    }

    pub fn remove(&mut self, kind: DeviceKind, namespace: &str, name: &str) {
        match kind {
            DeviceKind::Classes => self.remove_class(name),
            DeviceKind::Slices => self.remove_slice(name),
            DeviceKind::TaintRules => self.taint_rules.remove(name),
            DeviceKind::Claims => {
                let removed = self.remove_claim(&(namespace.to_owned(), name.to_owned()));
                if let Some(allocation) = removed.as_ref().and_then(allocation_of) {
                    self.adjust_usage(allocation, -1);
                }
            }
        }
    }

    /// Namespace and name of every object of a kind.
    pub fn names(&self, kind: DeviceKind) -> Vec<NamespacedName> {
        let cluster_scoped = |name: &String| (String::new(), name.clone());
        match kind {
            DeviceKind::Classes => self.classes.keys().map(cluster_scoped).collect(),
            DeviceKind::Slices => self.pool_of_slice.keys().map(cluster_scoped).collect(),
            DeviceKind::TaintRules => self.taint_rules.names().map(cluster_scoped).collect(),
            DeviceKind::Claims => self.claims.keys().cloned().collect(),
        }
    }

    /// Marks the devices as allocated to the pod with this UID, before the API confirms it.
    pub fn assume(&mut self, pod: &str, reservations: &[ClaimReservation]) {
        for reservation in reservations.iter().filter(|reservation| reservation.is_new) {
            self.adjust_usage(&reservation.allocation, 1);
            self.assumed.insert(reservation.claim.clone(), (pod.to_owned(), reservation.allocation.clone()));
        }
    }

    /// Ends an assumption after the writes succeeded or failed. The `fetched_claims`, which were read after
    /// the writes, replace the assumed allocations. Returns true if devices may have become free.
    pub fn finish_assumption(
        &mut self,
        pod: &str,
        reservations: &[ClaimReservation],
        fetched_claims: Vec<ResourceClaim>,
    ) -> bool {
        let mut freed = false;
        for claim in fetched_claims {
            // Do not restore a claim that the watch has since reported as deleted. The watch reports the
            // allocation first, which ends the assumption, so a claim that is still assumed was just created.
            let name = name_of(&claim);
            let is_current = match self.claim(&name) {
                Some(cached) => cached.metadata.uid == claim.metadata.uid,
                None => allocation_of(&claim).is_some() && self.is_being_allocated(&name),
            };
            if is_current {
                freed |= self.update_claim(claim);
            }
        }
        for reservation in reservations {
            if self.assumed.get(&reservation.claim).is_some_and(|(owner, _)| owner == pod) {
                self.assumed.remove(&reservation.claim);
                self.adjust_usage(&reservation.allocation, -1);
                freed = true;
            }
        }
        freed
    }

    pub(crate) fn claim(&self, name: &NamespacedName) -> Option<&ResourceClaim> {
        self.claims.get(name)
    }
    pub(crate) fn is_being_allocated(&self, name: &NamespacedName) -> bool {
        self.assumed.contains_key(name)
    }

    /// Returns the name of the class that provides an extended resource.
    pub(crate) fn class_for(&self, resource: &str) -> Option<&str> {
        match resource.strip_prefix(DEVICE_CLASS_RESOURCE_PREFIX) {
            Some(class) => self.classes.get_key_value(class).map(|(name, _)| name.as_str()),
            None => self.classes_by_resource.get(resource)?.first().map(|(_, name)| name.as_str()),
        }
    }
    /// Returns a claim that was created for the pod's extended resources.
    pub(crate) fn extended_claim_of(&self, pod: &PodInfo) -> Option<&ResourceClaim> {
        let from = (pod.uid.clone(), (pod.namespace.clone(), String::new()));
        let (uid, name) = self.extended_claims.range(from..).next()?;
        self.claims.get(name).filter(|_| *uid == pod.uid && name.0 == pod.namespace)
    }

    fn remove_class(&mut self, name: &str) {
        let resource = self.classes.remove(name).and_then(|class| class.extended_resource_name);
        let Some((resource, created_s)) = resource.zip(self.class_created_s.remove(name)) else { return };
        let Some(classes) = self.classes_by_resource.get_mut(&resource) else { return };
        classes.remove(&(Reverse(created_s), name.to_owned()));
        if classes.is_empty() {
            self.classes_by_resource.remove(&resource);
        }
    }

    fn remove_claim(&mut self, name: &NamespacedName) -> Option<ResourceClaim> {
        let claim = self.claims.remove(name)?;
        if let Some(pod) = extended::owner_of(&claim) {
            self.extended_claims.remove(&(pod.to_owned(), name.clone()));
        }
        Some(claim)
    }

    fn remove_slice(&mut self, name: &str) {
        let Some(id) = self.pool_of_slice.remove(name) else { return };
        let Some(slices) = self.pools.get_mut(&id).map(DevicePool::slices_mut) else { return };
        let Some(removed) = slices.remove(name) else { return };
        if slices.is_empty() {
            self.pools.remove(&id);
        }
        let Some(pools) = self.by_node.get_mut(&removed.node) else { return };
        if let Some(slice_count @ 2..) = pools.remove(&id) {
            pools.insert(id, slice_count - 1);
        }
        if pools.is_empty() {
            self.by_node.remove(&removed.node);
        }
    }

    /// Adds (`delta` = 1) or removes (`delta` = -1) an allocation in the usage counts. Admin access does not
    /// use up a device.
    fn adjust_usage(&mut self, allocation: &AllocationResult, delta: isize) {
        for result in results_of(allocation).filter(|result| result.admin_access != Some(true)) {
            let id = PoolId { driver: result.driver.clone(), name: result.pool.clone() };
            let pool = self.used.entry(id.clone()).or_default();
            let usage = pool.entry(result.device.clone()).or_default();
            match result.share_id {
                Some(_) => usage.shares += delta,
                None => usage.exclusive += delta,
            }
            for (name, amount) in result.consumed_capacity.iter().flatten() {
                let sum = usage.capacity.entry(name.clone()).or_default();
                *sum = if delta > 0 { sum.plus(quantity(amount)) } else { sum.minus(quantity(amount)) };
            }
            if usage.exclusive + usage.shares == 0 {
                pool.remove(&result.device);
            }
            if pool.is_empty() {
                self.used.remove(&id);
            }
        }
    }
}

pub(crate) fn name_of(claim: &ResourceClaim) -> NamespacedName {
    (claim.metadata.namespace.clone().unwrap_or_default(), claim.metadata.name.clone().unwrap_or_default())
}
fn device_claim_of(claim: &ResourceClaim) -> Option<&DeviceClaim> {
    claim.spec.as_ref()?.devices.as_ref()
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
/// Parses a quantity. API validation has already rejected malformed values.
fn quantity(text: &Text) -> Quantity {
    Quantity::parse(&text.0).unwrap_or_default()
}
