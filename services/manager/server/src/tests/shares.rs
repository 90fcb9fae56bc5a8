//! Tests that requests run in the share of their organization's plan.
//!
//! Not here: the order in which shares get the CPU (`base-fair-cpu`) and the database (`manager-db`).

use base_ids::OrgId;
use manager_shares::Party;
use serde_json::json;

use super::{Harness, TestCredentials};

scenarios!(organizations_on_sign_up_divide_one_share, expensive_bodies_are_refused);

async fn organizations_on_sign_up_divide_one_share(harness: &Harness) {
    const SIGN_UP_CPU: &str = "roadstead_manager_share_cpu_seconds_total{share=\"sign-up\"}";
    harness.organization("red").await;
    let ann = harness.member("red", "ann@red.example", "viewer").await;
    let operator = harness.operator_token().await;
    let list = async |credentials| {
        harness.send(credentials, "GET", "/api/v1/organizations/red/clusters", None).await.status.as_u16()
    };
    let set_plan = async |plan: &str| {
        let path = "/api/v1/organizations/red/subscription";
        harness.send(&operator, "PATCH", path, Some(json!({"plan": plan}))).await.expect_status(200);
    };

    // Each permit belongs to another organization.
    let requests = &harness.manager.api.http.limits.requests;
    let of_strangers: Vec<_> =
        std::iter::from_fn(|| requests.try_acquire(Party::SignUp(OrgId::generate()))).collect();
    assert_eq!(list(&ann).await, 200);

    set_plan("sign-up").await;
    assert_eq!(list(&ann).await, 429);
    assert_eq!(list(&operator).await, 200);

    drop(of_strangers);
    let cpu_before = harness.metric(SIGN_UP_CPU).await;
    assert_eq!(list(&ann).await, 200);
    assert!(harness.metric(SIGN_UP_CPU).await > cpu_before);
}

async fn expensive_bodies_are_refused(harness: &Harness) {
    let red = harness.organization("red").await;
    harness.cluster(red.id, "demo").await;
    let admin = harness.member("red", "ann@red.example", "admin").await;

    let policy = format!("metadata: {}{}{}", "[".repeat(1990), "a,".repeat(14_000), "]".repeat(1990));
    let patch = json!({"audit": {"policy": policy}});
    let path = "/api/v1/organizations/red/clusters/demo/settings";
    let response = harness.send(&admin, "PATCH", path, Some(patch)).await.expect_status(422);
    assert!(response.text("detail").contains("nested more than 32 levels"), "{response:?}");

    // Parsing this body would overflow the stack.
    let body = (0..70).fold("1".to_owned(), |inner, _| {
        let escaped = inner.replace('\\', "\\u005c").replace('"', "\\u0022");
        format!(r#"{}{{"$serde_json::private::RawValue":"{escaped}"}}"#, "[".repeat(126))
    });
    let response =
        harness.send_with(&TestCredentials::Anonymous, "POST", "/api/v1/sessions", Some(body), &[]).await;
    assert!(response.expect_status(400).text("detail").contains("is reserved"));
}
