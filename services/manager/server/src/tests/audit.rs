//! Tests of the management audit log, and of the configuration of audit sinks.

use base_brake::TestBrake;
use manager_identity::accounts::totp::authenticator_code;
use serde_json::{Value, json};

use super::{Harness, PASSWORD, TestCredentials};

scenarios!(
    changes_and_credentials_are_recorded_without_secrets,
    refusals_reach_only_the_logs_that_they_concern,
    a_flood_of_refusals_displaces_no_other_event,
);

const ORG: &str = "/api/v1/organizations/red";

async fn changes_and_credentials_are_recorded_without_secrets(harness: &Harness) {
    let red = harness.organization("red").await;
    harness.organization("blue").await;
    harness.cluster(red.id, "demo").await;
    let ann = harness.member("red", "ann@red.example", "admin").await;
    let bob = harness.member("blue", "bob@blue.example", "admin").await;
    let sink = format!("{ORG}/clusters/demo/audit-sink");
    for (patch, status) in [
        (json!({"url": "http://example.com/"}), 400),
        (json!({"url": "https://169.254.169.254/"}), 422),
        (json!({"url": "https://127.0.0.1:65536/"}), 422),
        // This is 127.0.0.2, which the harness does not allow.
        (json!({"url": "https://2130706434/"}), 422),
        (json!({"color": null}), 400),
        (json!({"url": "https://127.0.0.1:1/", "kind": "s3"}), 422),
        (json!({"region": "north"}), 200),
        (json!({"region": "south", "secret": "hunter2"}), 200),
        (json!({"url": "https://127.0.0.1:1/"}), 422),
    ] {
        let response = harness.send(&ann, "PATCH", &sink, Some(patch)).await.expect_status(status);
        assert!(response.body.get("secret").is_none(), "{response:?}");
        assert_eq!(response.body["title"] == "Unusable value", status == 422, "{response:?}");
    }
    let request = json!({"description": "ci", "role": "viewer", "organization": "red"});
    let token = harness.send(&ann, "POST", "/api/v1/tokens", Some(request)).await.expect_status(201);

    for (time, status) in
        [("9999-12-31T23:59:59Z", 200), ("0001-01-01T00:00:00Z", 200), ("9999-12-32T00:00:00Z", 400)]
    {
        harness
            .send(&ann, "GET", &format!("{ORG}/audit-events?until={time}"), None)
            .await
            .expect_status(status);
    }
    let path = format!("{ORG}/audit-events?actor=ann@red.example");
    let mut log = harness.send(&ann, "GET", &path, None).await.expect_status(200).body;
    log["items"].as_array_mut().unwrap().retain(|event| event["refusal"].is_null());
    let actions: Vec<_> =
        log["items"].as_array().unwrap().iter().map(|event| event["action"].as_str().unwrap()).collect();
    let update = "clusters.audit-sink.update";
    assert_eq!(actions, ["tokens.create", update, update, "invitations.accept.create"]);
    assert_eq!(log["items"][0]["result_id"], token.body["id"]);
    let change = &log["items"][1];
    assert!(
        change["actor"]["address"] == "192.0.2.1" && change["cluster"] == "demo" && change["status"] == 200,
        "{change}"
    );
    assert_eq!(change["diff"], json!({"region": "south", "secret": "(redacted)"}));
    assert_eq!(change["previous"], json!({"region": "north"}));

    let operator = harness.operator_token().await;
    let all = harness
        .send(&operator, "GET", "/api/v1/fleet/audit-events", None)
        .await
        .expect_status(200)
        .body
        .to_string();
    for secret in ["hunter2", PASSWORD, token.text("secret").as_str()] {
        assert!(all.contains("bob@blue.example") && !all.contains(secret), "{all}");
    }
    let other =
        harness.send(&bob, "GET", "/api/v1/organizations/blue/audit-events", None).await.expect_status(200);
    assert!(!other.body.to_string().contains("ann@red.example"), "{other:?}");

    harness.send(&ann, "DELETE", &format!("{ORG}/clusters/demo"), None).await;
    let operations = harness.send(&ann, "GET", &format!("{ORG}/operations"), None).await;
    assert_eq!(
        operations.body["items"][0]["actor"],
        json!({"kind": "user", "name": "ann@red.example", "operator": false})
    );

    let db = &harness.manager.state.db;
    let read_changes = async || {
        let mut events = db.audit_events(Some(red.id), &Default::default(), "", 100).await.unwrap();
        events.retain(|event| event.refusal.is_none());
        events
    };
    let changes = read_changes().await;
    let count = i64::try_from(changes.len()).unwrap();
    for number in 0..3 * count {
        let mut issued = changes[0].clone();
        issued.id = format!("{}{number:03}", issued.id);
        issued.action = "clusters.token.create".to_owned();
        db.put_audit_event(Some(red.id), None, &issued).await.unwrap();
    }
    db.trim_audit_events(2 * count, &TestBrake::permit()).await.unwrap();
    let kept = read_changes().await;
    assert!(kept.len() == 2 * changes.len() && kept.ends_with(&changes), "{kept:?}");

    db.delete_old_audit_events(harness.now(), &TestBrake::permit()).await.unwrap();
    assert!(!db.audit_events(None, &Default::default(), "", 1).await.unwrap().is_empty());
    manager_core::refusals::flush(&harness.manager.state, None).await.unwrap();
    db.delete_old_audit_events(base_clock::Timestamp::MAX, &TestBrake::permit()).await.unwrap();
    assert!(db.audit_events(None, &Default::default(), "", 1).await.unwrap().is_empty());
}

/// Returns the refusals in the log at `path`, oldest first. Those of operators come from the harness, and are left out.
async fn refusals(harness: &Harness, reader: &TestCredentials, path: &str) -> Vec<Value> {
    let log = harness.send(reader, "GET", &format!("{path}/audit-events?limit=500"), None).await;
    let events = log.expect_status(200).body["items"].as_array().unwrap().clone();
    events
        .into_iter()
        .rev()
        .filter(|event| event["refusal"].is_string() && event["actor"]["operator"] == false)
        .collect()
}

fn summary(event: &Value) -> String {
    let text = |pointer| event.pointer(pointer).and_then(Value::as_str).unwrap_or("-");
    format!("{} {} {} {}", text("/actor/name"), text("/action"), text("/cluster"), event["status"])
}

async fn refusals_reach_only_the_logs_that_they_concern(harness: &Harness) {
    let red = harness.organization("red").await;
    harness.organization("blue").await;
    let demo = harness.cluster(red.id, "demo").await;
    let ann = harness.member("red", "ann@red.example", "admin").await;
    let vic = harness.member("red", "vic@red.example", "viewer").await;
    let bob = harness.member("blue", "bob@blue.example", "admin").await;
    let invitation = json!({"email": "ann@red.example", "role": "viewer"});
    harness
        .send(&bob, "POST", "/api/v1/organizations/blue/members", Some(invitation))
        .await
        .expect_status(201);

    let enrollment =
        harness.send(&ann, "POST", "/api/v1/session/totp", Some(json!({"password": PASSWORD}))).await;
    let code = json!({"code": authenticator_code(&enrollment.text("secret"), harness.now())});
    harness.send(&ann, "POST", "/api/v1/session/totp/confirm", Some(code)).await.expect_status(200);
    for sign_in in [
        json!({"email": "ann@red.example", "password": "a wrong password"}),
        json!({"email": "ann@red.example", "password": PASSWORD, "totp_code": "wrong"}),
        json!({"email": "hunter2@red.example", "password": PASSWORD}),
    ] {
        harness
            .send(&TestCredentials::Anonymous, "POST", "/api/v1/sessions", Some(sign_in))
            .await
            .expect_status(401);
    }

    let cluster = format!("{ORG}/clusters/demo");
    harness
        .send(&ann, "PATCH", &cluster, Some(json!({"deletion_protection": true})))
        .await
        .expect_status(200);
    for (caller, path, body, status) in [
        (&ann, cluster.clone(), None, 409),
        (&vic, format!("/api/v1/organizations/%72ed/clusters/{demo}?x={}", "x".repeat(8000)), None, 403),
        (&vic, cluster.clone(), Some(json!("x".repeat(70_000))), 413),
        (&ann, format!("{ORG}/clusters/{}", "x".repeat(8000)), None, 404),
        (&bob, cluster.clone(), None, 404),
    ] {
        harness.send(caller, "DELETE", &path, body).await.expect_status(status);
    }

    let of_red = refusals(harness, &ann, ORG).await;
    assert_eq!(
        of_red.iter().map(summary).collect::<Vec<_>>(),
        [
            "ann@red.example sessions.create - 401",
            "ann@red.example sessions.create - 401",
            "ann@red.example clusters.delete demo 409",
            "vic@red.example clusters.delete demo 403",
            "vic@red.example clusters.delete demo 413",
            "ann@red.example clusters.delete - 404",
        ]
    );
    for (event, word) in of_red.iter().zip(["password is wrong", "code is wrong", "protect"]) {
        assert!(
            event["refusal"].as_str().unwrap().contains(word) && event["actor"]["address"] == "192.0.2.1",
            "{event}"
        );
    }
    assert!(of_red.iter().all(|event| event.to_string().len() < 1000));
    assert_eq!(refusals(harness, &bob, "/api/v1/organizations/blue").await, Vec::<Value>::new());

    let all = refusals(harness, &harness.operator_token().await, "/api/v1/fleet").await;
    for expected in ["anonymous sessions.create - 401", "bob@blue.example clusters.delete demo 404"] {
        assert!(all.iter().any(|event| summary(event) == expected), "{all:?}");
    }
    let text = json!(all).to_string();
    assert!(["hunter2", PASSWORD, "a wrong password"].iter().all(|secret| !text.contains(secret)), "{text}");
}

async fn a_flood_of_refusals_displaces_no_other_event(harness: &Harness) {
    let red = harness.organization("red").await;
    let ann = harness.member("red", "ann@red.example", "admin").await;
    let eve = harness.token(Some(red.id), fleet_model::Role::Viewer, None, None).await;
    let path = format!("{ORG}/webhooks/missing");
    harness.send(&ann, "DELETE", &path, None).await.expect_status(404);
    for _ in 0..60 {
        harness.send(&eve, "DELETE", &path, None).await.expect_status(403);
    }

    let events = refusals(harness, &ann, ORG).await;
    assert_eq!((events.len(), &events[10]["omitted"]), (11, &json!(50)));

    let db = &harness.manager.state.db;
    let count_changes = async || {
        let events = db.audit_events(Some(red.id), &Default::default(), "", 100).await.unwrap();
        events.iter().filter(|event| event.refusal.is_none()).count()
    };
    let changes = count_changes().await;
    db.trim_audit_events(30, &TestBrake::permit()).await.unwrap();
    assert_eq!(refusals(harness, &ann, ORG).await, [0, 9, 10].map(|index| events[index].clone()));
    assert_eq!(count_changes().await, changes);
}
