use super::*;
use crate::catalog::res::{ENDPOINTS, PODS, SERVICES};
use crate::endpoints::fixtures::service;

#[test]
fn endpoints_track_pods_and_are_deleted_with_service() {
    let mut fixture = service(EndpointsController::default(), 2);
    fixture.put(ENDPOINTS, "early", json!({}));
    fixture.reconcile_until_idle();
    fixture.edit(PODS, "p1", json!({"status": {"conditions": []}}));
    fixture.assert_written_once(SERVICES, "web", (ENDPOINTS, "web"), "update endpoints web");
    let subset = &fixture.read(ENDPOINTS, "web")["subsets"][0];
    assert_eq!(
        [&subset["addresses"][0]["ip"], &subset["notReadyAddresses"][0]["ip"]],
        ["10.0.0.0", "10.0.0.1"]
    );
    assert_eq!(fixture.events, ["FailedToUpdateEndpoint: Failed to update endpoint d/web: refused"]);
    fixture.remove(SERVICES, "web");
    fixture.reconcile_until_idle();
    assert_eq!(
        fixture.names(ENDPOINTS),
        ["early"],
        "user-managed Endpoints may be created before their Service"
    );
    fixture.put(SERVICES, "early", json!({}));
    fixture.remove(SERVICES, "early");
    fixture.reconcile_until_idle();
    assert!(fixture.names(ENDPOINTS).is_empty());
}

#[test]
fn restored_endpoints_wait_for_their_service() {
    let mut fixture = service(EndpointsController::default(), 0);
    for name in ["restored", "left-over"] {
        fixture.put(ENDPOINTS, name, json!({"metadata": {"labels": {MANAGED_BY: "endpoint-controller"}}}));
        assert_eq!(fixture.reconcile(SERVICES, name), "again in 600s");
    }
    fixture.put(SERVICES, "restored", json!({}));
    fixture.advance(600);
    assert_eq!(fixture.reconcile(SERVICES, "restored"), "");
    assert_eq!(fixture.reconcile(SERVICES, "left-over"), "delete endpoints left-over");
}

#[test]
fn ports_are_limited_by_their_number_of_copies() {
    for (distinct_numbers, expected) in [(1, "create endpoints web"), (21, "")] {
        let mut fixture = service(EndpointsController::default(), 21);
        for index in 0..distinct_numbers {
            let containers = json!([{"ports": [{"name": "http", "containerPort": 1 + index}]}]);
            fixture.edit_without_sync(
                PODS,
                &format!("p{index}"),
                json!({"spec": {"containers": containers}}),
            );
        }
        let port = |number: u32| json!({"name": format!("p{number}"), "port": number, "targetPort": "http"});
        fixture.edit(SERVICES, "web", json!({"spec": {"ports": (1..=1000).map(port).collect::<Vec<_>>()}}));
        assert_eq!(fixture.reconcile(SERVICES, "web"), expected);
        assert_eq!(fixture.events.len(), usize::from(expected.is_empty()), "{:?}", fixture.events);
    }
}
