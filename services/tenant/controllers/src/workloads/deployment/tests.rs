use super::*;
use crate::catalog::res::{DEPLOYMENTS, REPLICA_SETS as SETS};
use crate::scene::{Scene, merged};
use crate::workloads::fixtures::image;

fn scene(spec: Value) -> Scene<Deployments> {
    let usual = json!({"replicas": 4, "progressDeadlineSeconds": 60,
        "strategy": {"rollingUpdate": {"maxSurge": 1, "maxUnavailable": 1}}});
    Scene::with_workload(Deployments::default(), DEPLOYMENTS, merged(usual, spec))
}

/// Every ReplicaSet gets what it wants, until the rollout rests.
fn roll_out(scene: &mut Scene<Deployments>) {
    for _ in 0..12 {
        for name in scene.names(SETS) {
            let set = scene.read(SETS, &name);
            let (count, generation) = (&set["spec"]["replicas"], &set["metadata"]["generation"]);
            let status =
                json!({"replicas": count, "availableReplicas": count, "observedGeneration": generation});
            scene.edit(SETS, &name, json!({"status": status}));
        }
        scene.settle();
    }
}

fn progress(scene: &Scene<Deployments>) -> String {
    scene.condition_of(DEPLOYMENTS, "web", "Progressing")
}

#[test]
fn one_set_is_made_despite_a_conflict_and_a_stale_cache() {
    let mut scene = scene(json!({}));
    scene.edit_unseen(DEPLOYMENTS, "web", json!({}));
    assert!(scene.round_unseen(DEPLOYMENTS, "web").starts_with("create replicasets web-"));
    assert_eq!(scene.round(DEPLOYMENTS, "web"), "update deployments/status web, failed 409");
    scene.settle();
    let [name] = &scene.names(SETS)[..] else { panic!("expected exactly one ReplicaSet") };
    assert_eq!(progress(&scene), format!("True FoundNewReplicaSet: Found new replica set {name:?}"));
    assert_eq!(scene.events, [format!("ScalingReplicaSet: Scaled up replica set {name} from 0 to 4")]);
}

#[test]
fn a_set_that_is_refused_is_reported_and_tried_again() {
    let mut scene = scene(json!({}));
    scene.refuse("create", SETS);
    assert!(scene.round(DEPLOYMENTS, "web").ends_with("failed 403"));
    scene.assert_said("ReplicaSetCreateError: Failed to create new replica set \"web-");
    scene.round(DEPLOYMENTS, "web");
    assert_eq!(progress(&scene), format!("False {}", scene.events[0]));
    roll_out(&mut scene);
    assert!(progress(&scene).starts_with("True NewReplicaSetAvailable"));
}

#[test]
fn the_deadline_runs_out_to_the_second_and_not_during_a_pause() {
    let mut scene = scene(json!({"strategy": {"type": "Recreate"}}));
    scene.settle();
    assert!(scene.condition_of(DEPLOYMENTS, "web", "Available").starts_with("False"));
    for (seconds, paused, wanted) in [
        (59, false, "True NewReplicaSetCreated"),
        (0, true, "Unknown DeploymentPaused"),
        (600, false, "Unknown DeploymentResumed"),
        (59, false, "Unknown DeploymentResumed"),
        (1, false, "False ProgressDeadlineExceeded"),
    ] {
        scene.advance(seconds);
        scene.edit(DEPLOYMENTS, "web", json!({"spec": {"paused": paused}}));
        scene.settle();
        assert!(progress(&scene).starts_with(wanted), "{}", progress(&scene));
    }
}

#[test]
fn an_annotation_rolls_back() {
    for (to, wanted, event) in [
        ("0", "one", "DeploymentRollback: Rolled back deployment \"web\" to revision 1"),
        ("2", "two", "DeploymentRollbackTemplateUnchanged"),
        ("7", "two", "DeploymentRollbackRevisionNotFound"),
    ] {
        let mut scene = scene(json!({}));
        for edit in [json!({}), image("two"), json!({"metadata": {"annotations": {sets::ROLLBACK_TO: to}}})] {
            scene.edit(DEPLOYMENTS, "web", edit);
            roll_out(&mut scene);
        }
        assert_eq!(
            scene.read(DEPLOYMENTS, "web")["spec"]["template"]["spec"]["containers"][0]["image"],
            wanted
        );
        assert_eq!(scene.names(SETS).len(), 2);
        scene.assert_said(event);
    }
}

#[test]
fn a_selector_that_names_a_hash_gets_a_warning_and_no_sets() {
    let labels = json!({HASH_LABEL: "x"});
    let mut scene =
        scene(json!({"selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}}}));
    scene.round(DEPLOYMENTS, "web");
    assert!(scene.names(SETS).is_empty());
    scene.assert_said("FailedCreate: the selector does not match");
}
