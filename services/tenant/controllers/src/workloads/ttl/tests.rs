use super::*;
use serde_json::json;

use crate::catalog::res::JOBS;
use crate::test_fixture::{ControllerFixture, timestamp_at};

#[test]
fn deletes_job_at_expiry_unless_ttl_was_extended() {
    let mut fixture = ControllerFixture::with_workload(
        TtlAfterFinishedController,
        JOBS,
        json!({"ttlSecondsAfterFinished": 10}),
    );
    assert_eq!(fixture.reconcile(JOBS, "web"), "", "the Job is still running");
    let failed = json!({"type": "Failed", "status": "True", "lastTransitionTime": timestamp_at(-9)});
    fixture.edit(JOBS, "web", json!({"status": {"conditions": [failed]}}));
    assert_eq!(fixture.reconcile(JOBS, "web"), "again in 1s");
    fixture.advance(1);
    fixture.edit_without_sync(JOBS, "web", json!({"spec": {"ttlSecondsAfterFinished": 15}}));
    assert_eq!(fixture.reconcile(JOBS, "web"), "delete jobs web, failed 409");
    assert_eq!(fixture.reconcile(JOBS, "web"), "again in 5s");
    fixture.advance(5);
    fixture.reject_next("delete", JOBS);
    assert_eq!(fixture.reconcile(JOBS, "web"), "delete jobs web, failed 403");
    assert_eq!(fixture.reconcile_without_sync(JOBS, "web"), "delete jobs web");
    assert_eq!(fixture.reconcile_without_sync(JOBS, "web"), "");
}
