//! Backup endpoints: restore points, restores, forks and undeletes.

use base_ids::Slug;
use fleet_model::ClusterRef;
use fleet_model::backup::{
    BackupVerification, CreateFork, Fork, RestoreCluster, RestorePoint, RestorePoints, RestorePreview,
    RestoreResult, RestoreTarget, Undelete,
};

use crate::lifecycle::cluster_path;
use crate::{ManagerClient, Result, encode_segment};

/// The result of a restore, or its operation if it is still running.
#[derive(serde::Deserialize)]
#[serde(untagged)]
enum RestoreResponse {
    Finished(RestoreResult),
    Running { id: base_ids::OperationId },
}

impl ManagerClient {
    /// Lists the time ranges that the cluster's backup covers.
    pub async fn restore_points(&self, org: &Slug, cluster: impl Into<ClusterRef>) -> Result<RestorePoints> {
        self.get(&format!("{}/restore-points", cluster_path(org, cluster))).await
    }
    /// Resolves `point` to a state in the backup, after reading all of it to verify its integrity.
    pub async fn restore_point(
        &self,
        org: &Slug,
        cluster: impl Into<ClusterRef>,
        point: RestoreTarget,
    ) -> Result<RestorePoint> {
        self.get(&format!(
            "{}/restore-points/{}",
            cluster_path(org, cluster),
            encode_segment(&point.to_string())
        ))
        .await
    }
    /// Shows what [`ManagerClient::restore`] would do, without changing anything.
    pub async fn preview_restore(
        &self,
        org: &Slug,
        cluster: impl Into<ClusterRef>,
        request: &RestoreCluster,
    ) -> Result<RestorePreview> {
        let RestoreCluster { point, with_rbac, replace_lost_volumes } = request;
        let query = format!("point={}&with_rbac={with_rbac}", encode_segment(&point.to_string()));
        self.preview(&cluster_path(org, cluster), "restore", &query, *replace_lost_volumes).await
    }
    /// Shows what [`ManagerClient::undelete`] would do, without changing anything.
    pub async fn preview_undelete(
        &self,
        org: &Slug,
        cluster: impl Into<ClusterRef>,
        request: &Undelete,
    ) -> Result<RestorePreview> {
        let Undelete { resource, namespace, name, replace_lost_volumes } = request;
        let mut query = format!("resource={}&name={}", encode_segment(resource), encode_segment(name));
        query.extend(namespace.iter().map(|namespace| format!("&namespace={}", encode_segment(namespace))));
        self.preview(&cluster_path(org, cluster), "undelete", &query, *replace_lost_volumes).await
    }
    /// Shows what a fork of `source` at `point` would lack, and what would run a second time in it.
    pub async fn preview_fork(
        &self,
        org: &Slug,
        source: impl Into<ClusterRef>,
        point: RestoreTarget,
        replace_lost_volumes: bool,
    ) -> Result<RestorePreview> {
        let query = format!("point={}", encode_segment(&point.to_string()));
        self.preview(&cluster_path(org, source), "fork", &query, replace_lost_volumes).await
    }
    async fn preview(
        &self,
        cluster_path: &str,
        action: &str,
        query: &str,
        replace_lost_volumes: bool,
    ) -> Result<RestorePreview> {
        self.get(&format!(
            "{cluster_path}/{action}-preview?{query}&replace_lost_volumes={replace_lost_volumes}"
        ))
        .await
    }
    /// Restores the cluster in place. The restore is complete and durable when this returns.
    pub async fn restore(
        &self,
        org: &Slug,
        cluster: impl Into<ClusterRef>,
        request: &RestoreCluster,
    ) -> Result<RestoreResult> {
        self.run_restore(&cluster_path(org, cluster), "restore", request).await
    }
    /// Restores a deleted Kubernetes object. The change is complete and durable when this returns.
    pub async fn undelete(
        &self,
        org: &Slug,
        cluster: impl Into<ClusterRef>,
        request: &Undelete,
    ) -> Result<RestoreResult> {
        self.run_restore(&cluster_path(org, cluster), "undelete", request).await
    }
    async fn run_restore(
        &self,
        cluster_path: &str,
        action: &str,
        request: &impl serde::Serialize,
    ) -> Result<RestoreResult> {
        let mut response: RestoreResponse =
            self.post(&format!("{cluster_path}/{action}"), Some(request)).await?;
        loop {
            // The manager waits for the result, so this needs no delay.
            response = match response {
                RestoreResponse::Finished(result) => return Ok(result),
                RestoreResponse::Running { id } => self.get(&format!("{cluster_path}/restores/{id}")).await?,
            };
        }
    }
    /// Restores the next sample of the fleet's backups in memory, and those that failed before. Operator only.
    pub async fn verify_backups(&self) -> Result<BackupVerification> {
        self.post("/api/v1/fleet/verify-backups", None::<&()>).await
    }
    /// Creates a new cluster from a backup. Like any new cluster, a large fork may still be `creating` when
    /// this returns.
    pub async fn fork(&self, org: &Slug, request: &CreateFork) -> Result<Fork> {
        self.post(&format!("/api/v1/organizations/{org}/forks"), Some(request)).await
    }
}
