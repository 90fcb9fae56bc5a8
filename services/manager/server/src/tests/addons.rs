//! Tests of the catalog, and of the add-ons that the manager stores for a cluster.

use bytes::Bytes;
use serde_json::json;
use tenant_outbound::testing::TlsServer;

use super::Harness;

scenarios!(only_a_manifest_with_its_digest_is_installed);

async fn only_a_manifest_with_its_digest_is_installed(harness: &Harness) {
    let server = TlsServer::start(&["127.0.0.1"], |_| http::Response::new(Bytes::from_static(b"good"))).await;
    let manifest = |version: &str, content: &[u8]| {
        let url = format!("https://{}/{version}", server.address);
        json!({"version": version, "url": url, "sha256": tenant_outbound::sha256_hex(content)})
    };
    let manifests = [manifest("1", b"good"), manifest("2", b"other")];
    let entry =
        json!({"name": "hello", "default_version": "1", "manifests": manifests, "ca_pem": server.ca_pem});
    harness
        .send(&harness.operator_token().await, "POST", "/api/v1/fleet/addons", Some(entry))
        .await
        .expect_status(201);

    let red = harness.organization("red").await;
    let id = harness.cluster(red.id, "shop").await;
    let admin = harness.member("red", "ann@red.example", "admin").await;
    let catalog = harness.send(&admin, "GET", "/api/v1/addons", None).await.expect_status(200);
    assert_eq!(catalog.body["items"][1]["name"], "traefik");
    for (method, path, body, expected) in [
        ("POST", "", Some(json!({"name": "unknown"})), 404),
        ("POST", "", Some(json!({"name": "hello", "version": "3"})), 409),
        ("POST", "", Some(json!({"name": "hello", "version": "2"})), 409),
        ("POST", "", Some(json!({"name": "hello"})), 201),
        ("POST", "", Some(json!({"name": "hello"})), 409),
        ("PATCH", "/hello", Some(json!({"version": "2"})), 409),
        ("PATCH", "/hello", Some(json!({"version": null})), 200),
        ("DELETE", "/hello", None, 204),
        ("GET", "/hello", None, 404),
    ] {
        let path = format!("/api/v1/organizations/red/clusters/shop/addons{path}");
        assert_eq!(
            harness.send(&admin, method, &path, body.clone()).await.status,
            expected,
            "{method} {body:?}"
        );
    }
    let row = harness.manager.state.db.cluster_row(id).await.unwrap().unwrap();
    assert!(row.directives.addons[0].is_removed(), "cells remove only what the directives name");
}
