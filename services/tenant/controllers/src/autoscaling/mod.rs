//! The HorizontalPodAutoscaler controller (`autoscaling/v2`).
//!
//! Each autoscaler is evaluated every 15 seconds: the controller reads the target's scale, then each metric,
//! and writes the scale if it must change. Each request is one plan, and an `EvaluationStep` (`evaluation`)
//! holds the state between two requests. `metrics` queries the three metrics APIs, `replicas` converts a
//! metric to a replica count, and `behavior` limits that count based on earlier recommendations and scaling
//! events.
//!
//! Upstream: `pkg/controller/podautoscaler`; "Horizontal Pod Autoscaling" in the Kubernetes documentation;
//! KEP-853 (behavior), KEP-1610 (container metrics), KEP-4951 (tolerance), KEP-2021 (scaling to zero).

mod behavior;
mod evaluation;
mod metrics;
mod replicas;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use api_machinery::{LabelSelector, Status};
use api_reconcile::ReconcilePlan;
use base_clock::Timestamp;

use crate::cache::InformerCache;
use crate::catalog::{ResourceId, res};
use crate::controller::{ActionResult, ClockReading, Controller, ObjectChange, ObjectKey};
use crate::draft::ObjectDraft;
use crate::pending_work::TimerKind;
use behavior::ScalingHistory;
use evaluation::{EvaluationStep, HpaEvaluation, SYNC_PERIOD};

/// The API's response to a request: a JSON body or an error.
type ApiResponse = Result<Arc<[u8]>, Box<Status>>;

#[derive(Default)]
pub struct HpaController {
    states: BTreeMap<ObjectKey, AutoscalerState>,
}

/// In-memory state of one autoscaler. As upstream, a new leader starts with empty state, and so does not
/// scale down for one stabilization window.
#[derive(Default)]
struct AutoscalerState {
    step: EvaluationStep,
    /// The response to the current step's request. `None` after a successful write.
    response: Option<ApiResponse>,
    /// Monotonic time of the next evaluation.
    due: Duration,
    /// Monotonic time until which a target that was never read is not reported. Manifests often create it after
    /// the autoscaler, and upstream does not evaluate a new autoscaler for one period.
    awaits_target_until: Duration,
    /// True if the spec has changed since the last evaluation began.
    spec_changed: bool,
    /// Number of conflicting writes to the scale in this sync period.
    conflicts: u8,
    /// The most recently read selector of the target's pods.
    selector: Option<LabelSelector>,
    history: ScalingHistory,
    scaled_at: Option<Timestamp>,
}

impl Controller for HpaController {
    fn name(&self) -> &'static str {
        "horizontal-pod-autoscaler"
    }
    fn resources(&self) -> &'static [ResourceId] {
        &[res::AUTOSCALERS, res::PODS, res::DEFINITIONS, res::API_SERVICES]
    }
    /// Without nodes there are no metrics, so autoscalers do not keep the cluster active.
    fn timer_kind(&self, cache: &InformerCache, _now: ClockReading) -> TimerKind {
        if cache.count(res::NODES) == 0 { TimerKind::Heartbeats } else { TimerKind::InMemory }
    }

    fn keys_for_event(
        &mut self,
        _cache: &InformerCache,
        change: &ObjectChange<'_>,
        _now: ClockReading,
        enqueue: &mut dyn FnMut(ObjectKey),
    ) {
        if change.resource != res::AUTOSCALERS {
            return;
        }
        let key = ObjectKey::for_object(change.resource, change.object);
        match (change.old, self.states.get_mut(&key)) {
            (Some(old), Some(existing)) if old.header.uid == change.object.header.uid => {
                existing.spec_changed |= old.field("spec") != change.object.field("spec");
            }
            _ => drop(self.states.remove(&key)),
        }
        enqueue(key);
    }

    fn plan(&mut self, cache: &InformerCache, key: &ObjectKey, now: ClockReading) -> ReconcilePlan {
        let mut state = self.states.remove(key).unwrap_or_else(|| AutoscalerState {
            awaits_target_until: now.mono + SYNC_PERIOD,
            ..AutoscalerState::default()
        });
        let Some(object) = ObjectDraft::load(cache, key) else { return ReconcilePlan::empty() };
        let plan = HpaEvaluation::new(cache, object, &mut state, &self.states, now).advance();
        self.states.insert(key.clone(), state);
        plan
    }

    fn on_result(&mut self, key: &ObjectKey, result: &ActionResult) {
        if let (Some(state), ActionResult::Read { response, .. }) = (self.states.get_mut(key), result) {
            state.response = Some(response.clone());
        }
    }

    fn on_error(&mut self, key: &ObjectKey, status: &Status) {
        if let Some(state) = self.states.get_mut(key) {
            state.response = Some(Err(Box::new(status.clone())));
        }
    }
}
