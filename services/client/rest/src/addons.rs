//! Endpoints for the add-on catalog and a cluster's add-ons.

use base_ids::Slug;
use fleet_model::ClusterRef;
use fleet_model::addon::{AddonCatalogEntry, ClusterAddon, CreateClusterAddon, UpdateClusterAddon};

use crate::{ManagerClient, Result, cluster_path};

impl ManagerClient {
    pub async fn addon_catalog(&self) -> Result<Vec<AddonCatalogEntry>> {
        self.all_pages("/api/v1/addons").await
    }
    /// Lists only the catalog entries that the operator has added.
    pub async fn catalog_entries(&self) -> Result<Vec<AddonCatalogEntry>> {
        self.all_pages("/api/v1/fleet/addons").await
    }
    /// Replaces or creates a catalog entry.
    pub async fn set_catalog_entry(&self, entry: &AddonCatalogEntry) -> Result<AddonCatalogEntry> {
        self.upsert("/api/v1/fleet/addons", &entry.name, serde_json::json!(entry)).await
    }
    pub async fn delete_catalog_entry(&self, name: &Slug) -> Result<()> {
        self.delete(&format!("/api/v1/fleet/addons/{name}")).await
    }

    pub async fn addons(&self, org: &Slug, cluster: impl Into<ClusterRef>) -> Result<Vec<ClusterAddon>> {
        self.all_pages(&format!("{}/addons", cluster_path(org, cluster))).await
    }
    pub async fn addon(
        &self,
        org: &Slug,
        cluster: impl Into<ClusterRef>,
        name: &Slug,
    ) -> Result<ClusterAddon> {
        self.get(&format!("{}/addons/{name}", cluster_path(org, cluster))).await
    }
    pub async fn create_addon(
        &self,
        org: &Slug,
        cluster: impl Into<ClusterRef>,
        request: &CreateClusterAddon,
    ) -> Result<ClusterAddon> {
        self.post(&format!("{}/addons", cluster_path(org, cluster)), Some(request)).await
    }
    pub async fn update_addon(
        &self,
        org: &Slug,
        cluster: impl Into<ClusterRef>,
        name: &Slug,
        patch: &UpdateClusterAddon,
    ) -> Result<ClusterAddon> {
        self.patch(&format!("{}/addons/{name}", cluster_path(org, cluster)), patch).await
    }
    pub async fn delete_addon(&self, org: &Slug, cluster: impl Into<ClusterRef>, name: &Slug) -> Result<()> {
        self.delete(&format!("{}/addons/{name}", cluster_path(org, cluster))).await
    }
}
