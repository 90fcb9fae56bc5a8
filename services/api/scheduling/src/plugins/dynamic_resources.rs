//! DynamicResources: restricts a pod to nodes where its ResourceClaims have or can get their devices.
//!
//! The device search and the tests for both are in `devices`.
//!
//! Upstream: `pkg/scheduler/framework/plugins/dynamicresources/dynamicresources.go`.

use std::collections::BTreeMap;
use std::sync::Arc;

use api_machinery::steps;
use k8s_openapi::api::core::v1::{Pod, PodSpec};
use k8s_openapi::api::resource::v1::{AllocationResult, ResourceClaim, ResourceClaimConsumerReference};

use crate::change::ClusterEvent;
use crate::devices::extended::{self, ClassRequests};
use crate::devices::{
    AllocationFailure, ClaimReservation, DeviceAllocator, DeviceCache, ExtendedResourceClaim, allocation_of,
    name_of,
};
use crate::model::{NodeInfo, NodeProperties, PodInfo};
use crate::plugins::SchedulerPlugin;
use crate::plugins::node_affinity::NodeAffinityMatcher;
use crate::plugins::resources_fit::ScoredResource;
use crate::profile::SchedulerProfile;

/// The API's limit on entries in `status.reservedFor`.
const MAX_CONSUMERS_PER_CLAIM: usize = 256;

/// A ResourceClaim in the pod's namespace.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DeviceClaim {
    Named(String),
    /// Generated for this pod from a template.
    Generated(String),
    /// Not yet generated from its template.
    Pending,
}

impl DeviceClaim {
    pub(crate) fn from_pod(pod: &Pod, spec: &PodSpec) -> Vec<DeviceClaim> {
        let generated = pod.status.iter().flat_map(|status| status.resource_claim_statuses.iter().flatten());
        let generated: BTreeMap<_, _> =
            generated.map(|entry| (&entry.name, &entry.resource_claim_name)).collect();
        let claims = spec.resource_claims.iter().flatten();
        claims
            .filter_map(|entry| match (&entry.resource_claim_name, generated.get(&entry.name)) {
                (Some(name), _) => Some(DeviceClaim::Named(name.clone())),
                // A status entry without a claim name means that no claim is needed.
                (None, Some(name)) => (*name).clone().map(DeviceClaim::Generated),
                (None, None) => Some(DeviceClaim::Pending),
            })
            .collect()
    }
    fn name(&self) -> Option<&str> {
        match self {
            DeviceClaim::Named(name) | DeviceClaim::Generated(name) => Some(name),
            DeviceClaim::Pending => None,
        }
    }
}

/// Pre-enqueue: returns the pod's distinct claims, or the reason why the pod cannot be scheduled yet.
pub(crate) fn resolve_claims<'a>(
    pod: &PodInfo,
    devices: &'a DeviceCache,
) -> Result<Vec<&'a ResourceClaim>, String> {
    let mut claims = Vec::new();
    let mut seen = std::collections::HashSet::new();
    let namespace = &pod.namespace;
    let pod_name = &pod.name;

    for reference in &pod.device_claims {
        steps::charge(steps::LARGE_STEP);
        let name = reference
            .name()
            .ok_or_else(|| format!("pod \"{namespace}/{pod_name}\": ResourceClaim not created yet"))?;
        let claim = devices.claim(&(namespace.clone(), name.to_owned()));
        let claim = claim.ok_or_else(|| format!("could not find ResourceClaim \"{namespace}/{name}\""))?;

        if claim.metadata.deletion_timestamp.is_some() {
            return Err(format!("resourceclaim {name:?} is being deleted"));
        }
        let mut owners = claim.metadata.owner_references.iter().flatten();
        let is_owned_by_pod = owners.any(|owner| owner.uid == pod.uid && owner.controller == Some(true));
        if matches!(reference, DeviceClaim::Generated(_)) && !is_owned_by_pod {
            return Err(format!(
                "ResourceClaim {namespace}/{name} was not created for Pod {namespace}/{pod_name} (Pod is not owner)"
            ));
        }

        if seen.insert(name) {
            claims.push(claim);
        }
    }

    Ok(claims)
}

/// The state of one pod's ResourceClaims during one scheduling cycle.
#[derive(Debug)]
pub(crate) struct ResourceClaimState<'a> {
    /// The allocated claims, each with the nodes that can access its devices.
    allocated: Vec<(ClaimReservation, NodeAffinityMatcher, ClaimUsage)>,
    unallocated: Vec<&'a ResourceClaim>,
    allocator: DeviceAllocator<'a>,
    pod: &'a PodInfo,
    extended: ClassRequests<'a>,
    /// A claim for extended resources that is left from a failed attempt. It is deleted before the next one.
    leftover: Option<&'a ResourceClaim>,
    /// For post-filter: a claim that caused a node to be rejected and that no other pod uses.
    pub deallocation_candidate: Option<ClaimReservation>,
}

#[derive(Debug, PartialEq)]
enum ClaimUsage {
    Idle,
    ByOthers,
}

impl<'a> ResourceClaimState<'a> {
    /// Pre-filter. Returns `None` if there is nothing to check. An error applies to all nodes.
    pub fn new(
        pod: &'a PodInfo,
        profile: &SchedulerProfile,
        devices: &'a DeviceCache,
    ) -> Result<Option<ResourceClaimState<'a>>, String> {
        if (pod.device_claims.is_empty() && pod.extended_resources.is_empty())
            || !profile.filters.contains(SchedulerPlugin::DynamicResources)
        {
            return Ok(None);
        }

        let extended = ClassRequests::new(pod, devices)?;
        let leftover = devices.extended_claim_of(pod);
        if pod.device_claims.is_empty() && extended.is_empty() && leftover.is_none() {
            return Ok(None);
        }

        let mut allocated = Vec::new();
        let mut unallocated = Vec::new();
        for claim in resolve_claims(pod, devices)? {
            let name = name_of(claim);
            let Some(allocation) = allocation_of(claim) else {
                if devices.is_being_allocated(&name) {
                    let (namespace, name) = name;
                    return Err(format!(
                        "resource claim {namespace}/{name} is in the process of being allocated"
                    ));
                }
                unallocated.push(claim);
                continue;
            };

            let usage = match consumers(claim).filter(|user| user.uid != pod.uid).count() {
                0 => ClaimUsage::Idle,
                1..MAX_CONSUMERS_PER_CLAIM => ClaimUsage::ByOthers,
                _ => return Err("resourceclaim in use".to_owned()),
            };

            let nodes = allocation
                .node_selector
                .as_ref()
                .map(NodeAffinityMatcher::from_node_selector)
                .unwrap_or_default();
            let uid = claim.metadata.uid.clone().unwrap_or_default();
            let allocation = allocation.clone();
            allocated.push((
                ClaimReservation { claim: name, uid, allocation, is_new: false, extended: None },
                nodes,
                usage,
            ));
        }

        let allocator = DeviceAllocator::new(devices, unallocated.clone(), profile.device_steps)?;
        Ok(Some(ResourceClaimState {
            allocated,
            unallocated,
            allocator,
            pod,
            extended,
            leftover,
            deallocation_candidate: None,
        }))
    }

    /// Filters the node and returns its score before normalization.
    pub fn filter_and_score(&mut self, node: &NodeProperties) -> Result<i64, AllocationFailure> {
        steps::charge(steps::LARGE_STEP);
        if let Some(claim) = self.leftover {
            self.deallocation_candidate.get_or_insert_with(|| ClaimReservation {
                claim: name_of(claim),
                uid: claim.metadata.uid.clone().unwrap_or_default(),
                allocation: AllocationResult::default(),
                is_new: false,
                extended: Some(ExtendedResourceClaim::default()),
            });
            return Err(AllocationFailure::Unschedulable("cannot schedule extended resource claim"));
        }
        let score = self.allocator.score(node, self.extended.claim_for(node).as_ref())?;
        let inaccessible = || self.allocated.iter().filter(|(_, nodes, _)| !nodes.matches(node));
        let Some((first, ..)) = inaccessible().next() else { return Ok(score) };
        if self.deallocation_candidate.is_none()
            && inaccessible().all(|(.., usage)| *usage == ClaimUsage::Idle)
        {
            self.deallocation_candidate = Some(first.clone());
        }
        Err(AllocationFailure::Unschedulable("resourceclaim not available on the node"))
    }

    /// Returns a copy of the node's resources in which devices count as the extended resources that they
    /// provide. Returns `None` if the profile scores none of those.
    pub fn with_device_counts(&mut self, profile: &SchedulerProfile, node: &NodeInfo) -> Option<NodeInfo> {
        let mut copy: Option<NodeInfo> = None;
        for resource in
            profile.fit_resources.iter().map(|(resource, _)| resource).chain(&profile.balanced_resources)
        {
            let ScoredResource::Other(name) = resource else { continue };
            let Some(class) = self.extended.class_on(node, name) else { continue };
            let (total, used) = self.allocator.count_devices(node, class)?;
            let counted = copy.get_or_insert_with(|| node.clone());
            Arc::make_mut(&mut counted.properties).allocatable.others.insert(name.clone(), total);
            counted.requested.others.insert(name.clone(), used);
            counted.scored.others.insert(name.clone(), used);
        }
        copy
    }

    /// Reserve: returns the claim updates to write if the pod is assigned to this node. `seed` makes the name
    /// of a claim for extended resources unique.
    pub fn reserve(
        self,
        node: &NodeProperties,
        seed: u64,
    ) -> Result<Vec<ClaimReservation>, AllocationFailure> {
        let node_claim = self.extended.claim_for(node).map(|mut claim| {
            claim.metadata.namespace = Some(self.pod.namespace.clone());
            claim.metadata.name = Some(extended::claim_name(self.pod, seed));
            // Share IDs are derived from the UID, which the claim does not have yet.
            claim.metadata.uid = Some(format!("{}/{seed}", self.pod.uid));
            claim
        });

        let mut allocations = self.allocator.allocate(node, node_claim.as_ref())?.into_iter();
        let mut reservations =
            Vec::from_iter(self.allocated.into_iter().map(|(reservation, ..)| reservation));
        for (claim, allocation) in self.unallocated.into_iter().zip(&mut allocations) {
            let uid = claim.metadata.uid.clone().unwrap_or_default();
            let claim = name_of(claim);
            reservations.push(ClaimReservation { claim, uid, allocation, is_new: true, extended: None });
        }

        if let Some((claim, allocation)) = node_claim.zip(allocations.next()) {
            let claim = name_of(&claim);
            let extended = Some(self.extended.contents_for(node));
            reservations.push(ClaimReservation {
                claim,
                uid: String::new(),
                allocation,
                is_new: true,
                extended,
            });
        }

        Ok(reservations)
    }
}

fn consumers(claim: &ResourceClaim) -> impl Iterator<Item = &ResourceClaimConsumerReference> {
    claim.status.iter().flat_map(|status| status.reserved_for.iter().flatten())
}

pub(crate) fn queueing_hint(pod: &PodInfo, change: &ClusterEvent<'_>) -> bool {
    match change {
        ClusterEvent::DeviceClaim(namespace, name) => {
            *namespace == pod.namespace && pod.device_claims.iter().any(|claim| claim.name() == Some(name))
        }
        ClusterEvent::Devices | ClusterEvent::DeviceClasses | ClusterEvent::NodeAdded(_) => true,
        ClusterEvent::NodeChanged(before, after) => {
            before.labels != after.labels || before.allocatable.others != after.allocatable.others
        }
        _ => false,
    }
}
