use super::*;
use crate::catalog::res::{ENDPOINTS, SERVICES, SLICES};
use crate::test_fixture::ControllerFixture;

#[test]
fn mirrors_endpoints_only_while_user_managed() {
    let subsets = |ip: &str| json!({"subsets": [{"addresses": [{"ip": ip}], "ports": [{"port": 80}]}]});
    for (resource, end) in [
        (SERVICES, json!({"spec": {"selector": {"app": "web"}}})),
        (ENDPOINTS, json!({"metadata": {"labels": {SKIP_MIRROR_LABEL: "true"}}})),
        (ENDPOINTS, json!({"metadata": {"annotations": {LEADER_ANNOTATION: "x"}}})),
    ] {
        let mut fixture = ControllerFixture::new(EndpointSliceMirroringController);
        fixture.put(SERVICES, "web", json!({}));
        fixture.put(ENDPOINTS, "web", subsets("10.0.0.1"));
        assert_eq!(fixture.reconcile_without_sync(ENDPOINTS, "web"), "create endpointslices");
        assert_eq!(fixture.reconcile_without_sync(ENDPOINTS, "web"), "");
        fixture.edit(ENDPOINTS, "web", subsets("10.0.0.2"));
        let slice = &fixture.names(SLICES)[0];
        fixture.assert_written_once(
            ENDPOINTS,
            "web",
            (SLICES, slice),
            &format!("update endpointslices {slice}"),
        );
        assert_eq!(fixture.read(SLICES, slice)["endpoints"][0]["addresses"], json!(["10.0.0.2"]));
        fixture.edit(resource, "web", end);
        fixture.reconcile_until_idle();
        assert!(fixture.names(SLICES).is_empty());
    }
}

#[test]
fn does_not_copy_large_annotations_into_many_slices() {
    let subset = |port: u16| json!({"addresses": [{"ip": "10.0.0.1"}], "ports": [{"port": port}]});
    let metadata = json!({"annotations": {"note": "a".repeat(200_000)}});
    for (ports, expected) in [(2, 2), (100, 0)] {
        let mut fixture = ControllerFixture::new(EndpointSliceMirroringController);
        let subsets: Vec<Value> = (1..=ports).map(subset).collect();
        fixture.put(SERVICES, "web", json!({}));
        fixture.put(ENDPOINTS, "web", json!({"metadata": metadata, "subsets": subsets}));
        fixture.reconcile_until_idle();
        assert_eq!(fixture.names(SLICES).len(), expected);
    }
}

#[test]
fn ports_with_the_same_addresses_share_a_slice() {
    let subset = |list: &str, host: u8, name: &str| json!({list: [{"ip": format!("10.0.0.{host}")}], "ports": [{"name": name, "port": 80}]});
    let first = subset("addresses", 1, "a");
    for (second, expected) in [
        (subset("addresses", 1, "b"), vec!["2 ports, [true]"]),
        (subset("addresses", 2, "a"), vec!["1 ports, [true, true]"]),
        (subset("addresses", 2, "b"), vec!["1 ports, [true]"; 2]),
        (subset("notReadyAddresses", 1, "a"), vec!["1 ports, [false]"]),
    ] {
        let mut fixture = ControllerFixture::new(EndpointSliceMirroringController);
        fixture.put(SERVICES, "web", json!({}));
        fixture.put(ENDPOINTS, "web", json!({"subsets": [first, second]}));
        fixture.reconcile_until_idle();

        let describe = |name: &String| {
            let slice = fixture.read(SLICES, name);
            let endpoints = slice["endpoints"].as_array().unwrap().iter();
            let ready: Vec<bool> =
                endpoints.map(|endpoint| endpoint["conditions"]["ready"] == true).collect();
            format!("{} ports, {ready:?}", slice["ports"].as_array().unwrap().len())
        };
        assert_eq!(fixture.names(SLICES).iter().map(describe).collect::<Vec<_>>(), expected, "{second}");
    }
}
