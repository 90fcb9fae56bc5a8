//! DefaultPreemption: selects lower-priority pods to evict so that a pending pod fits.
//!
//! As upstream, PodDisruptionBudgets are best effort. A node where no budget is violated is preferred, but
//! budgets never block preemption.
//!
//! Upstream: `pkg/scheduler/framework/plugins/defaultpreemption/default_preemption.go`.

use std::borrow::Cow;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use api_machinery::LabelSelector as Selector;
use api_machinery::steps;
use k8s_openapi::api::policy::v1::PodDisruptionBudget;

use crate::cluster::SchedulerCache;
use crate::counts::PodCounts;
use crate::devices::AllocationFailure;
use crate::model::{NodeInfo, PodInfo};
use crate::owners::OwnerSelectors;
use crate::plugins::dynamic_resources::ResourceClaimState;
use crate::plugins::{PluginContext, SchedulerPlugin, filter};
use crate::profile::SchedulerProfile;
use crate::results::{ResultCache, with_nominees};
use crate::schedule::{FitError, InterPodState, filter_with_nominated_pods, histogram, prepare_volumes};
use crate::selector::compile;

#[derive(Debug, Clone)]
pub struct PreemptionCandidate {
    pub node: String,
    /// The pods to evict, most important first.
    pub victims: Vec<Arc<PodInfo>>,
}

/// The disruptions that a PodDisruptionBudget currently allows.
#[derive(Debug, Clone, PartialEq)]
pub struct DisruptionBudget {
    namespace: String,
    selector: Selector,
    allowed: i32,
    /// Pods whose disruption the budget has already counted.
    disrupted: Vec<String>,
}

impl DisruptionBudget {
    pub fn from_pdb(budget: &PodDisruptionBudget) -> DisruptionBudget {
        let selector = budget.spec.as_ref().and_then(|spec| spec.selector.as_ref());
        let status = budget.status.as_ref();
        let disrupted = status.and_then(|status| status.disrupted_pods.as_ref());
        DisruptionBudget {
            namespace: budget.metadata.namespace.clone().unwrap_or_default(),
            selector: selector.map(compile).unwrap_or_default(),
            allowed: status.and_then(|status| status.disruptions_allowed).unwrap_or(0),
            disrupted: disrupted.into_iter().flatten().map(|(name, _)| name.clone()).collect(),
        }
    }
    fn covers(&self, pod: &PodInfo) -> bool {
        steps::charge(1 + self.disrupted.len());
        self.namespace == pod.namespace
            && !self.selector.is_everything()
            && self.selector.matches(&pod.labels)
            && !self.disrupted.contains(&pod.name)
    }
}

/// Maximum candidate nodes if inter-pod constraints or device claims apply, because each node then needs
/// several expensive evaluations.
const MAX_EXPENSIVE_CANDIDATES: usize = 100;

const NO_VICTIMS: &str = "No preemption victims found for incoming pod";
const NOT_HELPFUL: &str = "Preemption is not helpful for scheduling";

/// Runs the post-filter step for a pod that [`crate::schedule_pod`] could not schedule.
///
/// Returns the node where preemption costs least, and the victims on it. Nothing is evicted here. If it
/// returns `None`, the explanation is written to `diagnosis`, which may also name a ResourceClaim to
/// deallocate.
pub fn preempt(
    pod: &PodInfo,
    cluster: &mut SchedulerCache,
    profile: &SchedulerProfile,
    diagnosis: &mut FitError,
    tie_breaker: u64,
) -> Option<PreemptionCandidate> {
    let is_enabled =
        |plugin| diagnosis.nodes > 0 && diagnosis.error.is_none() && profile.post_filters.contains(plugin);
    let deallocates = is_enabled(SchedulerPlugin::DynamicResources);
    let preempts = is_enabled(SchedulerPlugin::DefaultPreemption);
    diagnosis.deallocate.take_if(|_| !deallocates);

    // DynamicResources runs first, because deallocating an unused claim is less disruptive than evicting a
    // pod.
    let mut messages = Vec::new();
    if deallocates {
        let (text, is_final) = match (&diagnosis.deallocate, &diagnosis.pre_filter_reason) {
            (Some(_), _) => ("deallocation of ResourceClaim completed", true),
            // Upstream's message when another plug-in ended the cycle before this one's pre-filter ran.
            (_, Some(_)) if !diagnosis.rejected_by.contains(SchedulerPlugin::DynamicResources) => {
                ("not found", true)
            }
            (_, None) if !pod.device_claims.is_empty() => ("still not schedulable", false),
            _ => ("no new claims to deallocate", false),
        };
        if is_final {
            diagnosis.preemption = text.to_owned();
            return None;
        }
        messages.push(text.to_owned());
    }

    if preempts {
        match find_candidate(pod, cluster, profile, diagnosis, tie_breaker) {
            Ok(best) => return Some(best),
            Err(text) => messages.push(format!("preemption: {text}")),
        }
    }

    diagnosis.preemption = messages.join(", ");
    None
}

fn find_candidate(
    pod: &PodInfo,
    cluster: &mut SchedulerCache,
    profile: &SchedulerProfile,
    diagnosis: &mut FitError,
    tie_breaker: u64,
) -> Result<PreemptionCandidate, String> {
    if !pod.requirements.may_preempt {
        return Err("not eligible due to preemptionPolicy=Never.".to_owned());
    }

    let SchedulerCache { nodes, counts, owners, priorities, storage, budgets, results, devices, .. } =
        cluster;
    let nominated_node = nodes.slot(&pod.nominated).filter(|slot| diagnosis.preemptible.contains(slot));
    let nominated_node = nominated_node.and_then(|slot| nodes.get(slot));
    if nominated_node.is_some_and(|node| {
        node.pods.iter().any(|other| other.is_victim && other.priority() < pod.priority())
    }) {
        diagnosis.is_waiting_for_victims = true;
        return Err("not eligible due to a terminating pod on the nominated node.".to_owned());
    }

    let mut reasons: BTreeMap<Cow<'static, str>, usize> = BTreeMap::new();
    let potential = &diagnosis.preemptible;
    let unresolvable = diagnosis.nodes - potential.len().min(diagnosis.nodes);
    if unresolvable > 0 {
        reasons.insert(NOT_HELPFUL.into(), unresolvable);
    }
    let no_lower_priority_pods =
        priorities.first_key_value().is_none_or(|(lowest, _)| *lowest >= pod.priority());
    if no_lower_priority_pods && !potential.is_empty() {
        reasons.insert(NO_VICTIMS.into(), potential.len());
    }

    let mut best: Option<(PreemptionCost, usize, Vec<Arc<PodInfo>>)> = None;
    if !no_lower_priority_pods && !potential.is_empty() {
        let has_inter_pod_constraints =
            InterPodState::new(pod, profile, owners, counts, nodes).has_hard_constraints();
        let volumes = prepare_volumes(pod, profile, storage)?;
        let mut claims = ResourceClaimState::new(pod, profile, devices)?;

        let (percent, min) = profile.min_candidates;
        let max =
            if has_inter_pod_constraints || claims.is_some() { MAX_EXPENSIVE_CANDIDATES } else { usize::MAX };
        let sample_size = (potential.len() * percent / 100).max(min).min(max);
        let start =
            usize::try_from(tie_breaker.wrapping_mul(sample_size as u64 | 1) % potential.len() as u64)
                .unwrap_or(0);
        let mut candidate_count = 0;

        let budgets: Vec<&DisruptionBudget> = budgets.values().collect();
        let context = PluginContext { pod, profile, nodes, storage, devices, volumes: volumes.as_ref() };
        // The cache cannot be used if budgets or inter-pod constraints apply, since they change independently
        // of the node, or if the pod names specific nodes.
        let is_cacheable = !has_inter_pod_constraints
            && ResultCache::is_cacheable(pod)
            && pod.requirements.node_affinity.node_names().is_none();
        let mut cached = (is_cacheable && budgets.is_empty()).then(|| results.dry_runs(&context));
        let mut simulation = PreemptionDryRun { context, counts, owners, has_inter_pod_constraints };

        for slot in potential[start..].iter().chain(&potential[..start]) {
            // A nominated pod's anti-affinity depends on labels, which can differ between otherwise
            // equivalent pods.
            let can_use_cache = nodes.get(*slot).is_some_and(|node| {
                node.nominees.iter().all(|other| other.inter_pod.anti_affinity.is_empty())
            });
            let uncached;
            let dry_run: &DryRunResult = match cached.as_mut().filter(|_| can_use_cache) {
                Some(cached) => {
                    cached[*slot].get_or_insert_with(|| simulation.select_victims(*slot, &budgets))
                }
                None => {
                    uncached = simulation.select_victims(*slot, &budgets);
                    &uncached
                }
            };

            match dry_run {
                Ok((cost, victims)) => {
                    // Preemption never frees devices, so skip nodes where the pod could not get its devices.
                    match claims
                        .as_mut()
                        .zip(nodes.get(*slot))
                        .map(|(claims, node)| claims.filter_and_score(node))
                    {
                        Some(Err(AllocationFailure::Error(error))) => return Err(error),
                        Some(Err(AllocationFailure::Unschedulable(reason))) => {
                            diagnosis.rejected_by.insert(SchedulerPlugin::DynamicResources);
                            *reasons.entry(reason.into()).or_default() += 1;
                            continue;
                        }
                        Some(Ok(_)) | None => candidate_count += 1,
                    }
                    if best.as_ref().is_none_or(|(min, ..)| cost < min) {
                        best = Some((*cost, *slot, victims.clone()));
                    }
                }
                Err(_) if best.is_some() => {}
                Err(rejection) => {
                    rejection.iter().for_each(|reason| *reasons.entry(reason.clone()).or_default() += 1);
                }
            }

            let without_violation = best.as_ref().is_some_and(|(cost, ..)| cost.budget_violations == 0);
            if candidate_count >= sample_size && without_violation {
                break;
            }
        }
    }

    match best {
        Some((_, slot, victims)) => {
            let node = nodes.get(slot).map(|node| node.name.clone()).unwrap_or_default();
            Ok(PreemptionCandidate { node, victims })
        }
        None => Err(format!("0/{} nodes are available: {}.", diagnosis.nodes, histogram(&reasons))),
    }
}

/// The cost of preempting on a node; lower is better. Fields are compared in upstream's order of importance.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct PreemptionCost {
    budget_violations: usize,
    highest_priority: i32,
    /// The sum of the victims' priorities, each with an offset so that more victims cost more even if
    /// priorities are negative.
    priority_sum: i64,
    victims: usize,
    /// The earliest start time among the victims with the highest priority.
    earliest_start: Reverse<i64>,
}

/// The cost and the victims on one node, or the reasons why preemption does not help there.
pub(crate) type DryRunResult = Result<(PreemptionCost, Vec<Arc<PodInfo>>), Vec<Cow<'static, str>>>;

/// Simulates preemption on one node at a time, and undoes its changes afterward.
struct PreemptionDryRun<'a> {
    context: PluginContext<'a>,
    counts: &'a mut PodCounts,
    owners: &'a OwnerSelectors,
    has_inter_pod_constraints: bool,
}

impl PreemptionDryRun<'_> {
    /// Removes all lower-priority pods, then adds back each one that still fits, most important first. The
    /// rest are the victims.
    fn select_victims(&mut self, slot: usize, budgets: &[&DisruptionBudget]) -> DryRunResult {
        let no_victims = || vec![NO_VICTIMS.into()];
        let original_node = self.context.nodes.get(slot).ok_or_else(no_victims)?;
        let priority = self.context.pod.priority();
        let mut lower_priority: Vec<Arc<PodInfo>> =
            original_node.pods.iter().filter(|other| other.priority() < priority).cloned().collect();
        if lower_priority.is_empty() {
            return Err(no_victims());
        }

        // The node is a candidate only if the pod fits once all lower-priority pods are gone.
        let mut node = original_node.clone();
        lower_priority.iter().for_each(|other| self.remove(&mut node, slot, other));
        if let Err(reasons) = self.run_filters(&node, slot) {
            lower_priority.iter().for_each(|other| self.add(&mut node, slot, other));
            return Err(reasons);
        }

        // Add the pods back one at a time. Those that keep the pod from fitting are the victims.
        lower_priority.sort_by_key(|other| other.importance());
        let (violating, non_violating) = partition_by_budget_violation(lower_priority, budgets);
        let mut victims = Vec::new();
        let mut violations = 0;
        let ranked = violating
            .into_iter()
            .map(|pod| (pod, true))
            .chain(non_violating.into_iter().map(|pod| (pod, false)));
        for (other, violates_budget) in ranked {
            self.add(&mut node, slot, &other);
            if self.run_filters(&node, slot).is_err() {
                self.remove(&mut node, slot, &other);
                violations += usize::from(violates_budget);
                victims.push(other);
            }
        }

        if self.has_inter_pod_constraints {
            victims.iter().for_each(|other| self.counts.simulate(other, slot, 1, self.context.nodes));
        }

        victims.sort_by_key(|other| other.importance());
        let highest = victims.first().map_or(i32::MIN, |victim| victim.priority());
        let offset = i64::from(i32::MAX) + 1;
        let highest_priority_victims = victims.iter().filter(|victim| victim.priority() == highest);
        let cost = PreemptionCost {
            budget_violations: violations,
            highest_priority: highest,
            priority_sum: victims.iter().map(|victim| i64::from(victim.priority()) + offset).sum(),
            victims: victims.len(),
            earliest_start: Reverse(highest_priority_victims.map(|victim| victim.started).min().unwrap_or(0)),
        };
        if victims.is_empty() { Err(no_victims()) } else { Ok((cost, victims)) }
    }

    fn add(&mut self, node: &mut NodeInfo, slot: usize, pod: &Arc<PodInfo>) {
        node.add(pod.clone());
        if self.has_inter_pod_constraints {
            self.counts.simulate(pod, slot, 1, self.context.nodes);
        }
    }
    fn remove(&mut self, node: &mut NodeInfo, slot: usize, pod: &Arc<PodInfo>) {
        steps::charge(node.pods.len());
        node.remove(&pod.uid);
        if self.has_inter_pod_constraints {
            self.counts.simulate(pod, slot, -1, self.context.nodes);
        }
    }
    fn run_filters(&mut self, node: &NodeInfo, slot: usize) -> Result<(), Vec<Cow<'static, str>>> {
        let PreemptionDryRun { context, counts, owners, has_inter_pod_constraints } = self;
        let node_with_nominees = with_nominees(context, node);
        filter(context, node_with_nominees.as_ref().unwrap_or(node))
            .map_err(|(_, rejection)| rejection.reasons)?;
        let mut result = Ok(());
        if *has_inter_pod_constraints {
            result = InterPodState::new(context.pod, context.profile, owners, counts, context.nodes).filter(
                slot,
                context.profile,
                counts,
            );
        }
        let result = result.and_then(|()| {
            filter_with_nominated_pods(context, slot, *has_inter_pod_constraints, owners, counts)
        });
        result.map_err(|(_, reason)| vec![reason.text.into()])
    }
}

/// Splits the pods into those whose eviction violates a budget and the others, preserving their order.
fn partition_by_budget_violation(
    pods: Vec<Arc<PodInfo>>,
    budgets: &[&DisruptionBudget],
) -> (Vec<Arc<PodInfo>>, Vec<Arc<PodInfo>>) {
    let mut remaining: Vec<i32> = budgets.iter().map(|budget| budget.allowed).collect();
    pods.into_iter().partition(|pod| {
        let mut violates_budget = false;
        for (_, remaining) in budgets.iter().zip(&mut remaining).filter(|(budget, _)| budget.covers(pod)) {
            *remaining -= 1;
            violates_budget |= *remaining < 0;
        }
        violates_budget
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::testing::{cluster, node, pod};
    use crate::schedule::schedule_pod;
    use serde_json::{Value, json};

    fn pod_with_priority(name: &str, cpu: &str, priority: i32, extra_spec: Value) -> PodInfo {
        let mut spec = json!({"priority": priority,
            "containers": [{"name": "c", "resources": {"requests": {"cpu": cpu}}}]});
        spec.as_object_mut().unwrap().extend(extra_spec.as_object().unwrap().clone());
        pod(name, spec)
    }
    fn try_preempt(pending: &PodInfo, cluster: &mut SchedulerCache) -> String {
        let profile = SchedulerProfile::default();
        let mut diagnosis = schedule_pod(pending, cluster, &profile, 0).unwrap_err();
        match preempt(pending, cluster, &profile, &mut diagnosis, 0) {
            Some(candidate) => {
                let victims: Vec<&str> = candidate.victims.iter().map(|pod| pod.name.as_str()).collect();
                format!("{}: {}", candidate.node, victims.join(" "))
            }
            None => diagnosis.preemption,
        }
    }

    #[test]
    fn preempts_the_least_important_pods() {
        let node_fields = json!({"allocatable": {"cpu": "4", "memory": "8Gi", "pods": "10"}});
        let mut a = node("a", node_fields.clone());
        a.add(pod_with_priority("a1", "2", 5, json!({})).into());
        a.add(pod_with_priority("a2", "2", 1, json!({})).into());
        let mut b = node("b", node_fields);
        b.add(pod_with_priority("b1", "4", 7, json!({})).into());
        let mut cluster = cluster(vec![a, b]);
        let message = |text: &str| format!("no new claims to deallocate, preemption: {text}");
        let no_victims = message("0/2 nodes are available: 2 No preemption victims found for incoming pod.");
        let useless = message("0/2 nodes are available: 2 Preemption is not helpful for scheduling.");
        let never = message("not eligible due to preemptionPolicy=Never.");
        for (cpu, priority, extra_spec, expected) in [
            ("2", 10, json!({}), "a: a2"),
            ("4", 10, json!({}), "a: a1 a2"),
            ("2", 3, json!({}), "a: a2"),
            ("2", 1, json!({}), no_victims.as_str()),
            ("5", 10, json!({}), useless.as_str()),
            ("2", 10, json!({"preemptionPolicy": "Never"}), never.as_str()),
        ] {
            let pending = pod_with_priority("p", cpu, priority, extra_spec);
            assert_eq!(try_preempt(&pending, &mut cluster), expected, "{cpu} at {priority}");
        }
    }

    #[test]
    fn prefers_nodes_without_budget_violations() {
        let node_fields = json!({"allocatable": {"cpu": "2", "pods": "10"}});
        let guarded = json!({"labels": {"app": "db"}});
        let budget = |allowed: i32| {
            let budget = json!({"metadata": {"name": "b", "namespace": "d"},
                "spec": {"selector": {"matchLabels": {"app": "db"}}},
                "status": {"disruptionsAllowed": allowed, "currentHealthy": 1, "desiredHealthy": 1, "expectedPods": 1}});
            DisruptionBudget::from_pdb(&serde_json::from_value(budget).unwrap())
        };
        for (allowed, expected) in [(0, "b: b1"), (1, "a: a1")] {
            let mut a = node("a", node_fields.clone());
            a.add(pod_with_priority("a1", "2", 1, guarded.clone()).into());
            let mut b = node("b", node_fields.clone());
            b.add(pod_with_priority("b1", "2", 5, json!({})).into());
            let mut cluster = cluster(vec![a, b]);
            cluster.budgets.insert(("d".to_owned(), "b".to_owned()), budget(allowed));
            let actual = try_preempt(&pod_with_priority("p", "2", 10, json!({})), &mut cluster);
            assert_eq!(actual, expected, "{allowed} allowed");
        }
    }

    #[test]
    fn preempts_pod_that_violates_anti_affinity() {
        let anti_affinity = json!({"affinity": {"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution":
            [{"topologyKey": "kubernetes.io/hostname", "labelSelector": {"matchLabels": {"app": "db"}}}]}}});
        let mut a = node("a", json!({}));
        a.add(pod_with_priority("harmless", "1", 1, json!({})).into());
        a.add(pod_with_priority("db", "1", 1, json!({"labels": {"app": "db"}})).into());
        let mut cluster = cluster(vec![a]);
        for _ in 0..2 {
            // Run twice, because the dry run must not change any state.
            assert_eq!(
                try_preempt(&pod_with_priority("p", "1", 10, anti_affinity.clone()), &mut cluster),
                "a: db"
            );
        }
    }

    #[test]
    fn does_not_preempt_again_while_victim_terminates() {
        let mut a = node("a", json!({"allocatable": {"cpu": "2", "pods": "10"}}));
        let victim =
            PodInfo { is_victim: true, is_deleting: true, ..pod_with_priority("v", "2", 1, json!({})) };
        a.add(victim.into());
        let preemptor = PodInfo { nominated: "a".to_owned(), ..pod_with_priority("p", "2", 10, json!({})) };
        let expected = "no new claims to deallocate, preemption: not eligible due to a terminating pod on the nominated node.";
        assert_eq!(try_preempt(&preemptor, &mut cluster(vec![a])), expected);
    }
}
