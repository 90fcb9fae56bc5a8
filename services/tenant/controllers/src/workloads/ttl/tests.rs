use super::*;
use serde_json::json;

use crate::catalog::res::JOBS;
use crate::scene::{Scene, at};

#[test]
fn a_job_goes_in_the_second_it_expires_unless_that_was_put_off() {
    let mut scene = Scene::with_workload(FinishedJobs, JOBS, json!({"ttlSecondsAfterFinished": 10}));
    assert_eq!(scene.round(JOBS, "web"), "", "the Job is still running");
    let failed = json!({"type": "Failed", "status": "True", "lastTransitionTime": at(-9)});
    scene.edit(JOBS, "web", json!({"status": {"conditions": [failed]}}));
    assert_eq!(scene.round(JOBS, "web"), "again in 1s");
    scene.advance(1);
    scene.edit_unseen(JOBS, "web", json!({"spec": {"ttlSecondsAfterFinished": 15}}));
    assert_eq!(scene.round(JOBS, "web"), "delete jobs web, failed 409");
    assert_eq!(scene.round(JOBS, "web"), "again in 5s");
    scene.advance(5);
    scene.refuse("delete", JOBS);
    assert_eq!(scene.round(JOBS, "web"), "delete jobs web, failed 403");
    assert_eq!(scene.round_unseen(JOBS, "web"), "delete jobs web");
    assert_eq!(scene.round_unseen(JOBS, "web"), "");
}
