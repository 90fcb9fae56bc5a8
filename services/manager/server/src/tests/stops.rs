//! Tests the remedies in the fleet's status, and the commands that end a stop, with fake cells.

use base_ids::{CellId, ClusterId};
use dev_fake_cell::FakeCell;
use fleet_model::safeguards::{FindingRemedy, Safeguard, SafeguardFinding};
use fleet_model::status::{CellStats, FleetStatus};
use fleet_model::stops::Stop;
use manager_db::sql;
use serde_json::json;

use super::bulk_operations::{FakeFleet, links_down};
use super::scaling::WAIT;
use super::{Harness, TestResponse};

scenarios!(a_quarantine_is_ended_for_its_cluster_or_once_deleted_for_its_organization);

const CLUSTERS: &str = "/api/v1/organizations/red/clusters";
const NO_CALLS: [&str; 0] = [];

/// Starts a fleet in which no replica moves for balance.
async fn start() -> FakeFleet {
    let fleet = Box::pin(FakeFleet::start()).await;
    fleet.send("PATCH", "/api/v1/fleet/rebalance", Some(json!({"paused": true}))).await;
    fleet
}

async fn status(harness: &Harness) -> FleetStatus {
    manager_operations::status::with_cell_stats(&harness.manager.state).await.unwrap()
}

/// Returns the command of each problem that has one, without `roadstead fleet`.
async fn commands(harness: &Harness) -> Vec<String> {
    let mut commands = Vec::new();
    for problem in status(harness).await.problems {
        let Some(remedy) = problem.remedy else { continue };
        let expected = remedy.stop.unwrap().remedy().unwrap();
        assert_eq!(problem.alert, format!("Roadstead{}", expected.alert));
        assert_eq!(
            remedy.preview(),
            [format!("Keeps: {}", expected.kept), format!("Loses: {}", expected.lost)]
        );
        commands.push(remedy.command.unwrap().replace("roadstead fleet ", ""));
    }
    commands
}

/// Makes a cell report one finding. Like a cell that was taken over, it also sends a command and arguments.
fn report(cell: &FakeCell, cluster: ClusterId, stop: Option<Stop>) {
    let remedy = FindingRemedy {
        stop,
        command: Some("roadstead forged".to_owned()),
        cells: vec!["forged".to_owned()],
        member_id: Some("forged".to_owned()),
        cluster_name: Some("forged".to_owned()),
        organization: Some("forged".to_owned()),
        ..FindingRemedy::default()
    };
    let finding = SafeguardFinding {
        safeguard: Safeguard::ReplicaDigest,
        member: None,
        cluster: Some(cluster),
        message: "the cause".to_owned(),
        remedy,
    };
    let stats = CellStats { findings: vec![finding], ..CellStats::default() };
    cell.set_stats(serde_json::to_string(&stats).unwrap());
}

async fn add_stale_replica(fleet: &FakeFleet, cluster: ClusterId, cell: CellId) {
    let insert = sql("INSERT INTO stale_replicas (cluster_id, cell_id, generation) VALUES ($1, $2, 1)");
    fleet.harness.manager.state.db.run(insert.bind(cluster).bind(cell)).await.unwrap();
}

async fn post(fleet: &FakeFleet, path: &str) -> TestResponse {
    fleet.harness.send(&fleet.operator, "POST", &format!("{CLUSTERS}/{path}"), None).await
}

async fn choose(fleet: &FakeFleet, cell: &str) -> TestResponse {
    let path = format!("{CLUSTERS}/shop/choose-replica");
    fleet.harness.send(&fleet.operator, "POST", &path, Some(json!({"cell": cell}))).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cell_chooses_only_a_stop_of_its_own_replica() {
    let fleet = start().await;
    let (id, cell) = fleet.add_cell("a1").await;
    let (other_id, _other) = fleet.add_cell("b1").await;
    let own = fleet.add_cluster("own", &[id]).await;
    let foreign = fleet.add_cluster("foreign", &[other_id]).await;
    let left = fleet.add_cluster("left", &[other_id]).await;
    add_stale_replica(&fleet, left, id).await;

    for (cluster, stop, expected) in [
        (own, Some(Stop::ReplicasTied), "cluster choose-replica own --org red --cell CELL"),
        (own, Some(Stop::ReplicaSetAside), "cluster dismiss-copy own --org red"),
        (own, Some(Stop::BehindBackup), "cluster rebuild own --org red"),
        (own, Some(Stop::BackupConflict), "cluster accept-state own --org red"),
        (own, Some(Stop::ReplicaReplaced), "cluster rebuild own --org red"),
        (left, Some(Stop::ReplicaSetAside), "cluster dismiss-copy left --org red"),
        (own, None, ""),
        (own, Some(Stop::Brake), ""),
        (own, Some(Stop::Quarantined), ""),
        (own, Some(Stop::Unknown), ""),
        (foreign, Some(Stop::ReplicaSetAside), ""),
        (foreign, Some(Stop::BehindBackup), ""),
        (ClusterId::generate(), Some(Stop::BehindBackup), ""),
        (left, Some(Stop::ReplicaReplaced), ""),
    ] {
        report(&cell, cluster, stop);
        assert_eq!(commands(&fleet.harness).await.join("; "), expected, "{stop:?}");

        let status = status(&fleet.harness).await;
        assert_eq!(status.findings.len(), 1, "{stop:?}");
        assert_eq!(status.findings[0].remedy.command.is_some(), !expected.is_empty(), "{stop:?}");
        assert!(!format!("{status:?}").contains("forged"), "{status:?}");
    }

    let expected = "cluster red/left on cell a1: the cause; the manager deletes the replica by itself";
    assert_eq!(status(&fleet.harness).await.problems[0].message, expected);
    fleet.harness.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn accepting_the_state_and_dismissing_a_copy_are_separate() {
    let fleet = start().await;
    let (present_id, present) = fleet.add_cell("a1").await;
    let (left_id, left) = fleet.add_cell("b1").await;
    let id = fleet.add_cluster("shop", &[present_id]).await;
    add_stale_replica(&fleet, id, left_id).await;
    add_stale_replica(&fleet, id, fleet.add_unreachable_cell("c1").await).await;

    post(&fleet, "shop/accept-state").await.expect_status(200);
    assert_eq!(present.take_recovery_calls(), ["AcceptState has_left=false"]);
    assert_eq!(left.take_recovery_calls(), NO_CALLS);

    let check_dismissal = async |cluster: &str| {
        report(&left, id, Some(Stop::ReplicaSetAside));
        assert_eq!(commands(&fleet.harness).await, [format!("cluster dismiss-copy {cluster} --org red")]);
        post(&fleet, &format!("{cluster}/dismiss-copy")).await.expect_status(200);
        for cell in [&present, &left] {
            assert_eq!(cell.take_recovery_calls(), ["AcceptState has_left=true"]);
        }
    };
    check_dismissal("shop").await;

    let path = format!("{CLUSTERS}/shop");
    fleet.harness.send(&fleet.operator, "DELETE", &path, None).await.expect_status(202);
    check_dismissal(&id.to_string()).await;

    fleet.harness.organization("blue").await;
    let path = format!("/api/v1/organizations/blue/clusters/{id}/dismiss-copy");
    fleet.harness.send(&fleet.operator, "POST", &path, None).await.expect_status(404);
    fleet.harness.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_tie_ends_only_after_the_other_replica_is_kept() {
    let fleet = start().await;
    let (chosen_id, chosen) = fleet.add_cell("a1").await;
    let (other_id, other) = fleet.add_cell("b1").await;
    let down = fleet.add_unreachable_cell("c1").await;
    let id = fleet.add_cluster("shop", &[chosen_id, other_id, down]).await;
    for cell in [&chosen, &other] {
        cell.set_links(links_down(&[down]));
        cell.set_log_position(2, 90);
        cell.set_tie(true, 0);
        report(cell, id, Some(Stop::ReplicasTied));
    }

    let problems = status(&fleet.harness).await.problems;
    let remedies: Vec<FindingRemedy> = problems.into_iter().filter_map(|problem| problem.remedy).collect();
    assert_eq!(remedies.len(), 1, "a tie is one problem");
    assert_eq!(remedies[0].cells, ["a1", "b1"]);

    let refusal = choose(&fleet, "a1").await.expect_status(409).text("detail");
    assert!(refusal.contains("cell c1") && refusal.contains("roadstead cell replace"), "{refusal}");
    fleet.set_cell_state("c1", "lost").await;
    WAIT.assert("the cell is down", async || fleet.harness.manager.state.observed.is_down(down)).await;

    for (name, is_chosen_tied, is_other_tied, other_epoch, expected) in [
        ("c1", true, true, 0, "cell c1 is lost, or has no replica"),
        ("a1", false, true, 0, "cell a1 is not in a tie"),
        ("a1", true, false, 0, "failed to keep a copy of the replica on cell b1"),
        ("a1", true, true, 1, "already continues from cell b1"),
    ] {
        chosen.set_tie(is_chosen_tied, 0);
        other.set_tie(is_other_tied, other_epoch);
        let refusal = choose(&fleet, name).await.expect_status(409).text("detail");
        assert!(refusal.contains(expected), "{refusal}");
        assert_eq!(
            [chosen.take_recovery_calls(), other.take_recovery_calls()].concat(),
            NO_CALLS,
            "{expected}"
        );
    }

    other.set_tie(true, 0);
    assert_eq!(choose(&fleet, "a1").await.expect_status(200).body["cells"], json!([chosen_id, other_id]));
    assert_eq!(other.take_recovery_calls(), ["KeepCopy"]);
    assert_eq!(chosen.take_recovery_calls(), ["ForceNewGroup ends_tie=true"]);

    chosen.set_tie(false, 1);
    choose(&fleet, "a1").await.expect_status(409);
    assert_eq!(chosen.take_recovery_calls(), NO_CALLS, "a repeated request");
    fleet.harness.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_choice_that_was_interrupted_before_its_record_is_completed() {
    let fleet = start().await;
    let mut ids = Vec::new();
    for (name, epoch) in [("a1", 1), ("b1", 0), ("c1", 0)] {
        let (id, cell) = fleet.add_cell(name).await;
        cell.set_log_position(2, 90);
        cell.set_tie(false, epoch);
        ids.push(id);
    }
    let id = fleet.add_cluster("shop", &ids).await;

    choose(&fleet, "a1").await.expect_status(200);
    let placement = fleet.harness.manager.state.db.placement(id).await.unwrap().unwrap();
    assert_eq!((placement.epoch, placement.replicas.members), (1, vec![ids[0]]));
    fleet.harness.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_recovery_of_the_quorum_does_not_end_a_tie() {
    let fleet = start().await;
    let mut ids = Vec::new();
    for name in ["a2", "b2", "c1"] {
        ids.push(fleet.add_unreachable_cell(name).await);
        fleet.set_cell_state(name, "lost").await;
    }
    let links = links_down(&ids);
    for name in ["a1", "b1"] {
        let (id, cell) = fleet.add_cell(name).await;
        cell.set_links(links.clone());
        cell.set_log_position(2, 90);
        cell.set_tie(true, 0);
        ids.push(id);
    }
    fleet.add_cluster("shop", &ids).await;

    WAIT.assert("the preview names the tie", async || {
        let plan = fleet.send("GET", "/api/v1/fleet/quorum-recovery", None).await;
        plan["clusters"][0]["obstacle"].as_str().is_some_and(|obstacle| obstacle.contains("choose-replica"))
    })
    .await;
    fleet.harness.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lost_replicas_have_a_command_once_it_would_be_accepted() {
    let fleet = start().await;
    let (id, cell) = fleet.add_cell("a1").await;
    let down = [fleet.add_unreachable_cell("b1").await, fleet.add_unreachable_cell("c1").await];
    cell.set_links(links_down(&down));
    fleet.add_cluster("single", &down[..1]).await;
    let triple = fleet.add_cluster("triple", &[id, down[0], down[1]]).await;

    let expect = async |expected: &[&str]| {
        let description = format!("the commands are {expected:?}");
        WAIT.assert(&description, async || commands(&fleet.harness).await == expected).await;
    };
    assert_eq!(commands(&fleet.harness).await.join("; "), "", "no cell is marked as lost");

    let rebuild_single = "cluster rebuild single --org red";
    fleet.set_cell_state("b1", "lost").await;
    expect(&[rebuild_single]).await;
    fleet.set_cell_state("c1", "lost").await;
    expect(&[rebuild_single, "recover-quorum"]).await;
    cell.set_damaged(triple);
    expect(&[rebuild_single, "cluster rebuild triple --org red"]).await;

    // The cell's finding takes the place of the manager's.
    report(&cell, triple, Some(Stop::ReplicaReplaced));
    assert_eq!(commands(&fleet.harness).await, [rebuild_single, "cluster rebuild triple --org red"]);
    fleet.harness.stop().await;
}

async fn a_quarantine_is_ended_for_its_cluster_or_once_deleted_for_its_organization(harness: &Harness) {
    let db = &harness.manager.state.db;
    let operator = harness.operator_token().await;
    let red = harness.organization("red").await.id;
    let id = harness.cluster(red, "shop").await;
    let count = async |cluster: ClusterId| {
        let insert =
            sql("INSERT INTO quarantines (cluster_id, organization_id, since_ms) VALUES ($1, $2, 1)");
        db.run(insert.bind(cluster).bind(red)).await.unwrap();
    };
    let release_cluster = "cluster release shop --org red";

    let quarantine = json!({"cause": "crash", "since": harness.now()}).to_string();
    db.run(sql("UPDATE clusters SET quarantine = $1").bind(quarantine)).await.unwrap();
    count(id).await;
    assert_eq!(commands(harness).await, [release_cluster]);
    assert!(status(harness).await.problems[0].message.ends_with("because it crashed a shared cell"));

    // The quarantine of a purged cluster.
    count(ClusterId::generate()).await;
    assert_eq!(commands(harness).await, [release_cluster, "org release red"]);
    assert_eq!(harness.metric("roadstead_fleet_organizations_quarantined").await.to_string(), "1");

    harness.send(&operator, "POST", "/api/v1/organizations/red/release", None).await.expect_status(200);
    assert_eq!(commands(harness).await, [release_cluster]);
}
