//! Resumes suspended work, and lifts the scheduling gates of workloads.
//!
//! A gate is removed from the workload's template, and not from its pods, so that new pods pass the webhooks. A pod
//! without a controller loses the gate itself, because the source's webhooks have admitted it.

use std::collections::{HashMap, HashSet};

use api_machinery::Document;
use jiff::Timestamp;
use serde_json::{Value, json};

use super::{HoldReason, ResumeOptions, ResumePlan};
use crate::custom_work::{CustomWork, REFUSAL_FIELDS, has_refused_suspension, suspend_switch};
use crate::marks::{
    AWAITS_WEBHOOK_GATE, EMPTY_VOLUME_GATE, Hold, SHARED_VOLUME_GATE, SUSPENDED_LABEL, WORKLOAD_GATES,
    awaited_webhooks, has_gate, remove_gate, ungate_workload, webhook_id,
};
use crate::object::{LABELS, built_in_kind, controller_uid, pod_spec_path, remove_key};
use crate::work::{has_finished, is_active};

/// A CronJob is resumed if its `lastScheduleTime` is younger than this, so the caller's next attempt need not set the
/// field again. Schedules have whole minutes, so a CronJob that the source has started this recently has missed no run.
const MAX_SKIP_AGE_SECONDS: i64 = 30;

impl ResumePlan {
    /// Plans no request for the workloads in `busy_namespaces`.
    pub(super) fn resume_workloads(
        &mut self,
        objects: &[Document],
        options: &ResumeOptions,
        busy_namespaces: &HashSet<&str>,
    ) {
        let webhooks: HashSet<String> = objects.iter().filter_map(webhook_id).collect();

        for object in objects.iter().filter(|object| is_held(object) && options.includes(object.namespace()))
        {
            let mut resumed = object.clone();
            lift_webhook_gate(&mut resumed, &webhooks);
            if options.consent.share_volumes {
                ungate_workload(&mut resumed, SHARED_VOLUME_GATE);
            }
            if options.consent.replace_lost_volumes {
                ungate_workload(&mut resumed, EMPTY_VOLUME_GATE);
            }
            if options.consent.run_jobs {
                resume_work(&mut resumed);
            }
            self.report_workload(object, &resumed, &webhooks);

            if busy_namespaces.contains(object.namespace()) {
                continue;
            }
            let is_scheduled_again = object.kind() == "CronJob" && !is_active(object) && is_active(&resumed);
            if is_scheduled_again && may_catch_up(object, options.now) {
                self.patch_status(object, json!({"lastScheduleTime": format!("{:.0}", options.now)}));
            } else if options.consent.run_jobs && has_refused_suspension(object) {
                self.end_refusal(object);
            } else {
                self.edit(object, |object| *object = resumed);
            }
        }
    }

    /// Makes a RayJob valid, and then removes its final status. The label stays, so that the next plan finds the job.
    fn end_refusal(&mut self, job: &Document) {
        if !self.edit(job, |job| suspend_switch(job).resume(job)) {
            let fields = REFUSAL_FIELDS.into_iter().map(|field| (field.to_owned(), Value::Null));
            self.patch_status(job, Value::Object(fields.collect()));
        }
    }

    fn report_workload(&mut self, object: &Document, resumed: &Document, webhooks: &HashSet<String>) {
        if object.label(SUSPENDED_LABEL).is_some() {
            let is_lifted = resumed.label(SUSPENDED_LABEL).is_none();
            let message = match object.kind() {
                _ if !is_lifted => "Its work may have run already, or may be running elsewhere.",
                _ if is_held(resumed) => "It starts once its other holds are lifted.",
                "CronJob" | "Job" if is_active(object) => "It is not suspended, and loses only its label.",
                "CronJob" => "It runs at its next scheduled time, and skips those that it has missed.",
                _ => "It runs, even if its work has been done elsewhere.",
            };
            if is_lifted || !is_active(object) || has_gate(object, SUSPENDED_LABEL) {
                self.report(object, HoldReason::Suspended, is_lifted, message);
            }
        }

        let mut missing = awaited_webhooks(object);
        missing.retain(|id| !webhooks.contains(*id));
        let awaits = format!(
            "It waits for {}. Repeat the import or the load once the servers of these webhooks run.",
            missing.join(", ")
        );
        for (gate, reason, lifted, held) in [
            (AWAITS_WEBHOOK_GATE, HoldReason::AwaitsWebhook, "Its webhooks exist.", awaits.as_str()),
            (
                SHARED_VOLUME_GATE,
                HoldReason::SharedVolume,
                "Its pods can change the data of another cluster.",
                "Another cluster uses the storage of its pods.",
            ),
            (
                EMPTY_VOLUME_GATE,
                HoldReason::LostVolume,
                "Its pods start without the source's data.",
                "Its pods would start without the source's data.",
            ),
        ] {
            if has_gate(object, gate) {
                let is_lifted = !has_gate(resumed, gate);
                self.report(object, reason, is_lifted, if is_lifted { lifted } else { held });
            }
        }
    }

    /// Deletes the revisions, ReplicaSets and pods that have a gate which their controller's template has lost.
    ///
    /// A StatefulSet never replaces a pod that does not become ready, and can create it again from its old revision.
    /// `kubectl rollout undo` would return to that revision too.
    pub(super) fn delete_outdated(&mut self, objects: &[Document], options: &ResumeOptions) {
        let by_uid: HashMap<&str, &Document> = objects.iter().map(|object| (object.uid(), object)).collect();
        let outdated: Vec<(&Document, &Document)> = objects
            .iter()
            .filter(|object| !object.is_deleting() && options.includes(object.namespace()))
            // An object with the label has got its gate from the copy, and not from its controller.
            .filter(|object| Hold::of(object).is_none())
            .filter_map(|object| Some((object, *by_uid.get(controller_uid(object)?)?)))
            .filter(|(object, controller)| {
                WORKLOAD_GATES.iter().any(|gate| has_gate(object, gate) && !has_gate(controller, gate))
            })
            .collect();
        let with_old_revision: HashSet<&str> = outdated
            .iter()
            .filter(|(object, _)| object.kind() == "ControllerRevision")
            .map(|(_, controller)| controller.uid())
            .collect();

        for (object, controller) in outdated {
            let observed = controller.get_i64("status.observedGeneration").unwrap_or_default();
            // A Job or a CronJob does not report the generation that it has observed.
            let is_behind = observed < controller.generation() && !controller.kind().ends_with("Job");
            let would_return =
                is_behind || (object.kind() == "Pod" && with_old_revision.contains(controller.uid()));
            if would_return {
                self.is_waiting = true;
            } else {
                self.delete(object);
            }
        }
    }
}

/// Work that its owner or the source has suspended has no label. Work that has finished can still have one.
fn is_held(object: &Document) -> bool {
    let is_marked = object.label(SUSPENDED_LABEL).is_some() || Hold::of(object) == Some(Hold::Gated);
    let is_workload = pod_spec_path(built_in_kind(object)).is_some() || CustomWork::of(object).is_some();
    is_marked && is_workload && !object.is_deleting() && !has_finished(object)
}

/// The controller starts a Job at once for the last time that a CronJob has missed, which the source has run.
fn may_catch_up(cron_job: &Document, now: Timestamp) -> bool {
    let last = cron_job.get_str("status.lastScheduleTime").and_then(|time| time.parse::<Timestamp>().ok());
    last.is_none_or(|last| now.as_second() - last.as_second() >= MAX_SKIP_AGE_SECONDS)
}

/// Removes [`AWAITS_WEBHOOK_GATE`] from a workload, if `webhooks` has the [`webhook_id`] of each one that it awaits.
pub fn lift_webhook_gate(workload: &mut Document, webhooks: &HashSet<String>) {
    let is_ready = awaited_webhooks(workload).iter().all(|id| webhooks.contains(*id));
    if is_ready {
        ungate_workload(workload, AWAITS_WEBHOOK_GATE);
    }
}

/// Undoes [`suspend_work`](crate::suspend_work). A Job or a CronJob stays suspended while it has a gate.
pub fn resume_work(object: &mut Document) {
    if !remove_key(object, LABELS, SUSPENDED_LABEL) {
        return;
    }

    remove_gate(object, SUSPENDED_LABEL);
    let has_switch = matches!(built_in_kind(object), "CronJob" | "Job") || CustomWork::of(object).is_some();
    if has_switch && Hold::of(object) != Some(Hold::Gated) {
        suspend_switch(object).resume(object);
    }
    if has_refused_suspension(object) {
        for field in REFUSAL_FIELDS {
            remove_key(object, "status", field);
        }
    }
}
