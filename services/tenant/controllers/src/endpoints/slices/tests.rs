use super::*;
use crate::catalog::res::{PODS, SERVICES, SLICES};
use crate::endpoints::fixtures::service;
use crate::test_fixture::timestamp_at;

#[test]
fn a_change_of_one_pod_rewrites_one_slice() {
    let mut fixture = service(EndpointSliceController::default(), 101);
    assert_eq!(
        fixture.reconcile_without_sync(SERVICES, "web"),
        "create endpointslices, create endpointslices"
    );
    assert_eq!(fixture.reconcile_without_sync(SERVICES, "web"), "");
    fixture.edit(PODS, "p100", json!({"metadata": {"deletionTimestamp": timestamp_at(30)}}));
    let last = &fixture.names(SLICES)[1];
    fixture.assert_written_once(SERVICES, "web", (SLICES, last), &format!("update endpointslices {last}"));
    let slice = fixture.read(SLICES, last);
    assert_eq!(
        slice["endpoints"][0]["conditions"],
        json!({"ready": false, "serving": true, "terminating": true})
    );
    assert_eq!(slice["ports"][0]["port"], 8080);
    assert_eq!(
        fixture.events,
        ["FailedToUpdateEndpointSlices: Error updating Endpoint Slices for Service d/web: refused"]
    );
}

#[test]
fn recreated_service_gets_new_slices() {
    let mut fixture = service(EndpointSliceController::default(), 1);
    fixture.reconcile_until_idle();
    let spec = fixture.read(SERVICES, "web")["spec"].clone();
    fixture.remove(SERVICES, "web");
    fixture.put(SERVICES, "web", json!({"spec": spec}));
    assert_eq!(fixture.reconcile(SERVICES, "web"), "create endpointslices");
}

#[test]
fn slice_without_an_owner_is_replaced() {
    let mut fixture = service(EndpointSliceController::default(), 1);
    let labels = json!({SERVICE_NAME: "web", MANAGED_BY: MANAGER});
    fixture.put(SLICES, "restored", json!({"metadata": {"labels": labels}, "addressType": "IPv4"}));
    assert_eq!(fixture.reconcile(SERVICES, "web"), "create endpointslices, delete endpointslices restored");
    let slice = fixture.read(SLICES, &fixture.names(SLICES)[0]);
    assert_eq!(slice["metadata"]["ownerReferences"], fixture.owner_references(SERVICES, "web"));
}

#[test]
fn rejects_service_whose_slices_would_be_too_large() {
    let mut fixture = service(EndpointSliceController::default(), 50);
    let labels: Map<_, _> = (0..2_000).map(|index| (format!("l{index}"), json!("x".repeat(60)))).collect();
    fixture.edit(SERVICES, "web", json!({"metadata": {"labels": labels}}));
    assert_eq!(fixture.reconcile(SERVICES, "web"), "create endpointslices");
    for index in 0..50 {
        let containers = json!([{"ports": [{"name": "http", "containerPort": 1 + index}]}]);
        fixture.edit(PODS, &format!("p{index}"), json!({"spec": {"containers": containers}}));
    }
    fixture.reconcile(SERVICES, "web");
    assert_eq!(fixture.names(SLICES).len(), 1);
    fixture.assert_event("FailedToUpdateEndpoint: its endpoints would be too large");
}
