//! Endpoints for clusters' usage, quotas and encryption keys.

use base_ids::Slug;
use fleet_model::ClusterRef;
use fleet_model::store::{RewrapKeys, RewrapKeysResult, RotateKeyResult, StorageStatus, UpdateStorage};
use fleet_model::usage::ClusterUsage;

use crate::lifecycle::cluster_path;
use crate::{ManagerClient, Result};

impl ManagerClient {
    /// Returns the cluster's limits, usage and heaviest clients. It does not wake a hibernated cluster.
    pub async fn cluster_usage(&self, org: &Slug, cluster: impl Into<ClusterRef>) -> Result<ClusterUsage> {
        self.get(&format!("{}/usage", cluster_path(org, cluster))).await
    }

    /// Returns the cluster's storage usage, quota and alarms.
    pub async fn store(&self, org: &Slug, cluster: impl Into<ClusterRef>) -> Result<StorageStatus> {
        self.get(&format!("{}/storage", cluster_path(org, cluster))).await
    }

    /// Sets the storage quota. Operator only.
    pub async fn update_store(
        &self,
        org: &Slug,
        cluster: impl Into<ClusterRef>,
        change: &UpdateStorage,
    ) -> Result<StorageStatus> {
        self.patch(&format!("{}/storage", cluster_path(org, cluster)), change).await
    }

    /// Gives every replica a new data key. Operator only.
    pub async fn rotate_data_keys(
        &self,
        org: &Slug,
        cluster: impl Into<ClusterRef>,
    ) -> Result<RotateKeyResult> {
        self.post(&format!("{}/storage/rotate-key", cluster_path(org, cluster)), None::<&()>).await
    }

    /// Rewraps all data keys on a cell with the newest key-encryption key, using as many requests as
    /// necessary.
    pub async fn rewrap_keys(&self, cell: &Slug) -> Result<RewrapKeysResult> {
        let mut total = RewrapKeysResult::default();
        let mut request = RewrapKeys::default();
        loop {
            let batch: RewrapKeysResult =
                self.post(&format!("/api/v1/cells/{cell}/rewrap"), Some(&request)).await?;
            total.rewrapped += batch.rewrapped;
            total.current += batch.current;
            total.problems.extend(batch.problems);
            request.after = batch.continue_after;
            if request.after.is_none() {
                return Ok(total);
            }
        }
    }
}
