//! What may happen in a cluster that matters to pods which wait.

use crate::model::{NodeFacts, PodInfo};
use crate::plugins::{Plugin, Plugins};

#[derive(Debug)]
pub enum Change<'a> {
    NodeAdded(&'a NodeFacts),
    /// Before and after.
    NodeChanged(&'a NodeFacts, &'a NodeFacts),
    NodeGone(&'a NodeFacts),
    /// A pod is on a node now.
    PodPlaced(&'a PodInfo),
    /// A pod on a node has other labels, or asks for less. Before and after.
    PodChanged(&'a PodInfo, &'a PodInfo),
    /// It was on a node.
    PodGone(&'a PodInfo),
    /// Labels of a namespace, which affinity terms may select by.
    Namespace,
    /// A claim, by namespace and name.
    Claim(&'a str, &'a str),
    /// Anything else about volumes.
    Storage,
    /// A ResourceClaim, by namespace and name.
    DeviceClaim(&'a str, &'a str),
    /// Devices became free, or slices or classes changed.
    Devices,
}

impl Change<'_> {
    /// Whose refusals it may change at all. Whoever waits because of others need not be looked at.
    pub fn concerns(&self) -> Plugins {
        let company = [Plugin::PodTopologySpread, Plugin::InterPodAffinity];
        match self {
            Change::NodeAdded(_) | Change::NodeChanged(..) | Change::NodeGone(_) | Change::PodGone(_) => {
                Plugins::all()
            }
            Change::PodPlaced(_) => company.into_iter().collect(),
            Change::PodChanged(..) => company.into_iter().chain([Plugin::NodeResourcesFit]).collect(),
            Change::Claim(..) | Change::Storage => [
                Plugin::VolumeRestrictions,
                Plugin::NodeVolumeLimits,
                Plugin::VolumeBinding,
                Plugin::VolumeZone,
            ]
            .into_iter()
            .collect(),
            Change::DeviceClaim(..) | Change::Devices => [Plugin::DynamicResources].into_iter().collect(),
            Change::Namespace => [Plugin::InterPodAffinity].into_iter().collect(),
        }
    }
    /// For rules about what nodes say of themselves: true when a node holds now that didn't.
    pub(crate) fn opens_node(&self, holds: impl Fn(&NodeFacts) -> bool) -> bool {
        match self {
            Change::NodeAdded(node) => holds(node),
            Change::NodeChanged(before, after) => !holds(before) && holds(after),
            _ => false,
        }
    }
}
