//! Computes statements, estimates and availability from usage intervals and prices.
//!
//! Every time is truncated to a whole second first. The lines of adjacent intervals, hours and months therefore add
//! up to exactly the time between the first start and the last end.

use std::collections::{BTreeMap, HashMap};

use base_clock::Timestamp;
use base_ids::{ClusterId, OrgId};
use fleet_model::Organization;
use fleet_model::billing::{
    BillingStatement, ClusterAvailability, ClusterCost, CostEstimate, CreateEstimate, EstimateLine,
    PriceList, StatementLine, meters, total,
};
use futures::future::BoxFuture;
use manager_core::documents;
use manager_core::problem::{ApiError, FieldErrors};
use manager_core::time::current_month;
use manager_db::{DbError, DocumentOwner, UsageInterval};
use manager_lifecycle::{LifecycleState, cloud};

const HOUR_SECONDS: i64 = 3600;
const DAY_SECONDS: i64 = 24 * HOUR_SECONDS;

/// The length of an average month, as the cloud providers' calculators use it.
const ESTIMATED_SECONDS: u64 = 730 * 3600;
/// Keeps the quantities of an estimate below 2^53, the largest exact integer of most JSON parsers.
const MAX_ESTIMATED_AMOUNT: u32 = 1_000_000;

/// Lines of an hourly statement: about 10 MB of JSON, or one day of a thousand clusters.
const MAX_HOURLY_LINES: usize = 50_000;

/// A calendar month in UTC, or one day of it, in seconds since the Unix epoch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BillingPeriod {
    month: String,
    start: i64,
    end: i64,
}

impl BillingPeriod {
    /// Parses a month from `2000-01` to `2099-12`.
    pub fn month(text: &str) -> Option<BillingPeriod> {
        if text.len() != 7 || !text.starts_with("20") || text.as_bytes()[4] != b'-' {
            return None;
        }
        let date: jiff::civil::Date = format!("{text}-01").parse().ok()?;
        let start = format!("{date}T00:00:00Z").parse::<Timestamp>().ok()?.as_second();
        let end = start + i64::from(date.days_in_month()) * DAY_SECONDS;
        Some(BillingPeriod { month: text.to_owned(), start, end })
    }

    /// Returns one day of the month. It is empty if the month is shorter.
    pub fn day(self, day: u8) -> BillingPeriod {
        let start = (self.start + (i64::from(day) - 1) * DAY_SECONDS).min(self.end);
        BillingPeriod { start, end: (start + DAY_SECONDS).min(self.end), ..self }
    }

    /// Returns the seconds from `now` to the end, if this is the whole month that contains `now`.
    fn remaining_seconds(&self, now: Timestamp) -> Option<u64> {
        let is_whole_month = self.end - self.start > DAY_SECONDS;
        (is_whole_month && (self.start..self.end).contains(&now.as_second()))
            .then(|| self.end.abs_diff(now.as_second()))
    }

    fn until(self, now: Timestamp) -> BillingPeriod {
        BillingPeriod { end: now.as_second().clamp(self.start, self.end), ..self }
    }
}

fn to_timestamp(seconds: i64) -> Timestamp {
    Timestamp::from_second(seconds).unwrap_or(Timestamp::UNIX_EPOCH)
}

/// The usage in one period.
#[derive(Debug, Default)]
struct UsageTotals {
    /// The key is the start of the line, the cluster, the meter and the machine type.
    quantities: BTreeMap<(i64, ClusterId, String, String), u64>,
    /// The amounts that are still being metered, by cluster, meter and machine type.
    running: BTreeMap<(ClusterId, String, String), u64>,
    cluster_names: HashMap<ClusterId, String>,
}

impl UsageTotals {
    fn add(&mut self, interval: UsageInterval, period: &BillingPeriod, is_hourly: bool) {
        if is_hourly && self.quantities.len() > MAX_HOURLY_LINES {
            return;
        }
        let mut start = interval.start.as_second().max(period.start);
        let end = interval.end.map_or(period.end, |end| end.as_second().min(period.end));
        while start < end {
            let line_start = if is_hourly { start - start % HOUR_SECONDS } else { period.start };
            let cut = if is_hourly { end.min(line_start + HOUR_SECONDS) } else { end };
            let key = (line_start, interval.cluster, interval.meter.clone(), interval.machine_type.clone());
            *self.quantities.entry(key).or_default() += cut.abs_diff(start) * u64::from(interval.amount);
            start = cut;
        }
        if interval.end.is_none() {
            let key = (interval.cluster, interval.meter, interval.machine_type);
            *self.running.entry(key).or_default() += u64::from(interval.amount);
        }
        self.cluster_names.insert(interval.cluster, interval.cluster_name);
    }

    /// Returns each cluster's part of `lines`, most expensive first. With `remaining_seconds`, each has a forecast.
    fn subtotals(
        &self,
        lines: &[StatementLine],
        prices: &PriceList,
        remaining_seconds: Option<u64>,
    ) -> Vec<ClusterCost> {
        // The amount so far, and the amount that is still to come.
        let mut amounts = BTreeMap::<ClusterId, (f64, f64)>::new();
        for line in lines {
            amounts.entry(line.cluster_id).or_default().0 += line.amount;
        }
        if let Some(seconds) = remaining_seconds {
            for ((cluster, meter, machine_type), amount) in &self.running {
                amounts.entry(*cluster).or_default().1 +=
                    prices.amount(meter, machine_type, amount * seconds);
            }
        }

        let to_cost = |(cluster_id, (past, future)): (ClusterId, (f64, f64))| ClusterCost {
            cluster: self.cluster_names.get(&cluster_id).cloned().unwrap_or_default(),
            cluster_id,
            total: total([past]),
            forecast: remaining_seconds.map(|_| total([past, future])),
        };
        let mut costs: Vec<ClusterCost> = amounts.into_iter().map(to_cost).collect();
        costs.sort_by(|left, right| {
            right.total.total_cmp(&left.total).then_with(|| left.cluster.cmp(&right.cluster))
        });
        costs
    }

    async fn read(
        state: &LifecycleState,
        organization: OrgId,
        only_cluster: Option<ClusterId>,
        period: &BillingPeriod,
        is_hourly: bool,
    ) -> Result<UsageTotals, DbError> {
        let mut totals = UsageTotals::default();
        let range = (to_timestamp(period.start), to_timestamp(period.end));
        let add = |interval: UsageInterval| totals.add(interval, period, is_hourly);
        state.db.visit_usage(organization, only_cluster, range, add).await?;
        Ok(totals)
    }
}

/// A quantity of a meter in the terms of the price list.
struct PricedUsage {
    description: String,
    usage: f64,
    unit: String,
    unit_price: f64,
    amount: f64,
}

impl PricedUsage {
    fn new(prices: &PriceList, meter: &str, machine_type: &str, quantity: u64) -> PricedUsage {
        let name = match meter {
            meters::ACTIVE => "Control plane, active",
            meters::IDLE => "Control plane, idle",
            meters::HIBERNATED => "Control plane, hibernated",
            meters::UNAVAILABLE => "Control plane, unavailable",
            meters::MACHINE => "Machines",
            meters::SPOT_MACHINE => "Spot machines",
            meters::LOAD_BALANCER => "Load balancers",
            meters::VOLUME => "Volumes",
            meters::SNAPSHOT => "Volume snapshots",
            meters::BACKUP => "Backups",
            newer => newer,
        };
        let (unit, metered_per_unit) =
            if meter.ends_with("_mib_seconds") { ("GiB-hours", 1024.0) } else { ("hours", 1.0) };

        PricedUsage {
            description: if machine_type.is_empty() {
                name.to_owned()
            } else {
                format!("{name} ({machine_type})")
            },
            usage: total([quantity as f64 / metered_per_unit / HOUR_SECONDS as f64]),
            unit: unit.to_owned(),
            unit_price: prices.per_hour(meter, machine_type).unwrap_or(0.0) * metered_per_unit,
            amount: prices.amount(meter, machine_type, quantity),
        }
    }
}

/// Returns an organization's usage until now, at the prices of the period's month.
///
/// # Errors
/// `Conflict` if an hourly statement would be too long.
pub fn statement<'a>(
    state: &'a LifecycleState,
    organization: &'a Organization,
    period: BillingPeriod,
    is_hourly: bool,
) -> BoxFuture<'a, Result<BillingStatement, ApiError>> {
    Box::pin(async move {
        let now = state.now();
        let remaining_seconds = period.remaining_seconds(now);
        let period = period.until(now);
        let prices = state.db.price_list(&period.month).await?;
        let mut totals = UsageTotals::read(state, organization.id, None, &period, is_hourly).await?;
        let quantities = std::mem::take(&mut totals.quantities);
        if is_hourly && quantities.len() > MAX_HOURLY_LINES {
            return Err(ApiError::Conflict(format!(
                "the hourly statement has more than {MAX_HOURLY_LINES} lines; request one day at a time"
            )));
        }

        let mut lines = Vec::new();
        for ((start, cluster_id, meter, machine_type), quantity) in quantities {
            let PricedUsage { description, usage, unit, unit_price, amount } =
                PricedUsage::new(&prices, &meter, &machine_type, quantity);
            let start = to_timestamp(start);
            let cluster = totals.cluster_names.get(&cluster_id).cloned().unwrap_or_default();
            lines.push(StatementLine {
                start,
                cluster,
                cluster_id,
                meter,
                machine_type,
                quantity,
                description,
                usage,
                unit,
                unit_price,
                amount,
            });
        }

        let clusters = totals.subtotals(&lines, &prices, remaining_seconds);
        Ok(BillingStatement {
            organization: organization.name.to_string(),
            start: to_timestamp(period.start),
            end: to_timestamp(period.end),
            forecast: remaining_seconds.map(|_| total(clusters.iter().filter_map(|cost| cost.forecast))),
            clusters,
            currency: prices.currency,
            total: total(lines.iter().map(|line| line.amount)),
            lines,
        })
    })
}

/// Returns a cluster's availability in a period, until now.
pub async fn availability(
    state: &LifecycleState,
    organization: OrgId,
    cluster: ClusterId,
    period: BillingPeriod,
) -> Result<ClusterAvailability, DbError> {
    let period = period.until(state.now());
    let totals = UsageTotals::read(state, organization, Some(cluster), &period, false).await?;
    let sum = |names: &[&str]| -> u64 {
        let lines = totals.quantities.iter().filter(|((_, _, meter, _), _)| names.contains(&meter.as_str()));
        lines.map(|(_, seconds)| seconds).sum()
    };
    let total_seconds = sum(&[meters::ACTIVE, meters::IDLE, meters::HIBERNATED]);
    let unavailable_seconds = sum(&[meters::UNAVAILABLE]).min(total_seconds);
    let percent = 100.0 - 100.0 * unavailable_seconds as f64 / total_seconds.max(1) as f64;
    Ok(ClusterAvailability { total_seconds, unavailable_seconds, percent })
}

/// Returns the monthly cost of the described cluster. `configs` has the parsed `config` of each of its pools.
pub fn estimate<'a>(
    state: &'a LifecycleState,
    request: &'a CreateEstimate,
    configs: &'a [fleet_model::NodePoolConfig],
) -> BoxFuture<'a, Result<CostEstimate, ApiError>> {
    Box::pin(async move {
        let prices = state.db.price_list(&current_month(state)).await?;
        let mut errors = FieldErrors::default();
        let mut lines = Vec::new();

        let mut add = |field: &str, meter: &str, machine_type: String, count: u32, units: u64| {
            if count > MAX_ESTIMATED_AMOUNT {
                errors.check::<(), _>(field, Err(format!("must be at most {MAX_ESTIMATED_AMOUNT}")));
            } else if count > 0 {
                let quantity = u64::from(count) * units * ESTIMATED_SECONDS;
                let PricedUsage { description, usage, unit, unit_price, amount } =
                    PricedUsage::new(&prices, meter, &machine_type, quantity);
                let meter = meter.to_owned();
                lines.push(EstimateLine {
                    meter,
                    machine_type,
                    quantity,
                    description,
                    usage,
                    unit,
                    unit_price,
                    amount,
                });
            }
        };

        add("", meters::ACTIVE, String::new(), 1, 1);
        for (index, (pool, config)) in request.node_pools.iter().zip(configs).enumerate() {
            let machine_type = state.db.machine_type_name("", &pool.machine_type);
            let is_spot = config.capacity_type == Some(fleet_model::CapacityType::Spot);
            let meter = if is_spot { meters::SPOT_MACHINE } else { meters::MACHINE };
            // A size that is too large is refused even if the autoscaler's limit replaces it.
            let size =
                if pool.size > MAX_ESTIMATED_AMOUNT { pool.size } else { config.size_limits(pool.size).1 };
            add(&format!("/node_pools/{index}/size"), meter, machine_type, size, 1);
        }

        add("/load_balancers", meters::LOAD_BALANCER, String::new(), request.load_balancers, 1);
        add("/volume_gib", meters::VOLUME, String::new(), request.volume_gib, 1024);
        add("/snapshot_gib", meters::SNAPSHOT, String::new(), request.snapshot_gib, 1024);
        add("/backup_gib", meters::BACKUP, String::new(), request.backup_gib, 1024);

        errors.into_result()?;
        Ok(CostEstimate {
            currency: prices.currency,
            total: total(lines.iter().map(|line| line.amount)),
            lines,
        })
    })
}

/// Applies a merge patch to the prices of the current and all later months. Earlier statements do not change.
pub async fn patch_prices(state: &LifecycleState, patch: &serde_json::Value) -> Result<PriceList, ApiError> {
    let apply = |prices: &mut PriceList| -> Result<(), ApiError> {
        *prices = fleet_model::merge_patch::patched(&*prices, patch)?;
        let mut errors = FieldErrors::default();
        errors.add_nested("", prices.validate());
        errors.into_result()
    };
    let month = current_month(state);
    let inherited = state.db.price_list(&month).await?;
    documents::create(state, DocumentOwner::Fleet, &month, inherited, true).await?;
    let prices = documents::update(state, DocumentOwner::Fleet, &month, apply).await?;
    cloud::publish_prices(state).await?;
    Ok(prices)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_whole_months_are_parsed() {
        for (text, days) in [
            ("2026-12", Some(31)),
            ("2028-02", Some(29)),
            ("2026-13", None),
            ("2026-1", None),
            ("2026120", None),
            ("1999-12", None),
        ] {
            let actual = BillingPeriod::month(text).map(|period| (period.end - period.start) / DAY_SECONDS);
            assert_eq!(actual, days, "{text}");
        }
    }
}
