//! The rules as the documentation states them: plain data, everything counted anew for every question.
//!
//! Nothing of the crate is used here.

use std::collections::{BTreeMap, BTreeSet};

pub type Word = &'static str;
pub const HOST: Word = "kubernetes.io/hostname";
pub const ZONE: Word = "topology.kubernetes.io/zone";
/// Its pods in the namespace `d` are behind a Service.
pub const SERVED_APP: Word = "a";
pub const IMAGE_BYTES: i64 = 900 << 20;

#[derive(Debug, Clone)]
pub struct Node {
    pub name: Word,
    pub labels: BTreeMap<Word, Word>,
    /// Key and effect.
    pub taints: Vec<(Word, Word)>,
    pub cordoned: bool,
    /// Millicores and mebibytes.
    pub room: [i64; 2],
    pub max_pods: usize,
    pub has_image: bool,
}

#[derive(Debug, Clone)]
pub struct Pod {
    pub name: String,
    pub namespace: Word,
    pub app: Word,
    pub version: Word,
    pub node: Word,
    pub deleting: bool,
    pub priority: i32,
    pub requests: [i64; 2],
    pub host_port: bool,
    pub tolerates: Option<Word>,
    /// Values of the label `pool`: required, and preferred with a weight.
    pub pool: Option<Word>,
    pub preferred_pools: Vec<(Word, i64)>,
    pub towards: Vec<Term>,
    pub away: Vec<Term>,
    /// Negative weights are anti-affinity.
    pub wishes: Vec<(Term, i64)>,
    pub spread: Vec<Spread>,
}

#[derive(Debug, Clone)]
pub struct Term {
    pub key: Word,
    pub app: Word,
    pub same_version: bool,
    /// Selects namespaces by their label `team`; the pod's own if `None`.
    pub team: Option<Word>,
}

#[derive(Debug, Clone)]
pub struct Spread {
    pub term: Term,
    pub hard: bool,
    pub max_skew: i64,
    pub min_domains: usize,
    pub honors_affinity: bool,
    pub honors_taints: bool,
}

#[derive(Debug, Clone, Default)]
pub struct Model {
    pub nodes: BTreeMap<Word, Node>,
    pub pods: Vec<Pod>,
    /// Room is made for them on their `node`.
    pub nominees: Vec<Pod>,
    /// By namespace.
    pub teams: BTreeMap<Word, Word>,
    /// MostAllocated instead of LeastAllocated.
    pub packs: bool,
}

impl Pod {
    fn selects(&self, node: &Node) -> bool {
        self.pool.is_none_or(|pool| node.labels.get("pool") == Some(&pool))
    }
    fn untolerated(&self, node: &Node, effect: Word) -> i64 {
        node.taints.iter().filter(|taint| taint.1 == effect && Some(taint.0) != self.tolerates).count() as i64
    }
}

fn together(key: Word, one: &Node, other: &Node) -> bool {
    one.labels.contains_key(key) && one.labels.get(key) == other.labels.get(key)
}

impl Model {
    /// With the nominees of this node that are at least as important, and without.
    pub fn fits(&self, pod: &Pod, node: &Node) -> bool {
        let coming =
            || self.nominees.iter().filter(|one| one.node == node.name && one.priority >= pod.priority);
        let crowded = || Model { pods: self.pods.iter().chain(coming()).cloned().collect(), ..self.clone() };
        self.fits_now(pod, node) && (coming().count() == 0 || crowded().fits_now(pod, node))
    }

    /// Of every node that fits.
    pub fn scores(&self, pod: &Pod) -> BTreeMap<Word, i64> {
        let nodes: Vec<&Node> = self.nodes.values().filter(|node| self.fits(pod, node)).collect();
        let each = |score: &dyn Fn(&Node) -> i64| nodes.iter().map(|node| score(node)).collect::<Vec<_>>();
        let disliked = each(&|node| pod.untolerated(node, "PreferNoSchedule"));
        let liked = each(&|node| {
            let pools = pod.preferred_pools.iter();
            pools.filter(|(pool, _)| node.labels.get("pool") == Some(pool)).map(|(_, weight)| weight).sum()
        });
        let wishes = each(&|node| self.wishes(pod, node));
        let crowds: Vec<Option<i64>> = nodes.iter().map(|node| self.crowd(pod, node, &nodes)).collect();
        let ends = |all: &[i64]| (*all.iter().min().unwrap(), *all.iter().max().unwrap());
        let total = |at: usize| {
            let percent = |all: &[i64]| all[at] * 100 / ends(all).1.max(1);
            let (least, most) = ends(&wishes);
            let wished = (100.0 * ((wishes[at] - least) as f64 / (most - least).max(1) as f64)) as i64;
            let spread = crowds[at].map_or(0, |crowd| {
                let (least, most) = ends(&crowds.iter().flatten().copied().collect::<Vec<_>>());
                if most == 0 { 100 } else { 100 * (most + least - crowd) / most }
            });
            3 * (100 - percent(&disliked))
                + 2 * (percent(&liked) + wished + spread)
                + self.alone(pod, nodes[at])
        };
        (0..nodes.len()).map(|at| (nodes[at].name, total(at))).collect()
    }

    fn fits_now(&self, pod: &Pod, node: &Node) -> bool {
        let repels = |one: &Pod, other: &Pod, there: &Node| {
            one.away.iter().any(|term| self.means(term, one, other) && together(term.key, node, there))
        };
        !node.cordoned
            && pod.untolerated(node, "NoSchedule") == 0
            && pod.selects(node)
            && !(pod.host_port && self.on(node).any(|other| other.host_port))
            && self.on(node).count() < node.max_pods
            && (0..2).all(|of| self.used(node, of) + pod.requests[of] <= node.room[of])
            && pod.spread.iter().filter(|rule| rule.hard).all(|rule| self.is_even(pod, rule, node))
            && self.has_company(pod, node)
            && !self.placed().any(|(other, there)| repels(pod, other, there) || repels(other, pod, there))
    }

    fn has_company(&self, pod: &Pod, node: &Node) -> bool {
        let terms = || pod.towards.iter();
        let is_wanted = |other: &Pod| terms().all(|term| self.means(term, pod, other));
        let homes = || self.placed().filter(|(other, _)| is_wanted(other)).map(|(_, there)| there);
        let is_first = !homes().any(|there| terms().any(|term| there.labels.contains_key(term.key)));
        terms().all(|term| homes().any(|there| together(term.key, node, there)))
            || (is_first && is_wanted(pod) && terms().all(|term| node.labels.contains_key(term.key)))
    }

    fn is_even(&self, pod: &Pod, rule: &Spread, node: &Node) -> bool {
        let domains = self.domains(pod, rule);
        let least = if domains.len() < rule.min_domains { 0 } else { *domains.values().min().unwrap() };
        let own = i64::from(self.means(&rule.term, pod, pod));
        let domain = node.labels.get(rule.term.key);
        domain.is_some_and(|domain| domains.get(domain).unwrap_or(&0) + own - least <= rule.max_skew)
    }

    /// Matching pods by domain, over the nodes that count.
    fn domains(&self, pod: &Pod, rule: &Spread) -> BTreeMap<Word, i64> {
        let mut domains = BTreeMap::new();
        for node in self.nodes.values() {
            let counts = has_keys(pod, rule.hard, node)
                && (!rule.honors_affinity || pod.selects(node))
                && (!rule.honors_taints || pod.untolerated(node, "NoSchedule") == 0);
            if let Some(domain) = node.labels.get(rule.term.key).filter(|_| counts) {
                let here =
                    self.on(node).filter(|other| !other.deleting && self.means(&rule.term, pod, other));
                *domains.entry(*domain).or_default() += here.count() as i64;
            }
        }
        domains
    }

    /// By soft spreading; `None` for a node that lacks a label.
    fn crowd(&self, pod: &Pod, node: &Node, fitting: &[&Node]) -> Option<i64> {
        let mut rules = pod.spread.clone();
        if rules.is_empty() && (pod.namespace, pod.app) == ("d", SERVED_APP) {
            rules.extend([(HOST, 3), (ZONE, 5)].map(|(key, max_skew)| {
                let term = Term { key, app: SERVED_APP, same_version: false, team: None };
                Spread {
                    term,
                    hard: false,
                    max_skew,
                    min_domains: 1,
                    honors_affinity: true,
                    honors_taints: false,
                }
            }));
        }
        let mut crowd = 0.0;
        for rule in rules.iter().filter(|rule| !rule.hard) {
            let Some(domain) = node.labels.get(rule.term.key) else { continue };
            let labelled = fitting.iter().filter(|one| has_keys(pod, false, one));
            let choice: BTreeSet<_> = labelled.map(|one| one.labels.get(rule.term.key)).collect();
            let here = *self.domains(pod, rule).get(domain).unwrap_or(&0);
            crowd += here as f64 * ((choice.len() + 2) as f64).ln() + (rule.max_skew - 1) as f64;
        }
        has_keys(pod, false, node).then_some(crowd.round() as i64)
    }

    fn wishes(&self, pod: &Pod, node: &Node) -> i64 {
        let mut sum = 0;
        for (other, there) in self.placed() {
            let holds = |term: &Term, of: &Pod, about: &Pod| {
                i64::from(self.means(term, of, about) && together(term.key, node, there))
            };
            sum += pod.wishes.iter().map(|(term, weight)| weight * holds(term, pod, other)).sum::<i64>();
            sum += other.wishes.iter().map(|(term, weight)| weight * holds(term, other, pod)).sum::<i64>();
            sum += other.towards.iter().map(|term| holds(term, other, pod)).sum::<i64>();
        }
        sum
    }

    /// The scores that need no normalisation: allocation, balance, image.
    fn alone(&self, pod: &Pod, node: &Node) -> i64 {
        let before = [0, 1].map(|of| self.used(node, of));
        let after = [0, 1].map(|of| before[of] + pod.requests[of]);
        let percent = |of: usize| {
            100 * (if self.packs { after[of] } else { node.room[of] - after[of] }) / node.room[of]
        };
        let balance = |used: [i64; 2]| {
            let [cpu, memory] = [0, 1].map(|of| used[of] as f64 / node.room[of] as f64);
            ((1.0 - (cpu - memory).abs() / 2.0) * 100.0) as i64
        };
        let share = self.nodes.values().filter(|one| one.has_image).count() as f64 / self.nodes.len() as f64;
        let bytes = if node.has_image { (IMAGE_BYTES as f64 * share) as i64 } else { 0 };
        let image = 100 * (bytes - (23 << 20)).max(0) / (977 << 20);
        (percent(0) + percent(1)) / 2 + 50 + (50 + balance(after) - balance(before)) / 2 + image
    }

    /// Whether a term of the pod `of` is about `other`.
    fn means(&self, term: &Term, of: &Pod, other: &Pod) -> bool {
        other.app == term.app
            && (!term.same_version || other.version == of.version)
            && term.team.map_or(other.namespace == of.namespace, |team| {
                self.teams.get(other.namespace) == Some(&team)
            })
    }
    fn placed(&self) -> impl Iterator<Item = (&Pod, &Node)> {
        self.pods.iter().filter_map(|pod| Some((pod, self.nodes.get(pod.node)?)))
    }
    fn on(&self, node: &Node) -> impl Iterator<Item = &Pod> {
        self.pods.iter().filter(|pod| pod.node == node.name)
    }
    fn used(&self, node: &Node, of: usize) -> i64 {
        self.on(node).map(|pod| pod.requests[of]).sum()
    }
}

/// Those of all the pod's hard, or all its soft, constraints.
fn has_keys(pod: &Pod, hard: bool, node: &Node) -> bool {
    pod.spread.iter().filter(|rule| rule.hard == hard).all(|rule| node.labels.contains_key(rule.term.key))
}
