//! CronJobs: a Job at each time of a schedule.
//!
//! A Job is named after its time, so no time is run twice whatever is repeated. Of times that were missed, the last
//! one is run. Sources: the CronJob concept page, KEP-3140 (time zones).

use std::sync::Arc;
use std::time::Duration;

use api_machinery::{Document, Object, Schedule};
use api_reconcile::{Action, EventText, Plan, Regarding};
use base_clock::{Timestamp, rfc3339};
use jiff::tz::TimeZone;
use serde_json::{Value, json};

use crate::agenda::Timers;
use crate::catalog::{ResourceId, res};
use crate::controller::{Change, Controller, Key, Now};
use crate::convert;
use crate::world::World;

use super::job::finished;
use super::owners;

/// More missed times than this are worth a warning, as upstream.
const MANY_MISSED: usize = 100;

#[derive(Default)]
pub struct CronJobs;

impl Controller for CronJobs {
    fn name(&self) -> &'static str {
        "cronjob-controller"
    }
    fn timers(&self, _world: &World, _now: Now) -> Timers {
        Timers::Stored
    }
    fn resources(&self) -> &'static [ResourceId] {
        &[res::CRON_JOBS, res::JOBS]
    }
    fn concerns(&mut self, world: &World, change: &Change<'_>, _now: Now, wake: &mut dyn FnMut(Key)) {
        owners::wake(world, change, res::CRON_JOBS, wake);
    }

    fn plan(&mut self, world: &World, key: &Key, now: Now) -> Plan {
        let Some((object, cron)) = convert::open(world, key).filter(|(cron, _)| !world.is_deleting(cron))
        else {
            return Plan::nothing();
        };
        let jobs = world.controlled_by(res::JOBS, &key.namespace, &object.header.uid).into_iter();
        // One that is being deleted in the foreground still has pods; one that we deleted ourselves is as good as gone.
        let jobs = jobs.filter(|job| job.header.deleting_since.is_some() || !world.is_deleting(job));
        let jobs = jobs.map(|job| (job, finished(job).map(|(how, _)| how))).collect();
        let about = convert::regarding(&world.catalog().get(key.of).gvk, object);
        let round = Round { world, object, cron, about, jobs };
        // The books first: a Job that cannot be made must not hold them up.
        let mut plan = round.keep_books();
        if plan.is_nothing() && round.cron.get("spec.suspend") != Some(&Value::Bool(true)) {
            let warning = round.start(now.wall, &mut plan).err();
            plan.actions.extend(warning.map(|text| round.event(text)));
        }
        round.tidy(&mut plan);
        plan
    }
}

struct Round<'a> {
    world: &'a World,
    object: &'a Object,
    cron: Document,
    about: Regarding,
    /// With the condition they have ended with.
    jobs: Vec<(&'a Arc<Object>, Option<&'static str>)>,
}

impl Round<'_> {
    /// `status.active` and `status.lastSuccessfulTime`.
    fn keep_books(&self) -> Plan {
        let mut status = self.cron.status().cloned().unwrap_or(json!({}));
        let listed = self.cron.get_array("status.active");
        let active = self.ended(None).map(|job| {
            let uid = job.header.uid.to_string();
            listed.iter().find(|known| known["uid"] == uid).cloned().unwrap_or_else(|| {
                json!({"apiVersion": "batch/v1", "kind": "Job", "name": job.header.name, "uid": uid,
                    "namespace": job.header.namespace, "resourceVersion": job.header.revision.to_string()})
            })
        });
        convert::set_unless_empty(&mut status, "active", active.collect::<Value>());
        let times = self
            .ended(Some("Complete"))
            .map(|job| convert::time(job.field("status.completionTime").as_ref()));
        if let Some(last) = times.max().flatten().max(convert::time(status.get("lastSuccessfulTime"))) {
            status["lastSuccessfulTime"] = json!(rfc3339(last));
        }
        let mut plan =
            Plan::of(Vec::from_iter(convert::write_status(self.world, res::CRON_JOBS, &self.cron, status)));
        for name in listed.iter().filter_map(|known| known["name"].as_str()) {
            plan.push(self.event(match self.jobs.iter().find(|(job, _)| *job.header.name == *name) {
                Some((_, None)) => continue,
                Some((_, Some(how))) => EventText::normal(
                    "SawCompletedJob",
                    format!("Saw completed job: {name}, condition: {how}"),
                ),
                None => EventText::normal("MissingJob", format!("Active job went missing: {name}")),
            }));
        }
        plan
    }

    /// Starts the Job that is due, if one is. `Err` says why not.
    fn start(&self, now: Timestamp, plan: &mut Plan) -> Result<(), EventText> {
        let text = self.cron.get_str("spec.schedule").unwrap_or_default();
        let schedule = Schedule::parse(text).map_err(|why| {
            EventText::warning("UnparseableSchedule", format!("unparseable schedule: {text:?} : {why}"))
        })?;
        let zone = self.cron.get_str("spec.timeZone").map_or(Ok(TimeZone::UTC), |name| {
            let text = format!("invalid timeZone: {name:?}: unknown time zone {name}");
            TimeZone::get(name).map_err(|_| EventText::warning("UnknownTimeZone", text))
        })?;
        let since =
            convert::time(self.cron.get("status.lastScheduleTime")).unwrap_or(self.object.header.created);
        let due = schedule.last(since, now, &zone);
        let next = schedule.next(due.unwrap_or(since), &zone).ok_or_else(|| {
            EventText::warning("InvalidSchedule", format!("invalid schedule: {text} : there is no such day"))
        })?;
        plan.again(next.duration_since(now).unsigned_abs().max(Duration::from_millis(1)));
        let Some(due) = due else { return Ok(()) };

        let name = format!("{}-{}", self.cron.name(), due.as_second() / 60);
        let mut status = self.cron.status().cloned().unwrap_or(json!({}));
        if self.world.get(res::JOBS, self.cron.namespace(), &name).is_none() {
            let deadline = self.cron.get_i64("spec.startingDeadlineSeconds");
            if deadline.is_some_and(|seconds| convert::seconds_between(due, now) > seconds) {
                let text = format!(
                    "Missed scheduled time to start a job: {}",
                    due.strftime("%a, %d %b %Y %T +0000")
                );
                return Err(EventText::warning("MissSchedule", text));
            }
            let times = std::iter::successors(Some(since), |at| schedule.next(*at, &zone));
            if deadline.is_none() && times.take_while(|at| *at < due).nth(MANY_MISSED).is_some() {
                let text = "too many missed start times. Set or decrease .spec.startingDeadlineSeconds or check clock skew";
                plan.push(self.event(EventText::warning("TooManyMissedTimes", text)));
            }
            match self.cron.get_str("spec.concurrencyPolicy") {
                Some("Forbid") if self.ended(None).next().is_some() => {
                    let text = "Not starting job because prior execution is running and concurrency policy is Forbid";
                    return Err(EventText::normal("JobAlreadyActive", text));
                }
                Some("Replace") => {
                    plan.each(self.ended(None).map(|job| self.delete(job)));
                    convert::set_unless_empty(&mut status, "active", Value::Null);
                }
                _ => {}
            }
            plan.push(convert::create(self.world, res::JOBS, self.make_job(&name, due, &zone)).reported(
                &self.about,
                Some(EventText::normal("SuccessfulCreate", format!("Created job {name}"))),
                EventText::warning("FailedCreate", "Error creating job: "),
            ));
        }
        status["lastScheduleTime"] = json!(rfc3339(due));
        plan.actions.extend(convert::write_status(self.world, res::CRON_JOBS, &self.cron, status));
        Ok(())
    }

    /// Finished Jobs beyond the history limits go, the oldest first.
    fn tidy(&self, plan: &mut Plan) {
        let recorded = convert::time(self.cron.get("status.lastScheduleTime")).map(|at| at.as_second() / 60);
        // Until its time is in the status, a Job is the only proof that it has run.
        let is_recorded = |job: &&Object| {
            let minute =
                job.header.name.strip_prefix(self.cron.name()).and_then(|rest| rest.strip_prefix('-'));
            let minute = minute.and_then(|text| text.parse::<i64>().ok());
            minute.filter(|minute| *minute <= job.header.created.as_second() / 60) <= recorded
        };
        for (how, field, usual) in
            [("Complete", "spec.successfulJobsHistoryLimit", 3), ("Failed", "spec.failedJobsHistoryLimit", 1)]
        {
            let limit = usize::try_from(self.cron.get_i64(field).unwrap_or(usual)).unwrap_or(0);
            let mut jobs: Vec<&Object> =
                self.ended(Some(how)).filter(|job| !self.world.is_deleting(job)).collect();
            jobs.sort_by_key(|job| job.header.created);
            plan.each(jobs.into_iter().rev().skip(limit).filter(is_recorded).map(|job| self.delete(job)));
        }
    }

    fn ended(&self, how: Option<&'static str>) -> impl Iterator<Item = &Object> {
        self.jobs.iter().filter(move |(_, ended)| *ended == how).map(|(job, _)| &***job)
    }
    fn event(&self, text: EventText) -> Action {
        Action::Event(self.about.clone(), text)
    }
    fn delete(&self, job: &Object) -> Action {
        let mut deletion = convert::deletion(self.world, res::JOBS, job);
        deletion.propagation = Some("Background");
        let done = EventText::normal("SuccessfulDelete", format!("Deleted job {}", job.header.name));
        Action::Delete(deletion).reported(
            &self.about,
            Some(done),
            EventText::warning("FailedDelete", "Deleted job: "),
        )
    }

    fn make_job(&self, name: &str, due: Timestamp, zone: &TimeZone) -> Document {
        let mut job = Document::default();
        for path in ["metadata.labels", "metadata.annotations", "spec"] {
            if let Some(value) = self.cron.get(&format!("spec.jobTemplate.{path}")) {
                job.set(path, value.clone());
            }
        }
        let local = due.display_with_offset(zone.to_offset(due)).to_string().replace("+00:00", "Z");
        job.object_mut("metadata.annotations")
            .insert("batch.kubernetes.io/cronjob-scheduled-timestamp".to_owned(), json!(local));
        job.set("metadata.name", name);
        job.set("metadata.namespace", self.cron.namespace());
        let gvk = &self.world.catalog().get(res::CRON_JOBS).gvk;
        job.set("metadata.ownerReferences", vec![convert::controller_reference(gvk, self.object)]);
        job
    }
}

#[cfg(test)]
mod tests;
