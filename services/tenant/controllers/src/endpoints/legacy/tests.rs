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
