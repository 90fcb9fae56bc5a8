//! Counts a cluster's nodes for its status.

use fleet_model::cluster_status::ClusterNodeCounts;
use tonic::Status;

use crate::cluster::nodes;
use crate::rpc::service::{CellService, parse_cluster_id};

/// Handles `CountNodes`.
pub(crate) async fn count(service: &CellService, id: &str) -> Result<Option<ClusterNodeCounts>, Status> {
    let cell = &service.0;
    let id = parse_cluster_id(id)?;
    let Some(hosted) = cell.cluster(id).filter(|_| !cell.is_quarantined(id)) else { return Ok(None) };
    Ok(nodes::count(&hosted).await)
}
