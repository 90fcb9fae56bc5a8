use super::*;
use crate::catalog::res::{BUDGETS, DEPLOYMENTS, JOBS, PODS, REPLICA_SETS};
use crate::scene::{Scene, at};

/// Three ready pods of a ReplicaSet of three, in a Deployment of four.
fn scene(spec: Value) -> Scene<Budgets> {
    let mut scene = Scene::with_workload(Budgets::default(), BUDGETS, spec);
    scene.put(DEPLOYMENTS, "d", json!({"spec": {"replicas": 4}}));
    let owners = scene.owned_by(DEPLOYMENTS, "d");
    scene.put(REPLICA_SETS, "r", json!({"metadata": {"ownerReferences": owners}, "spec": {"replicas": 3}}));
    let metadata = json!({"labels": {"app": "web"}, "ownerReferences": scene.owned_by(REPLICA_SETS, "r")});
    for name in ["a", "b", "c"] {
        scene.put(PODS, name, json!({"metadata": metadata, "status": {"phase": "Pending"}}));
        scene.start_pod(name);
    }
    scene
}

fn allowed(scene: &mut Scene<Budgets>) -> Value {
    scene.round(BUDGETS, "web");
    scene.read(BUDGETS, "web")["status"]["disruptionsAllowed"].clone()
}

#[test]
fn disruptions_are_what_is_healthy_beyond_the_need() {
    for (spec, wanted) in [
        (json!({"minAvailable": 1}), 2),
        (json!({"minAvailable": 9}), 0),
        (json!({"minAvailable": "30%"}), 1),
        (json!({"maxUnavailable": 1}), 0),
        (json!({"maxUnavailable": "30%"}), 1),
        (json!({"minAvailable": 0, "selector": null}), 0),
    ] {
        assert_eq!(allowed(&mut scene(spec.clone())), wanted, "{spec}");
    }
}

#[test]
fn pods_without_a_scale_are_reported() {
    let mut scene = scene(json!({"maxUnavailable": 2}));
    scene.edit(PODS, "a", json!({"metadata": {"ownerReferences": null}}));
    assert_eq!(allowed(&mut scene), 1);
    scene.assert_said("UnmanagedPods");
    scene.put(JOBS, "j", json!({}));
    scene.edit(PODS, "a", json!({"metadata": {"ownerReferences": scene.owned_by(JOBS, "j")}}));
    assert_eq!(allowed(&mut scene), 0);
    let wanted = "False SyncFailed: jobs.batch does not implement the scale subresource";
    assert_eq!(scene.condition_of(BUDGETS, "web", "DisruptionAllowed"), wanted);
}

#[test]
fn the_scale_of_any_other_kind_is_asked_for() {
    let mut scene = scene(json!({"maxUnavailable": 5}));
    let owner = json!({"apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "name": "x", "uid": "u", "controller": true});
    scene.edit(PODS, "a", json!({"metadata": {"ownerReferences": [owner]}}));
    assert_eq!(scene.round(BUDGETS, "web"), "read");
    assert_eq!(allowed(&mut scene), 0, "the fake API does not serve the scale");
    let path = "/apis/coordination.k8s.io/v1/namespaces/d/leases/x/scale".to_owned();
    let answer = Ok(br#"{"metadata": {"uid": "u"}, "spec": {"replicas": 2}}"#[..].into());
    scene.controller.learn(&scene.key(BUDGETS, "web"), &News::Read { path, answer });
    assert_eq!(allowed(&mut scene), 2);
}

#[test]
fn a_grant_is_never_overwritten_and_lasts_two_minutes() {
    let mut scene = scene(json!({"minAvailable": 2}));
    let target = json!({"type": "DisruptionTarget", "status": "True", "lastTransitionTime": at(0)});
    scene.edit(PODS, "a", json!({"status": {"conditions": [target, {"type": "Ready", "status": "True"}]}}));
    scene.edit_unseen(BUDGETS, "web", json!({"status": {"disruptedPods": {"a": at(0)}}}));
    assert!(scene.round(BUDGETS, "web").ends_with("failed 409"));
    for (seconds, wanted, pod) in [(119, 0, "again in 1s"), (1, 1, "update pods/status a"), (1, 1, "")] {
        scene.advance(seconds);
        assert_eq!(allowed(&mut scene), wanted);
        assert_eq!(scene.round(PODS, "a"), pod);
    }
    assert_eq!(scene.events, ["NotDeleted: Pod was expected by PDB d/web to be deleted but it wasn't"]);
}
