//! Endpoints for plans, prices, subscriptions and statements. A month has the form `2026-11`.

use base_ids::Slug;
use fleet_model::ClusterRef;
use fleet_model::billing::{BillingStatement, ClusterAvailability, CostEstimate, CreateEstimate};
use fleet_model::plan::{BillingPlan, OrganizationQuota, Subscription};
use serde_json::Value;

use crate::{ManagerClient, Result, cluster_path, encode_segment, with_query};

impl ManagerClient {
    pub async fn plans(&self) -> Result<Vec<BillingPlan>> {
        self.all_pages("/api/v1/fleet/plans").await
    }
    /// Patches or creates a plan.
    pub async fn set_plan(&self, name: &Slug, patch: Value) -> Result<BillingPlan> {
        self.upsert("/api/v1/fleet/plans", name, patch).await
    }
    pub async fn delete_plan(&self, name: &Slug) -> Result<()> {
        self.delete(&format!("/api/v1/fleet/plans/{name}")).await
    }
    pub async fn prices(&self) -> Result<Value> {
        self.get("/api/v1/fleet/prices").await
    }
    pub async fn update_prices(&self, patch: &Value) -> Result<Value> {
        self.patch("/api/v1/fleet/prices", patch).await
    }

    pub async fn subscription(&self, org: &Slug) -> Result<Subscription> {
        self.get(&format!("/api/v1/organizations/{org}/subscription")).await
    }
    pub async fn update_subscription(&self, org: &Slug, patch: &Value) -> Result<Subscription> {
        self.patch(&format!("/api/v1/organizations/{org}/subscription"), patch).await
    }
    pub async fn quotas(&self, org: &Slug) -> Result<Vec<OrganizationQuota>> {
        self.all_pages(&format!("/api/v1/organizations/{org}/quotas")).await
    }
    pub async fn estimate(&self, org: &Slug, request: &CreateEstimate) -> Result<CostEstimate> {
        self.post(&format!("/api/v1/organizations/{org}/estimates"), Some(request)).await
    }
    pub async fn statement(
        &self,
        org: &Slug,
        month: &str,
        day: Option<u8>,
        hourly: bool,
    ) -> Result<BillingStatement> {
        let month = encode_segment(month);
        let day = day.map(|day| format!("&day={day}")).unwrap_or_default();
        self.get(&format!("/api/v1/organizations/{org}/statements/{month}?hourly={hourly}{day}")).await
    }
    pub async fn availability(
        &self,
        org: &Slug,
        cluster: impl Into<ClusterRef>,
        month: Option<String>,
    ) -> Result<ClusterAvailability> {
        let path = format!("{}/availability", cluster_path(org, cluster));
        self.get(&with_query(&path, &[("month", month)])).await
    }
}
