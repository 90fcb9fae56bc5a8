//! The cluster as last observed, told of every change.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::Arc;

use crate::counts::Counts;
use crate::devices::Devices;
use crate::model::{Labels, Needs, NodeFacts, NodeInfo, PodInfo};
use crate::owners::Owners;
use crate::plugins::default_preemption::Budget;
use crate::results::Results;
use crate::storage::Storage;

#[derive(Debug, Default)]
pub struct Cluster {
    pub(crate) nodes: Nodes,
    pub(crate) counts: Counts,
    pub(crate) results: Results,
    pub owners: Owners,
    pub storage: Storage,
    pub devices: Devices,
    /// By namespace and name.
    pub budgets: HashMap<(String, String), Budget>,
    /// Pods whose node is not known (yet).
    homeless: HashMap<String, Vec<Arc<PodInfo>>>,
    /// Pods on nodes by priority: tells quickly that nobody can be asked to leave.
    pub(crate) priorities: BTreeMap<i32, usize>,
    /// What recent pods asked for, so that equal ones share it.
    recent: VecDeque<Arc<Needs>>,
}

/// Distinct pods remembered for sharing; more templates than this are rarely scaled up at a time.
const RECENT: usize = 32;

impl Cluster {
    pub fn see_node(&mut self, facts: NodeFacts) -> Seen {
        let name = facts.name.clone();
        let facts = Arc::new(facts);
        let Some(slot) = self.nodes.slot(&name) else {
            let pods = self.homeless.remove(&name).unwrap_or_default();
            let mut node = NodeInfo { facts: facts.clone(), ..NodeInfo::default() };
            pods.into_iter().for_each(|pod| node.add(pod));
            let slot = self.nodes.insert(node);
            self.counts.enter(slot, &self.nodes);
            return Seen::New(facts);
        };
        let before = self.nodes.slots[slot].as_ref().map(|node| node.facts.clone()).unwrap_or_default();
        if before == facts {
            return Seen::Same;
        }
        let moved = before.labels != facts.labels || before.taints != facts.taints;
        if moved {
            self.counts.leave(slot, &self.nodes);
        }
        self.nodes.change(slot, facts.clone());
        if moved {
            self.counts.enter(slot, &self.nodes);
        }
        Seen::Changed(before, facts)
    }

    pub fn lose_node(&mut self, name: &str) -> Option<Arc<NodeFacts>> {
        let slot = self.nodes.slot(name)?;
        self.counts.leave(slot, &self.nodes);
        let node = self.nodes.remove(slot)?;
        if !node.pods.is_empty() {
            self.homeless.insert(name.to_owned(), node.pods);
        }
        Some(node.facts)
    }
    pub fn node_names(&self) -> Vec<String> {
        self.nodes.by_name.keys().cloned().collect()
    }

    /// The pod is on its node, or will be soon.
    pub fn put(&mut self, pod: Arc<PodInfo>) {
        *self.priorities.entry(pod.priority()).or_default() += 1;
        self.storage.use_claims(&pod, 1);
        match self.nodes.slot(&pod.node) {
            Some(slot) => {
                self.counts.shift(&pod, slot, 1, &self.nodes);
                self.nodes.edit(slot, |node| node.add(pod));
            }
            None => self.homeless.entry(pod.node.clone()).or_default().push(pod),
        }
    }
    pub fn take(&mut self, pod: &PodInfo) {
        self.storage.use_claims(pod, -1);
        if let Some(count) = self.priorities.get_mut(&pod.priority()) {
            *count -= 1;
            if *count == 0 {
                self.priorities.remove(&pod.priority());
            }
        }
        if let Some(slot) = self.nodes.slot(&pod.node) {
            if let Some(Some(gone)) = self.nodes.edit(slot, |node| node.remove(&pod.uid)) {
                self.counts.shift(&gone, slot, -1, &self.nodes);
            }
        } else if let Some(pods) = self.homeless.get_mut(&pod.node) {
            pods.retain(|one| one.uid != pod.uid);
            if pods.is_empty() {
                self.homeless.remove(&pod.node);
            }
        }
    }

    /// Room on `node` is being made for the pod: less important ones leave it alone.
    pub fn nominate(&mut self, pod: Arc<PodInfo>, node: &str) {
        if let Some(slot) = self.nodes.slot(node) {
            self.nodes.edit(slot, |node| node.nominees.push(pod));
            self.nodes.nominees += 1;
        }
    }
    pub fn withdraw(&mut self, uid: &str, node: &str) {
        let Some(slot) = self.nodes.slot(node) else { return };
        let gone = self.nodes.edit(slot, |node| {
            let before = node.nominees.len();
            node.nominees.retain(|pod| pod.uid != uid);
            before - node.nominees.len()
        });
        self.nodes.nominees -= gone.unwrap_or(0);
    }
    /// Less important pods that count on room on this node.
    pub fn nominees_below(&self, node: &str, priority: i32) -> Vec<Arc<PodInfo>> {
        let node = self.nodes.slot(node).and_then(|slot| self.nodes.at(slot));
        let nominees = node.into_iter().flat_map(|node| &node.nominees);
        nominees.filter(|pod| pod.priority() < priority).cloned().collect()
    }

    /// True when its labels are news.
    pub fn see_namespace(&mut self, name: &str, labels: Option<&Labels>) -> bool {
        self.counts.see_namespace(name, labels)
    }
    pub fn namespace_names(&self) -> Vec<String> {
        self.counts.namespaces.keys().cloned().collect()
    }

    /// The profiles changed.
    pub fn forget_results(&mut self) {
        self.results.forget();
    }

    /// Lets equal pods have one copy of what they ask for.
    pub fn share(&mut self, pod: &mut PodInfo) {
        if let Some(known) = self.recent.iter().find(|known| ***known == *pod.needs) {
            pod.needs = known.clone();
            return;
        }
        if self.recent.len() == RECENT {
            self.recent.pop_front();
        }
        self.recent.push_back(pod.needs.clone());
    }
}

/// What a node's event said.
#[derive(Debug)]
pub enum Seen {
    New(Arc<NodeFacts>),
    /// Before and after.
    Changed(Arc<NodeFacts>, Arc<NodeFacts>),
    Same,
}

/// Nodes in numbered slots, and which of them changed lately.
#[derive(Debug, Default)]
pub(crate) struct Nodes {
    slots: Vec<Option<NodeInfo>>,
    by_name: HashMap<String, usize>,
    free: Vec<usize>,
    /// Slots in the order of their changes; the first is change number `forgotten`.
    changes: VecDeque<usize>,
    forgotten: u64,
    /// Pods that room is made for, on all nodes: mostly none, and then nobody has to look for them.
    pub nominees: usize,
    /// Nodes by name of an image they have.
    pub images: HashMap<String, usize>,
    /// Goes up when images are elsewhere: their value depends on all nodes.
    pub images_moved: u64,
}

impl Nodes {
    pub fn len(&self) -> usize {
        self.by_name.len()
    }
    pub fn slots(&self) -> usize {
        self.slots.len()
    }
    pub fn at(&self, slot: usize) -> Option<&NodeInfo> {
        self.slots.get(slot)?.as_ref()
    }
    pub fn slot(&self, name: &str) -> Option<usize> {
        self.by_name.get(name).copied()
    }
    pub fn iter(&self) -> impl Iterator<Item = (usize, &NodeInfo)> {
        self.slots.iter().enumerate().filter_map(|(slot, node)| Some((slot, node.as_ref()?)))
    }
    pub fn labels(&self) -> impl Iterator<Item = (usize, &Labels)> {
        self.iter().map(|(slot, node)| (slot, &node.facts.labels))
    }

    /// The slots that changed after change number `seen`, or `None` when that is too long ago.
    pub fn changed_since(&self, seen: u64) -> Option<impl Iterator<Item = usize>> {
        let skip = usize::try_from(seen.checked_sub(self.forgotten)?).ok()?;
        Some(self.changes.range(skip..).copied())
    }
    pub fn changes(&self) -> u64 {
        self.forgotten + self.changes.len() as u64
    }

    fn insert(&mut self, node: NodeInfo) -> usize {
        let slot = self.free.pop().unwrap_or(self.slots.len());
        if slot == self.slots.len() {
            self.slots.push(None);
        }
        self.by_name.insert(node.facts.name.clone(), slot);
        self.count_images(&node.facts, 1);
        self.slots[slot] = Some(node);
        self.touch(slot);
        slot
    }
    fn remove(&mut self, slot: usize) -> Option<NodeInfo> {
        let node = self.slots.get_mut(slot)?.take()?;
        self.by_name.remove(&node.facts.name);
        self.nominees -= node.nominees.len();
        self.count_images(&node.facts, -1);
        self.free.push(slot);
        self.touch(slot);
        Some(node)
    }
    fn change(&mut self, slot: usize, facts: Arc<NodeFacts>) {
        let Some(node) = self.slots.get_mut(slot).and_then(Option::as_mut) else { return };
        let before = std::mem::replace(&mut node.facts, facts.clone());
        if before.images != facts.images {
            self.count_images(&before, -1);
            self.count_images(&facts, 1);
        }
        self.touch(slot);
    }
    fn edit<T>(&mut self, slot: usize, edit: impl FnOnce(&mut NodeInfo) -> T) -> Option<T> {
        let done = edit(self.slots.get_mut(slot)?.as_mut()?);
        self.touch(slot);
        Some(done)
    }

    fn touch(&mut self, slot: usize) {
        // Looking at every node again is then no dearer than following the changes.
        let most = self.slots.len() / 2 + 64;
        if self.changes.len() >= most {
            self.changes.pop_front();
            self.forgotten += 1;
        }
        self.changes.push_back(slot);
    }
    fn count_images(&mut self, facts: &NodeFacts, by: isize) {
        for image in facts.images.keys() {
            let count = self.images.entry(image.clone()).or_default();
            *count = count.saturating_add_signed(by);
            if *count == 0 {
                self.images.remove(image);
            }
        }
        if !self.images.is_empty() || !facts.images.is_empty() {
            self.images_moved += 1;
        }
    }
}
