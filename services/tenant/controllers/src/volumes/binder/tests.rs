use serde_json::{Value, json};

use super::*;
use crate::scene::{Scene, merged};

fn claim(spec: Value) -> Value {
    let usual = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "2Gi"}}});
    json!({"spec": merged(usual, spec), "status": {"phase": "Pending"}})
}
fn volume(spec: Value) -> Value {
    let usual = json!({"accessModes": ["ReadWriteOnce"], "capacity": {"storage": "2Gi"}});
    json!({"spec": merged(usual, spec), "status": {"phase": "Available"}})
}
/// The claim `c` and the volume `v`.
fn pair(claim_spec: Value, volume_spec: Value) -> Scene<Binder> {
    let mut scene = Scene::new(Binder::default());
    let late = json!({"provisioner": "example.com/p", "volumeBindingMode": "WaitForFirstConsumer"});
    scene.put(res::STORAGE_CLASSES, "late", late);
    scene.put(res::VOLUMES, "v", volume(volume_spec));
    scene.put(res::CLAIMS, "c", claim(claim_spec));
    scene
}
/// Their phases, once all is done.
fn phases(scene: &mut Scene<Binder>) -> String {
    scene.settle();
    let both = [scene.read(res::CLAIMS, "c"), scene.read(res::VOLUMES, "v")];
    both.each_ref().map(|one| one["status"]["phase"].as_str().unwrap_or("-")).join(" ")
}

#[test]
fn a_claim_gets_a_volume_that_fits_or_is_told_why_not() {
    let reserved = |name: &str| json!({"claimRef": {"namespace": "d", "name": name}});
    let (any, late, named) = (json!({}), json!({"storageClassName": "late"}), json!({"volumeName": "v"}));
    for (claim, volume, why_not) in [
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
        let mut scene = pair(claim.clone(), volume.clone());
        let wanted = if why_not.is_some() { "Pending Available" } else { "Bound Bound" };
        assert_eq!(phases(&mut scene), wanted, "{claim} and {volume}");
        assert!(why_not.is_none_or(|why| scene.events[0].contains(why)), "{:?}", scene.events);
    }
}

#[test]
fn the_smallest_volume_goes_first_and_to_one_claim_only() {
    let mut scene = pair(json!({}), json!({}));
    scene.put(res::VOLUMES, "large", volume(json!({"capacity": {"storage": "9Gi"}})));
    scene.put(res::CLAIMS, "rival", claim(json!({})));
    assert_eq!(scene.round_unseen(res::CLAIMS, "c"), "update persistentvolumes v");
    assert_eq!(scene.round_unseen(res::CLAIMS, "rival"), "update persistentvolumes large");
    scene.settle();
    assert_eq!(scene.read(res::CLAIMS, "rival")["status"]["capacity"]["storage"], "9Gi");
}

#[test]
fn a_binding_goes_on_after_a_failure_and_yields_to_a_conflict() {
    let mut scene = pair(json!({}), json!({}));
    scene.refuse("update", res::CLAIMS);
    for wanted in [
        "update persistentvolumes v",
        "update persistentvolumes/status v",
        "update persistentvolumeclaims c, failed 403",
        "update persistentvolumeclaims c",
        "update persistentvolumeclaims/status c",
        "",
    ] {
        assert_eq!(scene.round(res::CLAIMS, "c"), wanted);
    }
    let mut scene = pair(json!({}), json!({}));
    scene.edit_unseen(res::VOLUMES, "v", json!({"spec": {"claimRef": {"namespace": "d", "name": "other"}}}));
    assert_eq!(scene.round(res::CLAIMS, "c"), "update persistentvolumes v, failed 409");
    assert_eq!(phases(&mut scene), "Pending Available");
}

#[test]
fn a_waiting_claim_takes_a_new_default_class_and_is_provisioned_once_it_has_a_node() {
    let mut scene = pair(json!({}), json!({"volumeMode": "Block"}));
    scene.put(res::CLAIMS, "classless", claim(json!({"storageClassName": ""})));
    scene.settle();
    let annotated = |key: &str, value: &str| json!({"metadata": {"annotations": {key: value}}});
    scene.edit(res::STORAGE_CLASSES, "late", annotated(crate::volumes::IS_DEFAULT_CLASS, "true"));
    scene.settle();
    assert_eq!(scene.read(res::CLAIMS, "classless")["spec"]["storageClassName"], "");
    scene.put(res::PODS, "p", json!({"spec": {"volumes": [{"persistentVolumeClaim": {"claimName": "c"}}]}}));
    scene.settle();
    assert_eq!(scene.events.last().unwrap(), "WaitForPodScheduled: waiting for pod p to be scheduled");
    scene.edit(res::CLAIMS, "c", annotated(crate::volumes::SELECTED_NODE, "n1"));
    scene.settle();
    let annotations = &scene.read(res::CLAIMS, "c")["metadata"]["annotations"];
    assert_eq!(annotations[crate::volumes::STORAGE_PROVISIONER], "example.com/p");
}

#[test]
fn a_released_volume_is_reclaimed_by_its_policy_and_never_given_to_a_namesake() {
    for (policy, csi, wanted) in [
        ("Retain", json!(null), "Pending Released"),
        ("Delete", json!({"driver": "d"}), "Pending Released"),
        ("Delete", json!(null), "Pending Failed"),
        ("Recycle", json!(null), "Pending Failed"),
    ] {
        let mut scene = pair(json!({}), json!({"persistentVolumeReclaimPolicy": policy, "csi": csi}));
        scene.settle();
        scene.remove(res::CLAIMS, "c");
        scene.put(res::CLAIMS, "c", claim(json!({})));
        assert_eq!(phases(&mut scene), wanted, "{policy}");
        scene.edit(res::VOLUMES, "v", json!({"spec": {"claimRef": null}}));
        assert_eq!(phases(&mut scene), "Bound Bound", "the volume was freed manually");
    }
}

#[test]
fn a_claim_that_the_watch_has_not_shown_is_not_gone() {
    let uid = uuid::Uuid::from_u128(7).to_string();
    let mut scene = pair(json!({}), json!({"claimRef": {"namespace": "d", "name": "new", "uid": uid}}));
    scene.put_unseen(res::CLAIMS, "new", json!({"metadata": {"uid": uid}}));
    scene.refuse("get", res::CLAIMS);
    for wanted in ["verify, failed 403", "verify", "again in 5s"] {
        assert_eq!(scene.round_unseen(res::VOLUMES, "v"), wanted);
    }
}

#[test]
fn a_claim_is_lost_with_its_volume_and_found_with_it() {
    let mut scene = pair(json!({}), json!({}));
    scene.settle();
    scene.remove(res::VOLUMES, "v");
    assert_eq!(phases(&mut scene), "Lost -");
    assert_eq!(
        scene.events,
        ["ClaimLost: Bound claim has lost its PersistentVolume. Data on the volume is lost!"]
    );
    scene.put(res::VOLUMES, "v", volume(json!({})));
    assert_eq!(phases(&mut scene), "Bound Bound");
}

#[test]
fn a_volume_is_free_again_when_its_claim_has_taken_another() {
    let mut scene = pair(json!({}), json!({}));
    scene.round(res::CLAIMS, "c");
    scene.edit(res::CLAIMS, "c", json!({"spec": {"volumeName": "another"}}));
    assert_eq!(phases(&mut scene), "Pending Available");
    assert_eq!(scene.read(res::VOLUMES, "v")["spec"].get("claimRef"), None);
}
