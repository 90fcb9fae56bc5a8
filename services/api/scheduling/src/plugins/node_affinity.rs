//! NodeAffinity: matches `nodeSelector` and node affinity against node labels and names.
//!
//! Upstream: `pkg/scheduler/framework/plugins/nodeaffinity/node_affinity.go`.

use std::collections::BTreeSet;

use api_machinery::{LabelRequirement, LabelSelector as Selector, steps};
use k8s_openapi::api::core::v1::{
    NodeAffinity, NodeSelector, NodeSelectorRequirement, NodeSelectorTerm, PodSpec,
};

use crate::change::ClusterEvent;
use crate::model::{NodeInfo, NodeProperties, PodInfo};
use crate::plugins::{FilterRejection, FilterResult, PluginContext};
use crate::profile::SchedulerProfile;
use crate::selector::requirement;

/// A compiled `nodeSelector` together with required and preferred node affinity.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct NodeAffinityMatcher {
    selector: Selector,
    /// At least one term must match.
    required: Option<Vec<CompiledNodeTerm>>,
    preferred: Vec<(CompiledNodeTerm, i64)>,
}

#[derive(Debug, Clone, PartialEq)]
struct CompiledNodeTerm {
    labels: Selector,
    names: Vec<LabelRequirement>,
}

impl NodeAffinityMatcher {
    pub fn from_pod_spec(spec: &PodSpec) -> NodeAffinityMatcher {
        let affinity = spec.affinity.as_ref().and_then(|affinity| affinity.node_affinity.as_ref());
        let selector = Selector::from_map(spec.node_selector.iter().flatten());
        NodeAffinityMatcher {
            selector,
            ..affinity.map(NodeAffinityMatcher::from_affinity).unwrap_or_default()
        }
    }
    pub fn from_affinity(affinity: &NodeAffinity) -> NodeAffinityMatcher {
        let required = affinity.required_during_scheduling_ignored_during_execution.as_ref();
        let preferred = affinity.preferred_during_scheduling_ignored_during_execution.iter().flatten();
        NodeAffinityMatcher {
            selector: Selector::everything(),
            required: required.map(|required| {
                required.node_selector_terms.iter().filter_map(CompiledNodeTerm::compile).collect()
            }),
            preferred: preferred
                .filter_map(|term| {
                    Some((CompiledNodeTerm::compile(&term.preference)?, i64::from(term.weight)))
                })
                .collect(),
        }
    }
    /// Compiles a required node selector, as volumes and devices have.
    pub fn from_node_selector(selector: &NodeSelector) -> NodeAffinityMatcher {
        let terms = selector.node_selector_terms.iter().filter_map(CompiledNodeTerm::compile);
        NodeAffinityMatcher { required: Some(terms.collect()), ..NodeAffinityMatcher::default() }
    }
    pub fn matches_all_nodes(&self) -> bool {
        self.selector.is_everything() && self.required.is_none()
    }
    pub fn matches(&self, node: &NodeProperties) -> bool {
        self.selector.matches(&node.labels)
            && self.required.as_ref().is_none_or(|terms| terms.iter().any(|term| term.matches(node)))
    }
    /// The sum of the weights of preferred terms that match.
    pub fn preference(&self, node: &NodeProperties) -> i64 {
        self.preferred.iter().filter(|(term, _)| term.matches(node)).map(|(_, weight)| weight).sum()
    }
    /// Returns the only node names that can match, if every term names nodes, as DaemonSet pods do.
    pub fn node_names(&self) -> Option<BTreeSet<&str>> {
        let terms = self.required.as_ref().filter(|terms| !terms.is_empty())?;
        let mut node_names = BTreeSet::new();
        for term in terms {
            let mut lists = term.names.iter().filter_map(|name_requirement| match name_requirement {
                LabelRequirement::In(_, names) => {
                    Some(names.iter().map(String::as_str).collect::<BTreeSet<_>>())
                }
                _ => None,
            });
            let first = lists.next()?;
            node_names.extend(lists.fold(first, |common, list| &common & &list));
        }
        Some(node_names)
    }
}

impl CompiledNodeTerm {
    /// Returns `None` for an empty term, which matches nothing.
    fn compile(term: &NodeSelectorTerm) -> Option<CompiledNodeTerm> {
        let compile = |list: &Option<Vec<NodeSelectorRequirement>>| -> Vec<LabelRequirement> {
            list.iter()
                .flatten()
                .map(|expression| {
                    requirement(&expression.key, &expression.operator, expression.values.as_deref())
                })
                .collect()
        };
        let labels = compile(&term.match_expressions);
        let names = compile(&term.match_fields);
        if labels.is_empty() && names.is_empty() {
            return None;
        }
        Some(CompiledNodeTerm { labels: Selector { requirements: labels }, names })
    }
    fn matches(&self, node: &NodeProperties) -> bool {
        // `matchFields` supports only `metadata.name`, with the operators `In` and `NotIn`.
        steps::charge(1 + self.names.len());
        let matches_name = |name_requirement: &LabelRequirement| match name_requirement {
            LabelRequirement::In(_, names) => names.contains(&node.name),
            LabelRequirement::NotIn(_, names) => !names.contains(&node.name),
            _ => false,
        };
        self.labels.matches(&node.labels) && self.names.iter().all(matches_name)
    }
}

pub(crate) fn filter(context: &PluginContext<'_>, node: &NodeInfo) -> FilterResult {
    if context.profile.added_affinity.as_ref().is_some_and(|added| !added.matches(node)) {
        return Err(FilterRejection::unresolvable("node(s) didn't match scheduler-enforced node affinity"));
    }
    if !context.pod.requirements.node_affinity.matches(node) {
        return Err(FilterRejection::unresolvable("node(s) didn't match Pod's node affinity/selector"));
    }
    Ok(())
}

pub(crate) fn preference(context: &PluginContext<'_>, node: &NodeInfo) -> i64 {
    let added = context.profile.added_affinity.as_ref().map_or(0, |added| added.preference(node));
    added + context.pod.requirements.node_affinity.preference(node)
}

pub(crate) fn queueing_hint(pod: &PodInfo, change: &ClusterEvent<'_>, profile: &SchedulerProfile) -> bool {
    change.makes_node_eligible(|node| {
        profile.added_affinity.as_ref().is_none_or(|added| added.matches(node))
            && pod.requirements.node_affinity.matches(node)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::testing::{node, pod};
    use crate::plugins::testing::{rejection_text, rejection_text_with};
    use serde_json::json;

    #[test]
    fn filters_by_node_selector_and_required_affinity() {
        let node = node("n1", json!({"labels": {"zone": "a", "disk": "ssd", "cpus": "8"}}));
        let required = |terms: serde_json::Value| json!({"affinity": {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": terms}}}});
        let expression = |key: &str, operator: &str, values: &[&str]| json!([{"matchExpressions": [{"key": key, "operator": operator, "values": values}]}]);

        for (spec, expected) in [
            (json!({}), true),
            (json!({"nodeSelector": {"zone": "a"}}), true),
            (json!({"nodeSelector": {"zone": "b"}}), false),
            (required(expression("zone", "In", &["a", "b"])), true),
            (required(expression("zone", "NotIn", &["a"])), false),
            (required(expression("gpu", "NotIn", &["a"])), true),
            (required(expression("gpu", "Exists", &[])), false),
            (required(expression("gpu", "DoesNotExist", &[])), true),
            (required(expression("cpus", "Gt", &["4"])), true),
            (required(expression("cpus", "Lt", &["4"])), false),
            (required(json!([{}])), false),
            (
                required(
                    json!([{}, {"matchFields": [{"key": "metadata.name", "operator": "In", "values": ["n1"]}]}]),
                ),
                true,
            ),
            (
                required(
                    json!([{"matchFields": [{"key": "metadata.name", "operator": "In", "values": ["n2"]}]}]),
                ),
                false,
            ),
        ] {
            let rejected = "NodeAffinity: node(s) didn't match Pod's node affinity/selector!";
            let expected = if expected { "" } else { rejected };
            assert_eq!(rejection_text(&pod("p", spec.clone()), &node), expected, "{spec}");
        }
    }

    #[test]
    fn preferences_add_up() {
        let term = |weight: i32, zone: &str| json!({"weight": weight, "preference": {"matchExpressions": [{"key": "zone", "operator": "In", "values": [zone]}]}});
        let spec = json!({"affinity": {"nodeAffinity": {"preferredDuringSchedulingIgnoredDuringExecution":
            [term(5, "a"), term(7, "a"), term(11, "b")]}}});
        let node = node("n", json!({"labels": {"zone": "a"}}));
        assert_eq!(pod("p", spec).requirements.node_affinity.preference(&node), 12);
    }

    #[test]
    fn applies_the_added_affinity_of_the_profile() {
        let added = json!({"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms":
            [{"matchExpressions": [{"key": "pool", "operator": "In", "values": ["x"]}]}]}});
        let added = NodeAffinityMatcher::from_affinity(&serde_json::from_value(added).unwrap());
        let profile = SchedulerProfile { added_affinity: Some(added), ..SchedulerProfile::default() };
        let rejected = "NodeAffinity: node(s) didn't match scheduler-enforced node affinity!";
        for (pool, expected) in [("x", ""), ("y", rejected)] {
            let node = node("n", json!({"labels": {"pool": pool}}));
            assert_eq!(rejection_text_with(&pod("p", json!({})), &node, &profile), expected, "{pool}");
        }
    }

    #[test]
    fn extracts_node_names_from_match_fields() {
        let named = |names: &[&str]| json!({"matchFields": [{"key": "metadata.name", "operator": "In", "values": names}]});
        let zone = json!({"matchExpressions": [{"key": "zone", "operator": "Exists"}]});
        for (terms, expected) in [
            (json!([named(&["a"])]), Some("a")),
            (json!([named(&["a"]), named(&["b"])]), Some("a b")),
            (json!([named(&["a"]), zone]), None),
            (json!([]), None),
        ] {
            let spec = json!({"affinity": {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": terms}}}});
            let pod = pod("p", spec);
            let actual = pod
                .requirements
                .node_affinity
                .node_names()
                .map(|names| names.into_iter().collect::<Vec<_>>().join(" "));
            assert_eq!(actual.as_deref(), expected, "{terms}");
        }
    }
}
