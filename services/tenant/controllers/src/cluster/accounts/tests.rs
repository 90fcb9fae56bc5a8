use serde_json::json;

use super::*;
use crate::scene::Scene;

#[test]
fn a_namespace_that_stays_has_its_account() {
    let mut scene = Scene::new(DefaultAccounts);
    scene.put(res::NAMESPACES, "d", json!({}));
    scene.refuse("create", res::SERVICE_ACCOUNTS);
    for wanted in ["create serviceaccounts default, failed 403", "create serviceaccounts default", ""] {
        assert_eq!(scene.round_unseen(res::NAMESPACES, "d"), wanted);
    }
    for (phase, accounts) in [("Active", 1), ("Terminating", 0)] {
        scene.edit(res::NAMESPACES, "d", json!({"status": {"phase": phase}}));
        scene.settle();
        scene.remove(res::SERVICE_ACCOUNTS, "default");
        scene.settle();
        assert_eq!(scene.names(res::SERVICE_ACCOUNTS).len(), accounts);
    }
}

#[test]
fn an_edited_root_certificate_is_put_back() {
    let mut scene = Scene::new(RootCertificates::new("PEM"));
    scene.put(res::NAMESPACES, "d", json!({}));
    scene.settle();
    scene.edit(res::CONFIG_MAPS, ROOT_CA, json!({"data": {"ca.crt": "mine"}}));
    scene.edit_unseen(res::CONFIG_MAPS, ROOT_CA, json!({"data": {"more": "too"}}));
    assert_eq!(scene.round(res::NAMESPACES, "d"), "update configmaps kube-root-ca.crt, failed 409");
    scene.settle();
    assert_eq!(scene.read(res::CONFIG_MAPS, ROOT_CA)["data"], json!({"ca.crt": "PEM"}));
}
