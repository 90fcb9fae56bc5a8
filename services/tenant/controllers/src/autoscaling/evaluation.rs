//! One evaluation of one autoscaler, request by request, and the status and Events that tell of it.

use std::collections::BTreeMap;
use std::time::Duration;

use api_machinery::{Document, Gvr, LabelSelector, Object, Status};
use api_reconcile::{Action, Plan};
use base_clock::rfc3339;
use serde::Deserialize;
use serde_json::{Value, json};

use super::behavior::Behavior;
use super::metrics::{self, Metric, Proposal};
use super::replicas::Workload;
use super::{Answer, Autoscaler};
use crate::catalog::res;
use crate::controller::{Key, Now};
use crate::convert;
use crate::draft::Draft;
use crate::world::World;

/// Upstream's `--horizontal-pod-autoscaler-sync-period`.
const PERIOD: Duration = Duration::from_secs(15);
/// A scale is written at the revision that was read, which every change of the target's status ends.
const CONFLICTS_PER_PERIOD: u8 = 4;
/// Metrics of one autoscaler, each a request per period. Upstream has no bound, and a process of its own.
const METRICS: usize = 64;
/// A Scale is a few hundred bytes, and is remembered.
const SCALE_BYTES: usize = 16 * 1024;
/// Every autoscaler of a target keeps its selector, which parsed is up to forty times as large.
const SELECTOR_BYTES: usize = 2048;

const ABLE: &str = "AbleToScale";
const ACTIVE: &str = "ScalingActive";

/// The request that is under way.
#[derive(Default)]
pub(super) enum Step {
    #[default]
    Idle,
    ReadingScale(Gvr),
    /// With what the metrics before it came to.
    ReadingMetric(Gvr, Scale, Vec<Result<Proposal, String>>),
    Scaling {
        from: i64,
        to: i64,
        reason: String,
        /// As far as it is known before.
        status: Value,
    },
}

/// `autoscaling/v1` Scale.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Scale {
    metadata: ScaleMetadata,
    spec: Replicas,
    status: Replicas,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ScaleMetadata {
    resource_version: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Replicas {
    replicas: i32,
    selector: String,
}

pub(super) struct Evaluation<'a> {
    world: &'a World,
    object: Draft<'a>,
    state: &'a mut Autoscaler,
    others: &'a BTreeMap<Key, Autoscaler>,
    now: Now,
    plan: Plan,
}

impl<'a> Evaluation<'a> {
    pub fn new(
        world: &'a World,
        object: Draft<'a>,
        state: &'a mut Autoscaler,
        others: &'a BTreeMap<Key, Autoscaler>,
        now: Now,
    ) -> Evaluation<'a> {
        Evaluation { world, object, state, others, now, plan: Plan::nothing() }
    }

    /// Takes in the answer to the last request, and plans the next.
    pub fn advance(mut self) -> Plan {
        match (std::mem::take(&mut self.state.step), self.state.answer.take()) {
            (Step::Scaling { from, to, reason, status }, answer) => {
                self.object.set("status", status);
                self.scaled(from, to, &reason, answer.and_then(Result::err).as_deref());
            }
            _ if self.state.is_edited => self.begin(),
            (Step::Idle, _) if self.now.mono < self.state.due => {
                self.plan.again(self.state.due - self.now.mono)
            }
            (Step::Idle, _) | (_, None) => self.begin(),
            (Step::ReadingScale(of), Some(answer)) => match parse_scale(answer) {
                Ok(scale) => self.check_scale(of, scale),
                Err(why) => self.no_scale(&why),
            },
            (Step::ReadingMetric(of, scale, mut proposals), Some(answer)) => {
                let workload = Workload {
                    world: self.world,
                    pods: self.pods(),
                    wanted: scale.spec.replicas.into(),
                    existing: scale.status.replicas.into(),
                    tolerance: Behavior::of(&self.object).tolerance(),
                    now: self.now.wall,
                };
                proposals
                    .extend(self.metric(proposals.len()).map(|metric| metric.propose(&workload, answer)));
                self.next_metric(of, scale, proposals);
            }
        }
        self.plan
    }

    fn begin(&mut self) {
        self.state.is_edited = false;
        let target = self.object.get("spec.scaleTargetRef").unwrap_or(&Value::Null);
        match metrics::resource_of(self.world, target) {
            Ok(of) => {
                let root = if of.group.is_empty() { "api" } else { "apis" };
                let name = convert::escape(self.object.text("spec.scaleTargetRef.name"));
                let (version, namespace) = (of.api_version(), self.object.namespace());
                let path = format!("/{root}/{version}/namespaces/{namespace}/{}/{name}/scale", of.resource);
                self.plan.push(Action::Read { path });
                self.state.step = Step::ReadingScale(of);
            }
            Err(why) => self.no_scale(&why),
        }
    }

    fn no_scale(&mut self, why: &str) {
        self.state.selector = None;
        self.warn("FailedGetScale", why);
        let message = format!("the HPA controller was unable to get the target's current scale: {why}");
        self.condition(ABLE, false, "FailedGetScale", &message);
        self.finish();
    }

    /// Decides what needs no metrics, else goes on to them.
    fn check_scale(&mut self, of: Gvr, scale: Scale) {
        let current = i64::from(scale.spec.replicas);
        let behavior = Behavior::of(&self.object);
        self.state.history.begin(current, self.now.mono);
        self.got_scale(&scale);
        if current == 0 {
            let message = "scaling is disabled since the replica count of the target is zero";
            self.condition(ACTIVE, false, "ScalingDisabled", message);
            self.object.remove("status.currentMetrics");
            self.scale(of, &scale, 0, "");
        } else if current > behavior.max {
            self.scale(of, &scale, behavior.max, "Current number of replicas above Spec.MaxReplicas");
        } else if current < behavior.min {
            self.scale(of, &scale, behavior.min, "Current number of replicas below Spec.MinReplicas");
        } else if let Err((reason, why)) = self.check_inputs(&scale.status.selector) {
            self.warn(reason, &why);
            self.warn("FailedComputeMetricsReplicas", &why);
            match reason {
                "SelectorRequired" => {
                    self.condition(
                        ACTIVE,
                        false,
                        "InvalidSelector",
                        "the HPA target's scale is missing a selector",
                    );
                }
                _ => self.condition(ACTIVE, false, reason, &why),
            }
            self.finish();
        } else {
            self.next_metric(of, scale, Vec::new());
        }
    }

    /// Remembers the selector. The error is a reason and a message.
    fn check_inputs(&mut self, selector: &str) -> Result<(), (&'static str, String)> {
        self.state.selector = None;
        if self.metric(METRICS).is_some() {
            return Err(("TooManyMetrics", format!("an autoscaler may have at most {METRICS} metrics")));
        }
        if selector.len() > SELECTOR_BYTES {
            return Err(("InvalidSelector", format!("the selector is longer than {SELECTOR_BYTES} bytes")));
        }
        if selector.is_empty() {
            return Err(("SelectorRequired", "selector is required".to_owned()));
        }
        self.state.selector = Some(LabelSelector::parse(selector).map_err(|why| {
            (
                "InvalidSelector",
                format!("couldn't convert selector into a corresponding internal selector object: {why}"),
            )
        })?);
        let (namespace, pods) = (self.object.namespace(), self.pods());
        let neighbours = self.others.range(Key::new(res::AUTOSCALERS, namespace, "")..);
        let rival = neighbours.take_while(|(key, _)| *key.namespace == *namespace).find(|(_, other)| {
            other
                .selector
                .as_ref()
                .is_some_and(|theirs| pods.iter().any(|pod| theirs.matches(&pod.header.labels)))
        });
        let Some((rival, _)) = rival else { return Ok(()) };
        let both = format!("[{namespace}/{} {namespace}/{}]", self.object.name(), rival.name);
        Err((
            "AmbiguousSelector",
            format!("pods by selector {selector} are controlled by multiple HPAs: {both}"),
        ))
    }

    fn next_metric(&mut self, of: Gvr, scale: Scale, mut proposals: Vec<Result<Proposal, String>>) {
        while let Some(metric) = self.metric(proposals.len()) {
            match metric.path(self.world, &scale.status.selector) {
                Ok(path) => {
                    self.plan.push(Action::Read { path });
                    self.state.step = Step::ReadingMetric(of, scale, proposals);
                    return;
                }
                Err(why) => proposals.push(Err(why)),
            }
        }
        self.decide(of, &scale, &proposals);
    }

    /// The highest proposal wins. A metric that failed might have asked for more, so then nothing is scaled down.
    fn decide(&mut self, of: Gvr, scale: &Scale, proposals: &[Result<Proposal, String>]) {
        let current = i64::from(scale.spec.replicas);
        self.got_scale(scale);
        let statuses =
            proposals.iter().map(|one| one.as_ref().map_or(json!({"type": ""}), |one| one.status.clone()));
        self.object.set("status.currentMetrics", statuses.collect::<Value>());
        let mut failures = Vec::new();
        for (at, proposal) in proposals.iter().enumerate() {
            if let (Err(why), Some(metric)) = (proposal, self.metric(at)) {
                let (reason, subject) = metric.failure();
                self.warn(reason, why);
                failures.push((reason, subject, why));
            }
        }
        let highest = proposals.iter().flatten().rev().max_by_key(|proposal| proposal.replicas);
        let Some(highest) = highest.filter(|highest| failures.is_empty() || highest.replicas >= current)
        else {
            if let Some((reason, subject, why)) = failures.first() {
                self.condition(
                    ACTIVE,
                    false,
                    reason,
                    &format!("the HPA was unable to compute the replica count: {why}"),
                );
                let count = format!("{} invalid out of {}", failures.len(), proposals.len());
                let all = format!(
                    "invalid metrics ({count}), first error is: failed to get {subject} metric value: {why}"
                );
                self.warn("FailedComputeMetricsReplicas", &all);
            }
            return self.finish();
        };
        let message =
            format!("the HPA was able to successfully calculate a replica count from {}", highest.source);
        self.condition(ACTIVE, true, "ValidMetricFound", &message);

        let behavior = Behavior::of(&self.object);
        let stable = behavior.stabilize(&mut self.state.history, current, highest.replicas, self.now.mono);
        self.condition(ABLE, true, stable.reason, stable.message);
        let limited = behavior.limit(&self.state.history, current, stable.replicas, self.now.mono);
        self.condition(
            "ScalingLimited",
            limited.replicas != stable.replicas,
            limited.reason,
            limited.message,
        );
        let above = format!("{} above target", highest.source);
        self.scale(
            of,
            scale,
            limited.replicas,
            if limited.replicas > current { &above } else { "All metrics below target" },
        );
    }

    fn scale(&mut self, of: Gvr, scale: &Scale, to: i64, reason: &str) {
        let from = i64::from(scale.spec.replicas);
        if from == to {
            self.object.set("status.desiredReplicas", to);
            return self.finish();
        }
        let object = Document::from_value(json!({
            "apiVersion": "autoscaling/v1", "kind": "Scale",
            "metadata": {
                "name": self.object.text("spec.scaleTargetRef.name"), "namespace": self.object.namespace(),
                "resourceVersion": scale.metadata.resource_version,
            },
            "spec": {"replicas": to},
        }));
        self.plan.push(Action::Update { of, subresource: Some("scale"), object: object.unwrap_or_default() });
        self.plan.again(Duration::ZERO);
        let status = self.object.remove("status").unwrap_or_default();
        self.state.step = Step::Scaling { from, to, reason: reason.to_owned(), status };
    }

    fn scaled(&mut self, from: i64, to: i64, reason: &str, failure: Option<&Status>) {
        let what = format!("New size: {to}; reason: {reason}");
        match failure {
            Some(status) if status.is_conflict() && self.state.conflicts < CONFLICTS_PER_PERIOD => {
                self.state.conflicts += 1;
                return self.begin();
            }
            Some(status) => {
                let why = metrics::brief(&status.message);
                self.warn("FailedRescale", &format!("{what}; error: {why}"));
                let message = format!("the HPA controller was unable to update the target scale: {why}");
                self.condition(ABLE, false, "FailedUpdateScale", &message);
            }
            None => {
                self.state.history.scaled(to - from, self.now.mono);
                self.state.scaled_at = Some(self.now.wall);
                self.object.set("status.desiredReplicas", to);
                self.plan.push(self.object.normal("SuccessfulRescale", what));
                let message = format!("the HPA controller was able to update the target scale to {to}");
                self.condition(ABLE, true, "SucceededRescale", &message);
            }
        }
        self.finish();
    }

    /// Writes the status if it has changed. Should that fail, the next period writes it.
    fn finish(&mut self) {
        if let Some(at) = self.state.scaled_at {
            self.object.set("status.lastScaleTime", rfc3339(at));
        }
        if self.object.status() != self.object.object.field("status").as_ref() {
            self.plan.push(self.object.update_status());
        }
        self.state.conflicts = 0;
        self.state.due = self.now.mono + PERIOD;
        self.plan.again(PERIOD);
    }

    fn got_scale(&mut self, scale: &Scale) {
        let message = "the HPA controller was able to get the target's current scale";
        self.condition(ABLE, true, "SucceededGetScale", message);
        match scale.spec.replicas {
            0 => drop(self.object.remove("status.currentReplicas")),
            replicas => self.object.set("status.currentReplicas", replicas),
        }
    }

    fn metric(&self, at: usize) -> Option<Metric<'_>> {
        Some(Metric::new(self.object.get_array("spec.metrics").get(at)?, self.object.namespace()))
    }

    fn pods(&self) -> Vec<&Object> {
        let selectors = self.state.selector.iter();
        selectors
            .flat_map(|one| self.world.select(res::PODS, self.object.namespace(), one))
            .map(|pod| &**pod)
            .collect()
    }

    fn condition(&mut self, kind: &str, holds: bool, reason: &str, message: &str) {
        let mut conditions = self.object.get_array("status.conditions").to_vec();
        let status = if holds { "True" } else { "False" };
        convert::set_condition(&mut conditions, kind, status, reason, message, self.now.wall, false);
        self.object.set("status.conditions", conditions);
    }

    fn warn(&mut self, reason: &'static str, message: &str) {
        self.plan.push(self.object.warning(reason, message));
    }
}

fn parse_scale(answer: Answer) -> Result<Scale, String> {
    if answer.as_ref().is_ok_and(|json| json.len() > SCALE_BYTES) {
        return Err(format!("the scale is larger than {SCALE_BYTES} bytes"));
    }
    metrics::parse(answer)
}
