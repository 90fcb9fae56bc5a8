use super::*;
use crate::catalog::res::{NODES, PODS};
use crate::test_fixture::ControllerFixture;

/// Creates a new pod on a node that was tainted long before.
fn setup(seconds: Value) -> ControllerFixture<TaintEvictionController> {
    let mut fixture = ControllerFixture::new(TaintEvictionController::default());
    fixture.put(NODES, "n", json!({"spec": {"taints": [{"key": "x", "effect": "NoExecute"}]}}));
    fixture.advance(1000);
    let toleration = json!({"operator": "Exists", "tolerationSeconds": seconds});
    fixture.put(PODS, "p", json!({"spec": {"nodeName": "n", "tolerations": [toleration]}}));
    fixture.reconcile_until_idle();
    fixture
}

#[test]
fn evicts_pod_once_when_its_toleration_expires() {
    let mut fixture = setup(json!(30));
    fixture.advance(29);
    assert_eq!(fixture.reconcile(PODS, "p"), "again in 1s");
    fixture.advance(1);
    fixture.edit_without_sync(PODS, "p", json!({}));
    assert_eq!(fixture.reconcile(PODS, "p"), "patch pods/status p, delete pods p, failed 409");
    fixture.reject_next("delete", PODS);
    assert_eq!(fixture.reconcile(PODS, "p"), "patch pods/status p, delete pods p, failed 403");
    assert_eq!(fixture.reconcile_without_sync(PODS, "p"), "delete pods p");
    assert_eq!(fixture.reconcile_without_sync(PODS, "p"), "");
    assert!(fixture.condition_of(PODS, "p", "DisruptionTarget").starts_with("True DeletionByTaintManager"));
}

#[test]
fn keeps_pod_if_toleration_is_unlimited_or_taint_is_removed() {
    assert_eq!(setup(Value::Null).reconcile(PODS, "p"), "");
    let mut fixture = setup(json!(30));
    fixture.advance(30);
    fixture.edit(NODES, "n", json!({"spec": null}));
    fixture.reconcile_until_idle();
    assert_eq!(fixture.events, ["TaintManagerEviction: Cancelling deletion of Pod d/p"]);
}
