//! Queries for plans, and for the counts of small resources that a plan limits.
//!
//! Not here: subscriptions, and the check of a limit in the transaction that adds (`quotas`).

use base_clock::Timestamp;
use base_ids::OrgId;
use fleet_model::plan::{BillingPlan, OrganizationUsage};
use fleet_model::sso::ServiceAccount;
use serde::{Deserialize, Serialize};

use super::documents::put_document;
use super::{DbError, DbTransaction, Document, DocumentOwner, ManagerDb, from_row, sql};

/// A share of the backup space that an organization's clusters keep for some time after it was lowered.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct FormerBackupShare {
    /// `None` if there was no limit.
    pub mib: Option<u32>,
    pub until: Timestamp,
}

impl Document for FormerBackupShare {
    const KIND: &'static str = "former backup share";
    /// Only an operator lowers a limit, so this bounds only one read.
    const MAX_PER_OWNER: i64 = 1000;
}

#[derive(Default)]
struct ResourceCounts {
    dedicated_cells: u64,
    members: u64,
    api_tokens: u64,
    service_accounts: u64,
    links: u64,
    public_links: u64,
}

from_row!(ResourceCounts { dedicated_cells, members, api_tokens, service_accounts, links, public_links });

impl ManagerDb {
    /// Returns a built-in or stored plan, with the limits that apply.
    pub async fn plan(&self, name: &str) -> Result<Option<BillingPlan>, DbError> {
        let stored = self.document::<BillingPlan>(DocumentOwner::Fleet, name).await?;
        Ok(BillingPlan::effective(name, stored.map(|row| row.value)))
    }

    /// Fails with [`DbError::Constraint`] if the organization is gone.
    pub async fn keep_backup_share(
        &self,
        organization: OrgId,
        share: FormerBackupShare,
    ) -> Result<(), DbError> {
        let name = format!("{}-{}", share.until.as_second(), share.mib.unwrap_or_default());
        self.run(put_document(DocumentOwner::Organization(organization), &name, &share)).await.map(drop)
    }

    /// Returns the share of the backup space that applies, given that of the organization's plan. `None` is no limit.
    pub async fn backup_share(
        &self,
        organization: OrgId,
        of_plan: Option<u32>,
    ) -> Result<Option<u32>, DbError> {
        let Some(of_plan) = of_plan else { return Ok(None) };
        let owner = DocumentOwner::Organization(organization);
        let former = self.documents::<FormerBackupShare>(owner, "", FormerBackupShare::MAX_PER_OWNER).await?;
        Ok(former.iter().try_fold(of_plan, |largest, row| Some(largest.max(row.value.mib?))))
    }

    /// Returns the limit `dedicated_cells` of the organization's plan.
    pub async fn dedicated_cell_limit(&self, organization: OrgId) -> Result<Option<u32>, DbError> {
        let subscription = self.subscription(organization).await?;
        Ok(self.plan_limits(&subscription).await?.dedicated_cells)
    }
}

/// Adds the organization's dedicated cells, members, API tokens, service accounts and links to `usage`.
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
         (SELECT COUNT(*) FROM documents WHERE kind = $2 AND owner = $1) AS service_accounts,
         COUNT(*) AS links, CAST(COALESCE(SUM(l.is_public), 0) AS BIGINT) AS public_links
         FROM links l JOIN clusters c ON c.id = l.cluster_id
         WHERE c.organization_id = $1 AND c.state <> 'deleting' AND c.deleted_ms IS NULL");
    let counts: ResourceCounts =
        tx.one(select.bind(organization).bind(ServiceAccount::KIND)).await?.unwrap_or_default();

    usage.dedicated_cells = counts.dedicated_cells;
    usage.members = counts.members;
    usage.api_tokens = counts.api_tokens;
    usage.service_accounts = counts.service_accounts;
    usage.links = counts.links;
    usage.public_links = counts.public_links;
    Ok(())
}
