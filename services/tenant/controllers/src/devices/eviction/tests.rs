use super::*;
use crate::catalog::res::{DEVICE_TAINT_RULES, PODS, RESOURCE_CLAIMS, RESOURCE_SLICES};
use crate::test_fixture::{ControllerFixture, timestamp_at};

const EVICTED: &str = "patch pods/status p, delete pods p";

/// Creates the pod `p`, which uses the device `gpu` through the claim `c`.
fn using(tolerations: Value) -> ControllerFixture<DeviceTaintEviction> {
    let mut fixture = ControllerFixture::new(DeviceTaintEviction::default());
    fixture.put(PODS, "p", json!({"spec": {"nodeName": "n"}}));
    let user = json!({"resource": "pods", "name": "p", "uid": fixture.read(PODS, "p")["metadata"]["uid"]});
    let result = json!({"driver": "x.io", "pool": "n", "device": "gpu", "tolerations": tolerations});
    let status = json!({"reservedFor": [user], "allocation": {"devices": {"results": [result]}}});
    fixture.put(RESOURCE_CLAIMS, "c", json!({"status": status}));
    fixture
}
fn slice(generation: i64, device: &str, effect: &str) -> Value {
    let device =
        json!({"name": device, "taints": [{"key": "hot", "effect": effect, "timeAdded": timestamp_at(0)}]});
    json!({"spec": {"driver": "x.io", "pool": {"name": "n", "generation": generation}, "devices": [device]}})
}

#[test]
fn a_pod_stays_as_long_as_its_claim_tolerates() {
    let tolerating =
        |seconds: Option<u64>| json!([{"key": "hot", "operator": "Exists", "tolerationSeconds": seconds}]);
    let hot = || slice(1, "gpu", "NoExecute");
    for (slices, tolerations, after, expected) in [
        (vec![hot()], json!([]), 0, EVICTED),
        (vec![slice(1, "gpu", "NoSchedule")], json!([]), 0, ""),
        (vec![slice(1, "other", "NoExecute")], json!([]), 0, ""),
        (vec![hot(), slice(2, "gpu", "None")], json!([]), 0, ""),
        (vec![hot()], tolerating(None), 9999, ""),
        (vec![hot()], tolerating(Some(60)), 59, "again in 1s"),
        (vec![hot()], tolerating(Some(60)), 60, EVICTED),
    ] {
        let mut fixture = using(tolerations.clone());
        slices
            .iter()
            .zip(["a", "b"])
            .for_each(|(slice, name)| fixture.put(RESOURCE_SLICES, name, slice.clone()));
        fixture.advance(after);
        assert_eq!(fixture.reconcile(RESOURCE_CLAIMS, "c"), expected, "{slices:?} {tolerations}");
    }
}

#[test]
fn eviction_resumes_after_failure_and_happens_once() {
    let mut fixture = using(json!([]));
    fixture.put(RESOURCE_SLICES, "a", slice(1, "gpu", "NoExecute"));
    fixture.reject_next("delete", PODS);
    assert_eq!(fixture.reconcile(RESOURCE_CLAIMS, "c"), format!("{EVICTED}, failed 403"));
    assert_eq!(fixture.reconcile_without_sync(RESOURCE_CLAIMS, "c"), "delete pods p");
    assert_eq!(fixture.reconcile_without_sync(RESOURCE_CLAIMS, "c"), "");
    fixture.remove(RESOURCE_SLICES, "a");
    assert!(fixture.controller.slices.is_empty());
}

#[test]
fn a_rule_evicts_the_users_of_its_devices_and_reports_that() {
    let for_a_minute = json!([{"operator": "Exists", "tolerationSeconds": 60}]);
    let prediction = "NoEffect: 1 published device selected. 1 allocated device selected. 1 pod would be";
    for (minor, selector, effect, tolerations, expected) in [
        (37, json!({}), "NoExecute", json!([]), "Completed: 1 pod evicted"),
        (37, json!({"driver": "x.io", "device": "gpu"}), "NoExecute", json!([]), "Completed"),
        (37, json!({"driver": "x.io", "pool": "other"}), "NoExecute", json!([]), "NotStarted"),
        (37, Value::Null, "NoExecute", json!([]), "NotStarted"),
        (37, json!({}), "NoExecute", for_a_minute, "PodsPendingEviction: 1 pod needs"),
        (37, json!({}), "NoSchedule", json!([]), "OtherEffect"),
        (37, json!({}), "None", json!([]), prediction),
        (36, json!({}), "NoExecute", json!([]), ": "),
    ] {
        let mut fixture = using(tolerations).in_version(minor);
        fixture.edit(
            PODS,
            "p",
            json!({"spec": {"resourceClaims": [{"name": "c", "resourceClaimName": "c"}]}}),
        );
        fixture.put(RESOURCE_SLICES, "a", slice(1, "gpu", "None"));
        let taint = json!({"key": "repair", "effect": effect, "timeAdded": timestamp_at(0)});
        fixture.put(DEVICE_TAINT_RULES, "r", json!({"spec": {"deviceSelector": selector, "taint": taint}}));
        fixture.reconcile_until_idle();

        let condition = &fixture.read(DEVICE_TAINT_RULES, "r")["status"]["conditions"][0];
        let reported = format!("{}: {}", text(&condition["reason"]), text(&condition["message"]));
        assert!(reported.starts_with(expected), "{selector} {effect}: {reported}");
        let pod = fixture.read(PODS, "p");
        let is_evicted = pod.is_null() || pod["metadata"]["deletionTimestamp"].is_string();
        assert_eq!(is_evicted, expected.starts_with("Completed"), "{selector} {effect}");
    }
}
