//! Predicts the cost of the rest of a month from the usage of recent days. Pure.
//!
//! The state of this moment would be a poor guide, because control planes change between active, idle and hibernated
//! within minutes. Times are seconds since the Unix epoch.

use std::collections::{BTreeMap, HashMap};

use base_ids::ClusterId;
use fleet_model::billing::meters;
use manager_db::{LinkTraffic, PriceTimeline, UsageInterval};

use crate::statement::{DAY_SECONDS, MeteredItem};

/// A whole week, so that weekends count with their true weight.
pub(crate) const WINDOW_SECONDS: i64 = 7 * DAY_SECONDS;
/// A shorter time lacks either the day or the night.
const MIN_OBSERVED_SECONDS: i64 = DAY_SECONDS;

#[derive(Debug, Default)]
struct ItemUsage {
    quantity: u64,
    is_running: bool,
}

#[derive(Debug, Default)]
struct ClusterUsage {
    /// The time from its first usage in the window until now.
    observed_seconds: i64,
    /// False once it is deleted.
    has_control_plane: bool,
    items: BTreeMap<MeteredItem, ItemUsage>,
}

/// An organization's usage in the window that ends now.
#[derive(Debug)]
pub(crate) struct RecentUsage {
    now: i64,
    clusters: HashMap<ClusterId, ClusterUsage>,
}

impl RecentUsage {
    pub(crate) fn new(now: i64) -> RecentUsage {
        RecentUsage { now, clusters: HashMap::new() }
    }

    pub(crate) fn add(&mut self, interval: &UsageInterval) {
        let start = interval.start.as_second().max(self.now - WINDOW_SECONDS);
        let end = interval.end.map_or(self.now, |end| end.as_second().min(self.now));
        let is_running = interval.end.is_none();
        if start >= end && !is_running {
            return;
        }

        let cluster = self.clusters.entry(interval.cluster).or_default();
        cluster.observed_seconds = cluster.observed_seconds.max(self.now - start);
        cluster.has_control_plane |= is_running && interval.resource == "control_plane";

        let item = cluster.items.entry(MeteredItem::of(interval)).or_default();
        item.quantity += end.max(start).abs_diff(start) * u64::from(interval.amount);
        item.is_running |= is_running;
    }

    pub(crate) fn add_traffic(&mut self, traffic: &LinkTraffic) {
        if traffic.start.as_second() >= self.now - WINDOW_SECONDS {
            let cluster = self.clusters.entry(traffic.cluster).or_default();
            let item = cluster.items.entry(MeteredItem::new(meters::LINK_SENT)).or_default();
            item.quantity = item.quantity.saturating_add(traffic.sent_bytes);
        }
    }

    /// Returns true if a cluster is old enough for a forecast of its own.
    pub(crate) fn is_predictable(&self, cluster: ClusterId) -> bool {
        self.clusters.get(&cluster).is_some_and(|usage| usage.observed_seconds >= MIN_OBSERVED_SECONDS)
    }

    /// Returns the cost from now until `end` by cluster and currency, or `None` if all usage is too recent.
    ///
    /// Each cluster continues its average. A new one is averaged over a whole day, so that it gains weight gradually. A
    /// deleted one continues only what it still has, such as volumes.
    pub(crate) fn remaining_costs(
        &self,
        timeline: &PriceTimeline,
        end: i64,
    ) -> Option<BTreeMap<(ClusterId, String), f64>> {
        if !self.clusters.keys().any(|id| self.is_predictable(*id)) {
            return None;
        }

        let mut costs = BTreeMap::new();
        for (span_start, span_end, prices) in timeline.spans(self.now, end) {
            let span_seconds = (span_end - span_start) as f64;
            for (id, cluster) in &self.clusters {
                let seconds = cluster.observed_seconds.max(MIN_OBSERVED_SECONDS) as f64;
                let continuing =
                    cluster.items.iter().filter(|(_, usage)| cluster.has_control_plane || usage.is_running);
                let cost: f64 =
                    continuing.map(|(item, usage)| item.cost(usage.quantity, item.unit_price(prices))).sum();
                if cost > 0.0 {
                    *costs.entry((*id, prices.currency.clone())).or_default() +=
                        cost * span_seconds / seconds;
                }
            }
        }
        Some(costs)
    }
}
