//! Gives `cell-backup` access to the cell's replicas.

use std::sync::Arc;

use base_ids::ClusterId;
use cell_backup::{CellReplicas, DestinationId, OpenCluster};
use futures::future::BoxFuture;
use store_mvcc::Revision;

use crate::state::CellState;

pub(crate) struct BackupReplicas(pub(crate) Arc<CellState>);

impl CellReplicas for BackupReplicas {
    fn stored_clusters(&self) -> Vec<ClusterId> {
        self.0.host.tenants()
    }

    fn open_clusters(&self) -> Vec<Arc<dyn OpenCluster>> {
        // The canary has nothing that is worth a backup.
        self.0.replicas.select(|id, replica| {
            Some(replica.state.open().filter(|_| !id.is_canary())?.clone() as Arc<dyn OpenCluster>)
        })
    }

    fn cluster(&self, id: ClusterId) -> Option<Arc<dyn OpenCluster>> {
        Some(self.0.cluster(id)?)
    }

    fn get_or_wake(&self, id: ClusterId) -> BoxFuture<'_, Option<Arc<dyn OpenCluster>>> {
        Box::pin(async move { Some(self.0.get_or_wake(id).await.ok()?? as Arc<dyn OpenCluster>) })
    }

    fn is_hibernated(&self, id: ClusterId) -> bool {
        self.0.is_hibernated(id)
    }

    fn hibernated_with_backup(&self, destination: DestinationId) -> Vec<(ClusterId, Revision)> {
        self.0.replicas.select(|id, replica| {
            let cluster = replica.state.hibernated().filter(|_| !id.is_canary())?;
            (cluster.backed_up_to() == Some(destination)).then(|| (id, cluster.backup_revision()))
        })
    }

    fn hibernated_without_backup(&self, destination: DestinationId) -> Vec<ClusterId> {
        self.0.replicas.ids_where(|state| {
            state.hibernated().is_some_and(|cluster| cluster.backed_up_to() != Some(destination))
        })
    }
}
