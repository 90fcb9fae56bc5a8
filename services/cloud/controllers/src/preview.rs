//! Predicts which machines, pods and local volumes a change would take, with the rules that would carry it out.
//!
//! Not here: the wording for users (the manager's dry run).

use std::collections::{BTreeMap, BTreeSet};

use api_helpers::{TaintView, tolerates};
use api_machinery::{Object, Status};
use base_ids::NodePoolId;
use cloud_interface::Taint;
use serde_json::Value;
use tenant_client::ListOptions;

use crate::drain::{BlockingBudgets, RemainingCapacity, blocking_budgets, needs_eviction};
use crate::ledger::LedgerEntry;
use crate::machines::{self, LocalVolume};
use crate::model::NodePoolSpec;
use crate::pools::{PlanInputs, pool_id};
use crate::runner::{CloudContext, PODS};
use crate::scaling::{self, LeavingMachines};

/// A change that is only examined.
#[derive(Debug, Clone)]
pub enum ProposedChange {
    /// The pool with this ID gets this spec.
    UpdatePool(Box<NodePoolSpec>),
    DeletePool(NodePoolId),
    /// The machine with this name is drained and deleted.
    DeleteMachine(String),
    DeleteAllMachines,
}

/// The consequences of a [`ProposedChange`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MachineDisruption {
    pub replaced: Vec<String>,
    pub deleted: Vec<String>,
    /// The machines that stay because of their local volumes.
    pub held: Vec<String>,
    pub evicted_pods: usize,
    /// `namespace/name` of the evicted pods that no controller would create again.
    pub unmanaged_pods: Vec<String>,
    pub local_volumes: Vec<LocalVolume>,
    pub budgets: BlockingBudgets,
}

/// Returns the consequences of `change`. It reads the pods and the volumes at most twice, and writes nothing.
pub(crate) async fn preview(
    context: &CloudContext,
    change: &ProposedChange,
) -> Result<MachineDisruption, Status> {
    let LeavingMachines { replaced, deleted, held } = leaving_machines(context, change).await?;
    let leaving: BTreeSet<&str> = replaced.iter().chain(&deleted).map(String::as_str).collect();
    let (tainted, taints) = new_evicting_taints(context, change);
    if leaving.is_empty() && tainted.is_empty() {
        return Ok(MachineDisruption { held, ..MachineDisruption::default() });
    }

    let mut evicted_pods = 0;
    let mut unmanaged_pods = Vec::new();
    let mut drained_pods = Vec::new();
    for pod in context.api.list(&PODS, ListOptions::default()).await?.items {
        tokio::task::consume_budget().await;
        base_fair_cpu::yield_if_overdue().await;
        let Some(Value::String(node)) = pod.field("spec.nodeName") else { continue };
        let is_hit =
            leaving.contains(node.as_str()) || (tainted.contains(&node) && !stays_despite(&pod, &taints));
        if !is_hit || pod.header.deleting_since.is_some() || !needs_eviction(&pod) {
            continue;
        }

        evicted_pods += 1;
        if pod.controller().is_none() {
            let namespace = pod.header.namespace.as_deref().unwrap_or_default();
            unmanaged_pods.push(format!("{namespace}/{}", pod.header.name));
        }
        // An eviction by a taint ignores budgets.
        if leaving.contains(node.as_str()) {
            drained_pods.push(pod);
        }
    }

    let budgets = match change {
        // The deletion of a cluster drains no node.
        ProposedChange::DeleteAllMachines => BlockingBudgets::default(),
        _ => {
            let capacity = remaining_capacity(context, change, &deleted);
            blocking_budgets(&context.api, &drained_pods, &capacity).await?
        }
    };

    let mut local_volumes = machines::volumes_with_data(context).await?;
    local_volumes.retain(|volume| volume.nodes.iter().any(|node| leaving.contains(node.as_str())));
    local_volumes.sort_by(|left, right| left.claim.cmp(&right.claim));
    Ok(MachineDisruption { replaced, deleted, held, evicted_pods, unmanaged_pods, local_volumes, budgets })
}

/// The node of a replaced machine stands for its successor.
fn remaining_capacity(
    context: &CloudContext,
    change: &ProposedChange,
    deleted: &[String],
) -> RemainingCapacity {
    let shrinking_pool = match change {
        ProposedChange::UpdatePool(pool) => Some(pool.id),
        ProposedChange::DeletePool(id) => Some(*id),
        ProposedChange::DeleteMachine(_) | ProposedChange::DeleteAllMachines => None,
    };
    let deleted: BTreeSet<&String> = deleted.iter().collect();

    context.with_inputs(|observed, _| {
        let staying =
            observed.nodes.values().filter(|node| !node.unschedulable && !deleted.contains(&node.name));
        let mut others =
            observed.pools.iter().filter(|pool| Some(pool.id) != shrinking_pool && !pool.deleting);
        RemainingCapacity {
            nodes: staying.cloned().collect(),
            may_grow: others.any(|pool| pool.config.autoscaling.is_some()),
        }
    })
}

async fn leaving_machines(
    context: &CloudContext,
    change: &ProposedChange,
) -> Result<LeavingMachines, Status> {
    let deleted = match change {
        ProposedChange::UpdatePool(pool) => {
            let contents = machines::read_contents(context, true).await?;
            let template_hashes = BTreeMap::from([(pool.id, pool.config.template_hash())]);
            return Ok(context.with_inputs(|observed, _| {
                let proposed = PlanInputs { template_hashes: &template_hashes, ..*observed };
                scaling::leaving_machines(&proposed, pool, &contents)
            }));
        }
        ProposedChange::DeletePool(id) => machine_names(context, |entry| pool_id(entry) == Some(*id)),
        ProposedChange::DeleteMachine(name) => machine_names(context, |entry| entry.name() == name),
        ProposedChange::DeleteAllMachines => machine_names(context, |_| true),
    };
    Ok(LeavingMachines { deleted, ..LeavingMachines::default() })
}

/// Returns the sorted names of the selected machines, without those that are already being deleted.
fn machine_names(context: &CloudContext, is_selected: impl Fn(&LedgerEntry) -> bool) -> Vec<String> {
    let state = context.state.lock();
    let machines = state.entries.values().filter(|entry| pool_id(entry).is_some() && !entry.is_deleting());
    let names: BTreeSet<&str> = machines.filter(|entry| is_selected(entry)).map(LedgerEntry::name).collect();
    names.into_iter().map(str::to_owned).collect()
}

/// Returns the nodes that gain a taint with the effect `NoExecute`, and those taints.
fn new_evicting_taints<'a>(
    context: &CloudContext,
    change: &'a ProposedChange,
) -> (BTreeSet<String>, Vec<&'a Taint>) {
    let ProposedChange::UpdatePool(pool) = change else { return Default::default() };
    let current = machines::find_pool(context, pool.id).map(|current| current.taints).unwrap_or_default();
    let is_new = |taint: &&Taint| taint.effect == "NoExecute" && !current.contains(taint);
    let taints: Vec<&Taint> = pool.taints.iter().filter(is_new).collect();

    let nodes = machine_names(context, |entry| !taints.is_empty() && pool_id(entry) == Some(pool.id));
    (nodes.into_iter().collect(), taints)
}

/// Returns true if the pod tolerates all of `taints` without a time limit.
fn stays_despite(pod: &Object, taints: &[&Taint]) -> bool {
    let tolerations = pod.field("spec.tolerations").unwrap_or_default();
    taints.iter().all(|taint| {
        let view = TaintView { key: &taint.key, value: &taint.value, effect: &taint.effect };
        let first =
            tolerations.as_array().into_iter().flatten().find(|toleration| tolerates(*toleration, view));
        first.is_some_and(|toleration| toleration["tolerationSeconds"].is_null())
    })
}
