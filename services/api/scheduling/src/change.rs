//! Cluster events that may make a pending pod schedulable.

use crate::model::{NodeProperties, PodInfo};
use crate::plugins::{PluginSet, SchedulerPlugin};

#[derive(Debug)]
pub enum ClusterEvent<'a> {
    NodeAdded(&'a NodeProperties),
    /// The old and the new state.
    NodeChanged(&'a NodeProperties, &'a NodeProperties),
    NodeDeleted(&'a NodeProperties),
    /// A pod was assigned to a node.
    PodAssigned(&'a PodInfo),
    /// An assigned pod changed its labels or lowered its requests. Holds the old and the new state.
    PodChanged(&'a PodInfo, &'a PodInfo),
    /// An assigned pod was removed from its node.
    PodDeleted(&'a PodInfo),
    /// The labels of a namespace changed. Affinity terms can select namespaces by label.
    Namespace,
    /// A PersistentVolumeClaim changed. Holds its namespace and name.
    Claim(&'a str, &'a str),
    /// Any other storage object changed.
    Storage,
    /// A ResourceClaim changed. Holds its namespace and name.
    DeviceClaim(&'a str, &'a str),
    /// Devices became free, or slices changed.
    Devices,
    /// A DeviceClass changed, which may provide an extended resource.
    DeviceClasses,
}

impl ClusterEvent<'_> {
    /// Returns the plug-ins whose rejections this event can affect. Pods that were rejected only by other
    /// plug-ins need no retry.
    pub fn affected_plugins(&self) -> PluginSet {
        let inter_pod_plugins = [SchedulerPlugin::PodTopologySpread, SchedulerPlugin::InterPodAffinity];
        match self {
            ClusterEvent::NodeAdded(_)
            | ClusterEvent::NodeChanged(..)
            | ClusterEvent::NodeDeleted(_)
            | ClusterEvent::PodDeleted(_) => PluginSet::all(),
            ClusterEvent::PodAssigned(_) => inter_pod_plugins.into_iter().collect(),
            ClusterEvent::PodChanged(..) => {
                inter_pod_plugins.into_iter().chain([SchedulerPlugin::NodeResourcesFit]).collect()
            }
            ClusterEvent::Claim(..) | ClusterEvent::Storage => [
                SchedulerPlugin::VolumeRestrictions,
                SchedulerPlugin::NodeVolumeLimits,
                SchedulerPlugin::VolumeBinding,
                SchedulerPlugin::VolumeZone,
            ]
            .into_iter()
            .collect(),
            ClusterEvent::DeviceClaim(..) | ClusterEvent::Devices => {
                [SchedulerPlugin::DynamicResources].into_iter().collect()
            }
            ClusterEvent::DeviceClasses => {
                [SchedulerPlugin::DynamicResources, SchedulerPlugin::NodeResourcesFit].into_iter().collect()
            }
            ClusterEvent::Namespace => [SchedulerPlugin::InterPodAffinity].into_iter().collect(),
        }
    }
    /// Returns true if the event adds a node that satisfies `predicate`, or changes a node so that it newly
    /// satisfies it.
    pub(crate) fn makes_node_eligible(&self, predicate: impl Fn(&NodeProperties) -> bool) -> bool {
        match self {
            ClusterEvent::NodeAdded(node) => predicate(node),
            ClusterEvent::NodeChanged(before, after) => !predicate(before) && predicate(after),
            _ => false,
        }
    }
}
