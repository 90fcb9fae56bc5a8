//! Places pods on real and imagined nodes with the scheduler's own filters.

use std::collections::BTreeMap;
use std::sync::Arc;

use api_machinery::steps;
use api_scheduling::{
    FitError, NodeInfo, NodeProperties, PodInfo, ResourceAmounts, ScheduleResult, SchedulerCache,
    SchedulerConfiguration, VolumeWrite, check_daemon_eligibility, schedule_pod,
};
use k8s_openapi::api::storage::v1::CSINode;

use crate::daemons::Daemon;
use crate::objects::{ObservedPod, is_static};
use crate::templates::PredictedNode;

/// The name of a node that is only tried. No real node can have it.
pub(crate) const TRIED_NODE: &str = "new node";

/// Maximum groups in one plan. The others wait until these have nodes.
const MAX_GROUPS: usize = 5_000;

/// Bounds the time of one plan to about a second. A step is one comparison of requests with a node's free resources.
const MAX_STEPS: usize = 100_000_000;
/// The approximate cost of running the filters on one node, and of adding a pod to the cache.
const FILTER_STEPS: usize = 10;
const PLACEMENT_STEPS: usize = 200;
/// Each kept node has a copy of every DaemonSet's labels. This limits those copies to about 25 MB per plan.
const STEPS_PER_COPIED_BYTE: usize = 4;

/// Pending pods that the filters treat alike: if one fits nowhere, the others need not be tried.
pub(crate) struct PodGroup<'a> {
    /// The pods without a node. The last one is placed next.
    pub pods: Vec<&'a PodInfo>,
    pub shape: u64,
    /// True if placing other pods can make these fit.
    has_inter_pod_rules: bool,
}

/// A pod that the simulation has added to a node.
pub(crate) struct AssumedPod {
    pub pod: Arc<PodInfo>,
    volumes: Vec<VolumeWrite>,
}

/// A node that the simulation has added, with its pods.
pub(crate) struct FilledNode {
    name: String,
    /// The DaemonSet pods and static pods that were added with it.
    residents: Vec<Arc<PodInfo>>,
    /// Each with the index of its group.
    pub pods: Vec<(usize, AssumedPod)>,
}

pub(crate) struct Simulation<'a> {
    pub cache: SchedulerCache,
    /// The most important and largest pods come first.
    pub groups: Vec<PodGroup<'a>>,
    schedulers: &'a SchedulerConfiguration,
    daemons: &'a [Daemon],
    steps: usize,
}

/// Returns one number for an amount of resources. A core counts as much as 4 GiB, as in general-purpose machine types.
pub(crate) fn weight(amounts: &ResourceAmounts) -> u128 {
    u128::from(amounts.milli_cpu.unsigned_abs()) + u128::from(amounts.memory.unsigned_abs() >> 22) + 1
}

impl<'a> Simulation<'a> {
    /// `pending` must be sorted by namespace and name, so that pods of one controller are neighbors.
    pub(crate) fn new(
        cache: SchedulerCache,
        schedulers: &'a SchedulerConfiguration,
        daemons: &'a [Daemon],
        mut pending: Vec<&'a ObservedPod>,
    ) -> Simulation<'a> {
        pending.sort_by_key(|pod| {
            std::cmp::Reverse((pod.info.priority(), weight(&pod.info.requirements.requests)))
        });
        let are_alike = |left: &&ObservedPod, right: &&ObservedPod| {
            left.shape == right.shape && left.info.requirements == right.info.requirements
        };
        let groups = pending.chunk_by(are_alike).take(MAX_GROUPS).map(|pods| PodGroup {
            shape: pods[0].shape,
            has_inter_pod_rules: pods[0].info.inter_pod != Arc::default(),
            pods: pods.iter().rev().copied().map(|pod| &*pod.info).collect(),
        });
        Simulation { cache, groups: groups.collect(), schedulers, daemons, steps: 0 }
    }

    /// Returns true if the plan must stop. Its results so far remain valid.
    pub(crate) fn is_exhausted(&self) -> bool {
        self.steps > MAX_STEPS
    }

    /// Adds a pod to `only_node`, or to any node, if it fits.
    pub(crate) fn assume(&mut self, pod: &PodInfo, only_node: Option<&str>) -> Option<AssumedPod> {
        // The scheduler tries a nominated node first.
        steps::checkpoint();

        let nominated = only_node.unwrap_or_default().to_owned();
        let mut pod = PodInfo { node: String::new(), nominated, ..pod.clone() };
        let result = schedule(&pod, &mut self.cache, self.schedulers);
        self.steps +=
            PLACEMENT_STEPS + result.as_ref().map_or_else(|error| error.nodes * FILTER_STEPS, |_| 0);
        let result = result.ok().filter(|result| only_node.is_none_or(|name| name == result.node))?;
        pod.node = result.node;
        let pod = Arc::new(pod);
        self.cache.storage.assume(&result.volumes);
        self.cache.add_pod(pod.clone());
        Some(AssumedPod { pod, volumes: result.volumes })
    }

    pub(crate) fn forget(&mut self, assumed: &AssumedPod) {
        self.cache.storage.forget(&assumed.volumes);
        self.cache.remove_pod(&assumed.pod);
    }

    /// Places pending pods on the nodes that the cache has, and returns the names of the nodes that got one.
    pub(crate) fn place_on_known_nodes(&mut self, only_with_inter_pod_rules: bool) -> Vec<String> {
        let mut nodes = Vec::new();
        for index in 0..self.groups.len() {
            if only_with_inter_pod_rules && !self.groups[index].has_inter_pod_rules {
                continue;
            }
            while !self.is_exhausted()
                && let Some(pod) = self.groups[index].pods.last().copied()
                && let Some(assumed) = self.assume(pod, None)
            {
                self.groups[index].pods.pop();
                nodes.push(assumed.pod.node.clone());
            }
        }
        nodes
    }

    /// Adds a node with the pods that belong to it, and fills it with pending pods. `assigned` are those it has already.
    /// With `first_group`, earlier groups are skipped, and the node stays empty unless a pod of that group fits.
    ///
    /// Pass the result to [`Simulation::keep`] or [`Simulation::undo`].
    pub(crate) fn fill(
        &mut self,
        predicted: &PredictedNode,
        name: &str,
        assigned: &[Arc<PodInfo>],
        first_group: Option<usize>,
    ) -> FilledNode {
        let (mut node, residents) = self.build_node(predicted, name, assigned);
        let mut filled = FilledNode { name: name.to_owned(), residents, pods: Vec::new() };
        self.cache.update_node((*node.properties).clone());
        for resident in &filled.residents {
            self.cache.add_pod(resident.clone());
        }

        for index in first_group.unwrap_or(0)..self.groups.len() {
            self.steps += 1;
            let group = &self.groups[index];
            let count = if predicted.missed_shapes.contains_key(&group.shape) { 0 } else { group.pods.len() };
            for position in (0..count).rev() {
                let pod = self.groups[index].pods[position];
                // A failed attempt evaluates all nodes, so the usual causes are excluded first.
                if !has_room(&node, &pod.requirements.requests) || !is_eligible(pod, &node) {
                    break;
                }
                let Some(assumed) = self.assume(pod, Some(&filled.name)) else { break };
                node.add(assumed.pod.clone());
                filled.pods.push((index, assumed));
            }
            if self.is_exhausted() || (first_group.is_some() && filled.pods.is_empty()) {
                break;
            }
        }
        self.steps += PLACEMENT_STEPS + self.daemons.len() * FILTER_STEPS;
        filled
    }

    /// Keeps a filled node, so that its pods are no longer pending. Returns the known nodes that got further pods.
    pub(crate) fn keep(&mut self, filled: &FilledNode) -> Vec<String> {
        for (index, _) in &filled.pods {
            self.groups[*index].pods.pop();
        }
        let labels = filled.residents.iter().flat_map(|resident| resident.labels.iter());
        let label_bytes: usize = labels.map(|(key, value)| key.len() + value.len()).sum();
        self.steps += STEPS_PER_COPIED_BYTE * label_bytes;
        self.place_on_known_nodes(true)
    }

    pub(crate) fn undo(&mut self, filled: &FilledNode) {
        for (_, assumed) in &filled.pods {
            self.forget(assumed);
        }
        for resident in &filled.residents {
            self.cache.remove_pod(resident);
        }
        self.cache.remove_node(&filled.name);
    }

    /// Returns the node with its pods, and the DaemonSet pods and static pods that were missing among `assigned`. Adds
    /// its CSINode to the cache.
    fn build_node(
        &mut self,
        predicted: &PredictedNode,
        name: &str,
        assigned: &[Arc<PodInfo>],
    ) -> (NodeInfo, Vec<Arc<PodInfo>>) {
        let mut properties = NodeProperties { name: name.to_owned(), ..predicted.properties.clone() };
        properties.labels.insert("kubernetes.io/hostname".to_owned(), name.to_owned());
        steps::charge(properties.labels.len() + predicted.csi_drivers.len() + predicted.static_pods.len());
        let mut node = NodeInfo { properties: Arc::new(properties), ..NodeInfo::default() };

        let mut csi_node = CSINode::default();
        csi_node.metadata.name = Some(name.to_owned());
        csi_node.spec.drivers.clone_from(&predicted.csi_drivers);
        self.cache.storage.update_csi_node(&csi_node);

        let exists = |daemon: &PodInfo| {
            steps::charge(steps::LARGE_STEP + assigned.len());
            assigned.iter().any(|pod| pod.namespace == daemon.namespace && pod.owner == daemon.owner)
        };
        let daemons = self.daemons.iter().filter(|daemon| daemon.runs_on(&node) && !exists(&daemon.template));
        let has_static_pods = assigned.iter().any(|pod| is_static(pod));
        let static_pods = predicted.static_pods.iter().filter(|_| !has_static_pods);
        let missing = daemons.map(|daemon| &daemon.pod).chain(static_pods.map(|pod| &**pod));
        let residents: Vec<Arc<PodInfo>> =
            missing.map(|pod| Arc::new(PodInfo { node: name.to_owned(), ..pod.clone() })).collect();

        assigned.iter().chain(&residents).for_each(|pod| node.add(pod.clone()));
        (node, residents)
    }

    /// Runs the filters for `pod` in a cluster that has only this node, on which only the pods that belong to it run.
    /// `residents` are those of them that exist already.
    pub(crate) fn try_alone(
        &mut self,
        pod: &PodInfo,
        predicted: &PredictedNode,
        residents: &[Arc<PodInfo>],
    ) -> Result<(), FitError> {
        let (node, _) = self.build_node(predicted, TRIED_NODE, residents);
        let mut cache = SchedulerCache::default();
        cache.update_node((*node.properties).clone());
        for resident in &node.pods {
            cache.add_pod(Arc::new(PodInfo { node: TRIED_NODE.to_owned(), ..(**resident).clone() }));
        }

        std::mem::swap(&mut cache.storage, &mut self.cache.storage);
        let result = schedule(pod, &mut cache, self.schedulers);
        std::mem::swap(&mut cache.storage, &mut self.cache.storage);
        self.steps += PLACEMENT_STEPS + self.daemons.len() * FILTER_STEPS;
        result.map(drop)
    }
}

/// Schedules a pod with its own profile. A pod of another scheduler fits nowhere.
fn schedule(
    pod: &PodInfo,
    cache: &mut SchedulerCache,
    schedulers: &SchedulerConfiguration,
) -> Result<ScheduleResult, FitError> {
    let profile = schedulers.profile(&pod.scheduler).ok_or_else(FitError::default)?;
    schedule_pod(pod, cache, profile, 0)
}

/// Returns true if the pod selects the node and tolerates its taints.
pub(crate) fn is_eligible(pod: &PodInfo, node: &NodeInfo) -> bool {
    let eligibility = check_daemon_eligibility(pod, node);
    eligibility.selected && eligibility.may_start
}

fn has_room(node: &NodeInfo, requests: &ResourceAmounts) -> bool {
    let used = &node.requested;
    let total = &node.allocatable;
    steps::charge(1 + requests.others.len());
    let fits = |request: i64, used: i64, total: i64| request == 0 || request <= total.saturating_sub(used);
    let amount = |amounts: &BTreeMap<String, i64>, name: &str| amounts.get(name).copied().unwrap_or(0);
    (node.pods.len() as i64) < total.pods
        && fits(requests.milli_cpu, used.milli_cpu, total.milli_cpu)
        && fits(requests.memory, used.memory, total.memory)
        && requests
            .others
            .iter()
            .all(|(name, request)| fits(*request, amount(&used.others, name), amount(&total.others, name)))
}
