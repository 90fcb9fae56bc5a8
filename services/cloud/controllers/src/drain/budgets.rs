//! Predicts which disruption budgets will refuse the evictions of a drain. The rules are those of the eviction API.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use api_helpers::{TaintView, tolerates};
use api_machinery::json::items;
use api_machinery::{LabelSelector, Object, Status};
use api_scheduling::OwnerSelectors;
use tenant_client::{ListOptions, SharedApi};

use super::objects::is_ready;
use crate::machines::BUDGETS;
use crate::model::NodeView;
use crate::parse::parse_each;

/// The budgets for which a drain will wait, as `namespace/name`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct BlockingBudgets {
    /// These allow no eviction now, or share a pod with another budget.
    pub refusing: BTreeSet<String>,
    /// These allow the first evictions. The evicted pods cannot start again, so they refuse the others.
    pub without_replacements: BTreeSet<String>,
}

/// The destinations of evicted pods.
pub(crate) struct RemainingCapacity {
    pub nodes: Vec<NodeView>,
    /// True if the autoscaler may add a machine for them.
    pub may_grow: bool,
}

struct Budget {
    key: String,
    selector: LabelSelector,
    allowed: i64,
    protects_unready_pods: bool,
    evicted: i64,
    /// The number of evicted pods that will not be replaced.
    stranded: i64,
}

/// Returns the budgets that will refuse the eviction of one of `pods`.
pub(crate) async fn blocking_budgets(
    api: &SharedApi,
    pods: &[Arc<Object>],
    capacity: &RemainingCapacity,
) -> Result<BlockingBudgets, Status> {
    let listed = api.list(&BUDGETS, ListOptions::default()).await?.items;
    let mut by_namespace: BTreeMap<String, Vec<Budget>> = BTreeMap::new();
    for (namespace, budget) in parse_each(&listed, parse_budget).await {
        by_namespace.entry(namespace).or_default().push(budget);
    }

    let mut blocking = BlockingBudgets::default();
    for pod in pods {
        base_fair_cpu::yield_if_overdue().await;
        let namespace = pod.header.namespace.as_deref().unwrap_or_default();
        let Some(budgets) = by_namespace.get_mut(namespace) else { continue };
        if pod.field("status.phase").is_some_and(|phase| phase == "Pending") {
            continue;
        }

        let mut covering = Vec::new();
        for budget in budgets.iter_mut() {
            base_fair_cpu::yield_if_overdue().await;
            if budget.selector.matches(&pod.header.labels) {
                covering.push(budget);
            }
        }

        if covering.len() > 1 {
            blocking.refusing.extend(covering.iter().map(|budget| budget.key.clone()));
        } else if let Some(budget) = covering.pop()
            && (budget.protects_unready_pods || is_ready(pod))
        {
            budget.evicted += 1;
            budget.stranded += i64::from(!is_replaceable(pod, capacity).await);
        }
    }

    for budget in by_namespace.into_values().flatten().filter(|budget| budget.evicted > 0) {
        if budget.allowed <= 0 {
            blocking.refusing.insert(budget.key);
        } else if budget.stranded > budget.allowed && !blocking.refusing.contains(&budget.key) {
            blocking.without_replacements.insert(budget.key);
        }
    }
    Ok(blocking)
}

/// Returns the budget with its namespace, or `None` if it selects nothing.
fn parse_budget(object: &Object) -> Option<(String, Budget)> {
    let namespace = object.header.namespace.as_deref()?;
    let selector = serde_json::from_value(object.field("spec.selector")?).ok()?;
    let status = object.field("status").unwrap_or_default();
    let number = |name: &str| status[name].as_i64().unwrap_or_default();

    let policy = object.field("spec.unhealthyPodEvictionPolicy").unwrap_or_default();
    let is_healthy = number("desiredHealthy") > 0 && number("currentHealthy") >= number("desiredHealthy");
    let budget = Budget {
        key: format!("{namespace}/{}", object.header.name),
        selector: OwnerSelectors::from_selector(&selector),
        allowed: number("disruptionsAllowed"),
        protects_unready_pods: policy != "AlwaysAllow" && !is_healthy,
        evicted: 0,
        stranded: 0,
    };
    Some((namespace.to_owned(), budget))
}

/// Returns true if a controller will create the pod again, and its node selector and tolerations fit some node. Free
/// resources and affinities are not examined.
async fn is_replaceable(pod: &Object, capacity: &RemainingCapacity) -> bool {
    if pod.controller().is_none() {
        return false;
    }
    if capacity.may_grow {
        return true;
    }

    let spec = pod.field("spec").unwrap_or_default();
    for node in &capacity.nodes {
        base_fair_cpu::yield_if_overdue().await;
        let mut selected = spec["nodeSelector"].as_object().into_iter().flatten();
        let has_labels =
            selected.all(|(key, value)| node.labels.get(key).map(String::as_str) == value.as_str());
        let is_tolerated = node.taints.iter().all(|taint| {
            let view = TaintView { key: &taint.key, value: &taint.value, effect: &taint.effect };
            view.effect == "PreferNoSchedule"
                || items(&spec["tolerations"]).iter().any(|toleration| tolerates(toleration, view))
        });
        if has_labels && is_tolerated {
            return true;
        }
    }
    false
}
