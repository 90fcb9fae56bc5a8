//! Tests that requests with an idempotency key take effect once.

use std::time::Duration;

use base_brake::TestBrake;
use base_ids::{ClusterId, OrgId};
use fleet_model::Organization;
use manager_db::{DbRow, FromDbRow, IdempotencyRowKey, MAX_POOLS, ManagerDb, sql};
use serde_json::{Value, json};

use super::{Harness, TestCredentials, TestResponse};

scenarios!(
    replays_first_response,
    rejects_key_reuse_with_different_request,
    does_not_store_rejections,
    retry_after_crash_finds_created_resource,
    retry_is_not_rejected_by_its_own_effects,
    a_running_request_is_not_started_twice,
    stored_responses_are_encrypted,
);

const ORGANIZATIONS: &str = "/api/v1/organizations";

async fn post_with_key(
    harness: &Harness,
    credentials: &TestCredentials,
    path: &str,
    key: &str,
    body: &Value,
) -> TestResponse {
    let body = Some(body.to_string());
    harness.send_with(credentials, "POST", path, body, &[("idempotency-key", key)]).await
}

async fn replays_first_response(harness: &Harness) {
    let operator = harness.operator_token().await;
    let other = harness.operator_token().await;
    let token = json!({"description": "ci", "role": "operator"});
    let first = post_with_key(harness, &operator, "/api/v1/tokens", "k", &token).await.expect_status(201);
    assert_eq!(first.header("idempotency-replayed"), None);
    let second = post_with_key(harness, &operator, "/api/v1/tokens", "k", &token).await.expect_status(201);
    assert_eq!(second.header("idempotency-replayed"), Some("true"));
    assert_eq!(first.body, second.body, "with its secret");
    assert_eq!(first.header("content-type"), second.header("content-type"));
    // Keys are scoped to their caller.
    let others = post_with_key(harness, &other, "/api/v1/tokens", "k", &token).await.expect_status(201);
    assert_ne!(first.body, others.body);
    // A day later it is a new request.
    harness.advance(24 * 3600);
    let later = post_with_key(harness, &operator, "/api/v1/tokens", "k", &token).await.expect_status(201);
    assert_ne!(first.body, later.body);
    for key in ["", &"x".repeat(129), "ta\tb", "ü"] {
        let refused = post_with_key(harness, &operator, "/api/v1/tokens", key, &token).await;
        assert_eq!(refused.status, 400, "{key:?}");
    }
}

async fn rejects_key_reuse_with_different_request(harness: &Harness) {
    let operator = harness.operator_token().await;
    post_with_key(harness, &operator, ORGANIZATIONS, "k", &json!({"name": "acme"})).await.expect_status(201);
    post_with_key(harness, &operator, ORGANIZATIONS, "k", &json!({"name": "other"})).await.expect_status(422);
    post_with_key(harness, &operator, "/api/v1/tokens", "k", &json!({"name": "acme"}))
        .await
        .expect_status(422);
    harness.send(&operator, "GET", "/api/v1/organizations/other", None).await.expect_status(404);
}

async fn does_not_store_rejections(harness: &Harness) {
    let operator = harness.operator_token().await;
    harness.organization("acme").await;
    post_with_key(harness, &operator, ORGANIZATIONS, "k", &json!({"name": "acme"})).await.expect_status(409);
    harness.send(&operator, "DELETE", "/api/v1/organizations/acme", None).await.expect_status(204);
    post_with_key(harness, &operator, ORGANIZATIONS, "k", &json!({"name": "acme"})).await.expect_status(201);
}

/// Simulates a crash between the handler and its record: the key has no response, but the resource exists
/// under the key's ID.
async fn simulate_crash(db: &ManagerDb, row_key: &IdempotencyRowKey) -> String {
    db.run(
        sql("UPDATE idempotency SET status = NULL, response = NULL WHERE caller = $1 AND key = $2")
            .bind(&row_key.caller)
            .bind(&row_key.key),
    )
    .await
    .unwrap();
    db.idempotency_row(row_key).await.unwrap().unwrap().resource_id
}

fn key_of(credentials: &TestCredentials, key: &str) -> IdempotencyRowKey {
    let TestCredentials::Bearer(secret) = credentials else { unreachable!("tokens are bearer credentials") };
    let id = secret.split('_').nth(1).unwrap();
    IdempotencyRowKey { caller: format!("token:{id}"), key: key.to_owned() }
}

async fn retry_after_crash_finds_created_resource(harness: &Harness) {
    let operator = harness.operator_token().await;
    let db = &harness.manager.state.db;
    let organization = json!({"name": "acme"});
    let first =
        post_with_key(harness, &operator, ORGANIZATIONS, "org", &organization).await.expect_status(201);
    let id = simulate_crash(db, &key_of(&operator, "org")).await;
    assert_eq!(first.text("id"), id);
    // The lease blocks retries only briefly.
    post_with_key(harness, &operator, ORGANIZATIONS, "org", &organization).await.expect_status(409);
    harness.advance(10);
    let second =
        post_with_key(harness, &operator, ORGANIZATIONS, "org", &organization).await.expect_status(201);
    assert_eq!(first.body, second.body);

    // The caller never received the secret, so the same token gets a new one.
    let token = json!({"description": "ci", "role": "viewer", "organization": "acme"});
    let first = post_with_key(harness, &operator, "/api/v1/tokens", "token", &token).await.expect_status(201);
    simulate_crash(db, &key_of(&operator, "token")).await;
    harness.advance(10);
    let second =
        post_with_key(harness, &operator, "/api/v1/tokens", "token", &token).await.expect_status(201);
    assert_eq!(first.text("id"), second.text("id"));
    harness
        .send(&TestCredentials::Bearer(first.text("secret")), "GET", "/api/v1/session", None)
        .await
        .expect_status(401);
    harness
        .send(&TestCredentials::Bearer(second.text("secret")), "GET", "/api/v1/session", None)
        .await
        .expect_status(200);
}

/// A limit or state that the first attempt reached must not cause the retry to fail.
async fn retry_is_not_rejected_by_its_own_effects(harness: &Harness) {
    let operator = harness.operator_token().await;
    let db = &harness.manager.state.db;
    let red = harness.organization("red").await;
    let id = harness.cluster(red.id, "demo").await;
    let pools = "/api/v1/organizations/red/clusters/demo/nodepools";
    for number in 1..MAX_POOLS {
        let body = json!({"name": format!("p{number}"), "size": 0});
        harness.send(&operator, "POST", pools, Some(body)).await.expect_status(201);
    }
    let last = json!({"name": "last", "size": 1});
    let first = post_with_key(harness, &operator, pools, "pool", &last).await.expect_status(201);
    harness.send(&operator, "POST", pools, Some(json!({"name": "more", "size": 0}))).await.expect_status(409);
    simulate_crash(db, &key_of(&operator, "pool")).await;
    harness.advance(10);
    let second = post_with_key(harness, &operator, pools, "pool", &last).await.expect_status(201);
    assert_eq!(first.text("id"), second.text("id"));
    assert_eq!(first.header("roadstead-operation"), second.header("roadstead-operation"));

    let cancel = format!("/api/v1/organizations/red/operations/{}/cancel", first.text("operation"));
    let first = post_with_key(harness, &operator, &cancel, "cancel", &Value::Null).await.expect_status(200);
    assert_eq!(first.text("state"), "cancelled");
    simulate_crash(db, &key_of(&operator, "cancel")).await;
    harness.advance(10);
    let second = post_with_key(harness, &operator, &cancel, "cancel", &Value::Null).await.expect_status(200);
    assert_eq!(first.body, second.body);

    // The cluster itself took the fleet's last slot.
    let clusters = "/api/v1/organizations/red/clusters";
    let cell = &db.cells().await.unwrap()[0];
    let rpc = cell.rpc_address;
    let api = cell.rpc_address;
    db.upsert_cell(cell.id, &cell.name, rpc, api, 2).await.unwrap();
    // Simulate a creation that succeeded before the cell was found unreachable.
    let body = json!({"name": "second"});
    let row_key = key_of(&operator, "cluster");
    let created_id = ClusterId::generate();
    let now = harness.now();
    let past = now - Duration::from_secs(1);
    assert!(
        db.insert_idempotency_key(
            &row_key,
            &hash("POST", clusters, &body),
            &created_id.to_string(),
            now,
            past
        )
        .await
        .unwrap()
    );
    harness.cluster_as(created_id, red.id, "second").await;
    harness.send(&operator, "POST", clusters, Some(json!({"name": "third"}))).await.expect_status(503);
    let response = post_with_key(harness, &operator, clusters, "cluster", &body).await.expect_status(201);
    assert_eq!(response.text("id"), created_id.to_string());
    assert_ne!(created_id, id);
}

/// Computes the request hash that the manager stores with a key.
fn hash(method: &str, path: &str, body: &Value) -> String {
    use sha2::{Digest, Sha256};
    let text = format!("{method}\0{path}\0\0{body}");
    hex::encode(Sha256::digest(text.as_bytes()))
}

async fn a_running_request_is_not_started_twice(harness: &Harness) {
    let operator = harness.operator_token().await;
    let db = &harness.manager.state.db;
    let body = json!({"name": "acme"});
    let row_key = key_of(&operator, "k");
    post_with_key(harness, &operator, ORGANIZATIONS, "k", &body).await.expect_status(201);
    simulate_crash(db, &row_key).await;
    let refused = post_with_key(harness, &operator, ORGANIZATIONS, "k", &body).await.expect_status(409);
    assert!(refused.header("retry-after").is_some());
    // A live request renews its lease, so a retry never takes over.
    for _ in 0..5 {
        harness.advance(8);
        let row = db.idempotency_row(&row_key).await.unwrap().unwrap();
        let renewed = harness.now() + base_clock::SignedDuration::from_secs(9);
        assert!(db.take_lease(&row_key, row.lease, renewed).await.unwrap());
        assert!(
            !db.take_lease(&row_key, row.lease, renewed).await.unwrap(),
            "only one of two renewals succeeds"
        );
        post_with_key(harness, &operator, ORGANIZATIONS, "k", &body).await.expect_status(409);
    }
}

struct ResponseColumn(String);

impl FromDbRow for ResponseColumn {
    fn read(row: &DbRow) -> Result<ResponseColumn, sqlx::Error> {
        Ok(ResponseColumn(row.get("response")?))
    }
}

async fn stored_responses_are_encrypted(harness: &Harness) {
    use base64::Engine;
    let operator = harness.operator_token().await;
    let token = json!({"description": "ci", "role": "operator"});
    let created = post_with_key(harness, &operator, "/api/v1/tokens", "k", &token).await.expect_status(201);
    let db = &harness.manager.state.db;
    let stored: Option<ResponseColumn> = db.one(sql("SELECT response FROM idempotency")).await.unwrap();
    let stored = base64::engine::general_purpose::STANDARD.decode(stored.unwrap().0).unwrap();
    let secret = created.text("secret");
    assert!(!stored.windows(16).any(|window| secret.as_bytes().windows(16).any(|part| part == window)));
    // The record is deleted after a day, with other expired rows.
    harness.advance(24 * 3600);
    let now = harness.now();
    let deleted =
        db.delete_expired(now, now - Duration::from_secs(24 * 3600), &TestBrake::permit()).await.unwrap();
    assert_eq!(deleted, 1);
    let organization = Organization { id: OrgId::generate(), name: "acme".parse().unwrap(), created_at: now };
    db.insert_organization(&organization).await.unwrap();
}
