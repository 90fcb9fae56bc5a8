//! Tests the rows of kubeconfig revocations. No cell responds, so no kubeconfig is issued, but each is
//! recorded before that step. For the same reason, a revocation stays unconfirmed (202).

use std::assert_matches;
use std::time::Duration;

use axum::body::Body;
use axum::http::Request;
use base_brake::TestBrake;
use fleet_model::Role;
use manager_db::{DbError, NewToken, sql};
use manager_http::rest::PeerAddress;
use serde_json::{Value, json};
use tower::ServiceExt;

use super::{Harness, PASSWORD, TestCredentials};

scenarios!(
    demotion_and_removal_revoke_kubeconfigs,
    deleting_operator_token_revokes_in_all_organizations,
    revocations_are_bounded,
    deleting_a_token_ends_what_it_created,
    invitations_and_join_tokens_end_with_their_creator,
    event_stream_ends_with_access,
);

const KUBECONFIG: &str = "/api/v1/organizations/red/clusters/demo/kubeconfig";
const MEMBERS: &str = "/api/v1/organizations/red/members";
const DAY_SECONDS: u64 = 24 * 3600;

async fn request_kubeconfig(harness: &Harness, credential: &TestCredentials, body: Option<Value>) -> u16 {
    harness.send(credential, "POST", KUBECONFIG, body).await.status.as_u16()
}

async fn demotion_and_removal_revoke_kubeconfigs(harness: &Harness) {
    let red = harness.organization("red").await;
    let blue = harness.organization("blue").await;
    let id = harness.cluster(red.id, "demo").await;
    let ann = harness.member("red", "ann@red.example", "admin").await;
    let bob = harness.member("red", "bob@red.example", "admin").await;
    let bob_path = format!("{MEMBERS}/{}", harness.user_id("bob@red.example").await);
    let db = &harness.manager.state.db;
    let state = async || {
        let mut users: Vec<(String, i64)> =
            db.revocations(red.id).await.unwrap().into_iter().map(|row| (row.user, row.before_ms)).collect();
        users.sort();
        (users, db.cluster_row(id).await.unwrap().unwrap().generation)
    };
    let token = async |credential: &TestCredentials, name: &str| {
        let body = json!({"description": name, "role": "developer", "organization": "red"});
        let created = harness.send(credential, "POST", "/api/v1/tokens", Some(body)).await.expect_status(201);
        (created.text("id"), TestCredentials::Bearer(created.text("secret")))
    };

    for (body, expected) in [
        (Some(json!({"expires_in_seconds": 599})), 400),
        (Some(json!({"expires_in_seconds": 366 * DAY_SECONDS})), 400),
        (Some(json!({"expires_in": 1})), 400),
        (Some(json!([])), 400),
        (Some(json!({})), 503),
        (None, 503),
    ] {
        assert_eq!(request_kubeconfig(harness, &bob, body.clone()).await, expected, "{body:?}");
    }
    assert_eq!(request_kubeconfig(harness, &ann, None).await, 503);
    let (kept_id, kept_token) = token(&bob, "kept").await;
    let (unused, _) = token(&bob, "unused").await;
    let (deleted_id, deleted_token) = token(&ann, "gone").await;
    for program in [&kept_token, &deleted_token] {
        assert_eq!(request_kubeconfig(harness, program, None).await, 503);
    }
    let (users, first) = state().await;
    assert_eq!(users, []);

    // Delete a token that has a kubeconfig, and one that has none.
    let stranger = harness.member("blue", "eve@blue.example", "admin").await;
    harness.send(&stranger, "DELETE", &format!("/api/v1/tokens/{deleted_id}"), None).await.expect_status(404);
    assert_eq!(state().await, (vec![], first), "a request from another organization revokes nothing");
    harness.advance(10);
    let deleted_ms = harness.now().as_millisecond();
    harness.send(&ann, "DELETE", &format!("/api/v1/tokens/{deleted_id}"), None).await.expect_status(202);
    harness.send(&bob, "DELETE", &format!("/api/v1/tokens/{unused}"), None).await.expect_status(202);
    assert_eq!(state().await, (vec![(format!("token:{deleted_id}"), deleted_ms)], first + 1));

    // A demotion revokes his kubeconfigs and those of his tokens. An unchanged role or a promotion does not.
    harness.advance(10);
    let demoted_ms = harness.now().as_millisecond();
    for role in ["developer", "developer", "admin"] {
        harness.send(&ann, "PATCH", &bob_path, Some(json!({"role": role}))).await.expect_status(202);
    }
    let expected = |bob_ms| {
        let mut revocations = vec![
            ("bob@red.example".to_owned(), bob_ms),
            (format!("token:{deleted_id}"), deleted_ms),
            (format!("token:{kept_id}"), bob_ms),
        ];
        revocations.sort();
        revocations
    };
    assert_eq!(state().await, (expected(demoted_ms), first + 2));

    // A removal covers a kubeconfig requested at the same moment, even with clock skew.
    assert_eq!(request_kubeconfig(harness, &bob, None).await, 503);
    harness.advance(10);
    let removed_ms = harness.now().as_millisecond();
    harness.send(&ann, "DELETE", &bob_path, None).await.expect_status(202);
    assert_eq!(state().await, (expected(removed_ms), first + 3));
    assert_eq!(request_kubeconfig(harness, &bob, None).await, 404);

    // A revocation is deleted once all of the credentials that it covers have expired.
    assert_eq!(db.revocations(blue.id).await.unwrap(), []);
    harness.advance(29 * DAY_SECONDS);
    db.delete_expired(harness.now(), harness.now(), &TestBrake::permit()).await.unwrap();
    assert_eq!(state().await.0, []);
}

/// An operator token may have kubeconfigs in every organization.
async fn deleting_operator_token_revokes_in_all_organizations(harness: &Harness) {
    let red = harness.organization("red").await;
    let blue = harness.organization("blue").await;
    harness.cluster(red.id, "demo").await;
    harness.cluster(blue.id, "demo").await;
    let created = harness.token(None, Role::Operator, None, None).await;
    for org in ["red", "blue"] {
        let path = format!("/api/v1/organizations/{org}/clusters/demo/kubeconfig");
        harness.send(&created, "POST", &path, None).await.expect_status(503);
    }
    let id = harness.send(&created, "GET", "/api/v1/session", None).await.body["token"]["id"].clone();
    let id = id.as_str().unwrap();
    harness.send(&created, "DELETE", &format!("/api/v1/tokens/{id}"), None).await.expect_status(202);
    for organization in [red.id, blue.id] {
        let rows = harness.manager.state.db.revocations(organization).await.unwrap();
        assert_eq!(rows.len(), 1);
        assert_eq!(rows[0].user, format!("token:{id}"));
    }
}

/// Cells hold revocations in memory. Beyond the limit, the oldest are merged into one for all users instead
/// of being dropped.
async fn revocations_are_bounded(harness: &Harness) {
    let red = harness.organization("red").await;
    harness.cluster(red.id, "demo").await;
    let db = &harness.manager.state.db;
    let now = harness.now().as_millisecond();
    let rows = (0..500_i64).map(|number| (format!("token:{number:03}"), number, number));
    // This row ties with the last one of the older half, and expires after all others.
    let tied = ("token:tied".to_owned(), 249, 9_000);
    for (user, before_offset_ms, expiry_offset_ms) in rows.chain([tied]) {
        db.run(
            sql("INSERT INTO revocations (organization_id, user_name, before_ms, expires_ms) VALUES ($1, $2, $3, $4)")
                .bind(red.id)
                .bind(user)
                .bind(now - 1000 + before_offset_ms)
                .bind(now + 1_000_000 + expiry_offset_ms),
        )
        .await
        .unwrap();
    }

    let created = harness.token(Some(red.id), Role::Admin, None, None).await;
    assert_eq!(request_kubeconfig(harness, &created, None).await, 503);

    let id = harness.send(&created, "GET", "/api/v1/session", None).await.body["token"]["id"].clone();
    let id = id.as_str().unwrap();
    harness.send(&created, "DELETE", &format!("/api/v1/tokens/{id}"), None).await.expect_status(202);

    let rows = db.revocations(red.id).await.unwrap();
    assert_eq!(rows.len(), 252);
    assert_eq!((rows[0].user.as_str(), rows[0].before_ms), ("", now - 1000 + 249));
    assert_eq!(rows[0].expires_ms, now + 1_000_000 + 9_000);
    assert!(rows.iter().any(|row| row.user == format!("token:{id}")));
    assert!(rows.iter().all(|row| row.user != "token:249") && rows.iter().any(|row| row.user == "token:250"));
}

/// Returns the ID and the credentials of a new token.
async fn create_token(harness: &Harness, creator: &TestCredentials, role: &str) -> (String, TestCredentials) {
    let organization = (role != "operator").then_some("red");
    let body = json!({"description": "", "role": role, "organization": organization});
    let created = harness.send(creator, "POST", "/api/v1/tokens", Some(body)).await.expect_status(201);
    (created.text("id"), TestCredentials::Bearer(created.text("secret")))
}

async fn invite(harness: &Harness, inviter: &TestCredentials, email: &str) -> String {
    let body = json!({"email": email, "role": "admin"});
    harness.send(inviter, "POST", MEMBERS, Some(body)).await.expect_status(201).text("invitation")
}

async fn can_accept(harness: &Harness, invitation: &str) -> bool {
    let body = json!({"invitation": invitation, "name": "x", "password": PASSWORD});
    let path = "/api/v1/invitations/accept";
    harness.send(&TestCredentials::Anonymous, "POST", path, Some(body)).await.status.is_success()
}

async fn deleting_a_token_ends_what_it_created(harness: &Harness) {
    let red = harness.organization("red").await;
    harness.cluster(red.id, "demo").await;
    let root = harness.operator_token().await;
    let (_, sibling) = create_token(harness, &root, "operator").await;
    let (parent_id, parent) = create_token(harness, &root, "operator").await;
    let (_, child) = create_token(harness, &parent, "operator").await;
    let (grandchild_id, grandchild) = create_token(harness, &child, "admin").await;
    assert_eq!(request_kubeconfig(harness, &grandchild, None).await, 503);
    let ended = invite(harness, &grandchild, "ended@red.example").await;
    harness.grant(&sibling, "red").await;
    let kept = invite(harness, &sibling, "kept@red.example").await;
    for creator in [&child, &sibling] {
        let body = json!({"role": "cell", "zone": "a"});
        harness.send(creator, "POST", "/api/v1/fleet/tokens", Some(body)).await.expect_status(201);
    }

    harness.send(&root, "DELETE", &format!("/api/v1/tokens/{parent_id}"), None).await.expect_status(202);
    for (token, expected) in
        [(&root, 200), (&sibling, 200), (&parent, 401), (&child, 401), (&grandchild, 401)]
    {
        harness.send(token, "GET", "/api/v1/session", None).await.expect_status(expected);
    }
    let db = &harness.manager.state.db;
    let revoked: Vec<String> =
        db.revocations(red.id).await.unwrap().into_iter().map(|row| row.user).collect();
    assert_eq!(revoked, [format!("token:{grandchild_id}")]);
    assert_eq!(db.enrollment_tokens("", 10).await.unwrap().len(), 1);
    assert_eq!(db.members(red.id, "", 10).await.unwrap().len(), 1);
    assert_eq!((can_accept(harness, &ended).await, can_accept(harness, &kept).await), (false, true));

    // This request was authorized before the deletion.
    let late = NewToken {
        id: "late",
        description: "",
        role: Role::Operator,
        organization: None,
        cluster: None,
        created_by: None,
        created_by_token: Some(parent_id.as_str()),
        secret_hash: "",
        created_at: harness.now(),
        expires_at: None,
    };
    assert_matches!(db.put_token(&late).await, Err(DbError::Constraint));
}

async fn invitations_and_join_tokens_end_with_their_creator(harness: &Harness) {
    let red = harness.organization("red").await;
    harness.cluster(red.id, "demo").await;
    let ann = harness.member("red", "ann@red.example", "admin").await;
    let kept = invite(harness, &ann, "kept@red.example").await;
    for (email, method, body) in [
        ("bob@red.example", "DELETE", None),
        ("eve@red.example", "PATCH", Some(json!({"role": "developer"}))),
    ] {
        let member = harness.member("red", email, "admin").await;
        let (_, token) = create_token(harness, &member, "admin").await;
        let direct = invite(harness, &member, &format!("second-{email}")).await;
        let through_token = invite(harness, &token, &format!("third-{email}")).await;
        let join_tokens = "/api/v1/organizations/red/clusters/demo/join-tokens";
        harness.send(&member, "POST", join_tokens, Some(json!({}))).await.expect_status(503);

        let path = format!("{MEMBERS}/{}", harness.user_id(email).await);
        harness.send(&ann, method, &path, body).await.expect_status(202);
        assert!(
            !can_accept(harness, &direct).await && !can_accept(harness, &through_token).await,
            "{method}"
        );
        let revocations = harness.manager.state.db.revocations(red.id).await.unwrap();
        assert!(revocations.iter().any(|row| row.user == email), "{method}");
    }
    assert!(can_accept(harness, &kept).await);
}

async fn event_stream_ends_with_access(harness: &Harness) {
    harness.organization("red").await;
    let ann = harness.member("red", "ann@red.example", "admin").await;
    let bob = harness.member("red", "bob@red.example", "viewer").await;
    let bob_path = format!("{MEMBERS}/{}", harness.user_id("bob@red.example").await);
    let (token_id, token) = create_token(harness, &ann, "viewer").await;
    let token_path = format!("/api/v1/tokens/{token_id}");

    for (reader, email, path) in [
        (&bob, "bob@red.example", bob_path.as_str()),
        (&token, "ann@red.example", token_path.as_str()),
        (&ann, "ann@red.example", "/api/v1/session"),
    ] {
        let TestCredentials::Bearer(secret) = reader else { unreachable!() };
        let request = Request::get("/api/v1/organizations/red/events")
            .header("host", "roadstead.test:8443")
            .header("authorization", format!("Bearer {secret}"))
            .extension(PeerAddress(([192, 0, 2, 1], 4711).into()));
        let response = harness.router.clone().oneshot(request.body(Body::empty()).unwrap()).await.unwrap();
        assert_eq!(response.status(), 200);

        // The periodic check would end the stream too, so also require the announcement.
        let user = harness.user_id(email).await.parse().ok();
        let announced = harness.manager.state.feed.access_changed(user);
        harness.send(&ann, "DELETE", path, None).await.expect_status(204);
        let ended = async { tokio::join!(announced, axum::body::to_bytes(response.into_body(), 1 << 20)).1 };
        tokio::time::timeout(Duration::from_secs(120), ended).await.expect(path).unwrap();
    }
}
