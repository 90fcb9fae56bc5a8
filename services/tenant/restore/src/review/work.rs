//! Keeps Jobs, CronJobs and pods from repeating work, and reports the work that runs again with the user's consent.
//!
//! The status of a Job or a CronJob records what has happened outside the cluster, so it does not go back in time.

use api_copy::{CUSTOM_WORK, SUSPENDED_LABEL, is_active, is_unfinished_work, suspend_work};
use api_machinery::{CronSchedule, Document};
use jiff::Timestamp;
use jiff::tz::TimeZone;
use store_mvcc::StoreKey;

use super::{Review, copy_field, document_at, documents, str_at};
use crate::warnings::WarningReason;

const LAST_SCHEDULE_TIME: &str = "status.lastScheduleTime";

impl Review<'_> {
    pub(super) fn check_work(&mut self) {
        self.check_cron_jobs();
        self.check_jobs("jobs");

        for work in CUSTOM_WORK {
            let collection = format!("{}/{}", work.group(), work.plural);
            if work.is_schedule {
                for (key, mut schedule) in documents(&self.written(&collection)) {
                    self.suspend_schedule(key, &mut schedule);
                }
            } else {
                self.check_jobs(&collection);
            }
        }

        // The only pods that a plan writes are those without a controller.
        for (key, pod) in documents(&self.written("pods")) {
            if is_unfinished_work(&pod) {
                self.suspend_or_report(key, pod);
            }
        }
    }

    fn check_jobs(&mut self, collection: &str) {
        for (key, mut job) in documents(&self.written(collection)) {
            if !is_unfinished_work(&job) {
                continue;
            }

            if let Some(current) = document_at(self.current, key).filter(|current| current.uid() == job.uid())
            {
                // Suspending a Job would stop its pods.
                if is_active(&current) && is_unfinished_work(&current) {
                    self.keep_current(key);
                    continue;
                }

                job.keep_status_of(&current);
                self.write(key, &job);
                if !is_unfinished_work(&job) {
                    self.warnings.add(WarningReason::JobStaysFinished, key);
                    continue;
                }
            }
            self.suspend_or_report(key, job);
        }
    }

    /// Handles an unfinished Job or pod that does not run now.
    fn suspend_or_report(&mut self, key: &StoreKey, mut work: Document) {
        let is_held = work.label(SUSPENDED_LABEL).is_some() && work.get("spec.schedulingGates").is_some();
        if !is_active(&work) || is_held {
            return;
        }

        if self.options.run_jobs {
            // A Job's deadline would count from its first start.
            work.remove("status.startTime");
            self.warnings.add(WarningReason::RunsAgain, key);
        } else {
            suspend_work(&mut work, self.rules());
            self.warnings.add(WarningReason::JobSuspended, key);
        }
        self.write(key, &work);
    }

    fn suspend_schedule(&mut self, key: &StoreKey, schedule: &mut Document) {
        if !self.options.run_jobs && suspend_work(schedule, self.rules()) {
            self.write(key, schedule);
            self.warnings.add(WarningReason::JobSuspended, key);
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

            self.suspend_schedule(key, &mut cron);

            let Some(due) = missed_time(&cron, self.now).filter(|_| is_active(&cron)) else { continue };
            let job = StoreKey::new("jobs", format!("{}-{}", key.name, due.as_second() / 60));
            if self.desired.contains_key(&job) {
                continue;
            }

            // Only the CronJob's last status shows that this time has not run. An undelete has read that status.
            let has_last_status = self.is_undelete() || current.uid() == cron.uid();
            if has_last_status || self.options.run_jobs {
                self.warnings.add_with_detail(WarningReason::CronJobCatchesUp, key, &due.to_string());
            } else {
                cron.set(LAST_SCHEDULE_TIME, due.to_string());
                self.write(key, &cron);
            }
        }
    }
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
