//! Pod counts per topology domain, as needed by inter-pod affinity and topology spreading.
//!
//! Counts are updated incrementally on each pod event, so scheduling a pod does not recount. There are two
//! kinds. *Queries* come from pending pods ("how many pods match my selector in each zone?"). *Term counts*
//! come from the affinity terms of assigned pods, which attract or repel other pods. [`PodCounts::query`]
//! counts once for a new query and maintains the result from then on.

use std::collections::HashMap;
use std::sync::Arc;

use api_machinery::steps;
use k8s_openapi::api::core::v1::Toleration;

use crate::cluster::NodeTable;
use crate::model::{AffinityTerm, Labels, NodeInfo, NodeProperties, PodInfo};
use crate::plugins::node_affinity::NodeAffinityMatcher;
use crate::plugins::taint_toleration;
use crate::selector::{NamespaceLabels, PodSelector};
use crate::topology::{DomainCounts, DomainId, TopologyIndex};

/// Maximum cached queries per cluster. Each costs one comparison per pod event; an evicted query costs a full
/// recount.
const MAX_CACHED_QUERIES: usize = 256;

/// Maximum steps in which one event updates the cached queries. Above it they are dropped, so that the pods that need
/// them pay for them. A node with 110 pods takes about a tenth of it if all queries are in use.
const MAX_UPDATE_STEPS: u64 = 1_000_000;

/// A query for the number of pods that match all `selectors`, in each domain of the topology `key`.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct CountQuery {
    pub key: String,
    pub selectors: Vec<PodSelector>,
    /// If true, terminating pods are not counted.
    pub skip_terminating: bool,
    pub node_filter: NodeFilter,
}

/// Selects the nodes that a query includes.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct NodeFilter {
    /// Label keys that a node must have.
    pub keys: Vec<String>,
    pub node_affinity: Option<NodeAffinityMatcher>,
    pub tolerations: Option<Vec<Toleration>>,
}

impl NodeFilter {
    fn includes(&self, node: &NodeProperties) -> bool {
        steps::charge(1 + self.keys.len());
        self.keys.iter().all(|key| node.labels.contains_key(key))
            && self.node_affinity.as_ref().is_none_or(|node_affinity| node_affinity.matches(node))
            && self.tolerations.as_ref().is_none_or(|tolerations| {
                taint_toleration::find_untolerated_taint(tolerations, &node.taints).is_none()
            })
    }
}

#[derive(Debug)]
struct CachedQuery {
    query: CountQuery,
    key: usize,
    pods: DomainCounts,
    /// The included nodes: a count per domain, and a flag per slot.
    nodes: DomainCounts,
    included: Vec<bool>,
    last_used: u64,
}

/// Per-domain counts of the assigned pods that have the same affinity term.
#[derive(Debug, Default)]
pub(crate) struct TermCounts {
    pub key: usize,
    pods: usize,
    /// Pods that have the term as required anti-affinity.
    pub anti_affinity: DomainCounts,
    /// Pods that have the term as required affinity.
    pub affinity: DomainCounts,
    /// The sum of weights of pods that have the term as preferred affinity (positive) or anti-affinity
    /// (negative).
    pub preferred: DomainCounts,
}

#[derive(Debug, Default)]
pub(crate) struct PodCounts {
    topology: TopologyIndex,
    queries: Vec<CachedQuery>,
    terms: HashMap<AffinityTerm, TermCounts>,
    pub namespaces: NamespaceLabels,
    use_counter: u64,
    /// The changes to `terms` that [`PodCounts::simulate`] has not reverted yet, by the pod's address and its slot.
    simulated: HashMap<(usize, usize), (Arc<PodInfo>, i64)>,
}

impl PodCounts {
    // ---- Events ----

    /// Adds the node in `slot` and its pods to the counts.
    pub fn add_node(&mut self, slot: usize, nodes: &NodeTable) {
        let Some(node) = nodes.get(slot) else { return };
        self.topology.add_node(slot, &node.labels);
        for cached in &mut self.queries {
            cached.add_node(slot, node, &self.topology);
        }
        self.adjust(&node.pods, slot, 1, nodes);
    }
    /// Removes the node in `slot` and its pods from the counts. Call this before the node is deleted or
    /// changed.
    pub fn remove_node(&mut self, slot: usize, nodes: &NodeTable) {
        let Some(node) = nodes.get(slot) else { return };
        self.adjust(&node.pods, slot, -1, nodes);
        for cached in &mut self.queries {
            cached.remove_node(slot, &self.topology);
        }
        self.topology.remove_node(slot, &node.labels);
    }
    /// Counts pods that were added to (`delta` = 1) or removed from (`delta` = -1) the node in `slot`.
    pub fn adjust(&mut self, pods: &[Arc<PodInfo>], slot: usize, delta: i64, nodes: &NodeTable) {
        let max_total = steps::total() + MAX_UPDATE_STEPS;
        for pod in pods {
            self.adjust_queries(pod, slot, delta);
            if steps::total() > max_total {
                self.drop_queries();
            }

            if pod.inter_pod.has_terms() {
                steps::checkpoint();
                self.adjust_terms(pod, slot, delta, nodes);
            }
        }
    }

    /// Like [`PodCounts::adjust`], for a change that the running attempt reverts before it ends.
    pub fn simulate(&mut self, pod: &Arc<PodInfo>, slot: usize, delta: i64, nodes: &NodeTable) {
        self.adjust_queries(pod, slot, delta);
        if !pod.inter_pod.has_terms() {
            return;
        }

        steps::checkpoint();
        self.adjust_terms(pod, slot, delta, nodes);

        let id = (Arc::as_ptr(pod).addr(), slot);
        let sum = self.simulated.remove(&id).map_or(0, |(_, earlier)| earlier) + delta;
        if sum != 0 {
            self.simulated.insert(id, (pod.clone(), sum));
        }
    }

    /// Makes the counts valid again after an interrupted attempt.
    pub fn undo_attempt(&mut self, nodes: &NodeTable) {
        self.drop_queries();
        for ((_, slot), (pod, delta)) in std::mem::take(&mut self.simulated) {
            self.adjust_terms(&pod, slot, -delta, nodes);
        }
    }

    fn drop_queries(&mut self) {
        self.queries.drain(..).for_each(|cached| self.topology.release(cached.key));
    }

    fn adjust_queries(&mut self, pod: &PodInfo, slot: usize, delta: i64) {
        for cached in &mut self.queries {
            if cached.included.get(slot) == Some(&true) && cached.query.matches(pod, &self.namespaces) {
                cached.pods.add(self.topology.domain(cached.key, slot), delta);
            }
        }
    }

    /// It charges no steps, so that it is never interrupted.
    fn adjust_terms(&mut self, pod: &PodInfo, slot: usize, delta: i64, nodes: &NodeTable) {
        let relations = &pod.inter_pod;
        let anti_affinity = relations.anti_affinity.iter().map(|term| (term, TermKind::AntiAffinity));
        let affinity = relations.affinity.iter().map(|term| (term, TermKind::Affinity));
        let preferred = relations.preferred.iter().map(|(term, weight)| (term, TermKind::Preferred(*weight)));
        for (term, kind) in anti_affinity.chain(affinity).chain(preferred) {
            let term_counts = match self.terms.get_mut(term) {
                Some(term_counts) => term_counts,
                None => {
                    let key = self.topology.acquire(&term.key, nodes.labels());
                    self.terms.entry(term.clone()).or_insert(TermCounts { key, ..TermCounts::default() })
                }
            };
            let domain = self.topology.domain(term_counts.key, slot);
            match kind {
                TermKind::AntiAffinity => term_counts.anti_affinity.add(domain, delta),
                TermKind::Affinity => term_counts.affinity.add(domain, delta),
                TermKind::Preferred(weight) => term_counts.preferred.add(domain, delta * weight),
            }
            term_counts.pods = term_counts.pods.saturating_add_signed(delta as isize);
            if term_counts.pods == 0 {
                self.topology.release(term_counts.key);
                self.terms.remove(term);
            }
        }
    }

    pub fn update_namespace(&mut self, name: &str, labels: Option<&Labels>) -> bool {
        let before = self.namespaces.get(name);
        if before == labels {
            return false;
        }
        match labels {
            Some(labels) => drop(self.namespaces.insert(name.to_owned(), labels.clone())),
            None => drop(self.namespaces.remove(name)),
        }
        // Drop the queries that depend on namespace labels. They are recounted on their next use.
        let topology = &mut self.topology;
        self.queries.retain(|cached| {
            let keep = cached.query.selectors.iter().all(|selector| selector.namespace_selector.is_none());
            if !keep {
                topology.release(cached.key);
            }
            keep
        });
        true
    }

    // ---- Queries ----

    /// Registers a query and returns the index of its result. The index is valid until the next event.
    pub fn query(&mut self, query: CountQuery, nodes: &NodeTable) -> usize {
        steps::charge(steps::LARGE_STEP);
        self.use_counter += 1;
        if let Some(index) = self.queries.iter().position(|cached| cached.query == query) {
            self.queries[index].last_used = self.use_counter;
            return index;
        }

        // Store the query before counting, so that `undo_attempt` releases its key.
        let key = self.topology.acquire(&query.key, nodes.labels());
        let index = self.queries.len();
        self.queries.push(CachedQuery::new(query, key, self.use_counter));

        let cached = &mut self.queries[index];
        nodes.iter().for_each(|(slot, node)| cached.add_node(slot, node, &self.topology));
        let is_selected = |namespace: &str| {
            cached
                .query
                .selectors
                .iter()
                .all(|selector| selector.matches_namespace(namespace, &self.namespaces))
        };
        for pod in nodes.pods_by_namespace.select(is_selected) {
            if cached.query.matches(pod, &self.namespaces)
                && let Some(slot) = nodes.slot(&pod.node).filter(|slot| cached.included[*slot])
            {
                cached.pods.add(self.topology.domain(key, slot), 1);
            }
        }
        index
    }
    /// Evicts the least recently used queries. This invalidates indexes, so do not call it between a query
    /// and the use of its result.
    pub fn evict_old_queries(&mut self) {
        while self.queries.len() > MAX_CACHED_QUERIES {
            let oldest = self.queries.iter().enumerate().min_by_key(|(_, cached)| cached.last_used);
            let Some((index, _)) = oldest else { return };
            self.topology.release(self.queries.swap_remove(index).key);
        }
    }

    /// Returns the domain of each slot and the pod count of each domain, for callers that iterate over many
    /// nodes.
    pub fn domains_and_counts(&self, query: usize) -> (&[DomainId], &DomainCounts) {
        let query = &self.queries[query];
        (self.topology.domains(query.key), &query.pods)
    }
    pub fn domain(&self, query: usize, slot: usize) -> DomainId {
        self.topology.domain(self.queries[query].key, slot)
    }
    pub fn pods(&self, query: usize) -> &DomainCounts {
        &self.queries[query].pods
    }
    /// Returns the number of domains with included nodes, and the smallest pod count among them.
    pub fn domain_count_and_min(&self, query: usize) -> (i64, i64) {
        let CachedQuery { pods, nodes, .. } = &self.queries[query];
        let present = nodes.domains().filter(|domain| nodes.get(*domain) > 0);
        let mut domains = 0;
        let mut min = i64::MAX;
        for domain in present {
            domains += 1;
            min = min.min(pods.get(domain));
        }
        (domains, if domains == 0 { 0 } else { min })
    }
    /// Returns the counts of the assigned pods' affinity terms that match `pod`.
    pub fn terms_matching<'a>(&'a self, pod: &'a PodInfo) -> impl Iterator<Item = &'a TermCounts> {
        self.terms
            .iter()
            .filter(|(term, _)| term.pod_selector.matches(pod, &self.namespaces))
            .map(|(_, term_counts)| term_counts)
    }
    pub fn domain_of_key(&self, key: usize, slot: usize) -> DomainId {
        self.topology.domain(key, slot)
    }
    pub fn key_of(&self, query: usize) -> usize {
        self.queries[query].key
    }
}

enum TermKind {
    AntiAffinity,
    Affinity,
    Preferred(i64),
}

impl CountQuery {
    fn matches(&self, pod: &PodInfo, namespaces: &NamespaceLabels) -> bool {
        !(self.skip_terminating && pod.is_deleting)
            && self.selectors.iter().all(|selector| selector.matches(pod, namespaces))
    }
}

impl CachedQuery {
    fn new(query: CountQuery, key: usize, now: u64) -> CachedQuery {
        CachedQuery {
            query,
            key,
            pods: DomainCounts::default(),
            nodes: DomainCounts::default(),
            included: Vec::new(),
            last_used: now,
        }
    }
    fn add_node(&mut self, slot: usize, node: &NodeInfo, topology: &TopologyIndex) {
        if self.included.len() <= slot {
            self.included.resize(slot + 1, false);
        }
        self.included[slot] = self.query.node_filter.includes(node);
        if self.included[slot] {
            self.nodes.add(topology.domain(self.key, slot), 1);
        }
    }
    fn remove_node(&mut self, slot: usize, topology: &TopologyIndex) {
        if std::mem::take(&mut self.included[slot]) {
            self.nodes.add(topology.domain(self.key, slot), -1);
        }
    }
}
