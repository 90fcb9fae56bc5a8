//! How many replicas bring a metric to its target: `ceil(replicas × current / target)`, with the caution about
//! starting pods and missing figures that "Algorithm details" of the documentation describes.

use std::collections::HashMap;
use std::ops::RangeInclusive;

use api_machinery::{Object, Quantity};
use base_clock::Timestamp;
use serde_json::Value;

use crate::convert::{self, seconds_between};
use crate::workloads::pods::PodView;
use crate::world::World;

/// Upstream's `--horizontal-pod-autoscaler-cpu-initialization-period`.
const CPU_INITIALIZATION_SECONDS: i64 = 300;
/// Upstream's `--horizontal-pod-autoscaler-initial-readiness-delay`.
const INITIAL_READINESS_SECONDS: i64 = 30;
const NO_PODS: &str = "no pods returned by selector while calculating replica count";

/// What is scaled.
pub(super) struct Workload<'a> {
    pub world: &'a World,
    pub pods: Vec<&'a Object>,
    /// `spec.replicas` of its scale.
    pub wanted: i64,
    /// `status.replicas` of its scale.
    pub existing: i64,
    /// Ratios of current to target that change nothing.
    pub tolerance: RangeInclusive<f64>,
    pub now: Timestamp,
}

/// One pod's figure.
pub(super) struct Sample {
    pub milli: i64,
    /// Of processor time only: from when it is averaged.
    pub since: Option<Timestamp>,
}

/// What the pods' figures should come to.
pub(super) enum PodTarget<'a> {
    /// In thousandths.
    Average(i64),
    Utilization {
        percent: i64,
        resource: &'a str,
        container: Option<&'a str>,
    },
}

pub(super) struct Outcome {
    pub replicas: i64,
    pub average_milli: i64,
    /// In the target's unit.
    pub level: i64,
}

/// A group of pods. Its level is `amount / weight`: for a utilization a pod weighs its request, else 1.
#[derive(Default)]
struct Tally {
    pods: i64,
    amount: i128,
    weight: i128,
}

impl Tally {
    fn level(&self) -> i64 {
        i64::try_from(self.amount / self.weight).unwrap_or(i64::MAX)
    }
    /// Counts `others` in, as if they were at `level`.
    fn assume(&mut self, others: &Tally, level: i64) {
        self.pods += others.pods;
        self.amount += others.weight * i128::from(level);
        self.weight += others.weight;
    }
}

impl Workload<'_> {
    /// For a metric that each pod has; `samples` are by pod name.
    pub fn by_pods(
        &self,
        samples: &HashMap<String, Sample>,
        target: &PodTarget<'_>,
    ) -> Result<Outcome, String> {
        let (goal, busy, unit) = match *target {
            PodTarget::Average(milli) => (milli, milli, 1),
            PodTarget::Utilization { percent, .. } => (percent, percent.max(100), 100),
        };
        let [mut measured, mut starting, mut missing]: [Tally; 3] = Default::default();
        for pod in self.pods.iter().filter(|pod| !self.world.is_deleting(pod)) {
            let view = PodView::of(pod);
            let (tally, milli) = match (view.phase(), samples.get(&*pod.header.name)) {
                ("Failed", _) => continue,
                ("Pending", _) => (&mut starting, 0),
                (_, None) => (&mut missing, 0),
                (_, Some(Sample { since: Some(since), .. })) if self.is_warming_up(pod, &view, *since) => {
                    (&mut starting, 0)
                }
                (_, Some(sample)) => (&mut measured, sample.milli),
            };
            tally.pods += 1;
            tally.amount += i128::from(milli) * unit;
            tally.weight += match *target {
                PodTarget::Average(_) => 1,
                PodTarget::Utilization { resource, container, .. } => {
                    request(pod, resource, container)?.into()
                }
            };
        }
        match measured {
            _ if self.pods.is_empty() => return Err(NO_PODS.into()),
            Tally { pods: 0, .. } => {
                return Err("did not receive metrics for targeted pods (pods might be unready)".into());
            }
            Tally { weight: 0, .. } => return Err("no metrics returned matched known pods".into()),
            _ => {}
        }
        let (level, counted) = (measured.level(), measured.pods);
        let average_milli = i64::try_from(measured.amount / unit / i128::from(counted)).unwrap_or(i64::MAX);

        // Pods without a usable figure are taken to speak against the change.
        let (direction, mut all) = (level.cmp(&goal), measured);
        if direction.is_gt() {
            all.assume(&missing, 0);
            all.assume(&starting, 0);
        } else if direction.is_lt() {
            all.assume(&missing, busy);
        }
        let replicas = scaled(all.pods, all.level(), goal);
        let is_reversed = all.level().cmp(&goal) != direction || replicas.cmp(&self.wanted) != direction;
        let stays = self.tolerates(all.level(), goal) || (all.pods > counted && is_reversed);
        Ok(Outcome { replicas: if stays { self.wanted } else { replicas }, average_milli, level })
    }

    /// For one figure that should be at `target`.
    pub fn by_value(&self, value: i64, target: i64) -> Result<i64, String> {
        if self.tolerates(value, target) {
            return Ok(self.wanted);
        }
        if self.pods.is_empty() {
            return Err(format!("unable to calculate ready pods: {NO_PODS}"));
        }
        let views = self.pods.iter().map(|pod| PodView::of(pod));
        Ok(scaled(
            views.map(|pod| i64::from(pod.phase() == "Running" && pod.is_ready())).sum(),
            value,
            target,
        ))
    }

    /// For one figure of which every replica should have `each`.
    pub fn by_share(&self, total: i64, each: i64) -> i64 {
        if self.tolerates(total, each.saturating_mul(self.existing)) {
            self.existing
        } else {
            scaled(1, total, each)
        }
    }

    fn tolerates(&self, value: i64, target: i64) -> bool {
        self.tolerance.contains(&(value as f64 / target as f64))
    }

    /// Whether processor time from `since` on may be that of starting up, which says nothing about load.
    fn is_warming_up(&self, pod: &Object, view: &PodView, since: Timestamp) -> bool {
        let started = convert::time(pod.field("status.startTime").as_ref());
        let (Some(started), Some(ready)) = (started, view.condition("Ready")) else { return true };
        let (is_unready, changed) = (ready.status == "False", ready.last_transition_time.unwrap_or(started));
        if seconds_between(started, self.now) < CPU_INITIALIZATION_SECONDS {
            is_unready || since < changed
        } else {
            is_unready && seconds_between(started, changed) < INITIAL_READINESS_SECONDS
        }
    }
}

/// `ceil(count × value / target)`, as a number of replicas.
fn scaled(count: i64, value: i64, target: i64) -> i64 {
    ((count as f64 * value as f64 / target as f64).ceil() as i64).clamp(0, i32::MAX.into())
}

/// What a pod, or one container of it, requests, in thousandths. Sidecars count; a request of the pod itself goes first.
fn request(pod: &Object, resource: &str, container: Option<&str>) -> Result<i64, String> {
    let (spec, pod) = (pod.field("spec").unwrap_or_default(), &pod.header.name);
    let requested =
        |by: &Value| Some(Quantity::from_json(by["resources"]["requests"].get(resource)?).ok()?.milli());
    if let (None, Some(milli)) = (container, requested(&spec)) {
        return Ok(milli);
    }
    let list = |name: &str| spec[name].as_array().into_iter().flatten();
    let running =
        list("containers").chain(list("initContainers").filter(|one| one["restartPolicy"] == "Always"));
    let mut sum = None;
    for one in running.filter(|one| container.is_none_or(|name| one["name"] == name)) {
        let name = one["name"].as_str().unwrap_or_default();
        let milli = requested(one)
            .ok_or_else(|| format!("missing request for {resource} in container {name} of Pod {pod}"))?;
        sum = Some(milli.saturating_add(sum.unwrap_or(0)));
    }
    sum.ok_or_else(|| format!("container {} not found in Pod {pod}", container.unwrap_or_default()))
}
