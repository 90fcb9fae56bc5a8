use serde_json::json;

use super::*;
use crate::test_fixture::{ControllerFixture, timestamp_at};

fn setup() -> ControllerFixture<EphemeralVolumeController> {
    let mut fixture = ControllerFixture::new(EphemeralVolumeController::default());
    let template = json!({"metadata": {"labels": {"a": "b"}}, "spec": {"storageClassName": "fast"}});
    fixture.put(
        res::PODS,
        "p",
        json!({"spec": {"volumes": [{"name": "v", "ephemeral": {"volumeClaimTemplate": template}}]}}),
    );
    fixture
}

#[test]
fn creates_claim_once_and_reports_rejection() {
    let mut fixture = setup();
    fixture.reject_next("create", res::CLAIMS);
    for expected in ["create persistentvolumeclaims p-v, failed 403", "create persistentvolumeclaims p-v", ""]
    {
        assert_eq!(fixture.reconcile_without_sync(res::PODS, "p"), expected);
    }
    assert_eq!(fixture.events, ["FailedBinding: ephemeral volume v: create PVC p-v: refused"]);
    let claim = fixture.read(res::CLAIMS, "p-v");
    assert_eq!(claim["metadata"]["ownerReferences"], fixture.owner_references(res::PODS, "p"));
    assert_eq!([&claim["metadata"]["labels"]["a"], &claim["spec"]["storageClassName"]], ["b", "fast"]);
}

#[test]
fn does_not_adopt_unrelated_claim() {
    let mut fixture = setup();
    fixture.put_without_sync(res::CLAIMS, "p-v", json!({}));
    fixture.reconcile(res::PODS, "p");
    fixture.reconcile_until_idle();
    assert!(fixture.events[0].ends_with("PVC d/p-v was not created for pod d/p (pod is not owner)"));
    fixture.remove(res::CLAIMS, "p-v");
    fixture.reconcile_until_idle();
    assert_eq!(fixture.names(res::CLAIMS), ["p-v"]);
}

#[test]
fn terminating_pod_gets_no_claim() {
    let mut fixture = setup();
    fixture.edit(res::PODS, "p", json!({"metadata": {"deletionTimestamp": timestamp_at(0)}}));
    assert_eq!(fixture.reconcile(res::PODS, "p"), "");
}
