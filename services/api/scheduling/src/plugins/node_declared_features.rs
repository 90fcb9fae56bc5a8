//! NodeDeclaredFeatures (KEP-5328): a pod that needs a new feature runs only on nodes whose kubelet declares
//! it.

use k8s_openapi::api::core::v1::PodSpec;

use crate::change::ClusterEvent;
use crate::model::{NodeInfo, NodeProperties, PodInfo};
use crate::plugins::{FilterRejection, FilterResult, PluginContext};

/// Returns the features that the pod needs, under the names used in `status.declaredFeatures`.
pub(crate) fn required_features(spec: &PodSpec) -> Vec<&'static str> {
    let containers = spec.containers.iter().chain(spec.init_containers.iter().flatten());
    let mut rules = containers.flat_map(|container| container.restart_policy_rules.iter().flatten());
    let features = [
        ("RestartAllContainersOnContainerExits", rules.any(|rule| rule.action == "RestartAllContainers")),
        (
            "UserNamespacesHostNetworkSupport",
            (spec.host_network, spec.host_users) == (Some(true), Some(false)),
        ),
    ];
    features.into_iter().filter_map(|(name, is_needed)| is_needed.then_some(name)).collect()
}

pub(crate) fn filter(context: &PluginContext<'_>, node: &NodeInfo) -> FilterResult {
    if has_required_features(context.pod, node) {
        return Ok(());
    }
    Err(FilterRejection::unresolvable("node(s) didn't match Pod's required features"))
}

pub(crate) fn queueing_hint(pod: &PodInfo, change: &ClusterEvent<'_>) -> bool {
    change.makes_node_eligible(|node| has_required_features(pod, node))
}

fn has_required_features(pod: &PodInfo, node: &NodeProperties) -> bool {
    pod.requirements.features.iter().all(|needed| node.features.iter().any(|declared| declared == needed))
}

#[cfg(test)]
mod tests {
    use crate::model::testing::{node, pod};
    use crate::plugins::testing::rejection_text;
    use serde_json::json;

    #[test]
    fn a_feature_must_be_declared() {
        let rejected = "NodeDeclaredFeatures: node(s) didn't match Pod's required features!";
        for (action, declared, expected) in [
            ("Restart", "Other", ""),
            ("RestartAllContainers", "Other", rejected),
            ("RestartAllContainers", "RestartAllContainersOnContainerExits", ""),
        ] {
            let pod =
                pod("p", json!({"containers": [{"name": "c", "restartPolicyRules": [{"action": action}]}]}));
            assert_eq!(
                rejection_text(&pod, &node("n", json!({"features": [declared]}))),
                expected,
                "{action}"
            );
        }
    }
}
