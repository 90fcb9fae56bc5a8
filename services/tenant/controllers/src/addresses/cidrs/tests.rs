use serde_json::{Value, json};

use super::*;
use crate::scene::{Scene, at};

fn cidr(range: &str) -> Value {
    json!({"spec": {"cidrs": [range]}})
}
fn ready() -> Scene<ServiceCidrs> {
    let mut scene = Scene::new(ServiceCidrs::default());
    scene.put(res::SERVICE_CIDRS, "a", cidr("10.0.0.0/16"));
    scene.edit_unseen(res::SERVICE_CIDRS, "a", json!({"metadata": {"labels": {"a": "b"}}}));
    for wanted in
        ["update servicecidrs a, failed 409", "update servicecidrs a", "update servicecidrs/status a", ""]
    {
        assert_eq!(scene.round(res::SERVICE_CIDRS, "a"), wanted);
    }
    scene
}

#[test]
fn a_range_stays_for_addresses_that_no_other_one_covers() {
    for (ip, manager, other, stays) in [
        ("10.0.1.5", "ipallocator.k8s.io", "10.9.0.0/16", true),
        ("10.0.1.5", "ipallocator.k8s.io", "10.0.1.0/24", false),
        ("10.0.1.255", "ipallocator.k8s.io", "10.0.1.0/24", true),
        ("10.1.0.5", "ipallocator.k8s.io", "fd00::/64", false),
        ("10.0.1.5", "somebody", "10.9.0.0/16", false),
    ] {
        let mut scene = ready();
        scene.put(res::SERVICE_CIDRS, "other", cidr(other));
        scene.put(
            res::IP_ADDRESSES,
            ip,
            json!({"metadata": {"labels": {crate::addresses::MANAGED_BY: manager}}}),
        );
        scene.edit(res::SERVICE_CIDRS, "a", json!({"metadata": {"deletionTimestamp": at(-10)}}));
        scene.settle();
        let left = scene.read(res::SERVICE_CIDRS, "a");
        assert_eq!(
            left["status"]["conditions"][0]["reason"].as_str(),
            stays.then_some("Terminating"),
            "{ip} {other}"
        );
        scene.remove(res::IP_ADDRESSES, ip);
        scene.settle();
        assert!(scene.read(res::SERVICE_CIDRS, "a").is_null());
    }
}

#[test]
fn allocations_under_way_have_ten_seconds_to_show() {
    let mut scene = ready();
    scene.edit(res::SERVICE_CIDRS, "a", json!({"metadata": {"deletionTimestamp": at(-9)}}));
    assert_eq!(scene.round(res::SERVICE_CIDRS, "a"), "again in 1s");
    scene.advance(1);
    assert_eq!(scene.round(res::SERVICE_CIDRS, "a"), "update servicecidrs a");
}
