//! The reference model: the scheduling rules as documented, on plain data, with everything recounted for each
//! query.
//!
//! It uses no other code from this crate.

use std::collections::{BTreeMap, BTreeSet};

pub type StaticStr = &'static str;
pub const HOST: StaticStr = "kubernetes.io/hostname";
pub const ZONE: StaticStr = "topology.kubernetes.io/zone";
/// The app whose pods in namespace `d` are selected by a Service.
pub const SERVED_APP: StaticStr = "a";
pub const IMAGE_BYTES: i64 = 900 << 20;

#[derive(Debug, Clone)]
pub struct ModelNode {
    pub name: StaticStr,
    pub labels: BTreeMap<StaticStr, StaticStr>,
    /// Key and effect.
    pub taints: Vec<(StaticStr, StaticStr)>,
    pub cordoned: bool,
    /// Allocatable CPU in millicores and memory in mebibytes.
    pub allocatable: [i64; 2],
    pub max_pods: usize,
    pub has_image: bool,
}

#[derive(Debug, Clone)]
pub struct ModelPod {
    pub name: String,
    pub namespace: StaticStr,
    pub app: StaticStr,
    pub version: StaticStr,
    pub node: StaticStr,
    pub deleting: bool,
    pub priority: i32,
    pub requests: [i64; 2],
    pub host_port: bool,
    pub tolerates: Option<StaticStr>,
    /// Values of the label `pool`: required, and preferred with a weight.
    pub pool: Option<StaticStr>,
    pub preferred_pools: Vec<(StaticStr, i64)>,
    pub affinity: Vec<ModelTerm>,
    pub anti_affinity: Vec<ModelTerm>,
    /// Negative weights are anti-affinity.
    pub preferred_terms: Vec<(ModelTerm, i64)>,
    pub spread: Vec<ModelSpread>,
}

#[derive(Debug, Clone)]
pub struct ModelTerm {
    pub key: StaticStr,
    pub app: StaticStr,
    pub same_version: bool,
    /// Selects namespaces by their label `team`; the pod's own if `None`.
    pub team: Option<StaticStr>,
}

#[derive(Debug, Clone)]
pub struct ModelSpread {
    pub term: ModelTerm,
    pub hard: bool,
    pub max_skew: i64,
    pub min_domains: usize,
    pub honors_affinity: bool,
    pub honors_taints: bool,
}

#[derive(Debug, Clone, Default)]
pub struct ReferenceModel {
    pub nodes: BTreeMap<StaticStr, ModelNode>,
    pub pods: Vec<ModelPod>,
    /// The pods that are nominated for their `node`.
    pub nominees: Vec<ModelPod>,
    /// The `team` label of each namespace.
    pub teams: BTreeMap<StaticStr, StaticStr>,
    /// MostAllocated instead of LeastAllocated.
    pub most_allocated: bool,
}

impl ModelPod {
    fn selects(&self, node: &ModelNode) -> bool {
        self.pool.is_none_or(|pool| node.labels.get("pool") == Some(&pool))
    }
    fn untolerated(&self, node: &ModelNode, effect: StaticStr) -> i64 {
        node.taints.iter().filter(|taint| taint.1 == effect && Some(taint.0) != self.tolerates).count() as i64
    }
}

fn same_domain(key: StaticStr, one: &ModelNode, other: &ModelNode) -> bool {
    one.labels.contains_key(key) && one.labels.get(key) == other.labels.get(key)
}

impl ReferenceModel {
    /// Returns true if the pod fits both with and without the node's nominated pods of equal or higher
    /// priority.
    pub fn fits(&self, pod: &ModelPod, node: &ModelNode) -> bool {
        let coming =
            || self.nominees.iter().filter(|one| one.node == node.name && one.priority >= pod.priority);
        let crowded =
            || ReferenceModel { pods: self.pods.iter().chain(coming()).cloned().collect(), ..self.clone() };
        self.fits_now(pod, node) && (coming().count() == 0 || crowded().fits_now(pod, node))
    }

    /// Returns the score of every feasible node.
    pub fn scores(&self, pod: &ModelPod) -> BTreeMap<StaticStr, i64> {
        let nodes: Vec<&ModelNode> = self.nodes.values().filter(|node| self.fits(pod, node)).collect();
        let each =
            |score: &dyn Fn(&ModelNode) -> i64| nodes.iter().map(|node| score(node)).collect::<Vec<_>>();
        let disliked = each(&|node| pod.untolerated(node, "PreferNoSchedule"));
        let liked = each(&|node| {
            let pools = pod.preferred_pools.iter();
            pools.filter(|(pool, _)| node.labels.get("pool") == Some(pool)).map(|(_, weight)| weight).sum()
        });
        let preferences = each(&|node| self.raw_affinity_score(pod, node));
        let spread_scores: Vec<Option<i64>> =
            nodes.iter().map(|node| self.raw_spread_score(pod, node, &nodes)).collect();
        let ends = |all: &[i64]| (*all.iter().min().unwrap(), *all.iter().max().unwrap());
        let total = |at: usize| {
            let percent = |all: &[i64]| all[at] * 100 / ends(all).1.max(1);
            let (min, max) = ends(&preferences);
            let wished = (100.0 * ((preferences[at] - min) as f64 / (max - min).max(1) as f64)) as i64;
            let spread = spread_scores[at].map_or(0, |spread_score| {
                let (min, max) = ends(&spread_scores.iter().flatten().copied().collect::<Vec<_>>());
                if max == 0 { 100 } else { 100 * (max + min - spread_score) / max }
            });
            3 * (100 - percent(&disliked))
                + 2 * (percent(&liked) + wished + spread)
                + self.node_local_score(pod, nodes[at])
        };
        (0..nodes.len()).map(|at| (nodes[at].name, total(at))).collect()
    }

    fn fits_now(&self, pod: &ModelPod, node: &ModelNode) -> bool {
        let repels = |one: &ModelPod, other: &ModelPod, there: &ModelNode| {
            one.anti_affinity
                .iter()
                .any(|term| self.term_matches(term, one, other) && same_domain(term.key, node, there))
        };
        !node.cordoned
            && pod.untolerated(node, "NoSchedule") == 0
            && pod.selects(node)
            && !(pod.host_port && self.on(node).any(|other| other.host_port))
            && self.on(node).count() < node.max_pods
            && (0..2).all(|of| self.used(node, of) + pod.requests[of] <= node.allocatable[of])
            && pod.spread.iter().filter(|rule| rule.hard).all(|rule| self.satisfies_spread(pod, rule, node))
            && self.satisfies_affinity(pod, node)
            && !self.placed().any(|(other, there)| repels(pod, other, there) || repels(other, pod, there))
    }

    fn satisfies_affinity(&self, pod: &ModelPod, node: &ModelNode) -> bool {
        let terms = || pod.affinity.iter();
        let is_wanted = |other: &ModelPod| terms().all(|term| self.term_matches(term, pod, other));
        let homes = || self.placed().filter(|(other, _)| is_wanted(other)).map(|(_, there)| there);
        let is_first = !homes().any(|there| terms().any(|term| there.labels.contains_key(term.key)));
        terms().all(|term| homes().any(|there| same_domain(term.key, node, there)))
            || (is_first && is_wanted(pod) && terms().all(|term| node.labels.contains_key(term.key)))
    }

    fn satisfies_spread(&self, pod: &ModelPod, rule: &ModelSpread, node: &ModelNode) -> bool {
        let domains = self.domains(pod, rule);
        let min = if domains.len() < rule.min_domains { 0 } else { *domains.values().min().unwrap() };
        let own = i64::from(self.term_matches(&rule.term, pod, pod));
        let domain = node.labels.get(rule.term.key);
        domain.is_some_and(|domain| domains.get(domain).unwrap_or(&0) + own - min <= rule.max_skew)
    }

    /// Returns the number of matching pods per domain, on the included nodes.
    fn domains(&self, pod: &ModelPod, rule: &ModelSpread) -> BTreeMap<StaticStr, i64> {
        let mut domains = BTreeMap::new();
        for node in self.nodes.values() {
            let counts = has_keys(pod, rule.hard, node)
                && (!rule.honors_affinity || pod.selects(node))
                && (!rule.honors_taints || pod.untolerated(node, "NoSchedule") == 0);
            if let Some(domain) = node.labels.get(rule.term.key).filter(|_| counts) {
                let here = self
                    .on(node)
                    .filter(|other| !other.deleting && self.term_matches(&rule.term, pod, other));
                *domains.entry(*domain).or_default() += here.count() as i64;
            }
        }
        domains
    }

    /// Returns the raw score of the soft spread constraints, or `None` if the node lacks a topology label.
    fn raw_spread_score(&self, pod: &ModelPod, node: &ModelNode, fitting: &[&ModelNode]) -> Option<i64> {
        let mut rules = pod.spread.clone();
        if rules.is_empty() && (pod.namespace, pod.app) == ("d", SERVED_APP) {
            rules.extend([(HOST, 3), (ZONE, 5)].map(|(key, max_skew)| {
                let term = ModelTerm { key, app: SERVED_APP, same_version: false, team: None };
                ModelSpread {
                    term,
                    hard: false,
                    max_skew,
                    min_domains: 1,
                    honors_affinity: true,
                    honors_taints: false,
                }
            }));
        }
        let mut spread_score = 0.0;
        for rule in rules.iter().filter(|rule| !rule.hard) {
            let Some(domain) = node.labels.get(rule.term.key) else { continue };
            let labelled = fitting.iter().filter(|one| has_keys(pod, false, one));
            let choice: BTreeSet<_> = labelled.map(|one| one.labels.get(rule.term.key)).collect();
            let here = *self.domains(pod, rule).get(domain).unwrap_or(&0);
            spread_score += here as f64 * ((choice.len() + 2) as f64).ln() + (rule.max_skew - 1) as f64;
        }
        has_keys(pod, false, node).then_some(spread_score.round() as i64)
    }

    fn raw_affinity_score(&self, pod: &ModelPod, node: &ModelNode) -> i64 {
        let mut sum = 0;
        for (other, there) in self.placed() {
            let holds = |term: &ModelTerm, of: &ModelPod, about: &ModelPod| {
                i64::from(self.term_matches(term, of, about) && same_domain(term.key, node, there))
            };
            sum += pod
                .preferred_terms
                .iter()
                .map(|(term, weight)| weight * holds(term, pod, other))
                .sum::<i64>();
            sum += other
                .preferred_terms
                .iter()
                .map(|(term, weight)| weight * holds(term, other, pod))
                .sum::<i64>();
            sum += other.affinity.iter().map(|term| holds(term, other, pod)).sum::<i64>();
        }
        sum
    }

    /// Returns the sum of the scores that need no normalization: allocation, balance and image locality.
    fn node_local_score(&self, pod: &ModelPod, node: &ModelNode) -> i64 {
        let before = [0, 1].map(|of| self.used(node, of));
        let after = [0, 1].map(|of| before[of] + pod.requests[of]);
        let percent = |of: usize| {
            100 * (if self.most_allocated { after[of] } else { node.allocatable[of] - after[of] })
                / node.allocatable[of]
        };
        let balance = |used: [i64; 2]| {
            let [cpu, memory] = [0, 1].map(|of| used[of] as f64 / node.allocatable[of] as f64);
            ((1.0 - (cpu - memory).abs() / 2.0) * 100.0) as i64
        };
        let share = self.nodes.values().filter(|one| one.has_image).count() as f64 / self.nodes.len() as f64;
        let bytes = if node.has_image { (IMAGE_BYTES as f64 * share) as i64 } else { 0 };
        let image = 100 * (bytes - (23 << 20)).max(0) / (977 << 20);
        (percent(0) + percent(1)) / 2 + 50 + (50 + balance(after) - balance(before)) / 2 + image
    }

    /// Returns true if `term` of the pod `of` matches `other`.
    fn term_matches(&self, term: &ModelTerm, of: &ModelPod, other: &ModelPod) -> bool {
        other.app == term.app
            && (!term.same_version || other.version == of.version)
            && term.team.map_or(other.namespace == of.namespace, |team| {
                self.teams.get(other.namespace) == Some(&team)
            })
    }
    fn placed(&self) -> impl Iterator<Item = (&ModelPod, &ModelNode)> {
        self.pods.iter().filter_map(|pod| Some((pod, self.nodes.get(pod.node)?)))
    }
    fn on(&self, node: &ModelNode) -> impl Iterator<Item = &ModelPod> {
        self.pods.iter().filter(|pod| pod.node == node.name)
    }
    fn used(&self, node: &ModelNode, of: usize) -> i64 {
        self.on(node).map(|pod| pod.requests[of]).sum()
    }
}

/// Returns true if the node has the topology keys of all the pod's hard constraints, or of all its soft ones.
fn has_keys(pod: &ModelPod, hard: bool, node: &ModelNode) -> bool {
    pod.spread.iter().filter(|rule| rule.hard == hard).all(|rule| node.labels.contains_key(rule.term.key))
}
