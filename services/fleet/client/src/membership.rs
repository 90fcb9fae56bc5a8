//! Replicas of running clusters, and the cells that host them.

use base_ids::Slug;
use fleet_model::membership::{CellState, MoveReplica, ResizeCluster, UpdateCell};
use fleet_model::{CellInfo, ClusterRef, Operation};

use crate::lifecycle::at;
use crate::{Client, ClientError};

impl Client {
    /// Begins to give a cluster 1, 3 or 5 replicas; [`Client::finished`] waits for the end. 409 beside another change.
    pub async fn resize_cluster(
        &self,
        org: &Slug,
        cluster: impl Into<ClusterRef>,
        replicas: u8,
    ) -> Result<Operation, ClientError> {
        self.post(&format!("{}/resize", at(org, cluster)), Some(&ResizeCluster { replicas })).await
    }

    /// Begins to move one replica to another cell. For the provider.
    pub async fn move_replica(
        &self,
        org: &Slug,
        cluster: impl Into<ClusterRef>,
        request: &MoveReplica,
    ) -> Result<Operation, ClientError> {
        self.post(&format!("{}/move", at(org, cluster)), Some(request)).await
    }

    /// Drains a cell, gives it up, or takes it back; [`Client::cells`] shows what is left on it. For the provider.
    pub async fn set_cell_state(&self, cell: &Slug, state: CellState) -> Result<CellInfo, ClientError> {
        self.patch(&format!("/api/v1/cells/{cell}"), &UpdateCell { state }).await
    }
}
