//! Queries for plans, and for the counts of small resources that a plan limits.
//!
//! Not here: subscriptions, and the check of a limit in the transaction that adds (`quotas`).

use base_ids::OrgId;
use fleet_model::plan::{BillingPlan, OrganizationUsage};
use fleet_model::sso::ServiceAccount;

use super::{DbError, DbTransaction, Document, DocumentOwner, ManagerDb, from_row, sql};

#[derive(Default)]
struct ResourceCounts {
    dedicated_cells: u64,
    members: u64,
    api_tokens: u64,
    service_accounts: u64,
}

from_row!(ResourceCounts { dedicated_cells, members, api_tokens, service_accounts });

impl ManagerDb {
    /// Returns a built-in or stored plan, with the limits that apply.
    pub async fn plan(&self, name: &str) -> Result<Option<BillingPlan>, DbError> {
        let stored = self.document::<BillingPlan>(DocumentOwner::Fleet, name).await?;
        Ok(BillingPlan::effective(name, stored.map(|row| row.value)))
    }

    /// Returns the limit `dedicated_cells` of the organization's plan.
    pub async fn dedicated_cell_limit(&self, organization: OrgId) -> Result<Option<u32>, DbError> {
        let subscription = self.subscription(organization).await?;
        Ok(self.plan_limits(&subscription).await?.dedicated_cells)
    }
}

/// Adds the organization's dedicated cells, members, API tokens and service accounts to `usage`.
pub(crate) async fn count_resources(
    tx: &mut DbTransaction,
    organization: OrgId,
    usage: &mut OrganizationUsage,
) -> Result<(), DbError> {
    let select = sql("SELECT
         (SELECT CAST(COALESCE(SUM(replicas), 0) AS BIGINT) FROM clusters
          WHERE organization_id = $1 AND (isolation = 'dedicated' OR isolated = 1)
              AND state <> 'deleting' AND deleted_ms IS NULL) AS dedicated_cells,
         (SELECT COUNT(*) FROM members WHERE organization_id = $1) AS members,
         (SELECT COUNT(*) FROM api_tokens WHERE organization_id = $1 AND federated = 0) AS api_tokens,
         (SELECT COUNT(*) FROM documents WHERE kind = $2 AND owner = $1) AS service_accounts");
    let counts: ResourceCounts =
        tx.one(select.bind(organization).bind(ServiceAccount::KIND)).await?.unwrap_or_default();

    usage.dedicated_cells = counts.dedicated_cells;
    usage.members = counts.members;
    usage.api_tokens = counts.api_tokens;
    usage.service_accounts = counts.service_accounts;
    Ok(())
}
