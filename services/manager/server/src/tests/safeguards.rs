//! Tests that neither a wrong clock nor a request destroys anything too early, or while the brake is applied.

use base_clock::{ManualClock, SignedDuration, Timestamp};
use base_ids::{ClusterId, FleetMemberId, OrgId};
use fleet_model::ClusterState;
use fleet_model::safeguards::{Safeguard, SafeguardMode};
use manager_core::clock::TimeKeeper;
use manager_core::config::ManagerConfig;
use manager_core::safeguards::{pruning_time, release_brake};
use manager_db::sql;
use manager_lifecycle::deletion::purge_expired;
use manager_lifecycle::{driver, observe};
use manager_operations::clocks;
use manager_recovery::disaster_recovery::backups::replace_lost_dump;
use manager_recovery::{journal, last_backup_at};
use serde_json::{Value, json};

use super::recovery::{Site, bucket};
use super::scaling::WAIT;
use super::{Harness, TestCredentials, TestResponse};

scenarios!(with_site: the_brake_pauses_every_purge, a_restart_does_not_confirm_a_clock);

const DAY_SECONDS: u64 = 24 * 3600;

/// A manager with the cluster `demo`, whose only cell is unreachable.
struct Fixture {
    harness: Harness,
    operator: TestCredentials,
    organization: OrgId,
    cluster: ClusterId,
}

impl Fixture {
    async fn start(site: &mut Site, compare_clocks: bool) -> Fixture {
        let harness =
            Harness::start_with(ManagerConfig { compare_clocks, ..Harness::config(site.database()) }).await;
        let operator = harness.operator_token().await;
        let organization = harness.organization("red").await.id;
        let cluster = harness.cluster(organization, "demo").await;
        Fixture { harness, operator, organization, cluster }
    }

    async fn send(&self, method: &str, path: &str, body: Option<Value>) -> TestResponse {
        self.harness.send(&self.operator, method, &format!("/api/v1/{path}"), body).await
    }

    async fn delete_cluster(&self) {
        self.send("DELETE", "organizations/red/clusters/demo", None).await.expect_status(202);
    }

    async fn jump(&self, days: i64) {
        self.harness.clock.jump_to(self.harness.now() + SignedDuration::from_hours(24 * days));
        clocks::vote(&self.harness.manager.state).await;
    }

    /// Runs the expiry, and returns true if the cluster can no longer be recovered.
    async fn is_purged(&self) -> bool {
        let state = &self.harness.manager.state;
        observe::refresh(state).await;
        self.send("PATCH", "cells/nowhere", Some(json!({"state": "lost"}))).await.expect_status(200);
        purge_expired(&state.lifecycle).await.unwrap();
        let row = state.db.cluster_row(self.cluster).await.unwrap();
        row.is_none_or(|row| row.cluster.state == ClusterState::Deleting)
    }

    async fn problems(&self) -> String {
        self.send("GET", "fleet/status", None).await.expect_status(200).body["problems"].to_string()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_machine_purges_after_the_retention_period_in_running_time() {
    // The jumps before and after the deletion, in days.
    for (before, after) in [(0, 8), (0, 365), (-365, 365), (365, 0), (0, -365)] {
        let mut site = Site::new(None);
        let fixture = Fixture::start(&mut site, true).await;
        fixture.jump(before).await;
        fixture.delete_cluster().await;
        fixture.jump(after).await;
        assert_eq!(fixture.problems().await.contains("RoadsteadClockSkew"), before + after != 0);

        fixture.harness.advance(7 * DAY_SECONDS - 1);
        assert!(!fixture.is_purged().await, "jumps of {before} and {after} days");
        fixture.harness.advance(1);
        assert!(fixture.is_purged().await, "jumps of {before} and {after} days");
        fixture.harness.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_operator_confirms_a_jump_or_only_has_it_reported() {
    for is_confirmed in [true, false] {
        let mut site = Site::new(None);
        let fixture = Fixture::start(&mut site, true).await;
        fixture.delete_cluster().await;
        let confirm = async |now: Timestamp| {
            fixture.send("POST", "fleet/confirm-clock", Some(json!({"now": now}))).await
        };
        let before = fixture.harness.now();
        fixture.jump(8).await;
        assert!(confirm(before).await.expect_status(409).text("detail").contains("8 days ahead of yours"));
        assert!(!fixture.is_purged().await);

        let response = match is_confirmed {
            true => confirm(fixture.harness.now()).await,
            false => fixture.send("PATCH", "fleet/safeguards", Some(json!({"clock": false}))).await,
        };
        response.expect_status(200);
        clocks::vote(&fixture.harness.manager.state).await;
        assert!(fixture.is_purged().await);
        assert_eq!(fixture.problems().await.contains("has jumped 8 days ahead"), !is_confirmed);
        assert_eq!(fixture.problems().await.contains("roadstead fleet confirm-clock"), !is_confirmed);

        let mode = fixture.harness.manager.state.settings().safeguard_mode(Safeguard::Clock);
        assert_eq!(mode, if is_confirmed { SafeguardMode::Enforced } else { SafeguardMode::ReportOnly });
        fixture.harness.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_manager_that_a_cell_contradicts_keeps_the_time_and_the_bill() {
    let mut site = Site::new(None);
    let fixture = Fixture::start(&mut site, true).await;
    let state = &fixture.harness.manager.state;
    let start = fixture.harness.now();
    let cell = state.db.cells().await.unwrap()[0].id;
    state.time.record_cell(FleetMemberId::from_uuid(*cell.as_uuid()), start);

    fixture.jump(8).await;
    assert!(fixture.problems().await.contains("is 8 days ahead of the fleet's time"));
    assert_eq!(pruning_time(state).unwrap().0, start);
    let statement =
        fixture.send("GET", "organizations/red/statements/2026-12", None).await.expect_status(200);
    assert_eq!(statement.text("end"), start.to_string());
    fixture.harness.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_clock_that_is_ahead_does_not_prevent_a_revocation() {
    let mut site = Site::new(None);
    let fixture = Fixture::start(&mut site, true).await;
    let state = &fixture.harness.manager.state;
    let expires_at = state.now() + SignedDuration::from_hours(24);
    state.db.record_kubeconfig(fixture.organization, "ann", state.now(), expires_at).await.unwrap();

    fixture.jump(365).await;
    state.db.revoke_holder(fixture.organization, "ann", state.now()).await.unwrap();
    let (pruning_time, permit) = pruning_time(state).unwrap();
    state.db.delete_expired(pruning_time, pruning_time, &permit).await.unwrap();
    assert_eq!(state.db.revocations(fixture.organization).await.unwrap().len(), 1);
    fixture.harness.stop().await;
}

async fn a_restart_does_not_confirm_a_clock(site: &mut Site) {
    let db = manager_db::ManagerDb::open(&site.database()).await.unwrap();
    let now = Timestamp::now();
    TimeKeeper::open(ManualClock::new(now), &db, true).await.unwrap().store(&db).await.unwrap();

    for minutes in [10, -10, 525_600, -525_600] {
        let wrong = ManualClock::new(now + SignedDuration::from_mins(minutes));
        let restarted = TimeKeeper::open(wrong, &db, true).await.unwrap();
        assert_eq!(restarted.clock.confirmed_time().duration_since(now).as_mins(), 0, "{minutes} minutes");
    }
    db.close().await;
}

async fn the_brake_pauses_every_purge(site: &mut Site) {
    let fixture = Fixture::start(site, false).await;
    let state = &fixture.harness.manager.state;
    let started = fixture.harness.cluster(fixture.organization, "started").await;
    fixture.send("POST", "fleet/brake", Some(json!({"reason": ""}))).await.expect_status(400);
    fixture.send("POST", "fleet/brake", Some(json!({"reason": "incident 7"}))).await.expect_status(200);
    assert!(fixture.problems().await.contains("incident 7"));
    assert!(fixture.problems().await.contains("roadstead fleet brake release"));
    assert!(fixture.harness.metric("roadstead_fleet_brake_applied").await > 0.0);
    assert!(pruning_time(state).is_none());

    let refused = fixture.send("DELETE", "organizations/red/clusters/demo?purge=true", None).await;
    assert!(refused.expect_status(409).text("detail").contains("has paused"));
    fixture.delete_cluster().await;
    fixture.harness.advance(8 * DAY_SECONDS);
    assert!(!fixture.is_purged().await);

    // This purge has begun before the brake.
    state
        .db
        .run(sql("UPDATE clusters SET state = 'deleting', purge_requested = 1 WHERE id = $1").bind(started))
        .await
        .unwrap();
    driver::drive(state, started).await.unwrap();
    assert_eq!(state.db.cluster_row(started).await.unwrap().unwrap().cluster.cells.len(), 1);

    fixture.send("DELETE", "fleet/brake", None).await.expect_status(204);
    assert!(fixture.is_purged().await);
    assert!(!fixture.problems().await.contains("RoadsteadBrakeApplied"));
    fixture.harness.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lost_dump_or_journal_is_replaced_and_applies_the_brake() {
    let mut site = Site::new(None);
    let harness = Harness::start_with(site.config(None)).await;
    let state = &harness.manager.state;
    WAIT.assert("the first dump", async || last_backup_at(state).await.unwrap().is_some()).await;

    for kind in ["dumps", "journal"] {
        harness.organization(kind).await;
        journal::sync(state).await.unwrap();
        let mut known = None;
        replace_lost_dump(state, &mut known).await.unwrap();
        assert!(!state.settings().is_brake_applied(), "{kind}");

        harness.advance(1);
        std::fs::remove_dir_all(bucket(&state.config).join("manager").join(kind)).unwrap();
        replace_lost_dump(state, &mut known).await.unwrap();
        assert!(state.settings().is_brake_applied(), "{kind}");
        assert_eq!(last_backup_at(state).await.unwrap(), Some(harness.now()), "{kind}");
        release_brake(state).await.unwrap();
    }
    harness.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_empty_store_at_a_start_applies_the_brake_unless_its_url_is_new() {
    let mut site = Site::new(None);
    let first = site.config(None);
    let second = ManagerConfig { backup: site.config(None).backup, ..first.clone() };
    for (config, expected) in [(&first, false), (&second, false), (&second, true)] {
        let harness = Harness::start_with(config.clone()).await;
        let state = &harness.manager.state;
        assert_eq!(state.settings().is_brake_applied(), expected);
        WAIT.assert("a dump", async || last_backup_at(state).await.unwrap().is_some()).await;
        assert_eq!(state.settings().is_brake_applied(), expected);
        harness.stop().await;
        if !expected {
            std::fs::remove_dir_all(bucket(config).join("manager/dumps")).unwrap();
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_much_shorter_retention_applies_the_brake() {
    let mut site = Site::new(None);
    let mut config = site.config(None);
    for (seconds, expected) in [(7 * DAY_SECONDS, false), (5 * DAY_SECONDS, false), (5, true)] {
        config.backup.as_mut().unwrap().retention_seconds = seconds;
        let harness = Harness::start_with(config.clone()).await;
        assert_eq!(harness.manager.state.settings().is_brake_applied(), expected, "{seconds} s");
        harness.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_brake_outlasts_an_immediate_restore_of_the_database() {
    let mut site = Site::new(None);
    let harness = Harness::start_with(site.config(None)).await;
    let operator = harness.operator_token().await;
    let state = &harness.manager.state;
    WAIT.assert("the first dump", async || last_backup_at(state).await.unwrap().is_some()).await;
    let dump = state.db.dump().await.unwrap().bytes;
    let config = ManagerConfig { backup: state.config.backup.clone(), ..Harness::config(site.database()) };
    harness
        .send(&operator, "POST", "/api/v1/fleet/brake", Some(json!({"reason": "restore"})))
        .await
        .expect_status(200);
    harness.stop().await;

    super::recovery::restore(&config.database, &dump).await;
    let restored = Harness::start_with(config).await;
    assert!(restored.manager.state.settings().is_brake_applied());
    restored.stop().await;
}
