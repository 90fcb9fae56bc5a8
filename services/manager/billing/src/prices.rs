//! Reads and changes the prices of plans. No change applies to the past.
//!
//! The REST API shows a plan's *latest* prices, which may not have started yet. A change replaces prices that have not
//! started, and otherwise begins a new period.
//!
//! Not here: finding the prices of an organization at some time (`manager-db`).

use base_clock::Timestamp;
use base_ids::OrgId;
use fleet_model::billing::{OrganizationPrices, PriceChange, PriceList};
use fleet_model::merge_patch;
use fleet_model::plan::UNLIMITED_PLAN;
use futures::future::BoxFuture;
use jiff::tz::TimeZone;
use manager_core::documents;
use manager_core::problem::{ApiError, FieldErrors};
use manager_db::{DbError, DocumentOwner, PriceCache, PriceHistory, PricePeriod};
use manager_lifecycle::{LifecycleState, cloud};
use serde_json::Value;

use crate::meter::USAGE_RETENTION;
use crate::statement::to_timestamp;

/// Periods of one plan. It allows a change on every day for which usage is kept. Each statement reads all of them.
const MAX_PERIODS: usize = 1000;

/// Returns a plan's latest prices, or `None` if it has none of its own.
pub(crate) async fn latest(state: &LifecycleState, plan: &str) -> Result<Option<PriceList>, DbError> {
    Ok(state.db.price_periods(plan).await?.pop().and_then(|period| period.prices))
}

/// Returns the prices that a plan has now, or `None` if it has none of its own yet.
pub(crate) async fn current(state: &LifecycleState, plan: &str) -> Result<Option<PriceList>, DbError> {
    let periods = state.db.price_periods(plan).await?;
    Ok(periods.into_iter().rfind(|period| period.start <= state.now()).and_then(|period| period.prices))
}

/// Returns the latest prices of all plans that have none of their own.
pub fn default_prices(state: &LifecycleState) -> BoxFuture<'_, Result<PriceList, ApiError>> {
    Box::pin(async move { Ok(latest(state, UNLIMITED_PLAN).await?.unwrap_or_default()) })
}

/// Returns the default prices that apply now, even if a change is scheduled.
pub fn current_default_prices(state: &LifecycleState) -> BoxFuture<'_, Result<PriceList, ApiError>> {
    Box::pin(async move { Ok(current(state, UNLIMITED_PLAN).await?.unwrap_or_default()) })
}

/// Applies a JSON merge patch to the default prices.
///
/// # Errors
/// `Fields` for an invalid patch.
pub fn update_default_prices<'a>(
    state: &'a LifecycleState,
    patch: &'a Value,
) -> BoxFuture<'a, Result<PriceList, ApiError>> {
    Box::pin(async move {
        let apply = |current: Option<&PriceList>| -> Result<Option<PriceList>, ApiError> {
            Ok(Some(merge_patch::patched(&current.cloned().unwrap_or_default(), patch)?))
        };
        change(state, UNLIMITED_PLAN, "", &apply).await?;
        default_prices(state).await
    })
}

/// Returns the prices that apply to an organization now, and their next change.
pub fn of_organization(
    state: &LifecycleState,
    organization: OrgId,
) -> BoxFuture<'_, Result<OrganizationPrices, ApiError>> {
    Box::pin(async move {
        let now = state.now();
        let timeline = state.db.price_timeline(&mut PriceCache::default(), organization, now).await?;
        let next = timeline.next_change(now.as_second());
        Ok(OrganizationPrices {
            current: timeline.at(now.as_second()).clone(),
            next: next
                .map(|(start, prices)| PriceChange { start: to_timestamp(start), prices: prices.clone() }),
        })
    })
}

/// Computes a plan's desired prices from its latest ones.
type PriceUpdate<'a> = dyn Fn(Option<&PriceList>) -> Result<Option<PriceList>, ApiError> + Sync + 'a;

/// Stores the result of `update` as a plan's latest prices. `pointer` locates the prices in the request.
pub(crate) async fn change(
    state: &LifecycleState,
    plan: &str,
    pointer: &str,
    update: &PriceUpdate<'_>,
) -> Result<(), ApiError> {
    let before = latest(state, plan).await?;
    let desired = update(before.as_ref())?;
    if desired == before {
        return Ok(());
    }
    check(state, pointer, before.as_ref(), desired.as_ref())?;

    let apply = |history: &mut PriceHistory| -> Result<(), ApiError> {
        // Another request may have changed the prices since they were read.
        let current = history.periods.last().map_or(before.as_ref(), |period| period.prices.as_ref());
        let desired = update(current)?;
        check(state, pointer, current, desired.as_ref())?;
        append(&mut history.periods, desired, state.now())
    };
    documents::create(state, DocumentOwner::Fleet, plan, PriceHistory::default(), true).await?;
    documents::update(state, DocumentOwner::Fleet, plan, apply).await?;
    Ok(cloud::publish_prices(state).await?)
}

/// Decides whether a plan's latest prices may change from `before` to `desired`.
pub(crate) fn check(
    state: &LifecycleState,
    pointer: &str,
    before: Option<&PriceList>,
    desired: Option<&PriceList>,
) -> Result<(), ApiError> {
    if desired == before {
        return Ok(());
    }

    if desired.is_some_and(|prices| prices.link_hour.is_some() || prices.link_sent_gib.is_some()) {
        crate::plans::require_links(state)?;
    }

    let mut errors = FieldErrors::default();
    errors.add_nested(pointer, desired.map(PriceList::validate).unwrap_or_default());
    let today = TimeZone::UTC.to_datetime(state.now()).date();
    let start_date = desired.and_then(|prices| prices.start_date);
    let is_new_date = start_date != before.and_then(|prices| prices.start_date);
    if is_new_date && start_date.is_some_and(|date| date < today) {
        let problem = Err("must not be in the past, because past usage keeps its price");
        errors.check::<(), _>(&format!("{pointer}/start_date"), problem);
    }
    errors.into_unusable(|field| field.ends_with("/start_date"))
}

/// Makes `prices` the last period. It starts on their date, but not before `now`.
fn append(periods: &mut Vec<PricePeriod>, prices: Option<PriceList>, now: Timestamp) -> Result<(), ApiError> {
    let now = to_timestamp(now.as_second());
    let date = prices.as_ref().and_then(|prices| prices.start_date);
    let midnight = date.and_then(|date| TimeZone::UTC.to_timestamp(date.into()).ok());
    let start = midnight.map_or(now, |midnight| midnight.max(now));
    periods.retain(|period| period.start <= now && period.start < start);

    if periods.len() >= MAX_PERIODS {
        if now.duration_since(periods[1].start) < USAGE_RETENTION {
            return Err(ApiError::Conflict(format!(
                "these prices have changed {MAX_PERIODS} times in the time for which usage is kept; use another plan"
            )));
        }
        periods.remove(0);
    }
    periods.push(PricePeriod { start, prices });
    Ok(())
}

/// Returns true if any plan's prices have started after `since`, and until `now`, because their date has come.
pub(crate) async fn have_started(
    state: &LifecycleState,
    since: Timestamp,
    now: Timestamp,
) -> Result<bool, DbError> {
    let histories = state.db.documents_of_all_owners::<PriceHistory>().await?;
    let mut periods = histories.iter().flat_map(|row| &row.value.periods);
    Ok(periods.any(|period| {
        let has_date = period.prices.as_ref().is_some_and(|prices| prices.start_date.is_some());
        has_date && since < period.start && period.start <= now
    }))
}
