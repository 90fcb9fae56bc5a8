//! Tests copies of the database and of members' disks. `tests/tests/copies` has real processes.

use std::assert_matches;
use std::fs;
use std::time::Duration;

use base_clock::SystemClock;
use base_net::tasks::TaskGroup;
use fleet_model::fleet::FleetRole;
use fleet_model::safeguards::{Safeguard, SafeguardSettings};
use futures::FutureExt;
use manager_core::config::ManagerConfig;
use manager_core::safeguards;
use manager_db::{DocumentOwner, ManagerDb, sql};
use manager_operations::status;
use manager_recovery::disaster_recovery::backups;
use manager_recovery::ownership::watch;
use manager_recovery::{RecoveryError, journal};

use super::Harness;
use super::members::Machine;
use super::recovery::{Site, restore};
use super::scaling::WAIT;
use crate::{Manager, ManagerError, RecoverOptions, recover_fleet, take_over};

scenarios!(
    with_site:
    a_silent_original_leaves_the_choice_to_the_operator,
    a_copy_with_its_own_members_stops_when_the_original_objects,
    a_second_manager_starts_and_a_cloned_one_does_not,
    a_reported_copy_runs_and_raises_a_finding,
    an_old_disk_is_refused_and_an_old_database_is_no_alarm,
);

const TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the configuration of a manager on a dump of `original`, with its bucket but without its address.
async fn unrouted_copy(site: &mut Site, original: &Harness) -> ManagerConfig {
    let state = &original.manager.state;
    journal::sync(state).await.unwrap();
    let config = ManagerConfig { backup: state.config.backup.clone(), ..Harness::config(site.database()) };
    restore(&config.database, &state.db.dump().await.unwrap().bytes).await;

    let db = ManagerDb::open(&config.database).await.unwrap();
    db.run(sql("UPDATE fleet_members SET address = '127.0.0.1:1'")).await.unwrap();
    db.close().await;
    config
}

async fn refusal(config: ManagerConfig) -> String {
    match Manager::start(config, SystemClock::shared(), &TaskGroup::new()).await.err() {
        Some(ManagerError::CopyRefused(reason)) => reason,
        other => panic!("the copy was not refused: {other:?}"),
    }
}

async fn findings(harness: &Harness) -> Vec<Safeguard> {
    let status = status::without_cell_stats(&harness.manager.state, &[]).await.unwrap();
    status.findings.iter().map(|finding| finding.safeguard).collect()
}

async fn set_report_only(harness: &Harness, safeguard: Safeguard) {
    let state = &harness.manager.state;
    let settings = SafeguardSettings { report_only: [safeguard].into(), ..SafeguardSettings::default() };
    state.db.insert_document(DocumentOwner::Fleet, "current", &settings).await.unwrap();
    manager_core::settings::publish(state).await;
}

async fn a_silent_original_leaves_the_choice_to_the_operator(site: &mut Site) {
    let config = ManagerConfig { starts_members: false, ..site.config(None) };
    let original = Harness::start_with(config.clone()).await;
    Machine::running(&original, FleetRole::Gateway, "edge").await;
    backups::back_up(&original.manager.state).await.unwrap();
    let copied = ManagerConfig { starts_members: false, ..unrouted_copy(site, &original).await };
    let now = original.now();
    original.stop().await;

    let mut starting = Box::pin(Harness::start_with(copied.clone()));
    assert!(
        tokio::time::timeout(Duration::from_secs(1), &mut starting).await.is_err(),
        "silence has decided"
    );
    let (owner, copy) = tokio::join!(take_over(&copied, Duration::ZERO, now), starting);
    let (machine, _) = Machine::running(&copy, FleetRole::Gateway, "new").await;
    copy.organization("red").await;
    backups::back_up(&copy.manager.state).await.unwrap();
    let recover = async |site: &mut Site| {
        let empty = ManagerConfig { database: site.database(), ..config.clone() };
        recover_fleet(&empty, RecoverOptions::default(), now).await
    };
    assert_eq!(recover(site).await.unwrap().fleet, owner.unwrap());
    copy.stop().await;

    // The original returns. Its restart needs no member, and it takes neither the copy's changes nor its members.
    let original = Harness::start_with(config.clone()).await;
    let state = &original.manager.state;
    WAIT.assert("a finding", async || findings(&original).await == [Safeguard::FleetOwner]).await;
    journal::sync(state).await.unwrap();
    let operator = original.operator_token().await;
    original.send(&operator, "DELETE", "/api/v1/fleet/brake", None).await.expect_status(409);
    assert!(safeguards::check_brake(state).is_err());
    assert!(state.db.organizations("", 10).await.unwrap().is_empty());
    let error = machine.restart(&original).heartbeat(&machine.options.report).await.unwrap_err();
    assert!(error.to_string().contains("another copy of the fleet"), "{error}");
    assert_matches!(recover(site).await, Err(RecoveryError::SeveralFleets(_)));
    original.stop().await;
}

async fn a_copy_with_its_own_members_stops_when_the_original_objects(site: &mut Site) {
    let original = Harness::start_with(site.config(None)).await;
    let separate = ManagerConfig { starts_members: false, ..unrouted_copy(site, &original).await };
    let mut refused = Box::pin(refusal(separate));
    while tokio::time::timeout(Duration::from_millis(100), &mut refused).await.is_err() {
        watch::respond_to_claims(&original.manager.state.ownership, true).await.unwrap();
    }

    // `roadstead up` does not wait for an objection in a directory, and stops when one arrives.
    let config = unrouted_copy(site, &original).await;
    let copy = Harness::start_with(config.clone()).await;
    WAIT.assert("the copy stops", async || {
        watch::respond_to_claims(&original.manager.state.ownership, true).await.unwrap();
        copy.manager.refused().now_or_never().is_some()
    })
    .await;
    copy.stop().await;

    assert_eq!(findings(&original).await, []);
    original.stop().await;
    assert!(refusal(config).await.contains("is running on another database"));
}

async fn a_second_manager_starts_and_a_cloned_one_does_not(site: &mut Site) {
    let config = ManagerConfig { starts_members: false, ..site.config(None) };
    let first = Harness::start_with(config.clone()).await;
    Machine::running(&first, FleetRole::Gateway, "edge").await;

    let clone = ManagerConfig { listen: "127.0.0.2:0".parse().unwrap(), ..config.clone() };
    assert!(refusal(clone.clone()).await.contains("a copy of that of the running manager"));

    let ManagerConfig { id, name, .. } = Harness::config(config.database);
    let second = tokio::time::timeout(TIMEOUT, Harness::start_with(ManagerConfig { id, name, ..clone }))
        .await
        .unwrap();
    watch::compare(&second.manager.state.ownership, &mut true).await.unwrap();
    assert_eq!(findings(&second).await, []);
    second.stop().await;
    first.stop().await;
}

async fn a_reported_copy_runs_and_raises_a_finding(site: &mut Site) {
    let original = Harness::start(site.database()).await;
    set_report_only(&original, Safeguard::FleetOwner).await;
    let database = site.database();
    restore(&database, &original.manager.state.db.dump().await.unwrap().bytes).await;

    let copy = Harness::start(database).await;
    let mut has_differed = false;
    for expected in [&[][..], &[Safeguard::FleetOwner]] {
        watch::compare(&copy.manager.state.ownership, &mut has_differed).await.unwrap();
        assert_eq!(findings(&copy).await, expected);
    }
    assert!(safeguards::check_brake(&copy.manager.state).is_ok());
    copy.stop().await;
    original.stop().await;
}

async fn an_old_disk_is_refused_and_an_old_database_is_no_alarm(site: &mut Site) {
    let database = site.database();
    let harness = Harness::start(database.clone()).await;
    let (machine, _) = Machine::running(&harness, FleetRole::Gateway, "edge").await;
    let is_start_accepted = async || {
        let member = machine.restart(&harness);
        let tasks = TaskGroup::new();
        member.start_disk_reports("host".to_owned(), &tasks).await;
        member.disk_reported().await;
        assert!(tasks.stop(TIMEOUT).await);

        let is_recorded = member.heartbeat(&machine.options.report).await.unwrap().problem.is_none();
        assert_eq!(is_recorded, member.disk_refusal().is_none());
        is_recorded
    };

    let file = machine.dir.path().join("member/history.json");
    assert!(is_start_accepted().await);
    let old_disk = fs::read(&file).unwrap();
    let old_dump = harness.manager.state.db.dump().await.unwrap().bytes;
    assert!(is_start_accepted().await);
    restore(&database, &old_dump).await;
    assert!(is_start_accepted().await);
    assert_eq!(findings(&harness).await, []);

    fs::write(&file, old_disk).unwrap();
    assert!(!is_start_accepted().await);
    restore(&database, &old_dump).await;
    assert!(!is_start_accepted().await, "the disk remembers its refusal");

    set_report_only(&harness, Safeguard::MemberIdentity).await;
    assert!(is_start_accepted().await);
    assert_eq!(findings(&harness).await, [Safeguard::MemberIdentity]);
    harness.stop().await;
}
