use serde_json::json;

use super::*;
use crate::test_fixture::ControllerFixture;

#[test]
fn creates_default_account_in_active_namespace() {
    let mut fixture = ControllerFixture::new(ServiceAccountController);
    fixture.put(res::NAMESPACES, "d", json!({}));
    fixture.reject_next("create", res::SERVICE_ACCOUNTS);
    for expected in ["create serviceaccounts default, failed 403", "create serviceaccounts default", ""] {
        assert_eq!(fixture.reconcile_without_sync(res::NAMESPACES, "d"), expected);
    }
    for (phase, accounts) in [("Active", 1), ("Terminating", 0)] {
        fixture.edit(res::NAMESPACES, "d", json!({"status": {"phase": phase}}));
        fixture.reconcile_until_idle();
        fixture.remove(res::SERVICE_ACCOUNTS, "default");
        fixture.reconcile_until_idle();
        assert_eq!(fixture.names(res::SERVICE_ACCOUNTS).len(), accounts);
    }
}

#[test]
fn restores_edited_root_certificate() {
    let mut fixture = ControllerFixture::new(RootCaPublisher::new("PEM"));
    fixture.put(res::NAMESPACES, "d", json!({}));
    fixture.reconcile_until_idle();
    fixture.edit(res::CONFIG_MAPS, ROOT_CA, json!({"data": {"ca.crt": "mine"}}));
    fixture.edit_without_sync(res::CONFIG_MAPS, ROOT_CA, json!({"data": {"more": "too"}}));
    assert_eq!(fixture.reconcile(res::NAMESPACES, "d"), "update configmaps kube-root-ca.crt, failed 409");
    fixture.reconcile_until_idle();
    assert_eq!(fixture.read(res::CONFIG_MAPS, ROOT_CA)["data"], json!({"ca.crt": "PEM"}));
}
