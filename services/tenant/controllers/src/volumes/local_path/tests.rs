use serde_json::{Value, json};

use super::*;
use crate::scene::{Scene, at, merged};

const VOLUME: &str = "pvc-00000000-0000-0000-0000-000000000007";

/// A claim for which the scheduler has chosen the node `n1`.
fn scheduled(patch: Value) -> Scene<LocalPath> {
    let mut scene = Scene::new(LocalPath::default());
    scene.put(res::NODES, "n1", json!({"metadata": {"labels": {HOSTNAME: "host"}}}));
    scene.put(
        res::STORAGE_CLASSES,
        CLASS,
        json!({"provisioner": PROVISIONER, "volumeBindingMode": "WaitForFirstConsumer"}),
    );
    let claim = json!({
        "metadata": {"uid": &VOLUME[4..], "annotations": {SELECTED_NODE: "n1", STORAGE_PROVISIONER: PROVISIONER}},
        "spec": {"storageClassName": CLASS, "accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}},
    });
    scene.put(res::CLAIMS, "c", merged(claim, patch));
    scene
}
fn released() -> Scene<LocalPath> {
    let mut scene = scheduled(json!({}));
    scene.settle();
    scene.remove(res::CLAIMS, "c");
    scene.edit(res::VOLUMES, VOLUME, json!({"status": {"phase": "Released"}}));
    scene
}
/// What the Node says of the volume once all is done, and whether the volume exists.
fn removal(scene: &mut Scene<LocalPath>) -> (Value, bool) {
    scene.settle();
    let annotations = &scene.read(res::NODES, "n1")["metadata"]["annotations"];
    (annotations[format!("{}{VOLUME}", reclaim::REQUEST)].clone(), !scene.names(res::VOLUMES).is_empty())
}
fn node_says(scene: &mut Scene<LocalPath>, state: &str) {
    scene.edit(
        res::NODES,
        "n1",
        json!({"metadata": {"annotations": {format!("{}{VOLUME}", reclaim::REQUEST): state}}}),
    );
}

#[test]
fn the_class_is_made_for_a_claim_that_has_nothing_else() {
    // The claim's class, what else there is, and whether the class is made as the default.
    for (class, besides, is_default) in [
        (None, None, Some("true")),
        (Some(CLASS), Some(res::STORAGE_CLASSES), Some("false")),
        (Some(""), None, None),
        (None, Some(res::STORAGE_CLASSES), None),
        (None, Some(res::VOLUMES), None),
    ] {
        let mut scene = Scene::new(LocalPath::default());
        scene.put(res::CLAIMS, "c", json!({"spec": {"storageClassName": class}}));
        besides.into_iter().for_each(|of| scene.put(of, "own", json!({})));
        scene.advance(2);
        assert_eq!(scene.round(res::CLAIMS, "c"), if is_default.is_some() { "again in 1s" } else { "" });
        scene.advance(1);
        scene.round(res::CLAIMS, "c");
        let made = scene.read(res::STORAGE_CLASSES, CLASS);
        assert_eq!(made["metadata"]["annotations"][IS_DEFAULT_CLASS].as_str(), is_default, "{class:?}");
    }
}

#[test]
fn a_claim_is_provisioned_once_if_a_directory_will_do() {
    for (patch, round, event) in [
        (json!({}), &*format!("create persistentvolumes {VOLUME}"), "ProvisioningSucceeded"),
        (json!({"spec": {"accessModes": ["ReadWriteMany"]}}), "", "only ReadWriteOnce"),
        (json!({"spec": {"dataSource": {"name": "x"}}}), "", "a data source is not supported"),
        (json!({"spec": {"storageClassName": "another"}}), "", ""),
        (
            json!({"metadata": {"annotations": {SELECTED_NODE: "gone"}}}),
            "update persistentvolumeclaims c",
            "",
        ),
    ] {
        let mut scene = scheduled(patch);
        assert_eq!(scene.round_unseen(res::CLAIMS, "c"), round);
        assert!(scene.events.concat().contains(event), "{:?}", scene.events);
        assert_eq!(scene.round_unseen(res::CLAIMS, "c"), "");
    }
}

#[test]
fn an_expansion_that_fails_half_way_is_finished() {
    let mut scene = scheduled(json!({}));
    scene.settle();
    let grown = json!({"spec": {"volumeName": VOLUME, "resources": {"requests": {"storage": "3Gi"}}},
        "status": {"phase": "Bound", "capacity": {"storage": "1Gi"}}});
    scene.edit(res::CLAIMS, "c", grown);
    scene.refuse("update", res::CLAIMS);
    scene.settle();
    assert_eq!(scene.read(res::VOLUMES, VOLUME)["spec"]["capacity"]["storage"], "3Gi");
    assert_eq!(scene.read(res::CLAIMS, "c")["status"]["capacity"]["storage"], "3Gi");
}

#[test]
fn a_volume_goes_when_its_node_has_removed_the_directory() {
    let mut scene = released();
    assert_eq!(removal(&mut scene), (json!("delete"), true));
    node_says(&mut scene, "failed: busy");
    assert_eq!(scene.round(res::VOLUMES, VOLUME), "again in 60s");
    assert_eq!(scene.events.last().unwrap(), "VolumeFailedDelete: node n1: failed: busy");
    scene.advance(59);
    assert_eq!(scene.round(res::VOLUMES, VOLUME), "again in 1s");
    scene.advance(1);
    scene.round(res::VOLUMES, VOLUME);
    assert_eq!(removal(&mut scene), (json!("delete"), true));
    node_says(&mut scene, "deleted");
    assert_eq!(removal(&mut scene), (Value::Null, false));
}

#[test]
fn nobody_waits_for_a_node_that_does_not_answer() {
    let mut scene = released();
    scene.edit(res::VOLUMES, VOLUME, json!({"metadata": {"deletionTimestamp": at(0)}}));
    assert_eq!(removal(&mut scene), (json!("delete"), false), "the request stays");
    let mut scene = released();
    scene.settle();
    scene.remove(res::NODES, "n1");
    assert_eq!(removal(&mut scene), (Value::Null, false));
}

#[test]
fn retain_saves_the_data_at_the_last_moment() {
    let retain = json!({"spec": {"persistentVolumeReclaimPolicy": "Retain"}});
    let mut scene = released();
    scene.edit_unseen(res::VOLUMES, VOLUME, retain.clone());
    assert!(scene.round(res::VOLUMES, VOLUME).ends_with("failed 409"));
    assert_eq!(scene.read(res::NODES, "n1")["metadata"].get("annotations"), None);
    let mut scene = released();
    scene.settle();
    scene.edit(res::VOLUMES, VOLUME, retain);
    assert_eq!(removal(&mut scene), (Value::Null, true), "the request is withdrawn");
}

#[test]
fn a_released_volume_whose_claim_is_back_keeps_its_data() {
    for (bound_to, request) in [(VOLUME, Value::Null), ("", Value::Null), ("another", json!("delete"))] {
        let mut scene = released();
        scene.put(
            res::CLAIMS,
            "c",
            json!({"metadata": {"uid": &VOLUME[4..]}, "spec": {"volumeName": bound_to}}),
        );
        assert_eq!(removal(&mut scene), (request, true), "{bound_to}");
        scene.remove(res::CLAIMS, "c");
        assert_eq!(removal(&mut scene), (json!("delete"), true));
    }
}
