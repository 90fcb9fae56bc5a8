//! The scheduler's cache of the observed cluster state. It must be updated on every change.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::Arc;

use crate::counts::PodCounts;
use crate::devices::DeviceCache;
use crate::model::{
    ImageKey, InterPodConstraints, Labels, NodeInfo, NodeProperties, PodInfo, PodRequirements,
};
use crate::owners::OwnerSelectors;
use crate::plugins::default_preemption::DisruptionBudget;
use crate::results::ResultCache;
use crate::storage::StorageCache;

/// The state that scheduling decisions are based on: nodes, assigned pods, storage, devices and disruption
/// budgets.
///
/// The caller updates it from watch events and from its own decisions. It also holds incremental pod counts
/// and cached results, which is why scheduling needs `&mut` access.
#[derive(Debug, Default)]
pub struct SchedulerCache {
    pub(crate) nodes: NodeTable,
    pub(crate) counts: PodCounts,
    pub(crate) results: ResultCache,
    pub owners: OwnerSelectors,
    pub storage: StorageCache,
    pub devices: DeviceCache,
    /// PodDisruptionBudgets by namespace and name.
    pub budgets: HashMap<(String, String), DisruptionBudget>,
    /// Assigned pods whose node is not in the cache (yet), by node name.
    pods_on_unknown_nodes: HashMap<String, Vec<Arc<PodInfo>>>,
    /// The number of assigned pods per priority. Shows quickly when preemption has no possible victims.
    pub(crate) priorities: BTreeMap<i32, usize>,
    /// The requirements and constraints of recent pods, so that pods with equal ones share one copy.
    recent_requirements: VecDeque<Arc<PodRequirements>>,
    recent_constraints: VecDeque<Arc<InterPodConstraints>>,
}

/// Maximum distinct requirements kept for sharing. More pod templates than this are rarely scaled up at once.
const MAX_RECENT_REQUIREMENTS: usize = 32;

impl SchedulerCache {
    pub fn update_node(&mut self, properties: NodeProperties) -> NodeUpdate {
        let name = properties.name.clone();
        let properties = Arc::new(properties);
        let Some(slot) = self.nodes.slot(&name) else {
            let pods = self.pods_on_unknown_nodes.remove(&name).unwrap_or_default();
            let mut node = NodeInfo { properties: properties.clone(), ..NodeInfo::default() };
            pods.into_iter().for_each(|pod| node.add(pod));
            let slot = self.nodes.insert(node);
            self.counts.add_node(slot, &self.nodes);
            return NodeUpdate::New(properties);
        };
        let before = self.nodes.slots[slot].as_ref().map(|node| node.properties.clone()).unwrap_or_default();
        if before == properties {
            return NodeUpdate::Unchanged;
        }
        let affects_counts = before.labels != properties.labels || before.taints != properties.taints;
        if affects_counts {
            self.counts.remove_node(slot, &self.nodes);
        }
        self.nodes.set_properties(slot, properties.clone());
        if affects_counts {
            self.counts.add_node(slot, &self.nodes);
        }
        NodeUpdate::Changed(before, properties)
    }

    pub fn remove_node(&mut self, name: &str) -> Option<Arc<NodeProperties>> {
        let slot = self.nodes.slot(name)?;
        self.counts.remove_node(slot, &self.nodes);
        let node = self.nodes.remove(slot)?;
        if !node.pods.is_empty() {
            self.pods_on_unknown_nodes.insert(name.to_owned(), node.pods);
        }
        Some(node.properties)
    }
    pub fn node_names(&self) -> Vec<String> {
        self.nodes.by_name.keys().cloned().collect()
    }

    /// Adds a pod that is bound to its node, or assumed to be.
    pub fn add_pod(&mut self, pod: Arc<PodInfo>) {
        *self.priorities.entry(pod.priority()).or_default() += 1;
        self.storage.adjust_claim_usage(&pod, 1);
        self.nodes.pods_by_namespace.insert(&pod);
        match self.nodes.slot(&pod.node) {
            Some(slot) => {
                self.counts.adjust(std::slice::from_ref(&pod), slot, 1, &self.nodes);
                self.nodes.edit(slot, |node| node.add(pod));
            }
            None => self.pods_on_unknown_nodes.entry(pod.node.clone()).or_default().push(pod),
        }
    }
    pub fn remove_pod(&mut self, pod: &PodInfo) {
        self.storage.adjust_claim_usage(pod, -1);
        if let Some(count) = self.priorities.get_mut(&pod.priority()) {
            *count -= 1;
            if *count == 0 {
                self.priorities.remove(&pod.priority());
            }
        }
        if let Some(slot) = self.nodes.slot(&pod.node) {
            if let Some(Some(removed)) = self.nodes.edit(slot, |node| node.remove(&pod.uid)) {
                self.counts.adjust(std::slice::from_ref(&removed), slot, -1, &self.nodes);
                self.nodes.pods_by_namespace.remove(&removed);
            }
        } else if let Some(pods) = self.pods_on_unknown_nodes.get_mut(&pod.node) {
            for removed in pods.extract_if(.., |other| other.uid == pod.uid) {
                self.nodes.pods_by_namespace.remove(&removed);
            }
            if pods.is_empty() {
                self.pods_on_unknown_nodes.remove(&pod.node);
            }
        }
    }

    /// Nominates the pod for `node`. Pods of lower priority cannot use the room that preemption frees for it.
    pub fn nominate(&mut self, pod: Arc<PodInfo>, node: &str) {
        if let Some(slot) = self.nodes.slot(node) {
            self.nodes.edit(slot, |node| node.nominees.push(pod));
            self.nodes.nominees += 1;
        }
    }
    pub fn remove_nomination(&mut self, uid: &str, node: &str) {
        let Some(slot) = self.nodes.slot(node) else { return };
        let removed = self.nodes.edit(slot, |node| {
            let before = node.nominees.len();
            node.nominees.retain(|pod| pod.uid != uid);
            before - node.nominees.len()
        });
        self.nodes.nominees -= removed.unwrap_or(0);
    }
    /// Returns the pods nominated for `node` whose priority is below `priority`.
    pub fn nominees_below(&self, node: &str, priority: i32) -> Vec<Arc<PodInfo>> {
        let node = self.nodes.slot(node).and_then(|slot| self.nodes.get(slot));
        let nominees = node.into_iter().flat_map(|node| &node.nominees);
        nominees.filter(|pod| pod.priority() < priority).cloned().collect()
    }

    /// Updates a namespace's labels (`None` if it was deleted). Returns true if they changed.
    pub fn update_namespace(&mut self, name: &str, labels: Option<&Labels>) -> bool {
        self.counts.update_namespace(name, labels)
    }
    pub fn namespace_names(&self) -> Vec<String> {
        self.counts.namespaces.keys().cloned().collect()
    }

    /// Clears the cached filter and score results. Call this when the profiles change.
    pub fn clear_results(&mut self) {
        self.results.clear();
    }

    /// Discards the intermediate results of [`schedule_pod`](crate::schedule_pod) or [`preempt`](crate::preempt). Call
    /// this after one of them was interrupted, before any other use of the cache.
    pub fn undo_attempt(&mut self) {
        self.results.clear();
        self.counts.undo_attempt(&self.nodes);
    }

    /// Makes the pod share its requirements and constraints with a recent equal pod, to save memory.
    pub fn intern_requirements(&mut self, pod: &mut PodInfo) {
        intern(&mut self.recent_requirements, &mut pod.requirements);
        intern(&mut self.recent_constraints, &mut pod.inter_pod);
    }
}

/// Replaces `value` with an equal one from `recent`, or else adds it there.
fn intern<T: PartialEq>(recent: &mut VecDeque<Arc<T>>, value: &mut Arc<T>) {
    if let Some(existing) = recent.iter().rev().find(|existing| ***existing == **value) {
        *value = existing.clone();
        return;
    }
    if recent.len() == MAX_RECENT_REQUIREMENTS {
        recent.pop_front();
    }
    recent.push_back(value.clone());
}

/// The effect of a node update on the cache.
#[derive(Debug)]
pub enum NodeUpdate {
    New(Arc<NodeProperties>),
    /// The old and the new state.
    Changed(Arc<NodeProperties>, Arc<NodeProperties>),
    Unchanged,
}

/// Nodes in numbered slots, with a log of recently changed slots.
#[derive(Debug, Default)]
pub(crate) struct NodeTable {
    slots: Vec<Option<NodeInfo>>,
    by_name: HashMap<String, usize>,
    free: Vec<usize>,
    /// The changed slots, oldest first. The first entry has change number `dropped_changes`.
    changes: VecDeque<usize>,
    dropped_changes: u64,
    /// The number of nominated pods on all nodes. It is usually zero, which lets the scheduler skip the
    /// search for them.
    pub nominees: usize,
    /// The number of nodes that have each image.
    pub images: HashMap<ImageKey, usize>,
    /// Incremented when the distribution of images changes, because an image's score depends on all nodes.
    pub images_generation: u64,
    /// The assigned pods, including those whose node is unknown.
    pub pods_by_namespace: NamespaceIndex,
}

/// Pods by namespace. Most selectors name their namespaces, so counting their pods need not visit the whole cluster.
#[derive(Debug, Default)]
pub(crate) struct NamespaceIndex(HashMap<String, BTreeMap<usize, Arc<PodInfo>>>);

impl NamespaceIndex {
    /// A pod's key is its address, which needs no copy of its name.
    fn insert(&mut self, pod: &Arc<PodInfo>) {
        self.0.entry(pod.namespace.clone()).or_default().insert(Arc::as_ptr(pod).addr(), pod.clone());
    }
    fn remove(&mut self, pod: &Arc<PodInfo>) {
        let Some(pods) = self.0.get_mut(&pod.namespace) else { return };
        pods.remove(&Arc::as_ptr(pod).addr());
        if pods.is_empty() {
            self.0.remove(&pod.namespace);
        }
    }
    /// Returns the pods of the namespaces that `is_selected` accepts.
    pub fn select(&self, is_selected: impl Fn(&str) -> bool) -> impl Iterator<Item = &Arc<PodInfo>> {
        self.0.iter().filter(move |(namespace, _)| is_selected(namespace)).flat_map(|(_, pods)| pods.values())
    }
}

impl NodeTable {
    pub fn len(&self) -> usize {
        self.by_name.len()
    }
    pub fn slot_count(&self) -> usize {
        self.slots.len()
    }
    pub fn get(&self, slot: usize) -> Option<&NodeInfo> {
        self.slots.get(slot)?.as_ref()
    }
    pub fn slot(&self, name: &str) -> Option<usize> {
        self.by_name.get(name).copied()
    }
    pub fn iter(&self) -> impl Iterator<Item = (usize, &NodeInfo)> {
        self.slots.iter().enumerate().filter_map(|(slot, node)| Some((slot, node.as_ref()?)))
    }
    pub fn labels(&self) -> impl Iterator<Item = (usize, &Labels)> {
        self.iter().map(|(slot, node)| (slot, &node.properties.labels))
    }

    /// Returns the slots that changed after change number `since`, or `None` if the log no longer reaches
    /// back that far.
    pub fn changed_since(&self, since: u64) -> Option<impl Iterator<Item = usize>> {
        let skip = usize::try_from(since.checked_sub(self.dropped_changes)?).ok()?;
        Some(self.changes.range(skip..).copied())
    }
    pub fn change_count(&self) -> u64 {
        self.dropped_changes + self.changes.len() as u64
    }

    fn insert(&mut self, node: NodeInfo) -> usize {
        let slot = self.free.pop().unwrap_or(self.slots.len());
        if slot == self.slots.len() {
            self.slots.push(None);
        }
        self.by_name.insert(node.properties.name.clone(), slot);
        self.count_images(&node.properties, 1);
        self.slots[slot] = Some(node);
        self.record_change(slot);
        slot
    }
    fn remove(&mut self, slot: usize) -> Option<NodeInfo> {
        let node = self.slots.get_mut(slot)?.take()?;
        self.by_name.remove(&node.properties.name);
        self.nominees -= node.nominees.len();
        self.count_images(&node.properties, -1);
        self.free.push(slot);
        self.record_change(slot);
        Some(node)
    }
    fn set_properties(&mut self, slot: usize, properties: Arc<NodeProperties>) {
        let Some(node) = self.slots.get_mut(slot).and_then(Option::as_mut) else { return };
        let before = std::mem::replace(&mut node.properties, properties.clone());
        if before.images != properties.images {
            self.count_images(&before, -1);
            self.count_images(&properties, 1);
        }
        self.record_change(slot);
    }
    fn edit<T>(&mut self, slot: usize, edit: impl FnOnce(&mut NodeInfo) -> T) -> Option<T> {
        let result = edit(self.slots.get_mut(slot)?.as_mut()?);
        self.record_change(slot);
        Some(result)
    }

    fn record_change(&mut self, slot: usize) {
        // Beyond this length, re-evaluating every node costs no more than replaying the changes.
        let max = self.slots.len() / 2 + 64;
        if self.changes.len() >= max {
            self.changes.pop_front();
            self.dropped_changes += 1;
        }
        self.changes.push_back(slot);
    }
    fn count_images(&mut self, properties: &NodeProperties, delta: isize) {
        for image in properties.images.keys() {
            let count = self.images.entry(*image).or_default();
            *count = count.saturating_add_signed(delta);
            if *count == 0 {
                self.images.remove(image);
            }
        }
        if !self.images.is_empty() || !properties.images.is_empty() {
            self.images_generation += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A preemption removes pods from the counts for a while. They must be back wherever it is interrupted.
    #[test]
    fn interrupted_attempt_leaves_no_trace() {
        use crate::model::testing;
        use crate::{SchedulerProfile, preempt, schedule_pod};

        let term = serde_json::json!({"topologyKey": "kubernetes.io/hostname", "labelSelector": {"matchLabels": {"app": "new"}}});
        let repels = serde_json::json!({"affinity": {"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [term]}}});
        let mut full = testing::node("n1", serde_json::json!({}));
        for name in ["a", "b", "c"] {
            full.add(Arc::new(testing::pod(name, repels.clone())));
        }
        let preemptor = testing::pod("new", serde_json::json!({"labels": {"app": "new"}, "priority": 10}));
        let profile = SchedulerProfile::default();
        let count_victims = |cache: &mut SchedulerCache| {
            let mut diagnosis = schedule_pod(&preemptor, cache, &profile, 0).err()?;
            Some(preempt(&preemptor, cache, &profile, &mut diagnosis, 0)?.victims.len())
        };

        for allowed_checks in 0..1000 {
            let mut cache = testing::cluster(vec![full.clone()]);
            let mut checks = 0..allowed_checks;
            let should_stop = move || checks.next().is_none();
            if api_machinery::steps::run_until(should_stop, || count_victims(&mut cache)).is_ok() {
                return assert!(allowed_checks > 6, "each simulated change must be interrupted once");
            }

            cache.undo_attempt();
            assert_eq!(count_victims(&mut cache), Some(3), "after {allowed_checks} checks");
            for pod in &full.pods {
                cache.remove_pod(&PodInfo { node: "n1".to_owned(), ..(**pod).clone() });
            }
            assert!(
                schedule_pod(&preemptor, &mut cache, &profile, 0).is_ok(),
                "after {allowed_checks} checks"
            );
        }
        panic!("the attempt never ended");
    }
}
