//! InterPodAffinity: towards pods, and away from them.

use std::collections::HashMap;

use crate::change::Change;
use crate::cluster::Nodes;
use crate::counts::{Counts, Ground, Question};
use crate::model::PodInfo;
use crate::plugins::Reason;
use crate::profile::Profile;
use crate::selector::Whom;
use crate::topology::Tally;

pub(crate) const TOWARDS: &str = "node(s) didn't match pod affinity rules";
pub(crate) const AWAY: &str = "node(s) didn't match pod anti-affinity rules";
pub(crate) const OTHERS_AWAY: &str = "node(s) didn't satisfy existing pods anti-affinity rules";

/// What the pods that are there mean for one pod.
#[derive(Debug, Default)]
pub(crate) struct InterPod {
    towards: Vec<usize>,
    /// The first of a group that wants to be together may go anywhere.
    starts_group: bool,
    away: Vec<usize>,
    /// By topology key: where others refuse company, and the sum of wishes on both sides.
    others_away: Vec<(usize, Tally)>,
    wishes: Vec<(usize, Tally)>,
}

impl InterPod {
    pub fn new(pod: &PodInfo, profile: &Profile, counts: &mut Counts, nodes: &Nodes) -> InterPod {
        let relations = &pod.relations;
        // A pod counts for affinity where it matches all terms, as upstream.
        let all: Vec<Whom> = relations.towards.iter().map(|term| term.whom.clone()).collect();
        let mut ask = |key: &str, whom: Vec<Whom>| {
            counts
                .ask(Question { key: key.to_owned(), whom, living: false, ground: Ground::default() }, nodes)
        };
        let towards: Vec<usize> = relations.towards.iter().map(|term| ask(&term.key, all.clone())).collect();
        let away = relations.away.iter().map(|term| ask(&term.key, vec![term.whom.clone()])).collect();
        let preferred: Vec<(usize, i64)> = relations
            .preferred
            .iter()
            .map(|(term, weight)| (ask(&term.key, vec![term.whom.clone()]), *weight))
            .collect();
        let counts = &*counts;
        let nobody = towards.iter().all(|asked| counts.pods(*asked).is_zero());
        let (mut others_away, mut wishes) = (HashMap::new(), HashMap::new());
        for held in counts.held_about(pod) {
            let add = |sums: &mut HashMap<usize, Tally>, tally: &Tally, times: i64| {
                if times != 0 && !tally.is_zero() {
                    sums.entry(held.key).or_default().add_all(tally, times);
                }
            };
            add(&mut others_away, &held.away, 1);
            if !profile.ignores_preferences_of_others || !preferred.is_empty() {
                add(&mut wishes, &held.towards, profile.hard_affinity_weight);
                add(&mut wishes, &held.preferred, 1);
            }
        }
        for (asked, weight) in preferred {
            let tally = counts.pods(asked);
            if !tally.is_zero() {
                wishes.entry(counts.key_of(asked)).or_insert_with(Tally::default).add_all(tally, weight);
            }
        }
        InterPod {
            starts_group: nobody && all.iter().all(|whom| whom.matches(pod, &counts.namespaces)),
            towards,
            away,
            others_away: others_away.into_iter().collect(),
            wishes: wishes.into_iter().collect(),
        }
    }

    /// False when every node is fine.
    pub fn is_hard(&self) -> bool {
        !(self.towards.is_empty() && self.away.is_empty() && self.others_away.is_empty())
    }
    #[inline]
    pub fn filter(&self, slot: usize, counts: &Counts) -> Result<(), Reason> {
        for asked in &self.towards {
            let domain = counts.domain(*asked, slot);
            if domain == 0 || (counts.pods(*asked).at(domain) == 0 && !self.starts_group) {
                return Err(Reason::for_good(TOWARDS));
            }
        }
        if self.away.iter().any(|asked| counts.pods(*asked).at(counts.domain(*asked, slot)) > 0) {
            return Err(Reason::for_now(AWAY));
        }
        if self.others_away.iter().any(|(key, tally)| tally.at(counts.domain_of_key(*key, slot)) > 0) {
            return Err(Reason::for_now(OTHERS_AWAY));
        }
        Ok(())
    }

    /// For each of the nodes 0 to 100; `None` when nobody wishes anything.
    pub fn scores(&self, slots: &[usize], counts: &Counts) -> Option<Vec<i64>> {
        if self.wishes.is_empty() {
            return None;
        }
        let wish = |slot: &usize| -> i64 {
            self.wishes.iter().map(|(key, tally)| tally.at(counts.domain_of_key(*key, *slot))).sum()
        };
        let wishes: Vec<i64> = slots.iter().map(wish).collect();
        let least = wishes.iter().copied().min().unwrap_or(0);
        let range = wishes.iter().copied().max().unwrap_or(0) - least;
        let score = |wish: &i64| (100.0 * ((wish - least) as f64 / range.max(1) as f64)) as i64;
        Some(wishes.iter().map(score).collect())
    }
}

pub(crate) fn helped_by(pod: &PodInfo, change: &Change<'_>) -> bool {
    let relations = &pod.relations;
    let draws = |other: &PodInfo| {
        !relations.towards.is_empty() && relations.towards.iter().all(|term| term.whom.may_match(other))
    };
    let repels = |other: &PodInfo| relations.away.iter().any(|term| term.whom.may_match(other));
    // When the last of its own group leaves, it may begin the group anew.
    let stood_in_the_way = |other: &PodInfo| repels(other) || (draws(other) && draws(pod));
    match change {
        Change::PodPlaced(other) => draws(other),
        Change::PodGone(other) => {
            stood_in_the_way(other) || other.relations.away.iter().any(|term| term.whom.may_match(pod))
        }
        Change::PodChanged(before, after) => {
            before.labels != after.labels && (draws(after) || stood_in_the_way(before))
        }
        // A node takes its pods along, and which keys those care for is not at hand.
        Change::NodeChanged(before, after) => before.labels != after.labels,
        Change::NodeAdded(_) | Change::NodeGone(_) | Change::Namespace => true,
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::Cluster;
    use crate::model::Labels;
    use crate::model::testing::{cluster, node, pod};
    use serde_json::{Value, json};

    fn term(app: &str) -> Value {
        json!({"topologyKey": "zone", "labelSelector": {"matchLabels": {"app": app}}})
    }
    fn hard(which: &str, term: Value) -> Value {
        json!({"affinity": {which: {"requiredDuringSchedulingIgnoredDuringExecution": [term]}}})
    }
    fn soft(which: &str, weight: i64, app: &str) -> Value {
        json!({"affinity": {which: {"preferredDuringSchedulingIgnoredDuringExecution":
            [{"weight": weight, "podAffinityTerm": term(app)}]}}})
    }
    fn with(mut spec: Value, more: Value) -> Value {
        spec.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
        spec
    }
    /// Zone a with a pod, zone b without.
    fn zones(existing: Value) -> Cluster {
        let mut first = node("n1", json!({"labels": {"zone": "a"}}));
        first.add(pod("e", existing).into());
        let mut cluster = cluster(vec![first, node("n2", json!({"labels": {"zone": "b"}}))]);
        cluster.see_namespace("other", Some(&Labels::from([("team".to_owned(), "x".to_owned())])));
        cluster
    }
    fn state(asks: &PodInfo, cluster: &mut Cluster) -> InterPod {
        InterPod::new(asks, &Profile::default(), &mut cluster.counts, &cluster.nodes)
    }

    #[test]
    fn pods_attract_and_repel() {
        let labelled = |spec: Value, app: &str| with(spec, json!({"labels": {"app": app}}));
        let (towards, away) =
            (|app: &str| hard("podAffinity", term(app)), |app: &str| hard("podAntiAffinity", term(app)));
        let elsewhere = |more: Value| hard("podAntiAffinity", with(term("db"), more));
        let other = labelled(json!({"namespace": "other"}), "db");
        for (asks, existing, wanted) in [
            (json!({}), json!({}), "ab"),
            (towards("db"), labelled(json!({}), "db"), "a"),
            (towards("db"), labelled(json!({}), "web"), ""),
            (labelled(towards("db"), "db"), labelled(json!({}), "web"), "ab"),
            (away("db"), labelled(json!({}), "db"), "b"),
            (labelled(json!({}), "web"), away("web"), "b"),
            (labelled(json!({}), "db"), away("web"), "ab"),
            (away("db"), other.clone(), "ab"),
            (elsewhere(json!({"namespaces": ["other"]})), other.clone(), "b"),
            (elsewhere(json!({"namespaceSelector": {}})), other.clone(), "b"),
            (elsewhere(json!({"namespaceSelector": {"matchLabels": {"team": "x"}}})), other.clone(), "b"),
            (elsewhere(json!({"namespaceSelector": {"matchLabels": {"team": "y"}}})), other, "ab"),
            (
                with(elsewhere(json!({"matchLabelKeys": ["v"]})), json!({"labels": {"v": "2"}})),
                json!({"labels": {"app": "db", "v": "1"}}),
                "ab",
            ),
            (
                with(elsewhere(json!({"mismatchLabelKeys": ["v"]})), json!({"labels": {"v": "2"}})),
                json!({"labels": {"app": "db", "v": "1"}}),
                "b",
            ),
        ] {
            let mut cluster = zones(existing.clone());
            let state = state(&pod("p", asks.clone()), &mut cluster);
            let fits = cluster.nodes.iter().filter(|(slot, _)| state.filter(*slot, &cluster.counts).is_ok());
            let got: String = fits.map(|(_, node)| node.labels["zone"].as_str()).collect();
            assert_eq!(got, wanted, "{asks} beside {existing}");
        }
    }

    #[test]
    fn wishes_of_both_sides_weigh() {
        let db = json!({"labels": {"app": "db"}});
        for (asks, existing, wanted) in [
            (soft("podAffinity", 7, "db"), db.clone(), Some(vec![100, 0])),
            (soft("podAntiAffinity", 7, "db"), db.clone(), Some(vec![0, 100])),
            (db.clone(), soft("podAffinity", 7, "db"), Some(vec![100, 0])),
            (db.clone(), hard("podAffinity", term("db")), Some(vec![100, 0])),
            (db.clone(), soft("podAffinity", 7, "web"), None),
            (json!({}), db, None),
        ] {
            let mut cluster = zones(existing.clone());
            let state = state(&pod("p", asks.clone()), &mut cluster);
            assert_eq!(state.scores(&[0, 1], &cluster.counts), wanted, "{asks} beside {existing}");
        }
    }

    #[test]
    fn what_was_held_goes_with_the_pod() {
        let mut cluster = zones(hard("podAntiAffinity", term("db")));
        let asks = pod("p", json!({"labels": {"app": "db"}}));
        assert!(state(&asks, &mut cluster).is_hard());
        let there = cluster.nodes.at(0).unwrap().pods[0].clone();
        cluster.take(&there);
        assert!(!state(&asks, &mut cluster).is_hard());
    }

    #[test]
    fn only_pods_that_matter_help() {
        let asks = pod("p", hard("podAntiAffinity", term("db")));
        let wants = pod("p", hard("podAffinity", term("db")));
        let (db, web) =
            (pod("o", json!({"labels": {"app": "db"}})), pod("o", json!({"labels": {"app": "web"}})));
        for (pod, change, wanted) in [
            (&asks, Change::PodGone(&db), true),
            (&asks, Change::PodGone(&web), false),
            (&asks, Change::PodPlaced(&db), false),
            (&asks, Change::PodChanged(&db, &web), true),
            (&wants, Change::PodPlaced(&db), true),
            (&wants, Change::PodPlaced(&web), false),
            (&wants, Change::PodGone(&db), false),
            (&wants, Change::PodChanged(&web, &db), true),
            (&db, Change::PodGone(&asks), true),
        ] {
            assert_eq!(helped_by(pod, &change), wanted, "{change:?}");
        }
    }
}
