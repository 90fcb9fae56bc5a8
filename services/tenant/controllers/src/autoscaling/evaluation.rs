//! Evaluates one autoscaler, one request at a time, and reports the result in its status and Events.

use std::collections::BTreeMap;
use std::time::Duration;

use api_kinds::FeatureGate;
use api_machinery::{Document, Gvr, LabelSelector, Object, Status};
use api_reconcile::{ReconcileAction, ReconcilePlan};
use base_clock::rfc3339;
use serde::Deserialize;
use serde_json::{Value, json};

use super::behavior::ScalingBehavior;
use super::metrics::{self, MetricSpec, ReplicaProposal};
use super::replicas::ScaleTarget;
use super::{ApiResponse, AutoscalerState};
use crate::cache::InformerCache;
use crate::catalog::res;
use crate::controller::{ClockReading, ObjectKey};
use crate::convert;
use crate::draft::ObjectDraft;

/// Upstream's `--horizontal-pod-autoscaler-sync-period`.
pub(super) const SYNC_PERIOD: Duration = Duration::from_secs(15);
/// Maximum retries after conflicts in one period. The scale is written at the revision that was read, so any
/// change of the target's status causes a conflict.
const MAX_CONFLICTS_PER_PERIOD: u8 = 4;
/// Maximum metrics per autoscaler. Each costs one request per period. Upstream has no limit, but it runs a
/// separate process per cluster.
const MAX_METRICS: usize = 64;
/// Maximum size of a Scale response, which is kept in memory. A normal one has a few hundred bytes.
const MAX_SCALE_BYTES: usize = 16 * 1024;
/// Maximum length of a target's selector. Every autoscaler of the target keeps a parsed copy, which is up to
/// forty times as large.
const MAX_SELECTOR_BYTES: usize = 2048;

const ABLE_TO_SCALE: &str = "AbleToScale";
const SCALING_ACTIVE: &str = "ScalingActive";
/// Tells a target that the autoscaler has scaled to zero from one that a user has turned off.
const SCALED_TO_ZERO: &str = "ScaledToZero";

/// The request that is in flight.
#[derive(Default)]
pub(super) enum EvaluationStep {
    #[default]
    Idle,
    ReadingScale(Gvr),
    /// Includes the results of the preceding metrics.
    ReadingMetric(Gvr, Scale, Vec<Result<ReplicaProposal, String>>),
    Scaling {
        from: i64,
        to: i64,
        reason: String,
        /// The autoscaler's status as computed before the write.
        status: Value,
    },
}

/// `autoscaling/v1` Scale.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Scale {
    metadata: ScaleMetadata,
    spec: ScaleReplicas,
    status: ScaleReplicas,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ScaleMetadata {
    resource_version: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct ScaleReplicas {
    replicas: i32,
    selector: String,
}

pub(super) struct HpaEvaluation<'a> {
    cache: &'a InformerCache,
    object: ObjectDraft<'a>,
    state: &'a mut AutoscalerState,
    other_autoscalers: &'a BTreeMap<ObjectKey, AutoscalerState>,
    now: ClockReading,
    plan: ReconcilePlan,
}

impl<'a> HpaEvaluation<'a> {
    pub fn new(
        cache: &'a InformerCache,
        object: ObjectDraft<'a>,
        state: &'a mut AutoscalerState,
        others: &'a BTreeMap<ObjectKey, AutoscalerState>,
        now: ClockReading,
    ) -> HpaEvaluation<'a> {
        HpaEvaluation { cache, object, state, other_autoscalers: others, now, plan: ReconcilePlan::empty() }
    }

    /// Processes the response to the last request and plans the next request.
    pub fn advance(mut self) -> ReconcilePlan {
        match (std::mem::take(&mut self.state.step), self.state.response.take()) {
            (EvaluationStep::Scaling { from, to, reason, status }, response) => {
                self.object.set("status", status);
                self.finish_scaling(from, to, &reason, response.and_then(Result::err).as_deref());
            }
            _ if self.state.spec_changed => self.begin(),
            (EvaluationStep::Idle, _) if self.now.mono < self.state.due => {
                self.plan.requeue_within(self.state.due - self.now.mono)
            }
            (EvaluationStep::Idle, _) | (_, None) => self.begin(),
            (EvaluationStep::ReadingScale(resource), Some(response)) => match parse_scale(response) {
                Ok(scale) => self.check_scale(resource, scale),
                Err(error) => self.report_get_scale_failure(&error),
            },
            (EvaluationStep::ReadingMetric(resource, scale, mut proposals), Some(response)) => {
                let workload = ScaleTarget {
                    cache: self.cache,
                    pods: self.pods(),
                    spec_replicas: scale.spec.replicas.into(),
                    status_replicas: scale.status.replicas.into(),
                    tolerance: self.behavior().tolerance(),
                    now: self.now.wall,
                };
                proposals
                    .extend(self.metric(proposals.len()).map(|metric| metric.propose(&workload, response)));
                self.next_metric(resource, scale, proposals);
            }
        }
        self.plan
    }

    fn begin(&mut self) {
        self.state.spec_changed = false;
        let target = self.object.get("spec.scaleTargetRef").unwrap_or(&Value::Null);
        match metrics::resolve_resource(self.cache, target) {
            Ok(resource) => {
                let root = if resource.group.is_empty() { "api" } else { "apis" };
                let name = convert::percent_encode(self.object.text("spec.scaleTargetRef.name"));
                let version = resource.api_version();
                let namespace = self.object.namespace();
                let path =
                    format!("/{root}/{version}/namespaces/{namespace}/{}/{name}/scale", resource.resource);
                self.plan.push(ReconcileAction::Read { path });
                self.state.step = EvaluationStep::ReadingScale(resource);
            }
            Err(error) => self.report_get_scale_failure(&error),
        }
    }

    fn report_get_scale_failure(&mut self, error: &str) {
        if self.now.mono < self.state.awaits_target_until {
            self.state.due = self.state.awaits_target_until;
            self.plan.requeue_within(self.state.due - self.now.mono);
            return;
        }
        self.state.selector = None;
        self.warn("FailedGetScale", error);
        let message = format!("the HPA controller was unable to get the target's current scale: {error}");
        self.set_condition(ABLE_TO_SCALE, false, "FailedGetScale", &message);
        self.finish();
    }

    /// Handles the cases that need no metrics. Otherwise starts reading the metrics.
    fn check_scale(&mut self, resource: Gvr, scale: Scale) {
        self.state.awaits_target_until = Duration::ZERO;
        let current = i64::from(scale.spec.replicas);
        let behavior = self.behavior();
        self.state.history.seed(current, self.now.mono);
        self.record_scale(&scale);

        let may_wake =
            self.cache.version.has(FeatureGate::HpaScaleToZero) && self.object.is_true(SCALED_TO_ZERO);
        if current == 0 && !may_wake {
            let message = "scaling is disabled since the replica count of the target is zero";
            self.set_condition(SCALING_ACTIVE, false, "ScalingDisabled", message);
            self.object.remove("status.currentMetrics");
            self.scale(resource, &scale, 0, "");
        } else if current > behavior.max {
            self.scale(resource, &scale, behavior.max, "Current number of replicas above Spec.MaxReplicas");
        } else if current < behavior.min {
            self.scale(resource, &scale, behavior.min, "Current number of replicas below Spec.MinReplicas");
        } else if let Err((reason, error)) = self.check_inputs(&scale.status.selector) {
            self.warn(reason, &error);
            self.warn("FailedComputeMetricsReplicas", &error);
            match reason {
                "SelectorRequired" => {
                    self.set_condition(
                        SCALING_ACTIVE,
                        false,
                        "InvalidSelector",
                        "the HPA target's scale is missing a selector",
                    );
                }
                _ => self.set_condition(SCALING_ACTIVE, false, reason, &error),
            }
            self.finish();
        } else {
            self.next_metric(resource, scale, Vec::new());
        }
    }

    /// Validates the metric count and the selector, and stores the selector. The error is a reason and a
    /// message.
    fn check_inputs(&mut self, selector: &str) -> Result<(), (&'static str, String)> {
        self.state.selector = None;
        if self.metric(MAX_METRICS).is_some() {
            return Err(("TooManyMetrics", format!("an autoscaler may have at most {MAX_METRICS} metrics")));
        }
        if selector.len() > MAX_SELECTOR_BYTES {
            return Err((
                "InvalidSelector",
                format!("the selector is longer than {MAX_SELECTOR_BYTES} bytes"),
            ));
        }
        if selector.is_empty() {
            return Err(("SelectorRequired", "selector is required".to_owned()));
        }

        self.state.selector = Some(LabelSelector::parse(selector).map_err(|error| {
            (
                "InvalidSelector",
                format!("couldn't convert selector into a corresponding internal selector object: {error}"),
            )
        })?);

        let namespace = self.object.namespace();
        let pods = self.pods();
        let neighbors = self.other_autoscalers.range(ObjectKey::new(res::AUTOSCALERS, namespace, "")..);
        let conflicting = neighbors.take_while(|(key, _)| *key.namespace == *namespace).find(|(_, other)| {
            other.selector.as_ref().is_some_and(|other_selector| {
                pods.iter().any(|pod| other_selector.matches(&pod.header.labels))
            })
        });
        let Some((conflicting, _)) = conflicting else { return Ok(()) };

        let hpa_names = format!("[{namespace}/{} {namespace}/{}]", self.object.name(), conflicting.name);
        Err((
            "AmbiguousSelector",
            format!("pods by selector {selector} are controlled by multiple HPAs: {hpa_names}"),
        ))
    }

    fn next_metric(
        &mut self,
        resource: Gvr,
        scale: Scale,
        mut proposals: Vec<Result<ReplicaProposal, String>>,
    ) {
        while let Some(metric) = self.metric(proposals.len()) {
            match metric.path(self.cache, &scale.status.selector) {
                Ok(path) => {
                    self.plan.push(ReconcileAction::Read { path });
                    self.state.step = EvaluationStep::ReadingMetric(resource, scale, proposals);
                    return;
                }
                Err(error) => proposals.push(Err(error)),
            }
        }
        self.decide(resource, &scale, &proposals);
    }

    /// Scales to the highest proposal. Does not scale down if a metric failed, because that metric might have
    /// required more replicas.
    fn decide(&mut self, resource: Gvr, scale: &Scale, proposals: &[Result<ReplicaProposal, String>]) {
        let current = i64::from(scale.spec.replicas);
        self.record_scale(scale);
        let statuses = proposals
            .iter()
            .map(|item| item.as_ref().map_or(json!({"type": ""}), |item| item.status.clone()));
        self.object.set("status.currentMetrics", statuses.collect::<Value>());
        let mut failures = Vec::new();
        for (index, proposal) in proposals.iter().enumerate() {
            if let (Err(error), Some(metric)) = (proposal, self.metric(index)) {
                let (reason, subject) = metric.failure_reason_and_name();
                self.warn(reason, error);
                failures.push((reason, subject, error));
            }
        }
        let highest = proposals.iter().flatten().rev().max_by_key(|proposal| proposal.replicas);
        let Some(highest) = highest.filter(|highest| failures.is_empty() || highest.replicas >= current)
        else {
            if let Some((reason, subject, error)) = failures.first() {
                self.set_condition(
                    SCALING_ACTIVE,
                    false,
                    reason,
                    &format!("the HPA was unable to compute the replica count: {error}"),
                );
                let count = format!("{} invalid out of {}", failures.len(), proposals.len());
                let event_message = format!(
                    "invalid metrics ({count}), first error is: failed to get {subject} metric value: {error}"
                );
                self.warn("FailedComputeMetricsReplicas", &event_message);
            }
            return self.finish();
        };
        let message =
            format!("the HPA was able to successfully calculate a replica count from {}", highest.source);
        self.set_condition(SCALING_ACTIVE, true, "ValidMetricFound", &message);

        let behavior = self.behavior();
        let stable = behavior.stabilize(&mut self.state.history, current, highest.replicas, self.now.mono);
        self.set_condition(ABLE_TO_SCALE, true, stable.reason, stable.message);
        let limited = behavior.limit(&self.state.history, current, stable.replicas, self.now.mono);
        self.set_condition(
            "ScalingLimited",
            limited.replicas != stable.replicas,
            limited.reason,
            limited.message,
        );
        let scale_up_reason = format!("{} above target", highest.source);
        self.scale(
            resource,
            scale,
            limited.replicas,
            if limited.replicas > current { &scale_up_reason } else { "All metrics below target" },
        );
    }

    fn scale(&mut self, resource: Gvr, scale: &Scale, to: i64, reason: &str) {
        let from = i64::from(scale.spec.replicas);
        if from == to {
            self.object.set("status.desiredReplicas", to);
            return self.finish();
        }
        // The condition is stored first. If it were lost, the target would stay at zero forever.
        if to == 0 {
            self.set_scaled_to_zero(true);
            self.plan.push(self.object.update_status());
        }

        let object = Document::from_value(json!({
            "apiVersion": "autoscaling/v1", "kind": "Scale",
            "metadata": {
                "name": self.object.text("spec.scaleTargetRef.name"), "namespace": self.object.namespace(),
                "resourceVersion": scale.metadata.resource_version,
            },
            "spec": {"replicas": to},
        }));
        self.plan.push(ReconcileAction::Update {
            gvr: resource,
            subresource: Some("scale"),
            object: object.unwrap_or_default(),
        });
        self.plan.requeue_within(Duration::ZERO);
        let status = self.object.remove("status").unwrap_or_default();
        self.state.step = EvaluationStep::Scaling { from, to, reason: reason.to_owned(), status };
    }

    fn finish_scaling(&mut self, from: i64, to: i64, reason: &str, failure: Option<&Status>) {
        let summary = format!("New size: {to}; reason: {reason}");
        match failure {
            Some(status) if status.is_conflict() && self.state.conflicts < MAX_CONFLICTS_PER_PERIOD => {
                self.state.conflicts += 1;
                return self.begin();
            }
            Some(status) => {
                let error = metrics::truncate_message(&status.message);
                self.warn("FailedRescale", &format!("{summary}; error: {error}"));
                let message = format!("the HPA controller was unable to update the target scale: {error}");
                self.set_condition(ABLE_TO_SCALE, false, "FailedUpdateScale", &message);
            }
            None => {
                self.state.history.record_scaling(to - from, self.now.mono);
                self.state.scaled_at = Some(self.now.wall);
                self.object.set("status.desiredReplicas", to);
                self.plan.push(self.object.normal_event("SuccessfulRescale", summary));
                let message = format!("the HPA controller was able to update the target scale to {to}");
                self.set_condition(ABLE_TO_SCALE, true, "SucceededRescale", &message);
                self.set_scaled_to_zero(to == 0);
            }
        }
        self.finish();
    }

    /// Writes the status if it has changed. If the write fails, the next period retries it.
    fn finish(&mut self) {
        if let Some(scaled_at) = self.state.scaled_at {
            self.object.set("status.lastScaleTime", rfc3339(scaled_at));
        }
        // The API server stores an absent or empty `currentMetrics` as null.
        let stored = self.object.object.field("status").unwrap_or_default();
        if !crate::workloads::hash::semantically_equal(self.object.status().unwrap_or(&Value::Null), &stored)
        {
            self.plan.push(self.object.update_status());
        }
        self.state.conflicts = 0;
        self.state.due = self.now.mono + SYNC_PERIOD;
        self.plan.requeue_within(SYNC_PERIOD);
    }

    fn record_scale(&mut self, scale: &Scale) {
        let message = "the HPA controller was able to get the target's current scale";
        self.set_condition(ABLE_TO_SCALE, true, "SucceededGetScale", message);
        match scale.spec.replicas {
            0 => drop(self.object.remove("status.currentReplicas")),
            replicas => self.object.set("status.currentReplicas", replicas),
        }

        if scale.spec.replicas > 0 && self.object.is_true(SCALED_TO_ZERO) {
            self.set_scaled_to_zero(false);
        }
        let generation = self.object.generation();
        if generation > 0 && self.cache.version.has(FeatureGate::HpaGeneration) {
            self.object.set("status.observedGeneration", generation);
        }
    }

    fn set_scaled_to_zero(&mut self, is_zero: bool) {
        if !self.cache.version.has(FeatureGate::HpaScaleToZero) {
            if let Some(Value::Array(conditions)) = self.object.get_mut("status.conditions") {
                conditions.retain(|condition| condition["type"] != SCALED_TO_ZERO);
            }
            return;
        }

        let (reason, message) = match is_zero {
            true => (SCALED_TO_ZERO, "the HPA controller scaled the workload to zero"),
            false => ("NotScaledToZero", "the HPA controller did not scale the workload to zero"),
        };
        self.set_condition(SCALED_TO_ZERO, is_zero, reason, message);
    }

    fn behavior(&self) -> ScalingBehavior {
        let mut behavior = ScalingBehavior::from_autoscaler(&self.object);
        // A rollback can leave a minimum of zero.
        if !self.cache.version.has(FeatureGate::HpaScaleToZero) {
            behavior.min = behavior.min.max(1);
        }
        behavior
    }

    fn metric(&self, index: usize) -> Option<MetricSpec<'_>> {
        Some(MetricSpec::new(self.object.get_array("spec.metrics").get(index)?, self.object.namespace()))
    }

    fn pods(&self) -> Vec<&Object> {
        let selectors = self.state.selector.iter();
        selectors
            .flat_map(|selector| self.cache.select(res::PODS, self.object.namespace(), selector))
            .map(|pod| &**pod)
            .collect()
    }

    fn set_condition(&mut self, kind: &str, is_true: bool, reason: &str, message: &str) {
        self.object.set_condition(kind, is_true, reason, message, self.now.wall);
    }

    fn warn(&mut self, reason: &'static str, message: &str) {
        self.plan.push(self.object.warning_event(reason, message));
    }
}

fn parse_scale(response: ApiResponse) -> Result<Scale, String> {
    if response.as_ref().is_ok_and(|json| json.len() > MAX_SCALE_BYTES) {
        return Err(format!("the scale is larger than {MAX_SCALE_BYTES} bytes"));
    }
    metrics::parse(response)
}
