use serde_json::{Value, json};

use super::*;
use crate::test_fixture::{ControllerFixture, merged};

fn claim(spec: Value) -> Value {
    let defaults = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "2Gi"}}});
    json!({"spec": merged(defaults, spec), "status": {"phase": "Pending"}})
}
fn volume(spec: Value) -> Value {
    let defaults = json!({"accessModes": ["ReadWriteOnce"], "capacity": {"storage": "2Gi"}});
    json!({"spec": merged(defaults, spec), "status": {"phase": "Available"}})
}
/// Creates the claim `c` and the volume `v`.
fn pair(claim_spec: Value, volume_spec: Value) -> ControllerFixture<PersistentVolumeBinder> {
    let mut fixture = ControllerFixture::new(PersistentVolumeBinder::default());
    let late = json!({"provisioner": "example.com/p", "volumeBindingMode": "WaitForFirstConsumer"});
    fixture.put(res::STORAGE_CLASSES, "late", late);
    fixture.put(res::VOLUMES, "v", volume(volume_spec));
    fixture.put(res::CLAIMS, "c", claim(claim_spec));
    fixture
}
/// Reconciles until idle and returns the phases of the claim and the volume.
fn phases(fixture: &mut ControllerFixture<PersistentVolumeBinder>) -> String {
    fixture.reconcile_until_idle();
    let both = [fixture.read(res::CLAIMS, "c"), fixture.read(res::VOLUMES, "v")];
    both.each_ref().map(|item| item["status"]["phase"].as_str().unwrap_or("-")).join(" ")
}

#[test]
fn binds_matching_volume_or_reports_mismatch() {
    let reserved = |name: &str| json!({"claimRef": {"namespace": "d", "name": name}});
    let any = json!({});
    let late = json!({"storageClassName": "late"});
    let named = json!({"volumeName": "v"});

    for (claim, volume, mismatch) in [
        (&any, &any, None),
        (
            &any,
            &json!({"capacity": {"storage": "2G"}}),
            Some("FailedBinding: no persistent volumes available"),
        ),
        (&json!({"selector": {"matchLabels": {"a": "b"}}}), &any, Some("FailedBinding")),
        (&any, &reserved("other"), Some("FailedBinding")),
        (&late, &late, Some("WaitForFirstConsumer")),
        (&late, &reserved("c"), None),
        (&json!({"storageClassName": "x"}), &any, Some("storageclass.storage.k8s.io \"x\" not found")),
        (&named, &any, None),
        (&named, &late, Some("storageClassName does not match")),
        (&named, &json!({"volumeMode": "Block"}), Some("incompatible volumeMode")),
        (&named, &json!({"accessModes": ["ReadOnlyMany"]}), Some("incompatible accessMode")),
        (
            &named,
            &json!({"volumeAttributesClassName": "x"}),
            Some("volumeAttributesClassName does not match"),
        ),
        (&named, &reserved("other"), Some("already bound to a different claim")),
    ] {
        let mut fixture = pair(claim.clone(), volume.clone());
        let expected = if mismatch.is_some() { "Pending Available" } else { "Bound Bound" };
        assert_eq!(phases(&mut fixture), expected, "{claim} and {volume}");
        assert!(mismatch.is_none_or(|message| fixture.events[0].contains(message)), "{:?}", fixture.events);
    }
}

#[test]
fn binds_smallest_volume_and_to_one_claim_only() {
    let mut fixture = pair(json!({}), json!({}));
    fixture.put(res::VOLUMES, "large", volume(json!({"capacity": {"storage": "9Gi"}})));
    fixture.put(res::CLAIMS, "rival", claim(json!({})));
    assert_eq!(fixture.reconcile_without_sync(res::CLAIMS, "c"), "update persistentvolumes v");
    assert_eq!(fixture.reconcile_without_sync(res::CLAIMS, "rival"), "update persistentvolumes large");
    fixture.reconcile_until_idle();
    assert_eq!(fixture.read(res::CLAIMS, "rival")["status"]["capacity"]["storage"], "9Gi");
}

#[test]
fn binding_resumes_after_failure_and_stops_on_conflict() {
    let mut fixture = pair(json!({}), json!({}));
    fixture.reject_next("update", res::CLAIMS);
    for expected in [
        "update persistentvolumes v",
        "update persistentvolumes/status v",
        "update persistentvolumeclaims c, failed 403",
        "update persistentvolumeclaims c",
        "update persistentvolumeclaims/status c",
        "",
    ] {
        assert_eq!(fixture.reconcile(res::CLAIMS, "c"), expected);
    }
    let mut fixture = pair(json!({}), json!({}));
    fixture.edit_without_sync(
        res::VOLUMES,
        "v",
        json!({"spec": {"claimRef": {"namespace": "d", "name": "other"}}}),
    );
    assert_eq!(fixture.reconcile(res::CLAIMS, "c"), "update persistentvolumes v, failed 409");
    assert_eq!(phases(&mut fixture), "Pending Available");
}

#[test]
fn a_waiting_claim_takes_a_new_default_class_and_is_provisioned_once_it_has_a_node() {
    let mut fixture = pair(json!({}), json!({"volumeMode": "Block"}));
    fixture.put(res::CLAIMS, "classless", claim(json!({"storageClassName": ""})));
    fixture.reconcile_until_idle();
    let annotated = |key: &str, value: &str| json!({"metadata": {"annotations": {key: value}}});
    fixture.edit(res::STORAGE_CLASSES, "late", annotated(crate::volumes::IS_DEFAULT_CLASS, "true"));
    fixture.reconcile_until_idle();
    assert_eq!(fixture.read(res::CLAIMS, "classless")["spec"]["storageClassName"], "");
    fixture.put(
        res::PODS,
        "p",
        json!({"spec": {"volumes": [{"persistentVolumeClaim": {"claimName": "c"}}]}}),
    );
    fixture.reconcile_until_idle();
    assert_eq!(fixture.events.last().unwrap(), "WaitForPodScheduled: waiting for pod p to be scheduled");
    fixture.edit(res::CLAIMS, "c", annotated(crate::volumes::SELECTED_NODE, "n1"));
    fixture.reconcile_until_idle();
    let annotations = &fixture.read(res::CLAIMS, "c")["metadata"]["annotations"];
    assert_eq!(annotations[crate::volumes::STORAGE_PROVISIONER], "example.com/p");
}

/// Covers CVE-2020-8555: upstream's in-tree provisioners sent requests to an address in the class's parameters.
#[test]
fn in_tree_provisioners_are_refused() {
    for plugin in ["glusterfs", "quobyte", "scaleio", "storageos"] {
        let mut fixture = pair(json!({"storageClassName": "remote"}), json!({}));
        let provisioner = format!("kubernetes.io/{plugin}");
        let class = json!({"provisioner": provisioner, "parameters": {"resturl": "http://169.254.169.254/"}});
        fixture.put(res::STORAGE_CLASSES, "remote", class);
        assert_eq!(phases(&mut fixture), "Pending Available");
        let expected = format!("ProvisioningFailed: no volume plugin matched name: {provisioner}");
        assert!(fixture.events.contains(&expected), "{:?}", fixture.events);
    }
}

#[test]
fn released_volume_follows_reclaim_policy_and_is_not_rebound_to_recreated_claim() {
    for (policy, csi, expected) in [
        ("Retain", json!(null), "Pending Released"),
        ("Delete", json!({"driver": "d"}), "Pending Released"),
        ("Delete", json!(null), "Pending Failed"),
        ("Recycle", json!(null), "Pending Failed"),
    ] {
        let mut fixture = pair(json!({}), json!({"persistentVolumeReclaimPolicy": policy, "csi": csi}));
        fixture.reconcile_until_idle();
        fixture.remove(res::CLAIMS, "c");
        fixture.put(res::CLAIMS, "c", claim(json!({})));
        assert_eq!(phases(&mut fixture), expected, "{policy}");
        fixture.edit(res::VOLUMES, "v", json!({"spec": {"claimRef": null}}));
        assert_eq!(phases(&mut fixture), "Bound Bound", "the volume was freed manually");
    }
}

#[test]
fn uncached_claim_is_not_treated_as_deleted() {
    let uid = uuid::Uuid::from_u128(7).to_string();
    let mut fixture = pair(json!({}), json!({"claimRef": {"namespace": "d", "name": "new", "uid": uid}}));
    fixture.put_without_sync(res::CLAIMS, "new", json!({"metadata": {"uid": uid}}));
    fixture.reject_next("get", res::CLAIMS);
    for expected in ["verify, failed 403", "verify", "again in 5s"] {
        assert_eq!(fixture.reconcile_without_sync(res::VOLUMES, "v"), expected);
    }
}

#[test]
fn claim_is_lost_without_its_volume_and_recovers_with_it() {
    let mut fixture = pair(json!({}), json!({}));
    fixture.reconcile_until_idle();
    fixture.remove(res::VOLUMES, "v");
    assert_eq!(phases(&mut fixture), "Lost -");
    assert_eq!(
        fixture.events,
        ["ClaimLost: Bound claim has lost its PersistentVolume. Data on the volume is lost!"]
    );
    fixture.put(res::VOLUMES, "v", volume(json!({})));
    assert_eq!(phases(&mut fixture), "Bound Bound");
}

#[test]
fn a_lost_claim_is_pending_again_without_its_annotation() {
    let annotated = |value: Value| json!({"metadata": {"annotations": {BIND_COMPLETED: value}}});
    let mut fixture = pair(json!({"storageClassName": "late"}), json!({}));
    fixture.edit(res::CLAIMS, "c", annotated(json!("yes")));
    assert_eq!(phases(&mut fixture), "Lost Available");

    fixture.edit(res::CLAIMS, "c", annotated(Value::Null));
    assert_eq!(phases(&mut fixture), "Pending Available");
}

#[test]
fn a_volume_is_free_again_when_its_claim_has_taken_another() {
    let mut fixture = pair(json!({}), json!({}));
    fixture.reconcile(res::CLAIMS, "c");
    fixture.edit(res::CLAIMS, "c", json!({"spec": {"volumeName": "another"}}));
    assert_eq!(phases(&mut fixture), "Pending Available");
    assert_eq!(fixture.read(res::VOLUMES, "v")["spec"].get("claimRef"), None);
}
