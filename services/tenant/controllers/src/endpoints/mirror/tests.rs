use super::*;
use crate::catalog::res::{ENDPOINTS, SERVICES, SLICES};
use crate::scene::Scene;

#[test]
fn hand_made_endpoints_are_mirrored_for_as_long_as_they_are_that() {
    let subsets = |ip: &str| json!({"subsets": [{"addresses": [{"ip": ip}], "ports": [{"port": 80}]}]});
    for (of, end) in [
        (SERVICES, json!({"spec": {"selector": {"app": "web"}}})),
        (ENDPOINTS, json!({"metadata": {"labels": {SKIP: "true"}}})),
        (ENDPOINTS, json!({"metadata": {"annotations": {LEADER: "x"}}})),
    ] {
        let mut scene = Scene::new(Mirror);
        scene.put(SERVICES, "web", json!({}));
        scene.put(ENDPOINTS, "web", subsets("10.0.0.1"));
        assert_eq!(scene.round_unseen(ENDPOINTS, "web"), "create endpointslices");
        assert_eq!(scene.round_unseen(ENDPOINTS, "web"), "");
        scene.edit(ENDPOINTS, "web", subsets("10.0.0.2"));
        let slice = &scene.names(SLICES)[0];
        scene.assert_written_once(
            ENDPOINTS,
            "web",
            (SLICES, slice),
            &format!("update endpointslices {slice}"),
        );
        assert_eq!(scene.read(SLICES, slice)["endpoints"][0]["addresses"], json!(["10.0.0.2"]));
        scene.edit(of, "web", end);
        scene.settle();
        assert!(scene.names(SLICES).is_empty());
    }
}
