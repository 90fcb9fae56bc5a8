//! The rules, one file each under upstream's names.
//!
//! A file says what its rule has to say at the extension [`points`], as plain functions: `filter` (may this pod
//! be on this node?), `score` (how good is it there, 0 to 100 or in the file's own measure), and `helped_by`, the
//! queueing hint (may this change let a pod in that the rule refused?). A rule about the pod and one node is
//! a row in [`FILTERS`], and its result is kept until the node changes. The two rules about where *other* pods are,
//! spreading and inter-pod affinity, are prepared once per pod from numbers that are kept anyway.

pub(crate) mod balanced_allocation;
pub(crate) mod default_preemption;
pub(crate) mod dynamic_resources;
pub(crate) mod image_locality;
pub(crate) mod inter_pod_affinity;
pub(crate) mod node_affinity;
pub(crate) mod node_declared_features;
pub(crate) mod node_name;
pub(crate) mod node_ports;
pub(crate) mod node_unschedulable;
pub(crate) mod points;
pub(crate) mod resources_fit;
pub(crate) mod taint_toleration;
pub(crate) mod topology_spread;
pub(crate) mod volume_binding;
pub(crate) mod volume_limits;
pub(crate) mod volume_restrictions;
pub(crate) mod volume_zone;

use std::borrow::Cow;

use crate::change::Change;
use crate::cluster::Nodes;
use crate::model::{NodeInfo, PodInfo};
use crate::plugins::volume_binding::Volumes;
use crate::profile::Profile;
use crate::storage::Storage;

/// By upstream's names, in upstream's order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Plugin {
    SchedulingGates,
    PrioritySort,
    NodeUnschedulable,
    NodeName,
    TaintToleration,
    NodeAffinity,
    NodePorts,
    NodeResourcesFit,
    VolumeRestrictions,
    NodeVolumeLimits,
    VolumeBinding,
    VolumeZone,
    PodTopologySpread,
    InterPodAffinity,
    DynamicResources,
    DefaultPreemption,
    NodeResourcesBalancedAllocation,
    ImageLocality,
    DefaultBinder,
    NodeDeclaredFeatures,
}

impl Plugin {
    pub const ALL: [Plugin; 20] = [
        Plugin::SchedulingGates,
        Plugin::PrioritySort,
        Plugin::NodeUnschedulable,
        Plugin::NodeName,
        Plugin::TaintToleration,
        Plugin::NodeAffinity,
        Plugin::NodePorts,
        Plugin::NodeResourcesFit,
        Plugin::VolumeRestrictions,
        Plugin::NodeVolumeLimits,
        Plugin::VolumeBinding,
        Plugin::VolumeZone,
        Plugin::PodTopologySpread,
        Plugin::InterPodAffinity,
        Plugin::DynamicResources,
        Plugin::DefaultPreemption,
        Plugin::NodeResourcesBalancedAllocation,
        Plugin::ImageLocality,
        Plugin::DefaultBinder,
        Plugin::NodeDeclaredFeatures,
    ];
    pub fn named(name: &str) -> Option<Plugin> {
        Plugin::ALL.into_iter().find(|plugin| plugin.name() == name)
    }
    pub fn name(self) -> String {
        format!("{self:?}")
    }

    /// Upstream's queueing hint: may this change let the pod in that this plug-in refused?
    pub fn helped_by(self, pod: &PodInfo, change: &Change<'_>, profile: &Profile) -> bool {
        match self {
            Plugin::NodeUnschedulable => node_unschedulable::helped_by(pod, change),
            Plugin::NodeName => matches!(change, Change::NodeAdded(_)),
            Plugin::TaintToleration => taint_toleration::helped_by(pod, change),
            Plugin::NodeAffinity => node_affinity::helped_by(pod, change, profile),
            Plugin::NodePorts => node_ports::helped_by(pod, change),
            Plugin::NodeResourcesFit => resources_fit::helped_by(pod, change, profile),
            Plugin::VolumeRestrictions => volume_restrictions::helped_by(pod, change),
            Plugin::NodeVolumeLimits => volume_limits::helped_by(pod, change),
            Plugin::VolumeBinding => volume_binding::helped_by(pod, change),
            Plugin::VolumeZone => volume_zone::helped_by(pod, change),
            Plugin::PodTopologySpread => topology_spread::helped_by(pod, change),
            Plugin::InterPodAffinity => inter_pod_affinity::helped_by(pod, change),
            Plugin::DynamicResources => dynamic_resources::helped_by(pod, change),
            Plugin::NodeDeclaredFeatures => node_declared_features::helped_by(pod, change),
            _ => false,
        }
    }
}

/// A set of plug-ins.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub struct Plugins(u32);

impl Plugins {
    pub fn all() -> Plugins {
        Plugin::ALL.into_iter().collect()
    }
    pub fn insert(&mut self, plugin: Plugin) {
        self.0 |= 1 << plugin as u32;
    }
    pub fn remove(&mut self, plugin: Plugin) {
        self.0 &= !(1 << plugin as u32);
    }
    pub fn contains(self, plugin: Plugin) -> bool {
        self.0 & (1 << plugin as u32) != 0
    }
    pub fn is_empty(self) -> bool {
        self.0 == 0
    }
    pub fn intersects(self, other: Plugins) -> bool {
        self.0 & other.0 != 0
    }
    /// Whether a pod that these refused may fit after a change. One that nobody refused waits for any node.
    pub fn are_helped_by(self, pod: &PodInfo, change: &Change<'_>, profile: &Profile) -> bool {
        let mut refused_by = Plugin::ALL.into_iter().filter(|plugin| self.contains(*plugin));
        (self.is_empty() && matches!(change, Change::NodeAdded(_)))
            || refused_by.any(|plugin| plugin.helped_by(pod, change, profile))
    }
}

impl FromIterator<Plugin> for Plugins {
    fn from_iter<T: IntoIterator<Item = Plugin>>(plugins: T) -> Plugins {
        let mut set = Plugins::default();
        plugins.into_iter().for_each(|plugin| set.insert(plugin));
        set
    }
}

/// Why a plug-in refuses a node, in upstream's words: people search for them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Refusal {
    pub reasons: Vec<Cow<'static, str>>,
    /// No other pod could change it by leaving.
    pub for_good: bool,
}

impl Refusal {
    pub fn for_good(reason: &'static str) -> Refusal {
        Refusal { reasons: vec![reason.into()], for_good: true }
    }
    pub fn for_now(reason: &'static str) -> Refusal {
        Refusal { reasons: vec![reason.into()], for_good: false }
    }
}

/// A [`Refusal`] that takes no memory, for rules that are asked about every node for every pod.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Reason {
    pub text: &'static str,
    pub for_good: bool,
}

impl Reason {
    pub fn for_good(text: &'static str) -> Reason {
        Reason { text, for_good: true }
    }
    pub fn for_now(text: &'static str) -> Reason {
        Reason { text, for_good: false }
    }
}

pub(crate) type Verdict = Result<(), Refusal>;

/// What a rule about one node is given beside it.
#[derive(Clone, Copy)]
pub(crate) struct Ask<'a> {
    pub pod: &'a PodInfo,
    pub profile: &'a Profile,
    pub nodes: &'a Nodes,
    pub storage: &'a Storage,
    /// The pod's claims, if it has any.
    pub volumes: Option<&'a Volumes<'a>>,
}

type Filter = fn(&Ask<'_>, &NodeInfo) -> Verdict;

/// In upstream's order: the first refusal is the one that is told.
const FILTERS: [(Plugin, Filter); 11] = [
    (Plugin::NodeUnschedulable, node_unschedulable::filter),
    (Plugin::NodeName, node_name::filter),
    (Plugin::TaintToleration, taint_toleration::filter),
    (Plugin::NodeAffinity, node_affinity::filter),
    (Plugin::NodePorts, node_ports::filter),
    (Plugin::NodeResourcesFit, resources_fit::filter),
    (Plugin::VolumeRestrictions, volume_restrictions::filter),
    (Plugin::NodeVolumeLimits, volume_limits::filter),
    (Plugin::VolumeBinding, volume_binding::filter),
    (Plugin::VolumeZone, volume_zone::filter),
    (Plugin::NodeDeclaredFeatures, node_declared_features::filter),
];

/// All rules about the pod and this one node.
pub(crate) fn filter(ask: &Ask<'_>, node: &NodeInfo) -> Result<(), (Plugin, Refusal)> {
    for (plugin, filter) in FILTERS {
        if ask.profile.filters.contains(plugin) {
            filter(ask, node).map_err(|refusal| (plugin, refusal))?;
        }
    }
    Ok(())
}

#[cfg(test)]
pub(crate) mod testing {
    use super::*;
    use crate::model::testing::cluster;

    pub fn with_ask<T>(
        pod: &PodInfo,
        profile: &Profile,
        nodes: Vec<NodeInfo>,
        then: impl Fn(&Ask<'_>) -> T,
    ) -> T {
        let cluster = cluster(nodes);
        then(&Ask { pod, profile, nodes: &cluster.nodes, storage: &cluster.storage, volumes: None })
    }
    /// `Plugin: reason, reason`, with a `!` when no pod that leaves could help; nothing for a node that fits.
    pub fn refused(pod: &PodInfo, node: &NodeInfo) -> String {
        refused_by(pod, node, &Profile::default())
    }
    pub fn refused_by(pod: &PodInfo, node: &NodeInfo, profile: &Profile) -> String {
        match with_ask(pod, profile, vec![node.clone()], |ask| filter(ask, node)) {
            Ok(()) => String::new(),
            Err((plugin, refusal)) => {
                let end = if refusal.for_good { "!" } else { "" };
                format!("{plugin:?}: {}{end}", refusal.reasons.join(", "))
            }
        }
    }
}
