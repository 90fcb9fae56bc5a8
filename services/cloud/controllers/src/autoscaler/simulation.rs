//! Places pods on real and imagined nodes with the scheduler's own filters.

use std::collections::BTreeMap;
use std::sync::Arc;

use api_machinery::steps;
use api_scheduling::{
    NodeInfo, NodeProperties, PodInfo, ResourceAmounts, SchedulerCache, SchedulerProfile, VolumeWrite,
    check_daemon_eligibility, schedule_pod,
};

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
pub(super) struct PodGroup<'a> {
    /// The pods without a node. The last one is placed next.
    pub pods: Vec<&'a PodInfo>,
    /// True if placing other pods can make these fit.
    has_inter_pod_rules: bool,
}

/// A pod that the simulation has added to a node.
pub(super) struct AssumedPod {
    pub pod: Arc<PodInfo>,
    volumes: Vec<VolumeWrite>,
}

/// A node that the simulation has added, with its pods.
pub(super) struct FilledNode {
    name: String,
    daemons: Vec<Arc<PodInfo>>,
    /// Each with the index of its group.
    pub pods: Vec<(usize, AssumedPod)>,
}

pub(super) struct Simulation<'a> {
    pub cache: SchedulerCache,
    /// The most important and largest pods come first.
    pub groups: Vec<PodGroup<'a>>,
    profile: SchedulerProfile,
    daemons: Vec<PodInfo>,
    steps: usize,
}

/// Returns one number for an amount of resources. A core counts as much as 4 GiB, as in general-purpose machine types.
pub(super) fn weight(amounts: &ResourceAmounts) -> u128 {
    u128::from(amounts.milli_cpu.unsigned_abs()) + u128::from(amounts.memory.unsigned_abs() >> 22) + 1
}

impl<'a> Simulation<'a> {
    /// `pending` must be sorted by namespace and name, so that pods of one controller are neighbors.
    pub(super) fn new(
        cache: SchedulerCache,
        daemons: Vec<PodInfo>,
        mut pending: Vec<&'a PodInfo>,
    ) -> Simulation<'a> {
        pending.sort_by_key(|pod| std::cmp::Reverse((pod.priority(), weight(&pod.requirements.requests))));
        let are_alike = |left: &&PodInfo, right: &&PodInfo| {
            left.namespace == right.namespace
                && left.requirements == right.requirements
                && left.inter_pod == right.inter_pod
                && left.device_claims.is_empty()
                && right.device_claims.is_empty()
        };
        let groups = pending.chunk_by(are_alike).take(MAX_GROUPS).map(|pods| PodGroup {
            has_inter_pod_rules: pods[0].inter_pod != Arc::default(),
            pods: pods.iter().rev().copied().collect(),
        });
        Simulation {
            cache,
            groups: groups.collect(),
            profile: SchedulerProfile::default(),
            daemons,
            steps: 0,
        }
    }

    /// Returns true if the plan must stop. Its results so far remain valid.
    pub(super) fn is_exhausted(&self) -> bool {
        self.steps > MAX_STEPS
    }

    /// Adds a pod to `only_node`, or to any node, if it fits.
    pub(super) fn assume(&mut self, pod: &PodInfo, only_node: Option<&str>) -> Option<AssumedPod> {
        // The scheduler tries a nominated node first.
        steps::checkpoint();

        let nominated = only_node.unwrap_or_default().to_owned();
        let mut pod = PodInfo { node: String::new(), nominated, ..pod.clone() };
        let result = schedule_pod(&pod, &mut self.cache, &self.profile, 0);
        self.steps +=
            PLACEMENT_STEPS + result.as_ref().map_or_else(|error| error.nodes * FILTER_STEPS, |_| 0);
        let result = result.ok().filter(|result| only_node.is_none_or(|name| name == result.node))?;
        pod.node = result.node;
        let pod = Arc::new(pod);
        self.cache.storage.assume(&result.volumes);
        self.cache.add_pod(pod.clone());
        Some(AssumedPod { pod, volumes: result.volumes })
    }

    pub(super) fn forget(&mut self, assumed: &AssumedPod) {
        self.cache.storage.forget(&assumed.volumes);
        self.cache.remove_pod(&assumed.pod);
    }

    /// Places pending pods on the nodes that the cache has, and returns the names of the nodes that got one.
    pub(super) fn place_on_known_nodes(&mut self, only_with_inter_pod_rules: bool) -> Vec<String> {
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

    /// Adds a node with its DaemonSet pods, and fills it with pending pods. `assigned` are the pods that it has already.
    /// With `first_group`, earlier groups are skipped, and the node stays empty unless a pod of that group fits.
    ///
    /// Pass the result to [`Simulation::keep`] or [`Simulation::undo`].
    pub(super) fn fill(
        &mut self,
        properties: NodeProperties,
        assigned: &[Arc<PodInfo>],
        first_group: Option<usize>,
    ) -> FilledNode {
        let (mut node, daemons) = self.with_daemons(properties.clone(), assigned);
        let mut filled = FilledNode { name: properties.name.clone(), daemons, pods: Vec::new() };
        self.cache.update_node(properties);
        for daemon in &filled.daemons {
            self.cache.add_pod(daemon.clone());
        }
        for index in first_group.unwrap_or(0)..self.groups.len() {
            self.steps += 1;
            for position in (0..self.groups[index].pods.len()).rev() {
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
    pub(super) fn keep(&mut self, filled: &FilledNode) -> Vec<String> {
        for (index, _) in &filled.pods {
            self.groups[*index].pods.pop();
        }
        let labels = filled.daemons.iter().flat_map(|daemon| daemon.labels.iter());
        let label_bytes: usize = labels.map(|(key, value)| key.len() + value.len()).sum();
        self.steps += STEPS_PER_COPIED_BYTE * label_bytes;
        self.place_on_known_nodes(true)
    }

    pub(super) fn undo(&mut self, filled: &FilledNode) {
        for (_, assumed) in &filled.pods {
            self.forget(assumed);
        }
        for daemon in &filled.daemons {
            self.cache.remove_pod(daemon);
        }
        self.cache.remove_node(&filled.name);
    }

    /// Returns the node with its pods, and the DaemonSet pods that were missing among `assigned`.
    fn with_daemons(
        &self,
        properties: NodeProperties,
        assigned: &[Arc<PodInfo>],
    ) -> (NodeInfo, Vec<Arc<PodInfo>>) {
        let mut node = NodeInfo { properties: Arc::new(properties), ..NodeInfo::default() };
        let exists = |daemon: &PodInfo| {
            steps::charge(steps::LARGE_STEP + assigned.len());
            assigned.iter().any(|pod| pod.namespace == daemon.namespace && pod.owner == daemon.owner)
        };
        let missing = self.daemons.iter().filter(|daemon| is_eligible(daemon, &node) && !exists(daemon));
        let daemons: Vec<Arc<PodInfo>> =
            missing.map(|daemon| Arc::new(PodInfo { node: node.name.clone(), ..daemon.clone() })).collect();
        assigned.iter().chain(&daemons).for_each(|pod| node.add(pod.clone()));
        (node, daemons)
    }

    /// Returns the scheduler's reasons why `pod` does not fit on a new node.
    pub(super) fn explain(&mut self, pod: &PodInfo, properties: &NodeProperties) -> String {
        let mut cache = SchedulerCache::default();
        cache.update_node(properties.clone());
        self.with_daemons(properties.clone(), &[]).1.into_iter().for_each(|daemon| cache.add_pod(daemon));
        std::mem::swap(&mut cache.storage, &mut self.cache.storage);
        let result = schedule_pod(pod, &mut cache, &self.profile, 0);
        std::mem::swap(&mut cache.storage, &mut self.cache.storage);
        self.steps += PLACEMENT_STEPS + self.daemons.len() * FILTER_STEPS;
        match result {
            Ok(_) => "node(s) didn't match the pod's affinity or topology spread constraints".to_owned(),
            Err(error) => error.error.or(error.pre_filter_reason).unwrap_or_else(|| {
                error.reasons.keys().map(|reason| &**reason).collect::<Vec<&str>>().join(", ")
            }),
        }
    }
}

/// Returns true if the pod selects the node and tolerates its taints.
fn is_eligible(pod: &PodInfo, node: &NodeInfo) -> bool {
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
