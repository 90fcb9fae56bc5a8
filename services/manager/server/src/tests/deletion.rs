//! Tests deletion protection, retention and recovery. No cell responds, so no deletion finishes.

use base_ids::ClusterId;
use fleet_model::{ClusterState, Role};
use manager_db::sql;
use manager_lifecycle::deletion::{MAX_DELETED_CLUSTERS, purge_expired};
use manager_lifecycle::observe;
use serde_json::{Value, json};

use super::{Harness, TestCredentials};

scenarios!(
    only_an_admin_ends_protection_or_purges,
    deleted_cluster_is_hidden_until_it_is_recovered,
    expiry_waits_for_the_retention_period_and_the_cells,
    a_developer_finds_and_recovers_a_cluster_by_name,
    unfinished_creation_is_not_retained,
    too_many_deleted_clusters_stop_creation_but_not_deletion,
);

const ORG: &str = "/api/v1/organizations/red";
const DAY_SECONDS: u64 = 24 * 3600;

/// Sends each request, a method and a path below the organization, and checks its status.
async fn check(harness: &Harness, requests: &[(&TestCredentials, &str, Value, u16)]) {
    for (caller, line, body, expected) in requests {
        let (method, path) = line.split_once(' ').unwrap_or((line, ""));
        let body = (!body.is_null()).then(|| body.clone());
        let response = harness.send(caller, method, &format!("{ORG}{path}"), body).await;
        assert_eq!(response.status.as_u16(), *expected, "{line}: {:?}", response.body);
    }
}

async fn items(harness: &Harness, caller: &TestCredentials, collection: &str) -> Vec<Value> {
    let page = harness.send(caller, "GET", &format!("{ORG}/{collection}"), None).await.expect_status(200);
    page.body["items"].as_array().unwrap().clone()
}

async fn state_of(harness: &Harness, id: ClusterId) -> ClusterState {
    harness.manager.state.db.cluster_row(id).await.unwrap().unwrap().cluster.state
}

async fn a_developer_finds_and_recovers_a_cluster_by_name(harness: &Harness) {
    let red = harness.organization("red").await;
    let id = harness.cluster(red.id, "demo").await;
    let developer = &harness.member("red", "bob@red.example", "developer").await;
    check(harness, &[(developer, "DELETE /clusters/demo", Value::Null, 202)]).await;

    let viewer = &harness.member("red", "vic@red.example", "viewer").await;
    assert_eq!(items(harness, viewer, "deleted-clusters").await.len(), 1);
    assert_eq!(items(harness, viewer, "deleted-clusters?recoverable=true").await.len(), 0);

    let found = items(harness, developer, "deleted-clusters?name=demo&recoverable=true").await;
    assert_eq!((&found[0]["id"], &found[0]["state"]), (&json!(id), &json!("deleted")));
    assert_eq!(found[0]["retention"]["purge_at"], "2026-12-08T00:00:00Z");
    check(harness, &[(developer, &format!("POST /deleted-clusters/{id}/recover"), Value::Null, 202)]).await;
    assert_eq!(state_of(harness, id).await, ClusterState::Ready);
}

async fn only_an_admin_ends_protection_or_purges(harness: &Harness) {
    let red = harness.organization("red").await;
    let id = harness.cluster(red.id, "demo").await;
    let developer = &harness.token(Some(red.id), Role::Developer, None, None).await;
    let admin = &harness.token(Some(red.id), Role::Admin, None, None).await;

    let protection = |value: Value| json!({"deletion_protection": value});
    let purge = format!("DELETE /deleted-clusters/{id}");
    check(
        harness,
        &[
            (developer, "PATCH /clusters/demo", protection(json!(false)), 200),
            (developer, "PATCH /clusters/demo", protection(json!(true)), 200),
            (developer, "PATCH /clusters/demo", protection(json!(false)), 403),
            (developer, "PATCH /clusters/demo", protection(Value::Null), 400),
            (developer, "PATCH /clusters/demo", json!({"labels": {"a": "b"}}), 200),
            (admin, "DELETE /clusters/demo", Value::Null, 409),
            (admin, "DELETE /clusters/demo?purge=true", Value::Null, 409),
            (admin, "PATCH /clusters/demo", protection(json!(false)), 200),
            (developer, "DELETE /clusters/demo?purge=true", Value::Null, 403),
            (admin, "DELETE /clusters/demo?purge=yes", Value::Null, 400),
            (admin, &purge, Value::Null, 404),
            (developer, "DELETE /clusters/demo", Value::Null, 202),
            (developer, &purge, Value::Null, 403),
        ],
    )
    .await;
    assert_eq!(state_of(harness, id).await, ClusterState::Deleted);

    let recover = format!("POST /deleted-clusters/{id}/recover");
    check(
        harness,
        &[
            (admin, &purge, Value::Null, 202),
            (admin, &purge, Value::Null, 202),
            (admin, &recover, Value::Null, 409),
        ],
    )
    .await;
    assert_eq!(state_of(harness, id).await, ClusterState::Deleting);
}

async fn deleted_cluster_is_hidden_until_it_is_recovered(harness: &Harness) {
    let red = harness.organization("red").await;
    let db = &harness.manager.state.db;
    let id = harness.cluster(red.id, "demo").await;
    let developer = &harness.token(Some(red.id), Role::Developer, None, None).await;
    let limited = &harness.token(Some(red.id), Role::Admin, Some(id), None).await;
    let by_id = format!("GET /clusters/{id}");
    let recover = format!("POST /deleted-clusters/{id}/recover");
    let placeholder = format!("f{}", &id.to_string()[1..]);
    check(
        harness,
        &[
            (developer, "POST /clusters/demo/nodepools", json!({"name": "w", "size": 1}), 201),
            (developer, &recover, Value::Null, 404),
            (developer, "DELETE /clusters/demo", Value::Null, 202),
            (developer, "GET /clusters/demo", Value::Null, 404),
            (developer, &by_id, Value::Null, 404),
            (developer, &format!("GET /clusters/{placeholder}"), Value::Null, 404),
            (developer, "POST /clusters", json!({"name": placeholder}), 400),
            (developer, "POST /forks", json!({"source": id, "name": "copy"}), 404),
            (limited, "GET /operations", Value::Null, 401),
            (&harness.operator_token().await, "DELETE", Value::Null, 409),
        ],
    )
    .await;
    assert!(items(harness, developer, "clusters").await.is_empty());
    assert!(db.organization_pools(red.id, None, 10).await.unwrap().is_empty());
    assert!(db.cluster_routes(&[id].into()).await.unwrap().is_empty());
    let deleted = &items(harness, developer, "deleted-clusters").await[0];
    assert_eq!((&deleted["name"], &deleted["state"]), (&json!("demo"), &json!("deleted")));
    assert_eq!(deleted["retention"]["purge_at"], "2026-12-08T00:00:00Z");

    let blue = harness.organization("blue").await;
    let stranger = harness.token(Some(blue.id), Role::Admin, None, None).await;
    let foreign_path = format!("/api/v1/organizations/blue/deleted-clusters/{id}");
    harness.send(&stranger, "DELETE", &foreign_path, None).await.expect_status(404);
    harness.send(&stranger, "POST", &format!("{foreign_path}/recover"), None).await.expect_status(404);

    harness.cluster(red.id, "demo").await;
    check(
        harness,
        &[
            (developer, &recover, Value::Null, 409),
            (developer, &recover, json!({"name": placeholder}), 400),
            (developer, &recover, json!({"name": "old"}), 202),
            (limited, &by_id, Value::Null, 200),
            (developer, "GET /clusters/old/nodepools/w", Value::Null, 200),
        ],
    )
    .await;
    assert!(!db.cluster_routes(&[id].into()).await.unwrap().is_empty());
    assert!(items(harness, developer, "deleted-clusters").await.is_empty());
    assert!(items(harness, developer, "operations?state=running").await.is_empty());
}

async fn expiry_waits_for_the_retention_period_and_the_cells(harness: &Harness) {
    let red = harness.organization("red").await;
    let state = &harness.manager.state;
    let first = harness.cluster(red.id, "first").await;
    let second = harness.cluster(red.id, "second").await;
    let operator = &harness.operator_token().await;
    check(harness, &[(operator, "DELETE /clusters/first", Value::Null, 202)]).await;
    harness.advance(1);
    check(harness, &[(operator, "DELETE /clusters/second", Value::Null, 202)]).await;
    harness.advance(7 * DAY_SECONDS - 1);
    observe::refresh(state).await;
    purge_expired(&state.lifecycle).await.unwrap();
    assert_eq!(state_of(harness, first).await, ClusterState::Deleted, "its cell may know of a recovery");

    harness
        .send(operator, "PATCH", "/api/v1/cells/nowhere", Some(json!({"state": "lost"})))
        .await
        .expect_status(200);
    purge_expired(&state.lifecycle).await.unwrap();
    assert_eq!(state_of(harness, first).await, ClusterState::Deleting);
    assert_eq!(state_of(harness, second).await, ClusterState::Deleted, "it has one second left");
}

async fn unfinished_creation_is_not_retained(harness: &Harness) {
    let red = harness.organization("red").await;
    let id = harness.cluster(red.id, "demo").await;
    harness.manager.state.db.run(sql("UPDATE clusters SET state = 'creating'")).await.unwrap();
    let developer = &harness.token(Some(red.id), Role::Developer, None, None).await;
    check(harness, &[(developer, "DELETE /clusters/demo", Value::Null, 202)]).await;
    assert_eq!(state_of(harness, id).await, ClusterState::Deleting);
    assert!(items(harness, developer, "deleted-clusters").await.is_empty());
}

async fn too_many_deleted_clusters_stop_creation_but_not_deletion(harness: &Harness) {
    let red = harness.organization("red").await;
    harness.cluster(red.id, "demo").await;
    harness.cluster(red.id, "other").await;
    let fill = sql("WITH RECURSIVE numbers (n) AS (SELECT 1001 UNION ALL SELECT n + 1 FROM numbers WHERE n < 999 + $1)
         INSERT INTO clusters (id, organization_id, name, state, kubernetes_version, created_ms,
             assigned_generation, deleted_name, deleted_ms, purge_ms)
         SELECT '00000000-0000-7000-8000-00000000' || n, organization_id, 'c' || n, 'ready', kubernetes_version,
             created_ms, 1, 'ci', created_ms, created_ms + 1000
         FROM numbers, clusters WHERE name = 'demo'");
    harness.manager.state.db.run(fill.bind(MAX_DELETED_CLUSTERS)).await.unwrap();
    let developer = &harness.token(Some(red.id), Role::Developer, None, None).await;
    let is_refused_by_limit = async |name: &str| {
        let response =
            harness.send(developer, "POST", &format!("{ORG}/clusters"), Some(json!({"name": name}))).await;
        response.status == 409 && response.text("detail").contains("limit of 1000 deleted clusters")
    };
    assert!(!is_refused_by_limit("before").await);
    check(harness, &[(developer, "DELETE /clusters/demo", Value::Null, 202)]).await;
    assert!(is_refused_by_limit("after").await);
    check(harness, &[(developer, "DELETE /clusters/other", Value::Null, 202)]).await;
}
