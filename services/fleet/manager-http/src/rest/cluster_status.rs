//! The handler for a cluster's endpoint, zones, nodes and conditions.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::extract::State;
use fleet_manager_identity::cluster_access::AccessScope;
use fleet_manager_lifecycle::{LifecycleState, cell_calls, observe};
use fleet_model::cluster_status::{ClusterCondition, ClusterNodeCounts, ClusterStatus, CountNodes};
use fleet_model::{Cluster, ClusterState};

use super::ApiResult;
use super::access::ClusterContext;

/// The status is most useful when the cluster does not respond, so it does not wait long.
const COUNT_TIMEOUT: Duration = Duration::from_secs(4);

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

    let cluster = observe::with_status(&state, ctx.cluster);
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

    let nodes = if obstacle.is_none() { count_nodes(&state, &cluster).await } else { None };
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

    let gateway = state.config.gateway_addresses.first().map(|address| format!("https://{address}"));
    Ok(Json(ClusterStatus {
        endpoint: cluster.endpoint.or(gateway),
        zones: zones.into_iter().collect(),
        nodes,
        conditions,
        caller_namespaces,
    }))
}

async fn count_nodes(state: &LifecycleState, cluster: &Cluster) -> Option<ClusterNodeCounts> {
    tokio::time::timeout(COUNT_TIMEOUT, cell_calls::query(state, cluster, &CountNodes {})).await.ok()?.ok()?
}

fn condition(kind: &str, holds: Option<bool>, message: Option<String>) -> ClusterCondition {
    let status = holds.map_or("Unknown", |holds| if holds { "True" } else { "False" });
    ClusterCondition {
        kind: kind.to_owned(),
        status: status.to_owned(),
        message: message.unwrap_or_default(),
    }
}
