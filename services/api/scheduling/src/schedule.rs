//! The scheduling cycle for one pod: filter the nodes, score them and reserve the best one.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::cluster::{NodeTable, SchedulerCache};
use crate::counts::PodCounts;
use crate::devices::{AllocationFailure, ClaimReservation, DeviceCache};
use crate::model::{NodeInfo, PodInfo};
use crate::owners::OwnerSelectors;
use crate::plugins::dynamic_resources::{self, ResourceClaimState};
use crate::plugins::inter_pod_affinity::InterPodAffinity;
use crate::plugins::topology_spread::PodTopologySpread;
use crate::plugins::volume_binding::{PodVolumes, VolumeWrite, plan_volume_writes};
use crate::plugins::{
    FilterRejection, PluginContext, PluginSet, SchedulerPlugin, StaticRejection, node_unschedulable,
    taint_toleration,
};
use crate::profile::SchedulerProfile;
use crate::results::{EquivalenceClass, ResultCache, node_score, nominees};
use crate::storage::StorageCache;

/// A successful scheduling decision: the chosen node, and the writes needed before the pod is bound.
#[derive(Debug, Clone, PartialEq)]
pub struct ScheduleResult {
    pub node: String,
    pub score: i64,
    /// The volume changes that must be written, and then completed by other controllers, before the pod is
    /// bound.
    pub volumes: Vec<VolumeWrite>,
    pub claims: Vec<ClaimReservation>,
}

/// The reasons why a pod fits on no node, like upstream's `FitError`. Its `Display` output is the message of
/// the `FailedScheduling` Event.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct FitError {
    pub nodes: usize,
    /// A pre-filter rejection, which applies to all nodes.
    pub pre_filter_reason: Option<String>,
    /// An error from a plug-in. If set, it replaces the whole message.
    pub error: Option<String>,
    /// A claim to deallocate, so that it can get devices on another node.
    pub deallocate: Option<Box<ClaimReservation>>,
    /// The number of nodes rejected for each reason.
    pub reasons: BTreeMap<Cow<'static, str>, usize>,
    /// The plug-ins that rejected the pod. Their queueing hints decide when it is retried.
    pub rejected_by: PluginSet,
    /// The outcome of the preemption attempt, as a message.
    pub preemption: String,
    /// True if victims are already terminating for this pod, so that it only has to wait.
    pub is_waiting_for_victims: bool,
    /// The slots of nodes where the pod might fit after preemption.
    pub(crate) preemptible: Vec<usize>,
}

impl FitError {
    fn for_nodes(nodes: &NodeTable) -> FitError {
        FitError { nodes: nodes.len(), ..FitError::default() }
    }
    /// Records a rejection that occurred before any node was evaluated.
    fn with_pre_filter_rejection(mut self, plugin: SchedulerPlugin, reason: String) -> FitError {
        self.rejected_by.insert(plugin);
        self.pre_filter_reason = Some(reason);
        self
    }
    /// Returns true if preemption might make the pod fit on some node.
    pub fn may_preempt(&self) -> bool {
        !self.preemptible.is_empty()
    }
    fn record_allocation_failure(&mut self, failure: AllocationFailure, slot: usize) {
        match failure {
            AllocationFailure::Unschedulable(text) => {
                self.reject_node(SchedulerPlugin::DynamicResources, StaticRejection::unresolvable(text), slot)
            }
            AllocationFailure::Error(error) => {
                self.rejected_by.insert(SchedulerPlugin::DynamicResources);
                self.error = Some(format!("running \"DynamicResources\" filter plugin: {error}"));
            }
        }
    }
    fn reject_node(&mut self, plugin: SchedulerPlugin, reason: StaticRejection, slot: usize) {
        self.rejected_by.insert(plugin);
        *self.reasons.entry(reason.text.into()).or_default() += 1;
        if !reason.is_unresolvable {
            self.preemptible.push(slot);
        }
    }
    fn reject_nodes(&mut self, (plugin, rejection): &(SchedulerPlugin, FilterRejection), slots: &[usize]) {
        self.rejected_by.insert(*plugin);
        for reason in &rejection.reasons {
            *self.reasons.entry(reason.clone()).or_default() += slots.len();
        }
        if !rejection.is_unresolvable {
            self.preemptible.extend(slots);
        }
    }
}

impl std::fmt::Display for FitError {
    /// Uses upstream's wording, because users search for it.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        if self.nodes == 0 {
            return f.write_str("no nodes available to schedule pods");
        }
        if let Some(error) = &self.error {
            return f.write_str(error);
        }
        write!(f, "0/{} nodes are available:", self.nodes)?;
        match &self.pre_filter_reason {
            Some(reason) => write!(f, " {reason}.")?,
            None => write!(f, " {}.", histogram(&self.reasons))?,
        }
        if !self.preemption.is_empty() {
            write!(f, " {}", self.preemption)?;
        }
        Ok(())
    }
}

/// Upstream sorts the formatted strings, so "10 x" comes before "2 y".
pub(crate) fn histogram(reasons: &BTreeMap<Cow<'static, str>, usize>) -> String {
    let mut texts: Vec<String> = reasons.iter().map(|(reason, count)| format!("{count} {reason}")).collect();
    texts.sort();
    texts.join(", ")
}

/// The pre-filter state of PodTopologySpread and InterPodAffinity, the two plug-ins that depend on the
/// locations of other pods.
pub(crate) struct InterPodState {
    spread: PodTopologySpread,
    inter_pod: InterPodAffinity,
}

impl InterPodState {
    pub fn new(
        pod: &PodInfo,
        profile: &SchedulerProfile,
        owners: &OwnerSelectors,
        counts: &mut PodCounts,
        nodes: &NodeTable,
    ) -> InterPodState {
        let is_enabled =
            |plugin: SchedulerPlugin| profile.filters.contains(plugin) || profile.weight(plugin) != 0;
        let spread = is_enabled(SchedulerPlugin::PodTopologySpread);
        let inter_pod = is_enabled(SchedulerPlugin::InterPodAffinity);
        InterPodState {
            spread: if spread {
                PodTopologySpread::new(pod, profile, owners, counts, nodes)
            } else {
                PodTopologySpread::default()
            },
            inter_pod: if inter_pod {
                InterPodAffinity::new(pod, profile, counts, nodes)
            } else {
                InterPodAffinity::default()
            },
        }
    }
    pub fn has_hard_constraints(&self) -> bool {
        self.spread.has_hard_constraints() || self.inter_pod.has_hard_constraints()
    }
    #[inline]
    pub fn filter(
        &self,
        slot: usize,
        profile: &SchedulerProfile,
        counts: &PodCounts,
    ) -> Result<(), (SchedulerPlugin, StaticRejection)> {
        if profile.filters.contains(SchedulerPlugin::PodTopologySpread) {
            self.spread
                .filter(slot, counts)
                .map_err(|rejection| (SchedulerPlugin::PodTopologySpread, rejection))?;
        }
        if profile.filters.contains(SchedulerPlugin::InterPodAffinity) {
            self.inter_pod
                .filter(slot, counts)
                .map_err(|rejection| (SchedulerPlugin::InterPodAffinity, rejection))?;
        }
        Ok(())
    }
}

/// Pre-enqueue check. Returns true if the pod is not ready to be scheduled, or to be reported as
/// unschedulable.
///
/// Scheduling gates are not checked here: the API refuses to bind a gated pod, regardless of the profile.
pub fn is_gated(pod: &PodInfo, cluster: &SchedulerCache, profile: &SchedulerProfile) -> bool {
    profile.pre_enqueue.contains(SchedulerPlugin::DynamicResources)
        && dynamic_resources::resolve_claims(pod, &cluster.devices).is_err()
}

/// Chooses a node for `pod`.
///
/// Runs the profile's filter and score plug-ins and returns the node with the highest score. `tie_breaker`
/// selects among equal scores, so that pods spread out and the decision can be replayed. The pod is not added
/// to `cluster`; only the cached counts and results change.
///
/// # Errors
/// Returns a [`FitError`] if no node fits. Pass it to [`crate::preempt`] to look for victims.
///
/// Upstream: `pkg/scheduler/schedule_one.go`.
pub fn schedule_pod(
    pod: &PodInfo,
    cluster: &mut SchedulerCache,
    profile: &SchedulerProfile,
    tie_breaker: u64,
) -> Result<ScheduleResult, FitError> {
    let mut cycle = SchedulingCycle::new(pod, cluster, profile)?;
    let NodeRanking { slots, scores } = cycle.rank(tie_breaker)?;
    let best = scores.iter().copied().max().unwrap_or(0);
    let ties = scores.iter().filter(|score| **score == best).count().max(1);
    let mut winners = slots.iter().zip(&scores).filter(|(_, score)| **score == best);
    let slot = winners.nth((tie_breaker % ties as u64) as usize).map_or(slots[0], |(slot, _)| *slot);
    cycle.reserve(slot, best, tie_breaker)
}

/// Returns the name and the score of each node on which `pod` fits, for a caller with preferences of its own.
pub fn rank_nodes<'a>(
    pod: &'a PodInfo,
    cluster: &'a mut SchedulerCache,
    profile: &'a SchedulerProfile,
) -> Vec<(&'a str, i64)> {
    let Ok(mut cycle) = SchedulingCycle::new(pod, cluster, profile) else { return Vec::new() };
    let Ok(NodeRanking { slots, scores }) = cycle.rank(0) else { return Vec::new() };

    let nodes = cycle.nodes;
    let ranked = slots.into_iter().zip(scores);
    ranked.filter_map(|(slot, score)| Some((nodes.get(slot)?.name.as_str(), score))).collect()
}

/// The feasible nodes (at least one) and their scores.
pub(crate) struct NodeRanking {
    pub slots: Vec<usize>,
    pub scores: Vec<i64>,
}

/// The device search stops after this many feasible nodes, unless the profile requires more. This is
/// upstream's minimum sample size.
const MIN_FEASIBLE_DEVICE_NODES: usize = 100;

/// One attempt to schedule one pod.
pub(crate) struct SchedulingCycle<'a> {
    pod: &'a PodInfo,
    profile: &'a SchedulerProfile,
    nodes: &'a NodeTable,
    storage: &'a StorageCache,
    devices: &'a DeviceCache,
    owners: &'a OwnerSelectors,
    counts: &'a mut PodCounts,
    results: &'a mut ResultCache,
    /// The only nodes that the pod's affinity allows.
    names: Option<BTreeSet<&'a str>>,
    volumes: Option<PodVolumes<'a>>,
    claims: Option<ResourceClaimState<'a>>,
    inter_pod_state: InterPodState,
}

impl<'a> SchedulingCycle<'a> {
    /// Runs pre-filter and pre-score, which compute the per-pod state.
    pub fn new(
        pod: &'a PodInfo,
        cluster: &'a mut SchedulerCache,
        profile: &'a SchedulerProfile,
    ) -> Result<SchedulingCycle<'a>, FitError> {
        let SchedulerCache { nodes, counts, results, owners, storage, devices, .. } = cluster;
        if nodes.len() == 0 {
            return Err(FitError::default());
        }

        let reject = |plugin: SchedulerPlugin, reason: String| {
            FitError::for_nodes(nodes).with_pre_filter_rejection(plugin, reason)
        };
        let names = pod
            .requirements
            .node_affinity
            .node_names()
            .filter(|_| profile.filters.contains(SchedulerPlugin::NodeAffinity));
        if names.as_ref().is_some_and(BTreeSet::is_empty) {
            return Err(reject(SchedulerPlugin::NodeAffinity, "pod affinity terms conflict".to_owned()));
        }

        let volumes = prepare_volumes(pod, profile, storage)
            .map_err(|message| reject(SchedulerPlugin::VolumeBinding, message))?;
        let claims = ResourceClaimState::new(pod, profile, devices)
            .map_err(|message| reject(SchedulerPlugin::DynamicResources, message))?;

        counts.evict_old_queries();
        let inter_pod_state = InterPodState::new(pod, profile, owners, counts, nodes);
        Ok(SchedulingCycle {
            pod,
            profile,
            nodes,
            storage,
            devices,
            owners,
            counts,
            results,
            names,
            volumes,
            claims,
            inter_pod_state,
        })
    }

    /// Filter and score.
    pub fn rank(&mut self, tie_breaker: u64) -> Result<NodeRanking, FitError> {
        // If the pod fits on its nominated node, other nodes are not considered.
        if let Some(slot) = self.nodes.slot(&self.pod.nominated)
            && let Ok(ranking) = self.rank_among(Some(vec![slot]), tie_breaker)
        {
            return Ok(ranking);
        }
        let named = self.names.as_ref().map(|names| names.iter().filter_map(|name| self.nodes.slot(name)));
        self.rank_among(named.map(Iterator::collect), tie_breaker)
    }

    /// Ranks `only_slots`, or all nodes. Each stage narrows a list of slots. Rejection reasons are collected
    /// at the end, and only if no node is left.
    fn rank_among(
        &mut self,
        only_slots: Option<Vec<usize>>,
        tie_breaker: u64,
    ) -> Result<NodeRanking, FitError> {
        let pod = self.pod;
        let profile = self.profile;
        let nodes = self.nodes;
        let context = PluginContext {
            pod,
            profile,
            nodes,
            storage: self.storage,
            devices: self.devices,
            volumes: self.volumes.as_ref(),
        };

        let uncached;
        let class = if only_slots.is_none() && ResultCache::is_cacheable(pod) {
            self.results.results_for(&context)
        } else {
            uncached = EquivalenceClass::uncached(&context, only_slots.as_deref());
            &uncached
        };

        let mut slots = class.feasible_slots();
        let inter_pod_state = &self.inter_pod_state;
        let owners = self.owners;
        let counts = &mut *self.counts;
        let has_hard_constraints = inter_pod_state.has_hard_constraints();
        if has_hard_constraints {
            slots.retain(|slot| inter_pod_state.filter(*slot, profile, counts).is_ok());
        }

        let mut diagnosis = FitError::for_nodes(nodes);
        if nodes.nominees > 0 {
            slots.retain(|slot| {
                let result =
                    filter_with_nominated_pods(&context, *slot, has_hard_constraints, owners, counts);
                result.map_err(|(plugin, reason)| diagnosis.reject_node(plugin, reason, *slot)).is_ok()
            });
        }

        let mut device_scores = Vec::new();
        if let Some(claims) = &mut self.claims {
            (slots, device_scores) =
                sample_nodes_with_devices(claims, &slots, &context, tie_breaker, &mut diagnosis)
                    .into_iter()
                    .unzip();
            diagnosis.deallocate = claims.deallocation_candidate.take().map(Box::new);
        }

        if !slots.is_empty() {
            let mut scores = score(&slots, class, &device_scores, inter_pod_state, profile, counts);
            add_storage_scores(&context, &slots, &mut scores);
            // The cached scores ignore devices, whose usage changes independently of nodes.
            if let Some(claims) = &mut self.claims {
                for (slot, total) in slots.iter().zip(&mut scores) {
                    if let Some(node) = nodes.get(*slot)
                        && let Some(with_devices) = claims.with_device_counts(profile, node)
                    {
                        *total += node_score(&context, &with_devices) - node_score(&context, node);
                    }
                }
            }
            return Ok(NodeRanking { slots, scores });
        }

        // No node fits, so collect the reason why each node was rejected.
        class.rejected_slots().for_each(|(rejection, slots)| diagnosis.reject_nodes(rejection, &slots));
        for slot in class.feasible_slots() {
            if let Err((plugin, reason)) = inter_pod_state.filter(slot, profile, counts) {
                diagnosis.reject_node(plugin, reason, slot);
            }
        }
        if let Some(others @ 1..) = only_slots.map(|only_slots| nodes.len() - only_slots.len()) {
            diagnosis.reasons.insert("node(s) didn't satisfy plugin(s) [NodeAffinity]".into(), others);
            diagnosis.rejected_by.insert(SchedulerPlugin::NodeAffinity);
        }
        Err(diagnosis)
    }

    /// Runs the reserve step: chooses the pod's volumes and devices on the node.
    fn reserve(self, slot: usize, score: i64, tie_breaker: u64) -> Result<ScheduleResult, FitError> {
        let mut diagnosis = FitError::for_nodes(self.nodes);
        let Some(node) = self.nodes.get(slot) else { return Err(diagnosis) };
        let has_pre_bind = |plugin: SchedulerPlugin| self.profile.pre_binds.contains(plugin);
        let volumes = self.volumes.as_ref().filter(|_| has_pre_bind(SchedulerPlugin::VolumeBinding));
        let volumes = volumes
            .and_then(|volumes| plan_volume_writes(volumes, self.storage, node).ok())
            .unwrap_or_default();
        let claims = self.claims.filter(|_| has_pre_bind(SchedulerPlugin::DynamicResources));
        match claims.map_or(Ok(Vec::new()), |claims| claims.reserve(node, tie_breaker)) {
            Ok(claims) => Ok(ScheduleResult { node: node.name.clone(), score, volumes, claims }),
            Err(failure) => {
                diagnosis.record_allocation_failure(failure, slot);
                Err(diagnosis)
            }
        }
    }
}

/// Returns a sample of the nodes that can satisfy the claims, with their scores. The search is expensive and
/// its results cannot be reused for other pods, so this step samples nodes, as upstream does for all filters.
fn sample_nodes_with_devices(
    claims: &mut ResourceClaimState<'_>,
    slots: &[usize],
    context: &PluginContext<'_>,
    tie_breaker: u64,
    diagnosis: &mut FitError,
) -> Vec<(usize, i64)> {
    let sample_size =
        (context.nodes.len() * context.profile.percentage_to_score / 100).max(MIN_FEASIBLE_DEVICE_NODES);
    let start = tie_breaker.wrapping_mul(sample_size as u64 + 1) % slots.len().max(1) as u64;
    let (before_start, from_start) = slots.split_at(start as usize);
    let mut feasible = Vec::new();
    for (slot, node) in
        from_start.iter().chain(before_start).filter_map(|slot| Some((*slot, context.nodes.get(*slot)?)))
    {
        match claims.filter_and_score(node) {
            Ok(score) => feasible.push((slot, score)),
            Err(failure) => diagnosis.record_allocation_failure(failure, slot),
        }
        if diagnosis.error.is_some() {
            return Vec::new();
        }
        if feasible.len() == sample_size {
            break;
        }
    }
    feasible.sort_unstable();
    feasible
}

/// Returns the state of the pod's volume claims, or `None` if it has none or VolumeBinding is disabled. An
/// error applies to all nodes.
pub(crate) fn prepare_volumes<'a>(
    pod: &PodInfo,
    profile: &SchedulerProfile,
    storage: &'a StorageCache,
) -> Result<Option<PodVolumes<'a>>, String> {
    if pod.requirements.claims.is_empty() || !profile.filters.contains(SchedulerPlugin::VolumeBinding) {
        return Ok(None);
    }
    PodVolumes::new(pod, storage).map(Some)
}

/// Checks the inter-pod constraints as if the pods nominated for this node were already running on it.
pub(crate) fn filter_with_nominated_pods(
    context: &PluginContext<'_>,
    slot: usize,
    has_hard_constraints: bool,
    owners: &OwnerSelectors,
    counts: &mut PodCounts,
) -> Result<(), (SchedulerPlugin, StaticRejection)> {
    let Some(node) = context.nodes.get(slot).filter(|node| !node.nominees.is_empty()) else { return Ok(()) };
    let is_relevant =
        |other: &&Arc<PodInfo>| has_hard_constraints || !other.inter_pod.anti_affinity.is_empty();
    if !nominees(context, node).any(|other| is_relevant(&other)) {
        return Ok(());
    }
    nominees(context, node).for_each(|other| counts.simulate(other, slot, 1, context.nodes));
    let inter_pod_state = InterPodState::new(context.pod, context.profile, owners, counts, context.nodes);
    let result = inter_pod_state.filter(slot, context.profile, counts);
    nominees(context, node).for_each(|other| counts.simulate(other, slot, -1, context.nodes));
    result
}

/// Returns the normalized, weighted scores. A score that is equal on all nodes may be omitted.
fn score(
    slots: &[usize],
    class: &EquivalenceClass,
    device_scores: &[i64],
    inter_pod_state: &InterPodState,
    profile: &SchedulerProfile,
    counts: &PodCounts,
) -> Vec<i64> {
    let results = || slots.iter().map(|slot| class.result(*slot));
    let mut scores: Vec<i64> = results().map(|result| result.score).collect();
    let mut add = |values: Option<Vec<i64>>, plugin: SchedulerPlugin| {
        let weight = profile.weight(plugin);
        let values = values.filter(|_| weight != 0).into_iter().flatten();
        scores.iter_mut().zip(values).for_each(|(score, value)| *score += value * weight);
    };
    if class.has_preferences {
        add(
            normalize_scores(results().map(|result| i64::from(result.untolerated_soft_taints)), true),
            SchedulerPlugin::TaintToleration,
        );
        add(
            normalize_scores(results().map(|result| i64::from(result.preference)), false),
            SchedulerPlugin::NodeAffinity,
        );
    }
    add(inter_pod_state.spread.scores(slots, counts), SchedulerPlugin::PodTopologySpread);
    add(inter_pod_state.inter_pod.scores(slots, counts), SchedulerPlugin::InterPodAffinity);
    add(normalize_scores(device_scores.iter().copied(), false), SchedulerPlugin::DynamicResources);
    scores
}

fn add_storage_scores(context: &PluginContext<'_>, slots: &[usize], scores: &mut [i64]) {
    let PluginContext { storage, profile, nodes, .. } = context;
    let Some(volumes) = context.volumes.filter(|_| storage.scores_capacity) else { return };
    for (slot, total) in slots.iter().zip(scores) {
        if let Some(node) = nodes.get(*slot) {
            let score = crate::plugins::volume_binding::score(volumes, storage, node, &profile.storage_shape);
            *total += score * profile.weight(SchedulerPlugin::VolumeBinding);
        }
    }
}

/// Scales the values so that the highest is 100. Returns `None` if none is positive, because all scores would
/// then be equal.
fn normalize_scores(values: impl Iterator<Item = i64> + Clone, reverse: bool) -> Option<Vec<i64>> {
    let highest = values.clone().max().filter(|highest| *highest > 0)?;
    let normalize = |value: i64| value * 100 / highest;
    Some(values.map(|value| if reverse { 100 - normalize(value) } else { normalize(value) }).collect())
}

/// The result of checking a DaemonSet pod against a node, ignoring the other pods on it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DaemonEligibility {
    /// True if the node matches the pod's node selector and node affinity.
    pub selected: bool,
    /// `may_start`: no taint prevents the pod from starting. `may_stay`: no taint evicts it.
    pub may_start: bool,
    pub may_stay: bool,
}

pub fn check_daemon_eligibility(pod: &PodInfo, node: &NodeInfo) -> DaemonEligibility {
    let tolerations = &pod.requirements.tolerations;
    let no_execute: Vec<_> =
        node.taints.iter().filter(|taint| taint.effect == "NoExecute").cloned().collect();
    let is_tolerated = |taints: &[_]| taint_toleration::find_untolerated_taint(tolerations, taints).is_none();
    DaemonEligibility {
        selected: pod.requirements.node_affinity.matches(node),
        may_start: node_unschedulable::is_schedulable(tolerations, node) && is_tolerated(&node.taints),
        may_stay: is_tolerated(&no_execute),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::testing::{cluster, cpu_request, node, pod};
    use serde_json::json;

    fn chosen_node(pod: &PodInfo, nodes: Vec<NodeInfo>, tie_breaker: u64) -> Result<String, String> {
        let result = schedule_pod(pod, &mut cluster(nodes), &SchedulerProfile::default(), tie_breaker);
        result.map(|result| result.node).map_err(|diagnosis| diagnosis.to_string())
    }

    #[test]
    fn rejection_message_matches_upstream() {
        let small = json!({"allocatable": {"cpu": "1", "memory": "1Gi", "pods": "10"}});
        let tainted = json!({"taints": [{"key": "x", "value": "y", "effect": "NoSchedule"}]});
        let named = |name: &str| {
            json!({"affinity": {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution":
            {"nodeSelectorTerms": [{"matchFields": [{"key": "metadata.name", "operator": "In", "values": [name]}]}]}}}})
        };

        for (spec, nodes, expected) in [
            (cpu_request("2"), vec![], "no nodes available to schedule pods"),
            (
                cpu_request("2"),
                vec![node("a", small.clone())],
                "0/1 nodes are available: 1 Insufficient cpu.",
            ),
            (
                cpu_request("2"),
                vec![node("a", small.clone()), node("b", small), node("c", tainted.clone())],
                "0/3 nodes are available: 1 node(s) had untolerated taint(s), 2 Insufficient cpu.",
            ),
            (
                named("b"),
                vec![node("a", json!({})), node("b", tainted), node("c", json!({}))],
                "0/3 nodes are available: 1 node(s) had untolerated taint(s), 2 node(s) didn't satisfy plugin(s) [NodeAffinity].",
            ),
        ] {
            assert_eq!(chosen_node(&pod("p", spec), nodes, 0), Err(expected.to_owned()));
        }
    }

    #[test]
    fn highest_score_wins_and_tie_breaker_decides_ties() {
        let mut busy = node("a", json!({}));
        busy.add(pod("q", cpu_request("50")).into());
        let nodes = || vec![busy.clone(), node("b", json!({})), node("c", json!({}))];
        let node_for =
            |tie_breaker: u64| chosen_node(&pod("p", cpu_request("1")), nodes(), tie_breaker).unwrap();
        assert_eq!((node_for(0), node_for(1), node_for(2)), ("b".to_owned(), "c".to_owned(), "b".to_owned()));
    }

    #[test]
    fn soft_constraints_affect_score_but_not_feasibility() {
        let disliked = || node("a", json!({"taints": [{"key": "x", "effect": "PreferNoSchedule"}]}));
        let pod = pod("p", cpu_request("1"));
        assert_eq!(chosen_node(&pod, vec![disliked(), node("b", json!({}))], 0), Ok("b".to_owned()));
        assert_eq!(chosen_node(&pod, vec![disliked()], 0), Ok("a".to_owned()));
    }

    #[test]
    fn lower_priority_pod_cannot_use_nominated_capacity() {
        let mut cluster = cluster(vec![node("a", json!({"allocatable": {"cpu": "4", "pods": "9"}}))]);
        let pod_with_priority = |name: &str, priority: i32| {
            let mut spec = cpu_request("3");
            spec["priority"] = json!(priority);
            pod(name, spec)
        };
        cluster.nominate(pod_with_priority("awaited", 5).into(), "a");
        let mut is_schedulable =
            |pod: &PodInfo| schedule_pod(pod, &mut cluster, &SchedulerProfile::default(), 0).is_ok();
        let awaited = PodInfo { nominated: "a".to_owned(), ..pod_with_priority("awaited", 5) };
        assert_eq!(
            (
                is_schedulable(&pod_with_priority("p", 1)),
                is_schedulable(&pod_with_priority("p", 5)),
                is_schedulable(&pod_with_priority("p", 9)),
                is_schedulable(&awaited)
            ),
            (false, false, true, true)
        );
    }

    #[test]
    fn cached_results_follow_every_change() {
        let mut cluster = cluster(vec![node("a", json!({"allocatable": {"cpu": "2", "pods": "9"}}))]);
        let profile = SchedulerProfile::default();
        let mut steps = Vec::new();
        let mut step = |cluster: &mut SchedulerCache| {
            let result = schedule_pod(&pod("p", cpu_request("2")), cluster, &profile, 0);
            steps.push(result.map_or_else(|_| "-".to_owned(), |result| result.node));
        };
        step(&mut cluster);
        let existing = PodInfo { node: "a".to_owned(), ..pod("q", cpu_request("1")) };
        cluster.add_pod(existing.clone().into());
        step(&mut cluster);
        let small =
            |cpu: &str| (*node("b", json!({"allocatable": {"cpu": cpu, "pods": "9"}})).properties).clone();
        cluster.update_node(small("1"));
        step(&mut cluster);
        cluster.update_node(small("2"));
        step(&mut cluster);
        cluster.remove_node("b");
        step(&mut cluster);
        cluster.remove_pod(&existing);
        step(&mut cluster);
        assert_eq!(steps, ["a", "-", "-", "b", "-", "a"]);
    }

    #[test]
    fn nominated_pod_result_is_not_cached_for_equivalent_pods() {
        let mut a = node("a", json!({"allocatable": {"cpu": "4", "pods": "9"}}));
        a.add(pod("db", json!({"labels": {"app": "db"}})).into());
        let mut cluster = cluster(vec![a]);
        let mut spec = cpu_request("3");
        spec["affinity"] = json!({"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution":
            [{"topologyKey": "kubernetes.io/hostname", "labelSelector": {"matchLabels": {"app": "db"}}}]}});
        let awaited = PodInfo { nominated: "a".to_owned(), ..pod("awaited", spec) };
        cluster.nominate(awaited.clone().into(), "a");
        for pod in [awaited, pod("other", cpu_request("3"))] {
            assert!(
                schedule_pod(&pod, &mut cluster, &SchedulerProfile::default(), 0).is_err(),
                "{}",
                pod.name
            );
        }
    }
}
