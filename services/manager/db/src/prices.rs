//! Queries for the prices of plans over time, and for the plans that an organization has had.
//!
//! Start reading at [`ManagerDb::price_timeline`]. Neither history changes its past, so a statement can always be
//! computed again. The default prices are those of the plan `unlimited`.
//!
//! Not here: the rules for changing prices (`billing::prices`).

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use base_clock::Timestamp;
use base_ids::{OrgId, Slug};
use fleet_model::billing::PriceList;
use fleet_model::plan::UNLIMITED_PLAN;
use serde::{Deserialize, Serialize};

use super::{DbError, Document, DocumentOwner, ManagerDb, SqlStatement, sql, to_json};

/// The fleet's prices as release 0.1.0 stored them. The name is the first month to which they apply. They are only read.
impl Document for PriceList {
    const KIND: &'static str = "price list";
    /// A change in every month of a century.
    const MAX_PER_OWNER: i64 = 1200;
}

/// The prices that a plan has had and will have, oldest first. Its name is that of the plan, which it outlives.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct PriceHistory {
    pub periods: Vec<PricePeriod>,
}

impl Document for PriceHistory {
    const KIND: &'static str = "price history";
    /// Ten times the number of plans, which leaves room for deleted ones.
    const MAX_PER_OWNER: i64 = 10_000;
}

/// A plan's prices from `start` until the start of the next period.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct PricePeriod {
    pub start: Timestamp,
    /// `None` while the plan has the default prices.
    pub prices: Option<PriceList>,
}

/// The plan that an organization had until `end`. Its name sorts by that time.
#[derive(Debug, Serialize, Deserialize)]
struct FormerPlan {
    plan: Slug,
    end: Timestamp,
}

impl Document for FormerPlan {
    const KIND: &'static str = "former plan";
    /// Only an operator changes a plan, so this bounds only one read.
    const MAX_PER_OWNER: i64 = 100_000;
}

fn former_plan_name(end: Timestamp) -> String {
    format!("{:012}", end.as_second())
}

/// Records that an organization leaves `plan`. Of several changes in one second, only the first ends a plan with usage.
pub(crate) fn end_plan(organization: OrgId, plan: &Slug, end: Timestamp) -> SqlStatement {
    let insert = sql(
        "INSERT INTO documents (kind, owner, title, organization_id, content) VALUES ($1, $2, $3, $2, $4)
         ON CONFLICT (kind, owner, title) DO NOTHING",
    );
    let content = to_json(&FormerPlan { plan: plan.clone(), end });
    insert.bind(FormerPlan::KIND).bind(organization).bind(former_plan_name(end)).bind(content)
}

/// The start of each period in seconds since the Unix epoch, with its prices.
type Periods = Vec<(i64, Option<Arc<PriceList>>)>;

/// The periods of the plans that have been read, by name. Use one value for many organizations, to read each plan once.
#[derive(Debug, Default)]
pub struct PriceCache(HashMap<String, Periods>);

impl PriceCache {
    fn periods(&self, plan: &str) -> &[(i64, Option<Arc<PriceList>>)] {
        self.0.get(plan).map_or(&[], Vec::as_slice)
    }

    fn own_prices(&self, plan: &str, second: i64) -> Option<Arc<PriceList>> {
        self.periods(plan).iter().rfind(|(start, _)| *start <= second)?.1.clone()
    }
}

/// The prices that apply to one organization. Times are seconds since the Unix epoch.
#[derive(Debug)]
pub struct PriceTimeline {
    first: Arc<PriceList>,
    /// Oldest first.
    changes: Vec<(i64, Arc<PriceList>)>,
}

impl PriceTimeline {
    pub fn at(&self, second: i64) -> &PriceList {
        self.changes.iter().rfind(|(start, _)| *start <= second).map_or(&self.first, |(_, prices)| prices)
    }

    /// Returns the first change after `second`.
    pub fn next_change(&self, second: i64) -> Option<(i64, &PriceList)> {
        self.changes.iter().find(|(start, _)| *start > second).map(|(start, prices)| (*start, &**prices))
    }

    /// Cuts the time from `start` to `end` at each change, and returns the parts with their prices.
    pub fn spans(&self, start: i64, end: i64) -> Vec<(i64, i64, &PriceList)> {
        let mut spans = Vec::new();
        let mut cursor = start;
        while cursor < end {
            let cut = self.next_change(cursor).map_or(end, |(change, _)| change.min(end));
            spans.push((cursor, cut, self.at(cursor)));
            cursor = cut;
        }
        spans
    }
}

impl ManagerDb {
    /// Returns a plan's periods, oldest first. The default prices begin with the monthly lists of release 0.1.0.
    pub async fn price_periods(&self, plan: &str) -> Result<Vec<PricePeriod>, DbError> {
        let stored = self.document::<PriceHistory>(DocumentOwner::Fleet, plan).await?;
        let periods = stored.map(|row| row.value.periods).unwrap_or_default();
        if plan != UNLIMITED_PLAN {
            return Ok(periods);
        }

        let monthly = self.documents::<PriceList>(DocumentOwner::Fleet, "", PriceList::MAX_PER_OWNER).await?;
        let replaced_at = periods.first().map_or(Timestamp::MAX, |period| period.start);
        let earlier = monthly.into_iter().filter_map(|row| {
            let start: Timestamp = format!("{}-01T00:00:00Z", row.name).parse().ok()?;
            (start < replaced_at).then_some(PricePeriod { start, prices: Some(row.value) })
        });
        Ok(earlier.chain(periods).collect())
    }

    /// Returns the prices of an organization from `since` on, including those that have not started yet.
    pub async fn price_timeline(
        &self,
        cache: &mut PriceCache,
        organization: OrgId,
        since: Timestamp,
    ) -> Result<PriceTimeline, DbError> {
        // In this order, a concurrent change of the plan cannot apply to the time before it.
        let current = self.subscription(organization).await?.plan;
        let owner = DocumentOwner::Organization(organization);
        let after = former_plan_name(since);
        let former = self.documents::<FormerPlan>(owner, &after, FormerPlan::MAX_PER_OWNER).await?;

        let mut starts: BTreeSet<i64> = former.iter().map(|row| row.value.end.as_second()).collect();
        let mut plans: BTreeSet<&str> = former.iter().map(|row| row.value.plan.as_str()).collect();
        plans.extend([current.as_str(), UNLIMITED_PLAN]);
        for plan in plans {
            if !cache.0.contains_key(plan) {
                let periods = self.price_periods(plan).await?.into_iter();
                let shared = periods.map(|period| (period.start.as_second(), period.prices.map(Arc::new)));
                cache.0.insert(plan.to_owned(), shared.collect());
            }
            starts.extend(cache.periods(plan).iter().map(|(start, _)| start));
        }

        let prices_at = |second: i64| {
            let then = former.iter().find(|row| row.value.end.as_second() > second);
            let plan = then.map_or(&current, |row| &row.value.plan);
            let own = cache.own_prices(plan.as_str(), second);
            own.or_else(|| cache.own_prices(UNLIMITED_PLAN, second)).unwrap_or_default()
        };
        let mut timeline = PriceTimeline { first: prices_at(since.as_second()), changes: Vec::new() };
        for &start in starts.range(since.as_second() + 1..) {
            let prices = prices_at(start);
            if *prices != *timeline.at(start) {
                timeline.changes.push((start, prices));
            }
        }
        Ok(timeline)
    }

    /// Returns the prices that apply to an organization at `now`.
    pub async fn current_prices(&self, organization: OrgId, now: Timestamp) -> Result<PriceList, DbError> {
        let timeline = self.price_timeline(&mut PriceCache::default(), organization, now).await?;
        Ok(Arc::unwrap_or_clone(timeline.first))
    }
}
