use serde_json::{Value, json};

use super::*;
use crate::test_fixture::{ControllerFixture, merged};

const DEVICE: &str = "kubernetes.io/csi/d^h";
/// `printf hdn1 | sha256sum`
const ON_N1: &str = "csi-8e3bb36fda804646cae96ea9b03b4b77d9b692e45ea0ddda23cccc30a6b1c3fe";

/// Creates two nodes, and a pod with a volume on the first.
fn setup(access_mode: &str) -> ControllerFixture<AttachDetachController> {
    let mut fixture = ControllerFixture::new(AttachDetachController::default());
    for name in ["n1", "n2"] {
        let annotations = json!({"volumes.kubernetes.io/controller-managed-attach-detach": "true"});
        fixture.put(
            res::NODES,
            name,
            merged(ready("True"), json!({"metadata": {"annotations": annotations}})),
        );
    }
    fixture.put(res::CLAIMS, "c", json!({"spec": {"volumeName": "v"}}));
    let spec = json!({"accessModes": [access_mode], "csi": {"driver": "d", "volumeHandle": "h"},
        "claimRef": fixture.read(res::CLAIMS, "c")["metadata"]});
    fixture.put(res::VOLUMES, "v", json!({"spec": spec}));
    fixture.put(res::PODS, "p", pod("n1"));
    fixture
}
/// Creates a state in which the pod is deleted but its node still uses the volume.
fn still_mounted() -> ControllerFixture<AttachDetachController> {
    let mut fixture = setup("ReadWriteOnce");
    fixture.reconcile_until_idle();
    fixture.edit(res::ATTACHMENTS, ON_N1, json!({"status": {"attached": true}}));
    fixture.edit(res::NODES, "n1", in_use(&[DEVICE]));
    fixture.reconcile_until_idle();
    fixture.remove(res::PODS, "p");
    fixture
}
fn pod(node: &str) -> Value {
    json!({"spec": {"nodeName": node, "volumes": [{"persistentVolumeClaim": {"claimName": "c"}}]}})
}
fn ready(status: &str) -> Value {
    json!({"status": {"conditions": [{"type": "Ready", "status": status}]}})
}
fn in_use(devices: &[&str]) -> Value {
    json!({"status": {"volumesInUse": devices}})
}
fn reconcile_device(fixture: &mut ControllerFixture<AttachDetachController>) -> String {
    fixture.reconcile_without_sync(res::ATTACHMENTS, &format!("/{DEVICE}")).replace(ON_N1, "n1")
}
fn attachments(fixture: &mut ControllerFixture<AttachDetachController>) -> usize {
    fixture.reconcile_until_idle();
    fixture.names(res::ATTACHMENTS).len()
}

#[test]
fn a_node_lists_a_volume_once_the_attacher_has_attached_it() {
    let mut fixture = setup("ReadWriteOnce");
    assert_eq!(reconcile_device(&mut fixture), "create volumeattachments n1");
    assert_eq!(reconcile_device(&mut fixture), "");
    for status in [json!({"attachError": {"message": "no slot"}}), json!({"attached": true})] {
        assert_eq!(fixture.read(res::NODES, "n1")["status"].get("volumesAttached"), None);
        fixture.edit(res::ATTACHMENTS, ON_N1, json!({"status": status}));
        fixture.reconcile_until_idle();
    }
    assert_eq!(fixture.read(res::NODES, "n1")["status"]["volumesAttached"][0]["name"], DEVICE);
    let failed = "FailedAttachVolume: AttachVolume.Attach failed for volume \"v\" : no slot";
    assert_eq!(
        fixture.events,
        [failed, "SuccessfulAttachVolume: AttachVolume.Attach succeeded for volume \"v\" "]
    );
}

#[test]
fn does_not_attach_unless_required() {
    for (resource, name, object) in [
        (res::CSI_DRIVERS, "d", json!({"spec": {"attachRequired": false}})),
        (res::NODES, "n1", ready("True")),
        (res::PODS, "p", merged(pod("n1"), json!({"status": {"phase": "Succeeded"}}))),
        (res::CLAIMS, "c", json!({"spec": {"volumeName": "another"}})),
    ] {
        let mut fixture = setup("ReadWriteOnce");
        fixture.put(resource, name, object);
        assert_eq!(attachments(&mut fixture), 0, "{name}");
    }
}

#[test]
fn only_a_shared_volume_is_on_two_nodes() {
    for (mode, expected) in [("ReadWriteOnce", 1), ("ReadWriteMany", 2)] {
        let mut fixture = setup(mode);
        fixture.put(res::PODS, "q", pod("n2"));
        assert_eq!(attachments(&mut fixture), expected);
        assert_eq!(fixture.events.concat().contains("Volume is already used by pod(s) p"), expected == 1);
    }
}

#[test]
fn a_volume_moves_when_it_is_unmounted_and_detached() {
    let mut fixture = still_mounted();
    fixture.edit(res::ATTACHMENTS, ON_N1, json!({"metadata": {"finalizers": ["attacher"]}}));
    fixture.put(res::PODS, "q", pod("n2"));
    fixture.edit(res::NODES, "n1", in_use(&[]));
    fixture.edit_without_sync(res::NODES, "n1", in_use(&[DEVICE]));
    assert!(reconcile_device(&mut fixture).ends_with("failed 409"), "the kubelet is using the volume again");
    fixture.edit(res::NODES, "n1", in_use(&[]));
    fixture.reject_next("delete", res::ATTACHMENTS);
    assert_eq!(attachments(&mut fixture), 1, "the driver has not detached it yet");
    assert!(fixture.read(res::ATTACHMENTS, ON_N1)["metadata"]["deletionTimestamp"].is_string());
    assert_eq!(fixture.read(res::NODES, "n1")["status"]["volumesAttached"], json!([]));
    fixture.remove(res::ATTACHMENTS, ON_N1);
    assert_eq!(attachments(&mut fixture), 1);
    assert_ne!(fixture.names(res::ATTACHMENTS), [ON_N1]);
}

#[test]
fn force_detaches_mounted_volume_only_from_failed_node() {
    const DETACH: &str = "update nodes/status n1, delete volumeattachments n1";
    let out_of_service = json!({"spec": {"taints": [{"key": "node.kubernetes.io/out-of-service"}]}});
    for (node, rounds) in [
        (ready("True"), ["", "", ""]),
        (ready("Unknown"), ["again in 360s", "again in 1s", DETACH]),
        (out_of_service, [DETACH, "", ""]),
    ] {
        let mut fixture = still_mounted();
        fixture.edit(res::NODES, "n1", node);
        for (seconds, expected) in [0, 359, 1].into_iter().zip(rounds) {
            fixture.advance(seconds);
            assert_eq!(reconcile_device(&mut fixture), expected);
        }
    }
}
