//! Tests for signing in, members and tokens.

use std::assert_matches;
use std::time::Duration;

use base_brake::TestBrake;
use manager_db::sql;
use serde_json::{Value, json};

use super::{Harness, OPERATOR, PASSWORD, TestCredentials};

scenarios!(
    people_sign_in_and_out,
    wrong_password_and_unknown_user_get_same_response,
    wrong_passwords_are_rate_limited,
    sessions_have_idle_and_absolute_expiry,
    a_new_password_ends_other_sessions,
    cookie_allows_changes_only_from_same_origin,
    an_invitation_works_once,
    accepting_invitation_requires_existing_password,
    last_admin_cannot_be_removed_or_demoted,
    token_cannot_exceed_its_creator,
    token_loses_access_with_its_creator,
    cluster_scoped_token_sees_no_other_cluster,
    hostile_values_get_descriptive_errors,
    unused_invited_user_is_deleted,
    an_expired_token_is_listed_for_a_while,
    lists_come_in_pages,
);

const SESSIONS: &str = "/api/v1/sessions";
const SESSION: &str = "/api/v1/session";
const ACCEPT: &str = "/api/v1/invitations/accept";
const MEMBERS: &str = "/api/v1/organizations/red/members";

fn credentials(email: &str, password: &str) -> Option<Value> {
    Some(json!({"email": email, "password": password}))
}

async fn people_sign_in_and_out(harness: &Harness) {
    harness.create_operator().await;
    let session = harness
        .send(&TestCredentials::Anonymous, "POST", SESSIONS, credentials(OPERATOR, PASSWORD))
        .await
        .expect_status(201);
    let cookie = session.header("set-cookie").unwrap();
    for part in ["__Host-roadstead=rss_", "; Path=/", "; Secure", "; HttpOnly", "; SameSite=Strict"] {
        assert!(cookie.contains(part), "{cookie}");
    }
    assert_eq!(session.body["user"]["email"], OPERATOR);
    assert_eq!(session.text("expires_at"), "2026-12-01T12:00:00Z");
    let credential = TestCredentials::Bearer(session.text("secret"));
    let identity = harness.send(&credential, "GET", SESSION, None).await.expect_status(200).body;
    assert_eq!((&identity["operator"], &identity["memberships"]), (&json!(true), &json!([])), "{identity}");
    let signed_out = harness.send(&credential, "DELETE", SESSION, None).await.expect_status(204);
    assert!(signed_out.header("set-cookie").unwrap().contains("Max-Age=0"));
    harness.send(&credential, "GET", SESSION, None).await.expect_status(401);
    // Email addresses are case-insensitive.
    harness
        .send(&TestCredentials::Anonymous, "POST", SESSIONS, credentials(&OPERATOR.to_uppercase(), PASSWORD))
        .await
        .expect_status(201);

    harness.organization("red").await;
    let viewer = harness.member("red", "vera@red.example", "viewer").await;
    let identity = harness.send(&viewer, "GET", SESSION, None).await.expect_status(200).body;
    assert_eq!(identity["memberships"], json!([{"organization": "red", "role": "viewer"}]));
    assert_eq!(identity["operator"], json!(false));
    let token = harness.operator_token().await;
    harness.send(&token, "DELETE", SESSION, None).await.expect_status(409);
}

async fn wrong_password_and_unknown_user_get_same_response(harness: &Harness) {
    harness.create_operator().await;
    harness.organization("red").await;

    // Invited, without a password yet.
    let operator = harness.operator_token().await;
    let invite = json!({"email": "new@red.example", "role": "viewer"});
    harness.send(&operator, "POST", MEMBERS, Some(invite)).await.expect_status(201);

    let mut responses = Vec::new();
    for (email, password) in [
        (OPERATOR, "wrong horse battery"),
        (OPERATOR, ""),
        ("nobody@red.example", PASSWORD),
        ("new@red.example", PASSWORD),
        ("new@red.example", ""),
        ("no address", PASSWORD),
        ("a\0b@red.example", PASSWORD),
        ("' OR 1=1 --", "' OR 1=1 --"),
    ] {
        let response = harness
            .send(&TestCredentials::Anonymous, "POST", SESSIONS, credentials(email, password))
            .await
            .expect_status(401);
        assert!(response.header("set-cookie").is_none());
        responses.push(response.problem());
    }

    assert!(responses.windows(2).all(|pair| pair[0] == pair[1]), "{responses:?}");
}

async fn wrong_passwords_are_rate_limited(harness: &Harness) {
    harness.create_operator().await;
    for _ in 0..10 {
        harness
            .send(&TestCredentials::Anonymous, "POST", SESSIONS, credentials(OPERATOR, "wrong"))
            .await
            .expect_status(401);
    }
    let refused = harness
        .send(&TestCredentials::Anonymous, "POST", SESSIONS, credentials(OPERATOR, PASSWORD))
        .await
        .expect_status(429);
    let wait: u64 = refused.header("retry-after").unwrap().parse().unwrap();
    assert!((1..=31).contains(&wait), "{wait}");
    harness.advance(wait);
    harness
        .send(&TestCredentials::Anonymous, "POST", SESSIONS, credentials(OPERATOR, PASSWORD))
        .await
        .expect_status(201);
}

async fn sessions_have_idle_and_absolute_expiry(harness: &Harness) {
    const HOUR: u64 = 3600;
    harness.organization("red").await;
    let ann = harness.member("red", "ann@red.example", "viewer").await;
    // A session that is used every eleven hours lasts for a week.
    for hours in (11..=7 * 24 - 1).step_by(11) {
        harness.advance(11 * HOUR);
        assert_eq!(harness.send(&ann, "GET", SESSION, None).await.status, 200, "after {hours} h");
    }
    harness.advance(4 * HOUR);
    harness.send(&ann, "GET", SESSION, None).await.expect_status(401);
    // A session that is unused for twelve hours expires.
    let second_session = harness
        .send(&TestCredentials::Anonymous, "POST", SESSIONS, credentials("ann@red.example", PASSWORD))
        .await;
    let second_session = TestCredentials::Bearer(second_session.expect_status(201).text("secret"));
    harness.advance(12 * HOUR - 1);
    harness.send(&second_session, "GET", SESSION, None).await.expect_status(200);
    harness.advance(12 * HOUR);
    harness.send(&second_session, "GET", SESSION, None).await.expect_status(401);
}

async fn a_new_password_ends_other_sessions(harness: &Harness) {
    const NEW: &str = "wrong horse battery";
    harness.organization("red").await;
    let current_session = harness.member("red", "ann@red.example", "viewer").await;
    let sign_in = async |password: &str| {
        harness
            .send(&TestCredentials::Anonymous, "POST", SESSIONS, credentials("ann@red.example", password))
            .await
    };
    let other_session = TestCredentials::Bearer(sign_in(PASSWORD).await.expect_status(201).text("secret"));
    let change = async |credential: &TestCredentials, current: &str, new: &str| {
        let body = json!({"current": current, "new": new});
        harness.send(credential, "PUT", "/api/v1/session/password", Some(body)).await.status.as_u16()
    };
    assert_eq!(change(&current_session, "not the one it is", NEW).await, 403);
    assert_eq!(change(&current_session, PASSWORD, "too short").await, 400);
    assert_eq!(change(&current_session, PASSWORD, &"x".repeat(129)).await, 400);
    assert_eq!(change(&harness.operator_token().await, PASSWORD, NEW).await, 403, "a token has no password");
    assert_eq!(change(&current_session, PASSWORD, NEW).await, 204);
    harness.send(&current_session, "GET", SESSION, None).await.expect_status(200);
    harness.send(&other_session, "GET", SESSION, None).await.expect_status(401);
    sign_in(PASSWORD).await.expect_status(401);
    sign_in(NEW).await.expect_status(201);
}

async fn cookie_allows_changes_only_from_same_origin(harness: &Harness) {
    harness.organization("red").await;
    let TestCredentials::Bearer(secret) = harness.member("red", "ann@red.example", "admin").await else {
        unreachable!("members authenticate with a bearer secret")
    };

    let body = json!({"email": "bob@red.example", "role": "viewer"});
    for (headers, expected) in [
        (vec![], 403),
        (vec![("sec-fetch-site", "same-origin")], 201),
        (vec![("sec-fetch-site", "same-site")], 403),
        (vec![("sec-fetch-site", "cross-site")], 403),
        (vec![("sec-fetch-site", "none")], 403),
        (vec![("origin", "https://roadstead.test:8443")], 201),
        (vec![("origin", "https://roadstead.test")], 403),
        (vec![("origin", "http://roadstead.test:8443")], 403),
        (vec![("origin", "null")], 403),
        (vec![("origin", "https://evil.example")], 403),
        (vec![("sec-fetch-site", "cross-site"), ("origin", "https://roadstead.test:8443")], 403),
    ] {
        let credential = TestCredentials::Cookie(secret.clone(), headers.clone());
        let response = harness.send(&credential, "POST", MEMBERS, Some(body.clone())).await;
        assert_eq!(response.status.as_u16(), expected, "{headers:?}");
        harness.send(&credential, "GET", MEMBERS, None).await.expect_status(200);

        let handshake = [headers.as_slice(), &[("upgrade", "websocket")]].concat();
        let credential = TestCredentials::Cookie(secret.clone(), handshake);
        let response = harness.send(&credential, "GET", MEMBERS, None).await;
        assert_eq!(
            response.status.as_u16(),
            if expected == 403 { 403 } else { 200 },
            "WebSocket {headers:?}"
        );
    }
}

async fn an_invitation_works_once(harness: &Harness) {
    harness.organization("red").await;
    let admin = harness.member("red", "ann@red.example", "admin").await;

    let invite = async || {
        let body = json!({"email": "Bob@Red.example", "role": "developer"});
        harness.send(&admin, "POST", MEMBERS, Some(body)).await.expect_status(201).text("invitation")
    };
    let accept = async |invitation: &str, password: &str| {
        let body = json!({"invitation": invitation, "name": " Bob ", "password": password});
        harness.send(&TestCredentials::Anonymous, "POST", ACCEPT, Some(body)).await
    };

    let replaced = invite().await;
    let invitation = invite().await;
    let listed = harness.send(&admin, "GET", MEMBERS, None).await.expect_status(200).body;
    assert_eq!(listed["items"][1]["invited"], json!(true), "{listed}");
    assert_eq!(listed["items"][1].get("invitation"), None, "shown once");

    accept(&replaced, PASSWORD).await.expect_status(404);
    accept("rsi_00_00", PASSWORD).await.expect_status(404);
    accept(&invitation, "too short").await.expect_status(400);

    let session = accept(&invitation, PASSWORD).await.expect_status(201);
    assert_eq!(session.body["user"]["name"], "Bob");
    assert_eq!(session.body["user"]["email"], "bob@red.example");
    accept(&invitation, PASSWORD).await.expect_status(404);

    let bob = TestCredentials::Bearer(session.text("secret"));
    harness.send(&bob, "GET", "/api/v1/organizations/red", None).await.expect_status(200);
    let repeated_invite = json!({"email": "bob@red.example", "role": "viewer"});
    harness.send(&admin, "POST", MEMBERS, Some(repeated_invite)).await.expect_status(409);

    // Expired.
    let late = json!({"email": "late@red.example", "role": "viewer"});
    let late = harness.send(&admin, "POST", MEMBERS, Some(late)).await.expect_status(201).text("invitation");
    harness.advance(7 * 24 * 3600);
    accept(&late, PASSWORD).await.expect_status(404);
}

async fn accepting_invitation_requires_existing_password(harness: &Harness) {
    harness.organization("red").await;
    harness.organization("blue").await;
    let mallory = harness.member("blue", "mallory@blue.example", "admin").await;
    harness.member("red", "ann@red.example", "admin").await;

    let invite = json!({"email": "ann@red.example", "role": "admin"});
    let invited = harness
        .send(&mallory, "POST", "/api/v1/organizations/blue/members", Some(invite))
        .await
        .expect_status(201);
    assert_eq!(invited.body["user"]["name"], "", "the name of an existing account is not revealed");

    let accept = async |password: &str| {
        let body = json!({"invitation": invited.text("invitation"), "name": "Mallory", "password": password});
        harness.send(&TestCredentials::Anonymous, "POST", ACCEPT, Some(body)).await
    };

    // Holding the invitation does not prove that one owns the account.
    accept("mallory's own choice").await.expect_status(401);
    let session = accept(PASSWORD).await.expect_status(201);
    assert_eq!(session.body["user"]["name"], "ann@red.example");

    let identity = harness
        .send(&TestCredentials::Bearer(session.text("secret")), "GET", SESSION, None)
        .await
        .expect_status(200)
        .body;
    assert_eq!(
        identity["memberships"],
        json!([{"organization": "blue", "role": "admin"}, {"organization": "red", "role": "admin"}])
    );
}

async fn last_admin_cannot_be_removed_or_demoted(harness: &Harness) {
    harness.organization("red").await;
    let ann = harness.member("red", "ann@red.example", "admin").await;
    let ann_id = harness.user_id("ann@red.example").await;
    let operator = harness.operator_token().await;
    let member_path = |id: &str| format!("{MEMBERS}/{id}");
    harness.grant(&operator, "red").await;

    // An invited user does not count as an admin yet.
    let invite = json!({"email": "bob@red.example", "role": "admin"});
    harness.send(&ann, "POST", MEMBERS, Some(invite)).await.expect_status(201);
    for credential in [&ann, &operator] {
        harness.send(credential, "DELETE", &member_path(&ann_id), None).await.expect_status(409);
        harness
            .send(credential, "PATCH", &member_path(&ann_id), Some(json!({"role": "viewer"})))
            .await
            .expect_status(409);
        harness
            .send(credential, "PATCH", &member_path(&ann_id), Some(json!({"role": "admin"})))
            .await
            .expect_status(200);
    }

    let bob_id = harness.user_id("bob@red.example").await;
    harness.send(&ann, "DELETE", &member_path(&bob_id), None).await.expect_status(204);
    harness.send(&ann, "DELETE", &member_path(&bob_id), None).await.expect_status(404);

    let carl = harness.member("red", "carl@red.example", "admin").await;
    harness
        .send(&carl, "PATCH", &member_path(&ann_id), Some(json!({"role": "viewer"})))
        .await
        .expect_status(200);
    harness.send(&ann, "GET", MEMBERS, None).await.expect_status(403);
    harness
        .send(&carl, "PATCH", &member_path(&ann_id), Some(json!({"role": "operator"})))
        .await
        .expect_status(400);

    harness.send(&carl, "DELETE", &member_path(&ann_id), None).await.expect_status(204);
    harness.send(&ann, "GET", "/api/v1/organizations/red", None).await.expect_status(404);
}

async fn token_cannot_exceed_its_creator(harness: &Harness) {
    let red = harness.organization("red").await;
    harness.organization("blue").await;
    let admin = harness.member("red", "ann@red.example", "admin").await;
    let developer = harness.member("red", "dev@red.example", "developer").await;
    let in_an_hour = harness.now() + base_clock::SignedDuration::from_hours(1);
    let short_lived = harness.token(Some(red.id), fleet_model::Role::Admin, None, Some(in_an_hour)).await;
    let operator = harness.operator_token().await;

    let request = |role: &str, organization: Option<&str>| json!({"description": "ci", "role": role, "organization": organization});
    for (credential, body, expected) in [
        (&admin, request("admin", Some("red")), 201),
        (&admin, request("viewer", Some("red")), 201),
        (&admin, request("operator", None), 403),
        (&admin, request("operator", Some("red")), 422),
        (&admin, request("admin", Some("blue")), 404),
        (&admin, request("admin", None), 422),
        (&developer, request("viewer", Some("red")), 403),
        (&short_lived, request("operator", None), 403),
        (&short_lived, request("viewer", Some("blue")), 404),
        (&operator, request("operator", None), 201),
        (&operator, request("admin", Some("blue")), 201),
    ] {
        let response = harness.send(credential, "POST", "/api/v1/tokens", Some(body.clone())).await;
        assert_eq!(response.status.as_u16(), expected, "{credential:?} {body}");
    }

    // A token cannot outlive its creator either.
    for seconds in [None, Some(24 * 3600)] {
        let body = json!({"description": "", "role": "viewer", "organization": "red", "expires_in_seconds": seconds});
        let created =
            harness.send(&short_lived, "POST", "/api/v1/tokens", Some(body)).await.expect_status(201);
        assert_eq!(created.text("expires_at"), in_an_hour.to_string());
        let created = TestCredentials::Bearer(created.text("secret"));
        harness.send(&created, "GET", SESSION, None).await.expect_status(200);
    }

    // An admin of red can neither list nor delete other organizations' tokens.
    let listed = harness.send(&admin, "GET", "/api/v1/tokens", None).await.expect_status(200).body;
    let organizations: Vec<&Value> =
        listed["items"].as_array().unwrap().iter().map(|token| &token["organization"]).collect();
    assert!(organizations.len() >= 4 && organizations.iter().all(|name| **name == "red"), "{listed}");

    let all_tokens = harness.send(&operator, "GET", "/api/v1/tokens", None).await.expect_status(200).body;
    for token in all_tokens["items"].as_array().unwrap().iter().filter(|token| token["organization"] != "red")
    {
        let path = format!("/api/v1/tokens/{}", token["id"].as_str().unwrap());
        harness.send(&admin, "DELETE", &path, None).await.expect_status(404);
    }
    harness.send(&admin, "GET", "/api/v1/tokens?organization=blue", None).await.expect_status(404);
}

async fn token_loses_access_with_its_creator(harness: &Harness) {
    harness.organization("red").await;
    let ann = harness.member("red", "ann@red.example", "admin").await;
    let bob = harness.member("red", "bob@red.example", "admin").await;
    let body = json!({"description": "ci", "role": "admin", "organization": "red"});
    let created = harness.send(&bob, "POST", "/api/v1/tokens", Some(body.clone())).await.expect_status(201);
    assert_eq!(created.text("created_by"), "bob@red.example");
    let token = TestCredentials::Bearer(created.text("secret"));
    // A token created by this token is limited by the same user.
    let child = harness.send(&token, "POST", "/api/v1/tokens", Some(body)).await.expect_status(201);
    assert_eq!(child.text("created_by"), "bob@red.example");
    let child = TestCredentials::Bearer(child.text("secret"));
    let bob_path = format!("{MEMBERS}/{}", harness.user_id("bob@red.example").await);
    harness.send(&ann, "PATCH", &bob_path, Some(json!({"role": "viewer"}))).await.expect_status(200);
    for credential in [&token, &child] {
        harness.send(credential, "GET", MEMBERS, None).await.expect_status(403);
        harness.send(credential, "GET", "/api/v1/organizations/red", None).await.expect_status(200);
    }
    harness.send(&ann, "DELETE", &bob_path, None).await.expect_status(204);
    for credential in [&token, &child] {
        harness.send(credential, "GET", "/api/v1/organizations/red", None).await.expect_status(401);
    }
    harness.send(&bob, "GET", SESSION, None).await.expect_status(200);
    harness.send(&bob, "GET", "/api/v1/organizations/red", None).await.expect_status(404);
}

async fn cluster_scoped_token_sees_no_other_cluster(harness: &Harness) {
    let red = harness.organization("red").await;
    let own_cluster = harness.cluster(red.id, "mine").await;
    let other = harness.cluster(red.id, "other").await;
    let admin = harness.member("red", "ann@red.example", "admin").await;

    let request = |cluster: &str, role: &str| json!({"description": "", "role": role, "organization": "red", "cluster": cluster});
    let create = async |body| harness.send(&admin, "POST", "/api/v1/tokens", Some(body)).await;
    create(request("none", "developer")).await.expect_status(404);
    create(request("mine", "admin")).await.expect_status(422);
    let by_id = create(request(&own_cluster.to_string(), "viewer")).await.expect_status(201);
    let created = create(request("mine", "developer")).await.expect_status(201);
    assert_eq!(by_id.text("cluster"), created.text("cluster"));

    let token = TestCredentials::Bearer(created.text("secret"));
    let clusters = "/api/v1/organizations/red/clusters";
    for (path, expected) in [
        (format!("{clusters}/mine"), 200),
        (format!("{clusters}/{own_cluster}"), 200),
        (format!("{clusters}/other"), 404),
        (format!("{clusters}/{other}"), 404),
        (format!("{clusters}/nothing"), 404),
        (MEMBERS.to_owned(), 403),
        ("/api/v1/tokens".to_owned(), 403),
    ] {
        assert_eq!(harness.send(&token, "GET", &path, None).await.status.as_u16(), expected, "{path}");
    }

    let listed = harness.send(&token, "GET", clusters, None).await.expect_status(200).body;
    assert_eq!(listed["items"].as_array().unwrap().len(), 1, "{listed}");
    harness.send(&token, "POST", clusters, Some(json!({"name": "more"}))).await.expect_status(403);

    // Deleting the cluster deletes the token.
    let db = &harness.manager.state.db;
    db.run(sql("DELETE FROM clusters WHERE id = $1").bind(own_cluster)).await.unwrap();
    harness.send(&token, "GET", SESSION, None).await.expect_status(401);
}

async fn hostile_values_get_descriptive_errors(harness: &Harness) {
    let red = harness.organization("red").await;
    harness.cluster(red.id, "mine").await;
    let operator = harness.operator_token().await;

    let long = "x".repeat(300);
    let deep = format!("{}{}", "[".repeat(10_000), "]".repeat(10_000));
    let post = |path: &str, body: &str| (path.to_owned(), body.to_owned());
    let organizations = "/api/v1/organizations";
    for (path, body) in [
        post(organizations, ""),
        post(organizations, "null"),
        post(organizations, "[]"),
        post(organizations, r#"{"name":null}"#),
        post(organizations, r#"{"name":""}"#),
        post(organizations, r#"{"name":"Red"}"#),
        post(organizations, r#"{"name":"a/b"}"#),
        post(organizations, r#"{"name":"..\u0000"}"#),
        post(organizations, r#"{"name":"a'; DROP TABLE users; --"}"#),
        post(organizations, r#"{"name":"ok","admin":true}"#),
        post(organizations, r#"{"name":"ok","name":"ok"}"#),
        post(organizations, &format!(r#"{{"name":{deep}}}"#)),
        post(MEMBERS, r#"{"email":"x","role":"viewer"}"#),
        post(MEMBERS, r#"{"email":"x\u0000@red.example","role":"viewer"}"#),
        post(MEMBERS, r#"{"email":"x@red.example","role":"root"}"#),
        post(MEMBERS, r#"{"email":"x@red.example","role":"operator"}"#),
        post("/api/v1/tokens", &format!(r#"{{"description":"{long}","role":"operator"}}"#)),
        post("/api/v1/tokens", r#"{"description":"a\u0000b","role":"operator"}"#),
        post("/api/v1/tokens", r#"{"description":"","role":"operator","expires_in_seconds":0}"#),
        post("/api/v1/tokens", r#"{"description":"","role":"operator","expires_in_seconds":-1}"#),
        post("/api/v1/tokens", r#"{"description":"","role":"operator","expires_in_seconds":1e99}"#),
        post("/api/v1/organizations/red/clusters", r#"{"name":"x","replicas":-1}"#),
        post("/api/v1/organizations/red/clusters", r#"{"name":"x","labels":{"a b":"c"}}"#),
        post("/api/v1/organizations/red/clusters/mine/nodepools", r#"{"name":"w","size":-1}"#),
        post("/api/v1/organizations/red/clusters/mine/nodepools", r#"{"name":"w","size":1001}"#),
    ] {
        let response = harness.send_with(&operator, "POST", &path, Some(body.clone()), &[]).await;
        assert_eq!(response.status.as_u16(), 400, "{path} {body:.80}: {response:?}");
        assert_eq!(response.header("content-type"), Some("application/problem+json"), "{body:.80}");
        assert!(response.text("detail").len() > 5, "{response:?}");
    }

    for path in [
        "/api/v1/organizations?limit=0",
        "/api/v1/organizations?limit=501",
        "/api/v1/organizations?limit=-9223372036854775809",
        "/api/v1/organizations?limit=1&limit=2",
        "/api/v1/organizations?continue=%00",
    ] {
        harness.send(&operator, "GET", path, None).await.expect_status(400);
    }

    for path in [
        "/api/v1/organizations/%00",
        "/api/v1/organizations/%ff",
        "/api/v1/organizations/..%2f..",
        "/api/v1/organizations/red/members/%00",
        "/api/v1/organizations/red/clusters/%00",
        "/api/v1/organizations/red%00",
    ] {
        let response = harness.send(&operator, "GET", path, None).await;
        assert_matches!(response.status.as_u16(), 404 | 405, "{path}: {response:?}");
    }

    let huge = harness
        .send_with(
            &operator,
            "POST",
            organizations,
            Some(format!(r#"{{"name":"{}"}}"#, "x".repeat(70_000))),
            &[],
        )
        .await;
    assert_eq!(huge.status, 413);

    let form =
        harness.send_with(&operator, "POST", organizations, None, &[("content-type", "text/plain")]).await;
    assert_eq!(form.status, 415);
}

/// A removed user who never accepted an invitation is deleted. A user with an account is not.
async fn unused_invited_user_is_deleted(harness: &Harness) {
    harness.organization("red").await;
    let operator = harness.operator_token().await;
    harness.member("red", "ann@red.example", "viewer").await;
    harness.grant(&operator, "red").await;
    let invite = json!({"email": "gone@red.example", "role": "viewer"});
    harness.send(&operator, "POST", MEMBERS, Some(invite)).await.expect_status(201);
    let db = &harness.manager.state.db;
    for email in ["ann@red.example", "gone@red.example"] {
        let id = harness.user_id(email).await;
        // The user is not deleted while the invitation exists.
        db.delete_expired(harness.now(), harness.now(), &TestBrake::permit()).await.unwrap();
        harness.send(&operator, "DELETE", &format!("{MEMBERS}/{id}"), None).await.expect_status(204);
    }
    db.delete_expired(harness.now(), harness.now(), &TestBrake::permit()).await.unwrap();
    let user_exists = async |email: &str| db.user_by_email(&email.parse().unwrap()).await.unwrap().is_some();
    assert_eq!((user_exists("ann@red.example").await, user_exists("gone@red.example").await), (true, false));
}

/// An expired token stays listed for a month, so that users can find out why a program stopped working.
async fn an_expired_token_is_listed_for_a_while(harness: &Harness) {
    harness.organization("red").await;
    let operator = harness.operator_token().await;
    for name in ["short", "endless"] {
        let mut token = json!({"description": name, "role": "viewer", "organization": "red"});
        if name == "short" {
            token["expires_in_seconds"] = json!(60);
        }
        harness.send(&operator, "POST", "/api/v1/tokens", Some(token)).await.expect_status(201);
    }
    for (days, expected) in [(1, 2), (30, 2), (31, 1)] {
        let now = harness.now() + Duration::from_secs(days * 24 * 3600);
        harness.manager.state.db.delete_expired(now, harness.now(), &TestBrake::permit()).await.unwrap();
        let listed = harness.send(&operator, "GET", "/api/v1/tokens?organization=red", None).await;
        assert_eq!(listed.body["items"].as_array().map(Vec::len), Some(expected), "after {days} days");
    }
}

async fn lists_come_in_pages(harness: &Harness) {
    let red = harness.organization("red").await;
    let operator = harness.operator_token().await;
    harness.grant(&operator, "red").await;

    for number in 0..5 {
        harness.organization(&format!("org-{number}")).await;
        harness.cluster(red.id, &format!("cluster-{number}")).await;
        let invite = json!({"email": format!("u{number}@red.example"), "role": "viewer"});
        harness.send(&operator, "POST", MEMBERS, Some(invite)).await.expect_status(201);
        harness.operator_token().await;
    }

    for (path, count) in [
        ("/api/v1/organizations", 6),
        ("/api/v1/organizations/red/clusters", 5),
        (MEMBERS, 5),
        ("/api/v1/tokens", 6),
    ] {
        let mut collected = Vec::new();
        let mut next = String::new();
        loop {
            let url = format!("{path}?limit=2{next}");
            let page = harness.send(&operator, "GET", &url, None).await.expect_status(200).body;
            let items = page["items"].as_array().unwrap();
            assert!(items.len() <= 2);
            collected.extend(items.iter().map(Value::to_string));
            match page["continue"].as_str() {
                Some(token) => next = format!("&continue={token}"),
                None => break,
            }
        }

        let unpaged = harness.send(&operator, "GET", path, None).await.expect_status(200).body;
        let unpaged: Vec<String> =
            unpaged["items"].as_array().unwrap().iter().map(Value::to_string).collect();
        assert_eq!((collected.len(), &collected), (count, &unpaged), "{path}");
    }
}
