//! Deletes finished Jobs after `ttlSecondsAfterFinished`.
//!
//! Upstream: `pkg/controller/ttlafterfinished`.

use std::time::Duration;

use api_reconcile::{ReconcileAction, ReconcilePlan};

use crate::cache::InformerCache;
use crate::catalog::{ResourceId, res};
use crate::controller::{ChangeKind, ClockReading, Controller, ObjectChange, ObjectKey};
use crate::convert;
use crate::pending_work::TimerKind;

#[derive(Default)]
pub struct TtlAfterFinishedController;

impl Controller for TtlAfterFinishedController {
    fn name(&self) -> &'static str {
        "ttl-after-finished-controller"
    }
    fn timer_kind(&self, _cache: &InformerCache, _now: ClockReading) -> TimerKind {
        TimerKind::Stored
    }
    fn resources(&self) -> &'static [ResourceId] {
        &[res::JOBS]
    }
    fn keys_for_event(
        &mut self,
        _cache: &InformerCache,
        change: &ObjectChange<'_>,
        _now: ClockReading,
        enqueue: &mut dyn FnMut(ObjectKey),
    ) {
        if change.kind != ChangeKind::Deleted {
            enqueue(ObjectKey::for_object(res::JOBS, change.object));
        }
    }
    fn plan(&mut self, cache: &InformerCache, key: &ObjectKey, now: ClockReading) -> ReconcilePlan {
        let Some(job) = cache.get_by_key(key).filter(|job| !cache.is_deleting(job)) else {
            return ReconcilePlan::empty();
        };
        let Some(seconds) = job.field("spec.ttlSecondsAfterFinished").and_then(|seconds| seconds.as_i64())
        else {
            return ReconcilePlan::empty();
        };
        let Some((_, Some(finished_at))) = super::job::terminal_condition(job) else {
            return ReconcilePlan::empty();
        };
        let remaining_seconds = seconds - convert::seconds_between(finished_at, now.wall);
        if remaining_seconds > 0 {
            return ReconcilePlan::after(Duration::from_secs(remaining_seconds.unsigned_abs()));
        }
        let mut deletion = convert::delete_request(cache, res::JOBS, job);
        deletion.propagation = Some("Foreground");
        deletion.resource_version = Some(job.header.revision.to_string());
        ReconcilePlan::from_actions(vec![ReconcileAction::Delete(deletion)])
    }
}

#[cfg(test)]
mod tests;
