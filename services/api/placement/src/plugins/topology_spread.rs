//! PodTopologySpread: even numbers of matching pods over zones, nodes or whatever labels say.

use api_machinery::LabelSelector as Selector;

use crate::change::Change;
use crate::cluster::Nodes;
use crate::counts::{Counts, Ground, Question};
use crate::model::{Constraint, Labels, PodInfo};
use crate::owners::Owners;
use crate::plugins::Reason;
use crate::profile::Profile;
use crate::selector::Whom;
use crate::topology::{Domain, Tally};

pub(crate) const NOT_EVEN: &str = "node(s) didn't match pod topology spread constraints";
pub(crate) const NO_LABEL: &str =
    "node(s) didn't match pod topology spread constraints (missing required label)";

const HOSTNAME: &str = "kubernetes.io/hostname";
const ZONE: &str = "topology.kubernetes.io/zone";

/// A pod's constraints with the answers to what they ask.
#[derive(Debug, Default)]
pub(crate) struct Spread {
    hard: Vec<Hard>,
    soft: Vec<Soft>,
    /// Nodes that lack a label of a soft constraint score nothing, rather than by the others.
    all_labels: bool,
}

#[derive(Debug)]
struct Hard {
    asked: usize,
    max_skew: i64,
    /// The pod counts itself where it lands.
    own: i64,
    least: i64,
}

#[derive(Debug)]
struct Soft {
    asked: usize,
    max_skew: i64,
    is_hostname: bool,
}

impl Spread {
    pub fn new(
        pod: &PodInfo,
        profile: &Profile,
        owners: &Owners,
        counts: &mut Counts,
        nodes: &Nodes,
    ) -> Spread {
        let defaults;
        let constraints = if pod.relations.spread.is_empty() {
            defaults = default_constraints(pod, profile, owners);
            &defaults
        } else {
            &pod.relations.spread
        };
        let own = !pod.relations.spread.is_empty();
        let all_labels = own || profile.spread.is_some();
        let keys = |hard: bool| -> Vec<String> {
            let alike = constraints.iter().filter(|one| one.hard == hard);
            if all_labels || hard { alike.map(|one| one.key.clone()).collect() } else { Vec::new() }
        };
        let (hard_keys, soft_keys) = (keys(true), keys(false));
        let mut spread = Spread { all_labels, ..Spread::default() };
        for one in constraints {
            let keys = if one.hard { &hard_keys } else { &soft_keys };
            let asked = counts.ask(question(one, keys, pod), nodes);
            if one.hard {
                let (domains, least) = counts.spread_of(asked);
                spread.hard.push(Hard {
                    asked,
                    max_skew: one.max_skew,
                    own: i64::from(selects(one.selector.as_ref(), &pod.labels)),
                    least: if domains < one.min_domains { 0 } else { least },
                });
            } else {
                let is_hostname = one.key == HOSTNAME;
                spread.soft.push(Soft { asked, max_skew: one.max_skew, is_hostname });
            }
        }
        spread
    }

    pub fn is_hard(&self) -> bool {
        !self.hard.is_empty()
    }
    #[inline]
    pub fn filter(&self, slot: usize, counts: &Counts) -> Result<(), Reason> {
        for constraint in &self.hard {
            let domain = counts.domain(constraint.asked, slot);
            if domain == 0 {
                return Err(Reason::for_good(NO_LABEL));
            }
            let here = counts.pods(constraint.asked).at(domain);
            if here + constraint.own - constraint.least > constraint.max_skew {
                return Err(Reason::for_now(NOT_EVEN));
            }
        }
        Ok(())
    }

    /// For each of the nodes 0 to 100, most where the fewest matching pods are; `None` without a preference.
    pub fn scores(&self, slots: &[usize], counts: &Counts) -> Option<Vec<i64>> {
        if self.soft.is_empty() {
            return None;
        }
        let columns: Vec<(&Soft, &[Domain], &Tally)> = self
            .soft
            .iter()
            .map(|one| {
                let (domains, pods) = counts.column(one.asked);
                (one, domains, pods)
            })
            .collect();
        let lacks = |slot: usize| columns.iter().any(|(_, domains, _)| domain_of(domains, slot) == 0);
        let ignored: Vec<bool> = slots.iter().map(|slot| self.all_labels && lacks(*slot)).collect();
        let counted = || slots.iter().zip(&ignored).filter(|(_, ignored)| !**ignored).map(|(slot, _)| *slot);
        let mut crowds = vec![0.0; slots.len()];
        for (constraint, domains, pods) in &columns {
            // Few domains weigh less than many: a pod more in one of two zones is no surprise.
            let count = if constraint.is_hostname {
                counted().count()
            } else {
                distinct(counted().map(|slot| domain_of(domains, slot) as usize))
            };
            let weight = ((count + 2) as f64).ln();
            let more = (constraint.max_skew - 1) as f64;
            for (crowd, slot) in crowds.iter_mut().zip(slots) {
                let domain = domain_of(domains, *slot);
                if domain != 0 {
                    *crowd += pods.at(domain) as f64 * weight + more;
                }
            }
        }
        // None is negative, so that this rounds as `round` does, in a fraction of its time.
        let crowds: Vec<i64> = crowds.into_iter().map(|crowd| (crowd + 0.5) as i64).collect();
        let known = || crowds.iter().zip(&ignored).filter(|(_, ignored)| !**ignored).map(|(crowd, _)| *crowd);
        let (least, most) = (known().min().unwrap_or(0), known().max().unwrap_or(0));
        let score = |(crowd, ignored): (&i64, &bool)| match most {
            _ if *ignored => 0,
            0 => 100,
            _ => 100 * (most + least - crowd) / most,
        };
        Some(crowds.iter().zip(&ignored).map(score).collect())
    }
}

fn domain_of(domains: &[Domain], slot: usize) -> Domain {
    domains.get(slot).copied().unwrap_or(0)
}

/// How many different numbers there are.
fn distinct(numbers: impl Iterator<Item = usize>) -> usize {
    let mut seen: Vec<bool> = Vec::new();
    let mut count = 0;
    for number in numbers {
        if seen.len() <= number {
            seen.resize(number + 1, false);
        }
        if !std::mem::replace(&mut seen[number], true) {
            count += 1;
        }
    }
    count
}

/// For pods that say nothing themselves: with others of their Service or controller, loosely.
fn default_constraints(pod: &PodInfo, profile: &Profile, owners: &Owners) -> Vec<Constraint> {
    if profile.spread.as_ref().is_some_and(Vec::is_empty) {
        return Vec::new();
    }
    let Some(selector) = owners.selector_of(pod) else { return Vec::new() };
    let system = |key: &str, max_skew: i64| Constraint {
        key: key.to_owned(),
        max_skew,
        hard: false,
        min_domains: 1,
        selector: None,
        honors_affinity: true,
        honors_taints: false,
    };
    let constraints = profile.spread.clone().unwrap_or_else(|| vec![system(HOSTNAME, 3), system(ZONE, 5)]);
    constraints.into_iter().map(|one| Constraint { selector: Some(selector.clone()), ..one }).collect()
}

fn question(one: &Constraint, keys: &[String], pod: &PodInfo) -> Question {
    // An empty selector counts nobody, though the pod itself matches it.
    let selector = one.selector.clone().filter(|selector| !selector.is_everything());
    let whom = Whom { namespaces: vec![pod.namespace.clone()], namespace_selector: None, selector };
    let drawn = Some(&pod.needs.drawn).filter(|drawn| one.honors_affinity && !drawn.is_anywhere());
    let tolerations = Some(&pod.needs.tolerations).filter(|_| one.honors_taints);
    Question {
        key: one.key.clone(),
        whom: vec![whom],
        living: true,
        ground: Ground { keys: keys.to_vec(), drawn: drawn.cloned(), tolerations: tolerations.cloned() },
    }
}

fn selects(selector: Option<&Selector>, labels: &Labels) -> bool {
    selector.is_some_and(|selector| selector.matches(labels))
}

pub(crate) fn helped_by(pod: &PodInfo, change: &Change<'_>) -> bool {
    let constraints = || pod.relations.spread.iter().filter(|one| one.hard);
    // Refused without constraints of its own, it has the profile's, whose selector is not at hand.
    let counts = |other: &PodInfo| {
        other.namespace == pod.namespace
            && (pod.spreads_by_default()
                || constraints().any(|one| selects(one.selector.as_ref(), &other.labels)))
    };
    let has_labels = |labels: &Labels| constraints().all(|one| labels.contains_key(&one.key));
    match change {
        Change::NodeAdded(node) | Change::NodeGone(node) => has_labels(&node.labels),
        // Any label may decide whether the node counts.
        Change::NodeChanged(before, after) => {
            (has_labels(&before.labels) || has_labels(&after.labels))
                && (before.labels != after.labels || before.taints != after.taints)
        }
        Change::PodPlaced(other) | Change::PodGone(other) => counts(other),
        Change::PodChanged(before, after) => {
            (counts(before) || counts(after))
                && (before.labels != after.labels || before.is_deleting != after.is_deleting)
        }
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::Cluster;
    use crate::model::testing::{cluster, node, pod};
    use serde_json::{Value, json};

    fn zones(counts: &[(&str, usize)]) -> Cluster {
        let nodes = counts.iter().map(|(zone, count)| {
            let mut node = node(&format!("n-{zone}"), json!({"labels": {"zone": zone}}));
            for at in 0..*count {
                node.add(pod(&format!("{zone}{at}"), json!({"labels": {"app": "web"}})).into());
            }
            node
        });
        cluster(nodes.collect())
    }
    fn asks(more: Value) -> PodInfo {
        let mut constraint = json!({"maxSkew": 1, "topologyKey": "zone", "whenUnsatisfiable": "DoNotSchedule",
            "labelSelector": {"matchLabels": {"app": "web"}}});
        constraint.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
        pod("p", json!({"labels": {"app": "web", "version": "2"}, "topologySpreadConstraints": [constraint]}))
    }
    fn spread(pod: &PodInfo, cluster: &mut Cluster) -> Spread {
        Spread::new(pod, &Profile::default(), &cluster.owners, &mut cluster.counts, &cluster.nodes)
    }
    fn fitting(pod: &PodInfo, mut cluster: Cluster) -> String {
        let spread = spread(pod, &mut cluster);
        let nodes = cluster.nodes.iter().filter(|(slot, _)| spread.filter(*slot, &cluster.counts).is_ok());
        nodes.map(|(_, node)| node.labels["zone"].as_str()).collect()
    }

    #[test]
    fn pods_stay_even() {
        for (counts, more, wanted) in [
            (&[("a", 1), ("b", 0)][..], json!({}), "b"),
            (&[("a", 1), ("b", 1)], json!({}), "ab"),
            (&[("a", 2), ("b", 0)], json!({"maxSkew": 2}), "b"),
            (&[("a", 1), ("b", 0)], json!({"maxSkew": 2}), "ab"),
            (&[("a", 1)], json!({}), "a"),
            (&[("a", 1)], json!({"minDomains": 2}), ""),
            (&[("a", 1), ("b", 0)], json!({"labelSelector": {}}), "ab"),
            (&[("a", 1), ("b", 0)], json!({"matchLabelKeys": ["version"]}), "ab"),
        ] {
            assert_eq!(fitting(&asks(more.clone()), zones(counts)), wanted, "{counts:?} {more}");
        }
    }

    #[test]
    fn policies_say_which_nodes_count() {
        // Zone b is empty, but its only node is tainted, and c is where the selector doesn't let the pod go.
        let build = || {
            let taint = json!([{"key": "x", "effect": "NoSchedule"}]);
            let mut a = node("a", json!({"labels": {"zone": "a", "pool": "x"}}));
            a.add(pod("there", json!({"labels": {"app": "web"}})).into());
            let b = node("b", json!({"labels": {"zone": "b", "pool": "x"}, "taints": taint}));
            cluster(vec![a, b, node("c", json!({"labels": {"zone": "c"}}))])
        };
        for (more, wanted) in [
            (json!({}), false),
            (json!({"nodeTaintsPolicy": "Honor"}), true),
            (json!({"nodeTaintsPolicy": "Honor", "nodeAffinityPolicy": "Ignore"}), false),
        ] {
            let mut asks = asks(more.clone());
            let selecting = pod("q", json!({"nodeSelector": {"pool": "x"}}));
            asks.needs = selecting.needs;
            assert_eq!(fitting(&asks, build()).contains('a'), wanted, "{more}");
        }
    }

    #[test]
    fn a_node_without_the_label_never_fits() {
        let mut cluster = zones(&[("a", 0)]);
        cluster.see_node((*node("x", json!({})).facts).clone());
        let spread = spread(&asks(json!({})), &mut cluster);
        assert_eq!(spread.filter(1, &cluster.counts), Err(Reason::for_good(NO_LABEL)));
    }

    #[test]
    fn a_preference_only_prefers() {
        let mut cluster = zones(&[("a", 5), ("b", 0), ("c", 1)]);
        let spread = spread(&asks(json!({"whenUnsatisfiable": "ScheduleAnyway"})), &mut cluster);
        assert!(spread.filter(0, &cluster.counts).is_ok());
        // Crowds 8, 0 and 2 by a weight of ln 5.
        assert_eq!(spread.scores(&[0, 1, 2], &cluster.counts), Some(vec![0, 100, 75]));
    }

    #[test]
    fn pods_of_one_service_spread_without_being_told() {
        let mut cluster = zones(&[("a", 8), ("b", 0)]);
        let plain = pod("p", json!({"labels": {"app": "web"}}));
        assert!(spread(&plain, &mut cluster).scores(&[0, 1], &cluster.counts).is_none());
        let selector = Owners::from_labels(&Labels::from([("app".to_owned(), "web".to_owned())]));
        cluster.owners.see("Service", "d", "web", Some(selector));
        let scores = spread(&plain, &mut cluster).scores(&[0, 1], &cluster.counts).unwrap();
        assert!(scores[0] < scores[1], "{scores:?}");
    }

    #[test]
    fn what_moves_the_numbers_helps() {
        let asks = asks(json!({}));
        let other = |labels: Value| pod("o", json!({"labels": labels}));
        let (web, db) = (other(json!({"app": "web"})), other(json!({"app": "db"})));
        let (zoned, bare) = (node("n", json!({"labels": {"zone": "a"}})), node("n", json!({})));
        for (change, wanted) in [
            (Change::PodPlaced(&web), true),
            (Change::PodPlaced(&db), false),
            (Change::PodGone(&web), true),
            (Change::PodChanged(&db, &web), true),
            (Change::PodChanged(&web, &web), false),
            (Change::NodeAdded(&zoned), true),
            (Change::NodeAdded(&bare), false),
            (Change::NodeChanged(&bare, &zoned), true),
        ] {
            assert_eq!(helped_by(&asks, &change), wanted, "{change:?}");
        }
    }
}
