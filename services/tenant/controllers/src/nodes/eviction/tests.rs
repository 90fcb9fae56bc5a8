use super::*;
use crate::catalog::res::{NODES, PODS};
use crate::scene::Scene;

/// A pod that has just come to a node that was tainted long ago.
fn scene(seconds: Value) -> Scene<TaintEviction> {
    let mut scene = Scene::new(TaintEviction::default());
    scene.put(NODES, "n", json!({"spec": {"taints": [{"key": "x", "effect": "NoExecute"}]}}));
    scene.advance(1000);
    let toleration = json!({"operator": "Exists", "tolerationSeconds": seconds});
    scene.put(PODS, "p", json!({"spec": {"nodeName": "n", "tolerations": [toleration]}}));
    scene.settle();
    scene
}

#[test]
fn a_pod_goes_once_when_its_own_time_is_up() {
    let mut scene = scene(json!(30));
    scene.advance(29);
    assert_eq!(scene.round(PODS, "p"), "again in 1s");
    scene.advance(1);
    scene.edit_unseen(PODS, "p", json!({}));
    assert_eq!(scene.round(PODS, "p"), "patch pods/status p, delete pods p, failed 409");
    scene.refuse("delete", PODS);
    assert_eq!(scene.round(PODS, "p"), "patch pods/status p, delete pods p, failed 403");
    assert_eq!(scene.round_unseen(PODS, "p"), "delete pods p");
    assert_eq!(scene.round_unseen(PODS, "p"), "");
    assert!(scene.condition_of(PODS, "p", "DisruptionTarget").starts_with("True DeletionByTaintManager"));
}

#[test]
fn a_pod_stays_if_it_tolerates_for_ever_or_the_taint_goes() {
    assert_eq!(scene(Value::Null).round(PODS, "p"), "");
    let mut scene = scene(json!(30));
    scene.advance(30);
    scene.edit(NODES, "n", json!({"spec": null}));
    scene.settle();
    assert_eq!(scene.events, ["TaintManagerEviction: Cancelling deletion of Pod d/p"]);
}
