//! Finds the cluster that a request of the manager names.

use std::sync::Arc;

use base_ids::ClusterId;
use tonic::Status;

use crate::cluster::hosted::HostedCluster;
use crate::error::to_status;
use crate::lifecycle::backups::BackupReplicas;
use crate::replicas::state::ReplicaState;
use crate::state::{CellState, QUARANTINE_MESSAGE};

pub(crate) struct CellService(pub(crate) Arc<CellState>);

impl CellService {
    pub(crate) fn replicas(&self) -> BackupReplicas {
        BackupReplicas(self.0.clone())
    }

    /// Returns the cluster, after waking it if it is hibernated.
    pub(crate) async fn hosted(&self, id: &str) -> Result<Arc<HostedCluster>, Status> {
        let id = parse_cluster_id(id)?;
        if let Some((hosted, _)) = self.0.enter(id) {
            return Ok(hosted);
        }

        let woken = self.0.unless_stalled(async { self.0.get_or_wake(id).await.map_err(to_status) });
        woken.await?.ok_or_else(|| match self.0.replicas.state(id) {
            ReplicaState::Damaged { status, .. } => status,
            ReplicaState::AwaitingKey { message, .. } => crate::error::key_unavailable_status(message),
            _ => Status::not_found("this cell does not serve that cluster"),
        })
    }

    /// Like `hosted`, for a request that reads or writes the cluster's objects. Refuses a quarantined cluster.
    pub(crate) async fn served(&self, id: &str) -> Result<Arc<HostedCluster>, Status> {
        let hosted = self.hosted(id).await?;
        if self.0.is_quarantined(hosted.id()) {
            return Err(Status::unavailable(QUARANTINE_MESSAGE));
        }
        Ok(hosted)
    }
}

/// Parses the ID of the cluster that a call is about, and adds it to the call's log lines and trace.
pub(crate) fn parse_cluster_id(text: &str) -> Result<ClusterId, Status> {
    parse_cursor(text).inspect(|id| base_telemetry::record_cluster(*id))
}

/// Parses the ID after which a call about many clusters continues.
pub(crate) fn parse_cursor(text: &str) -> Result<ClusterId, Status> {
    text.parse().map_err(|error: base_ids::ParseIdError| Status::invalid_argument(error.to_string()))
}
