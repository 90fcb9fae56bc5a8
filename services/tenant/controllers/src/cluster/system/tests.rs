use super::*;
use crate::test_fixture::ControllerFixture;

const AUTHENTICATION: &str = "kube-system/extension-apiserver-authentication";
const TRACKING: &str = "kube-system/kube-apiserver-legacy-service-account-token-tracking";

fn cluster() -> ControllerFixture<SystemObjectsController> {
    let mut fixture = ControllerFixture::new(SystemObjectsController::new(Some(SystemObjects {
        client_ca_pem: "client CA\n".to_owned(),
        front_proxy_ca_pem: "proxy CA\n".to_owned(),
        service_cidrs: vec!["10.96.0.0/16".to_owned()],
    })));
    fixture.put(res::NAMESPACES, NAMESPACE, json!({}));
    fixture.reconcile_until_idle();
    fixture
}

#[test]
fn deleted_objects_are_recreated() {
    for (resource, name, field, expected) in [
        (res::NAMESPACES, "kube-node-lease", "/metadata/name", "kube-node-lease"),
        (res::SERVICE_CIDRS, "kubernetes", "/spec/cidrs/0", "10.96.0.0/16"),
        (res::CONFIG_MAPS, AUTHENTICATION, "/data/requestheader-client-ca-file", "proxy CA\n"),
        (res::CONFIG_MAPS, TRACKING, "/data/since", "2027-01-15"),
    ] {
        let mut fixture = cluster();
        fixture.remove(resource, name);
        fixture.reconcile_until_idle();
        assert_eq!(fixture.read(resource, name).pointer(field), Some(&json!(expected)), "{name}");
    }
}

#[test]
fn required_data_is_restored_and_additions_are_kept() {
    const NAMES: &str = "requestheader-allowed-names";
    for (name, key, edited, immutable, expected) in [
        (AUTHENTICATION, "client-ca-file", "own CA\n", false, "client CA\nown CA\n"),
        (AUTHENTICATION, "client-ca-file", "own CA\nclient CA", false, "own CA\nclient CA"),
        (AUTHENTICATION, "client-ca-file", "own CA\n", true, "client CA\n"),
        (AUTHENTICATION, NAMES, r#"["own"]"#, false, r#"["own","front-proxy-client"]"#),
        (AUTHENTICATION, NAMES, "not a list", false, r#"["front-proxy-client"]"#),
        (TRACKING, "since", "2020-02-29", false, "2020-02-29"),
        (TRACKING, "since", "yesterday", false, "2027-01-15"),
    ] {
        let mut fixture = cluster();
        fixture.edit(res::CONFIG_MAPS, name, json!({"immutable": immutable, "data": {key: edited}}));
        fixture.reconcile_until_idle();
        assert_eq!(fixture.read(res::CONFIG_MAPS, name)["data"][key], expected, "{edited}");
    }
}
