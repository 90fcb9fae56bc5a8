//! NodeResourcesBalancedAllocation: favors nodes where the pod makes the utilization of resources more even.
//!
//! Upstream: `pkg/scheduler/framework/plugins/noderesources/balanced_allocation.go`.

use crate::model::NodeInfo;
use crate::plugins::PluginContext;
use crate::plugins::resources_fit::ScoredResource;

/// Returns 0 to 100, and 75 if the pod does not change the balance. Pods without requests score 0 on every
/// node.
pub(crate) fn score(context: &PluginContext<'_>, node: &NodeInfo) -> i64 {
    let (amounts, requested) = (&context.profile.balanced_resources, &context.pod.requirements.requests);
    if amounts.iter().all(|amount| requested.get(amount) == 0) {
        return 0;
    }
    let counted = |amount: &&ScoredResource| {
        node.allocatable.get(amount) != 0
            && (requested.get(amount) != 0 || !matches!(amount, ScoredResource::Other(_)))
    };
    let shares = |with: bool| {
        amounts.iter().filter(counted).map(move |amount| {
            let used =
                node.requested.get(amount).saturating_add(if with { requested.get(amount) } else { 0 });
            (used as f64 / node.allocatable.get(amount) as f64).min(1.0)
        })
    };
    50 + (50 + evenness(shares(true)) - evenness(shares(false))) / 2
}

/// Returns 100 minus the standard deviation in percent.
fn evenness(shares: impl Iterator<Item = f64> + Clone) -> i64 {
    let mut each = shares.clone();
    let deviation = match (each.next(), each.next(), each.next()) {
        (None, ..) | (_, None, _) => 0.0,
        (Some(one), Some(other), None) => (one - other).abs() / 2.0,
        _ => {
            let count = shares.clone().count() as f64;
            let mean = shares.clone().sum::<f64>() / count;
            (shares.map(|share| (share - mean).powi(2)).sum::<f64>() / count).sqrt()
        }
    };
    ((1.0 - deviation) * 100.0) as i64
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::testing::{node, pod};
    use crate::plugins::testing::with_context;
    use crate::profile::SchedulerProfile;
    use serde_json::json;

    #[test]
    fn pod_that_improves_balance_scores_higher() {
        let pod_requesting = |cpu: &str, memory: &str| {
            let requests = json!({"cpu": cpu, "memory": memory});
            pod("p", json!({"containers": [{"name": "c", "resources": {"requests": requests}}]}))
        };
        for (used, requested, expected) in [
            (("0", "0"), ("1", "1Gi"), 75),
            (("0", "0"), ("4", "0"), 62),
            (("4", "0"), ("0", "4Gi"), 87),
            (("4", "0"), ("0", "0"), 0),
        ] {
            let mut node = node("n", json!({"allocatable": {"cpu": "8", "memory": "8Gi", "pods": "9"}}));
            node.add(pod_requesting(used.0, used.1).into());
            let pending = pod_requesting(requested.0, requested.1);
            let actual =
                with_context(&pending, &SchedulerProfile::default(), vec![], |context| score(context, &node));
            assert_eq!(actual, expected, "{requested:?} beside {used:?}");
        }
    }
}
