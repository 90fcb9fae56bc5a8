//! Lists, creates, changes and deletes plans, including the built-in ones.
//!
//! The plan `unlimited` is never stored. The stored plan `sign-up` has only the operator's changes, and may be missing.
//! A limit that a release adds to it therefore applies to every fleet.
//!
//! Not here: the built-in limits (`fleet_model::plan`), the history of prices (`prices`), and the plan of an
//! organization (`subscriptions`).

pub mod lowering;

use base_ids::{OrgId, Slug};
use fleet_model::billing::PriceList;
use fleet_model::gates::Gate;
use fleet_model::merge_patch;
use fleet_model::plan::{BillingPlan, PlanLimits, SIGN_UP_PLAN, UNLIMITED_PLAN, UpdateBillingPlan};
use futures::future::BoxFuture;
use manager_core::problem::{ApiError, FieldErrors, concurrent_modification};
use manager_core::{CoreState, documents};
use manager_db::{DbError, DocumentOwner};
use serde_json::Value;

use crate::{BillingState, prices};
use lowering::LimitChange;

/// Returns up to `limit` plans by name, starting after `after`.
pub fn list<'a>(
    state: &'a BillingState,
    after: &'a str,
    limit: i64,
) -> BoxFuture<'a, Result<Vec<BillingPlan>, ApiError>> {
    Box::pin(async move {
        let mut plans: Vec<BillingPlan> = documents::list(state, DocumentOwner::Fleet, after, limit).await?;
        for name in [SIGN_UP_PLAN, UNLIMITED_PLAN] {
            if name > after {
                plans.retain(|plan| plan.name.as_str() != name);
                plans.extend(state.db.plan(name).await?);
            }
        }

        plans.sort_by(|left, right| left.name.cmp(&right.name));
        plans.truncate(usize::try_from(limit).unwrap_or_default());
        for plan in &mut plans {
            plan.prices = own_prices(state, &plan.name).await?;
        }
        Ok(plans)
    })
}

/// Returns a plan with the limits that apply, or `NotFound`.
pub fn get<'a>(state: &'a BillingState, name: &'a Slug) -> BoxFuture<'a, Result<BillingPlan, ApiError>> {
    Box::pin(async move {
        let plan = state.db.plan(name.as_str()).await?.ok_or(ApiError::NotFound("plan"))?;
        Ok(BillingPlan { prices: own_prices(state, name).await?, ..plan })
    })
}

/// Like [`get`], with the prices that apply now, even if a change is scheduled.
pub fn get_current<'a>(
    state: &'a BillingState,
    name: &'a Slug,
) -> BoxFuture<'a, Result<BillingPlan, ApiError>> {
    Box::pin(async move {
        let mut plan = get(state, name).await?;
        if name.as_str() != UNLIMITED_PLAN {
            plan.prices = prices::current(state, name.as_str()).await?;
        }
        Ok(plan)
    })
}

/// Returns the limits that apply to an organization.
pub async fn limits_of(state: &CoreState, organization: OrgId) -> Result<PlanLimits, DbError> {
    state.db.plan_limits(&state.db.subscription(organization).await?).await
}

/// The prices of the plan `unlimited` are the default ones, which have a path of their own.
async fn own_prices(state: &BillingState, name: &Slug) -> Result<Option<PriceList>, DbError> {
    if name.as_str() == UNLIMITED_PLAN { Ok(None) } else { prices::latest(state, name.as_str()).await }
}

/// Stores a new plan, or the first changes to `sign-up`.
///
/// # Errors
/// `Conflict` if the name is taken or the shard does not exist, `Fields` for a limit that is out of range, and
/// `ConfirmationRequired` as for [`update`].
pub fn create(
    state: &BillingState,
    mut plan: BillingPlan,
    is_retry: bool,
    is_confirmed: bool,
) -> BoxFuture<'_, Result<BillingPlan, ApiError>> {
    Box::pin(async move {
        let name = plan.name.clone();
        check_plan(state, &plan)?;
        check_changeable(&name)?;
        let desired = plan.prices.take();
        prices::check(state, "/prices", None, desired.as_ref())?;

        // The plan `sign-up` has limits and organizations before it is stored.
        let is_stored =
            state.db.document::<BillingPlan>(DocumentOwner::Fleet, name.as_str()).await?.is_some();
        if let Some(built_in) = BillingPlan::effective(name.as_str(), None).filter(|_| !is_stored) {
            let requested = serde_json::json!(plan.limits);
            let after = effective_limits(&plan);
            plan.limits.keep_shares(&built_in.limits, &after, |name| !requested[name].is_null());
            admit_limits(state, &built_in, &plan, is_confirmed).await?;
        }

        documents::create(state, DocumentOwner::Fleet, name.as_str(), plan, is_retry).await?;
        prices::change(state, name.as_str(), "/prices", &|_| Ok(desired.clone())).await?;
        publish(state, &name).await?;
        get(state, &name).await
    })
}

/// Applies a JSON merge patch to a plan.
///
/// # Errors
/// `NotFound`, `Conflict` for the plan `unlimited`, `Fields` for an invalid patch, and `ConfirmationRequired` if it
/// lowers a limit of an organization and is not confirmed.
pub fn update<'a>(
    state: &'a BillingState,
    name: &'a Slug,
    patch: &'a Value,
    is_confirmed: bool,
) -> BoxFuture<'a, Result<BillingPlan, ApiError>> {
    Box::pin(async move {
        check_changeable(name)?;
        if name.as_str() == SIGN_UP_PLAN {
            let unchanged =
                BillingPlan { name: name.clone(), limits: PlanLimits::default(), shard: None, prices: None };
            documents::create(state, DocumentOwner::Fleet, SIGN_UP_PLAN, unchanged, true).await?;
        }

        // The prices are checked with the limits, so that an invalid patch changes neither.
        let latest = own_prices(state, name).await?;
        let apply = |plan: &mut BillingPlan| -> Result<(), ApiError> {
            let current = UpdateBillingPlan {
                limits: Some(plan.limits),
                shard: plan.shard.clone(),
                prices: latest.clone(),
            };
            let patched = merge_patch::patched(&current, patch)?;
            prices::check(state, "/prices", latest.as_ref(), patched.prices.as_ref())?;

            let before = effective_limits(plan);
            plan.limits = patched.limits.unwrap_or_default();
            plan.shard = patched.shard;
            check_plan(state, plan)?;

            let after = effective_limits(plan);
            let is_named =
                |name: &str| patch["limits"].as_object().is_none_or(|limits| limits.contains_key(name));
            plan.limits.keep_shares(&before, &after, is_named);
            Ok(())
        };

        let before: BillingPlan = documents::get(state, DocumentOwner::Fleet, name.as_str()).await?;
        let mut after = before.clone();
        apply(&mut after)?;
        admit_limits(state, &before, &after, is_confirmed).await?;

        let apply_if_admitted = |plan: &mut BillingPlan| {
            if plan.limits == before.limits { apply(plan) } else { Err(concurrent_modification()) }
        };
        documents::update(state, DocumentOwner::Fleet, name.as_str(), apply_if_admitted).await?;
        publish(state, name).await?;

        let patch_prices = |prices: Option<&PriceList>| -> Result<Option<PriceList>, ApiError> {
            let current = UpdateBillingPlan { prices: prices.cloned(), ..UpdateBillingPlan::default() };
            Ok(merge_patch::patched(&current, patch)?.prices)
        };
        prices::change(state, name.as_str(), "/prices", &patch_prices).await?;
        get(state, name).await
    })
}

/// Deletes a plan. For `sign-up`, it deletes the operator's changes.
///
/// # Errors
/// `NotFound`, or `Conflict` if an organization has the plan or it cannot be changed.
pub fn delete<'a>(state: &'a BillingState, name: &'a Slug) -> BoxFuture<'a, Result<(), ApiError>> {
    Box::pin(async move {
        check_changeable(name)?;
        // This also holds for `sign-up`, whose built-in limit on backups could delete restore points.
        let subscribers = state.db.subscribers(name).await?.len();
        if subscribers > 0 {
            return Err(ApiError::Conflict(format!(
                "the plan {name} is in use (organizations: {subscribers}); give them another plan first"
            )));
        }

        // The history of its prices stays, because earlier statements need it.
        prices::change(state, name.as_str(), "/prices", &|_| Ok(None)).await?;
        documents::delete::<BillingPlan>(state, DocumentOwner::Fleet, name.as_str()).await
    })
}

fn check_plan(state: &BillingState, plan: &BillingPlan) -> Result<(), ApiError> {
    let mut errors = FieldErrors::default();
    errors.add_nested("", plan.limits.validate());
    errors.into_result()?;

    // A client may send back the built-in values that it has read.
    let limits = effective_limits(plan);
    let built_in = BillingPlan::effective(plan.name.as_str(), None).and_then(|plan| plan.limits.max_links);
    if limits.max_links != built_in || limits.allows_public_links() {
        require_links(state)?;
    }
    plan.shard.as_ref().map_or(Ok(()), |shard| state.config.check_shard(shard))
}

/// Refuses the limits and prices of links while a manager of the previous release could drop them.
pub(crate) fn require_links(state: &CoreState) -> Result<(), ApiError> {
    if state.settings().allows(Gate::Links) {
        return Ok(());
    }
    Err(ApiError::Conflict(
        "links can have no limits or prices during an upgrade; run `roadstead fleet finalize` first"
            .to_owned(),
    ))
}

fn check_changeable(name: &Slug) -> Result<(), ApiError> {
    if name.as_str() == UNLIMITED_PLAN {
        return Err(ApiError::Conflict(format!("the plan {name} is built in, and cannot be changed")));
    }
    Ok(())
}

/// Returns the limits that apply if `plan` is stored.
fn effective_limits(plan: &BillingPlan) -> PlanLimits {
    BillingPlan::effective(plan.name.as_str(), Some(plan.clone())).map_or(plan.limits, |plan| plan.limits)
}

async fn admit_limits(
    state: &BillingState,
    before: &BillingPlan,
    after: &BillingPlan,
    is_confirmed: bool,
) -> Result<(), ApiError> {
    let organizations = &state.db.subscribers(&before.name).await?;
    let change =
        LimitChange { organizations, before: effective_limits(before), after: effective_limits(after) };
    change.admit(state, is_confirmed).await?;

    // A manager may have stopped after it stored the prohibition, and before it applied it.
    if !change.before.allows_public_links() && change.after.allows_public_links() {
        for organization in organizations {
            state.db.unpublish_links(organization.id).await?;
        }
    }
    Ok(())
}

/// Applies a changed plan to the organizations that have it.
async fn publish(state: &BillingState, name: &Slug) -> Result<(), DbError> {
    state.request_rates.reload();
    let plan = state.db.plan(name.as_str()).await?;
    let forbids_public_links = plan.is_some_and(|plan| !plan.limits.allows_public_links());
    for organization in state.db.subscribers(name).await? {
        if forbids_public_links {
            state.db.unpublish_links(organization.id).await?;
        }
        match state.db.bump_generations(organization.id).await {
            // The organization may have just been deleted.
            Ok(()) | Err(DbError::Constraint) => {}
            Err(error) => return Err(error),
        }
    }
    state.changes.notify();
    Ok(())
}
