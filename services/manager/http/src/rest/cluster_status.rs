//! The handler for a cluster's endpoint, zones, nodes and conditions.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::extract::State;
use fleet_model::cluster_status::{
    ClusterCondition, ClusterStatus, CountNodes, FailingBalancer, FailingBalancersQuery,
};
use fleet_model::{Cluster, ClusterQuery, ClusterState, MachineState, NodePool, NodePoolState};
use manager_db::MAX_POOLS;
use manager_identity::cluster_access::{AccessScope, require_data_access};
use manager_lifecycle::{LifecycleState, cell_calls, names, observe};

use super::access::ClusterContext;
use super::{ApiResult, permissions};

/// The status is most useful when the cluster does not respond, so it does not wait long.
const QUERY_TIMEOUT: Duration = Duration::from_secs(4);

/// A condition names this many pools or load balancers, and counts the others.
const MAX_CULPRITS: usize = 3;

#[utoipa::path(get, path = "/api/v1/organizations/{organization}/clusters/{cluster}/status", operation_id = "get_cluster_status",
    description = "Returns the cluster's endpoint, zones, nodes and conditions. It does not wake the cluster.",
    params(("organization" = String, Path), ("cluster" = String, Path)),
    responses((status = 200, body = ClusterStatus)))]
pub(super) async fn get(
    state: State<Arc<LifecycleState>>,
    ctx: ClusterContext,
) -> ApiResult<Json<ClusterStatus>> {
    let caller_namespaces = match ctx.scope() {
        AccessScope::Namespaces(names) => names.iter().cloned().collect(),
        AccessScope::WholeCluster => Vec::new(),
    };

    let cluster = observe::with_status(&state, ctx.cluster.clone());
    let cells = state.db.cells().await?.into_iter().filter(|cell| cluster.cells.contains(&cell.id));
    let zones: BTreeSet<String> = cells.map(|cell| cell.zone).filter(|zone| !zone.is_empty()).collect();

    let is_suspended = state.db.subscription(ctx.organization.id).await?.suspended;
    let obstacle = match (&cluster.unavailable, &cluster.hibernation) {
        _ if is_suspended => Some("the organization is suspended".to_owned()),
        _ if cluster.state != ClusterState::Ready => {
            Some(format!("the cluster is {}", cluster.state.as_str()))
        }
        (_, Some(_)) => Some("the cluster was hibernated manually".to_owned()),
        (reason, None) => reason.clone(),
    };

    let (nodes, failing_balancers) = match obstacle {
        Some(_) => (None, None),
        None => tokio::join!(
            ask(&state, &cluster, CountNodes {}),
            ask(&state, &cluster, FailingBalancersQuery {})
        ),
    };
    let pools = state.db.pools(cluster.id, "", MAX_POOLS).await?;
    let pool_problems = pools.iter().filter_map(pool_problem).collect();
    let balancer_problems = match failing_balancers {
        Some(failing) => Some(balancer_problems(&state, &ctx, failing).await?),
        None => None,
    };

    let operation = match cluster.operation {
        Some(id) => state.db.operation(ctx.organization.id, id).await?.map(|row| row.operation),
        None => None,
    };
    let healthy =
        cluster.cells.iter().filter(|cell| state.observed.outage(cluster.id, **cell).is_none()).count();

    let row = state.db.cluster_row(cluster.id).await?;
    let is_confirmed = row.is_some_and(|row| row.assigned_generation >= row.generation);

    let conditions = vec![
        condition("Available", Some(obstacle.is_none()), obstacle),
        condition(
            "ReplicasHealthy",
            Some(healthy >= usize::from(cluster.replicas)),
            Some(format!("{healthy} of {} replicas are healthy", cluster.replicas)),
        ),
        condition(
            "NodesReady",
            nodes.map(|nodes| nodes.ready == nodes.total),
            nodes.map(|nodes| format!("{} of {} nodes are Ready", nodes.ready, nodes.total)),
        ),
        health("NodePoolsHealthy", Some(pool_problems)),
        health("LoadBalancersHealthy", balancer_problems),
        condition(
            "Progressing",
            Some(operation.is_some()),
            operation.map(|running| {
                format!("{} is at {}%: {}", running.kind.as_str(), running.progress, running.message)
            }),
        ),
        condition(
            "Quarantined",
            Some(cluster.quarantine.is_some()),
            cluster.quarantine.as_ref().map(fleet_model::Quarantine::reason),
        ),
        condition(
            "ChangesConfirmed",
            Some(is_confirmed),
            (!is_confirmed).then(|| "a replica has not confirmed the latest change or revocation".to_owned()),
        ),
    ];

    let (endpoint, tls_server_name) = endpoint(&state, cluster);
    Ok(Json(ClusterStatus {
        endpoint,
        tls_server_name,
        zones: zones.into_iter().collect(),
        nodes,
        conditions,
        caller_namespaces,
    }))
}

/// Returns the URL of the cluster's kubeconfigs, and the TLS server name if the URL does not work without it.
fn endpoint(state: &LifecycleState, cluster: Cluster) -> (Option<String>, Option<String>) {
    let Some(gateway) = state.config.gateway_addresses.first().filter(|_| cluster.endpoint.is_none()) else {
        return (cluster.endpoint, None);
    };
    let address = names::address_for_client(state, cluster.id, *gateway);
    (Some(format!("https://{address}")), (address == *gateway).then_some(cluster.server_name))
}

async fn ask<T, Q: ClusterQuery<Response = Option<T>>>(
    state: &LifecycleState,
    cluster: &Cluster,
    query: Q,
) -> Option<T> {
    tokio::time::timeout(QUERY_TIMEOUT, cell_calls::query(state, cluster, &query)).await.ok()?.ok()?
}

/// Returns a message if the pool has failed, or cannot make progress. A rolling replacement is no problem.
fn pool_problem(pool: &NodePool) -> Option<String> {
    let blocker = pool.conditions.iter().find(|condition| condition.kind != "RollingUpdate");
    let failed = pool.machines.iter().find(|machine| machine.state == MachineState::Failed);
    let reason = match (blocker, failed) {
        (Some(condition), _) => condition.message.clone(),
        (None, Some(machine)) => format!("machine {} has failed", machine.name),
        (None, None) if pool.state == NodePoolState::Failed => pool.message.clone().unwrap_or_default(),
        (None, None) => return None,
    };
    Some(format!("node pool {}: {reason}", pool.name))
}

/// Describes the failing load balancers in the caller's namespaces. A caller who may not read Services learns no names.
async fn balancer_problems(
    state: &LifecycleState,
    ctx: &ClusterContext,
    mut failing: Vec<FailingBalancer>,
) -> ApiResult<Vec<String>> {
    if let AccessScope::Namespaces(names) = ctx.scope() {
        failing.retain(|balancer| {
            balancer.service.split_once('/').is_some_and(|(name, _)| names.contains(name))
        });
    }
    if failing.is_empty() {
        return Ok(Vec::new());
    }

    let data_access = require_data_access(state, &ctx.caller, &ctx.organization, &ctx.cluster).await;
    if !permissions::is_allowed(data_access)? {
        return Ok(vec![format!("failing load balancers: {}", failing.len())]);
    }
    let describe = |balancer: FailingBalancer| format!("Service {}: {}", balancer.service, balancer.message);
    Ok(failing.into_iter().map(describe).collect())
}

/// Returns a condition that holds if there are no `problems`, and is unknown without the list.
fn health(kind: &str, problems: Option<Vec<String>>) -> ClusterCondition {
    let holds = problems.as_ref().map(Vec::is_empty);
    let mut problems = problems.unwrap_or_default();
    if problems.len() > MAX_CULPRITS {
        let others = problems.split_off(MAX_CULPRITS).len();
        problems.push(format!("and {others} more"));
    }
    condition(kind, holds, Some(problems.join("; ")))
}

fn condition(kind: &str, holds: Option<bool>, message: Option<String>) -> ClusterCondition {
    let status = holds.map_or("Unknown", |holds| if holds { "True" } else { "False" });
    ClusterCondition {
        kind: kind.to_owned(),
        status: status.to_owned(),
        message: message.unwrap_or_default(),
    }
}
