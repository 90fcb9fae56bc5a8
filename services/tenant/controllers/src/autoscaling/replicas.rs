//! Computes the replica count that brings a metric to its target: `ceil(replicas × current / target)`.
//! Starting pods and missing metrics are treated conservatively, as "Algorithm details" in the Kubernetes
//! documentation describes.
//!
//! Upstream: `pkg/controller/podautoscaler/replica_calculator.go`.

use std::collections::HashMap;
use std::ops::RangeInclusive;

use api_helpers::is_sidecar;
use api_machinery::{Object, Quantity};
use base_clock::Timestamp;
use serde_json::Value;

use crate::cache::InformerCache;
use crate::convert::{self, seconds_between};
use crate::workloads::pods::PodView;

/// Upstream's `--horizontal-pod-autoscaler-cpu-initialization-period`.
const CPU_INITIALIZATION_SECONDS: i64 = 300;
/// Upstream's `--horizontal-pod-autoscaler-initial-readiness-delay`.
const INITIAL_READINESS_SECONDS: i64 = 30;
const NO_PODS: &str = "no pods returned by selector while calculating replica count";

/// The workload that an autoscaler scales.
pub(super) struct ScaleTarget<'a> {
    pub cache: &'a InformerCache,
    pub pods: Vec<&'a Object>,
    /// `spec.replicas` of its scale.
    pub spec_replicas: i64,
    /// `status.replicas` of its scale.
    pub status_replicas: i64,
    /// The range of current-to-target ratios that cause no scaling.
    pub tolerance: RangeInclusive<f64>,
    pub now: Timestamp,
}

/// The metric value of one pod.
pub(super) struct PodSample {
    pub milli: i64,
    /// Start of the averaging window. Set for CPU only.
    pub window_start: Option<Timestamp>,
}

/// The target for a per-pod metric.
pub(super) enum PodTarget<'a> {
    /// The target average in milli-units.
    Average(i64),
    Utilization {
        percent: i64,
        resource: &'a str,
        container: Option<&'a str>,
    },
}

pub(super) struct PodMetricResult {
    pub replicas: i64,
    pub average_milli: i64,
    /// The current value, in the target's unit.
    pub level: i64,
}

/// Sums over a group of pods. The group's level is `amount / weight`. A pod's weight is its resource request
/// for a utilization target, and 1 otherwise.
#[derive(Default)]
struct PodTotals {
    pods: i64,
    amount: i128,
    weight: i128,
}

impl PodTotals {
    fn level(&self) -> i64 {
        i64::try_from(self.amount / self.weight).unwrap_or(i64::MAX)
    }
    /// Adds the pods of `others` as if their metric were at `level`.
    fn assume(&mut self, others: &PodTotals, level: i64) {
        self.pods += others.pods;
        self.amount += others.weight * i128::from(level);
        self.weight += others.weight;
    }
}

impl ScaleTarget<'_> {
    /// Computes the replica count for a per-pod metric. `samples` is keyed by pod name.
    pub fn replicas_for_pod_metric(
        &self,
        samples: &HashMap<String, PodSample>,
        target: &PodTarget<'_>,
    ) -> Result<PodMetricResult, String> {
        let (goal, fallback_level, unit) = match *target {
            PodTarget::Average(milli) => (milli, milli, 1),
            PodTarget::Utilization { percent, .. } => (percent, percent.max(100), 100),
        };
        let [mut measured, mut starting, mut missing]: [PodTotals; 3] = Default::default();
        for pod in self.pods.iter().filter(|pod| !self.cache.is_deleting(pod)) {
            let view = PodView::from_object(pod);
            let (tally, milli) = match (view.phase(), samples.get(&*pod.header.name)) {
                ("Failed", _) => continue,
                ("Pending", _) => (&mut starting, 0),
                (_, None) => (&mut missing, 0),
                (_, Some(PodSample { window_start: Some(since), .. }))
                    if self.is_warming_up(pod, &view, *since) =>
                {
                    (&mut starting, 0)
                }
                (_, Some(sample)) => (&mut measured, sample.milli),
            };
            tally.pods += 1;
            tally.amount += i128::from(milli) * unit;
            tally.weight += match *target {
                PodTarget::Average(_) => 1,
                PodTarget::Utilization { resource, container, .. } => {
                    requested_milli(pod, resource, container)?.into()
                }
            };
        }
        match measured {
            _ if self.pods.is_empty() => return Err(NO_PODS.into()),
            PodTotals { pods: 0, .. } => {
                return Err("did not receive metrics for targeted pods (pods might be unready)".into());
            }
            PodTotals { weight: 0, .. } => return Err("no metrics returned matched known pods".into()),
            _ => {}
        }
        let level = measured.level();
        let counted = measured.pods;
        let average_milli = i64::try_from(measured.amount / unit / i128::from(counted)).unwrap_or(i64::MAX);

        // Assume that pods without a usable sample have a value that counteracts the change.
        let direction = level.cmp(&goal);
        let mut adjusted = measured;
        if direction.is_gt() {
            adjusted.assume(&missing, 0);
            adjusted.assume(&starting, 0);
        } else if direction.is_lt() {
            adjusted.assume(&missing, fallback_level);
        }
        let replicas = scaled_replicas(adjusted.pods, adjusted.level(), goal);
        let is_reversed =
            adjusted.level().cmp(&goal) != direction || replicas.cmp(&self.spec_replicas) != direction;
        let keeps_current =
            self.is_within_tolerance(adjusted.level(), goal) || (adjusted.pods > counted && is_reversed);
        Ok(PodMetricResult {
            replicas: if keeps_current { self.spec_replicas } else { replicas },
            average_milli,
            level,
        })
    }

    /// Computes the replica count for a single value that should equal `target`.
    pub fn replicas_for_value(&self, value: i64, target: i64) -> Result<i64, String> {
        if self.spec_replicas == 0 {
            return Ok(scaled_replicas(1, value, target));
        }
        if self.is_within_tolerance(value, target) {
            return Ok(self.spec_replicas);
        }
        if self.pods.is_empty() {
            return Err(format!("unable to calculate ready pods: {NO_PODS}"));
        }
        let views = self.pods.iter().map(|pod| PodView::from_object(pod));
        Ok(scaled_replicas(
            views.map(|pod| i64::from(pod.phase() == "Running" && pod.is_ready())).sum(),
            value,
            target,
        ))
    }

    /// Computes the replica count for a total of which every replica should handle `per_replica`.
    pub fn replicas_for_average_value(&self, total: i64, per_replica: i64) -> i64 {
        if self.is_within_tolerance(total, per_replica.saturating_mul(self.status_replicas)) {
            self.status_replicas
        } else {
            scaled_replicas(1, total, per_replica)
        }
    }

    fn is_within_tolerance(&self, value: i64, target: i64) -> bool {
        self.tolerance.contains(&(value as f64 / target as f64))
    }

    /// Returns true if the CPU usage measured from `since` may include the pod's startup, and so does not
    /// indicate load.
    fn is_warming_up(&self, pod: &Object, view: &PodView, since: Timestamp) -> bool {
        let started = convert::parse_time(pod.field("status.startTime").as_ref());
        let (Some(started), Some(ready)) = (started, view.condition("Ready")) else { return true };
        let is_unready = ready.status == "False";
        let transition_time = ready.last_transition_time.unwrap_or(started);
        if seconds_between(started, self.now) < CPU_INITIALIZATION_SECONDS {
            is_unready || since < transition_time
        } else {
            is_unready && seconds_between(started, transition_time) < INITIAL_READINESS_SECONDS
        }
    }
}

/// `ceil(count × value / target)`, as a number of replicas.
fn scaled_replicas(count: i64, value: i64, target: i64) -> i64 {
    ((count as f64 * value as f64 / target as f64).ceil() as i64).clamp(0, i32::MAX.into())
}

/// Returns the resource request of a pod, or of one of its containers, in milli-units. Sidecars are included.
/// A pod-level request takes precedence.
fn requested_milli(pod: &Object, resource: &str, container: Option<&str>) -> Result<i64, String> {
    let spec = pod.field("spec").unwrap_or_default();
    let pod = &pod.header.name;
    let requested = |holder: &Value| {
        Some(Quantity::from_json(holder["resources"]["requests"].get(resource)?).ok()?.milli())
    };
    if let (None, Some(milli)) = (container, requested(&spec)) {
        return Ok(milli);
    }
    let list = |name: &str| spec[name].as_array().into_iter().flatten();
    let running =
        list("containers").chain(list("initContainers").filter(|container_spec| is_sidecar(*container_spec)));
    let mut sum = None;
    for container_spec in
        running.filter(|container_spec| container.is_none_or(|name| container_spec["name"] == name))
    {
        let name = container_spec["name"].as_str().unwrap_or_default();
        let milli = requested(container_spec)
            .ok_or_else(|| format!("missing request for {resource} in container {name} of Pod {pod}"))?;
        sum = Some(milli.saturating_add(sum.unwrap_or(0)));
    }
    sum.ok_or_else(|| format!("container {} not found in Pod {pod}", container.unwrap_or_default()))
}
