//! NodeDeclaredFeatures (KEP-5328): a pod that needs a young feature goes to a kubelet that says it has it.

use k8s_openapi::api::core::v1::PodSpec;

use crate::change::Change;
use crate::model::{NodeFacts, NodeInfo, PodInfo};
use crate::plugins::{Ask, Refusal, Verdict};

/// By the names that nodes use in `status.declaredFeatures`.
pub(crate) fn needed_by(spec: &PodSpec) -> Vec<&'static str> {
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

pub(crate) fn filter(ask: &Ask<'_>, node: &NodeInfo) -> Verdict {
    if has_all(ask.pod, node) {
        return Ok(());
    }
    Err(Refusal::for_good("node(s) didn't match Pod's required features"))
}

pub(crate) fn helped_by(pod: &PodInfo, change: &Change<'_>) -> bool {
    change.opens_node(|node| has_all(pod, node))
}

fn has_all(pod: &PodInfo, node: &NodeFacts) -> bool {
    pod.needs.features.iter().all(|needed| node.features.iter().any(|declared| declared == needed))
}

#[cfg(test)]
mod tests {
    use crate::model::testing::{node, pod};
    use crate::plugins::testing::refused;
    use serde_json::json;

    #[test]
    fn a_feature_must_be_declared() {
        let no = "NodeDeclaredFeatures: node(s) didn't match Pod's required features!";
        for (action, declared, wanted) in [
            ("Restart", "Other", ""),
            ("RestartAllContainers", "Other", no),
            ("RestartAllContainers", "RestartAllContainersOnContainerExits", ""),
        ] {
            let pod =
                pod("p", json!({"containers": [{"name": "c", "restartPolicyRules": [{"action": action}]}]}));
            assert_eq!(refused(&pod, &node("n", json!({"features": [declared]}))), wanted, "{action}");
        }
    }
}
