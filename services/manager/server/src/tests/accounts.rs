//! Tests for links by email, second factors, session lists, operator accounts and erasure.

use std::path::{Path, PathBuf};

use dev_testkit::TestPostgres;
use manager_core::config::ManagerConfig;
use manager_core::mail::{MailConfig, MailDestination};
use manager_db::{CountRow, DatabaseUrl, sql};
use manager_identity::accounts::totp::authenticator_code;
use serde_json::{Value, json};

use super::{Harness, OPERATOR, PASSWORD, TestCredentials, TestResponse};

scenarios!(
    a_second_factor_guards_every_sign_in,
    sessions_are_listed_and_ended,
    operators_are_invited_and_removed,
    deleting_an_organization_erases_its_people,
);

const ANN: &str = "ann@red.example";
const NEW_PASSWORD: &str = "another horse battery";

async fn post(harness: &Harness, credentials: &TestCredentials, path: &str, body: Value) -> TestResponse {
    harness.send(credentials, "POST", &format!("/api/v1/{path}"), Some(body)).await
}

async fn post_anonymously(harness: &Harness, path: &str, body: Value) -> TestResponse {
    post(harness, &TestCredentials::Anonymous, path, body).await
}

async fn get(harness: &Harness, credentials: &TestCredentials, path: &str) -> TestResponse {
    harness.send(credentials, "GET", &format!("/api/v1/{path}"), None).await
}

#[track_caller]
fn bearer(response: TestResponse) -> TestCredentials {
    TestCredentials::Bearer(response.expect_status(201).text("secret"))
}

/// Turns on the second factor, and returns its key and its recovery codes.
pub(super) async fn enable_totp(
    harness: &Harness,
    user: &TestCredentials,
    password: &str,
) -> (String, Value) {
    let key = post(harness, user, "session/totp", json!({"password": password}))
        .await
        .expect_status(201)
        .text("secret");
    let code = json!({"code": authenticator_code(&key, harness.now())});
    let confirmed = post(harness, user, "session/totp/confirm", code).await.expect_status(200);
    (key, confirmed.body["recovery_codes"].clone())
}

/// Removes the only message from the directory, and returns its code.
pub(super) fn take_code(directory: &Path, recipient: &str) -> String {
    let files: Vec<PathBuf> =
        std::fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path()).collect();
    assert_eq!(files.len(), 1, "{files:?}");
    let message = std::fs::read_to_string(&files[0]).unwrap();
    std::fs::remove_file(&files[0]).unwrap();
    assert!(message.contains(&format!("To: {recipient}")), "{message}");
    message.lines().find(|line| line.starts_with("rs")).unwrap().to_owned()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs PostgreSQL; run `cargo xtask test --system`"]
async fn an_address_belongs_to_the_owner_of_its_mailbox() {
    let dir = tempfile::tempdir().unwrap();
    let mut postgres = TestPostgres::start().unwrap();
    let mailbox = dir.path().join("mail");
    for database in
        [DatabaseUrl::Sqlite(dir.path().join("manager.db")), postgres.database().unwrap().parse().unwrap()]
    {
        // Before the fleet has mail, an admin takes Ann's address.
        let config = Harness::config(database);
        let harness = Box::pin(Harness::start_with(config.clone())).await;
        harness.organization("evil").await;
        let squatter = harness.member("evil", ANN, "admin").await;
        let token = json!({"description": "", "role": "admin", "organization": "evil"});
        let token = bearer(post(&harness, &squatter, "tokens", token).await);
        enable_totp(&harness, &squatter, PASSWORD).await;
        post_anonymously(&harness, "sign-ups", json!({"email": ANN})).await.expect_status(403);
        post_anonymously(&harness, "password-resets", json!({"email": ANN})).await.expect_status(403);
        harness.stop().await;

        let destination = MailDestination::Directory(mailbox.clone());
        let mail = Some(MailConfig { from: "mail@roadstead.test".to_owned(), destination });
        let harness = Box::pin(Harness::start_with(ManagerConfig { mail, sign_up: true, ..config })).await;
        let invite = json!({"email": "bob@red.example", "role": "admin"});
        let invited =
            post(&harness, &squatter, "organizations/evil/members", invite).await.expect_status(201);
        assert_eq!(invited.body.get("invitation"), None);
        assert_eq!(invited.text("invitation_folder"), mailbox.display().to_string());
        let accept = json!({"invitation": take_code(&mailbox, "bob@red.example"), "name": "Bob", "password": PASSWORD});
        let bob = bearer(post_anonymously(&harness, "invitations/accept", accept).await);
        assert_eq!(get(&harness, &bob, "session/security").await.body["email_verified"], true);

        // A verification link works only for the account that asked for it, and only for that purpose.
        post(&harness, &squatter, "session/email-verification", json!({})).await.expect_status(202);
        let code = take_code(&mailbox, ANN);
        post(&harness, &bob, "session/email-verification/confirm", json!({"code": code}))
            .await
            .expect_status(404);
        let misuse = json!({"code": code, "password": NEW_PASSWORD});
        post_anonymously(&harness, "password-resets/confirm", misuse).await.expect_status(404);

        for email in ["nobody@red.example", ANN] {
            post_anonymously(&harness, "password-resets", json!({"email": email})).await.expect_status(202);
        }
        let reset = json!({"code": take_code(&mailbox, ANN), "password": NEW_PASSWORD});
        let ann = bearer(post_anonymously(&harness, "password-resets/confirm", reset.clone()).await);
        post_anonymously(&harness, "password-resets/confirm", reset).await.expect_status(404);
        for ended in [&squatter, &token] {
            get(&harness, ended, "session").await.expect_status(401);
        }

        post_anonymously(&harness, "sign-ups", json!({"email": ANN})).await.expect_status(202);
        let code = take_code(&mailbox, ANN);
        for (organization, password, expected) in [
            ("red", PASSWORD, 401),
            ("evil", NEW_PASSWORD, 409),
            ("red", NEW_PASSWORD, 201),
            ("blue", NEW_PASSWORD, 404),
        ] {
            let body = json!({"code": code, "organization": organization, "password": password});
            post_anonymously(&harness, "sign-ups/confirm", body).await.expect_status(expected);
        }
        assert_eq!(get(&harness, &ann, "organizations/red/subscription").await.body["plan"], "sign-up");

        // The address is verified now, so a reset does not bypass the second factor.
        enable_totp(&harness, &ann, NEW_PASSWORD).await;
        post_anonymously(&harness, "password-resets", json!({"email": ANN})).await.expect_status(202);
        let reset = json!({"code": take_code(&mailbox, ANN), "password": PASSWORD});
        post_anonymously(&harness, "password-resets/confirm", reset.clone()).await.expect_status(401);
        harness.advance(3600);
        post_anonymously(&harness, "password-resets/confirm", reset).await.expect_status(404);

        // A new password ends the reset links that were sent before it.
        post_anonymously(&harness, "password-resets", json!({"email": ANN})).await.expect_status(202);
        let reset = json!({"code": take_code(&mailbox, ANN), "password": PASSWORD});
        let change = json!({"current": NEW_PASSWORD, "new": PASSWORD});
        harness.send(&ann, "PUT", "/api/v1/session/password", Some(change)).await.expect_status(204);
        post_anonymously(&harness, "password-resets/confirm", reset).await.expect_status(404);
        harness.stop().await;
    }
}

async fn a_second_factor_guards_every_sign_in(harness: &Harness) {
    harness.organization("red").await;
    harness.organization("blue").await;
    let ann = harness.member("red", ANN, "admin").await;
    let operator = harness.operator_token().await;
    post(harness, &ann, "session/totp", json!({"password": "wrong"})).await.expect_status(403);
    let other =
        bearer(post_anonymously(harness, "sessions", json!({"email": ANN, "password": PASSWORD})).await);
    let (key, recovery_codes) = enable_totp(harness, &ann, PASSWORD).await;
    get(harness, &other, "session").await.expect_status(401);
    post(harness, &ann, "session/totp", json!({"password": PASSWORD})).await.expect_status(409);
    harness.advance(30);
    let code = json!(authenticator_code(&key, harness.now()));
    for (totp_code, expected) in [
        (&Value::Null, 401),
        (&code, 201),
        (&code, 401),
        (&recovery_codes[0], 201),
        (&recovery_codes[0], 401),
    ] {
        let body = json!({"email": ANN, "password": PASSWORD, "totp_code": totp_code});
        post_anonymously(harness, "sessions", body).await.expect_status(expected);
    }
    let invited =
        post(harness, &operator, "organizations/blue/members", json!({"email": ANN, "role": "viewer"})).await;
    let accept = json!({"invitation": invited.text("invitation"), "password": PASSWORD});
    let refused = post_anonymously(harness, "invitations/accept", accept).await.expect_status(401);
    assert_eq!(refused.body["errors"][0]["field"], "/totp_code");
    post(harness, &ann, "session/totp/disable", json!({"password": PASSWORD, "totp_code": ""}))
        .await
        .expect_status(403);

    let recovery =
        post(harness, &operator, "fleet/account-recoveries", json!({"email": ANN})).await.expect_status(202);
    let reset = json!({"code": recovery.text("secret"), "password": NEW_PASSWORD});
    let ann = bearer(post_anonymously(harness, "password-resets/confirm", reset).await);
    assert_eq!(get(harness, &ann, "session/security").await.body["totp_enabled"], false);
}

async fn sessions_are_listed_and_ended(harness: &Harness) {
    harness.organization("red").await;
    let ann = harness.member("red", ANN, "admin").await;
    let bob = harness.member("red", "bob@red.example", "admin").await;
    harness.advance(1);
    let second =
        bearer(post_anonymously(harness, "sessions", json!({"email": ANN, "password": PASSWORD})).await);
    let listed = get(harness, &ann, "session/sessions").await.expect_status(200).body["items"].clone();
    assert_eq!((&listed[0]["current"], &listed[1]["current"]), (&json!(false), &json!(true)), "{listed}");
    assert_eq!(listed[0]["address"], "192.0.2.1");
    let path = format!("/api/v1/session/sessions/{}", listed[0]["id"].as_str().unwrap());
    harness.send(&bob, "DELETE", &path, None).await.expect_status(404);
    harness.send(&ann, "DELETE", &path, None).await.expect_status(204);
    get(harness, &second, "session").await.expect_status(401);
}

async fn operators_are_invited_and_removed(harness: &Harness) {
    const OLGA: &str = "olga@roadstead.test";
    harness.create_operator().await;
    let root = harness.operator_token().await;
    let path = |email: &str| format!("/api/v1/fleet/operators/{email}");
    let acceptance = |invited: TestResponse| json!({"invitation": invited.text("secret"), "name": "O", "password": PASSWORD});
    let accept = acceptance(post(harness, &root, "fleet/operators", json!({"name": OLGA})).await);
    // An invited operator does not count yet.
    harness.send(&root, "DELETE", &path(OPERATOR), None).await.expect_status(409);
    let olga = bearer(post_anonymously(harness, "invitations/accept", accept).await);
    let token = bearer(post(harness, &olga, "tokens", json!({"description": "", "role": "operator"})).await);
    let friend =
        acceptance(post(harness, &olga, "fleet/operators", json!({"name": "friend@roadstead.test"})).await);
    assert_eq!(get(harness, &olga, "fleet/operators").await.body["items"].as_array().map(Vec::len), Some(3));

    harness.send(&root, "DELETE", &path(OLGA), None).await.expect_status(204);
    for ended in [&olga, &token] {
        get(harness, ended, "session").await.expect_status(401);
    }
    post_anonymously(harness, "invitations/accept", friend).await.expect_status(404);
    let olga =
        bearer(post_anonymously(harness, "sessions", json!({"email": OLGA, "password": PASSWORD})).await);
    get(harness, &olga, "fleet/operators").await.expect_status(403);
}

async fn deleting_an_organization_erases_its_people(harness: &Harness) {
    harness.organization("red").await;
    harness.organization("blue").await;
    let ann = harness.member("red", ANN, "admin").await;
    let operator = harness.operator_token().await;
    enable_totp(harness, &ann, PASSWORD).await;
    harness.member("red", "former@red.example", "viewer").await;
    let former = format!("/api/v1/organizations/red/members/{}", harness.user_id("former@red.example").await);
    harness.send(&ann, "DELETE", &former, None).await.expect_status(204);
    let sign_in = json!({"email": "former@red.example", "password": PASSWORD});
    post_anonymously(harness, "sessions", sign_in).await.expect_status(201);
    harness.member("red", "both@blue.example", "viewer").await;
    let both = harness.member("blue", "both@blue.example", "admin").await;

    harness.send(&operator, "DELETE", "/api/v1/organizations/red", None).await.expect_status(204);
    for select in [
        "SELECT COUNT(*) AS n FROM users WHERE email LIKE '%@red.example'",
        "SELECT COUNT(*) AS n FROM audit_events WHERE content LIKE '%@red.example%'",
        "SELECT COUNT(*) AS n FROM documents WHERE user_id IS NOT NULL",
    ] {
        let count: Option<CountRow> = harness.manager.state.db.one(sql(select)).await.unwrap();
        assert_eq!(count.map(|count| count.0), Some(0), "{select}");
    }
    get(harness, &both, "organizations/blue").await.expect_status(200);
}
