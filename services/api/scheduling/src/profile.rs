//! Scheduler profiles: the enabled plug-ins, weights and arguments for one scheduler name.

use std::time::Duration;

use crate::devices::STEPS_PER_NODE;
use crate::model::SpreadConstraint;
use crate::plugins::node_affinity::NodeAffinityMatcher;
use crate::plugins::resources_fit::{FitStrategy, ScoredResource};
use crate::plugins::{PluginSet, SchedulerPlugin};

/// The validated settings of one scheduler name. `Default` gives upstream's default profile.
#[derive(Debug, Clone, PartialEq)]
pub struct SchedulerProfile {
    /// The `spec.schedulerName` of the pods that use this profile.
    pub scheduler: String,
    /// The enabled plug-ins, by extension point.
    pub(crate) pre_enqueue: PluginSet,
    pub(crate) post_filters: PluginSet,
    pub(crate) pre_binds: PluginSet,
    pub(crate) filters: PluginSet,
    pub(crate) weights: [i64; SchedulerPlugin::ALL.len()],
    /// Node affinity that is added to every pod.
    pub(crate) added_affinity: Option<NodeAffinityMatcher>,
    pub(crate) fit: FitStrategy,
    pub(crate) fit_resources: Vec<(ScoredResource, i64)>,
    /// Extended resources, and groups of them, that NodeResourcesFit ignores.
    pub(crate) ignored_resources: Vec<String>,
    pub(crate) ignored_groups: Vec<String>,
    pub(crate) balanced_resources: Vec<ScoredResource>,
    /// The score weight of an existing pod's required affinity term that matches the pending pod.
    pub(crate) hard_affinity_weight: i64,
    pub(crate) ignores_preferred_terms_of_existing_pods: bool,
    /// The constraints for pods that have none. `None` selects upstream's system defaults.
    pub(crate) default_spread_constraints: Option<Vec<SpreadConstraint>>,
    /// The minimum number of preemption candidates, as a percentage of nodes and as an absolute number.
    pub(crate) min_candidates: (usize, usize),
    /// The percentage of nodes to score for pods with device claims. All nodes are scored for other pods.
    pub(crate) percentage_to_score: usize,
    /// The step budget of the device search on one node.
    pub(crate) device_steps: usize,
    /// The score of a node by the percentage of its storage that the pod would take.
    pub(crate) storage_shape: Vec<(i64, i64)>,
    /// The timeouts for volume binding and for the binding conditions of devices.
    pub volumes_timeout: Duration,
    pub devices_timeout: Duration,
}

impl SchedulerProfile {
    pub(crate) fn weight(&self, plugin: SchedulerPlugin) -> i64 {
        self.weights[plugin as usize]
    }
}

impl Default for SchedulerProfile {
    fn default() -> SchedulerProfile {
        let mut weights = [0; SchedulerPlugin::ALL.len()];
        for (plugin, weight) in [
            (SchedulerPlugin::TaintToleration, 3),
            (SchedulerPlugin::NodeAffinity, 2),
            (SchedulerPlugin::NodeResourcesFit, 1),
            (SchedulerPlugin::PodTopologySpread, 2),
            (SchedulerPlugin::InterPodAffinity, 2),
            (SchedulerPlugin::NodeResourcesBalancedAllocation, 1),
            (SchedulerPlugin::DynamicResources, 2),
            (SchedulerPlugin::ImageLocality, 1),
            (SchedulerPlugin::VolumeBinding, 1),
        ] {
            weights[plugin as usize] = weight;
        }

        SchedulerProfile {
            scheduler: "default-scheduler".to_owned(),
            filters: PluginSet::all(),
            weights,
            pre_enqueue: PluginSet::all(),
            post_filters: PluginSet::all(),
            pre_binds: PluginSet::all(),
            added_affinity: None,
            fit: FitStrategy::LeastAllocated,
            fit_resources: vec![(ScoredResource::Cpu, 1), (ScoredResource::Memory, 1)],
            ignored_resources: Vec::new(),
            ignored_groups: Vec::new(),
            balanced_resources: vec![ScoredResource::Cpu, ScoredResource::Memory],
            hard_affinity_weight: 1,
            ignores_preferred_terms_of_existing_pods: false,
            default_spread_constraints: None,
            min_candidates: (10, 100),
            percentage_to_score: 0,
            device_steps: STEPS_PER_NODE,
            storage_shape: vec![(0, 100), (100, 0)],
            volumes_timeout: Duration::from_secs(600),
            devices_timeout: Duration::from_secs(600),
        }
    }
}
