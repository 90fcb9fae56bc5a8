use super::*;
use crate::catalog::res::{DAEMON_SETS as SETS, NODES, PODS};
use crate::scene::Scene;
use crate::workloads::fixtures::image;

fn scene(spec: Value) -> Scene<DaemonSets> {
    let mut scene = Scene::with_workload(DaemonSets::default(), SETS, spec);
    (0..4).for_each(|at| scene.put(NODES, &format!("n{at}"), json!({"spec": {}})));
    scene
}

#[test]
fn each_node_gets_one_pod_despite_conflict_refusal_and_a_stale_cache() {
    let mut scene = scene(json!({}));
    scene.round(SETS, "web");
    scene.edit_unseen(SETS, "web", json!({}));
    assert!(scene.round(SETS, "web").ends_with("failed 409"));
    scene.refuse("create", PODS);
    assert!(scene.round(SETS, "web").ends_with("failed 403"));
    assert_eq!(scene.read(SETS, "web")["status"]["desiredNumberScheduled"], 4);
    assert_eq!(scene.round_unseen(SETS, "web"), "create 4 pods");
    assert_eq!(scene.round_unseen(SETS, "web"), "update daemonsets/status web");
}

#[test]
fn an_update_begins_as_its_strategy_says() {
    for (strategy, pods, updated) in [
        (json!({"type": "OnDelete"}), 4, Value::Null),
        (json!({"rollingUpdate": {"maxUnavailable": 1}}), 3, json!(4)),
        (json!({"rollingUpdate": {"maxUnavailable": "30%"}}), 2, json!(4)),
        (json!({"rollingUpdate": {"maxUnavailable": 0, "maxSurge": 2}}), 6, json!(4)),
    ] {
        let mut scene = scene(json!({"updateStrategy": strategy}));
        scene.run_pods();
        scene.edit(SETS, "web", image("two"));
        scene.settle();
        assert_eq!(scene.active_pods().len(), pods, "{strategy}");
        scene.run_pods();
        assert_eq!(scene.read(SETS, "web")["status"]["updatedNumberScheduled"], updated);
        assert_eq!(scene.names(PODS).len(), 4);
    }
}

#[test]
fn a_taint_keeps_daemons_off_or_drives_them_away() {
    let mut scene = scene(json!({}));
    scene.run_pods();
    for (key, effect, pods, misplaced) in [
        ("node.kubernetes.io/not-ready", "NoExecute", 4, 0),
        ("x", "NoSchedule", 4, 1),
        ("x", "NoExecute", 3, 0),
    ] {
        scene.edit(NODES, "n1", json!({"spec": {"taints": [{"key": key, "effect": effect}]}}));
        scene.run_pods();
        assert_eq!(scene.names(PODS).len(), pods);
        assert_eq!(scene.read(SETS, "web")["status"]["numberMisscheduled"], misplaced);
    }
}

#[test]
fn a_pod_that_keeps_failing_is_replaced_ever_later() {
    let mut scene = scene(json!({}));
    for wait in [0, 1, 2, 4] {
        scene.run_pods();
        scene.end_pod(&scene.names(PODS)[3], 1);
        if wait > 0 {
            scene.advance(wait - 1);
            assert_eq!(scene.round(SETS, "web"), "update daemonsets/status web, again in 1s");
            scene.advance(1);
        }
        assert!(scene.round(SETS, "web").ends_with("delete 1 pods"));
    }
    scene.assert_said("FailedDaemonPod: Found failed daemon pod d/web-");
}

#[test]
fn a_selector_that_rules_out_the_hash_gets_a_warning_and_no_revisions() {
    let mut scene =
        scene(json!({"selector": {"matchExpressions": [{"key": HASH, "operator": "DoesNotExist"}]}}));
    scene.round(SETS, "web");
    assert!(scene.names(res::REVISIONS).is_empty());
    scene.assert_said("FailedCreate: the selector does not match");
}
