use super::*;
use crate::catalog::res::{PODS, REPLICA_SETS as SETS};
use crate::test_fixture::{ControllerFixture, timestamp_at};
use crate::workloads::fixtures::workload;

const STATUS: &str = "update replicasets/status web";

fn setup(spec: Value) -> ControllerFixture<ReplicaSetController> {
    ControllerFixture::with_workload(ReplicaSetController::new(), SETS, spec)
}

#[test]
fn a_stale_cache_neither_makes_nor_deletes_a_pod_twice() {
    let mut fixture = setup(json!({"replicas": 3}));
    assert_eq!(fixture.reconcile_without_sync(SETS, "web"), format!("create 3 pods, {STATUS}"));
    assert_eq!(fixture.reconcile_without_sync(SETS, "web"), STATUS);
    fixture.edit(SETS, "web", json!({"spec": {"replicas": 1}}));
    assert_eq!(fixture.reconcile_without_sync(SETS, "web"), format!("delete 2 pods, {STATUS}"));
    assert_eq!(fixture.reconcile_without_sync(SETS, "web"), STATUS);
}

#[test]
fn conflict_affects_only_the_status_update() {
    let resource = res::REPLICATION_CONTROLLERS;
    let mut fixture = ControllerFixture::with_workload(
        ReplicaSetController::for_replication_controllers(),
        resource,
        json!({"selector": {"matchLabels": null, "app": "web"}}),
    );
    fixture.edit_without_sync(resource, "web", json!({}));
    assert_eq!(
        fixture.reconcile(resource, "web"),
        "create 1 pods, update replicationcontrollers/status web, failed 409"
    );
    assert_eq!(fixture.reconcile(resource, "web"), "update replicationcontrollers/status web");
    assert_eq!(fixture.condition_of(resource, "web", "ReplicaFailure"), "");
}

#[test]
fn rejection_stops_after_one_request_and_is_recorded_once() {
    let mut fixture = setup(json!({"replicas": i32::MAX}));
    for (pod, writes_status) in [("a", true), ("b", true), ("c", false)] {
        fixture.api.fail_next("create", "pods", Status::bad_request(format!("not {pod}")));
        let summary = fixture.reconcile(SETS, "web");
        assert!(
            summary.contains("create 500 pods") && summary.contains(STATUS) == writes_status,
            "{summary}"
        );
    }
    assert_eq!(fixture.condition_of(SETS, "web", "ReplicaFailure"), "True FailedCreate: not a");
    assert_eq!((fixture.events.len(), fixture.names(PODS).len()), (3, 0));
    fixture.edit(SETS, "web", json!({"spec": {"replicas": 1}}));
    fixture.reconcile_until_idle();
    assert_eq!(fixture.condition_of(SETS, "web", "ReplicaFailure"), "");
}

#[test]
fn a_huge_template_is_not_held_500_times() {
    let template = json!({"metadata": {"annotations": {"a": "x".repeat(200_000)}}});
    let mut fixture = setup(json!({"replicas": i32::MAX, "template": template}));
    fixture.reject_next("create", PODS);
    assert!(fixture.reconcile(SETS, "web").starts_with("create 10 pods"));
}

#[test]
fn pod_becomes_available_after_exactly_min_ready_seconds() {
    let mut fixture = setup(json!({"minReadySeconds": 10}));
    fixture.run_pods();
    fixture.advance(9);
    assert_eq!(fixture.reconcile(SETS, "web"), "again in 1s");
    fixture.advance(1);
    assert_eq!(fixture.reconcile(SETS, "web"), STATUS);
    assert_eq!(fixture.read(SETS, "web")["status"]["availableReplicas"], 1);
}

#[test]
fn immediately_lost_pods_are_replaced_once_per_second() {
    for patch in [json!({"status": {"phase": "Failed"}}), json!({"metadata": {"labels": null}})] {
        let mut fixture = setup(json!({}));
        fixture.reconcile_until_idle();
        fixture.edit(PODS, &fixture.names(PODS)[0], patch);
        fixture.reconcile_until_idle();
        assert_eq!(fixture.reconcile(SETS, "web"), "again in 1s");
        fixture.advance(1);
        fixture.reconcile(SETS, "web");
        fixture.reconcile_until_idle();
        assert_eq!(fixture.names(PODS).len(), 2);
    }
}

#[test]
fn sets_whose_selectors_overlap_do_not_fight() {
    let mut fixture = setup(json!({"replicas": 2}));
    fixture.put(SETS, "other", workload(json!({"replicas": 3})));
    fixture.put(PODS, "orphan", json!({"metadata": {"labels": {"app": "web"}}}));
    fixture.reconcile_until_idle();
    assert_eq!(fixture.names(PODS).len(), 5);
    assert!(fixture.api.writes().iter().all(|write| !write.starts_with("delete")));
}

#[test]
fn a_set_that_is_gone_adopts_nothing() {
    let mut fixture = setup(json!({}));
    fixture.put(PODS, "orphan", json!({"metadata": {"labels": {"app": "web"}}}));
    fixture.remove_without_sync(SETS, "web");
    assert_eq!(fixture.reconcile(SETS, "web"), "require, patch pods orphan, failed 404");
    assert_eq!(fixture.read(PODS, "orphan")["metadata"]["ownerReferences"], Value::Null);
}

#[test]
fn deletes_lowest_ranked_pod_first() {
    for patch in [
        json!({"spec": {"nodeName": null}}),
        json!({"status": {"phase": "Pending"}}),
        json!({"status": {"conditions": []}}),
        json!({"metadata": {"annotations": {"controller.kubernetes.io/pod-deletion-cost": "-5"}}}),
        json!({"status": {"conditions": [{"type": "Ready", "status": "True", "lastTransitionTime": timestamp_at(990)}]}}),
        json!({"status": {"containerStatuses": [{"restartCount": 4}]}}),
    ] {
        let mut fixture = setup(json!({"replicas": 4}));
        fixture.run_pods();
        fixture.advance(1000);
        let mut pods = fixture.names(PODS);
        // This pod sorts first by UID, but it is the only one on its node.
        fixture.edit(PODS, &pods[0], json!({"spec": {"nodeName": "n1"}}));
        fixture.edit(PODS, &pods[3], patch.clone());
        for (replicas, deleted_index) in [(3, 3), (2, 1)] {
            fixture.edit(SETS, "web", json!({"spec": {"replicas": replicas}}));
            fixture.reconcile_until_idle();
            pods.remove(deleted_index);
            assert_eq!(fixture.active_pods(), pods, "{patch}");
        }
    }
}
