//! Keeps Jobs and CronJobs from repeating work that they have recorded, and reports the work that runs again.
//!
//! The status of a Job or a CronJob records what has happened outside the cluster, so it does not go back in time.

use api_machinery::{CronSchedule, Document};
use jiff::Timestamp;
use jiff::tz::TimeZone;
use serde_json::Value;
use store_mvcc::StoreKey;

use super::{Review, copy_field, document_at, documents, str_at};
use crate::warnings::WarningReason;

const LAST_SCHEDULE_TIME: &str = "status.lastScheduleTime";

impl Review<'_> {
    pub(super) fn check_work(&mut self) {
        self.check_jobs();
        self.check_cron_jobs();

        // The only pods that a plan writes are those without a controller.
        for (key, pod) in documents(&self.written("pods")) {
            if runs_to_completion(&pod) && (self.options.run_jobs || !self.is_fork()) {
                self.warnings.add(WarningReason::RunsAgain, key);
            }
        }
    }

    fn check_jobs(&mut self) {
        for (key, mut job) in documents(&self.written("jobs")) {
            if has_finished(&job) {
                continue;
            }

            match document_at(self.current, key).filter(|current| current.uid() == job.uid()) {
                Some(current) => {
                    if has_finished(&current) {
                        self.warnings.add(WarningReason::JobStaysFinished, key);
                    }
                    job.keep_status_of(&current);
                    self.write(key, &job);
                }
                None if is_active(&job) => self.warnings.add(WarningReason::RunsAgain, key),
                None => {}
            }
        }
    }

    fn check_cron_jobs(&mut self) {
        for (key, mut cron) in documents(&self.written("cronjobs")) {
            // One that was created again under this name has done the same work. RFC 3339 times sort as text.
            let current = document_at(self.current, key).unwrap_or_default();
            if str_at(&current, LAST_SCHEDULE_TIME) > str_at(&cron, LAST_SCHEDULE_TIME) {
                copy_field(&mut cron, &current, LAST_SCHEDULE_TIME);
                self.write(key, &cron);
            }

            let Some(due) = missed_time(&cron, self.now).filter(|_| is_active(&cron)) else { continue };
            let job = StoreKey::new("jobs", format!("{}-{}", key.name, due.as_second() / 60));
            if !self.desired.contains_key(&job) {
                self.warnings.add_with_detail(WarningReason::CronJobCatchesUp, key, &due.to_string());
            }
        }
    }
}

/// Returns true unless the workload is suspended or being deleted.
pub(super) fn is_active(workload: &Document) -> bool {
    workload.get("spec.suspend") != Some(&Value::Bool(true)) && !workload.is_deleting()
}

/// Returns true if `pod` has yet to run, and is not restarted once it has succeeded.
pub(super) fn runs_to_completion(pod: &Document) -> bool {
    str_at(pod, "status.phase") == "Pending"
        && matches!(str_at(pod, "spec.restartPolicy"), "Never" | "OnFailure")
}

/// Returns true if the Job's outcome is decided, so that it creates no more pods.
pub(super) fn has_finished(job: &Document) -> bool {
    job.get_array("status.conditions").iter().any(|condition| {
        let name = condition["type"].as_str().unwrap_or_default();
        condition["status"] == "True"
            && matches!(name, "Complete" | "Failed" | "SuccessCriteriaMet" | "FailureTarget")
    })
}

/// Returns the scheduled time for which the CronJob controller would start a Job at `now`.
fn missed_time(cron: &Document, now: Timestamp) -> Option<Timestamp> {
    let schedule = CronSchedule::parse(cron.get_str("spec.schedule")?).ok()?;
    let zone = cron.get_str("spec.timeZone").map_or(Ok(TimeZone::UTC), TimeZone::get).ok()?;
    let since = cron.get_str(LAST_SCHEDULE_TIME).or(cron.get_str("metadata.creationTimestamp"))?;
    let due = schedule.last(since.parse().ok()?, now, &zone)?;

    let deadline_seconds = cron.get_i64("spec.startingDeadlineSeconds").unwrap_or(i64::MAX);
    (now.duration_since(due).as_secs() <= deadline_seconds).then_some(due)
}
