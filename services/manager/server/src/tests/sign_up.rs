//! Tests of the limits and the approval of sign-ups, and of the built-in plans.

use std::net::SocketAddr;
use std::path::PathBuf;

use axum::body::Body;
use axum::http::Request;
use base_brake::TestBrake;
use base_ids::ClusterId;
use fleet_model::sign_up::SignUpRules;
use fleet_model::{OperationKind, Role};
use futures::future::join_all;
use manager_core::config::ManagerConfig;
use manager_core::mail::{MailConfig, MailDestination};
use manager_db::{CountRow, DatabaseUrl, sql};
use manager_http::rest::PeerAddress;
use manager_lifecycle::operations::new_operation;
use serde_json::{Value, json};
use tempfile::TempDir;
use tower::ServiceExt;

use super::accounts::take_code;
use super::recovery::Site;
use super::{Harness, PASSWORD, TestCredentials, TestResponse};

scenarios!(the_built_in_plan_bounds_an_organization);
scenarios!(with_site: limits_hold_across_managers_and_restarts, nothing_exists_before_the_approval);

const DAY_SECONDS: u64 = 24 * 3600;
const RED: &str = "/api/v1/organizations/red";

/// The database and the mail of a fleet that allows sign-up.
struct SignUpFleet {
    database: DatabaseUrl,
    mail: TempDir,
    rules: SignUpRules,
}

impl SignUpFleet {
    fn new(site: &mut Site, rules: SignUpRules) -> SignUpFleet {
        SignUpFleet { database: site.database(), mail: tempfile::tempdir().unwrap(), rules }
    }

    fn outbox(&self) -> PathBuf {
        self.mail.path().join("outbox")
    }

    async fn start_manager(&self) -> Harness {
        let destination = MailDestination::Directory(self.outbox());
        let config = ManagerConfig {
            mail: Some(MailConfig { from: "mail@roadstead.test".to_owned(), destination }),
            sign_up: true,
            sign_up_rules: self.rules,
            ..Harness::config(self.database.clone())
        };
        Box::pin(Harness::start_with(config)).await
    }

    /// Requests a link, and returns its code. The response must be the same for every address.
    async fn code(&self, harness: &Harness, email: &str) -> String {
        let body = json!({"email": email});
        let response =
            harness.send(&TestCredentials::Anonymous, "POST", "/api/v1/sign-ups", Some(body.clone())).await;
        assert_eq!(response.expect_status(202).body, body);
        take_code(&self.outbox(), email)
    }

    async fn sign_up(&self, harness: &Harness, email: &str, organization: &str, address: &str) -> u16 {
        confirm(harness, &self.code(harness, email).await, organization, address).await
    }

    /// Removes the only message, and returns it.
    fn take_message(&self) -> String {
        let path = std::fs::read_dir(self.outbox()).unwrap().next().unwrap().unwrap().path();
        let message = std::fs::read_to_string(&path).unwrap();
        std::fs::remove_file(path).unwrap();
        message
    }
}

/// Confirms a sign-up from the client `address`, and returns the status.
async fn confirm(harness: &Harness, code: &str, organization: &str, address: &str) -> u16 {
    let body = json!({"code": code, "organization": organization, "name": "Eve", "password": PASSWORD});
    let request = Request::post("/api/v1/sign-ups/confirm")
        .header("content-type", "application/json")
        .extension(PeerAddress(SocketAddr::new(address.parse().unwrap(), 4711)))
        .body(Body::from(body.to_string()));
    harness.router.clone().oneshot(request.unwrap()).await.unwrap().status().as_u16()
}

async fn sign_in(harness: &Harness, email: &str) -> TestResponse {
    let body = json!({"email": email, "password": PASSWORD});
    harness.send(&TestCredentials::Anonymous, "POST", "/api/v1/sessions", Some(body)).await
}

async fn count(harness: &Harness, select: &'static str) -> i64 {
    harness.manager.state.db.one::<CountRow>(sql(select)).await.unwrap().unwrap().0
}

async fn limits_hold_across_managers_and_restarts(site: &mut Site) {
    let fleet = SignUpFleet::new(site, SignUpRules { max_per_network_per_day: 2, ..SignUpRules::default() });
    let managers = [fleet.start_manager().await, fleet.start_manager().await];

    let one_mailbox = [
        ("eve+1@gmail.com", "eve-1", "198.51.1.1"),
        ("e.ve@gmail.com", "eve-2", "198.51.2.1"),
        ("eve@googlemail.com", "eve-3", "198.51.3.1"),
    ];
    let one_network = [
        ("a@example.com", "a", "2001:db8:1:a::1"),
        ("b@example.com", "b", "2001:db8:1:b::1"),
        ("c@example.com", "c", "2001:db8:1:c::1"),
    ];
    for (people, expected) in [(one_mailbox, [201, 409, 409]), (one_network, [201, 201, 429])] {
        let mut confirmations = Vec::new();
        for ((email, organization, address), manager) in people.into_iter().zip(managers.iter().cycle()) {
            let code = fleet.code(manager, email).await;
            confirmations.push(async move { confirm(manager, &code, organization, address).await });
        }
        let mut statuses = join_all(confirmations).await;
        statuses.sort_unstable();
        assert_eq!(statuses, expected);
    }
    assert_eq!(count(&managers[0], "SELECT COUNT(*) AS n FROM users").await, 3);
    // The account has the exact address.
    sign_in(&managers[0], "eve@gmail.com").await.expect_status(401);
    for manager in managers {
        manager.stop().await;
    }

    let harness = fleet.start_manager().await;
    assert_eq!(fleet.sign_up(&harness, "d@example.com", "d", "2001:db8:1::1").await, 429);
    harness.advance(DAY_SECONDS);
    assert_eq!(fleet.sign_up(&harness, "d@example.com", "d", "2001:db8:1::1").await, 201);

    // A sign-up counts for 30 days in any case, and after that while its organization exists.
    let db = &harness.manager.state.db;
    let operator = harness.operator_token().await;
    harness.send(&operator, "DELETE", "/api/v1/organizations/d", None).await.expect_status(204);
    for (days, email, expected) in
        [(29, "d@example.com", 409), (1, "eve+2@gmail.com", 409), (0, "d@example.com", 201)]
    {
        harness.advance(days * DAY_SECONDS);
        db.delete_expired(harness.now(), harness.now(), &TestBrake::permit()).await.unwrap();
        assert_eq!(fleet.sign_up(&harness, email, "again", "203.0.113.1").await, expected, "{email}");
    }
    harness.stop().await;
}

async fn nothing_exists_before_the_approval(site: &mut Site) {
    let fleet = SignUpFleet::new(site, SignUpRules { require_approval: true, ..SignUpRules::default() });
    let harness = fleet.start_manager().await;
    let operator = harness.operator_token().await;
    for (email, organization, expected) in [
        ("ann@example.com", "red", 202),
        ("ann+2@example.com", "pink", 409),
        ("eve@example.com", "red", 409),
        ("eve@example.com", "evil", 202),
        ("gone@example.com", "gone", 202),
    ] {
        assert_eq!(fleet.sign_up(&harness, email, organization, "192.0.2.7").await, expected, "{email}");
    }
    let created = "SELECT (SELECT COUNT(*) FROM users) + (SELECT COUNT(*) FROM organizations) AS n";
    assert_eq!(count(&harness, created).await, 0);
    assert_eq!(harness.metric("roadstead_fleet_pending_sign_ups").await.to_string(), "3");
    let listed = harness.send(&operator, "GET", "/api/v1/fleet/sign-ups", None).await.expect_status(200).body;
    assert_eq!(listed["items"][2]["email"], "ann@example.com", "{listed}");
    assert_eq!(listed["items"][2]["network"], "192.0.2.0/24", "{listed}");

    let decide = async |decision: &str| {
        harness.send(&operator, "POST", &format!("/api/v1/fleet/sign-ups/{decision}"), None).await
    };
    for (decision, recipient, subject) in [
        ("red/approve", "To: ann@example.com", "approved"),
        ("evil/reject", "To: eve@example.com", "rejected"),
    ] {
        assert_eq!(decide(decision).await.expect_status(200).body["notified"], true);
        let message = fleet.take_message();
        assert!(message.contains(recipient) && message.contains(subject), "{message}");
    }
    for decided in ["red/approve", "red/reject", "evil/approve"] {
        decide(decided).await.expect_status(404);
    }

    let ann =
        TestCredentials::Bearer(sign_in(&harness, "ann@example.com").await.expect_status(201).text("secret"));
    assert_eq!(harness.send(&ann, "GET", &format!("{RED}/subscription"), None).await.body["plan"], "sign-up");
    assert_eq!(count(&harness, created).await, 2);
    assert_eq!(fleet.sign_up(&harness, "eve@example.com", "evil", "192.0.2.7").await, 409);

    // The same invitation can be sent again, so only the daily limit ends this loop.
    for number in 0..=20 {
        let invitation = json!({"email": format!("{}@example.com", number % 5), "role": "viewer"});
        let response = harness.send(&ann, "POST", &format!("{RED}/members"), Some(invitation)).await;
        response.expect_status(if number < 20 { 201 } else { 429 });
    }

    // A decision does not depend on the mail.
    std::fs::remove_dir_all(fleet.outbox()).unwrap();
    std::fs::write(fleet.outbox(), "not a directory").unwrap();
    assert_eq!(decide("gone/reject").await.expect_status(200).body["notified"], false);
    let personal = "SELECT COUNT(*) AS n FROM sign_ups WHERE email IS NOT NULL OR password_hash IS NOT NULL";
    assert_eq!(count(&harness, personal).await, 0);
    harness.stop().await;
}

async fn the_built_in_plan_bounds_an_organization(harness: &Harness) {
    let state = &harness.manager.state;
    let red = harness.organization("red").await;
    let operator = harness.operator_token().await;
    let admin = harness.token(Some(red.id), Role::Admin, None, None).await;
    let subscription = format!("{RED}/subscription");
    assert_eq!(harness.send(&admin, "GET", &subscription, None).await.body["plan"], "unlimited");

    // Only the operator chooses a plan, and a built-in plan keeps its nature.
    let limits =
        json!({"limits": {"members": 2, "api_tokens": 3, "service_accounts": 2, "storage_mib": null}});
    for (caller, path, patch, expected) in [
        (&operator, subscription.as_str(), json!({"plan": "sign-up"}), 200),
        (&admin, subscription.as_str(), json!({"plan": "unlimited"}), 403),
        (&operator, "/api/v1/fleet/plans/unlimited", limits.clone(), 409),
        (&operator, "/api/v1/fleet/plans/sign-up?confirm=true", limits, 200),
    ] {
        harness.send(caller, "PATCH", path, Some(patch)).await.expect_status(expected);
    }
    let plans = harness.send(&operator, "GET", "/api/v1/fleet/plans", None).await.body;
    assert_eq!(plans["items"][0]["limits"]["storage_mib"], 384, "{plans}");
    assert_eq!(plans["items"][1]["name"], "unlimited", "{plans}");

    type NumberedBody = fn(u32) -> Value;
    let requests: [(&str, String, NumberedBody); 3] = [
        (
            "members",
            format!("{RED}/members"),
            |n| json!({"email": format!("{n}@red.example"), "role": "viewer"}),
        ),
        (
            "service_accounts",
            format!("{RED}/service-accounts"),
            |n| json!({"name": format!("s{n}"), "role": "viewer"}),
        ),
        (
            "api_tokens",
            "/api/v1/tokens".to_owned(),
            |_| json!({"description": "", "role": "viewer", "organization": "red"}),
        ),
    ];
    for (quota, path, body) in requests {
        let responses = join_all((0..5).map(|n| harness.send(&admin, "POST", &path, Some(body(n))))).await;
        let refusals: Vec<&TestResponse> =
            responses.iter().filter(|response| response.status != 201).collect();
        assert_eq!(refusals.len(), 3, "{responses:?}");
        assert!(refusals.iter().all(|refusal| refusal.text("detail").contains(quota)), "{refusals:?}");
    }
    let accounts = harness.send(&admin, "GET", &format!("{RED}/service-accounts"), None).await.body;
    let tokens = format!("{RED}/service-accounts/{}/tokens", accounts["items"][0]["name"].as_str().unwrap());
    harness.send(&admin, "POST", &tokens, Some(json!({}))).await.expect_status(409);

    // Deleted clusters keep their places, also after their cells have stopped them.
    let first = harness.cluster(red.id, "first").await;
    let mut cluster = state.db.cluster_row(first).await.unwrap().unwrap().cluster;
    for name in ["second", "third"] {
        harness.cluster(red.id, name).await;
        harness.send(&admin, "DELETE", &format!("{RED}/clusters/{name}"), None).await.expect_status(202);
    }
    state.db.run(sql("UPDATE clusters SET stopping = 0")).await.unwrap();
    cluster.id = ClusterId::generate();
    cluster.name = "fourth".parse().unwrap();
    let operation = new_operation(state, red.id, OperationKind::ClusterCreate, &cluster);
    let refusal = state
        .db
        .insert_cluster(red.id, &Default::default(), &cluster, &operation, None)
        .await
        .unwrap_err()
        .to_string();
    assert!(refusal.contains("purge a deleted cluster"), "{refusal}");

    // Each change leaves a record, so changes have a rate of their own. Reads and deletions go on.
    let slow = json!({"limits": {"changes_per_hour": 1}});
    harness
        .send(&operator, "PATCH", "/api/v1/fleet/plans/sign-up?confirm=true", Some(slow))
        .await
        .expect_status(200);
    let first = format!("{RED}/clusters/first");
    let token = json!({"description": "", "role": "viewer", "organization": "red"});
    for (method, path, body, expected) in [
        ("PATCH", first.as_str(), Some(json!({"labels": {"a": "b"}})), 200),
        ("PATCH", first.as_str(), Some(json!({"labels": {"a": "c"}})), 429),
        ("POST", "/api/v1/tokens", Some(token), 429),
        ("GET", first.as_str(), None, 200),
        ("DELETE", first.as_str(), None, 202),
    ] {
        harness.send(&admin, method, path, body).await.expect_status(expected);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_organization_that_is_adopted_from_a_cell_keeps_its_plan() {
    let mut site = Site::new(None);
    let old = Harness::start(site.database()).await;
    let red = old.organization("red").await;
    let id = old.cluster(red.id, "demo").await;
    let patch = Some(json!({"plan": "sign-up"}));
    old.send(&old.operator_token().await, "PATCH", &format!("{RED}/subscription?confirm=true"), patch)
        .await
        .expect_status(200);
    let cell = old.manager.state.db.cells().await.unwrap()[0].id;
    let descriptor = old.manager.state.db.descriptor(id).await.unwrap().unwrap().descriptor;
    old.stop().await;

    let new = Harness::start(site.database()).await;
    let db = &new.manager.state.db;
    db.adopt_from_cell(cell, &descriptor, "signature", false, new.now()).await.unwrap();
    assert!(db.subscription(red.id).await.unwrap().is_sign_up());
    new.stop().await;
}
