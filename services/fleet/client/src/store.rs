//! Quotas and keys of clusters' stores.

use base_ids::Slug;
use fleet_model::ClusterRef;
use fleet_model::store::{KeysRewrapped, KeysRotated, RewrapKeys, StoreStatus, UpdateStore};

use crate::lifecycle::at;
use crate::{Client, ClientError};

type Result<T> = std::result::Result<T, ClientError>;

impl Client {
    /// Usage, quota and alarms.
    pub async fn store(&self, org: &Slug, cluster: impl Into<ClusterRef>) -> Result<StoreStatus> {
        self.get(&format!("{}/store", at(org, cluster))).await
    }

    /// Sets the quota; for the provider alone.
    pub async fn update_store(
        &self,
        org: &Slug,
        cluster: impl Into<ClusterRef>,
        change: &UpdateStore,
    ) -> Result<StoreStatus> {
        self.patch(&format!("{}/store", at(org, cluster)), change).await
    }

    /// Gives every replica a new data key; for the provider alone.
    pub async fn rotate_data_keys(&self, org: &Slug, cluster: impl Into<ClusterRef>) -> Result<KeysRotated> {
        self.post(&format!("{}/store/rotate-key", at(org, cluster)), None::<&()>).await
    }

    /// Has a cell wrap all its data keys with the provider's newest key, in as many steps as that takes.
    pub async fn rewrap_keys(&self, cell: &Slug) -> Result<KeysRewrapped> {
        let (mut all, mut request) = (KeysRewrapped::default(), RewrapKeys::default());
        loop {
            let step: KeysRewrapped =
                self.post(&format!("/api/v1/cells/{cell}/rewrap"), Some(&request)).await?;
            all.rewrapped += step.rewrapped;
            all.current += step.current;
            all.problems.extend(step.problems);
            request.after = step.continue_after;
            if request.after.is_none() {
                return Ok(all);
            }
        }
    }
}
