use serde_json::json;

use super::*;
use crate::scene::Scene;

#[test]
fn a_difference_is_repaired_once_it_has_lasted() {
    const IP: &str = "10.0.0.5";
    for (has_service, manager, rounds) in [
        (true, Some(ALLOCATOR), [""; 4]),
        (
            true,
            None,
            ["again in 1s", "create ipaddresses 10.0.0.5, failed 403", "create ipaddresses 10.0.0.5", ""],
        ),
        (
            false,
            Some(ALLOCATOR),
            ["again in 1s", "again in 59s", "again in 1s", "delete ipaddresses 10.0.0.5"],
        ),
        (false, Some("somebody"), [""; 4]),
    ] {
        let mut scene = Scene::new(AddressRepair::default());
        scene.refuse("create", res::IP_ADDRESSES);
        scene.put(
            res::SERVICES,
            "web",
            json!({"spec": {"clusterIPs": [if has_service { IP } else { "None" }]}}),
        );
        if let Some(manager) = manager {
            scene.put(res::IP_ADDRESSES, IP, json!({"metadata": {"labels": {MANAGED_BY: manager}}}));
        }
        for (seconds, wanted) in [0, 1, 58, 1].into_iter().zip(rounds) {
            scene.advance(seconds);
            assert_eq!(scene.round_unseen(res::IP_ADDRESSES, IP), wanted, "{has_service} {manager:?}");
        }
    }
}
