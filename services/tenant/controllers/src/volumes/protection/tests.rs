use serde_json::{Value, json};

use super::*;
use crate::scene::{Scene, at, merged};

fn deleting(finalizer: &str) -> Value {
    json!({"metadata": {"deletionTimestamp": at(0), "finalizers": [finalizer]}})
}

#[test]
fn a_claim_stays_for_pods_that_may_have_mounted_it() {
    let named = json!({"persistentVolumeClaim": {"claimName": "p-v"}});
    let ephemeral = json!({"name": "v", "ephemeral": {"volumeClaimTemplate": {}}});
    for (volume, node, is_owner, grace, stays) in [
        (&named, "n1", false, 0, true),
        (&named, "", false, 30, false),
        (&ephemeral, "n1", true, 30, true),
        (&ephemeral, "n1", true, 0, false),
        (&ephemeral, "n1", false, 30, false),
    ] {
        let mut scene = Scene::new(Protection::of_claims());
        let pod = json!({"metadata": {"deletionGracePeriodSeconds": grace}, "spec": {"nodeName": node, "volumes": [volume]}});
        scene.put(res::PODS, "p", pod.clone());
        let owners =
            json!({"metadata": {"ownerReferences": is_owner.then(|| scene.owned_by(res::PODS, "p"))}});
        scene.put(res::CLAIMS, "p-v", merged(deleting("kubernetes.io/pvc-protection"), owners));
        scene.settle();
        assert_eq!(scene.read(res::CLAIMS, "p-v").is_object(), stays, "{pod}");
    }
}

#[test]
fn a_volume_that_was_bound_meanwhile_stays() {
    let mut scene = Scene::new(Protection::of_volumes());
    scene.put(res::VOLUMES, "v", deleting("kubernetes.io/pv-protection"));
    scene.edit_unseen(res::VOLUMES, "v", json!({"status": {"phase": "Bound"}}));
    assert_eq!(scene.round(res::VOLUMES, "v"), "update persistentvolumes v, failed 409");
    assert_eq!(scene.round(res::VOLUMES, "v"), "");
}

#[test]
fn an_attributes_class_stays_until_no_claim_is_on_its_way_from_it() {
    let mut scene = Scene::new(Protection::of_attributes_classes());
    scene.put(res::ATTRIBUTES_CLASSES, "old", deleting("kubernetes.io/vac-protection"));
    scene.refuse("update", res::ATTRIBUTES_CLASSES);
    for current in ["old", "new"] {
        scene.put(res::CLAIMS, "c", json!({"status": {"currentVolumeAttributesClassName": current}}));
        scene.settle();
        assert_eq!(scene.read(res::ATTRIBUTES_CLASSES, "old").is_object(), current == "old");
    }
}
