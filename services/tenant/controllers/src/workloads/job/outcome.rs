//! Decides whether a Job has succeeded or failed.

use serde_json::Value;

use crate::workloads::pods::WorkloadPod;

use super::JobSync;
use super::indexes::IndexRanges;
use super::tally::PodTally;

const COMPLETIONS: &str = "CompletionsReached";
const SUCCESS_POLICY: &str = "SuccessPolicy";
const FAILURE_POLICY: &str = "PodFailurePolicy";
const BACKOFF_LIMIT: &str = "BackoffLimitExceeded";
const DEADLINE: &str = "DeadlineExceeded";
const MAX_FAILED_INDEXES: &str = "MaxFailedIndexesExceeded";
const FAILED_INDEXES: &str = "FailedIndexes";

pub(super) struct JobOutcome {
    pub is_success: bool,
    pub reason: &'static str,
    pub message: String,
}

impl JobOutcome {
    /// Returns the interim condition, which is set immediately, and the terminal condition, which is set
    /// after the last pod has terminated.
    pub fn conditions(&self) -> (&'static str, &'static str) {
        if self.is_success { ("SuccessCriteriaMet", "Complete") } else { ("FailureTarget", "Failed") }
    }
}

/// Returns the Job's outcome, if it has one. An outcome that is already in the status is final. Otherwise
/// failure takes precedence over success.
pub(super) fn evaluate(job: &JobSync<'_>, tally: &PodTally<'_>) -> Option<JobOutcome> {
    let failures = [BACKOFF_LIMIT, FAILURE_POLICY, DEADLINE, MAX_FAILED_INDEXES, FAILED_INDEXES];
    let recorded_outcome = |kind: &str, reasons: &[&'static str]| {
        let condition = job.condition(kind)?;
        let reason =
            reasons.iter().copied().find(|reason| condition["reason"] == *reason).unwrap_or(reasons[0]);
        Some((reason, condition["message"].as_str().unwrap_or_default().to_owned()))
    };
    let (reason, message) = recorded_outcome("SuccessCriteriaMet", &[COMPLETIONS, SUCCESS_POLICY])
        .or_else(|| recorded_outcome("FailureTarget", &failures))
        .or_else(|| failure(job, tally))
        .or_else(|| success(job, tally))?;
    Some(JobOutcome { is_success: !failures.contains(&reason), reason, message })
}

fn failure(job: &JobSync<'_>, tally: &PodTally<'_>) -> Option<(&'static str, String)> {
    let limit = job.document.get_i64("spec.backoffLimit").unwrap_or(6);
    let restarts: i64 =
        job.pods.iter().filter(|pod| !pod.state.is_terminated()).map(|pod| pod.state.restarts).sum();
    let counts_restarts = job.document.get_str("spec.template.spec.restartPolicy") == Some("OnFailure");
    let failed_indexes = tally.failed_indexes.len();
    let (reason, message) = if let Some(message) = &tally.policy_failure {
        (FAILURE_POLICY, message.as_str())
    } else if tally.failed > limit || (counts_restarts && restarts >= limit.max(1)) {
        (BACKOFF_LIMIT, "Job has reached the specified backoff limit")
    } else if job.seconds_left().is_some_and(|remaining_seconds| remaining_seconds <= 0) {
        (DEADLINE, "Job was active longer than specified deadline")
    } else if job.document.get_i64("spec.maxFailedIndexes").is_some_and(|max| failed_indexes > max) {
        (MAX_FAILED_INDEXES, "Job has exceeded the specified maximal number of failed indexes")
    } else if failed_indexes > 0 && Some(failed_indexes + tally.succeeded) >= job.index_count() {
        (FAILED_INDEXES, "Job has failed indexes")
    } else {
        return None;
    };
    Some((reason, message.to_owned()))
}

fn success(job: &JobSync<'_>, tally: &PodTally<'_>) -> Option<(&'static str, String)> {
    let is_met = |rule: &Value| {
        let count = rule["succeededCount"].as_i64();
        let Some(text) = rule["succeededIndexes"].as_str() else {
            return count.is_some_and(|count| tally.succeeded >= count.max(1));
        };
        let required = IndexRanges::parse(text, job.index_count().unwrap_or(0));
        required.intersection_len(&tally.completed_indexes) >= count.unwrap_or(required.len()).max(1)
    };
    if let Some(index) = job.document.get_array("spec.successPolicy.rules").iter().position(is_met) {
        return Some((SUCCESS_POLICY, format!("Matched rules at index {index}")));
    }
    let is_done =
        tally.succeeded >= job.completions().unwrap_or(1) && !job.pods.iter().any(WorkloadPod::is_active);
    is_done.then(|| (COMPLETIONS, "Reached expected number of succeeded pods".to_owned()))
}
