use super::*;
use crate::catalog::res::{CRON_JOBS, JOBS};
use crate::scene::{Scene, at, merged};

fn scene(spec: Value) -> Scene<CronJobs> {
    let mut scene = Scene::new(CronJobs);
    scene.put(CRON_JOBS, "c", json!({"spec": merged(json!({"schedule": "* * * * *"}), spec)}));
    scene
}

/// The minutes since the start for which there are Jobs.
fn after(scene: &mut Scene<CronJobs>, seconds: u64) -> Vec<i64> {
    scene.advance(seconds);
    scene.round(CRON_JOBS, "c");
    scene.settle();
    scene.names(JOBS).iter().map(|name| name[2..].parse::<i64>().unwrap() - 30_000_000).collect()
}

#[test]
fn jobs_start_when_they_are_due_and_allowed() {
    let berlin = || json!({"schedule": "5 9 * * *", "timeZone": "Europe/Berlin"});
    for (spec, waits, wanted, event) in [
        (json!({}), [59, 0], &[][..], None),
        (json!({}), [60, 60], &[1, 2], Some("SuccessfulCreate: Created job c-30000001")),
        (json!({}), [0, 200 * 60], &[200], Some("TooManyMissedTimes")),
        (json!({"suspend": true}), [60, 60], &[], None),
        (json!({"concurrencyPolicy": "Forbid"}), [60, 60], &[1], Some("JobAlreadyActive")),
        (
            json!({"concurrencyPolicy": "Replace"}),
            [60, 60],
            &[2],
            Some("SuccessfulDelete: Deleted job c-30000001"),
        ),
        (json!({"startingDeadlineSeconds": 10}), [70, 61], &[1], Some("MissSchedule")),
        (berlin(), [299, 0], &[], None),
        (berlin(), [299, 1], &[5], None),
        (
            json!({"schedule": "61 * * * *"}),
            [60, 60],
            &[],
            Some("UnparseableSchedule: unparseable schedule: \"61"),
        ),
        (
            json!({"schedule": "0 0 31 2 *"}),
            [60, 60],
            &[],
            Some("InvalidSchedule: invalid schedule: 0 0 31 2 *"),
        ),
        (
            json!({"timeZone": "Mars/Gale"}),
            [60, 60],
            &[],
            Some("UnknownTimeZone: invalid timeZone: \"Mars/Gale\""),
        ),
    ] {
        let mut scene = scene(spec.clone());
        assert_eq!(waits.map(|seconds| after(&mut scene, seconds))[1], wanted, "{spec}");
        event.into_iter().for_each(|event| scene.assert_said(event));
    }
}

#[test]
fn a_time_is_run_once_despite_refusal_conflict_and_a_stale_cache() {
    let mut scene = scene(json!({"successfulJobsHistoryLimit": 0}));
    scene.advance(60);
    scene.refuse("create", JOBS);
    assert!(scene.round(CRON_JOBS, "c").ends_with("again in 60s, failed 403"));
    scene.assert_said("FailedCreate: Error creating job: refused");
    scene.edit_unseen(CRON_JOBS, "c", json!({}));
    assert!(scene.round_unseen(CRON_JOBS, "c").ends_with("failed 409"));
    assert_eq!(scene.round(CRON_JOBS, "c"), "update cronjobs/status c, failed 409");
    scene.round(CRON_JOBS, "c");
    let done = json!({"completionTime": at(60), "conditions": [{"type": "Complete", "status": "True"}]});
    scene.edit(JOBS, "c-30000001", json!({"status": done}));
    assert!(after(&mut scene, 1).is_empty());
    assert_eq!(
        scene.read(CRON_JOBS, "c")["status"],
        json!({"lastScheduleTime": at(60), "lastSuccessfulTime": at(60)})
    );
    scene.assert_said("SawCompletedJob: Saw completed job: c-30000001, condition: Complete");
}

#[test]
fn a_clock_that_went_back_runs_nothing_again() {
    let mut scene = scene(json!({}));
    scene.edit(CRON_JOBS, "c", json!({"status": {"lastScheduleTime": at(120)}}));
    assert!(after(&mut scene, 179).is_empty());
    assert_eq!(after(&mut scene, 1), [3]);
}
