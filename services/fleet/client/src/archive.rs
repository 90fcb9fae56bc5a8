//! A cluster's history: restore points, restores, forks, undone deletions.

use base_ids::Slug;
use fleet_model::ClusterRef;
use fleet_model::archive::{
    CreateFork, Fork, Point, RestoreCluster, RestorePoint, RestorePoints, Restored, Undelete,
};

use crate::lifecycle::at;
use crate::{Client, ClientError, segment};

type Result<T> = std::result::Result<T, ClientError>;

impl Client {
    /// What the cluster's archive holds.
    pub async fn restore_points(&self, org: &Slug, cluster: impl Into<ClusterRef>) -> Result<RestorePoints> {
        self.get(&format!("{}/restore-points", at(org, cluster))).await
    }
    /// The state that `point` names, after all of it was read and found whole.
    pub async fn restore_point(
        &self,
        org: &Slug,
        cluster: impl Into<ClusterRef>,
        point: Point,
    ) -> Result<RestorePoint> {
        self.get(&format!("{}/restore-points/{}", at(org, cluster), segment(&point.to_string()))).await
    }
    /// Done and durable when it returns.
    pub async fn restore(
        &self,
        org: &Slug,
        cluster: impl Into<ClusterRef>,
        request: &RestoreCluster,
    ) -> Result<Restored> {
        self.post(&format!("{}/restore", at(org, cluster)), Some(request)).await
    }
    /// Done and durable when it returns.
    pub async fn undelete(
        &self,
        org: &Slug,
        cluster: impl Into<ClusterRef>,
        request: &Undelete,
    ) -> Result<Restored> {
        self.post(&format!("{}/undelete", at(org, cluster)), Some(request)).await
    }
    /// A large one may still be `creating` when this returns, as any new cluster.
    pub async fn fork(&self, org: &Slug, request: &CreateFork) -> Result<Fork> {
        self.post(&format!("/api/v1/organizations/{org}/forks"), Some(request)).await
    }
}
