use super::*;
use crate::catalog::res::{NODES, PODS};
use crate::scene::{Scene, at};

#[test]
fn a_pod_outlives_its_node_by_the_quarantine() {
    let mut scene = Scene::new(PodCollector::default());
    scene.put(PODS, "p", json!({"spec": {"nodeName": "n"}}));
    assert_eq!(scene.round(PODS, "p"), "again in 40s");
    scene.advance(39);
    scene.put(NODES, "n", json!({}));
    scene.settle();
    scene.remove(NODES, "n");
    assert_eq!(scene.round(PODS, "p"), "again in 40s", "the quarantine restarts because the node returned");
    scene.advance(40);
    scene.edit_unseen(PODS, "p", json!({}));
    assert_eq!(scene.round(PODS, "p"), "patch pods/status p, delete pods p, failed 409");
    scene.refuse("delete", PODS);
    assert!(scene.round_unseen(PODS, "p").ends_with("failed 403"));
    assert_eq!(
        scene.condition_of(PODS, "p", "DisruptionTarget"),
        "True DeletionByPodGC: PodGC: node no longer exists"
    );
    assert_eq!(scene.round(PODS, "p"), "delete pods p");
}

#[test]
fn a_deletion_is_finished_only_where_no_kubelet_will() {
    let out = "node.kubernetes.io/out-of-service";
    for (node, taint, ready, left) in
        [("n", out, "Unknown", 0), ("n", out, "True", 1), ("n", "x", "Unknown", 1), ("", "x", "True", 0)]
    {
        let mut scene = Scene::new(PodCollector::default());
        scene.put(PODS, "p", json!({"metadata": {"deletionTimestamp": at(0)}, "spec": {"nodeName": node}}));
        let status = json!({"conditions": [{"type": "Ready", "status": ready}]});
        scene.put(NODES, "n", json!({"spec": {"taints": [{"key": taint}]}, "status": status}));
        scene.settle();
        assert_eq!(scene.names(PODS).len(), left, "{node} {taint} {ready}");
    }
}

#[test]
fn of_too_many_ended_pods_the_evicted_and_the_oldest_go() {
    let mut scene = Scene::new(PodCollector { most_ended: 1, ..PodCollector::default() });
    for (name, phase, reason) in
        [("d", "Running", ""), ("c", "Failed", ""), ("b", "Succeeded", ""), ("a", "Failed", "Evicted")]
    {
        scene.put(PODS, name, json!({"status": {"phase": phase, "reason": reason}}));
        scene.advance(1);
    }
    scene.settle();
    assert_eq!(scene.names(PODS), ["b", "d"]);
}
