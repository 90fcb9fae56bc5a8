use super::*;
use crate::catalog::res::{BUDGETS, DEPLOYMENTS, JOBS, PODS, REPLICA_SETS};
use crate::test_fixture::{ControllerFixture, timestamp_at};

/// Creates three ready pods of a ReplicaSet with three replicas, in a Deployment with four.
fn setup(spec: Value) -> ControllerFixture<DisruptionController> {
    let mut fixture = ControllerFixture::with_workload(DisruptionController::default(), BUDGETS, spec);
    fixture.put(DEPLOYMENTS, "d", json!({"spec": {"replicas": 4}}));
    let owners = fixture.owner_references(DEPLOYMENTS, "d");
    fixture.put(REPLICA_SETS, "r", json!({"metadata": {"ownerReferences": owners}, "spec": {"replicas": 3}}));
    let metadata =
        json!({"labels": {"app": "web"}, "ownerReferences": fixture.owner_references(REPLICA_SETS, "r")});
    for name in ["a", "b", "c"] {
        fixture.put(PODS, name, json!({"metadata": metadata, "status": {"phase": "Pending"}}));
        fixture.start_pod(name);
    }
    fixture
}

fn allowed(fixture: &mut ControllerFixture<DisruptionController>) -> Value {
    fixture.reconcile(BUDGETS, "web");
    fixture.read(BUDGETS, "web")["status"]["disruptionsAllowed"].clone()
}

#[test]
fn allows_disruptions_above_desired_healthy_count() {
    for (spec, expected) in [
        (json!({"minAvailable": 1}), 2),
        (json!({"minAvailable": 9}), 0),
        (json!({"minAvailable": "30%"}), 1),
        (json!({"maxUnavailable": 1}), 0),
        (json!({"maxUnavailable": "30%"}), 1),
        (json!({"minAvailable": 0, "selector": null}), 0),
    ] {
        assert_eq!(allowed(&mut setup(spec.clone())), expected, "{spec}");
    }
}

#[test]
fn pods_without_a_scale_are_reported() {
    let mut fixture = setup(json!({"maxUnavailable": 2}));
    fixture.edit(PODS, "a", json!({"metadata": {"ownerReferences": null}}));
    assert_eq!(allowed(&mut fixture), 1);
    fixture.assert_event("UnmanagedPods");
    fixture.put(JOBS, "j", json!({}));
    fixture.edit(PODS, "a", json!({"metadata": {"ownerReferences": fixture.owner_references(JOBS, "j")}}));
    assert_eq!(allowed(&mut fixture), 0);
    let expected = "False SyncFailed: jobs.batch does not implement the scale subresource";
    assert_eq!(fixture.condition_of(BUDGETS, "web", "DisruptionAllowed"), expected);
}

#[test]
fn reads_scale_subresource_of_other_kinds() {
    let mut fixture = setup(json!({"maxUnavailable": 5}));
    let owner = json!({"apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "name": "x", "uid": "u", "controller": true});
    fixture.edit(PODS, "a", json!({"metadata": {"ownerReferences": [owner]}}));
    assert_eq!(fixture.reconcile(BUDGETS, "web"), "read");
    assert_eq!(allowed(&mut fixture), 0, "the fake API does not serve the scale");
    let path = "/apis/coordination.k8s.io/v1/namespaces/d/leases/x/scale".to_owned();
    let response = Ok(br#"{"metadata": {"uid": "u"}, "spec": {"replicas": 2}}"#[..].into());
    fixture.controller.on_result(&fixture.key(BUDGETS, "web"), &ActionResult::Read { path, response });
    assert_eq!(allowed(&mut fixture), 2);
}

#[test]
fn granted_disruption_is_not_overwritten_and_expires_after_two_minutes() {
    let mut fixture = setup(json!({"minAvailable": 2}));
    let target = json!({"type": "DisruptionTarget", "status": "True", "lastTransitionTime": timestamp_at(0)});
    fixture.edit(PODS, "a", json!({"status": {"conditions": [target, {"type": "Ready", "status": "True"}]}}));
    fixture.edit_without_sync(BUDGETS, "web", json!({"status": {"disruptedPods": {"a": timestamp_at(0)}}}));
    assert!(fixture.reconcile(BUDGETS, "web").ends_with("failed 409"));
    for (seconds, expected, pod) in [(119, 0, "again in 1s"), (1, 1, "update pods/status a"), (1, 1, "")] {
        fixture.advance(seconds);
        assert_eq!(allowed(&mut fixture), expected);
        assert_eq!(fixture.reconcile(PODS, "a"), pod);
    }
    assert_eq!(fixture.events, ["NotDeleted: Pod was expected by PDB d/web to be deleted but it wasn't"]);
}
