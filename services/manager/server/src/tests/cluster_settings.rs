//! Tests of the settings that the manager checks or acts on itself.

use base_ids::ClusterId;
use fleet_model::ClusterState;
use manager_lifecycle::time_to_live::delete_expired;
use serde_json::json;
use tenant_outbound::testing::FakeIssuer;

use super::Harness;

scenarios!(bad_settings_change_nothing, a_cluster_is_deleted_when_its_time_to_live_ends);

const PATH: &str = "/api/v1/organizations/red/clusters/demo/settings";

async fn bad_settings_change_nothing(harness: &Harness) {
    let red = harness.organization("red").await;
    harness.cluster(red.id, "demo").await;
    let admin = harness.member("red", "ann@red.example", "admin").await;
    let fake = FakeIssuer::start().await;
    let issuers = |url: &str, rule: &str| {
        json!({"oidc_issuers": [{"url": url, "ca_pem": fake.server.ca_pem, "audiences": ["app"], "prefix": "corp:",
            "claim_rules": [rule]}]})
    };
    harness.clock.advance(std::time::Duration::from_secs(100));
    let before = harness.send(&admin, "GET", PATH, None).await.body;
    // The harness sends its requests from 192.0.2.1.
    for (patch, status, field) in [
        (json!({"allowed_sources": ["192.0.2.0/33"]}), 422, "/allowed_sources/0"),
        (json!({"allowed_sources": ["198.51.100.0/24"]}), 422, "/allowed_sources"),
        (json!({"admission_plugins": ["AlwaysAdmit"]}), 400, "/admission_plugins/0"),
        (json!({"audit": {"policy": "rules"}}), 422, "/audit/policy"),
        (json!({"pod_security": {"color": null}}), 400, "/pod_security/color"),
        (json!({"pod_security": {"version": "1.35"}}), 400, "/pod_security/version"),
        (json!({"hibernate_after_seconds": 5}), 400, "/hibernate_after_seconds"),
        (json!({"time_to_live_seconds": 60}), 422, "/time_to_live_seconds"),
        (issuers(&fake.url, "claims."), 422, "/oidc_issuers/0/claim_rules/0"),
        (
            issuers(&fake.url, &format!("claims.sub.matches('{}')", "[a-z]{1000}".repeat(5))),
            422,
            "/oidc_issuers/0/claim_rules/0",
        ),
        (issuers(&format!("{}/", fake.url), "true"), 422, "/oidc_issuers/0/url"),
        (issuers("https://169.254.169.254", "true"), 422, "/oidc_issuers/0/url"),
    ] {
        let response = harness.send(&admin, "PATCH", PATH, Some(patch)).await.expect_status(status);
        assert_eq!(response.body["errors"][0]["field"], field);
    }
    assert_eq!(harness.send(&admin, "GET", PATH, None).await.body, before);

    let mut valid = issuers(&fake.url, "true");
    valid["allowed_sources"] = json!(["192.0.2.0/24"]);
    let operator = harness.operator_token().await;
    harness.send(&operator, "PATCH", PATH, Some(valid.clone())).await.expect_status(403);
    // The cell never confirms the change.
    harness.send(&admin, "PATCH", PATH, Some(valid)).await.expect_status(202);
}

async fn a_cluster_is_deleted_when_its_time_to_live_ends(harness: &Harness) {
    let state = &harness.manager.state;
    let red = harness.organization("red").await;
    let read = async |id: ClusterId| state.db.cluster_row(id).await.unwrap().unwrap().cluster;
    let mut ids = Vec::new();
    for (name, seconds, is_protected) in [("ci", 60, false), ("later", 61, false), ("protected", 60, true)] {
        let before = read(harness.cluster(red.id, name).await).await;
        let mut after = before.clone();
        (after.spec.settings.time_to_live_seconds, after.deletion_protection) = (Some(seconds), is_protected);
        assert!(state.db.update_cluster(&before, &after).await.unwrap());
        ids.push(before.id);
    }
    harness.clock.advance(std::time::Duration::from_secs(60));
    delete_expired(&state.lifecycle).await.unwrap();
    for (id, expected) in ids.iter().zip([ClusterState::Deleted, ClusterState::Ready, ClusterState::Ready]) {
        assert_eq!(read(*id).await.state, expected);
    }
    state.db.clear_time_to_live(ids[0]).await.unwrap();
    assert_eq!(
        read(ids[0]).await.spec.settings.time_to_live_seconds,
        None,
        "a recovered cluster would expire again"
    );
}
