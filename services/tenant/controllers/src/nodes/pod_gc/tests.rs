use super::*;
use crate::catalog::res::{NODES, PODS};
use crate::test_fixture::{ControllerFixture, timestamp_at};

#[test]
fn a_pod_outlives_its_node_by_the_quarantine() {
    let mut fixture = ControllerFixture::new(PodGcController::default());
    fixture.put(PODS, "p", json!({"spec": {"nodeName": "n"}}));
    assert_eq!(fixture.reconcile(PODS, "p"), "again in 40s");
    fixture.advance(39);
    fixture.put(NODES, "n", json!({}));
    fixture.reconcile_until_idle();
    fixture.remove(NODES, "n");
    assert_eq!(
        fixture.reconcile(PODS, "p"),
        "again in 40s",
        "the quarantine restarts because the node returned"
    );
    fixture.advance(40);
    fixture.edit_without_sync(PODS, "p", json!({}));
    assert_eq!(fixture.reconcile(PODS, "p"), "patch pods/status p, delete pods p, failed 409");
    fixture.reject_next("delete", PODS);
    assert!(fixture.reconcile_without_sync(PODS, "p").ends_with("failed 403"));
    assert_eq!(
        fixture.condition_of(PODS, "p", "DisruptionTarget"),
        "True DeletionByPodGC: PodGC: node no longer exists"
    );
    assert_eq!(fixture.reconcile(PODS, "p"), "delete pods p");
}

#[test]
fn force_deletes_terminating_pod_only_without_kubelet() {
    let out = "node.kubernetes.io/out-of-service";
    for (node, taint, ready, expected_pods) in
        [("n", out, "Unknown", 0), ("n", out, "True", 1), ("n", "x", "Unknown", 1), ("", "x", "True", 0)]
    {
        let mut fixture = ControllerFixture::new(PodGcController::default());
        fixture.put(
            PODS,
            "p",
            json!({"metadata": {"deletionTimestamp": timestamp_at(0)}, "spec": {"nodeName": node}}),
        );
        let status = json!({"conditions": [{"type": "Ready", "status": ready}]});
        fixture.put(NODES, "n", json!({"spec": {"taints": [{"key": taint}]}, "status": status}));
        fixture.reconcile_until_idle();
        assert_eq!(fixture.names(PODS).len(), expected_pods, "{node} {taint} {ready}");
    }
}

#[test]
fn deletes_evicted_and_oldest_terminated_pods_first() {
    let mut fixture =
        ControllerFixture::new(PodGcController { max_terminated: 1, ..PodGcController::default() });
    for (name, phase, reason) in
        [("d", "Running", ""), ("c", "Failed", ""), ("b", "Succeeded", ""), ("a", "Failed", "Evicted")]
    {
        fixture.put(PODS, name, json!({"status": {"phase": phase, "reason": reason}}));
        fixture.advance(1);
    }
    fixture.reconcile_until_idle();
    assert_eq!(fixture.names(PODS), ["b", "d"]);
}
