//! The decision: filters first, then scores.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::cluster::{Cluster, Nodes};
use crate::counts::Counts;
use crate::devices::{Failure, Reservation};
use crate::model::{NodeInfo, PodInfo};
use crate::owners::Owners;
use crate::plugins::dynamic_resources::{self, Claims};
use crate::plugins::inter_pod_affinity::InterPod;
use crate::plugins::topology_spread::Spread;
use crate::plugins::volume_binding::{VolumeWrite, Volumes, choose};
use crate::plugins::{Ask, Plugin, Plugins, Reason, Refusal, node_unschedulable, taint_toleration};
use crate::profile::Profile;
use crate::results::{Kind, Results, nominees};
use crate::storage::Storage;

#[derive(Debug, Clone, PartialEq)]
pub struct Placement {
    pub node: String,
    pub score: i64,
    /// What has to be written, and done by others, before the pod is bound.
    pub volumes: Vec<VolumeWrite>,
    pub claims: Vec<Reservation>,
}

/// Why no node will do.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Unschedulable {
    pub nodes: usize,
    /// Said of the pod before any node was looked at.
    pub everywhere: Option<String>,
    /// A plug-in could not decide; this is then all there is to say.
    pub error: Option<String>,
    /// A claim that may get devices elsewhere once it has given up those it has.
    pub deallocate: Option<Box<Reservation>>,
    /// How many nodes gave each reason.
    pub reasons: BTreeMap<Cow<'static, str>, usize>,
    /// Who refused: what may help them may help the pod.
    pub by: Plugins,
    /// What became of the attempt to make room.
    pub preemption: String,
    /// Room is being made for it: it only has to wait.
    pub is_expected: bool,
    /// Nodes where the pod might fit if others left.
    pub(crate) preemptible: Vec<usize>,
}

impl Unschedulable {
    fn among(nodes: &Nodes) -> Unschedulable {
        Unschedulable { nodes: nodes.len(), ..Unschedulable::default() }
    }
    /// No node was even looked at.
    fn of_the_pod(mut self, by: Plugin, reason: String) -> Unschedulable {
        self.by.insert(by);
        self.everywhere = Some(reason);
        self
    }
    /// Somewhere it might fit if others left.
    pub fn may_preempt(&self) -> bool {
        !self.preemptible.is_empty()
    }
    fn lacks_devices(&mut self, failure: Failure, slot: usize) {
        match failure {
            Failure::Refused(text) => self.refuse_one(Plugin::DynamicResources, Reason::for_good(text), slot),
            Failure::Error(error) => {
                self.by.insert(Plugin::DynamicResources);
                self.error = Some(format!("running \"DynamicResources\" filter plugin: {error}"));
            }
        }
    }
    fn refuse_one(&mut self, plugin: Plugin, reason: Reason, slot: usize) {
        self.by.insert(plugin);
        *self.reasons.entry(reason.text.into()).or_default() += 1;
        if !reason.for_good {
            self.preemptible.push(slot);
        }
    }
    fn refuse(&mut self, (plugin, refusal): &(Plugin, Refusal), slots: &[usize]) {
        self.by.insert(*plugin);
        for reason in &refusal.reasons {
            *self.reasons.entry(reason.clone()).or_default() += slots.len();
        }
        if !refusal.for_good {
            self.preemptible.extend(slots);
        }
    }
}

impl std::fmt::Display for Unschedulable {
    /// In upstream's words: people search for them.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        if self.nodes == 0 {
            return f.write_str("no nodes available to schedule pods");
        }
        if let Some(error) = &self.error {
            return f.write_str(error);
        }
        write!(f, "0/{} nodes are available:", self.nodes)?;
        match &self.everywhere {
            Some(reason) => write!(f, " {reason}.")?,
            None => write!(f, " {}.", histogram(&self.reasons))?,
        }
        if !self.preemption.is_empty() {
            write!(f, " {}", self.preemption)?;
        }
        Ok(())
    }
}

/// Upstream sorts the finished texts, so that "10 x" comes before "2 y".
pub(crate) fn histogram(reasons: &BTreeMap<Cow<'static, str>, usize>) -> String {
    let mut texts: Vec<String> = reasons.iter().map(|(reason, count)| format!("{count} {reason}")).collect();
    texts.sort();
    texts.join(", ")
}

/// The two rules about where other pods are, prepared for one pod.
pub(crate) struct Company {
    spread: Spread,
    inter_pod: InterPod,
}

impl Company {
    pub fn new(
        pod: &PodInfo,
        profile: &Profile,
        owners: &Owners,
        counts: &mut Counts,
        nodes: &Nodes,
    ) -> Company {
        let wants = |plugin: Plugin| profile.filters.contains(plugin) || profile.weight(plugin) != 0;
        let spread = wants(Plugin::PodTopologySpread);
        let inter_pod = wants(Plugin::InterPodAffinity);
        Company {
            spread: if spread { Spread::new(pod, profile, owners, counts, nodes) } else { Spread::default() },
            inter_pod: if inter_pod {
                InterPod::new(pod, profile, counts, nodes)
            } else {
                InterPod::default()
            },
        }
    }
    pub fn is_hard(&self) -> bool {
        self.spread.is_hard() || self.inter_pod.is_hard()
    }
    #[inline]
    pub fn filter(&self, slot: usize, profile: &Profile, counts: &Counts) -> Result<(), (Plugin, Reason)> {
        if profile.filters.contains(Plugin::PodTopologySpread) {
            self.spread.filter(slot, counts).map_err(|refusal| (Plugin::PodTopologySpread, refusal))?;
        }
        if profile.filters.contains(Plugin::InterPodAffinity) {
            self.inter_pod.filter(slot, counts).map_err(|refusal| (Plugin::InterPodAffinity, refusal))?;
        }
        Ok(())
    }
}

/// Pre-enqueue: it is too early to look for a node, and to tell anybody that there is none.
///
/// Scheduling gates are not asked about here: the API binds no pod that has any, whatever a profile says.
pub fn is_gated(pod: &PodInfo, cluster: &Cluster, profile: &Profile) -> bool {
    profile.gates.contains(Plugin::DynamicResources)
        && dynamic_resources::look_up(pod, &cluster.devices).is_err()
}

/// Where `pod` goes. Equal scores are decided by `tie`, so that they spread and can be replayed.
pub fn place(
    pod: &PodInfo,
    cluster: &mut Cluster,
    profile: &Profile,
    tie: u64,
) -> Result<Placement, Unschedulable> {
    let mut cycle = Cycle::new(pod, cluster, profile)?;
    let Ranking { slots, scores } = cycle.rank(tie)?;
    let best = scores.iter().copied().max().unwrap_or(0);
    let ties = scores.iter().filter(|score| **score == best).count().max(1);
    let mut winners = slots.iter().zip(&scores).filter(|(_, score)| **score == best);
    let slot = winners.nth((tie % ties as u64) as usize).map_or(slots[0], |(slot, _)| *slot);
    cycle.reserve(slot, best)
}

/// The nodes that fit, at least one, and their scores.
pub(crate) struct Ranking {
    pub slots: Vec<usize>,
    pub scores: Vec<i64>,
}

/// Fitting nodes after which a search for devices ends, unless the profile asks for more: upstream's least.
const NODES_WITH_DEVICES: usize = 100;

/// One attempt to place one pod.
pub(crate) struct Cycle<'a> {
    pod: &'a PodInfo,
    profile: &'a Profile,
    nodes: &'a Nodes,
    storage: &'a Storage,
    owners: &'a Owners,
    counts: &'a mut Counts,
    results: &'a mut Results,
    /// The only nodes that the pod's affinity allows.
    names: Option<BTreeSet<&'a str>>,
    volumes: Option<Volumes<'a>>,
    claims: Option<Claims<'a>>,
    company: Company,
}

impl<'a> Cycle<'a> {
    /// Pre-filter and pre-score: what is found out once for the pod.
    pub fn new(
        pod: &'a PodInfo,
        cluster: &'a mut Cluster,
        profile: &'a Profile,
    ) -> Result<Cycle<'a>, Unschedulable> {
        let Cluster { nodes, counts, results, owners, storage, devices, .. } = cluster;
        if nodes.len() == 0 {
            return Err(Unschedulable::default());
        }
        let no = |by: Plugin, reason: String| Unschedulable::among(nodes).of_the_pod(by, reason);
        let names = pod.needs.drawn.names().filter(|_| profile.filters.contains(Plugin::NodeAffinity));
        if names.as_ref().is_some_and(BTreeSet::is_empty) {
            return Err(no(Plugin::NodeAffinity, "pod affinity terms conflict".to_owned()));
        }
        let volumes = volumes(pod, profile, storage).map_err(|why| no(Plugin::VolumeBinding, why))?;
        let claims = Claims::new(pod, profile, devices).map_err(|why| no(Plugin::DynamicResources, why))?;
        counts.tidy();
        let company = Company::new(pod, profile, owners, counts, nodes);
        Ok(Cycle { pod, profile, nodes, storage, owners, counts, results, names, volumes, claims, company })
    }

    /// Filter and score.
    pub fn rank(&mut self, tie: u64) -> Result<Ranking, Unschedulable> {
        // Where others made room for it there is nothing to compare.
        if let Some(slot) = self.nodes.slot(&self.pod.nominated)
            && let Ok(ranking) = self.rank_among(Some(vec![slot]), tie)
        {
            return Ok(ranking);
        }
        let named = self.names.as_ref().map(|names| names.iter().filter_map(|name| self.nodes.slot(name)));
        self.rank_among(named.map(Iterator::collect), tie)
    }

    /// Among `only` these slots, or all. Each stage narrows a list of numbers; reasons are put together at the
    /// end, and only if nothing is left.
    fn rank_among(&mut self, only: Option<Vec<usize>>, tie: u64) -> Result<Ranking, Unschedulable> {
        let (pod, profile, nodes) = (self.pod, self.profile, self.nodes);
        let ask = Ask { pod, profile, nodes, storage: self.storage, volumes: self.volumes.as_ref() };
        let own;
        let kind = if only.is_none() && Results::hold_for(pod) {
            self.results.of(&ask)
        } else {
            own = Kind::once(&ask, only.as_deref());
            &own
        };
        let mut slots = kind.fitting();
        let (company, owners, counts) = (&self.company, self.owners, &mut *self.counts);
        let is_hard = company.is_hard();
        if is_hard {
            slots.retain(|slot| company.filter(*slot, profile, counts).is_ok());
        }
        let mut why = Unschedulable::among(nodes);
        if nodes.nominees > 0 {
            slots.retain(|slot| {
                let verdict = with_company(&ask, *slot, is_hard, owners, counts);
                verdict.map_err(|(by, reason)| why.refuse_one(by, reason, *slot)).is_ok()
            });
        }
        let mut device_scores = Vec::new();
        if let Some(claims) = &mut self.claims {
            (slots, device_scores) = with_devices(claims, &slots, &ask, tie, &mut why).into_iter().unzip();
            why.deallocate = claims.in_the_way.take().map(Box::new);
        }
        if !slots.is_empty() {
            let scores = score(&slots, kind, &device_scores, company, profile, counts);
            return Ok(Ranking { slots, scores });
        }
        kind.refused().for_each(|(refusal, slots)| why.refuse(refusal, &slots));
        for slot in kind.fitting() {
            if let Err((by, reason)) = company.filter(slot, profile, counts) {
                why.refuse_one(by, reason, slot);
            }
        }
        if let Some(others @ 1..) = only.map(|only| nodes.len() - only.len()) {
            why.reasons.insert("node(s) didn't satisfy plugin(s) [NodeAffinity]".into(), others);
            why.by.insert(Plugin::NodeAffinity);
        }
        Err(why)
    }

    /// Reserve: what the pod takes on the node beside its room.
    fn reserve(self, slot: usize, score: i64) -> Result<Placement, Unschedulable> {
        let mut why = Unschedulable::among(self.nodes);
        let Some(node) = self.nodes.at(slot) else { return Err(why) };
        let prepares = |plugin: Plugin| self.profile.pre_binds.contains(plugin);
        let volumes = self.volumes.as_ref().filter(|_| prepares(Plugin::VolumeBinding));
        let volumes =
            volumes.and_then(|volumes| choose(volumes, self.storage, node).ok()).unwrap_or_default();
        let claims = self.claims.filter(|_| prepares(Plugin::DynamicResources));
        match claims.map_or(Ok(Vec::new()), |claims| claims.reserve(node)) {
            Ok(claims) => Ok(Placement { node: node.name.clone(), score, volumes, claims }),
            Err(failure) => {
                why.lacks_devices(failure, slot);
                Err(why)
            }
        }
    }
}

/// Some of the nodes that can serve the claims, with their scores. Searching is dear and no other pod gains by
/// it, so that here, as upstream everywhere, a sample has to do.
fn with_devices(
    claims: &mut Claims<'_>,
    slots: &[usize],
    ask: &Ask<'_>,
    tie: u64,
    why: &mut Unschedulable,
) -> Vec<(usize, i64)> {
    let enough = (ask.nodes.len() * ask.profile.percentage_to_score / 100).max(NODES_WITH_DEVICES);
    let start = tie.wrapping_mul(enough as u64 + 1) % slots.len().max(1) as u64;
    let (last, first) = slots.split_at(start as usize);
    let mut found = Vec::new();
    for (slot, node) in first.iter().chain(last).filter_map(|slot| Some((*slot, ask.nodes.at(*slot)?))) {
        match claims.judge(node) {
            Ok(score) => found.push((slot, score)),
            Err(failure) => why.lacks_devices(failure, slot),
        }
        if why.error.is_some() {
            return Vec::new();
        }
        if found.len() == enough {
            break;
        }
    }
    found.sort_unstable();
    found
}

/// The pod's claims, if it has any and they matter, or what is wrong with them.
pub(crate) fn volumes<'a>(
    pod: &PodInfo,
    profile: &Profile,
    storage: &'a Storage,
) -> Result<Option<Volumes<'a>>, String> {
    if pod.needs.claims.is_empty() || !profile.filters.contains(Plugin::VolumeBinding) {
        return Ok(None);
    }
    Volumes::new(pod, storage).map(Some)
}

/// Whether the pod would also get along with those that room is made for on this node.
pub(crate) fn with_company(
    ask: &Ask<'_>,
    slot: usize,
    is_hard: bool,
    owners: &Owners,
    counts: &mut Counts,
) -> Result<(), (Plugin, Reason)> {
    let Some(node) = ask.nodes.at(slot).filter(|node| !node.nominees.is_empty()) else { return Ok(()) };
    let matters = |other: &&Arc<PodInfo>| is_hard || !other.relations.away.is_empty();
    if !nominees(ask, node).any(|other| matters(&other)) {
        return Ok(());
    }
    nominees(ask, node).for_each(|other| counts.shift(other, slot, 1, ask.nodes));
    let company = Company::new(ask.pod, ask.profile, owners, counts, ask.nodes);
    let verdict = company.filter(slot, ask.profile, counts);
    nominees(ask, node).for_each(|other| counts.shift(other, slot, -1, ask.nodes));
    verdict
}

/// Normalised and weighed. What would add the same on every node may be left out.
fn score(
    slots: &[usize],
    kind: &Kind,
    device_scores: &[i64],
    company: &Company,
    profile: &Profile,
    counts: &Counts,
) -> Vec<i64> {
    let cells = || slots.iter().map(|slot| kind.cell(*slot));
    let mut scores: Vec<i64> = cells().map(|cell| cell.score).collect();
    let mut add = |values: Option<Vec<i64>>, plugin: Plugin| {
        let weight = profile.weight(plugin);
        let values = values.filter(|_| weight != 0).into_iter().flatten();
        scores.iter_mut().zip(values).for_each(|(score, value)| *score += value * weight);
    };
    if kind.has_preferences {
        add(up_to_100(cells().map(|cell| i64::from(cell.disliked)), true), Plugin::TaintToleration);
        add(up_to_100(cells().map(|cell| i64::from(cell.preference)), false), Plugin::NodeAffinity);
    }
    add(company.spread.scores(slots, counts), Plugin::PodTopologySpread);
    add(company.inter_pod.scores(slots, counts), Plugin::InterPodAffinity);
    add(up_to_100(device_scores.iter().copied(), false), Plugin::DynamicResources);
    scores
}

/// In proportion to the highest; `None` when all are the same anyway.
fn up_to_100(values: impl Iterator<Item = i64> + Clone, reverse: bool) -> Option<Vec<i64>> {
    let highest = values.clone().max().filter(|highest| *highest > 0)?;
    let one = |value: i64| value * 100 / highest;
    Some(values.map(|value| if reverse { 100 - one(value) } else { one(value) }).collect())
}

/// What a node says to a pod that belongs on it, whatever else is there: for DaemonSets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Admission {
    /// By node selector and affinity.
    pub selected: bool,
    /// No taint keeps it from starting; none drives it away.
    pub may_start: bool,
    pub may_stay: bool,
}

pub fn admits(pod: &PodInfo, on: &NodeInfo) -> Admission {
    let tolerations = &pod.needs.tolerations;
    let driving: Vec<_> = on.taints.iter().filter(|taint| taint.effect == "NoExecute").cloned().collect();
    let is_tolerated = |taints: &[_]| taint_toleration::untolerated(tolerations, taints).is_none();
    Admission {
        selected: pod.needs.drawn.admits(on),
        may_start: node_unschedulable::is_open(tolerations, on) && is_tolerated(&on.taints),
        may_stay: is_tolerated(&driving),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::testing::{asks, cluster, node, pod};
    use serde_json::json;

    fn went(pod: &PodInfo, nodes: Vec<NodeInfo>, tie: u64) -> Result<String, String> {
        let placed = place(pod, &mut cluster(nodes), &Profile::default(), tie);
        placed.map(|placed| placed.node).map_err(|why| why.to_string())
    }

    #[test]
    fn the_reasons_are_counted_in_upstreams_words() {
        let small = json!({"allocatable": {"cpu": "1", "memory": "1Gi", "pods": "10"}});
        let tainted = json!({"taints": [{"key": "x", "value": "y", "effect": "NoSchedule"}]});
        let named = |name: &str| {
            json!({"affinity": {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution":
            {"nodeSelectorTerms": [{"matchFields": [{"key": "metadata.name", "operator": "In", "values": [name]}]}]}}}})
        };
        for (spec, nodes, wanted) in [
            (asks("2"), vec![], "no nodes available to schedule pods"),
            (asks("2"), vec![node("a", small.clone())], "0/1 nodes are available: 1 Insufficient cpu."),
            (
                asks("2"),
                vec![node("a", small.clone()), node("b", small), node("c", tainted.clone())],
                "0/3 nodes are available: 1 node(s) had untolerated taint(s), 2 Insufficient cpu.",
            ),
            (
                named("b"),
                vec![node("a", json!({})), node("b", tainted), node("c", json!({}))],
                "0/3 nodes are available: 1 node(s) had untolerated taint(s), 2 node(s) didn't satisfy plugin(s) [NodeAffinity].",
            ),
        ] {
            assert_eq!(went(&pod("p", spec), nodes, 0), Err(wanted.to_owned()));
        }
    }

    #[test]
    fn the_better_node_wins_and_ties_are_decided_by_the_number() {
        let mut busy = node("a", json!({}));
        busy.add(pod("q", asks("50")).into());
        let nodes = || vec![busy.clone(), node("b", json!({})), node("c", json!({}))];
        let went = |tie: u64| went(&pod("p", asks("1")), nodes(), tie).unwrap();
        assert_eq!((went(0), went(1), went(2)), ("b".to_owned(), "c".to_owned(), "b".to_owned()));
    }

    #[test]
    fn soft_rules_move_a_pod_but_never_stop_it() {
        let disliked = || node("a", json!({"taints": [{"key": "x", "effect": "PreferNoSchedule"}]}));
        let pod = pod("p", asks("1"));
        assert_eq!(went(&pod, vec![disliked(), node("b", json!({}))], 0), Ok("b".to_owned()));
        assert_eq!(went(&pod, vec![disliked()], 0), Ok("a".to_owned()));
    }

    #[test]
    fn room_made_for_another_is_not_taken() {
        let mut cluster = cluster(vec![node("a", json!({"allocatable": {"cpu": "4", "pods": "9"}}))]);
        let of = |name: &str, priority: i32| {
            let mut spec = asks("3");
            spec["priority"] = json!(priority);
            pod(name, spec)
        };
        cluster.nominate(of("awaited", 5).into(), "a");
        let mut places = |pod: &PodInfo| place(pod, &mut cluster, &Profile::default(), 0).is_ok();
        let awaited = PodInfo { nominated: "a".to_owned(), ..of("awaited", 5) };
        assert_eq!(
            (places(&of("p", 1)), places(&of("p", 5)), places(&of("p", 9)), places(&awaited)),
            (false, false, true, true)
        );
    }

    #[test]
    fn a_remembered_result_follows_every_change() {
        let mut cluster = cluster(vec![node("a", json!({"allocatable": {"cpu": "2", "pods": "9"}}))]);
        let profile = Profile::default();
        let mut steps = Vec::new();
        let mut step = |cluster: &mut Cluster| {
            let placed = place(&pod("p", asks("2")), cluster, &profile, 0);
            steps.push(placed.map_or_else(|_| "-".to_owned(), |placed| placed.node));
        };
        step(&mut cluster);
        let there = PodInfo { node: "a".to_owned(), ..pod("q", asks("1")) };
        cluster.put(there.clone().into());
        step(&mut cluster);
        let small = |cpu: &str| (*node("b", json!({"allocatable": {"cpu": cpu, "pods": "9"}})).facts).clone();
        cluster.see_node(small("1"));
        step(&mut cluster);
        cluster.see_node(small("2"));
        step(&mut cluster);
        cluster.lose_node("b");
        step(&mut cluster);
        cluster.take(&there);
        step(&mut cluster);
        assert_eq!(steps, ["a", "-", "-", "b", "-", "a"]);
    }

    #[test]
    fn what_a_nominee_finds_out_about_its_node_is_not_told_to_its_like() {
        let mut a = node("a", json!({"allocatable": {"cpu": "4", "pods": "9"}}));
        a.add(pod("db", json!({"labels": {"app": "db"}})).into());
        let mut cluster = cluster(vec![a]);
        let mut spec = asks("3");
        spec["affinity"] = json!({"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution":
            [{"topologyKey": "kubernetes.io/hostname", "labelSelector": {"matchLabels": {"app": "db"}}}]}});
        let awaited = PodInfo { nominated: "a".to_owned(), ..pod("awaited", spec) };
        cluster.nominate(awaited.clone().into(), "a");
        for pod in [awaited, pod("other", asks("3"))] {
            assert!(place(&pod, &mut cluster, &Profile::default(), 0).is_err(), "{}", pod.name);
        }
    }
}
