use super::*;
use crate::catalog::res::{LEASES, NODES, PODS};
use crate::test_fixture::ControllerFixture;

fn ready(status: &str) -> Value {
    json!({"conditions": [{"type": "Ready", "status": status}]})
}

/// `zones` has one word per zone and one letter per node: `r` is ready, `n` is not ready, and `s` sends no
/// heartbeats.
fn setup(zones: &str) -> ControllerFixture<NodeLifecycleController> {
    let mut fixture = ControllerFixture::new(NodeLifecycleController::default());
    for (zone, nodes) in zones.split(' ').enumerate() {
        for (index, kind) in nodes.chars().enumerate() {
            let labels = json!({"topology.kubernetes.io/zone": zone.to_string()});
            let node = json!({"metadata": {"labels": labels}, "status": ready(if kind == 'n' { "False" } else { "True" })});
            fixture.put_without_sync(NODES, &format!("{kind}{zone}{index}"), node);
        }
    }
    fixture.sync();
    fixture
}

/// Simulates `seconds` of time. Returns the number of nodes that are then tainted for eviction.
fn run_for(fixture: &mut ControllerFixture<NodeLifecycleController>, seconds: u64) -> usize {
    let names = fixture.names(NODES);
    for _ in 0..seconds / 10 {
        fixture.advance(10);
        for name in names.iter().filter(|name| !name.starts_with('s')) {
            fixture.put_without_sync(LEASES, &format!("kube-node-lease/{name}"), json!({}));
        }
        fixture.sync();
        for name in names.iter().chain(&names) {
            fixture.reconcile_without_sync(NODES, name);
        }
    }
    names.iter().filter(|name| fixture.read(NODES, name)["spec"].to_string().contains("NoExecute")).count()
}

#[test]
fn taints_nodes_at_the_eviction_rate_of_their_zone() {
    let large = |bad: &str| bad.repeat(30) + &"r".repeat(21);
    for (zones, seconds, expected, reason) in [
        ("rrrsss", 40, 0, "within the grace period"),
        ("rrrsss", 50, 1, "one at a time"),
        ("rrrsss", 60, 2, "the next after ten seconds"),
        ("rrs rrs", 50, 2, "each zone has its own rate limit"),
        ("rrrr sss", 70, 3, "a zone that is fully down is evicted at the normal rate"),
        ("rrrr rsss", 70, 0, "a small zone that is mostly unhealthy"),
        (&large("n"), 100, 1, "a large one"),
        (&large("n"), 110, 2, "a large one, after 100 seconds"),
        (&large("s"), 70, 0, "most nodes are unreachable"),
        ("nn n", 60, 0, "no node is ready"),
        ("nss", 30, 0, "no node is ready any more, so the taint is removed"),
    ] {
        assert_eq!(run_for(&mut setup(zones), seconds), expected, "{reason}");
    }
}

#[test]
fn a_change_of_taints_adds_a_missing_ttl_annotation() {
    for (annotations, expected) in [(json!({}), "0"), (json!({TTL_ANNOTATION: "30"}), "30")] {
        let mut fixture = setup("r");
        let change = json!({"metadata": {"annotations": annotations}, "spec": {"unschedulable": true}});
        fixture.edit(NODES, "r00", change);
        fixture.reconcile(NODES, "r00");
        assert_eq!(fixture.read(NODES, "r00")["metadata"]["annotations"][TTL_ANNOTATION], expected);
    }
}

#[test]
fn grace_period_is_exact_and_restarts_after_stall() {
    for (seconds, expected) in [(49, "again in 1s"), (50, "patch nodes/status s01"), (56, "again in 50s")] {
        let mut fixture = setup("rs");
        fixture.advance(seconds);
        assert_eq!(fixture.reconcile(NODES, "s01"), expected);
    }
}

#[test]
fn neither_a_lost_quorum_nor_a_stale_cache_makes_a_node_unknown() {
    let mut fixture = setup("rs");
    fixture.advance(50);
    fixture.api.fail_next("patch", "nodes", Status::unavailable("no quorum"));
    assert_eq!(fixture.reconcile(NODES, "s01"), "patch nodes/status s01, failed 503");
    assert_eq!(fixture.reconcile(NODES, "r00"), "again in 50s");
    fixture.advance(50);
    // The node's clock is wrong by years.
    let beat = json!({"type": "Ready", "status": "True", "lastHeartbeatTime": "2001-01-01T00:00:00Z"});
    fixture.edit_without_sync(NODES, "s01", json!({"status": {"conditions": [beat]}}));
    assert_eq!(fixture.reconcile(NODES, "s01"), "patch nodes/status s01, failed 409");
    assert_eq!(fixture.reconcile(NODES, "s01"), "again in 50s");
}

#[test]
fn pods_are_marked_unready_even_if_the_first_try_fails() {
    let mut fixture = setup("rs");
    fixture.put(PODS, "p", json!({"spec": {"nodeName": "s01"}, "status": ready("True")}));
    fixture.reject_next("patch", PODS);
    run_for(&mut fixture, 60);
    assert!(fixture.condition_of(PODS, "p", "Ready").starts_with("False"));
    assert_eq!(
        fixture.condition_of(NODES, "s01", "Ready"),
        "Unknown NodeStatusUnknown: Kubelet stopped posting node status."
    );
    fixture.assert_event("NodeNotReady: Node s01 status is now: NodeNotReady");
}

#[test]
fn only_new_and_removed_nodes_get_events() {
    let mut fixture = setup("r");
    fixture.reconcile_until_idle();
    // The cluster wakes with a new controller.
    fixture.advance(61);
    fixture.controller = NodeLifecycleController::default();
    fixture.edit(NODES, "r00", json!({"metadata": {"labels": {"a": "b"}}}));
    fixture.reconcile_until_idle();
    fixture.remove(NODES, "r00");
    fixture.reconcile_until_idle();
    assert_eq!(
        fixture.events,
        [
            "RegisteredNode: Node r00 event: Registered Node r00 in Controller",
            "RemovingNode: Node r00 event: Removing Node r00 from Controller",
        ]
    );
}
