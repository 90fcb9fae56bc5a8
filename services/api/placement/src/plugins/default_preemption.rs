//! DefaultPreemption: which pods of lower priority make room.
//!
//! PodDisruptionBudgets are preferences here, as upstream: a node where none is broken wins, but a pod that is
//! important enough gets its place.

use std::borrow::Cow;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use api_machinery::LabelSelector as Selector;
use k8s_openapi::api::policy::v1::PodDisruptionBudget;

use crate::cluster::Cluster;
use crate::counts::Counts;
use crate::devices::Failure;
use crate::model::{NodeInfo, PodInfo};
use crate::owners::Owners;
use crate::place::{Company, Unschedulable, histogram, volumes, with_company};
use crate::plugins::dynamic_resources::Claims;
use crate::plugins::{Ask, Plugin, filter};
use crate::profile::Profile;
use crate::results::{Results, with_nominees};
use crate::selector::compile;

#[derive(Debug, Clone)]
pub struct Preemption {
    pub node: String,
    /// The pods that have to go, most important first.
    pub victims: Vec<Arc<PodInfo>>,
}

/// What a PodDisruptionBudget allows now.
#[derive(Debug, Clone, PartialEq)]
pub struct Budget {
    namespace: String,
    selector: Selector,
    allowed: i32,
    /// Pods whose loss is counted already.
    disrupted: Vec<String>,
}

impl Budget {
    pub fn of(budget: &PodDisruptionBudget) -> Budget {
        let selector = budget.spec.as_ref().and_then(|spec| spec.selector.as_ref());
        let status = budget.status.as_ref();
        let disrupted = status.and_then(|status| status.disrupted_pods.as_ref());
        Budget {
            namespace: budget.metadata.namespace.clone().unwrap_or_default(),
            selector: selector.map(compile).unwrap_or_default(),
            allowed: status.and_then(|status| status.disruptions_allowed).unwrap_or(0),
            disrupted: disrupted.into_iter().flatten().map(|(name, _)| name.clone()).collect(),
        }
    }
    fn covers(&self, pod: &PodInfo) -> bool {
        self.namespace == pod.namespace
            && !self.selector.is_everything()
            && self.selector.matches(&pod.labels)
            && !self.disrupted.contains(&pod.name)
    }
}

/// Nodes to look at where rules about other pods take part: each costs those rules several times.
const CANDIDATES_IN_COMPANY: usize = 100;

const NO_VICTIMS: &str = "No preemption victims found for incoming pod";
const NOT_HELPFUL: &str = "Preemption is not helpful for scheduling";

/// Post-filter: the node where the least is lost. What there is to say about it goes into `why`.
pub fn preempt(
    pod: &PodInfo,
    cluster: &mut Cluster,
    profile: &Profile,
    why: &mut Unschedulable,
    tie: u64,
) -> Option<Preemption> {
    let is_on = |plugin| why.nodes > 0 && why.error.is_none() && profile.post_filters.contains(plugin);
    let (deallocates, preempts) = (is_on(Plugin::DynamicResources), is_on(Plugin::DefaultPreemption));
    why.deallocate.take_if(|_| !deallocates);
    // The plug-in for devices speaks first: an idle claim is missed less than a pod.
    let mut said = Vec::new();
    if deallocates {
        let (text, is_all) = match (&why.deallocate, &why.everywhere) {
            (Some(_), _) => ("deallocation of ResourceClaim completed", true),
            // Upstream's words when another plug-in ended the attempt before this one was prepared.
            (_, Some(_)) if !why.by.contains(Plugin::DynamicResources) => ("not found", true),
            (_, None) if !pod.device_claims.is_empty() => ("still not schedulable", false),
            _ => ("no new claims to deallocate", false),
        };
        if is_all {
            why.preemption = text.to_owned();
            return None;
        }
        said.push(text.to_owned());
    }
    if preempts {
        match candidates(pod, cluster, profile, why, tie) {
            Ok(best) => return Some(best),
            Err(text) => said.push(format!("preemption: {text}")),
        }
    }
    why.preemption = said.join(", ");
    None
}

fn candidates(
    pod: &PodInfo,
    cluster: &mut Cluster,
    profile: &Profile,
    why: &mut Unschedulable,
    tie: u64,
) -> Result<Preemption, String> {
    if !pod.needs.may_preempt {
        return Err("not eligible due to preemptionPolicy=Never.".to_owned());
    }
    let Cluster { nodes, counts, owners, priorities, storage, budgets, results, devices, .. } = cluster;
    let made = nodes.slot(&pod.nominated).filter(|slot| why.preemptible.contains(slot));
    let made = made.and_then(|slot| nodes.at(slot));
    if made.is_some_and(|node| node.pods.iter().any(|one| one.is_victim && one.priority() < pod.priority())) {
        why.is_expected = true;
        return Err("not eligible due to a terminating pod on the nominated node.".to_owned());
    }
    let mut reasons: BTreeMap<Cow<'static, str>, usize> = BTreeMap::new();
    let potential = &why.preemptible;
    let helpless = why.nodes - potential.len().min(why.nodes);
    if helpless > 0 {
        reasons.insert(NOT_HELPFUL.into(), helpless);
    }
    let nobody_is_less = priorities.first_key_value().is_none_or(|(lowest, _)| *lowest >= pod.priority());
    if nobody_is_less && !potential.is_empty() {
        reasons.insert(NO_VICTIMS.into(), potential.len());
    }
    let mut best: Option<(Cost, usize, Vec<Arc<PodInfo>>)> = None;
    if !nobody_is_less && !potential.is_empty() {
        let company = Company::new(pod, profile, owners, counts, nodes).is_hard();
        let volumes = volumes(pod, profile, storage)?;
        let mut claims = Claims::new(pod, profile, devices)?;
        let (percent, least) = profile.candidates;
        let most = if company || claims.is_some() { CANDIDATES_IN_COMPANY } else { usize::MAX };
        let wanted = (potential.len() * percent / 100).max(least).min(most);
        let start =
            usize::try_from(tie.wrapping_mul(wanted as u64 | 1) % potential.len() as u64).unwrap_or(0);
        let mut found = 0;
        let budgets: Vec<&Budget> = budgets.values().collect();
        let ask = Ask { pod, profile, nodes, storage, volumes: volumes.as_ref() };
        // Budgets and the company change without the node; and a pod for one node is like no other.
        let is_plain = !company && Results::hold_for(pod) && pod.needs.drawn.names().is_none();
        let mut known = (is_plain && budgets.is_empty()).then(|| results.trials(&ask));
        let mut trial = Trial { ask, counts, owners, company };
        for slot in potential[start..].iter().chain(&potential[..start]) {
            // Whom a nominee keeps away depends on labels, in which pods of one kind may differ.
            let is_alike = nodes
                .at(*slot)
                .is_some_and(|node| node.nominees.iter().all(|one| one.relations.away.is_empty()));
            let fresh;
            let trialled: &Trialled = match known.as_mut().filter(|_| is_alike) {
                Some(known) => known[*slot].get_or_insert_with(|| trial.victims(*slot, &budgets)),
                None => {
                    fresh = trial.victims(*slot, &budgets);
                    &fresh
                }
            };
            match trialled {
                Ok((cost, victims)) => {
                    // Nobody is preempted for a device, nor where the pod would then lack one.
                    match claims.as_mut().zip(nodes.at(*slot)).map(|(claims, node)| claims.judge(node)) {
                        Some(Err(Failure::Error(error))) => return Err(error),
                        Some(Err(Failure::Refused(reason))) => {
                            why.by.insert(Plugin::DynamicResources);
                            *reasons.entry(reason.into()).or_default() += 1;
                            continue;
                        }
                        Some(Ok(_)) | None => found += 1,
                    }
                    if best.as_ref().is_none_or(|(least, ..)| cost < least) {
                        best = Some((*cost, *slot, victims.clone()));
                    }
                }
                Err(_) if best.is_some() => {}
                Err(refusal) => {
                    refusal.iter().for_each(|reason| *reasons.entry(reason.clone()).or_default() += 1);
                }
            }
            let without_breach = best.as_ref().is_some_and(|(cost, ..)| cost.breaches == 0);
            if found >= wanted && without_breach {
                break;
            }
        }
    }
    match best {
        Some((_, slot, victims)) => {
            let node = nodes.at(slot).map(|node| node.name.clone()).unwrap_or_default();
            Ok(Preemption { node, victims })
        }
        None => Err(format!("0/{} nodes are available: {}.", why.nodes, histogram(&reasons))),
    }
}

/// In upstream's order of what matters: the least is best.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Cost {
    breaches: usize,
    highest: i32,
    /// With an offset, so that more victims cost more whatever the sign of their priority.
    sum: i64,
    victims: usize,
    /// When the longest-running of the most important began.
    began: Reverse<i64>,
}

/// Who has to leave a node and what that costs, or why it doesn't help.
pub(crate) type Trialled = Result<(Cost, Vec<Arc<PodInfo>>), Vec<Cow<'static, str>>>;

/// Tries out one node after the other; nothing of it stays.
struct Trial<'a> {
    ask: Ask<'a>,
    counts: &'a mut Counts,
    owners: &'a Owners,
    company: bool,
}

impl Trial<'_> {
    /// Takes away all lesser pods, and gives back, most important first, whichever still fits.
    fn victims(&mut self, slot: usize, budgets: &[&Budget]) -> Trialled {
        let no_victims = || vec![NO_VICTIMS.into()];
        let there = self.ask.nodes.at(slot).ok_or_else(no_victims)?;
        let priority = self.ask.pod.priority();
        let mut lesser: Vec<Arc<PodInfo>> =
            there.pods.iter().filter(|other| other.priority() < priority).cloned().collect();
        if lesser.is_empty() {
            return Err(no_victims());
        }
        let mut node = there.clone();
        lesser.iter().for_each(|other| self.remove(&mut node, slot, other));
        if let Err(reasons) = self.fits(&node, slot) {
            lesser.iter().for_each(|other| self.add(&mut node, slot, other));
            return Err(reasons);
        }
        lesser.sort_by_key(|other| other.importance());
        let (breaching, harmless) = by_budgets(lesser, budgets);
        let mut victims = Vec::new();
        let mut breaches = 0;
        let ranked =
            breaching.into_iter().map(|pod| (pod, true)).chain(harmless.into_iter().map(|pod| (pod, false)));
        for (other, breach) in ranked {
            self.add(&mut node, slot, &other);
            if self.fits(&node, slot).is_err() {
                self.remove(&mut node, slot, &other);
                breaches += usize::from(breach);
                victims.push(other);
            }
        }
        if self.company {
            victims.iter().for_each(|other| self.counts.shift(other, slot, 1, self.ask.nodes));
        }
        victims.sort_by_key(|other| other.importance());
        let highest = victims.first().map_or(i32::MIN, |victim| victim.priority());
        let offset = i64::from(i32::MAX) + 1;
        let first = victims.iter().filter(|victim| victim.priority() == highest);
        let cost = Cost {
            breaches,
            highest,
            sum: victims.iter().map(|victim| i64::from(victim.priority()) + offset).sum(),
            victims: victims.len(),
            began: Reverse(first.map(|victim| victim.started).min().unwrap_or(0)),
        };
        if victims.is_empty() { Err(no_victims()) } else { Ok((cost, victims)) }
    }

    fn add(&mut self, node: &mut NodeInfo, slot: usize, pod: &Arc<PodInfo>) {
        node.add(pod.clone());
        if self.company {
            self.counts.shift(pod, slot, 1, self.ask.nodes);
        }
    }
    fn remove(&mut self, node: &mut NodeInfo, slot: usize, pod: &Arc<PodInfo>) {
        node.remove(&pod.uid);
        if self.company {
            self.counts.shift(pod, slot, -1, self.ask.nodes);
        }
    }
    fn fits(&mut self, node: &NodeInfo, slot: usize) -> Result<(), Vec<Cow<'static, str>>> {
        let Trial { ask, counts, owners, company } = self;
        let crowded = with_nominees(ask, node);
        filter(ask, crowded.as_ref().unwrap_or(node)).map_err(|(_, refusal)| refusal.reasons)?;
        let mut verdict = Ok(());
        if *company {
            verdict = Company::new(ask.pod, ask.profile, owners, counts, ask.nodes).filter(
                slot,
                ask.profile,
                counts,
            );
        }
        let verdict = verdict.and_then(|()| with_company(ask, slot, *company, owners, counts));
        verdict.map_err(|(_, reason)| vec![reason.text.into()])
    }
}

/// Those whose loss breaks a budget, and the others, each in the order given.
fn by_budgets(pods: Vec<Arc<PodInfo>>, budgets: &[&Budget]) -> (Vec<Arc<PodInfo>>, Vec<Arc<PodInfo>>) {
    let mut left: Vec<i32> = budgets.iter().map(|budget| budget.allowed).collect();
    pods.into_iter().partition(|pod| {
        let mut breaks = false;
        for (_, left) in budgets.iter().zip(&mut left).filter(|(budget, _)| budget.covers(pod)) {
            *left -= 1;
            breaks |= *left < 0;
        }
        breaks
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::testing::{cluster, node, pod};
    use crate::place::place;
    use serde_json::{Value, json};

    fn asks(name: &str, cpu: &str, priority: i32, more: Value) -> PodInfo {
        let mut spec = json!({"priority": priority,
            "containers": [{"name": "c", "resources": {"requests": {"cpu": cpu}}}]});
        spec.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
        pod(name, spec)
    }
    fn tries(asks: &PodInfo, cluster: &mut Cluster) -> String {
        let profile = Profile::default();
        let mut why = place(asks, cluster, &profile, 0).unwrap_err();
        match preempt(asks, cluster, &profile, &mut why, 0) {
            Some(found) => {
                let victims: Vec<&str> = found.victims.iter().map(|pod| pod.name.as_str()).collect();
                format!("{}: {}", found.node, victims.join(" "))
            }
            None => why.preemption,
        }
    }

    #[test]
    fn the_least_important_pods_make_room() {
        let room = json!({"allocatable": {"cpu": "4", "memory": "8Gi", "pods": "10"}});
        let mut a = node("a", room.clone());
        a.add(asks("a1", "2", 5, json!({})).into());
        a.add(asks("a2", "2", 1, json!({})).into());
        let mut b = node("b", room);
        b.add(asks("b1", "4", 7, json!({})).into());
        let mut cluster = cluster(vec![a, b]);
        let said = |text: &str| format!("no new claims to deallocate, preemption: {text}");
        let nobody = said("0/2 nodes are available: 2 No preemption victims found for incoming pod.");
        let useless = said("0/2 nodes are available: 2 Preemption is not helpful for scheduling.");
        let never = said("not eligible due to preemptionPolicy=Never.");
        for (cpu, priority, more, wanted) in [
            ("2", 10, json!({}), "a: a2"),
            ("4", 10, json!({}), "a: a1 a2"),
            ("2", 3, json!({}), "a: a2"),
            ("2", 1, json!({}), nobody.as_str()),
            ("5", 10, json!({}), useless.as_str()),
            ("2", 10, json!({"preemptionPolicy": "Never"}), never.as_str()),
        ] {
            let asks = asks("p", cpu, priority, more);
            assert_eq!(tries(&asks, &mut cluster), wanted, "{cpu} at {priority}");
        }
    }

    #[test]
    fn budgets_are_kept_where_they_can_be() {
        let room = json!({"allocatable": {"cpu": "2", "pods": "10"}});
        let guarded = json!({"labels": {"app": "db"}});
        let budget = |allowed: i32| {
            let budget = json!({"metadata": {"name": "b", "namespace": "d"},
                "spec": {"selector": {"matchLabels": {"app": "db"}}},
                "status": {"disruptionsAllowed": allowed, "currentHealthy": 1, "desiredHealthy": 1, "expectedPods": 1}});
            Budget::of(&serde_json::from_value(budget).unwrap())
        };
        for (allowed, wanted) in [(0, "b: b1"), (1, "a: a1")] {
            let mut a = node("a", room.clone());
            a.add(asks("a1", "2", 1, guarded.clone()).into());
            let mut b = node("b", room.clone());
            b.add(asks("b1", "2", 5, json!({})).into());
            let mut cluster = cluster(vec![a, b]);
            cluster.budgets.insert(("d".to_owned(), "b".to_owned()), budget(allowed));
            let got = tries(&asks("p", "2", 10, json!({})), &mut cluster);
            assert_eq!(got, wanted, "{allowed} allowed");
        }
    }

    #[test]
    fn a_pod_in_the_way_by_affinity_can_go_too() {
        let away = json!({"affinity": {"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution":
            [{"topologyKey": "kubernetes.io/hostname", "labelSelector": {"matchLabels": {"app": "db"}}}]}}});
        let mut a = node("a", json!({}));
        a.add(asks("harmless", "1", 1, json!({})).into());
        a.add(asks("db", "1", 1, json!({"labels": {"app": "db"}})).into());
        let mut cluster = cluster(vec![a]);
        for _ in 0..2 {
            // Twice, since trying things out must leave no trace.
            assert_eq!(tries(&asks("p", "1", 10, away.clone()), &mut cluster), "a: db");
        }
    }

    #[test]
    fn who_waits_for_a_victim_asks_for_no_other() {
        let mut a = node("a", json!({"allocatable": {"cpu": "2", "pods": "10"}}));
        let leaving = PodInfo { is_victim: true, is_deleting: true, ..asks("v", "2", 1, json!({})) };
        a.add(leaving.into());
        let waits = PodInfo { nominated: "a".to_owned(), ..asks("p", "2", 10, json!({})) };
        let wanted = "no new claims to deallocate, preemption: not eligible due to a terminating pod on the nominated node.";
        assert_eq!(tries(&waits, &mut cluster(vec![a])), wanted);
    }
}
