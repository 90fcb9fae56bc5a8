//! Suspends the work that must not be done twice: Jobs, pods that run to completion, CronJobs, and [`CustomWork`].
//!
//! Not here: other custom resources that start work. Only their operators know how to suspend them.

use api_machinery::Document;
use api_machinery::json::text;
use serde_json::Value;

use crate::custom_work::{CustomWork, suspend_switch};
use crate::kind::CopyRules;
use crate::marks::{SUSPENDED_LABEL, add_gate};
use crate::object::{LABELS, built_in_kind, remove_key, set_key};

/// Returns true for a Job whose outcome is decided, and for a pod that has ended.
pub fn has_finished(object: &Document) -> bool {
    let is_final = |condition: &Value| {
        condition["status"] == "True"
            && matches!(
                text(&condition["type"]),
                "Complete" | "Failed" | "SuccessCriteriaMet" | "FailureTarget"
            )
    };

    match built_in_kind(object) {
        "Job" => object.get_array("status.conditions").iter().any(is_final),
        "Pod" => matches!(object.get_str("status.phase"), Some("Succeeded" | "Failed")),
        _ => false,
    }
}

/// Returns true unless the workload is suspended or is being deleted.
pub fn is_active(workload: &Document) -> bool {
    !suspend_switch(workload).is_set(workload) && !workload.is_deleting()
}

/// Returns true for a Job or its like, or a pod that is not restarted once it has succeeded, that has not finished.
pub fn is_unfinished_work(object: &Document) -> bool {
    if let Some(work) = CustomWork::of(object) {
        return !work.is_schedule && !work.has_finished(object);
    }

    let is_one_off = match built_in_kind(object) {
        "Job" => true,
        "Pod" => matches!(object.get_str("spec.restartPolicy"), Some("Never" | "OnFailure")),
        _ => false,
    };
    is_one_off && !has_finished(object)
}

/// Keeps work that has finished from running again when it is created through an API, which ignores its status.
/// It gets no label, so that resuming the copy does not start it.
pub fn suspend_finished_work(object: &mut Document) {
    if !has_finished(object) && !CustomWork::of(object).is_some_and(|work| work.has_finished(object)) {
        return;
    }

    remove_key(object, LABELS, SUSPENDED_LABEL);
    if object.kind() == "Pod" {
        let phase = object.remove("status.phase").unwrap_or_default();
        object.clear_status();
        object.set("status.phase", phase);
        add_gate(object, "spec", SUSPENDED_LABEL);
    } else {
        suspend_switch(object).stop(object);
    }
}

/// Suspends and labels `object`, if it is unfinished work, or a CronJob and `rules` say so. Returns true if it did.
///
/// A Job or a CronJob that is suspended already gets no label, so that resuming the copy does not start it.
pub fn suspend_work(object: &mut Document, rules: CopyRules) -> bool {
    if !is_active(object) {
        return false;
    }

    let is_schedule =
        built_in_kind(object) == "CronJob" || CustomWork::of(object).is_some_and(|work| work.is_schedule);
    let switch = suspend_switch(object);
    match built_in_kind(object) {
        _ if is_schedule && rules.suspends_cron_jobs => switch.suspend(object),
        "" if is_unfinished_work(object) => switch.suspend(object),
        "Job" if is_unfinished_work(object) => {
            object.set("spec.suspend", true);
            // Its `activeDeadlineSeconds` count from when it is resumed.
            object.remove("status.startTime");
            if !rules.suspends_cron_jobs {
                detach_from_cron_job(object);
            }
        }
        "Pod" if is_unfinished_work(object) => {
            // A pod that names its node does not pass the scheduler.
            object.remove("spec.nodeName");
            add_gate(object, "spec", SUSPENDED_LABEL);
        }
        _ => return false,
    }

    set_key(object, LABELS, SUSPENDED_LABEL, "true");
    true
}

/// Removes the label from a Job or a CronJob that was resumed by hand, when its user suspends it again. `new` is an update
/// of `old`. Resuming the copy would otherwise start it.
pub fn drop_stale_suspension(new: &mut Document, old: &Document) {
    if old.label(SUSPENDED_LABEL).is_some() && is_active(old) && !is_active(new) {
        remove_key(new, LABELS, SUSPENDED_LABEL);
    }
}

/// A CronJob takes a suspended Job for a running one. With the policy `Forbid` it would never start another Job, and with
/// `Replace` it would delete this one.
fn detach_from_cron_job(job: &mut Document) {
    const OWNERS: &str = "metadata.ownerReferences";
    let Some(owners) = job.get_mut(OWNERS).and_then(Value::as_array_mut) else { return };

    owners.retain(|owner| owner["kind"] != "CronJob");
    if owners.is_empty() {
        job.remove(OWNERS);
    }
}
