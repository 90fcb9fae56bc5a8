//! Endpoints for cloud accounts, providers, and the resources that outlive their clusters.

use base_ids::Slug;
use fleet_model::Page;
use fleet_model::cloud::{
    CloudAccount, CloudAccountCheck, CloudAccountSetup, CloudOrphanDeletion, CloudProviderAccess, CloudSweep,
    DeleteCloudOrphans, RetainedVolume,
};
use serde_json::{Value, json};

use crate::{ManagerClient, Result, encode_segment};

impl ManagerClient {
    pub async fn cloud_account_setup(&self, org: &Slug) -> Result<CloudAccountSetup> {
        self.get(&format!("/api/v1/organizations/{org}/cloud-account-setup")).await
    }
    pub async fn cloud_accounts(&self, org: &Slug) -> Result<Vec<CloudAccount>> {
        self.all_pages(&format!("/api/v1/organizations/{org}/cloud-accounts")).await
    }
    pub async fn cloud_account(&self, org: &Slug, provider: &Slug) -> Result<CloudAccount> {
        self.get(&format!("/api/v1/organizations/{org}/cloud-accounts/{provider}")).await
    }
    /// Patches or creates the organization's account at a provider.
    pub async fn set_cloud_account(&self, org: &Slug, provider: &Slug, patch: Value) -> Result<CloudAccount> {
        self.upsert(&format!("/api/v1/organizations/{org}/cloud-accounts"), provider, patch).await
    }
    pub async fn check_cloud_account(&self, org: &Slug, provider: &Slug) -> Result<CloudAccountCheck> {
        self.post(&format!("/api/v1/organizations/{org}/cloud-accounts/{provider}/check"), None::<&()>).await
    }
    pub async fn delete_cloud_account(&self, org: &Slug, provider: &Slug) -> Result<()> {
        self.delete(&format!("/api/v1/organizations/{org}/cloud-accounts/{provider}")).await
    }

    pub async fn provider_access(&self) -> Result<Vec<CloudProviderAccess>> {
        self.all_pages("/api/v1/fleet/cloud-providers").await
    }
    /// Sets the organizations that may use a provider. `None` allows all.
    pub async fn set_provider_access(
        &self,
        provider: &Slug,
        organizations: Option<Vec<Slug>>,
    ) -> Result<CloudProviderAccess> {
        self.upsert("/api/v1/fleet/cloud-providers", provider, json!({"organizations": organizations})).await
    }
    pub async fn cloud_orphans(&self) -> Result<CloudSweep> {
        self.get("/api/v1/fleet/cloud-orphans").await
    }
    pub async fn delete_cloud_orphans(
        &self,
        request: &DeleteCloudOrphans,
    ) -> Result<Page<CloudOrphanDeletion>> {
        self.post("/api/v1/fleet/cloud-orphans/deletions", Some(request)).await
    }

    pub async fn retained_volumes(&self, org: &Slug) -> Result<Vec<RetainedVolume>> {
        self.all_pages(&format!("/api/v1/organizations/{org}/retained-volumes")).await
    }
    pub async fn delete_retained_volume(&self, org: &Slug, provider: &str, id: &str) -> Result<()> {
        let item = format!("{}/{}", encode_segment(provider), encode_segment(id));
        self.delete(&format!("/api/v1/organizations/{org}/retained-volumes/{item}")).await
    }
    /// Gives the admins notice that the operator may delete their retained volumes.
    pub async fn notify_retained_volumes(&self, org: &Slug) -> Result<Page<RetainedVolume>> {
        self.post(&format!("/api/v1/organizations/{org}/retained-volume-notices"), None::<&()>).await
    }
}
