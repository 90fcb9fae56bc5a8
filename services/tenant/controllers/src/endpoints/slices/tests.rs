use super::*;
use crate::catalog::res::{PODS, SERVICES, SLICES};
use crate::endpoints::fixtures::service;
use crate::scene::at;

#[test]
fn a_change_of_one_pod_rewrites_one_slice() {
    let mut scene = service(Slices::default(), 101);
    assert_eq!(scene.round_unseen(SERVICES, "web"), "create endpointslices, create endpointslices");
    assert_eq!(scene.round_unseen(SERVICES, "web"), "");
    scene.edit(PODS, "p100", json!({"metadata": {"deletionTimestamp": at(30)}}));
    let last = &scene.names(SLICES)[1];
    scene.assert_written_once(SERVICES, "web", (SLICES, last), &format!("update endpointslices {last}"));
    let slice = scene.read(SLICES, last);
    assert_eq!(
        slice["endpoints"][0]["conditions"],
        json!({"ready": false, "serving": true, "terminating": true})
    );
    assert_eq!(slice["ports"][0]["port"], 8080);
    assert_eq!(
        scene.events,
        ["FailedToUpdateEndpointSlices: Error updating Endpoint Slices for Service d/web: refused"]
    );
}

#[test]
fn a_namesake_gets_slices_of_its_own() {
    let mut scene = service(Slices::default(), 1);
    scene.settle();
    let spec = scene.read(SERVICES, "web")["spec"].clone();
    scene.remove(SERVICES, "web");
    scene.put(SERVICES, "web", json!({"spec": spec}));
    assert_eq!(scene.round(SERVICES, "web"), "create endpointslices");
}

#[test]
fn small_objects_cannot_ask_for_huge_slices() {
    let mut scene = service(Slices::default(), 50);
    let labels: Map<_, _> = (0..2_000).map(|at| (format!("l{at}"), json!("x".repeat(60)))).collect();
    scene.edit(SERVICES, "web", json!({"metadata": {"labels": labels}}));
    assert_eq!(scene.round(SERVICES, "web"), "create endpointslices");
    for at in 0..50 {
        let containers = json!([{"ports": [{"name": "http", "containerPort": 1 + at}]}]);
        scene.edit(PODS, &format!("p{at}"), json!({"spec": {"containers": containers}}));
    }
    scene.round(SERVICES, "web");
    assert_eq!(scene.names(SLICES).len(), 1);
    scene.assert_said("FailedToUpdateEndpoint: its endpoints would be too large");
}
