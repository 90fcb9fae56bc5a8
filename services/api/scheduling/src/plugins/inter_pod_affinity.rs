//! InterPodAffinity: schedules a pod near other pods (affinity) or away from them (anti-affinity).
//!
//! Upstream: `pkg/scheduler/framework/plugins/interpodaffinity`.

use std::collections::HashMap;

use api_machinery::steps;

use crate::change::ClusterEvent;
use crate::cluster::NodeTable;
use crate::counts::{CountQuery, NodeFilter, PodCounts};
use crate::model::PodInfo;
use crate::plugins::StaticRejection;
use crate::profile::SchedulerProfile;
use crate::selector::PodSelector;
use crate::topology::DomainCounts;

pub(crate) const AFFINITY_NOT_MATCHED: &str = "node(s) didn't match pod affinity rules";
pub(crate) const ANTI_AFFINITY_NOT_MATCHED: &str = "node(s) didn't match pod anti-affinity rules";
pub(crate) const EXISTING_ANTI_AFFINITY_NOT_MATCHED: &str =
    "node(s) didn't satisfy existing pods anti-affinity rules";

/// The pre-filter and pre-score state of InterPodAffinity for one pod.
#[derive(Debug, Default)]
pub(crate) struct InterPodAffinity {
    affinity: Vec<usize>,
    /// True if this is the first pod of a group with affinity to itself. It may use any node that has the
    /// topology keys.
    starts_group: bool,
    anti_affinity: Vec<usize>,
    /// By topology key: the domains that existing pods' anti-affinity excludes, and the summed preference
    /// weights of this pod and existing pods.
    existing_anti_affinity: Vec<(usize, DomainCounts)>,
    preferences: Vec<(usize, DomainCounts)>,
}

impl InterPodAffinity {
    pub fn new(
        pod: &PodInfo,
        profile: &SchedulerProfile,
        counts: &mut PodCounts,
        nodes: &NodeTable,
    ) -> InterPodAffinity {
        let constraints = &pod.inter_pod;
        // As upstream, an existing pod counts for affinity only if it matches all terms.
        let affinity_selectors: Vec<PodSelector> =
            constraints.affinity.iter().map(|term| term.pod_selector.clone()).collect();

        let mut register_query = |key: &str, pod_selector: Vec<PodSelector>| {
            counts.query(
                CountQuery {
                    key: key.to_owned(),
                    selectors: pod_selector,
                    skip_terminating: false,
                    node_filter: NodeFilter::default(),
                },
                nodes,
            )
        };

        let affinity: Vec<usize> = constraints
            .affinity
            .iter()
            .map(|term| register_query(&term.key, affinity_selectors.clone()))
            .collect();
        let anti_affinity = constraints
            .anti_affinity
            .iter()
            .map(|term| register_query(&term.key, vec![term.pod_selector.clone()]))
            .collect();
        let preferred: Vec<(usize, i64)> = constraints
            .preferred
            .iter()
            .map(|(term, weight)| (register_query(&term.key, vec![term.pod_selector.clone()]), *weight))
            .collect();

        let counts = &*counts;
        let no_matching_pods = affinity.iter().all(|query| counts.pods(*query).is_zero());

        let mut existing_anti_affinity = HashMap::new();
        let mut preferences = HashMap::new();
        for term_counts in counts.terms_matching(pod) {
            let add = |sums: &mut HashMap<usize, DomainCounts>,
                       domain_counts: &DomainCounts,
                       weight_factor: i64| {
                if weight_factor != 0 && !domain_counts.is_zero() {
                    sums.entry(term_counts.key).or_default().add_all(domain_counts, weight_factor);
                }
            };
            add(&mut existing_anti_affinity, &term_counts.anti_affinity, 1);
            if !profile.ignores_preferred_terms_of_existing_pods || !preferred.is_empty() {
                add(&mut preferences, &term_counts.affinity, profile.hard_affinity_weight);
                add(&mut preferences, &term_counts.preferred, 1);
            }
        }

        for (query, weight) in preferred {
            let domain_counts = counts.pods(query);
            if !domain_counts.is_zero() {
                preferences
                    .entry(counts.key_of(query))
                    .or_insert_with(DomainCounts::default)
                    .add_all(domain_counts, weight);
            }
        }

        InterPodAffinity {
            starts_group: no_matching_pods
                && affinity_selectors
                    .iter()
                    .all(|pod_selector| pod_selector.matches(pod, &counts.namespaces)),
            affinity,
            anti_affinity,
            existing_anti_affinity: existing_anti_affinity.into_iter().collect(),
            preferences: preferences.into_iter().collect(),
        }
    }

    /// Returns false if no node can be rejected.
    pub fn has_hard_constraints(&self) -> bool {
        !(self.affinity.is_empty() && self.anti_affinity.is_empty() && self.existing_anti_affinity.is_empty())
    }
    #[inline]
    pub fn filter(&self, slot: usize, counts: &PodCounts) -> Result<(), StaticRejection> {
        steps::charge(self.existing_anti_affinity.len());
        for query in &self.affinity {
            let domain = counts.domain(*query, slot);
            if domain == 0 || (counts.pods(*query).get(domain) == 0 && !self.starts_group) {
                return Err(StaticRejection::unresolvable(AFFINITY_NOT_MATCHED));
            }
        }
        if self.anti_affinity.iter().any(|query| counts.pods(*query).get(counts.domain(*query, slot)) > 0) {
            return Err(StaticRejection::unschedulable(ANTI_AFFINITY_NOT_MATCHED));
        }
        if self
            .existing_anti_affinity
            .iter()
            .any(|(key, domain_counts)| domain_counts.get(counts.domain_of_key(*key, slot)) > 0)
        {
            return Err(StaticRejection::unschedulable(EXISTING_ANTI_AFFINITY_NOT_MATCHED));
        }
        Ok(())
    }

    /// Returns a score from 0 to 100 for each slot, or `None` if no preferences apply.
    pub fn scores(&self, slots: &[usize], counts: &PodCounts) -> Option<Vec<i64>> {
        if self.preferences.is_empty() {
            return None;
        }
        let preference = |slot: &usize| -> i64 {
            steps::charge(self.preferences.len());
            self.preferences
                .iter()
                .map(|(key, domain_counts)| domain_counts.get(counts.domain_of_key(*key, *slot)))
                .sum()
        };
        let preferences: Vec<i64> = slots.iter().map(preference).collect();
        let min = preferences.iter().copied().min().unwrap_or(0);
        let range = preferences.iter().copied().max().unwrap_or(0) - min;
        let score = |preference: &i64| (100.0 * ((preference - min) as f64 / range.max(1) as f64)) as i64;
        Some(preferences.iter().map(score).collect())
    }
}

pub(crate) fn queueing_hint(pod: &PodInfo, change: &ClusterEvent<'_>) -> bool {
    let constraints = &pod.inter_pod;
    let attracts = |other: &PodInfo| {
        !constraints.affinity.is_empty()
            && constraints.affinity.iter().all(|term| term.pod_selector.may_match(other))
    };
    let repels =
        |other: &PodInfo| constraints.anti_affinity.iter().any(|term| term.pod_selector.may_match(other));
    // When the last pod of its own group is removed, the pod may start the group again.
    let was_blocking = |other: &PodInfo| repels(other) || (attracts(other) && attracts(pod));
    match change {
        ClusterEvent::PodAssigned(other) => attracts(other),
        ClusterEvent::PodDeleted(other) => {
            was_blocking(other)
                || other.inter_pod.anti_affinity.iter().any(|term| term.pod_selector.may_match(pod))
        }
        ClusterEvent::PodChanged(before, after) => {
            before.labels != after.labels && (attracts(after) || was_blocking(before))
        }
        // A label change moves the node's pods to other domains, and their topology keys are not known here.
        ClusterEvent::NodeChanged(before, after) => before.labels != after.labels,
        ClusterEvent::NodeAdded(_) | ClusterEvent::NodeDeleted(_) | ClusterEvent::Namespace => true,
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::SchedulerCache;
    use crate::model::Labels;
    use crate::model::testing::{cluster, node, pod};
    use serde_json::{Value, json};

    fn term(app: &str) -> Value {
        json!({"topologyKey": "zone", "labelSelector": {"matchLabels": {"app": app}}})
    }
    fn required_affinity(kind: &str, term: Value) -> Value {
        json!({"affinity": {kind: {"requiredDuringSchedulingIgnoredDuringExecution": [term]}}})
    }
    fn preferred_affinity(kind: &str, weight: i64, app: &str) -> Value {
        json!({"affinity": {kind: {"preferredDuringSchedulingIgnoredDuringExecution":
            [{"weight": weight, "podAffinityTerm": term(app)}]}}})
    }
    fn merge(mut spec: Value, extra_fields: Value) -> Value {
        spec.as_object_mut().unwrap().extend(extra_fields.as_object().unwrap().clone());
        spec
    }
    /// Returns zone `a` with one pod, and an empty zone `b`.
    fn zones(existing: Value) -> SchedulerCache {
        let mut first = node("n1", json!({"labels": {"zone": "a"}}));
        first.add(pod("e", existing).into());
        let mut cluster = cluster(vec![first, node("n2", json!({"labels": {"zone": "b"}}))]);
        cluster.update_namespace("other", Some(&Labels::from([("team".to_owned(), "x".to_owned())])));
        cluster
    }
    fn state(pending: &PodInfo, cluster: &mut SchedulerCache) -> InterPodAffinity {
        InterPodAffinity::new(pending, &SchedulerProfile::default(), &mut cluster.counts, &cluster.nodes)
    }

    #[test]
    fn pods_attract_and_repel() {
        let labeled = |spec: Value, app: &str| merge(spec, json!({"labels": {"app": app}}));
        let affinity = |app: &str| required_affinity("podAffinity", term(app));
        let anti_affinity = |app: &str| required_affinity("podAntiAffinity", term(app));
        let anti_affinity_with =
            |extra_fields: Value| required_affinity("podAntiAffinity", merge(term("db"), extra_fields));
        let other = labeled(json!({"namespace": "other"}), "db");

        for (pending, existing, expected) in [
            (json!({}), json!({}), "ab"),
            (affinity("db"), labeled(json!({}), "db"), "a"),
            (affinity("db"), labeled(json!({}), "web"), ""),
            (labeled(affinity("db"), "db"), labeled(json!({}), "web"), "ab"),
            (anti_affinity("db"), labeled(json!({}), "db"), "b"),
            (labeled(json!({}), "web"), anti_affinity("web"), "b"),
            (labeled(json!({}), "db"), anti_affinity("web"), "ab"),
            (anti_affinity("db"), other.clone(), "ab"),
            (anti_affinity_with(json!({"namespaces": ["other"]})), other.clone(), "b"),
            (anti_affinity_with(json!({"namespaceSelector": {}})), other.clone(), "b"),
            (
                anti_affinity_with(json!({"namespaceSelector": {"matchLabels": {"team": "x"}}})),
                other.clone(),
                "b",
            ),
            (anti_affinity_with(json!({"namespaceSelector": {"matchLabels": {"team": "y"}}})), other, "ab"),
            (
                merge(anti_affinity_with(json!({"matchLabelKeys": ["v"]})), json!({"labels": {"v": "2"}})),
                json!({"labels": {"app": "db", "v": "1"}}),
                "ab",
            ),
            (
                merge(anti_affinity_with(json!({"mismatchLabelKeys": ["v"]})), json!({"labels": {"v": "2"}})),
                json!({"labels": {"app": "db", "v": "1"}}),
                "b",
            ),
        ] {
            let mut cluster = zones(existing.clone());
            let state = state(&pod("p", pending.clone()), &mut cluster);
            let feasible =
                cluster.nodes.iter().filter(|(slot, _)| state.filter(*slot, &cluster.counts).is_ok());
            let actual: String = feasible.map(|(_, node)| node.labels["zone"].as_str()).collect();
            assert_eq!(actual, expected, "{pending} beside {existing}");
        }
    }

    #[test]
    fn scores_preferences_of_pending_and_existing_pods() {
        let db = json!({"labels": {"app": "db"}});
        for (pending, existing, expected) in [
            (preferred_affinity("podAffinity", 7, "db"), db.clone(), Some(vec![100, 0])),
            (preferred_affinity("podAntiAffinity", 7, "db"), db.clone(), Some(vec![0, 100])),
            (db.clone(), preferred_affinity("podAffinity", 7, "db"), Some(vec![100, 0])),
            (db.clone(), required_affinity("podAffinity", term("db")), Some(vec![100, 0])),
            (db.clone(), preferred_affinity("podAffinity", 7, "web"), None),
            (json!({}), db, None),
        ] {
            let mut cluster = zones(existing.clone());
            let state = state(&pod("p", pending.clone()), &mut cluster);
            assert_eq!(state.scores(&[0, 1], &cluster.counts), expected, "{pending} beside {existing}");
        }
    }

    #[test]
    fn removing_a_pod_removes_its_terms() {
        let mut cluster = zones(required_affinity("podAntiAffinity", term("db")));
        let pending = pod("p", json!({"labels": {"app": "db"}}));
        assert!(state(&pending, &mut cluster).has_hard_constraints());
        let existing = cluster.nodes.get(0).unwrap().pods[0].clone();
        cluster.remove_pod(&existing);
        assert!(!state(&pending, &mut cluster).has_hard_constraints());
    }

    #[test]
    fn requeues_only_for_matching_pods() {
        let pending = pod("p", required_affinity("podAntiAffinity", term("db")));
        let with_affinity = pod("p", required_affinity("podAffinity", term("db")));
        let db = pod("o", json!({"labels": {"app": "db"}}));
        let web = pod("o", json!({"labels": {"app": "web"}}));
        for (pod, change, expected) in [
            (&pending, ClusterEvent::PodDeleted(&db), true),
            (&pending, ClusterEvent::PodDeleted(&web), false),
            (&pending, ClusterEvent::PodAssigned(&db), false),
            (&pending, ClusterEvent::PodChanged(&db, &web), true),
            (&with_affinity, ClusterEvent::PodAssigned(&db), true),
            (&with_affinity, ClusterEvent::PodAssigned(&web), false),
            (&with_affinity, ClusterEvent::PodDeleted(&db), false),
            (&with_affinity, ClusterEvent::PodChanged(&web, &db), true),
            (&db, ClusterEvent::PodDeleted(&pending), true),
        ] {
            assert_eq!(queueing_hint(pod, &change), expected, "{change:?}");
        }
    }
}
