//! TaintToleration: rejects nodes with taints that the pod does not tolerate.
//!
//! Upstream: `pkg/scheduler/framework/plugins/tainttoleration/taint_toleration.go`.

use api_helpers::tolerates;
use k8s_openapi::api::core::v1::{Taint, Toleration};

use crate::change::ClusterEvent;
use crate::model::{NodeInfo, PodInfo};
use crate::plugins::{FilterRejection, FilterResult, PluginContext};

/// The prefixes of taints that a new node loses by itself, besides those that end in `not-ready`.
const STARTUP_TAINT_PREFIXES: [&str; 7] = [
    "node.kubernetes.io/network-unavailable",
    "node.cloudprovider.kubernetes.io/uninitialized",
    "startup-taint.cluster-autoscaler.kubernetes.io/",
    "ignore-taint.cluster-autoscaler.kubernetes.io/",
    // The Node Readiness Controller, Nidhogg, and the CNI plug-ins of Kuma and of older versions of Istio.
    "readiness.k8s.io/",
    "nidhogg.uswitch.com/",
    "NodeReadiness",
];

/// Returns true for a taint that an agent on the node removes when it is ready. The keys of Cilium, Istio, the CSI
/// drivers of AWS and Kubernetes itself end in `not-ready`.
pub fn is_startup_taint(key: &str) -> bool {
    key.ends_with("not-ready") || STARTUP_TAINT_PREFIXES.iter().any(|prefix| key.starts_with(prefix))
}

/// Returns the first untolerated `NoSchedule` or `NoExecute` taint.
pub(crate) fn find_untolerated_taint<'a>(
    tolerations: &[Toleration],
    taints: &'a [Taint],
) -> Option<&'a Taint> {
    let mut hard = taints.iter().filter(|taint| taint.effect != "PreferNoSchedule");
    hard.find(|taint| !tolerations.iter().any(|toleration| tolerates(toleration, *taint)))
}

pub(crate) fn filter(context: &PluginContext<'_>, node: &NodeInfo) -> FilterResult {
    match find_untolerated_taint(&context.pod.requirements.tolerations, &node.taints) {
        None => Ok(()),
        // In 1.36 the message does not name the taint, so all such nodes are counted under one reason.
        Some(_) => Err(FilterRejection::unresolvable("node(s) had untolerated taint(s)")),
    }
}

/// Returns the number of `PreferNoSchedule` taints that the pod does not tolerate. Fewer is better.
pub(crate) fn count_untolerated_soft_taints(pod: &PodInfo, node: &NodeInfo) -> i64 {
    let soft = node.taints.iter().filter(|taint| taint.effect == "PreferNoSchedule");
    let tolerated =
        |taint: &&Taint| pod.requirements.tolerations.iter().any(|toleration| tolerates(toleration, *taint));
    i64::try_from(soft.filter(|taint| !tolerated(taint)).count()).unwrap_or(i64::MAX)
}

pub(crate) fn queueing_hint(pod: &PodInfo, change: &ClusterEvent<'_>) -> bool {
    change.makes_node_eligible(|node| {
        find_untolerated_taint(&pod.requirements.tolerations, &node.taints).is_none()
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::testing::{node, pod};
    use crate::plugins::testing::rejection_text;
    use serde_json::json;

    #[test]
    fn a_taint_must_be_tolerated() {
        let rejected = "TaintToleration: node(s) had untolerated taint(s)!";
        for (tolerations, effect, expected) in [
            (json!([]), "NoSchedule", rejected),
            (json!([]), "NoExecute", rejected),
            (json!([]), "PreferNoSchedule", ""),
            (json!([{"key": "gpu", "operator": "Equal", "value": "yes"}]), "NoSchedule", ""),
            (json!([{"key": "gpu", "value": "yes", "effect": "NoSchedule"}]), "NoSchedule", ""),
            (json!([{"key": "gpu", "value": "yes", "effect": "NoSchedule"}]), "NoExecute", rejected),
            (json!([{"key": "gpu", "value": "no"}]), "NoSchedule", rejected),
            (json!([{"key": "gpu", "operator": "Exists"}]), "NoSchedule", ""),
            (json!([{"key": "other", "operator": "Exists"}]), "NoSchedule", rejected),
            (json!([{"operator": "Exists"}]), "NoExecute", ""),
        ] {
            let node = node("n", json!({"taints": [{"key": "gpu", "value": "yes", "effect": effect}]}));
            let pod = pod("p", json!({"tolerations": tolerations}));
            assert_eq!(rejection_text(&pod, &node), expected, "{tolerations} {effect}");
        }
    }

    #[test]
    fn numeric_operators_compare_values() {
        for (operator, value, expected) in
            [("Lt", "7", true), ("Lt", "5", false), ("Gt", "4", true), ("Gt", "x", false)]
        {
            let taint = Taint { key: "k".into(), value: Some("5".into()), ..Taint::default() };
            let toleration = Toleration {
                key: Some("k".into()),
                operator: Some(operator.into()),
                value: Some(value.into()),
                ..Toleration::default()
            };
            assert_eq!(tolerates(&toleration, &taint), expected, "{operator} {value}");
        }
    }
}
