//! The parts of a cell that backups need. The cell implements the traits.

use std::sync::Arc;

use base_fair_cpu::TenantShare;
use base_ids::{CellId, ClusterId};
use futures::future::BoxFuture;
use store_mvcc::Revision;
use store_raft::RaftGroup;
use tenant_admission::AdmissionSettings;
use tenant_apiserver::{ControlPlane, SharedAccess};

use crate::{ClusterBackupState, DestinationId, HistoryConflict};

/// A value that has its effect until it is dropped.
pub type ClusterGuard<'a> = Box<dyn Send + 'a>;

/// A cluster whose replica on this cell is open.
pub trait OpenCluster: Send + Sync {
    fn id(&self) -> ClusterId;
    fn group(&self) -> &RaftGroup;
    fn plane(&self) -> &Arc<ControlPlane>;
    /// Returns the settings with which the cluster's API server admits requests.
    fn admission_settings(&self) -> Option<Arc<AdmissionSettings>> {
        self.plane().registry().applied_admission_settings()
    }
    fn backup(&self) -> &Arc<ClusterBackupState>;
    /// Returns the share to which the cluster's CPU time and memory are charged.
    fn share(&self) -> &TenantShare;
    /// Returns the plan's limit on the size of the cluster's backup.
    fn max_backup_bytes(&self) -> u64;
    /// Returns the limit on the total size of the cluster's volumes and snapshots, if it has one.
    fn volume_quota_gib(&self) -> Option<u32>;
    /// Returns the namespace of each of the cluster's links.
    fn link_namespaces(&self) -> Vec<String>;
    /// Returns true if a pod may be paused to take snapshots of its volumes.
    fn may_pause_writes(&self) -> bool;
    /// Returns true if the cluster is quarantined, so that its objects must not be interpreted.
    fn is_store_only(&self) -> bool;
    /// Tells the cell that a flush has found another history in the backup.
    fn record_conflict(&self, conflict: HistoryConflict);
    fn is_manually_hibernated(&self) -> bool;
    /// Returns the access that the cluster's access entries give `user`, with the times at which it began.
    fn shared_access(&self, user: &str) -> Vec<SharedAccess>;
    /// Prevents automatic hibernation.
    fn keep_awake(&self) -> ClusterGuard<'static>;
    /// Excuses the memory use of a restore, which holds a past state beside the current one.
    fn begin_backup_read(&self) -> ClusterGuard<'_>;
}

/// The replicas of a cell.
pub trait CellReplicas: Send + Sync {
    /// Returns the clusters that have data on the cell's disk.
    fn stored_clusters(&self) -> Vec<ClusterId>;
    fn open_clusters(&self) -> Vec<Arc<dyn OpenCluster>>;
    /// Returns the cluster if it is open.
    fn cluster(&self, id: ClusterId) -> Option<Arc<dyn OpenCluster>>;
    /// Returns the cluster, after waking it if it is hibernated. A failure is logged, and gives `None`.
    fn get_or_wake(&self, id: ClusterId) -> BoxFuture<'_, Option<Arc<dyn OpenCluster>>>;
    fn is_hibernated(&self, id: ClusterId) -> bool;
    /// Returns the hibernated clusters that were backed up to `destination`, each with its [`crate::required_revision`].
    fn hibernated_with_backup(&self, destination: DestinationId) -> Vec<(ClusterId, Revision)>;
    /// Returns the hibernated clusters whose state is not known to be at `destination`.
    fn hibernated_without_backup(&self, destination: DestinationId) -> Vec<ClusterId>;
}

/// The other cells, as this one sees them.
pub trait PeerCells: Send + Sync {
    /// Returns true if the cell, which may be this one, is reachable over a healthy link and has a working disk.
    fn is_working(&self, cell: CellId) -> bool;
    /// Asks a cell to store its queued audit events of a cluster, and waits for that. Does nothing for this cell, or
    /// for one that is down.
    fn flush_audit(&self, cell: CellId, cluster: ClusterId) -> BoxFuture<'_, ()>;
}

pub(crate) fn is_leader(hosted: &dyn OpenCluster) -> bool {
    hosted.group().leader_term().is_some()
}
