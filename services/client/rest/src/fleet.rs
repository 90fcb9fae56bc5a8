//! Endpoints for the fleet's safeguards and shards.

use base_ids::Slug;
use fleet_model::clock::ConfirmClock;
use fleet_model::safeguards::{ApplyBrake, Brake, EnforcedSafeguards};
use fleet_model::shard::{MoveOrganization, OrganizationShard, ShardInfo, ShardName};
use serde_json::Value;

use crate::{ManagerClient, Result};

impl ManagerClient {
    pub async fn apply_brake(&self, reason: String) -> Result<Brake> {
        self.post("/api/v1/fleet/brake", Some(&ApplyBrake { reason })).await
    }
    pub async fn release_brake(&self) -> Result<()> {
        self.delete("/api/v1/fleet/brake").await
    }
    pub async fn confirm_clock(&self, request: &ConfirmClock) -> Result<ConfirmClock> {
        self.post("/api/v1/fleet/confirm-clock", Some(request)).await
    }
    pub async fn update_safeguards(&self, patch: &Value) -> Result<EnforcedSafeguards> {
        self.patch("/api/v1/fleet/safeguards", patch).await
    }

    pub async fn shards(&self) -> Result<Vec<ShardInfo>> {
        self.all_pages("/api/v1/fleet/shards").await
    }
    pub async fn organization_shard(&self, org: &Slug) -> Result<OrganizationShard> {
        self.get(&format!("/api/v1/organizations/{org}/shard")).await
    }
    /// Starts moving an organization. [`ManagerClient::organization_shard`] shows the progress.
    pub async fn move_organization(&self, org: &Slug, shard: ShardName) -> Result<OrganizationShard> {
        self.post(&format!("/api/v1/organizations/{org}/move"), Some(&MoveOrganization { shard })).await
    }
}
