//! Tests the schedule and the records of backup verification, and the report of an unavailable backup store.

use std::collections::BTreeSet;

use dev_fake_cell::FakeResponse;
use manager_http::metrics;
use manager_lifecycle::backup_store::store_check;
use manager_recovery::backup_verification::{run_if_due, summary};
use tonic::Code;

use super::Harness;
use super::recovery::{Site, bucket};
use super::scaling::TestFleet;

scenarios!(samples_rotate_and_repeat_failures);

/// Records results directly, so that it also covers the queries on SQLite.
async fn samples_rotate_and_repeat_failures(harness: &Harness) {
    let state = &harness.manager.state;
    let organization = harness.organization("acme").await;
    let counts = async || summary(state).await.map(|one| (one.last_run_at, one.checked, one.failed)).unwrap();
    let mut clusters = BTreeSet::new();
    for number in 0..13 {
        clusters.insert(harness.cluster(organization.id, &format!("c{number}")).await);
    }

    run_if_due(state).await.unwrap();
    assert_eq!(counts().await, (None, 0, 0), "an unreachable cell says nothing about the backups");

    for id in state.db.clusters_to_verify(10).await.unwrap() {
        state.db.record_verification(id, harness.now(), Some("damaged")).await.unwrap();
    }
    assert_eq!(counts().await, (Some(harness.now()), 10, 10));
    let next = state.db.clusters_to_verify(10).await.unwrap();
    assert_eq!(next.into_iter().collect::<BTreeSet<_>>(), clusters, "ten failures and the three others");

    for (age, id) in (1..).zip(&clusters) {
        let run_at = harness.now() - std::time::Duration::from_secs(age);
        state.db.record_verification(*id, run_at, None).await.unwrap();
    }
    assert_eq!(counts().await.2, 0, "a success ends the failure");
    let oldest: Vec<_> = clusters.iter().rev().take(2).copied().collect();
    assert_eq!(state.db.clusters_to_verify(2).await.unwrap(), oldest);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs PostgreSQL; run `cargo xtask test --system`"]
async fn an_outage_of_the_store_neither_starts_nor_ends_a_failure() {
    let fleet = TestFleet::start().await;
    let harness = &fleet.managers[0];
    let state = fleet.state(0);
    for number in 0..11 {
        fleet.create(0, &format!("c{number}")).await;
    }
    let respond = |response: FakeResponse| {
        fleet.cells.iter().for_each(|(_, cell)| cell.set_response("VerifyRestorePoint", response));
    };
    let counts = async || summary(state).await.map(|one| (one.last_run_at, one.checked, one.failed)).unwrap();
    let verify_now = async || {
        let response = harness.send(&fleet.operator, "POST", "/api/v1/fleet/verify-backups", None).await;
        assert_eq!(response.body["unfinished"], 0);
        let backups = response.body["backups"].as_array().unwrap().iter();
        backups.map(|backup| backup["problem"].as_str().unwrap_or("ok").to_owned()).collect::<Vec<_>>()
    };

    respond(FakeResponse::BackupStoreUnreachable);
    run_if_due(state).await.unwrap();
    assert_eq!(counts().await, (None, 0, 0));

    // The postponed run is still due. It finds damage.
    respond(FakeResponse::Error(Code::OutOfRange));
    let first_run_at = harness.now();
    run_if_due(state).await.unwrap();
    assert_eq!(counts().await, (Some(first_run_at), 10, 10));
    harness.advance(3599);
    run_if_due(state).await.unwrap();
    assert_eq!(counts().await, (Some(first_run_at), 10, 10), "no run is due yet");

    respond(FakeResponse::BackupStoreUnreachable);
    assert_eq!(verify_now().await, ["not tested, because the backup store is unreachable"; 11]);
    assert_eq!(counts().await, (Some(first_run_at), 10, 10));

    respond(FakeResponse::Empty);
    assert_eq!(verify_now().await, ["ok"; 11]);
    assert_eq!(counts().await, (Some(harness.now()), 11, 0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn status_names_an_unavailable_store_until_it_returns() {
    let mut site = Site::new(None);
    let config = site.config(None);
    let directory = bucket(&config);
    let url = format!("file://{}", directory.display());
    let harness = Harness::start_with(config).await;
    let operator = harness.operator_token().await;

    // Returns the problem and the metric's value after one more check.
    let check = async || {
        store_check::check(&harness.manager.state).await;
        let status = harness.send(&operator, "GET", "/api/v1/fleet/status", None).await.body;
        let mut problems = status["problems"].as_array().unwrap().iter();
        let problem = problems.find(|problem| problem["alert"] == "RoadsteadBackupStoreUnavailable");
        let text = metrics::collect(harness.manager.api.clone()).await.encode();
        let series = format!("roadstead_manager_backup_store_up{{url=\"{url}\"}} ");
        let value: f64 = text.lines().find_map(|line| line.strip_prefix(&series)).unwrap().parse().unwrap();
        (problem.map(|problem| problem["message"].as_str().unwrap().to_owned()), value > 0.0)
    };
    assert_eq!(check().await, (None, true));

    let moved = directory.with_extension("moved");
    std::fs::rename(&directory, &moved).unwrap();
    assert_eq!(check().await, (None, true), "one failure is no outage");
    let (problem, is_up) = check().await;
    assert!(!is_up && problem.unwrap().starts_with(&format!("the backup store {url} is unavailable: ")));

    std::fs::rename(&moved, &directory).unwrap();
    assert_eq!(check().await, (None, true));
    harness.stop().await;
}
