//! Endpoints for the manager's backups and for disaster recovery. All are for the operator only.

use base_ids::Slug;
use fleet_model::ClusterRef;
use fleet_model::recovery::{ManagerBackup, RecoveryStatus};

use crate::lifecycle::cluster_path;
use crate::{ClientError, ManagerClient};

type Result<T> = std::result::Result<T, ClientError>;

impl ManagerClient {
    /// Writes a dump of the manager's database to the bucket now.
    pub async fn back_up_manager(&self) -> Result<ManagerBackup> {
        self.post("/api/v1/fleet/backups", None::<&()>).await
    }

    /// Returns the state of the manager's backups, and the clusters that are being restored from theirs.
    pub async fn recovery_status(&self) -> Result<RecoveryStatus> {
        self.get("/api/v1/fleet/recovery").await
    }

    /// Starts restoring a cluster whose cells are all lost. It keeps its ID, name and CA.
    pub async fn rebuild_cluster(
        &self,
        org: &Slug,
        cluster: impl Into<ClusterRef>,
    ) -> Result<RecoveryStatus> {
        self.post(&format!("{}/rebuild", cluster_path(org, cluster)), None::<&()>).await
    }
}
