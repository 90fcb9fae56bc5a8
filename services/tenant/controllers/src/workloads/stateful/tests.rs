use super::*;
use crate::catalog::res::{CLAIMS, PODS, STATEFUL_SETS as SETS};
use crate::scene::{Scene, merged};
use crate::workloads::fixtures::image;

fn scene(spec: Value) -> Scene<StatefulSets> {
    let usual = json!({"replicas": 3, "volumeClaimTemplates": [{"metadata": {"name": "data"}}]});
    Scene::with_workload(StatefulSets, SETS, merged(usual, spec))
}

/// The ordinals that are left when the controller has done what it may without the kubelets.
fn after(scene: &mut Scene<StatefulSets>, edit: Value) -> String {
    scene.edit(SETS, "web", edit);
    scene.settle();
    scene.active_pods().concat().replace("web-", "")
}

#[test]
fn no_pod_comes_before_its_claim_or_twice() {
    let mut scene = scene(json!({"ordinals": {"start": 5}}));
    assert!(scene.round(SETS, "web").starts_with("create controllerrevisions"));
    scene.edit_unseen(SETS, "web", json!({}));
    assert!(scene.round(SETS, "web").ends_with("failed 409"));
    scene.refuse("create", CLAIMS);
    assert!(scene.round(SETS, "web").ends_with("failed 403"));
    assert_eq!(
        scene.round_unseen(SETS, "web"),
        "create persistentvolumeclaims data-web-5, create pods web-5"
    );
    assert_eq!(scene.round_unseen(SETS, "web"), "update statefulsets/status web");
    let wanted = [
        "FailedCreate: Create Claim data-web-5 for Pod web-5 in StatefulSet web failed error: refused",
        "SuccessfulCreate: Create Claim data-web-5 Pod web-5 in StatefulSet web success",
        "SuccessfulCreate: Create Pod web-5 in StatefulSet web successful",
    ];
    assert_eq!(scene.events, wanted);
}

#[test]
fn the_next_pod_waits_for_min_ready_seconds() {
    let mut scene = scene(json!({"minReadySeconds": 10}));
    scene.run_pods();
    for (seconds, wanted) in [(9, "0"), (1, "01")] {
        scene.advance(seconds);
        assert_eq!(after(&mut scene, json!({})), wanted);
    }
}

#[test]
fn pods_go_only_as_far_as_the_others_are_healthy() {
    let scale = |replicas: i64| json!({"spec": {"replicas": replicas}});
    let update = |strategy: Value| merged(image("two"), json!({"spec": {"updateStrategy": strategy}}));
    let rolling = |rules: Value| update(json!({"rollingUpdate": rules}));
    for (policy, unready, edit, wanted) in [
        ("OrderedReady", "", scale(0), "01"),
        ("OrderedReady", "012", scale(0), "012"),
        ("OrderedReady", "0", scale(2), "012"),
        ("OrderedReady", "2", scale(1), "01"),
        ("Parallel", "012", scale(0), ""),
        ("OrderedReady", "", image("two"), "01"),
        ("OrderedReady", "0", image("two"), "012"),
        ("OrderedReady", "", update(json!({"type": "OnDelete"})), "012"),
        ("Parallel", "", rolling(json!({"maxUnavailable": 2})), "0"),
        ("Parallel", "", rolling(json!({"maxUnavailable": "50%"})), "01"),
        ("Parallel", "0", rolling(json!({"maxUnavailable": 2, "partition": 1})), "01"),
        ("Parallel", "2", image("two"), "01"),
        ("Parallel", "", rolling(json!({"maxUnavailable": 3, "partition": 2})), "01"),
        ("Parallel", "", rolling(json!({"partition": 9})), "012"),
    ] {
        let mut scene = scene(json!({"podManagementPolicy": policy}));
        scene.run_pods();
        unready
            .chars()
            .for_each(|at| scene.edit(PODS, &format!("web-{at}"), json!({"status": {"conditions": []}})));
        assert_eq!(after(&mut scene, edit.clone()), wanted, "{policy}, unready {unready}, {edit}");
    }
}

#[test]
fn claims_are_owned_by_what_they_are_to_go_with() {
    for (deleted, scaled, wanted) in [
        ("Retain", "Retain", ["", ""]),
        ("Delete", "Retain", ["web", "web"]),
        ("Retain", "Delete", ["", "web-2"]),
        ("Delete", "Delete", ["web", "web-2"]),
    ] {
        let policy = |deleted, scaled| json!({"persistentVolumeClaimRetentionPolicy": {"whenDeleted": deleted, "whenScaled": scaled}});
        let mut scene = scene(policy("Delete", "Delete"));
        scene.run_pods();
        let foreign =
            json!([{"apiVersion": "x/v1", "kind": "X", "name": "x", "uid": "x", "controller": true}]);
        scene.edit(CLAIMS, "data-web-0", json!({"metadata": {"ownerReferences": foreign}}));
        after(&mut scene, json!({"spec": merged(policy(deleted, scaled), json!({"replicas": 2}))}));
        let owners =
            |at| scene.read(CLAIMS, &format!("data-web-{at}"))["metadata"]["ownerReferences"].clone();
        assert_eq!([1, 2].map(|at| owners(at)[0]["name"].as_str().unwrap_or_default().to_owned()), wanted);
        assert_eq!(owners(0), foreign);
        scene.run_pods();
        let back = after(&mut scene, json!({"spec": {"replicas": 3}}));
        assert_eq!(
            back,
            if scaled == "Delete" { "01" } else { "012" },
            "no pod may use a claim that is about to be deleted"
        );
        scene.remove(CLAIMS, "data-web-2");
        scene.settle();
        assert_eq!((scene.names(PODS).len(), scene.names(CLAIMS).len()), (3, 3));
    }
}

#[test]
fn revisions_are_reused_limited_and_adopted() {
    let mut scene = scene(json!({"revisionHistoryLimit": 1}));
    for name in ["one", "two", "three", "two"] {
        scene.edit(SETS, "web", image(name));
        scene.run_pods();
    }
    let names = scene.names(res::REVISIONS);
    let current = scene.read(SETS, "web")["status"]["currentRevision"].as_str().unwrap().to_owned();
    assert_eq!((names.len(), &scene.read(res::REVISIONS, &current)["revision"]), (2, &json!(4)));
    scene.edit(res::REVISIONS, &current, json!({"metadata": {"ownerReferences": null}}));
    assert_eq!(after(&mut scene, json!({})), "012");
    assert_eq!(
        scene.read(res::REVISIONS, &current)["metadata"]["ownerReferences"],
        scene.owned_by(SETS, "web")
    );
}

#[test]
fn an_absurd_number_of_replicas_makes_a_bounded_plan() {
    let mut scene = scene(json!({"replicas": i32::MAX, "podManagementPolicy": "Parallel"}));
    scene.round(SETS, "web");
    scene.refuse("create", CLAIMS);
    assert_eq!(scene.round(SETS, "web").matches("create pods").count(), BURST);
}

#[test]
fn nothing_in_another_namespace_is_a_sets_own() {
    let mut scene = scene(json!({"updateStrategy": {"rollingUpdate": {"partition": 3}}}));
    scene.run_pods();
    let name = scene.names(res::REVISIONS).remove(0);
    let forged = json!({"metadata": {"uid": null}, "revision": 0, "data": image("forged")});
    scene.put(res::REVISIONS, &format!("x/{name}"), merged(scene.read(res::REVISIONS, &name), forged));
    scene.put(PODS, "x/web-0", merged(scene.read(PODS, "web-0"), json!({"metadata": {"uid": null}})));
    scene.remove(PODS, "web-0");
    scene.settle();
    assert_eq!(scene.read(PODS, "web-0")["spec"]["containers"][0]["image"], "one");
}

#[test]
fn a_large_old_template_makes_a_bounded_plan() {
    let spec = json!({"replicas": 1, "podManagementPolicy": "Parallel"});
    let mut scene = scene(merged(spec, image(&"x".repeat(200_000))["spec"].take()));
    scene.run_pods();
    let many = json!({"spec": {"replicas": 99, "updateStrategy": {"rollingUpdate": {"partition": 99}}}});
    scene.edit(SETS, "web", merged(image("small"), many));
    scene.round(SETS, "web");
    scene.refuse("create", CLAIMS);
    assert_eq!(scene.round(SETS, "web").matches("create pods").count(), 10);
}

#[test]
fn many_claim_templates_make_a_bounded_plan() {
    for (templates, padding, wanted) in [(4, 200_000, [10, 2]), (11, 200_000, [10, 0]), (129, 0, [0, 0])] {
        let templates: Value =
            (0..templates).map(|at| json!({"metadata": {"name": format!("v{at}")}})).collect();
        let spec = json!({"podManagementPolicy": "Parallel", "volumeClaimTemplates": templates});
        let mut scene = scene(merged(spec, image(&"x".repeat(padding))["spec"].take()));
        scene.round(SETS, "web");
        scene.round(SETS, "web");
        assert_eq!([CLAIMS, PODS].map(|of| scene.names(of).len()), wanted);
        scene.settle();
        assert_eq!(scene.names(PODS).len(), if wanted[0] == 0 { 0 } else { 3 });
    }
}
