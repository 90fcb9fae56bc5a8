//! How one scheduler name decides: which plug-ins take part, and how much each counts.

use std::time::Duration;

use crate::devices::STEPS_PER_NODE;
use crate::model::Constraint;
use crate::plugins::node_affinity::Drawn;
use crate::plugins::resources_fit::{Amount, Strategy};
use crate::plugins::{Plugin, Plugins};

#[derive(Debug, Clone, PartialEq)]
pub struct Profile {
    /// `spec.schedulerName` of its pods.
    pub scheduler: String,
    /// Plug-ins that are not turned off, by extension point.
    pub(crate) gates: Plugins,
    pub(crate) post_filters: Plugins,
    pub(crate) pre_binds: Plugins,
    pub(crate) filters: Plugins,
    pub(crate) weights: [i64; Plugin::ALL.len()],
    /// Affinity that every pod has in addition.
    pub(crate) added: Option<Drawn>,
    pub(crate) fit: Strategy,
    pub(crate) fit_resources: Vec<(Amount, i64)>,
    /// Extended resources, and groups of them, that are somebody else's business.
    pub(crate) ignored_resources: Vec<String>,
    pub(crate) ignored_groups: Vec<String>,
    pub(crate) balanced_resources: Vec<Amount>,
    /// What a required affinity of a pod that is there counts as preference for others.
    pub(crate) hard_affinity_weight: i64,
    pub(crate) ignores_preferences_of_others: bool,
    /// For pods that have no spread constraints; `None`: upstream's own.
    pub(crate) spread: Option<Vec<Constraint>>,
    /// Nodes that preemption looks at: this share of them in percent, and at least so many.
    pub(crate) candidates: (usize, usize),
    /// Of the nodes, for pods with devices; others are placed by all nodes.
    pub(crate) percentage_to_score: usize,
    /// What the search for devices may cost on one node.
    pub(crate) device_steps: usize,
    /// How long a pod waits for its volumes, and for the binding conditions of its devices.
    pub volumes_timeout: Duration,
    pub devices_timeout: Duration,
}

impl Profile {
    pub(crate) fn weight(&self, plugin: Plugin) -> i64 {
        self.weights[plugin as usize]
    }
}

impl Default for Profile {
    fn default() -> Profile {
        let mut weights = [0; Plugin::ALL.len()];
        for (plugin, weight) in [
            (Plugin::TaintToleration, 3),
            (Plugin::NodeAffinity, 2),
            (Plugin::NodeResourcesFit, 1),
            (Plugin::PodTopologySpread, 2),
            (Plugin::InterPodAffinity, 2),
            (Plugin::NodeResourcesBalancedAllocation, 1),
            (Plugin::DynamicResources, 2),
            (Plugin::ImageLocality, 1),
        ] {
            weights[plugin as usize] = weight;
        }
        Profile {
            scheduler: "default-scheduler".to_owned(),
            filters: Plugins::all(),
            weights,
            gates: Plugins::all(),
            post_filters: Plugins::all(),
            pre_binds: Plugins::all(),
            added: None,
            fit: Strategy::LeastAllocated,
            fit_resources: vec![(Amount::Cpu, 1), (Amount::Memory, 1)],
            ignored_resources: Vec::new(),
            ignored_groups: Vec::new(),
            balanced_resources: vec![Amount::Cpu, Amount::Memory],
            hard_affinity_weight: 1,
            ignores_preferences_of_others: false,
            spread: None,
            candidates: (10, 100),
            percentage_to_score: 0,
            device_steps: STEPS_PER_NODE,
            volumes_timeout: Duration::from_secs(600),
            devices_timeout: Duration::from_secs(600),
        }
    }
}
