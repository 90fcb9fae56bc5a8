use serde_json::json;

use super::*;
use crate::scene::{Scene, at};

fn scene() -> Scene<EphemeralVolumes> {
    let mut scene = Scene::new(EphemeralVolumes::default());
    let template = json!({"metadata": {"labels": {"a": "b"}}, "spec": {"storageClassName": "fast"}});
    scene.put(
        res::PODS,
        "p",
        json!({"spec": {"volumes": [{"name": "v", "ephemeral": {"volumeClaimTemplate": template}}]}}),
    );
    scene
}

#[test]
fn a_pod_gets_its_claim_once_and_hears_of_a_refusal() {
    let mut scene = scene();
    scene.refuse("create", res::CLAIMS);
    for wanted in ["create persistentvolumeclaims p-v, failed 403", "create persistentvolumeclaims p-v", ""] {
        assert_eq!(scene.round_unseen(res::PODS, "p"), wanted);
    }
    assert_eq!(scene.events, ["FailedBinding: ephemeral volume v: create PVC p-v: refused"]);
    let claim = scene.read(res::CLAIMS, "p-v");
    assert_eq!(claim["metadata"]["ownerReferences"], scene.owned_by(res::PODS, "p"));
    assert_eq!([&claim["metadata"]["labels"]["a"], &claim["spec"]["storageClassName"]], ["b", "fast"]);
}

#[test]
fn a_claim_of_somebody_else_is_not_taken_over() {
    let mut scene = scene();
    scene.put_unseen(res::CLAIMS, "p-v", json!({}));
    scene.round(res::PODS, "p");
    scene.settle();
    assert!(scene.events[0].ends_with("PVC d/p-v was not created for pod d/p (pod is not owner)"));
    scene.remove(res::CLAIMS, "p-v");
    scene.settle();
    assert_eq!(scene.names(res::CLAIMS), ["p-v"]);
}

#[test]
fn a_pod_that_is_being_deleted_gets_none() {
    let mut scene = scene();
    scene.edit(res::PODS, "p", json!({"metadata": {"deletionTimestamp": at(0)}}));
    assert_eq!(scene.round(res::PODS, "p"), "");
}
