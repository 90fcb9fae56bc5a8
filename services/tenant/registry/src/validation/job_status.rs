//! Validates updates of a Job's status, which may only move forward. External Job controllers must follow the
//! same rules as the built-in one. As upstream, a rule is only checked if the update touches its fields, so
//! that old Jobs stay writable.
//!
//! Upstream: `ValidateJobStatusUpdate` in `pkg/apis/batch/validation/validation.go`, and
//! `pkg/registry/batch/job/strategy.go`.

use std::collections::HashSet;

use api_machinery::{Document, FieldError};
use jiff::Timestamp;

use super::cursor::{ErrorList, FieldCursor};
use super::job::{count_indexes, intervals};

pub(crate) fn validate(new: &Document, old: &Document) -> ErrorList {
    let mut errors = Vec::new();
    let (status, before) = (FieldCursor::top(new, "status"), FieldCursor::top(old, "status"));
    for name in ["active", "succeeded", "failed", "ready", "terminating"] {
        status.get(name).not_negative(&mut errors);
    }
    uncounted(&status.get("uncountedTerminatedPods"), &mut errors);
    validate_conditions(&FieldCursor::top(new, "spec"), &status, &before, &mut errors);
    validate_times(&FieldCursor::top(new, "spec"), &status, &before, &mut errors);
    indexes(&FieldCursor::top(new, "spec"), &status, &before, &mut errors);
    counters(&FieldCursor::top(new, "spec"), &status, &before, &mut errors);
    errors
}

fn has_condition(status: &FieldCursor<'_>, kind: &str, value: &str) -> bool {
    let conditions = status.get("conditions");
    conditions.items().any(|one| one.get("type").text() == kind && one.get("status").text() == value)
}

fn finished(status: &FieldCursor<'_>) -> bool {
    has_condition(status, "Complete", "True") || has_condition(status, "Failed", "True")
}

fn uncounted(at: &FieldCursor<'_>, errors: &mut ErrorList) {
    let mut seen = HashSet::new();
    for uid in ["succeeded", "failed"].iter().flat_map(|list| at.get(list).items()) {
        if uid.text().is_empty() {
            errors.push(uid.invalid("must not be empty"));
        } else if !seen.insert(uid.text()) {
            errors.push(uid.duplicate());
        }
    }
}

/// Checks which conditions may be combined, their order, and that terminal conditions are never removed.
fn validate_conditions(
    spec: &FieldCursor<'_>,
    status: &FieldCursor<'_>,
    before: &FieldCursor<'_>,
    errors: &mut ErrorList,
) {
    let now = |kind: &str| has_condition(status, kind, "True");
    let then = |kind: &str| has_condition(before, kind, "True");
    let changed = |kind: &str| now(kind) != then(kind);
    let mut reject = |detail: &str| errors.push(conditions_error(status, detail));
    let (complete, failed) = (now("Complete"), now("Failed"));
    let (failure_target, met) = (now("FailureTarget"), now("SuccessCriteriaMet"));
    if complete && failed && (changed("Complete") || changed("Failed")) {
        reject("cannot set Complete=True and Failed=true conditions");
    }
    if complete && failure_target && (changed("Complete") || changed("FailureTarget")) {
        reject("cannot set Complete=True and FailureTarget=true conditions");
    }
    let failed_indexes = status.get("failedIndexes").value != before.get("failedIndexes").value;
    if failed && !failure_target && (changed("Failed") || failed_indexes) {
        reject("cannot set Failed=True condition without the FailureTarget=true condition");
    }
    if complete && !met && (changed("Complete") || changed("SuccessCriteriaMet")) {
        reject("cannot set Complete=True condition without the SuccessCriteriaMet=true condition");
    }
    if met && failed {
        reject("cannot set SuccessCriteriaMet=True and Failed=true conditions");
    }
    if met && failure_target {
        reject("cannot set SuccessCriteriaMet=True and FailureTarget=true conditions");
    }
    if spec.get("successPolicy").is_set() && !met && complete {
        reject("cannot set Complete=True for Job with SuccessPolicy unless SuccessCriteriaMet=True");
    }
    for kind in ["Failed", "Complete", "FailureTarget"] {
        if then(kind) && !now(kind) {
            reject(&format!("cannot disable the terminal {kind}=True condition"));
        }
    }
    if then("SuccessCriteriaMet") && !met {
        reject("cannot disable the SuccessCriteriaMet=True condition");
    }
    if then("Complete") && !then("SuccessCriteriaMet") && met {
        reject("cannot set SuccessCriteriaMet=True for Job already has Complete=true conditions");
    }
}

fn conditions_error(status: &FieldCursor<'_>, detail: &str) -> FieldError {
    status.get("conditions").field.invalid_without_value(detail)
}

fn validate_times(
    spec: &FieldCursor<'_>,
    status: &FieldCursor<'_>,
    before: &FieldCursor<'_>,
    errors: &mut ErrorList,
) {
    let (start, end) = (status.get("startTime"), status.get("completionTime"));
    let changed = |name: &str| status.get(name).value != before.get(name).value;
    let complete = has_condition(status, "Complete", "True");
    let completed = complete != has_condition(before, "Complete", "True") || changed("completionTime");
    if completed && end.is_set() && !complete {
        errors.push(end.invalid("cannot set completionTime when there is no Complete=True condition"));
    }
    if completed && !end.is_set() && complete {
        errors.push(end.required("completionTime is required for Complete jobs"));
    }
    let time = |at: &FieldCursor<'_>| at.text().parse::<Timestamp>().ok();
    if (changed("startTime") || changed("completionTime"))
        && let (Some(started), Some(ended)) = (time(&start), time(&end))
        && ended < started
    {
        errors.push(end.invalid("must be equal to or after `startTime`"));
    }
    let suspended = spec.get("suspend").flag();
    let nothing_to_do = suspended && spec.get("completions").int() == Some(0);
    let ended = finished(status) != finished(before);
    if (ended || changed("startTime")) && !nothing_to_do && finished(status) && !start.is_set() {
        errors.push(start.required("startTime is required for finished job"));
    }
    if end.is_set() && before.get("completionTime").is_set() && changed("completionTime") {
        errors.push(end.invalid("field is immutable"));
    }
    let resumes = has_condition(before, "Suspended", "True") && has_condition(status, "Suspended", "False");
    if changed("startTime") && !resumes && before.get("startTime").is_set() && !suspended {
        let detail = "field is immutable for unsuspended job once set";
        errors.push(start.field.invalid(start.value.clone(), detail));
    }
}

fn indexes(
    spec: &FieldCursor<'_>,
    status: &FieldCursor<'_>,
    before: &FieldCursor<'_>,
    errors: &mut ErrorList,
) {
    let (done, failed) = (status.get("completedIndexes"), status.get("failedIndexes"));
    let done_changed = done.text() != before.get("completedIndexes").text();
    let failed_changed = failed.value != before.get("failedIndexes").value;
    let limited = spec.get("backoffLimitPerIndex").is_set();
    if let Some(completions) = spec.get("completions").int() {
        if done_changed && let Err(detail) = count_indexes(done.text(), completions) {
            errors.push(done.invalid(format!("error parsing completedIndexes: {detail}")));
        }
        if failed_changed
            && limited
            && let Err(detail) = count_indexes(failed.text(), completions)
        {
            errors.push(failed.invalid(format!("error parsing failedIndexes: {detail}")));
        }
        if (done_changed || failed_changed)
            && let Some(both) = overlap(done.text(), failed.text(), completions)
        {
            errors
                .push(failed.invalid(format!("failedIndexes and completedIndexes overlap at index: {both}")));
        }
    }
    if done_changed && !done.is_empty() && spec.get("completionMode").text() != "Indexed" {
        errors.push(done.invalid("cannot set non-empty completedIndexes when non-indexed completion mode"));
    }
    if failed_changed && failed.is_set() && !limited {
        errors.push(failed.invalid("cannot set non-null failedIndexes when backoffLimitPerIndex is null"));
    }
}

/// Returns the first index that is in both lists. Intervals that cannot be parsed are skipped.
fn overlap(done: &str, failed: &str, completions: i64) -> Option<i64> {
    let (done, failed) = (intervals(done, completions), intervals(failed, completions));
    let (mut done, mut failed) = (done.filter_map(Result::ok), failed.filter_map(Result::ok));
    let (mut one, mut other) = (done.next()?, failed.next()?);
    loop {
        if one.0 <= other.1 && other.0 <= one.1 {
            return Some(one.0.max(other.0));
        }
        if one.0 <= other.0 {
            one = done.next()?;
        } else {
            other = failed.next()?;
        }
    }
}

fn counters(
    spec: &FieldCursor<'_>,
    status: &FieldCursor<'_>,
    before: &FieldCursor<'_>,
    errors: &mut ErrorList,
) {
    let changed = |name: &str| status.get(name).value != before.get(name).value;
    let (is_finished, ended) = (finished(status), finished(status) != finished(before));
    let (active, ready) = (status.get("active"), status.get("ready"));
    if (ended || changed("active")) && is_finished && active.number() > 0 {
        errors.push(active.invalid("active>0 is invalid for finished job"));
    }
    let uncounted = status.get("uncountedTerminatedPods");
    let some = ["failed", "succeeded"].iter().any(|list| !uncounted.get(list).is_empty());
    if (ended || changed("uncountedTerminatedPods")) && is_finished && some {
        errors.push(uncounted.invalid("must be empty for finished job"));
    }
    let terminating = status.get("terminating");
    if (ended || changed("terminating")) && is_finished && terminating.number() > 0 {
        errors.push(terminating.invalid("terminating>0 is invalid for finished job"));
    }
    if (changed("ready") || changed("active")) && ready.number() > active.number() {
        errors.push(ready.invalid("cannot set more ready pods than active"));
    }
    // An elastic indexed Job may be scaled below its number of succeeded pods.
    let elastic = spec.get("completionMode").text() == "Indexed"
        && spec.get("completions").value == spec.get("parallelism").value;
    for (name, may_fall) in [("failed", false), ("succeeded", elastic)] {
        let at = status.get(name);
        if !may_fall && at.number() < before.get(name).number() {
            errors.push(at.invalid_number(format!("cannot decrease the {name} counter")));
        }
    }
}
