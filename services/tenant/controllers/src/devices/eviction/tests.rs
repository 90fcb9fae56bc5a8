use super::*;
use crate::catalog::res::{PODS, RESOURCE_CLAIMS, RESOURCE_SLICES};
use crate::scene::{Scene, at};

const EVICTED: &str = "patch pods/status p, delete pods p";

/// The pod `p` has the device `gpu` through the claim `c`.
fn using(tolerations: Value) -> Scene<DeviceTaintEviction> {
    let mut scene = Scene::new(DeviceTaintEviction::default());
    scene.put(PODS, "p", json!({"spec": {"nodeName": "n"}}));
    let user = json!({"resource": "pods", "name": "p", "uid": scene.read(PODS, "p")["metadata"]["uid"]});
    let result = json!({"driver": "x.io", "pool": "n", "device": "gpu", "tolerations": tolerations});
    let status = json!({"reservedFor": [user], "allocation": {"devices": {"results": [result]}}});
    scene.put(RESOURCE_CLAIMS, "c", json!({"status": status}));
    scene
}
fn slice(generation: i64, device: &str, effect: &str) -> Value {
    let device = json!({"name": device, "taints": [{"key": "hot", "effect": effect, "timeAdded": at(0)}]});
    json!({"spec": {"driver": "x.io", "pool": {"name": "n", "generation": generation}, "devices": [device]}})
}

#[test]
fn a_pod_stays_as_long_as_its_claim_tolerates() {
    let tolerating =
        |seconds: Option<u64>| json!([{"key": "hot", "operator": "Exists", "tolerationSeconds": seconds}]);
    let hot = || slice(1, "gpu", "NoExecute");
    for (slices, tolerations, after, wanted) in [
        (vec![hot()], json!([]), 0, EVICTED),
        (vec![slice(1, "gpu", "NoSchedule")], json!([]), 0, ""),
        (vec![slice(1, "other", "NoExecute")], json!([]), 0, ""),
        (vec![hot(), slice(2, "gpu", "None")], json!([]), 0, ""),
        (vec![hot()], tolerating(None), 9999, ""),
        (vec![hot()], tolerating(Some(60)), 59, "again in 1s"),
        (vec![hot()], tolerating(Some(60)), 60, EVICTED),
    ] {
        let mut scene = using(tolerations.clone());
        slices
            .iter()
            .zip(["a", "b"])
            .for_each(|(slice, name)| scene.put(RESOURCE_SLICES, name, slice.clone()));
        scene.advance(after);
        assert_eq!(scene.round(RESOURCE_CLAIMS, "c"), wanted, "{slices:?} {tolerations}");
    }
}

#[test]
fn an_eviction_goes_on_where_it_failed_and_happens_once() {
    let mut scene = using(json!([]));
    scene.put(RESOURCE_SLICES, "a", slice(1, "gpu", "NoExecute"));
    scene.refuse("delete", PODS);
    assert_eq!(scene.round(RESOURCE_CLAIMS, "c"), format!("{EVICTED}, failed 403"));
    assert_eq!(scene.round_unseen(RESOURCE_CLAIMS, "c"), "delete pods p");
    assert_eq!(scene.round_unseen(RESOURCE_CLAIMS, "c"), "");
    scene.remove(RESOURCE_SLICES, "a");
    assert!(scene.controller.slices.is_empty());
}
