//! DynamicResources: a pod goes where its ResourceClaims have their devices, or can get them.
//!
//! The search is in `devices`, and so are the rows that test both.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{Pod, PodSpec};
use k8s_openapi::api::resource::v1::{ResourceClaim, ResourceClaimConsumerReference};

use crate::change::Change;
use crate::devices::{Allocator, Devices, Failure, Reservation, allocation_of, name_of};
use crate::model::{NodeFacts, PodInfo};
use crate::plugins::Plugin;
use crate::plugins::node_affinity::Drawn;
use crate::profile::Profile;

/// What the API allows in `status.reservedFor`.
const USERS_PER_CLAIM: usize = 256;

/// A ResourceClaim of the pod's namespace.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DeviceClaim {
    Named(String),
    /// Made for this pod from a template.
    Generated(String),
    /// To be made from a template.
    Awaited,
}

impl DeviceClaim {
    pub(crate) fn all_of(pod: &Pod, spec: &PodSpec) -> Vec<DeviceClaim> {
        let made = pod.status.iter().flat_map(|status| status.resource_claim_statuses.iter().flatten());
        let made: BTreeMap<_, _> = made.map(|one| (&one.name, &one.resource_claim_name)).collect();
        let claims = spec.resource_claims.iter().flatten();
        claims
            .filter_map(|one| match (&one.resource_claim_name, made.get(&one.name)) {
                (Some(name), _) => Some(DeviceClaim::Named(name.clone())),
                // An entry without a name says that none is needed.
                (None, Some(name)) => (*name).clone().map(DeviceClaim::Generated),
                (None, None) => Some(DeviceClaim::Awaited),
            })
            .collect()
    }
    fn name(&self) -> Option<&str> {
        match self {
            DeviceClaim::Named(name) | DeviceClaim::Generated(name) => Some(name),
            DeviceClaim::Awaited => None,
        }
    }
}

/// Pre-enqueue: the pod's claims, each once, or why it is too early to look for a node.
pub(crate) fn look_up<'a>(pod: &PodInfo, devices: &'a Devices) -> Result<Vec<&'a ResourceClaim>, String> {
    let (mut claims, mut seen) = (Vec::new(), std::collections::HashSet::new());
    let (space, user) = (&pod.namespace, &pod.name);
    for wanted in &pod.device_claims {
        let name =
            wanted.name().ok_or_else(|| format!("pod \"{space}/{user}\": ResourceClaim not created yet"))?;
        let claim = devices.claim(&(space.clone(), name.to_owned()));
        let claim = claim.ok_or_else(|| format!("could not find ResourceClaim \"{space}/{name}\""))?;
        if claim.metadata.deletion_timestamp.is_some() {
            return Err(format!("resourceclaim {name:?} is being deleted"));
        }
        let mut owners = claim.metadata.owner_references.iter().flatten();
        let is_own = owners.any(|owner| owner.uid == pod.uid && owner.controller == Some(true));
        if matches!(wanted, DeviceClaim::Generated(_)) && !is_own {
            return Err(format!(
                "ResourceClaim {space}/{name} was not created for Pod {space}/{user} (Pod is not owner)"
            ));
        }
        if seen.insert(name) {
            claims.push(claim);
        }
    }
    Ok(claims)
}

/// The claims of one pod during one decision.
#[derive(Debug)]
pub(crate) struct Claims<'a> {
    /// With the nodes that reach their devices.
    allocated: Vec<(Reservation, Drawn, Use)>,
    unallocated: Vec<&'a ResourceClaim>,
    allocator: Allocator<'a>,
    /// Post-filter: a claim that kept the pod from a node, and that nobody else would miss.
    pub in_the_way: Option<Reservation>,
}

#[derive(Debug, PartialEq)]
enum Use {
    Idle,
    ByOthers,
}

impl<'a> Claims<'a> {
    /// Pre-filter: `None` when there is nothing to do; an error holds on every node.
    pub fn new(pod: &PodInfo, profile: &Profile, devices: &'a Devices) -> Result<Option<Claims<'a>>, String> {
        if pod.device_claims.is_empty() || !profile.filters.contains(Plugin::DynamicResources) {
            return Ok(None);
        }
        let (mut allocated, mut unallocated) = (Vec::new(), Vec::new());
        for claim in look_up(pod, devices)? {
            let name = name_of(claim);
            let Some(allocation) = allocation_of(claim) else {
                if devices.is_being_allocated(&name) {
                    let (space, name) = name;
                    return Err(format!(
                        "resource claim {space}/{name} is in the process of being allocated"
                    ));
                }
                unallocated.push(claim);
                continue;
            };
            let used = match users(claim).filter(|user| user.uid != pod.uid).count() {
                0 => Use::Idle,
                1..USERS_PER_CLAIM => Use::ByOthers,
                _ => return Err("resourceclaim in use".to_owned()),
            };
            let nodes = allocation.node_selector.as_ref().map(Drawn::to).unwrap_or_default();
            let (uid, allocation) = (claim.metadata.uid.clone().unwrap_or_default(), allocation.clone());
            allocated.push((Reservation { claim: name, uid, allocation, is_new: false }, nodes, used));
        }
        let allocator = Allocator::new(devices, unallocated.clone(), profile.device_steps)?;
        Ok(Some(Claims { allocated, unallocated, allocator, in_the_way: None }))
    }

    /// Filter, and the score before normalisation.
    pub fn judge(&mut self, node: &NodeFacts) -> Result<i64, Failure> {
        let score = self.allocator.score(node)?;
        let elsewhere = || self.allocated.iter().filter(|(_, nodes, _)| !nodes.admits(node));
        let Some((first, ..)) = elsewhere().next() else { return Ok(score) };
        if self.in_the_way.is_none() && elsewhere().all(|(.., used)| *used == Use::Idle) {
            self.in_the_way = Some(first.clone());
        }
        Err(Failure::Refused("resourceclaim not available on the node"))
    }

    /// Reserve: what to write if the pod goes to this node.
    pub fn reserve(self, node: &NodeFacts) -> Result<Vec<Reservation>, Failure> {
        let new =
            self.unallocated.into_iter().zip(self.allocator.allocate(node)?).map(|(claim, allocation)| {
                let uid = claim.metadata.uid.clone().unwrap_or_default();
                Reservation { claim: name_of(claim), uid, allocation, is_new: true }
            });
        Ok(self.allocated.into_iter().map(|(known, ..)| known).chain(new).collect())
    }
}

fn users(claim: &ResourceClaim) -> impl Iterator<Item = &ResourceClaimConsumerReference> {
    claim.status.iter().flat_map(|status| status.reserved_for.iter().flatten())
}

pub(crate) fn helped_by(pod: &PodInfo, change: &Change<'_>) -> bool {
    match change {
        Change::DeviceClaim(namespace, name) => {
            *namespace == pod.namespace && pod.device_claims.iter().any(|claim| claim.name() == Some(name))
        }
        Change::Devices | Change::NodeAdded(_) => true,
        Change::NodeChanged(before, after) => before.labels != after.labels,
        _ => false,
    }
}
