use super::*;
use crate::catalog::res::{DAEMON_SETS as SETS, NODES, PODS};
use crate::test_fixture::ControllerFixture;
use crate::workloads::fixtures::image;

fn setup(spec: Value) -> ControllerFixture<DaemonSetController> {
    let mut fixture = ControllerFixture::with_workload(DaemonSetController::default(), SETS, spec);
    (0..4).for_each(|index| fixture.put(NODES, &format!("n{index}"), json!({"spec": {}})));
    fixture
}

#[test]
fn each_node_gets_one_pod_despite_conflict_refusal_and_a_stale_cache() {
    let mut fixture = setup(json!({}));
    fixture.reconcile(SETS, "web");
    fixture.edit_without_sync(SETS, "web", json!({}));
    assert!(fixture.reconcile(SETS, "web").ends_with("failed 409"));
    fixture.reject_next("create", PODS);
    assert!(fixture.reconcile(SETS, "web").ends_with("failed 403"));
    assert_eq!(fixture.read(SETS, "web")["status"]["desiredNumberScheduled"], 4);
    assert_eq!(fixture.reconcile_without_sync(SETS, "web"), "create 4 pods");
    assert_eq!(fixture.reconcile_without_sync(SETS, "web"), "update daemonsets/status web");
}

#[test]
fn update_follows_its_strategy() {
    for (strategy, pods, updated) in [
        (json!({"type": "OnDelete"}), 4, Value::Null),
        (json!({"rollingUpdate": {"maxUnavailable": 1}}), 3, json!(4)),
        (json!({"rollingUpdate": {"maxUnavailable": "30%"}}), 2, json!(4)),
        (json!({"rollingUpdate": {"maxUnavailable": 0, "maxSurge": 2}}), 6, json!(4)),
    ] {
        let mut fixture = setup(json!({"updateStrategy": strategy}));
        fixture.run_pods();
        fixture.edit(SETS, "web", image("two"));
        fixture.reconcile_until_idle();
        assert_eq!(fixture.active_pods().len(), pods, "{strategy}");
        fixture.run_pods();
        assert_eq!(fixture.read(SETS, "web")["status"]["updatedNumberScheduled"], updated);
        assert_eq!(fixture.names(PODS).len(), 4);
    }
}

#[test]
fn taints_block_or_evict_daemon_pods() {
    let mut fixture = setup(json!({}));
    fixture.run_pods();
    for (key, effect, pods, misscheduled) in [
        ("node.kubernetes.io/not-ready", "NoExecute", 4, 0),
        ("x", "NoSchedule", 4, 1),
        ("x", "NoExecute", 3, 0),
    ] {
        fixture.edit(NODES, "n1", json!({"spec": {"taints": [{"key": key, "effect": effect}]}}));
        fixture.run_pods();
        assert_eq!(fixture.names(PODS).len(), pods);
        assert_eq!(fixture.read(SETS, "web")["status"]["numberMisscheduled"], misscheduled);
    }
}

#[test]
fn a_node_that_shuts_down_gets_no_pod_even_if_it_is_tolerated() {
    let mut fixture = setup(json!({"template": {"spec": {"tolerations": [{"operator": "Exists"}]}}}));
    for (node, key) in [("n1", SHUTTING_DOWN_TAINT), ("n2", "x")] {
        fixture.edit(NODES, node, json!({"spec": {"taints": [{"key": key, "effect": "NoSchedule"}]}}));
    }
    fixture.run_pods();
    assert_eq!(fixture.names(PODS).len(), 3);

    fixture.edit(NODES, "n1", json!({"spec": {"taints": null}}));
    fixture.run_pods();
    assert_eq!(fixture.names(PODS).len(), 4);
}

#[test]
fn failing_pod_is_replaced_with_backoff() {
    let mut fixture = setup(json!({}));
    for wait in [0, 1, 2, 4] {
        fixture.run_pods();
        fixture.terminate_pod(&fixture.names(PODS)[3], 1);
        if wait > 0 {
            fixture.advance(wait - 1);
            assert_eq!(fixture.reconcile(SETS, "web"), "update daemonsets/status web, again in 1s");
            fixture.advance(1);
        }
        assert!(fixture.reconcile(SETS, "web").ends_with("delete 1 pods"));
    }
    fixture.assert_event("FailedDaemonPod: Found failed daemon pod d/web-");
}

#[test]
fn a_selector_that_rules_out_the_hash_gets_a_warning_and_no_revisions() {
    let mut fixture = setup(
        json!({"selector": {"matchExpressions": [{"key": REVISION_HASH_LABEL, "operator": "DoesNotExist"}]}}),
    );
    fixture.reconcile(SETS, "web");
    assert!(fixture.names(res::REVISIONS).is_empty());
    fixture.assert_event("FailedCreate: the selector does not match");
}

#[test]
fn a_rolling_update_deletes_the_old_pod_of_a_node_that_gets_no_new_one() {
    for (strategy, pods) in [
        (json!({"type": "OnDelete"}), 4),
        (json!({"rollingUpdate": {"maxUnavailable": 1}}), 3),
        (json!({"rollingUpdate": {"maxUnavailable": 0, "maxSurge": 1}}), 3),
    ] {
        let mut fixture = setup(json!({"updateStrategy": strategy}));
        fixture.run_pods();
        fixture.edit(NODES, "n1", json!({"spec": {"taints": [{"key": "x", "effect": "NoSchedule"}]}}));
        fixture.edit(SETS, "web", image("two"));
        fixture.run_pods();
        assert_eq!(fixture.active_pods().len(), pods, "{strategy}");
    }
}

#[test]
fn a_finalizer_does_not_delay_the_replacement_of_a_pod_that_has_ended() {
    for exit_code in [0, 1] {
        let mut fixture = setup(json!({}));
        fixture.run_pods();
        let pod = &fixture.names(PODS)[0];
        fixture.edit(PODS, pod, json!({"metadata": {"finalizers": ["example.com/hold"]}}));
        fixture.terminate_pod(pod, exit_code);
        fixture.reconcile_until_idle();
        assert_eq!(fixture.names(PODS).len(), 5);
    }
}
