//! Fills in the rules of ClusterRoles that have an `aggregationRule`.
//!
//! Upstream: `pkg/controller/clusterroleaggregation`.

use std::collections::{BTreeSet, HashSet};

use api_machinery::Object;
use api_reconcile::{ReconcileAction, ReconcilePlan};
use serde_json::Value;

use crate::cache::InformerCache;
use crate::catalog::{ResourceId, res};
use crate::controller::{ChangeKind, ClockReading, Controller, ObjectChange, ObjectKey};
use crate::convert;

#[derive(Default)]
pub struct ClusterRoleAggregationController {
    /// The roles that have an `aggregationRule`.
    aggregated: BTreeSet<ObjectKey>,
}

fn has_aggregation_rule(role: &Object) -> bool {
    role.field("aggregationRule").is_some_and(|rule| !rule.is_null())
}

impl Controller for ClusterRoleAggregationController {
    fn name(&self) -> &'static str {
        "clusterrole-aggregation-controller"
    }
    fn resources(&self) -> &'static [ResourceId] {
        &[res::CLUSTER_ROLES]
    }
    fn keys_for_event(
        &mut self,
        _cache: &InformerCache,
        change: &ObjectChange<'_>,
        _now: ClockReading,
        enqueue: &mut dyn FnMut(ObjectKey),
    ) {
        let key = ObjectKey::for_object(res::CLUSTER_ROLES, change.object);
        if change.kind != ChangeKind::Deleted && has_aggregation_rule(change.object) {
            self.aggregated.insert(key.clone());
            enqueue(key);
        } else {
            self.aggregated.remove(&key);
        }

        let labeled =
            |role: &Object| role.header.labels.keys().any(|key| key != "kubernetes.io/bootstrapping");
        if labeled(change.object) || change.old.is_some_and(|old| labeled(old)) {
            self.aggregated.iter().cloned().for_each(enqueue);
        }
    }
    fn plan(&mut self, cache: &InformerCache, key: &ObjectKey, _now: ClockReading) -> ReconcilePlan {
        let Some(role) =
            cache.get_by_key(key).filter(|role| has_aggregation_rule(role) && !cache.is_deleting(role))
        else {
            return ReconcilePlan::empty();
        };

        let resource = cache.catalog().get(res::CLUSTER_ROLES);
        let Some(mut document) = convert::document(resource, role) else { return ReconcilePlan::empty() };
        let selectors = document.get_array("aggregationRule.clusterRoleSelectors");
        let selectors = selectors.iter().filter_map(|item| convert::parse_selector(Some(item)));

        // Thousands of selectors can match the same role. Only the first of them sees it.
        let mut unselected: Vec<_> =
            cache.all(res::CLUSTER_ROLES).filter(|other| other.header.uid != role.header.uid).collect();
        let mut rules: Vec<Value> = Vec::new();
        let mut seen_rules = HashSet::new();
        for selector in selectors {
            for source_role in unselected.extract_if(.., |other| selector.matches(&other.header.labels)) {
                let Some(Value::Array(source_rules)) = source_role.field("rules") else { continue };
                rules.extend(source_rules.into_iter().filter(|rule| seen_rules.insert(rule.clone())));
            }
        }

        if document.get_array("rules") == rules {
            return ReconcilePlan::empty();
        }
        document.set("rules", rules);
        ReconcilePlan::from_actions(vec![ReconcileAction::Update {
            gvr: resource.gvr.clone(),
            subresource: None,
            object: document,
        }])
    }
}

#[cfg(test)]
mod tests;
