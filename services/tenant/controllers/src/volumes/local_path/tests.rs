use serde_json::{Value, json};

use super::*;
use crate::test_fixture::{ControllerFixture, merged, timestamp_at};

const VOLUME: &str = "pvc-00000000-0000-0000-0000-000000000007";

/// Creates a claim for which the scheduler has selected the node `n1`.
fn scheduled(patch: Value) -> ControllerFixture<LocalPathProvisioner> {
    let mut fixture = ControllerFixture::new(LocalPathProvisioner::default());
    fixture.put(res::NODES, "n1", json!({"metadata": {"labels": {HOSTNAME: "host"}}}));
    fixture.put(
        res::STORAGE_CLASSES,
        STORAGE_CLASS,
        json!({"provisioner": PROVISIONER, "volumeBindingMode": "WaitForFirstConsumer"}),
    );
    let claim = json!({
        "metadata": {"uid": &VOLUME[4..], "annotations": {SELECTED_NODE: "n1", STORAGE_PROVISIONER: PROVISIONER}},
        "spec": {"storageClassName": STORAGE_CLASS, "accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}},
    });
    fixture.put(res::CLAIMS, "c", merged(claim, patch));
    fixture
}
fn released() -> ControllerFixture<LocalPathProvisioner> {
    let mut fixture = scheduled(json!({}));
    fixture.reconcile_until_idle();
    fixture.remove(res::CLAIMS, "c");
    fixture.edit(res::VOLUMES, VOLUME, json!({"status": {"phase": "Released"}}));
    fixture
}
/// Reconciles until idle. Returns the Node's request annotation for the volume, and whether the volume
/// exists.
fn removal(fixture: &mut ControllerFixture<LocalPathProvisioner>) -> (Value, bool) {
    fixture.reconcile_until_idle();
    let annotations = &fixture.read(res::NODES, "n1")["metadata"]["annotations"];
    (
        annotations[format!("{}{VOLUME}", reclaim::REQUEST_PREFIX)].clone(),
        !fixture.names(res::VOLUMES).is_empty(),
    )
}
fn set_removal_state(fixture: &mut ControllerFixture<LocalPathProvisioner>, state: &str) {
    fixture.edit(
        res::NODES,
        "n1",
        json!({"metadata": {"annotations": {format!("{}{VOLUME}", reclaim::REQUEST_PREFIX): state}}}),
    );
}

#[test]
fn provisions_supported_claim_once() {
    for (patch, summary, event) in [
        (json!({}), &*format!("create persistentvolumes {VOLUME}"), "ProvisioningSucceeded"),
        (json!({"spec": {"accessModes": ["ReadWriteMany"]}}), "", "only ReadWriteOnce"),
        (json!({"spec": {"dataSource": {"name": "x"}}}), "", "a data source is not supported"),
        (
            json!({
                "metadata": {"annotations": {IGNORE_DATA_SOURCE_ANNOTATION: "true"}},
                "spec": {"dataSource": {"name": "x"}},
            }),
            &*format!("create persistentvolumes {VOLUME}"),
            "ProvisioningSucceeded",
        ),
        (json!({"spec": {"storageClassName": "another"}}), "", ""),
        (
            json!({"metadata": {"annotations": {SELECTED_NODE: "gone"}}}),
            "update persistentvolumeclaims c",
            "",
        ),
    ] {
        let mut fixture = scheduled(patch);
        assert_eq!(fixture.reconcile_without_sync(res::CLAIMS, "c"), summary);
        assert!(fixture.events.concat().contains(event), "{:?}", fixture.events);
        assert_eq!(fixture.reconcile_without_sync(res::CLAIMS, "c"), "");
    }
}

#[test]
fn an_expansion_that_fails_half_way_is_finished() {
    let mut fixture = scheduled(json!({}));
    fixture.reconcile_until_idle();
    let grown = json!({"spec": {"volumeName": VOLUME, "resources": {"requests": {"storage": "3Gi"}}},
        "status": {"phase": "Bound", "capacity": {"storage": "1Gi"}}});
    fixture.edit(res::CLAIMS, "c", grown);
    fixture.reject_next("update", res::CLAIMS);
    fixture.reconcile_until_idle();
    assert_eq!(fixture.read(res::VOLUMES, VOLUME)["spec"]["capacity"]["storage"], "3Gi");
    assert_eq!(fixture.read(res::CLAIMS, "c")["status"]["capacity"]["storage"], "3Gi");
}

#[test]
fn deletes_volume_after_node_removes_directory() {
    let mut fixture = released();
    assert_eq!(removal(&mut fixture), (json!("delete"), true));
    set_removal_state(&mut fixture, "failed: busy");
    assert_eq!(fixture.reconcile(res::VOLUMES, VOLUME), "again in 60s");
    assert_eq!(fixture.events.last().unwrap(), "VolumeFailedDelete: node n1: failed: busy");
    fixture.advance(59);
    assert_eq!(fixture.reconcile(res::VOLUMES, VOLUME), "again in 1s");
    fixture.advance(1);
    fixture.reconcile(res::VOLUMES, VOLUME);
    assert_eq!(removal(&mut fixture), (json!("delete"), true));
    set_removal_state(&mut fixture, "deleted");
    assert_eq!(removal(&mut fixture), (Value::Null, false));
}

#[test]
fn deletion_does_not_wait_for_unresponsive_node() {
    let mut fixture = released();
    fixture.edit(res::VOLUMES, VOLUME, json!({"metadata": {"deletionTimestamp": timestamp_at(0)}}));
    assert_eq!(removal(&mut fixture), (json!("delete"), false), "the request stays");
    let mut fixture = released();
    fixture.reconcile_until_idle();
    fixture.remove(res::NODES, "n1");
    assert_eq!(removal(&mut fixture), (Value::Null, false));
}

#[test]
fn late_change_to_retain_keeps_the_data() {
    let retain = json!({"spec": {"persistentVolumeReclaimPolicy": "Retain"}});
    let mut fixture = released();
    fixture.edit_without_sync(res::VOLUMES, VOLUME, retain.clone());
    assert!(fixture.reconcile(res::VOLUMES, VOLUME).ends_with("failed 409"));
    assert_eq!(fixture.read(res::NODES, "n1")["metadata"].get("annotations"), None);
    let mut fixture = released();
    fixture.reconcile_until_idle();
    fixture.edit(res::VOLUMES, VOLUME, retain);
    assert_eq!(removal(&mut fixture), (Value::Null, true), "the request is withdrawn");
}

#[test]
fn a_released_volume_whose_claim_is_back_keeps_its_data() {
    for (bound_to, request) in [(VOLUME, Value::Null), ("", Value::Null), ("another", json!("delete"))] {
        let mut fixture = released();
        fixture.put(
            res::CLAIMS,
            "c",
            json!({"metadata": {"uid": &VOLUME[4..]}, "spec": {"volumeName": bound_to}}),
        );
        assert_eq!(removal(&mut fixture), (request, true), "{bound_to}");
        fixture.remove(res::CLAIMS, "c");
        assert_eq!(removal(&mut fixture), (json!("delete"), true));
    }
}
