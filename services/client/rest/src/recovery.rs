//! Endpoints for the manager's backups and for disaster recovery. All are for the operator only.

use std::time::Duration;

use base_ids::Slug;
use fleet_model::recovery::{
    ChooseReplica, ManagerBackup, QuorumRecoveryPlan, QuorumRecoveryResult, RecoverQuorum, RecoveryStatus,
};
use fleet_model::{Cluster, ClusterRef};

use crate::lifecycle::cluster_path;
use crate::{ManagerClient, Result};

/// A dump takes time in proportion to the database, in which audit events can be millions of rows.
const BACKUP_TIMEOUT: Duration = Duration::from_secs(3600);

impl ManagerClient {
    /// Writes a dump of the manager's database to the bucket now. It waits for up to an hour;
    /// [`ManagerClient::recovery_status`] shows the progress.
    pub async fn back_up_manager(&self) -> Result<ManagerBackup> {
        let client = ManagerClient { request_timeout: BACKUP_TIMEOUT, ..self.clone() };
        client.post("/api/v1/fleet/backups", None::<&()>).await
    }

    /// Returns the state of the manager's backups, and the clusters that are being restored from theirs.
    pub async fn recovery_status(&self) -> Result<RecoveryStatus> {
        self.get("/api/v1/fleet/recovery").await
    }

    /// Lists the clusters whose majority was on lost cells, and the replica from which each would continue.
    pub async fn preview_quorum_recovery(&self) -> Result<QuorumRecoveryPlan> {
        self.get("/api/v1/fleet/quorum-recovery").await
    }

    /// Continues clusters from the survivors of a preview. Writes that a survivor lacks are lost.
    pub async fn recover_quorum(&self, request: &RecoverQuorum) -> Result<QuorumRecoveryResult> {
        self.post("/api/v1/fleet/quorum-recovery", Some(request)).await
    }

    /// Continues a cluster from the state of its replicas, although its backup has another.
    pub async fn accept_cluster_state(&self, org: &Slug, cluster: impl Into<ClusterRef>) -> Result<Cluster> {
        self.post(&format!("{}/accept-state", cluster_path(org, cluster)), None::<&()>).await
    }

    /// Lets the cells erase a cluster's set-aside copies once it has left them. A deleted cluster is found by its ID.
    pub async fn dismiss_cluster_copy(&self, org: &Slug, cluster: impl Into<ClusterRef>) -> Result<Cluster> {
        self.post(&format!("{}/dismiss-copy", cluster_path(org, cluster)), None::<&()>).await
    }

    /// Continues a cluster from one of its replicas, when they differ and no state has a majority.
    pub async fn choose_cluster_replica(
        &self,
        org: &Slug,
        cluster: impl Into<ClusterRef>,
        request: &ChooseReplica,
    ) -> Result<Cluster> {
        self.post(&format!("{}/choose-replica", cluster_path(org, cluster)), Some(request)).await
    }

    /// Starts restoring a cluster whose replicas are all damaged or lost. It keeps its ID, name and CA.
    pub async fn rebuild_cluster(
        &self,
        org: &Slug,
        cluster: impl Into<ClusterRef>,
    ) -> Result<RecoveryStatus> {
        self.post(&format!("{}/rebuild", cluster_path(org, cluster)), None::<&()>).await
    }
}
