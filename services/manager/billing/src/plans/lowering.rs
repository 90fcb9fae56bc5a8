//! Guards the changes that lower an organization's limits, whether the plan changes or the organization gets another.
//!
//! Such a change needs a confirmation. A smaller share of the backup space would also delete restore points at once,
//! so the clusters keep their share until those have expired anyway.

use std::time::Duration;

use base_brake::DeletionPermit;
use base_clock::Timestamp;
use fleet_model::plan::{OrganizationQuota, PlanLimits};
use fleet_model::{Organization, ProblemType};
use manager_core::problem::ApiError;
use manager_core::time::saturating_add;
use manager_db::{DbError, DocumentOwner, FormerBackupShare};

use crate::BillingState;

/// The default retention of the backups that cells keep by themselves. The manager does not know their setting.
const CELL_BACKUP_RETENTION: Duration = Duration::from_secs(7 * 24 * 3600);

/// A message names this many organizations, and counts the others.
const MAX_NAMED: usize = 20;

/// A change of the limits of some organizations.
pub(crate) struct LimitChange<'a> {
    pub(crate) organizations: &'a [Organization],
    pub(crate) before: PlanLimits,
    pub(crate) after: PlanLimits,
}

impl LimitChange<'_> {
    /// Call it before the change is stored.
    ///
    /// # Errors
    /// `ConfirmationRequired`, with what falls and whom that hits, if the change lowers something and is not confirmed.
    pub(crate) async fn admit(&self, state: &BillingState, is_confirmed: bool) -> Result<(), ApiError> {
        let mut sentences = self.before.reductions(&self.after);
        if self.hits_public_link(state).await? {
            sentences.push("Public links become private.".to_owned());
        }
        if sentences.is_empty() || self.organizations.is_empty() {
            return Ok(());
        }

        let retention =
            state.settings().backup.as_ref().map(|backup| Duration::from_secs(backup.retention_seconds));
        let until = saturating_add(state.now(), retention.unwrap_or(CELL_BACKUP_RETENTION));
        let [old, new] = [self.before, self.after].map(|limits| limits.for_cluster(0).backup_mib);
        let lowers_backups = new.is_some_and(|new| old.is_none_or(|old| new < old));

        if !is_confirmed {
            sentences.push(self.describe_organizations(state).await?);
            if lowers_backups {
                sentences.push(format!(
                    "Clusters keep their backup space until {until:.0}, and then lose the oldest restore points that \
                     do not fit."
                ));
            }
            return Err(ApiError::Typed(ProblemType::ConfirmationRequired, sentences.join(" ")));
        }

        for organization in self.organizations.iter().filter(|_| lowers_backups) {
            match state.db.keep_backup_share(organization.id, FormerBackupShare { mib: old, until }).await {
                // The organization may have just been deleted.
                Ok(()) | Err(DbError::Constraint) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }

    fn forbids_public_links(&self) -> bool {
        self.before.allows_public_links() && !self.after.allows_public_links()
    }

    /// Most plans forbid public links without saying so. That alone needs no confirmation.
    async fn hits_public_link(&self, state: &BillingState) -> Result<bool, DbError> {
        if !self.forbids_public_links() {
            return Ok(false);
        }
        for organization in self.organizations {
            if state.db.organization_usage(organization.id).await?.public_links > 0 {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Names the organizations, starting with those that would be above a limit.
    async fn describe_organizations(&self, state: &BillingState) -> Result<String, DbError> {
        let mut described = Vec::new();
        for Organization { id, name, .. } in self.organizations {
            let usage = state.db.organization_usage(*id).await?;
            let mut facts = vec![format!("clusters: {}", usage.clusters)];
            facts.extend(self.after.quotas(usage).iter().filter_map(describe_excess));
            if self.forbids_public_links() && usage.public_links > 0 {
                facts.push(format!("public links: {}", usage.public_links));
            }
            described.push((facts.len() == 1, format!("{name} ({})", facts.join(", "))));
        }
        described.sort();

        let mut names: Vec<String> = described.into_iter().take(MAX_NAMED).map(|(_, text)| text).collect();
        if self.organizations.len() > MAX_NAMED {
            names.push(format!("and {} more", self.organizations.len() - MAX_NAMED));
        }
        Ok(format!("This hits {}.", names.join(", ")))
    }
}

fn describe_excess(quota: &OrganizationQuota) -> Option<String> {
    let (used, limit) = quota.used.zip(quota.limit)?;
    (used > u64::from(limit)).then(|| format!("above the limit {} with {used}", quota.name))
}

/// Applies the lower shares of the backup space whose time has come by `now`.
pub async fn end_former_backup_shares(
    state: &BillingState,
    now: Timestamp,
    _: &DeletionPermit<'_>,
) -> Result<(), DbError> {
    for row in state.db.documents_of_all_owners::<FormerBackupShare>().await? {
        let DocumentOwner::Organization(organization) = row.owner else { continue };
        if row.value.until > now {
            continue;
        }

        state.db.delete_document::<FormerBackupShare>(row.owner, &row.name).await?;
        match state.db.bump_generations(organization).await {
            Ok(()) | Err(DbError::Constraint) => state.changes.notify(),
            Err(error) => return Err(error),
        }
    }
    Ok(())
}
