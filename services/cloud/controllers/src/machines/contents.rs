//! Reads the volumes and pods that a node's removal would affect.

use std::collections::BTreeMap;
use std::sync::Arc;

use api_machinery::json::items;
use api_machinery::{Gvr, LabelSelector, Object, Quantity, Status};
use api_scheduling::OwnerSelectors;
use serde_json::Value;
use tenant_client::ListOptions;

use crate::drain::{claim_names, needs_eviction};
use crate::model::{NodePoolSpec, SAFE_TO_EVICT, SCALE_DOWN_DISABLED};
use crate::parse::parse_each;
use crate::runner::{CloudContext, PERSISTENT_VOLUMES, PODS};
use crate::scaling::{NodeContents, NodeLoad};

pub(crate) const BUDGETS: Gvr = Gvr::new("policy", "v1", "poddisruptionbudgets");

/// The ends of the keys by which a volume's affinity names nodes. CSI drivers for local disks have keys of their own,
/// such as `topology.topolvm.io/node` and `openebs.io/nodename`.
const NODE_KEY_SUFFIXES: [&str; 4] = ["metadata.name", "/hostname", "/node", "/nodename"];

/// Returns the local volumes of all nodes, and also their pods if `with_pods` is true.
pub(crate) async fn read(context: &CloudContext, with_pods: bool) -> Result<NodeContents, Status> {
    let loads = if with_pods { node_loads(context).await? } else { BTreeMap::new() };
    Ok(NodeContents { local_volumes: local_volumes(context).await?, loads })
}

async fn node_loads(context: &CloudContext) -> Result<BTreeMap<String, NodeLoad>, Status> {
    let budgets = context.api.list(&BUDGETS, ListOptions::default()).await?.items;
    let budgets = parse_each(&budgets, exhausted_budget).await;

    let mut loads: BTreeMap<String, NodeLoad> = BTreeMap::new();
    for pod in context.api.list(&PODS, ListOptions::default()).await?.items {
        tokio::task::consume_budget().await;
        base_fair_cpu::yield_if_overdue().await;
        let Some(Value::String(node)) = pod.field("spec.nodeName") else { continue };
        if pod.header.deleting_since.is_some() || !needs_eviction(&pod) {
            continue;
        }

        let load = loads.entry(node).or_default();
        load.pods += 1;
        load.pods_with_claims += usize::from(!claim_names(&pod).is_empty());
        load.is_protected |= !is_safe_to_evict(&pod);
        for (namespace, selector) in &budgets {
            base_fair_cpu::yield_if_overdue().await;
            load.is_protected = load.is_protected
                || (pod.header.namespace.as_deref() == Some(namespace.as_str())
                    && selector.matches(&pod.header.labels));
        }
    }
    Ok(loads)
}

/// Returns the value of the pod's annotation. Without one, a pod is safe to evict if a controller would recreate it.
fn is_safe_to_evict(pod: &Object) -> bool {
    let annotations = pod.field("metadata.annotations").unwrap_or_default();
    let annotation = annotations[SAFE_TO_EVICT].as_str().and_then(|value| value.parse().ok());
    annotation.unwrap_or_else(|| pod.controller().is_some())
}

/// Returns the reason why the autoscaler may not remove `node`, which has these `pods`. Disruption budgets do not count,
/// because the node's own drain uses them up.
///
/// The drain checks this again before each action, because the scheduler can bind a pod to the node after the
/// autoscaler has chosen it.
pub(super) async fn scale_down_blocker(
    context: &CloudContext,
    pool: &NodePoolSpec,
    node: &str,
    pods: &[Arc<Object>],
) -> Option<String> {
    let is_disabled = context.state.lock().nodes.get(node).is_some_and(|node| node.is_scale_down_disabled);
    if is_disabled {
        return Some(format!("it has the annotation {SCALE_DOWN_DISABLED}"));
    }

    let consolidates =
        pool.config.autoscaling.as_ref().is_some_and(|scaling| scaling.consolidate == Some(true));
    let reason_to_stay = |pod: &Object| {
        if pod.header.deleting_since.is_some() || !needs_eviction(pod) {
            return None;
        }
        let reason = match (is_safe_to_evict(pod), consolidates) {
            (false, _) => "is not safe to evict",
            (true, false) => "runs on it, and the pool removes only empty nodes",
            (true, true) => return None,
        };
        Some(format!(
            "pod {}/{} {reason}",
            pod.header.namespace.as_deref().unwrap_or_default(),
            pod.header.name
        ))
    };
    parse_each(pods, reason_to_stay).await.pop()
}

/// Returns the namespace and the selector of a disruption budget that allows no eviction now.
fn exhausted_budget(budget: &Object) -> Option<(String, LabelSelector)> {
    if budget.field("status.disruptionsAllowed").and_then(|count| count.as_i64()) > Some(0) {
        return None;
    }
    let selector = serde_json::from_value(budget.field("spec.selector")?).ok()?;
    Some((budget.header.namespace.as_deref()?.to_owned(), OwnerSelectors::from_selector(&selector)))
}

/// A PersistentVolume on a node's own disk whose data someone wants: it is bound, or retained after its claim was deleted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LocalVolume {
    pub name: String,
    /// `namespace/name` of its claim.
    pub claim: String,
    pub size_bytes: u64,
    /// The nodes to which it is pinned.
    pub nodes: Vec<String>,
}

/// Returns, for each node to which a [`LocalVolume`] is pinned, the name of one such volume.
pub(crate) async fn local_volumes(context: &CloudContext) -> Result<BTreeMap<String, String>, Status> {
    let mut names = BTreeMap::new();
    for volume in volumes_with_data(context).await? {
        tokio::task::consume_budget().await;
        base_fair_cpu::yield_if_overdue().await;
        names.extend(volume.nodes.into_iter().map(|node| (node, volume.name.clone())));
    }
    Ok(names)
}

pub(crate) async fn volumes_with_data(context: &CloudContext) -> Result<Vec<LocalVolume>, Status> {
    let mut volumes = Vec::new();
    for volume in context.api.list(&PERSISTENT_VOLUMES, ListOptions::default()).await?.items {
        tokio::task::consume_budget().await;
        base_fair_cpu::yield_if_overdue().await;
        let spec = volume.field("spec").unwrap_or_default();
        let phase = volume.field("status.phase").unwrap_or_default();
        let is_bound =
            phase == "Bound" || (spec["claimRef"].is_object() && phase != "Released" && phase != "Failed");
        let is_retained = spec["claimRef"].is_object() && spec["persistentVolumeReclaimPolicy"] == "Retain";
        if !(is_bound || is_retained) {
            continue;
        }

        let mut nodes = Vec::new();
        let terms = items(&spec["nodeAffinity"]["required"]["nodeSelectorTerms"]).iter();
        for rule in
            terms.flat_map(|term| items(&term["matchExpressions"]).iter().chain(items(&term["matchFields"])))
        {
            let key = rule["key"].as_str().unwrap_or_default();
            if rule["operator"] == "In" && NODE_KEY_SUFFIXES.iter().any(|suffix| key.ends_with(suffix)) {
                nodes.extend(items(&rule["values"]).iter().filter_map(Value::as_str).map(str::to_owned));
            }
        }

        // A driver's volume that several nodes can use has copies, or is somewhere else.
        let is_path = !(spec["hostPath"].is_null() && spec["local"].is_null());
        if !is_path && nodes.len() != 1 {
            continue;
        }

        let claim_field = |name: &str| spec["claimRef"][name].as_str().unwrap_or_default();
        let capacity = Quantity::from_json(&spec["capacity"]["storage"]).ok();
        volumes.push(LocalVolume {
            name: volume.header.name.to_string(),
            claim: format!("{}/{}", claim_field("namespace"), claim_field("name")),
            size_bytes: capacity.and_then(|size| u64::try_from(size.value()).ok()).unwrap_or_default(),
            nodes,
        });
    }

    Ok(volumes)
}
