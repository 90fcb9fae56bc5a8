//! Changes subscriptions, and admits requests according to them.

use base_ids::OrgId;
use fleet_model::Organization;
use fleet_model::plan::Subscription;
use manager_core::problem::{ApiError, MAX_PATCH_ATTEMPTS, concurrent_modification};
use manager_db::DbError;

use crate::BillingState;
use crate::plans::lowering::LimitChange;

/// The classes of requests that a subscription treats differently.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RequestKind {
    /// A suspended organization can still read, stop its costs and revoke access.
    ReadOrRemoval,
    /// A POST that adds no resource, such as the one for a cluster token with each run of kubectl.
    Transient,
    Change,
}

/// Stores the result of `change`, and returns it. The work queue then sends it to the organization's clusters.
///
/// # Errors
/// `Conflict` if the plan does not exist, `ConfirmationRequired` if it lowers a limit of an organization with clusters
/// and is not confirmed, or the error of `change`.
pub async fn update_subscription(
    state: &BillingState,
    subscriber: &Organization,
    change: impl Fn(&Subscription) -> Result<Subscription, ApiError>,
    is_confirmed: bool,
) -> Result<Subscription, ApiError> {
    let organization = subscriber.id;
    for _ in 0..MAX_PATCH_ATTEMPTS {
        let before = state.db.subscription(organization).await?;
        let after = change(&before)?;
        if after == before {
            return Ok(after);
        }
        if after.plan != before.plan && state.db.plan(after.plan.as_str()).await?.is_none() {
            return Err(ApiError::Conflict(format!("the fleet has no plan named {}", after.plan)));
        }

        // A new organization gets its first plan before it has anything to lose.
        let usage = state.db.organization_usage(organization).await?;
        if after.plan != before.plan && usage.clusters + usage.deleted_clusters > 0 {
            let limits = LimitChange {
                organizations: std::slice::from_ref(subscriber),
                before: state.db.plan_limits(&before).await?,
                after: state.db.plan_limits(&after).await?,
            };
            limits.admit(state, is_confirmed).await?;
        }

        match state.db.replace_subscription(organization, &before, &after, state.now()).await {
            Ok(true) => {
                state.request_rates.reload();
                state.parties.forget(organization);
                state.changes.notify();
                return Ok(after);
            }
            Ok(false) => {}
            Err(DbError::Constraint) => return Err(ApiError::NotFound("organization")),
            Err(error) => return Err(error.into()),
        }
    }
    Err(concurrent_modification())
}

/// Decides whether a member's request about an organization may run.
///
/// # Errors
/// `RateQuotaExceeded`, or `Forbidden` during a suspension.
pub async fn admit_request(
    state: &BillingState,
    organization: OrgId,
    kind: RequestKind,
) -> Result<(), ApiError> {
    let rates = &state.request_rates;
    let now = state.clock.monotonic();
    if rates.needs_limit(organization, now) {
        let limits = crate::plans::limits_of(state, organization).await?;
        rates.set_limits(organization, &limits, now);
    }
    rates.take(organization, kind == RequestKind::Change, now)?;
    if kind != RequestKind::ReadOrRemoval && state.db.subscription(organization).await?.suspended {
        return admit_while_suspended(kind);
    }
    Ok(())
}

/// Decides whether a member's request about a suspended organization may run.
pub fn admit_while_suspended(kind: RequestKind) -> Result<(), ApiError> {
    if kind != RequestKind::ReadOrRemoval {
        return Err(ApiError::Forbidden(
            "the organization is suspended, so it can only read and delete; its subscription shows the reason",
        ));
    }
    Ok(())
}
