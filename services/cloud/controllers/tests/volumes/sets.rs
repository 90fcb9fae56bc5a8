//! Tests sets of snapshots. The tests play the scheduler, the attach controller and the node.

use std::time::Duration;

use api_helpers::write_pause::{
    PauseRequest, PauseState, PauseStatus, REQUEST_ANNOTATION, STATUS_ANNOTATION,
};
use cloud_controllers::SetConsistency::{self, OneMoment, Separate};
use cloud_controllers::{LedgerEntry, recorded_sets};
use cloud_interface::{ResourceKind, ResourceState, VolumeCopy};
use tenant_client::fake::FakeApi;

use super::*;
use crate::PODS;

const NAMESPACES: Gvr = Gvr::core("namespaces");

/// The longest interval, so that a test sees a single period.
const YEAR_SECONDS: u32 = 31_622_400;

/// Returns a cluster with the bound claims `data` and `db-wal`.
async fn with_claims() -> TestCluster {
    let cluster = with_machine().await;
    bound_claim(&cluster, "data").await;
    bound_claim(&cluster, "db-wal").await;
    run_for(&cluster, 5).await;
    cluster
}

fn node_name(cluster: &TestCluster) -> String {
    cluster.cloud.machines().remove(0).name
}

/// Attaches both volumes, and starts a pod for which the second one is ephemeral.
async fn start_pod(cluster: &TestCluster) {
    let node = node_name(cluster);
    let volumes = json!([
        {"name": "data", "persistentVolumeClaim": {"claimName": "data"}},
        {"name": "wal", "ephemeral": {}},
    ]);
    let spec = json!({"nodeName": node, "volumes": volumes});
    let metadata = json!({"name": "db", "namespace": "default"});
    cluster.api.put(&PODS, json!({"metadata": metadata, "spec": spec, "status": {"phase": "Running"}}));

    for volume in cluster.api.all(&VOLUMES) {
        let name = &volume["metadata"]["name"];
        let spec = json!({"attacher": DRIVER, "nodeName": node, "source": {"persistentVolumeName": name}});
        cluster.api.put(&ATTACHMENTS, json!({"metadata": {"name": name}, "spec": spec}));
    }
    run_for(cluster, 5).await;
}

/// Confirms each pause, and responds to its end with `at_end`.
async fn play_node(api: FakeApi, name: String, at_end: PauseState) {
    loop {
        let mut node = api.read(&NODES, "", &name).unwrap();
        let annotations = &mut node["metadata"]["annotations"];
        let request = annotations[REQUEST_ANNOTATION].as_str().unwrap_or("{}");
        let request: PauseRequest = serde_json::from_str(request).unwrap();
        let state = if request.end { at_end.clone() } else { PauseState::Paused };
        let status = PauseStatus { token: "t".to_owned(), request: request.id, state };
        let status = Value::from(serde_json::to_string(&status).unwrap());
        if annotations[STATUS_ANNOTATION] != status {
            annotations[STATUS_ANNOTATION] = status;
            api.put(&NODES, node);
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

fn run_agent(cluster: &TestCluster, at_end: PauseState) {
    tokio::spawn(play_node(cluster.api.clone(), node_name(cluster), at_end));
}

fn schedule(cluster: &TestCluster, interval_seconds: u32) {
    cluster.desired.send_modify(|desired| desired.volume_snapshots.interval_seconds = Some(interval_seconds));
}

fn ids_of(cluster: &TestCluster, kind: ResourceKind) -> Vec<String> {
    cluster.cloud.resources().into_iter().filter(|item| item.kind == kind).map(|item| item.id).collect()
}

fn snapshots(cluster: &TestCluster) -> Vec<String> {
    ids_of(cluster, ResourceKind::Snapshot)
}

/// Checks that the ledger and the provider have exactly one usable set of both volumes, without any of `earlier`.
#[track_caller]
fn expect_set(cluster: &TestCluster, expected: SetConsistency, earlier: &[String]) {
    let entries: Vec<LedgerEntry> = cluster.ledger.entries.lock().values().cloned().collect();
    let sets = recorded_sets(&entries);
    let actual: Vec<_> =
        sets.iter().map(|set| (set.members.len(), set.is_usable(), set.consistency())).collect();
    assert_eq!(actual, [(2, true, Some(expected))], "{sets:#?}");

    let mut ids: Vec<&str> = sets[0].members.iter().filter_map(|member| member.id()).collect();
    ids.sort_unstable();
    assert_eq!(snapshots(cluster), ids);
    assert!(earlier.iter().all(|id| !ids.contains(&id.as_str())), "{earlier:?} {ids:?}");
}

#[tokio::test(start_paused = true)]
async fn a_schedule_uses_the_best_method_and_names_the_cause_of_a_separate_set() {
    let completed = || Some(PauseState::Completed);
    let interrupted = Some(PauseState::Failed("evicted".to_owned()));
    for (has_pod, has_sets, may_pause, agent, expected_cause) in [
        (false, false, false, None, None),
        (true, true, false, None, None),
        (true, false, true, completed(), None),
        (true, false, false, completed(), Some("set volume_snapshots.pause_writes to true")),
        (true, false, true, None, Some("stock kubelet")),
        (true, false, true, interrupted, Some("was interrupted")),
    ] {
        let mut cluster = with_claims().await;
        cluster.cloud.offer_snapshot_sets(has_sets);
        // A leader caches the provider's capabilities.
        cluster.fail_over().await;
        if let Some(at_end) = agent {
            run_agent(&cluster, at_end);
        }
        if has_pod {
            start_pod(&cluster).await;
        }
        cluster.desired.send_modify(|desired| desired.volume_snapshots.pause_writes = Some(may_pause));
        schedule(&cluster, YEAR_SECONDS);
        run_for(&cluster, 60).await;

        expect_set(&cluster, if expected_cause.is_some() { Separate } else { OneMoment }, &[]);
        let reported = cluster.control.separate_snapshot_sets().unwrap();
        assert_eq!(reported.len(), usize::from(expected_cause.is_some()), "{reported:?}");
        assert!(reported.iter().all(|(_, cause)| cause.contains(expected_cause.unwrap())), "{reported:?}");
        assert_eq!(failure_reason(&cluster, "data") == "SnapshotsInconsistent", expected_cause.is_some());
    }
}

/// Makes the provider refuse the next `count` single snapshots.
fn refuse_snapshots(cluster: &TestCluster, count: usize) {
    for _ in 0..count {
        cluster.cloud.fail(ProviderCall::EnsureResource, CloudError::Unsupported("written to".to_owned()));
    }
}

fn recorded_members(cluster: &TestCluster) -> Vec<LedgerEntry> {
    cluster.ledger.entries.lock().values().filter(|entry| entry.snapshot_set().is_some()).cloned().collect()
}

#[tokio::test(start_paused = true)]
async fn a_refused_set_is_reported_backs_off_and_leaves_nothing_for_a_purge_to_wait_for() {
    let cluster = with_claims().await;
    cluster.cloud.offer_snapshot_sets(false);
    run_agent(&cluster, PauseState::Completed);
    start_pod(&cluster).await;
    // Without a backoff, the attempts would use these up.
    refuse_snapshots(&cluster, 16);
    cluster.desired.send_modify(|desired| desired.volume_snapshots.pause_writes = Some(false));
    schedule(&cluster, YEAR_SECONDS);

    for seconds in [60, 240] {
        run_for(&cluster, seconds).await;
        let reported = cluster.control.separate_snapshot_sets().unwrap();
        assert_eq!(reported.len(), 1, "{reported:?}");
        assert!(
            reported[0].1.contains("written to") && reported[0].1.contains("pause_writes"),
            "{reported:?}"
        );
        assert_eq!(failure_reason(&cluster, "data"), "Unsupported");
        assert_eq!(recorded_members(&cluster).len(), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn a_refused_single_snapshot_is_taken_in_a_pause_and_has_its_time() {
    let cluster = with_machine().await;
    bound_claim(&cluster, "data").await;
    start_pod(&cluster).await;
    run_agent(&cluster, PauseState::Completed);
    refuse_snapshots(&cluster, 1);
    cluster.api.clear_writes();
    schedule(&cluster, YEAR_SECONDS);
    run_for(&cluster, 60).await;

    let writes = cluster.api.writes();
    assert_eq!(writes.iter().filter(|write| write.starts_with("patch nodes ")).count(), 2, "{writes:?}");
    let members = recorded_members(&cluster);
    let sets = recorded_sets(&members);
    let actual: Vec<_> = sets.iter().map(|set| (set.is_usable(), set.consistency())).collect();
    assert_eq!(actual, [(true, Some(OneMoment))]);

    // The node confirms the pause some time after the refusal, and the provider responds at once.
    let cloud_controllers::LedgerPhase::Created { at, .. } = &members[0].phase else { panic!("{members:?}") };
    assert_eq!(members[0].created_at, *at);
}

#[tokio::test(start_paused = true)]
async fn the_report_of_a_separate_set_survives_a_failover_and_ends_with_the_next_good_set() {
    let mut cluster = with_claims().await;
    start_pod(&cluster).await;
    for _ in 0..4 {
        cluster
            .cloud
            .fail(ProviderCall::EnsureSnapshotSet, CloudError::Unsupported("no permission".to_owned()));
    }
    schedule(&cluster, YEAR_SECONDS);
    run_for(&cluster, 60).await;
    cluster.fail_over().await;
    run_for(&cluster, 5).await;
    let reported = cluster.control.separate_snapshot_sets().unwrap();
    assert!(reported.len() == 1 && reported[0].1.contains("no permission"), "{reported:?}");

    schedule(&cluster, 300);
    run_for(&cluster, 400).await;
    assert_eq!(cluster.control.separate_snapshot_sets(), Some(Vec::new()));
}

#[tokio::test(start_paused = true)]
async fn a_new_leader_retakes_a_pending_set_whole() {
    for (call, is_after) in [
        (ProviderCall::EnsureSnapshotSet, false),
        (ProviderCall::EnsureSnapshotSet, true),
        (ProviderCall::EnsureResource, false),
        (ProviderCall::EnsureResource, true),
    ] {
        let mut cluster = with_claims().await;
        cluster.cloud.offer_snapshot_sets(call == ProviderCall::EnsureSnapshotSet);
        run_agent(&cluster, PauseState::Completed);
        start_pod(&cluster).await;

        let held = cluster.cloud.hold(call, is_after);
        schedule(&cluster, YEAR_SECONDS);
        held.reached().await;
        cluster.kill().await;
        let entries = cluster.ledger.entries.lock().clone();
        assert_eq!(entries.values().filter_map(LedgerEntry::snapshot_set).count(), 2, "{call:?}");

        let earlier = snapshots(&cluster);
        cluster.start_leader();
        run_for(&cluster, 120).await;
        expect_set(&cluster, OneMoment, &earlier);
    }
}

#[tokio::test(start_paused = true)]
async fn a_set_waits_for_a_quota_that_fits_all_survives_a_lost_response_and_is_deleted_whole() {
    let cluster = with_claims().await;
    start_pod(&cluster).await;
    cluster.desired.send_modify(|desired| desired.volume_quota_gib = Some(3));
    schedule(&cluster, YEAR_SECONDS);
    run_for(&cluster, 60).await;
    assert_eq!(snapshots(&cluster), [""; 0]);
    assert_eq!(failure_reason(&cluster, "db-wal"), "QuotaExceeded");

    cluster.cloud.lose_response(ProviderCall::EnsureSnapshotSet);
    cluster.desired.send_modify(|desired| desired.volume_quota_gib = Some(4));
    run_for(&cluster, 60).await;
    expect_set(&cluster, OneMoment, &[]);
    assert_eq!(failure_reason(&cluster, "db-wal"), Value::Null);

    cluster.desired.send_modify(|desired| desired.volume_snapshots.interval_seconds = None);
    assert!(cluster.control.delete_snapshot(&snapshots(&cluster)[1]).await.unwrap());
    run_for(&cluster, 10).await;
    assert_eq!(snapshots(&cluster), [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn a_set_that_keeps_failing_pauses_its_pod_only_four_times() {
    let cluster = with_claims().await;
    cluster.cloud.offer_snapshot_sets(false);
    run_agent(&cluster, PauseState::Completed);
    start_pod(&cluster).await;
    for _ in 0..12 {
        cluster.cloud.fail(ProviderCall::EnsureResource, CloudError::Exhausted("no snapshots".to_owned()));
    }
    cluster.api.clear_writes();
    schedule(&cluster, YEAR_SECONDS);
    run_for(&cluster, 300).await;

    // A pause has two requests.
    let writes = cluster.api.writes();
    assert_eq!(writes.iter().filter(|write| write.starts_with("patch nodes ")).count(), 2 * 4, "{writes:?}");
    expect_set(&cluster, Separate, &[]);
}

#[tokio::test(start_paused = true)]
async fn a_broken_volume_without_a_pod_stops_no_other_snapshot() {
    let cluster = with_claims().await;
    let broken = ids_of(&cluster, ResourceKind::Volume).remove(1);
    cluster.cloud.shared().delete_resource(cluster.id, ResourceKind::Volume, &broken).await.unwrap();
    schedule(&cluster, YEAR_SECONDS);
    run_for(&cluster, 120).await;

    assert_eq!(snapshots(&cluster).len(), 1);
    assert_eq!(failure_reason(&cluster, "data"), Value::Null);
    assert_eq!(failure_reason(&cluster, "db-wal"), "SnapshotFailed");
}

/// Makes the cluster the source of a fork with both volumes.
fn request_copies(cluster: &TestCluster) {
    let mut copies = Vec::new();
    for (index, volume_id) in ids_of(cluster, ResourceKind::Volume).into_iter().enumerate() {
        copies.push(VolumeCopy {
            source: cluster.id,
            claim: ["default/data", "default/db-wal"][index].to_owned(),
            volume_id,
            provider: "fake".to_owned(),
            zone: String::new(),
            size_bytes: 1 << 30,
            is_block: false,
            snapshot_token: Some(format!("fork-{index}")),
            snapshot_id: None,
            problem: None,
            allow_inconsistent: false,
        });
    }
    cluster.desired.send_modify(|desired| desired.volume_copies.outgoing = copies);
}

/// The provider `local` derives a snapshot's ID from its token, and the manager tells attempts apart by their IDs.
#[tokio::test(start_paused = true)]
async fn a_set_that_has_left_the_ledger_is_retaken_with_other_tokens() {
    let cluster = with_claims().await;
    let mut tokens = std::collections::BTreeSet::new();
    for _ in 0..2 {
        request_copies(&cluster);
        run_for(&cluster, 5).await;
        expect_set(&cluster, OneMoment, &[]);
        let taken = cluster.cloud.resources().into_iter().filter(|item| item.kind == ResourceKind::Snapshot);
        tokens.extend(taken.map(|item| item.client_token));

        cluster.desired.send_modify(|desired| desired.volume_copies.outgoing.clear());
        run_for(&cluster, 60).await;
        assert!(cluster.ledger.entries.lock().values().all(|entry| entry.snapshot_origin().is_none()));
    }
    assert_eq!(tokens.len(), 4, "{tokens:?}");
}

#[tokio::test(start_paused = true)]
async fn a_failed_member_makes_the_source_of_a_fork_retake_its_set() {
    let cluster = with_claims().await;
    start_pod(&cluster).await;
    cluster.cloud.snapshot_slowly(true);
    request_copies(&cluster);
    run_for(&cluster, 5).await;

    let earlier = snapshots(&cluster);
    cluster.cloud.set_resource_state(&earlier[0], ResourceState::Ready);
    cluster.cloud.set_resource_state(&earlier[1], ResourceState::Failed);
    cluster.cloud.snapshot_slowly(false);
    run_for(&cluster, 60).await;
    expect_set(&cluster, OneMoment, &earlier);
}

#[tokio::test(start_paused = true)]
async fn a_pod_that_starts_before_the_data_is_fixed_causes_a_new_set() {
    let mut cluster = with_claims().await;
    cluster.cloud.fix_snapshots_at_start(false);
    cluster.cloud.snapshot_slowly(true);
    cluster.fail_over().await;
    schedule(&cluster, YEAR_SECONDS);
    run_for(&cluster, 5).await;
    let earlier = snapshots(&cluster);
    assert_eq!(earlier.len(), 2);

    cluster.cloud.snapshot_slowly(false);
    start_pod(&cluster).await;
    earlier.iter().for_each(|id| cluster.cloud.set_resource_state(id, ResourceState::Ready));
    run_for(&cluster, 60).await;
    expect_set(&cluster, OneMoment, &earlier);
}

#[tokio::test(start_paused = true)]
async fn a_last_snapshot_has_the_uid_of_its_namespace_and_not_that_of_a_later_one() {
    let mut cluster = with_machine().await;
    let namespace = || json!({"metadata": {"name": "default"}});
    let expected = cluster.api.put(&NAMESPACES, namespace()).header.uid.to_string();
    cluster.desired.send_modify(|desired| desired.volume_snapshots.before_deletion = true);
    let volume = bound_claim(&cluster, "data").await;
    run_for(&cluster, 5).await;

    cluster.kill().await;
    cluster.api.remove(&CLAIMS, "default", "data");
    cluster.api.remove(&NAMESPACES, "", "default");
    cluster.api.put(&NAMESPACES, namespace());
    cluster.api.put(&CLAIMS, json!({"metadata": {"name": "data", "namespace": "default"}}));
    edit(&cluster, &VOLUMES, &volume, |object| object["status"]["phase"] = json!("Released"));
    cluster.start_leader();
    run_for(&cluster, 30).await;

    let entries = cluster.ledger.entries.lock();
    let origins = entries.values().filter_map(LedgerEntry::snapshot_origin);
    let actual: Vec<&str> = origins.map(|origin| origin.namespace_uid.as_str()).collect();
    assert_eq!(actual, [expected.as_str()]);
}

#[tokio::test(start_paused = true)]
async fn a_last_snapshot_records_whether_its_volume_was_idle_since_that_of_another() {
    for (story, expected) in
        [("idle", true), ("detached late", true), ("kept by a pod", false), ("attached again", false)]
    {
        let mut cluster = with_machine().await;
        cluster.desired.send_modify(|desired| desired.volume_snapshots.before_deletion = true);
        let data = bound_claim(&cluster, "data").await;
        let wal = bound_claim(&cluster, "wal").await;
        let node = node_name(&cluster);
        let release = |cluster: &TestCluster, claim: &str, volume: &str| {
            // With this time, the wait for detachments never ends by itself.
            let status = json!({"phase": "Released", "lastPhaseTransitionTime": "2999-01-01T00:00:00Z"});
            cluster.api.remove(&CLAIMS, "default", claim);
            edit(cluster, &VOLUMES, volume, |object| object["status"] = status);
        };

        if story == "kept by a pod" {
            let spec =
                json!({"nodeName": node, "volumes": [{"persistentVolumeClaim": {"claimName": "wal"}}]});
            cluster.api.put(&PODS, json!({"metadata": {"name": "db", "namespace": "default"}, "spec": spec}));
        }
        if matches!(story, "detached late" | "kept by a pod") {
            attach(&cluster, &wal, &node);
        }
        run_for(&cluster, 5).await;
        release(&cluster, "data", &data);
        run_for(&cluster, 10).await;
        assert_eq!(snapshots(&cluster).len(), usize::from(story != "detached late"), "{story}");

        cluster.fail_over().await;
        if story == "attached again" {
            attach(&cluster, &wal, &node);
        }
        run_for(&cluster, 5).await;
        if story != "idle" {
            cluster.api.delete(&ATTACHMENTS, None, &node, DeleteOptions::default()).await.unwrap();
        }
        run_for(&cluster, 60).await;
        release(&cluster, "wal", &wal);
        run_for(&cluster, 30).await;

        let entries = cluster.ledger.entries.lock();
        let last_of = |claim: &str| {
            entries.values().find(|entry| entry.snapshot_origin().is_some() && entry.name() == claim).unwrap()
        };
        let actual = last_of("default/wal").snapshot_origin().unwrap().idle_since;
        assert_eq!(actual, expected.then_some(last_of("default/data").created_at), "{story}");
    }
}
