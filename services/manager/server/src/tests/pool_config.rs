//! Tests the settings of node pools. No cell responds, so the test stores the reports.

use fleet_model::{Machine, MachineState};
use serde_json::{Value, json};

use super::Harness;

scenarios!(settings_are_validated_and_rolled_out);

const POOLS: &str = "/api/v1/organizations/red/clusters/demo/nodepools";

async fn settings_are_validated_and_rolled_out(harness: &Harness) {
    let red = harness.organization("red").await;
    let cluster = harness.cluster(red.id, "demo").await;
    let ann = harness.member("red", "ann@red.example", "developer").await;
    let create = |config: Value| {
        harness.send(&ann, "POST", POOLS, Some(json!({"name": "w", "size": 0, "config": config})))
    };
    let mirror = |registry: &str, url: &str| json!({"node": {"registry_mirrors": [{"registry": registry, "url": url}]}});
    for (config, status, field) in [
        (json!({"surge": 1}), 400, "/surge"),
        (json!({"max_surge": 101}), 400, "/max_surge"),
        (json!({"machine": {"user_data": "x".repeat(4097)}}), 400, "/machine/user_data"),
        (json!({"autoscaling": {"min_size": 3, "max_size": 2}}), 422, "/autoscaling/max_size"),
        (json!({"autoscaling": {"min_size": 1}}), 422, "/autoscaling/max_size"),
        (json!({"zones": ["a", "a"]}), 422, "/zones/1"),
        (json!({"node": {"kubernetes_version": "v1.99.0"}}), 422, "/node/kubernetes_version"),
        (json!({"node": {"registry_ca_pem": "text"}}), 422, "/node/registry_ca_pem"),
        (mirror("..", "https://m.example"), 422, "/node/registry_mirrors/0/registry"),
        (mirror("docker.io", "https://user:secret@m.example"), 422, "/node/registry_mirrors/0/url"),
    ] {
        let response = create(config).await.expect_status(status);
        assert_eq!(response.body["errors"][0]["field"], format!("/config{field}"));
    }
    create(json!({"autoscaling": {"max_size": 3}})).await.expect_status(201);

    let db = &harness.manager.state.db;
    let path = format!("{POOLS}/w");
    let row = db.pool_rows(cluster).await.unwrap().remove(0);
    let mut reported = row.pool;
    let machine = Machine { name: "m".to_owned(), state: MachineState::Joined, ..Machine::default() };
    reported.machines = vec![machine; 2];
    assert!(db.report_pool(row.id, &reported).await.unwrap());
    let patch = |body: Value| harness.send(&ann, "PATCH", &path, Some(body));
    let tainted = patch(json!({"taints": [{"key": "a", "effect": "NoSchedule"}]})).await.expect_status(200);
    assert_eq!((tainted.text("state").as_str(), &tainted.body["taints"][0]["key"]), ("ready", &json!("a")));
    patch(json!({"size": 5})).await.expect_status(422);
    patch(json!({"config": {"autoscaling": {"max_size": null}}})).await.expect_status(422);

    // The pool is not ready again until the leader has judged its machines by the new settings.
    let changed = patch(json!({"config": {"machine": {"disk_gib": 30}}})).await.expect_status(200);
    assert_eq!(changed.text("state"), "updating");
    assert_eq!(changed.body["config"]["autoscaling"]["max_size"], 3);
    let operation = format!("/api/v1/organizations/red/operations/{}", changed.text("operation"));
    let operation = harness.send(&ann, "GET", &operation, None).await.expect_status(200);
    assert_eq!([operation.text("kind"), operation.text("state")], ["nodepool.update", "running"]);
    assert!(!db.report_pool(row.id, &reported).await.unwrap(), "a report about the old settings");

    let fixed = patch(json!({"config": {"autoscaling": null}})).await.expect_status(200);
    assert_eq!(fixed.body["size"], 2, "turning autoscaling off keeps the machines");
    patch(json!({"size": 11})).await.expect_status(200);
    let refused = patch(json!({"config": {"autoscaling": {"min_size": 1}}})).await.expect_status(422);
    assert_eq!(refused.body["errors"][0]["field"], "/config/autoscaling/max_size");

    let operator = harness.operator_token().await;
    let script = json!({"config": {"machine": {"user_data": "id"}}});
    harness.send(&operator, "PATCH", &path, Some(script.clone())).await.expect_status(403);
    patch(script).await.expect_status(200);
}
