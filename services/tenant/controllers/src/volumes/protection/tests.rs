use serde_json::{Value, json};

use super::*;
use crate::test_fixture::{ControllerFixture, merged, timestamp_at};

fn deleting(finalizer: &str) -> Value {
    json!({"metadata": {"deletionTimestamp": timestamp_at(0), "finalizers": [finalizer]}})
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
        let mut fixture = ControllerFixture::new(StorageProtectionController::for_claims());
        let pod = json!({"metadata": {"deletionGracePeriodSeconds": grace}, "spec": {"nodeName": node, "volumes": [volume]}});
        fixture.put(res::PODS, "p", pod.clone());
        let owners = json!({"metadata": {"ownerReferences": is_owner.then(|| fixture.owner_references(res::PODS, "p"))}});
        fixture.put(res::CLAIMS, "p-v", merged(deleting("kubernetes.io/pvc-protection"), owners));
        fixture.reconcile_until_idle();
        assert_eq!(fixture.read(res::CLAIMS, "p-v").is_object(), stays, "{pod}");
    }
}

#[test]
fn a_volume_that_was_bound_meanwhile_stays() {
    let mut fixture = ControllerFixture::new(StorageProtectionController::for_volumes());
    fixture.put(res::VOLUMES, "v", deleting("kubernetes.io/pv-protection"));
    fixture.edit_without_sync(res::VOLUMES, "v", json!({"status": {"phase": "Bound"}}));
    assert_eq!(fixture.reconcile(res::VOLUMES, "v"), "update persistentvolumes v, failed 409");
    assert_eq!(fixture.reconcile(res::VOLUMES, "v"), "");
}

#[test]
fn keeps_attributes_class_while_a_claim_still_uses_it() {
    let mut fixture = ControllerFixture::new(StorageProtectionController::for_attributes_classes());
    fixture.put(res::ATTRIBUTES_CLASSES, "old", deleting("kubernetes.io/vac-protection"));
    fixture.reject_next("update", res::ATTRIBUTES_CLASSES);
    for current in ["old", "new"] {
        fixture.put(res::CLAIMS, "c", json!({"status": {"currentVolumeAttributesClassName": current}}));
        fixture.reconcile_until_idle();
        assert_eq!(fixture.read(res::ATTRIBUTES_CLASSES, "old").is_object(), current == "old");
    }
}
