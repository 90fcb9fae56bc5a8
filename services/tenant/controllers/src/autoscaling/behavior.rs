//! `spec.behavior` (KEP-853): stabilization windows against flapping, and policies that limit the rate of change.

use std::collections::VecDeque;
use std::ops::RangeInclusive;
use std::time::Duration;

use api_machinery::{Document, Quantity};
use serde_json::Value;

/// Upstream's `--horizontal-pod-autoscaler-downscale-stabilization`.
const SCALE_DOWN_WINDOW_SECONDS: u64 = 300;
/// Upstream's `--horizontal-pod-autoscaler-tolerance`.
const TOLERANCE: f64 = 0.1;
/// Maximum entries in each list of a `ScalingHistory`. The longest valid window, one hour, has 240 sync
/// periods.
const MAX_HISTORY_ENTRIES: usize = 256;

/// Past recommendations and scaling events of one autoscaler, each with its monotonic time.
#[derive(Default)]
pub(super) struct ScalingHistory {
    recommendations: VecDeque<(Duration, i64)>,
    /// Replicas added; negative when removed.
    changes: VecDeque<(Duration, i64)>,
}

impl ScalingHistory {
    /// Records the current replica count as the first recommendation, so that a new leader does not scale
    /// down immediately.
    pub fn seed(&mut self, current: i64, now: Duration) {
        if self.recommendations.is_empty() {
            self.recommendations.push_back((now, current));
        }
    }
    pub fn record_scaling(&mut self, delta: i64, now: Duration) {
        push_bounded(&mut self.changes, now, delta);
    }
}

pub(super) struct ScalingBehavior {
    pub min: i64,
    pub max: i64,
    /// HPAScalingRules; null without `spec.behavior`.
    up: Value,
    down: Value,
}

/// A replica count, with the reason and message for the corresponding condition.
pub(super) struct ScalingDecision {
    pub replicas: i64,
    pub reason: &'static str,
    pub message: &'static str,
}

impl ScalingBehavior {
    pub fn from_autoscaler(autoscaler: &Document) -> ScalingBehavior {
        ScalingBehavior {
            min: autoscaler.get_i64("spec.minReplicas").unwrap_or(1),
            max: autoscaler.get_i64("spec.maxReplicas").unwrap_or(1),
            up: autoscaler.get("spec.behavior.scaleUp").cloned().unwrap_or_default(),
            down: autoscaler.get("spec.behavior.scaleDown").cloned().unwrap_or_default(),
        }
    }

    /// Returns the range of metric-to-target ratios that cause no scaling.
    pub fn tolerance(&self) -> RangeInclusive<f64> {
        let tolerance_of = |rules: &Value| {
            let configured = rules.get("tolerance").and_then(|tolerance| Quantity::from_json(tolerance).ok());
            configured.map_or(TOLERANCE, |tolerance| tolerance.ratio(Quantity::whole(1)))
        };
        1.0 - tolerance_of(&self.down)..=1.0 + tolerance_of(&self.up)
    }

    /// Records `proposed`, and moves toward it only as far as all recommendations in the stabilization window
    /// allow.
    pub fn stabilize(
        &self,
        history: &mut ScalingHistory,
        current: i64,
        proposed: i64,
        now: Duration,
    ) -> ScalingDecision {
        let window = |rules: &Value, default| {
            values_in_window(
                &history.recommendations,
                rules["stabilizationWindowSeconds"].as_u64().unwrap_or(default),
                now,
            )
        };
        let lowest = window(&self.up, 0).fold(proposed, i64::min);
        let highest = window(&self.down, SCALE_DOWN_WINDOW_SECONDS).fold(proposed, i64::max);

        // Without `behavior`, the legacy rule applies: use the highest recommendation, even if it has not
        // been reached yet.
        let replicas =
            if self.up.is_null() && self.down.is_null() { highest } else { current.clamp(lowest, highest) };

        // Of consecutive equal recommendations, only the latest matters.
        if history.recommendations.back().is_some_and(|(_, last)| *last == proposed) {
            history.recommendations.pop_back();
        }
        push_bounded(&mut history.recommendations, now, proposed);

        let (reason, message) = match replicas - proposed {
            0 => ("ReadyForNewScale", "recommended size matches current size"),
            ..0 => (
                "ScaleUpStabilized",
                "recent recommendations were lower than current one, applying the lowest recent recommendation",
            ),
            1.. => (
                "ScaleDownStabilized",
                "recent recommendations were higher than current one, applying the highest recent recommendation",
            ),
        };
        ScalingDecision { replicas, reason, message }
    }

    /// Limits `desired` to the min and max replicas and the scaling policies. `current` must be between min
    /// and max.
    pub fn limit(
        &self,
        history: &ScalingHistory,
        current: i64,
        desired: i64,
        now: Duration,
    ) -> ScalingDecision {
        let ceiling = allowed_change(&self.up, 1, history, current, now)
            .map_or((2 * current).max(4), |max_added| current + max_added);
        let floor = allowed_change(&self.down, -1, history, current, now)
            .map_or(0, |max_removed| current - max_removed);
        let replicas = desired.min(ceiling).min(self.max).max(floor).max(self.min);
        let (reason, message) = match replicas - desired {
            0 => ("DesiredWithinRange", "the desired count is within the acceptable range"),
            ..0 if replicas == self.max => {
                ("TooManyReplicas", "the desired replica count is more than the maximum replica count")
            }
            ..0 => {
                ("ScaleUpLimit", "the desired replica count is increasing faster than the maximum scale rate")
            }
            1.. if replicas == self.min => {
                ("TooFewReplicas", "the desired replica count is less than the minimum replica count")
            }
            1.. => (
                "ScaleDownLimit",
                "the desired replica count is decreasing faster than the maximum scale rate",
            ),
        };
        ScalingDecision { replicas, reason, message }
    }
}

/// Returns how many replicas `rules` still allow to be added (`sign` = 1) or removed (`sign` = -1). `None` if
/// there are no policies.
fn allowed_change(
    rules: &Value,
    sign: i64,
    history: &ScalingHistory,
    current: i64,
    now: Duration,
) -> Option<i64> {
    let allowances = rules["policies"].as_array().into_iter().flatten().map(|policy| {
        let net_change: i64 =
            values_in_window(&history.changes, policy["periodSeconds"].as_u64().unwrap_or(0), now).sum();
        let value = policy["value"].as_i64().unwrap_or(0);
        let per_period = match policy["type"].as_str() {
            // No percentage of zero would let the target wake.
            Some("Percent") if current == 0 => 1 + sign * net_change,
            Some("Percent") => (current - net_change).max(0).saturating_mul(value).saturating_add(99) / 100,
            _ => value,
        };
        (per_period - sign * net_change).max(0)
    });
    match rules["selectPolicy"].as_str() {
        Some("Disabled") => Some(0),
        Some("Min") => allowances.min(),
        _ => allowances.max(),
    }
}

fn values_in_window(
    entries: &VecDeque<(Duration, i64)>,
    seconds: u64,
    now: Duration,
) -> impl Iterator<Item = i64> {
    entries
        .iter()
        .filter(move |(recorded_at, _)| now.saturating_sub(*recorded_at).as_secs() < seconds)
        .map(|(_, value)| *value)
}

fn push_bounded(entries: &mut VecDeque<(Duration, i64)>, now: Duration, value: i64) {
    if entries.len() == MAX_HISTORY_ENTRIES {
        entries.pop_front();
    }
    entries.push_back((now, value));
}
