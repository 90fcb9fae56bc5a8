//! Whether a Job has come to an end, one way or the other.

use serde_json::Value;

use crate::workloads::pods::Pod;

use super::Job;
use super::indexes::Indexes;
use super::tally::Tally;

const COMPLETIONS: &str = "CompletionsReached";
const SUCCESS_POLICY: &str = "SuccessPolicy";
const FAILURE_POLICY: &str = "PodFailurePolicy";
const BACKOFF_LIMIT: &str = "BackoffLimitExceeded";
const DEADLINE: &str = "DeadlineExceeded";
const MAX_FAILED_INDEXES: &str = "MaxFailedIndexesExceeded";
const FAILED_INDEXES: &str = "FailedIndexes";

pub(super) struct Outcome {
    pub is_success: bool,
    pub reason: &'static str,
    pub message: String,
}

impl Outcome {
    /// The condition that is set at once, and the one that is set when the last pod has ended.
    pub fn conditions(&self) -> (&'static str, &'static str) {
        if self.is_success { ("SuccessCriteriaMet", "Complete") } else { ("FailureTarget", "Failed") }
    }
}

/// What was decided before stands; after that, failure goes before success.
pub(super) fn of(job: &Job<'_>, tally: &Tally<'_>) -> Option<Outcome> {
    let failures = [BACKOFF_LIMIT, FAILURE_POLICY, DEADLINE, MAX_FAILED_INDEXES, FAILED_INDEXES];
    let decided = |kind: &str, reasons: &[&'static str]| {
        let condition = job.condition(kind)?;
        let reason =
            reasons.iter().copied().find(|reason| condition["reason"] == *reason).unwrap_or(reasons[0]);
        Some((reason, condition["message"].as_str().unwrap_or_default().to_owned()))
    };
    let (reason, message) = decided("SuccessCriteriaMet", &[COMPLETIONS, SUCCESS_POLICY])
        .or_else(|| decided("FailureTarget", &failures))
        .or_else(|| failure(job, tally))
        .or_else(|| success(job, tally))?;
    Some(Outcome { is_success: !failures.contains(&reason), reason, message })
}

fn failure(job: &Job<'_>, tally: &Tally<'_>) -> Option<(&'static str, String)> {
    let limit = job.document.get_i64("spec.backoffLimit").unwrap_or(6);
    let restarts: i64 =
        job.pods.iter().filter(|pod| !pod.state.is_over()).map(|pod| pod.state.restarts).sum();
    let restarts_count = job.document.get_str("spec.template.spec.restartPolicy") == Some("OnFailure");
    let lost = tally.failed_indexes.len();
    let (reason, message) = if let Some(message) = &tally.fatal {
        (FAILURE_POLICY, message.as_str())
    } else if tally.failed > limit || (restarts_count && restarts >= limit.max(1)) {
        (BACKOFF_LIMIT, "Job has reached the specified backoff limit")
    } else if job.seconds_left().is_some_and(|left| left <= 0) {
        (DEADLINE, "Job was active longer than specified deadline")
    } else if job.document.get_i64("spec.maxFailedIndexes").is_some_and(|most| lost > most) {
        (MAX_FAILED_INDEXES, "Job has exceeded the specified maximal number of failed indexes")
    } else if lost > 0 && Some(lost + tally.succeeded) >= job.indexes() {
        (FAILED_INDEXES, "Job has failed indexes")
    } else {
        return None;
    };
    Some((reason, message.to_owned()))
}

fn success(job: &Job<'_>, tally: &Tally<'_>) -> Option<(&'static str, String)> {
    let is_met = |rule: &Value| {
        let count = rule["succeededCount"].as_i64();
        let Some(text) = rule["succeededIndexes"].as_str() else {
            return count.is_some_and(|count| tally.succeeded >= count.max(1));
        };
        let required = Indexes::parse(text, job.indexes().unwrap_or(0));
        required.shared_with(&tally.completed_indexes) >= count.unwrap_or(required.len()).max(1)
    };
    if let Some(at) = job.document.get_array("spec.successPolicy.rules").iter().position(is_met) {
        return Some((SUCCESS_POLICY, format!("Matched rules at index {at}")));
    }
    let is_done = tally.succeeded >= job.completions().unwrap_or(1) && !job.pods.iter().any(Pod::is_active);
    is_done.then(|| (COMPLETIONS, "Reached expected number of succeeded pods".to_owned()))
}
