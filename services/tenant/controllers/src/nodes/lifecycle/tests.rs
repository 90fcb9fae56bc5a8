use super::*;
use crate::catalog::res::{LEASES, NODES, PODS};
use crate::scene::Scene;

fn ready(status: &str) -> Value {
    json!({"conditions": [{"type": "Ready", "status": status}]})
}

/// A word for each zone, a letter for each node: `r`eady, `n`ot ready, `s`ilent.
fn scene(zones: &str) -> Scene<NodeLifecycle> {
    let mut scene = Scene::new(NodeLifecycle::default());
    for (zone, nodes) in zones.split(' ').enumerate() {
        for (at, kind) in nodes.chars().enumerate() {
            let labels = json!({"topology.kubernetes.io/zone": zone.to_string()});
            let node = json!({"metadata": {"labels": labels}, "status": ready(if kind == 'n' { "False" } else { "True" })});
            scene.put_unseen(NODES, &format!("{kind}{zone}{at}"), node);
        }
    }
    scene.sync();
    scene
}

/// Returns how many nodes are then tainted for eviction.
fn pass(scene: &mut Scene<NodeLifecycle>, seconds: u64) -> usize {
    let names = scene.names(NODES);
    for _ in 0..seconds / 10 {
        scene.advance(10);
        for name in names.iter().filter(|name| !name.starts_with('s')) {
            scene.put_unseen(LEASES, &format!("kube-node-lease/{name}"), json!({}));
        }
        scene.sync();
        for name in names.iter().chain(&names) {
            scene.round_unseen(NODES, name);
        }
    }
    names.iter().filter(|name| scene.read(NODES, name)["spec"].to_string().contains("NoExecute")).count()
}

#[test]
fn nodes_are_given_up_at_the_pace_of_their_zone() {
    let large = |bad: &str| bad.repeat(30) + &"r".repeat(21);
    for (zones, seconds, wanted, why) in [
        ("rrrsss", 30, 0, "within the grace period"),
        ("rrrsss", 40, 1, "one at a time"),
        ("rrrsss", 50, 2, "the next after ten seconds"),
        ("rrs rrs", 40, 2, "each zone has its own rate limit"),
        ("rrrr sss", 60, 3, "a zone that is fully down is evicted at the normal rate"),
        ("rrrr rsss", 60, 0, "a small zone that is mostly unhealthy"),
        (&large("n"), 100, 1, "a large one"),
        (&large("n"), 110, 2, "a large one, after 100 seconds"),
        (&large("s"), 60, 0, "most nodes are unreachable"),
        ("nn n", 60, 0, "no node is ready"),
        ("nss", 30, 0, "no node is ready any more, so the taint is removed"),
    ] {
        assert_eq!(pass(&mut scene(zones), seconds), wanted, "{why}");
    }
}

#[test]
fn the_grace_ends_to_the_second_and_begins_anew_after_a_stall() {
    for (seconds, wanted) in [(39, "again in 1s"), (40, "patch nodes/status s01"), (46, "again in 40s")] {
        let mut scene = scene("rs");
        scene.advance(seconds);
        assert_eq!(scene.round(NODES, "s01"), wanted);
    }
}

#[test]
fn neither_a_lost_quorum_nor_a_stale_cache_makes_a_node_unknown() {
    let mut scene = scene("rs");
    scene.advance(40);
    scene.api.fail_next("patch", "nodes", Status::unavailable("no quorum"));
    assert_eq!(scene.round(NODES, "s01"), "patch nodes/status s01, failed 503");
    assert_eq!(scene.round(NODES, "r00"), "again in 40s");
    scene.advance(40);
    // By a clock that is years off.
    let beat = json!({"type": "Ready", "status": "True", "lastHeartbeatTime": "2001-01-01T00:00:00Z"});
    scene.edit_unseen(NODES, "s01", json!({"status": {"conditions": [beat]}}));
    assert_eq!(scene.round(NODES, "s01"), "patch nodes/status s01, failed 409");
    assert_eq!(scene.round(NODES, "s01"), "again in 40s");
}

#[test]
fn pods_are_marked_unready_even_if_the_first_try_fails() {
    let mut scene = scene("rs");
    scene.put(PODS, "p", json!({"spec": {"nodeName": "s01"}, "status": ready("True")}));
    scene.refuse("patch", PODS);
    pass(&mut scene, 50);
    assert!(scene.condition_of(PODS, "p", "Ready").starts_with("False"));
    assert_eq!(
        scene.condition_of(NODES, "s01", "Ready"),
        "Unknown NodeStatusUnknown: Kubelet stopped posting node status."
    );
    scene.assert_said("NodeNotReady: Node s01 status is now: NodeNotReady");
}
