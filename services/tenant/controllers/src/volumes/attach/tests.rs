use serde_json::{Value, json};

use super::*;
use crate::scene::{Scene, merged};

const DEVICE: &str = "kubernetes.io/csi/d^h";
/// `printf hdn1 | sha256sum`
const ON_N1: &str = "csi-8e3bb36fda804646cae96ea9b03b4b77d9b692e45ea0ddda23cccc30a6b1c3fe";

/// Two nodes, and on the first a pod with a volume.
fn scene(access_mode: &str) -> Scene<AttachDetach> {
    let mut scene = Scene::new(AttachDetach::default());
    for name in ["n1", "n2"] {
        let annotations = json!({"volumes.kubernetes.io/controller-managed-attach-detach": "true"});
        scene.put(res::NODES, name, merged(ready("True"), json!({"metadata": {"annotations": annotations}})));
    }
    scene.put(res::CLAIMS, "c", json!({"spec": {"volumeName": "v"}}));
    let spec = json!({"accessModes": [access_mode], "csi": {"driver": "d", "volumeHandle": "h"},
        "claimRef": scene.read(res::CLAIMS, "c")["metadata"]});
    scene.put(res::VOLUMES, "v", json!({"spec": spec}));
    scene.put(res::PODS, "p", pod("n1"));
    scene
}
/// The pod has gone, and its node still uses the volume.
fn still_mounted() -> Scene<AttachDetach> {
    let mut scene = scene("ReadWriteOnce");
    scene.settle();
    scene.edit(res::ATTACHMENTS, ON_N1, json!({"status": {"attached": true}}));
    scene.edit(res::NODES, "n1", in_use(&[DEVICE]));
    scene.settle();
    scene.remove(res::PODS, "p");
    scene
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
fn round(scene: &mut Scene<AttachDetach>) -> String {
    scene.round_unseen(res::ATTACHMENTS, &format!("/{DEVICE}")).replace(ON_N1, "n1")
}
fn attachments(scene: &mut Scene<AttachDetach>) -> usize {
    scene.settle();
    scene.names(res::ATTACHMENTS).len()
}

#[test]
fn a_node_lists_a_volume_once_the_attacher_has_attached_it() {
    let mut scene = scene("ReadWriteOnce");
    assert_eq!(round(&mut scene), "create volumeattachments n1");
    assert_eq!(round(&mut scene), "");
    for status in [json!({"attachError": {"message": "no slot"}}), json!({"attached": true})] {
        assert_eq!(scene.read(res::NODES, "n1")["status"].get("volumesAttached"), None);
        scene.edit(res::ATTACHMENTS, ON_N1, json!({"status": status}));
        scene.settle();
    }
    assert_eq!(scene.read(res::NODES, "n1")["status"]["volumesAttached"][0]["name"], DEVICE);
    let failed = "FailedAttachVolume: AttachVolume.Attach failed for volume \"v\" : no slot";
    assert_eq!(
        scene.events,
        [failed, "SuccessfulAttachVolume: AttachVolume.Attach succeeded for volume \"v\" "]
    );
}

#[test]
fn nothing_is_attached_that_need_not_be() {
    for (of, name, object) in [
        (res::CSI_DRIVERS, "d", json!({"spec": {"attachRequired": false}})),
        (res::NODES, "n1", ready("True")),
        (res::PODS, "p", merged(pod("n1"), json!({"status": {"phase": "Succeeded"}}))),
        (res::CLAIMS, "c", json!({"spec": {"volumeName": "another"}})),
    ] {
        let mut scene = scene("ReadWriteOnce");
        scene.put(of, name, object);
        assert_eq!(attachments(&mut scene), 0, "{name}");
    }
}

#[test]
fn only_a_shared_volume_is_on_two_nodes() {
    for (mode, wanted) in [("ReadWriteOnce", 1), ("ReadWriteMany", 2)] {
        let mut scene = scene(mode);
        scene.put(res::PODS, "q", pod("n2"));
        assert_eq!(attachments(&mut scene), wanted);
        assert_eq!(scene.events.concat().contains("Volume is already used by pod(s) p"), wanted == 1);
    }
}

#[test]
fn a_volume_moves_when_it_is_unmounted_and_detached() {
    let mut scene = still_mounted();
    scene.edit(res::ATTACHMENTS, ON_N1, json!({"metadata": {"finalizers": ["attacher"]}}));
    scene.put(res::PODS, "q", pod("n2"));
    scene.edit(res::NODES, "n1", in_use(&[]));
    scene.edit_unseen(res::NODES, "n1", in_use(&[DEVICE]));
    assert!(round(&mut scene).ends_with("failed 409"), "the kubelet is using the volume again");
    scene.edit(res::NODES, "n1", in_use(&[]));
    scene.refuse("delete", res::ATTACHMENTS);
    assert_eq!(attachments(&mut scene), 1, "the driver has not detached it yet");
    assert!(scene.read(res::ATTACHMENTS, ON_N1)["metadata"]["deletionTimestamp"].is_string());
    assert_eq!(scene.read(res::NODES, "n1")["status"]["volumesAttached"], json!([]));
    scene.remove(res::ATTACHMENTS, ON_N1);
    assert_eq!(attachments(&mut scene), 1);
    assert_ne!(scene.names(res::ATTACHMENTS), [ON_N1]);
}

#[test]
fn a_mounted_volume_is_taken_only_from_a_node_that_is_down() {
    const DETACH: &str = "update nodes/status n1, delete volumeattachments n1";
    let out_of_service = json!({"spec": {"taints": [{"key": "node.kubernetes.io/out-of-service"}]}});
    for (node, rounds) in [
        (ready("True"), ["", "", ""]),
        (ready("Unknown"), ["again in 360s", "again in 1s", DETACH]),
        (out_of_service, [DETACH, "", ""]),
    ] {
        let mut scene = still_mounted();
        scene.edit(res::NODES, "n1", node);
        for (seconds, wanted) in [0, 359, 1].into_iter().zip(rounds) {
            scene.advance(seconds);
            assert_eq!(round(&mut scene), wanted);
        }
    }
}
