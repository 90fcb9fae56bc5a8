//! TaintToleration: a node keeps away who doesn't tolerate its taints.

use k8s_openapi::api::core::v1::{Taint, Toleration};

use crate::change::Change;
use crate::model::{NodeInfo, PodInfo};
use crate::plugins::{Ask, Refusal, Verdict};

pub(crate) fn tolerates(toleration: &Toleration, taint: &Taint) -> bool {
    let [effect, key, operator, given, value] =
        [&toleration.effect, &toleration.key, &toleration.operator, &toleration.value, &taint.value]
            .map(|text| text.as_deref().unwrap_or_default());
    if !effect.is_empty() && effect != taint.effect {
        return false;
    }
    let numbers = || Some((value.parse::<i64>().ok()?, given.parse::<i64>().ok()?));
    match operator {
        // Without a key, `Exists` tolerates everything.
        "Exists" => key.is_empty() || key == taint.key,
        _ if key != taint.key => false,
        "Lt" => numbers().is_some_and(|(value, given)| value < given),
        "Gt" => numbers().is_some_and(|(value, given)| value > given),
        _ => given == value,
    }
}

/// The first taint that keeps new pods away and isn't tolerated.
pub(crate) fn untolerated<'a>(tolerations: &[Toleration], taints: &'a [Taint]) -> Option<&'a Taint> {
    let mut hard = taints.iter().filter(|taint| taint.effect != "PreferNoSchedule");
    hard.find(|taint| !tolerations.iter().any(|toleration| tolerates(toleration, taint)))
}

pub(crate) fn filter(ask: &Ask<'_>, node: &NodeInfo) -> Verdict {
    match untolerated(&ask.pod.needs.tolerations, &node.taints) {
        None => Ok(()),
        // 1.36 names no taint here any more, so that one reason counts all such nodes.
        Some(_) => Err(Refusal::for_good("node(s) had untolerated taint(s)")),
    }
}

/// How many `PreferNoSchedule` taints the pod doesn't tolerate: fewer is better.
pub(crate) fn disliked(pod: &PodInfo, node: &NodeInfo) -> i64 {
    let soft = node.taints.iter().filter(|taint| taint.effect == "PreferNoSchedule");
    let tolerated = |taint: &&Taint| {
        let of_effect = |toleration: &&Toleration| {
            matches!(toleration.effect.as_deref(), None | Some("" | "PreferNoSchedule"))
        };
        pod.needs.tolerations.iter().filter(of_effect).any(|toleration| tolerates(toleration, taint))
    };
    i64::try_from(soft.filter(|taint| !tolerated(taint)).count()).unwrap_or(i64::MAX)
}

pub(crate) fn helped_by(pod: &PodInfo, change: &Change<'_>) -> bool {
    change.opens_node(|node| untolerated(&pod.needs.tolerations, &node.taints).is_none())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::testing::{node, pod};
    use crate::plugins::testing::refused;
    use serde_json::json;

    #[test]
    fn a_taint_must_be_tolerated() {
        let no = "TaintToleration: node(s) had untolerated taint(s)!";
        for (tolerations, effect, wanted) in [
            (json!([]), "NoSchedule", no),
            (json!([]), "NoExecute", no),
            (json!([]), "PreferNoSchedule", ""),
            (json!([{"key": "gpu", "operator": "Equal", "value": "yes"}]), "NoSchedule", ""),
            (json!([{"key": "gpu", "value": "yes", "effect": "NoSchedule"}]), "NoSchedule", ""),
            (json!([{"key": "gpu", "value": "yes", "effect": "NoSchedule"}]), "NoExecute", no),
            (json!([{"key": "gpu", "value": "no"}]), "NoSchedule", no),
            (json!([{"key": "gpu", "operator": "Exists"}]), "NoSchedule", ""),
            (json!([{"key": "other", "operator": "Exists"}]), "NoSchedule", no),
            (json!([{"operator": "Exists"}]), "NoExecute", ""),
        ] {
            let node = node("n", json!({"taints": [{"key": "gpu", "value": "yes", "effect": effect}]}));
            let pod = pod("p", json!({"tolerations": tolerations}));
            assert_eq!(refused(&pod, &node), wanted, "{tolerations} {effect}");
        }
    }

    #[test]
    fn numbers_compare() {
        for (operator, given, wanted) in
            [("Lt", "7", true), ("Lt", "5", false), ("Gt", "4", true), ("Gt", "x", false)]
        {
            let taint = Taint { key: "k".into(), value: Some("5".into()), ..Taint::default() };
            let toleration = Toleration {
                key: Some("k".into()),
                operator: Some(operator.into()),
                value: Some(given.into()),
                ..Toleration::default()
            };
            assert_eq!(tolerates(&toleration, &taint), wanted, "{operator} {given}");
        }
    }
}
