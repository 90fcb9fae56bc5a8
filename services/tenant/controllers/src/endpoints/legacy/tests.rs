use super::*;
use crate::catalog::res::{ENDPOINTS, PODS, SERVICES};
use crate::endpoints::fixtures::service;

#[test]
fn endpoints_follow_their_pods_and_go_with_their_service() {
    let mut scene = service(LegacyEndpoints::default(), 2);
    scene.put(ENDPOINTS, "early", json!({}));
    scene.settle();
    scene.edit(PODS, "p1", json!({"status": {"conditions": []}}));
    scene.assert_written_once(SERVICES, "web", (ENDPOINTS, "web"), "update endpoints web");
    let subset = &scene.read(ENDPOINTS, "web")["subsets"][0];
    assert_eq!(
        [&subset["addresses"][0]["ip"], &subset["notReadyAddresses"][0]["ip"]],
        ["10.0.0.0", "10.0.0.1"]
    );
    assert_eq!(scene.events, ["FailedToUpdateEndpoint: Failed to update endpoint d/web: refused"]);
    scene.remove(SERVICES, "web");
    scene.settle();
    assert_eq!(
        scene.names(ENDPOINTS),
        ["early"],
        "user-managed Endpoints may be created before their Service"
    );
    scene.put(SERVICES, "early", json!({}));
    scene.remove(SERVICES, "early");
    scene.settle();
    assert!(scene.names(ENDPOINTS).is_empty());
}
