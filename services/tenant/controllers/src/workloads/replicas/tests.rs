use super::*;
use crate::catalog::res::{PODS, REPLICA_SETS as SETS};
use crate::scene::{Scene, at};
use crate::workloads::fixtures::workload;

const STATUS: &str = "update replicasets/status web";

fn scene(spec: Value) -> Scene<ReplicaSets> {
    Scene::with_workload(ReplicaSets::new(), SETS, spec)
}

#[test]
fn a_stale_cache_neither_makes_nor_deletes_a_pod_twice() {
    let mut scene = scene(json!({"replicas": 3}));
    assert_eq!(scene.round_unseen(SETS, "web"), format!("create 3 pods, {STATUS}"));
    assert_eq!(scene.round_unseen(SETS, "web"), STATUS);
    scene.edit(SETS, "web", json!({"spec": {"replicas": 1}}));
    assert_eq!(scene.round_unseen(SETS, "web"), format!("delete 2 pods, {STATUS}"));
    assert_eq!(scene.round_unseen(SETS, "web"), STATUS);
}

#[test]
fn a_conflict_costs_the_status_alone() {
    let of = res::REPLICATION_CONTROLLERS;
    let mut scene = Scene::with_workload(
        ReplicaSets::old(),
        of,
        json!({"selector": {"matchLabels": null, "app": "web"}}),
    );
    scene.edit_unseen(of, "web", json!({}));
    assert_eq!(scene.round(of, "web"), "create 1 pods, update replicationcontrollers/status web, failed 409");
    assert_eq!(scene.round(of, "web"), "update replicationcontrollers/status web");
    assert_eq!(scene.condition_of(of, "web", "ReplicaFailure"), "");
}

#[test]
fn a_refusal_costs_one_request_and_is_written_down_once() {
    let mut scene = scene(json!({"replicas": i32::MAX}));
    for (pod, wanted) in [("a", true), ("b", true), ("c", false)] {
        scene.api.fail_next("create", "pods", Status::bad_request(format!("not {pod}")));
        let round = scene.round(SETS, "web");
        assert!(round.contains("create 500 pods") && round.contains(STATUS) == wanted, "{round}");
    }
    assert_eq!(scene.condition_of(SETS, "web", "ReplicaFailure"), "True FailedCreate: not a");
    assert_eq!((scene.events.len(), scene.names(PODS).len()), (3, 0));
    scene.edit(SETS, "web", json!({"spec": {"replicas": 1}}));
    scene.settle();
    assert_eq!(scene.condition_of(SETS, "web", "ReplicaFailure"), "");
}

#[test]
fn a_huge_template_is_not_held_500_times() {
    let template = json!({"metadata": {"annotations": {"a": "x".repeat(200_000)}}});
    let mut scene = scene(json!({"replicas": i32::MAX, "template": template}));
    scene.refuse("create", PODS);
    assert!(scene.round(SETS, "web").starts_with("create 10 pods"));
}

#[test]
fn a_pod_is_available_in_the_second_that_its_time_is_up() {
    let mut scene = scene(json!({"minReadySeconds": 10}));
    scene.run_pods();
    scene.advance(9);
    assert_eq!(scene.round(SETS, "web"), "again in 1s");
    scene.advance(1);
    assert_eq!(scene.round(SETS, "web"), STATUS);
    assert_eq!(scene.read(SETS, "web")["status"]["availableReplicas"], 1);
}

#[test]
fn pods_that_are_lost_at_birth_are_replaced_once_a_second() {
    for fate in [json!({"status": {"phase": "Failed"}}), json!({"metadata": {"labels": null}})] {
        let mut scene = scene(json!({}));
        scene.settle();
        scene.edit(PODS, &scene.names(PODS)[0], fate);
        scene.settle();
        assert_eq!(scene.round(SETS, "web"), "again in 1s");
        scene.advance(1);
        scene.round(SETS, "web");
        scene.settle();
        assert_eq!(scene.names(PODS).len(), 2);
    }
}

#[test]
fn sets_whose_selectors_overlap_do_not_fight() {
    let mut scene = scene(json!({"replicas": 2}));
    scene.put(SETS, "other", workload(json!({"replicas": 3})));
    scene.put(PODS, "orphan", json!({"metadata": {"labels": {"app": "web"}}}));
    scene.settle();
    assert_eq!(scene.names(PODS).len(), 5);
    assert!(scene.api.writes().iter().all(|write| !write.starts_with("delete")));
}

#[test]
fn a_set_that_is_gone_adopts_nothing() {
    let mut scene = scene(json!({}));
    scene.put(PODS, "orphan", json!({"metadata": {"labels": {"app": "web"}}}));
    scene.remove_unseen(SETS, "web");
    assert_eq!(scene.round(SETS, "web"), "require, patch pods orphan, failed 404");
    assert_eq!(scene.read(PODS, "orphan")["metadata"]["ownerReferences"], Value::Null);
}

#[test]
fn the_least_useful_pod_goes_first() {
    for flaw in [
        json!({"spec": {"nodeName": null}}),
        json!({"status": {"phase": "Pending"}}),
        json!({"status": {"conditions": []}}),
        json!({"metadata": {"annotations": {"controller.kubernetes.io/pod-deletion-cost": "-5"}}}),
        json!({"status": {"conditions": [{"type": "Ready", "status": "True", "lastTransitionTime": at(990)}]}}),
        json!({"status": {"containerStatuses": [{"restartCount": 4}]}}),
    ] {
        let mut scene = scene(json!({"replicas": 4}));
        scene.run_pods();
        scene.advance(1000);
        let mut pods = scene.names(PODS);
        // The first by uid, but alone on its node.
        scene.edit(PODS, &pods[0], json!({"spec": {"nodeName": "n1"}}));
        scene.edit(PODS, &pods[3], flaw.clone());
        for (replicas, goner) in [(3, 3), (2, 1)] {
            scene.edit(SETS, "web", json!({"spec": {"replicas": replicas}}));
            scene.settle();
            pods.remove(goner);
            assert_eq!(scene.active_pods(), pods, "{flaw}");
        }
    }
}
