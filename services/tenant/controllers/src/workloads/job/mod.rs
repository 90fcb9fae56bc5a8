//! Jobs: pods that run to an end, once or many times.
//!
//! A round adds up the pods that have ended (`tally`), decides from that whether the Job has (`outcome`), and starts
//! or stops pods (`resize`). A pod is counted exactly once, though anybody may delete it at any time: its uid is
//! written into the status, then its finalizer is taken off, then it is counted. Each step survives a crash behind it.
//!
//! Sources: KEP-2307 (tracking), 2214 (indexes), 3329 (pod failure policy), 3850 (backoff per index), 3998 (success
//! policy), 3939 (replacement policy), 4368 (`managedBy`).

mod failure_policy;
mod indexes;
mod outcome;
mod resize;
mod tally;

use std::collections::HashMap;
use std::time::Duration;

use api_machinery::{Document, Object};
use api_reconcile::{Action, EventText, Plan};
use base_clock::{Timestamp, rfc3339};
use serde_json::{Value, json};

use crate::catalog::{ResourceId, res};
use crate::controller::{Change, ChangeKind, Controller, Key, Now};
use crate::convert::{self, set_count};
use crate::world::World;

use super::owners;
use super::pods::{self, BURST, Pod};
use resize::Failures;
use tally::Tally;

pub(super) const FINALIZER: &str = "batch.kubernetes.io/job-tracking";
/// A pod that is stopped because fewer are wanted has not failed, so it loses its finalizer before it is deleted. It
/// gets this label in the same write: after a crash in between, it would otherwise run on uncounted.
const STOPPING: &str = "roadstead.dev/job-stopping";

#[derive(Default)]
pub struct Jobs {
    failures: HashMap<Key, Failures>,
}

impl Controller for Jobs {
    fn name(&self) -> &'static str {
        "job-controller"
    }
    fn resources(&self) -> &'static [ResourceId] {
        &[res::JOBS, res::PODS]
    }
    fn concerns(&mut self, world: &World, change: &Change<'_>, _now: Now, wake: &mut dyn FnMut(Key)) {
        owners::wake(world, change, res::JOBS, wake);
        if change.of == res::PODS && is_abandoned(world, change.object) {
            wake(Key::of(res::PODS, change.object));
        } else if change.of == res::JOBS && change.kind == ChangeKind::Gone {
            let key = Key::of(res::JOBS, change.object);
            self.failures.remove(&key);
            let pods = world.controlled_by(res::PODS, &key.namespace, &change.object.header.uid);
            pods.into_iter().for_each(|pod| wake(Key::of(res::PODS, pod)));
        }
    }

    fn plan(&mut self, world: &World, key: &Key, now: Now) -> Plan {
        let mut plan = Plan::nothing();
        if key.of == res::PODS {
            plan.each(world.at(key).filter(|pod| is_abandoned(world, pod)).map(|pod| untrack(world, pod)));
            return plan;
        }
        let Some((object, document)) = convert::open(world, key) else { return plan };
        if document.get_str("spec.managedBy").is_some_and(|by| by != "kubernetes.io/job-controller") {
            return plan;
        }
        if world.is_deleting(object) || finished(object).is_some() {
            self.failures.remove(key);
            let tracked = world
                .controlled_by(res::PODS, &key.namespace, &object.header.uid)
                .into_iter()
                .filter(|pod| is_tracked(pod));
            plan.each(tracked.take(BURST).map(|pod| untrack(world, pod)));
            return plan;
        }
        match owners::claim(world, (res::JOBS, object), res::PODS, |_| true, now) {
            Ok(claimed) => {
                let job = Job { world, object, document, pods: Pod::all(world, claimed), now };
                job.plan(self.failures.entry(key.clone()).or_default())
            }
            Err(first) => first,
        }
    }
}

/// The type of the condition that a Job has ended with, and since when.
pub(super) fn finished(job: &Object) -> Option<(&'static str, Option<Timestamp>)> {
    let conditions = job.field("status.conditions")?;
    ["Complete", "Failed"].into_iter().find_map(|kind| {
        let found = convert::condition(conditions.as_array()?, kind).filter(|one| one["status"] == "True")?;
        Some((kind, convert::time(found.get("lastTransitionTime"))))
    })
}

/// One Job as a round finds it.
struct Job<'a> {
    world: &'a World,
    object: &'a Object,
    document: Document,
    pods: Vec<Pod<'a>>,
    now: Now,
}

impl Job<'_> {
    fn plan(&self, failures: &mut Failures) -> Plan {
        let is_stopping = |pod: &Pod<'_>| {
            !pod.deleting && !is_tracked(pod.object) && pod.object.header.labels.contains_key(STOPPING)
        };
        let stopping: Vec<Pod<'_>> = self.pods.iter().copied().filter(is_stopping).collect();
        if let Some(deletes) = pods::resize(self.world, (res::JOBS, self.object), Vec::new(), &stopping) {
            return Plan::of(vec![deletes]);
        }
        let mut status = self.document.status().cloned().unwrap_or(json!({}));
        let (mut plan, mut event) = (Plan::nothing(), None);
        let tally = Tally::of(self);
        failures.observe(&tally, self.now);
        let outcome = outcome::of(self, &tally);
        let released = tally.record(self, outcome.as_ref(), &mut status);
        let active: Vec<Pod<'_>> = self.pods.iter().copied().filter(Pod::is_active).collect();
        set_count(&mut status, "active", active.len() as i64, false);
        status["ready"] = json!(active.iter().filter(|pod| pod.state.ready).count());
        status["terminating"] = json!(self.pods.iter().filter(|pod| pod.is_terminating()).count());
        if !self.is_suspended() && self.started().is_none() {
            status["startTime"] = json!(rfc3339(self.now.wall));
        }

        let (mut creates, mut deletes) = (Vec::new(), active);
        if let Some(outcome) = &outcome {
            let (interim, last) = outcome.conditions();
            self.say(&mut status, interim, "True", outcome.reason, &outcome.message);
            // The end is told when nothing runs any more and everything is counted.
            if self.pods.iter().all(|pod| pod.state.is_over() && !is_tracked(pod.object)) {
                self.say(&mut status, last, "True", outcome.reason, &outcome.message);
                event = Some(if outcome.is_success {
                    status["completionTime"] = json!(rfc3339(self.now.wall));
                    EventText::normal("Completed", "Job completed")
                } else {
                    EventText::warning(outcome.reason, &outcome.message)
                });
            }
            deletes.truncate(BURST);
        } else {
            event = self.note_suspension(&mut status);
            if let Some(left) = self.seconds_left() {
                plan.again(Duration::from_secs(left.unsigned_abs()));
            }
            (creates, deletes) = self.resize(&tally, failures, deletes, &mut plan);
        }
        // The status comes first: it is what makes counting safe.
        plan.actions.extend(convert::write_status(self.world, res::JOBS, &self.document, status));
        let about = convert::regarding(&self.world.catalog().get(res::JOBS).gvk, self.object);
        plan.actions.extend(event.map(|text| Action::Event(about, text)));
        plan.each(released.iter().map(|pod| untrack(self.world, pod.object)));
        plan.each(deletes.iter().filter(|_| outcome.is_none()).map(|pod| stop(self.world, pod.object)));
        plan.actions.extend(pods::resize(self.world, (res::JOBS, self.object), creates, &deletes));
        plan
    }

    fn note_suspension(&self, status: &mut Value) -> Option<EventText> {
        match (self.is_suspended(), self.condition("Suspended").is_some()) {
            (true, false) => {
                self.say(status, "Suspended", "True", "JobSuspended", "Job suspended");
                convert::set_unless_empty(status, "startTime", Value::Null);
                Some(EventText::normal("Suspended", "Job suspended"))
            }
            (false, true) => {
                self.say(status, "Suspended", "False", "JobResumed", "Job resumed");
                Some(EventText::normal("Resumed", "Job resumed"))
            }
            _ => None,
        }
    }

    fn say(&self, status: &mut Value, kind: &str, state: &str, reason: &str, message: &str) {
        let mut conditions = status["conditions"].as_array().cloned().unwrap_or_default();
        if convert::condition(&conditions, kind).is_none_or(|known| known["status"] != state) {
            let at = rfc3339(self.now.wall);
            conditions.retain(|one| one["type"] != kind);
            conditions.push(json!({"type": kind, "status": state, "reason": reason, "message": message,
                "lastProbeTime": at, "lastTransitionTime": at}));
            status["conditions"] = Value::Array(conditions);
        }
    }

    /// If it is true.
    fn condition(&self, kind: &str) -> Option<&Value> {
        convert::condition(self.document.get_array("status.conditions"), kind)
            .filter(|one| one["status"] == "True")
    }
    fn completions(&self) -> Option<i64> {
        self.document.get_i64("spec.completions")
    }
    /// How many indexes there are, if pods have one.
    fn indexes(&self) -> Option<i64> {
        self.completions().filter(|_| self.document.get_str("spec.completionMode") == Some("Indexed"))
    }
    fn limit_per_index(&self) -> Option<i64> {
        self.document.get_i64("spec.backoffLimitPerIndex")
    }
    fn is_suspended(&self) -> bool {
        self.document.get("spec.suspend") == Some(&Value::Bool(true))
    }
    /// Whether a pod that is being deleted is neither failed nor replaced before it has ended.
    fn awaits_termination(&self) -> bool {
        self.document.get("spec.podFailurePolicy").is_some()
            || self.document.get_str("spec.podReplacementPolicy") == Some("Failed")
    }
    /// Since the last resumption.
    fn started(&self) -> Option<Timestamp> {
        convert::time(self.document.get("status.startTime")).filter(|_| self.condition("Suspended").is_none())
    }
    fn seconds_left(&self) -> Option<i64> {
        let limit = self.document.get_i64("spec.activeDeadlineSeconds").filter(|_| !self.is_suspended())?;
        Some(
            limit.saturating_sub(convert::seconds_between(
                self.started().unwrap_or(self.now.wall),
                self.now.wall,
            )),
        )
    }
}

fn is_tracked(pod: &Object) -> bool {
    pod.header.finalizers.iter().any(|one| &**one == FINALIZER)
}

/// It has the finalizer, and no Job that would take it off.
fn is_abandoned(world: &World, pod: &Object) -> bool {
    let namespace = pod.header.namespace.as_deref().unwrap_or_default();
    is_tracked(pod)
        && pod.controller().is_none_or(|owner| {
            owner.kind == "Job" && owner.api_version == "batch/v1" && world.owner(namespace, owner).is_none()
        })
}

fn untrack(world: &World, pod: &Object) -> Action {
    convert::patch_metadata(world, res::PODS, pod, json!({"finalizers": other_finalizers(pod)}))
}

fn stop(world: &World, pod: &Object) -> Action {
    let metadata = json!({"finalizers": other_finalizers(pod), "labels": {STOPPING: "true"}});
    convert::patch_metadata(world, res::PODS, pod, metadata)
}

fn other_finalizers(pod: &Object) -> Vec<&str> {
    pod.header.finalizers.iter().map(|one| &**one).filter(|one| *one != FINALIZER).collect()
}

#[cfg(test)]
mod tests;
