//! Counts a cluster's nodes for its status.

use api_machinery::Gvr;
use fleet_model::cluster_status::ClusterNodeCounts;
use tenant_client::ListOptions;
use tonic::Status;

use crate::rpc::service::{CellService, parse_cluster_id};

/// Handles `CountNodes`.
pub(crate) async fn count(service: &CellService, id: &str) -> Result<Option<ClusterNodeCounts>, Status> {
    let cell = &service.0;
    let id = parse_cluster_id(id)?;
    let Some(hosted) = cell.cluster(id).filter(|_| !cell.is_quarantined(id)) else { return Ok(None) };
    let api = hosted.manager_client();
    let list = async {
        let nodes = api.list(&Gvr::core("nodes"), ListOptions::default()).await.ok()?.items;
        let mut counts = ClusterNodeCounts::default();
        for node in nodes {
            let conditions = node.field("status.conditions").unwrap_or_default();
            let is_ready = conditions.as_array().is_some_and(|all| {
                all.iter().any(|condition| condition["type"] == "Ready" && condition["status"] == "True")
            });
            counts.total += 1;
            counts.ready += u32::from(is_ready);
            tokio::task::coop::consume_budget().await;
        }
        Some(counts)
    };
    Ok(hosted.frontend.run("counting nodes", list).await)
}
