//! Tests the rows of clusters, pools and operations. No cell responds, so accepted operations keep running.

use base_brake::TestBrake;
use base_ids::ClusterId;
use fleet_model::{Cluster, ClusterState, Machine, MachineState, OperationKind, OperationState};
use manager_db::{OperationProgress, sql};
use manager_lifecycle::observe;
use manager_lifecycle::operations::new_operation;
use serde_json::{Value, json};

use super::{Harness, TestCredentials};

scenarios!(
    spec_survives_updates_and_inserts,
    pools_follow_requests_and_reports,
    a_cluster_is_changed_in_place_and_ends_in_a_receipt,
    failed_creation_records_reason_and_spares_ready_cluster,
);

const POOLS: &str = "/api/v1/organizations/red/clusters/demo/nodepools";
const OPERATIONS: &str = "/api/v1/organizations/red/operations";

async fn send(
    harness: &Harness,
    credential: &TestCredentials,
    method: &str,
    path: &str,
    body: Value,
) -> super::TestResponse {
    let body = (!body.is_null()).then_some(body);
    harness.send(credential, method, path, body).await
}

/// Creates a cluster as if its cell had confirmed it.
async fn cluster(harness: &Harness) -> (TestCredentials, ClusterId) {
    let red = harness.organization("red").await;
    let id = harness.cluster(red.id, "demo").await;
    let credential = harness.member("red", "ann@red.example", "developer").await;
    (credential, id)
}

async fn spec_survives_updates_and_inserts(harness: &Harness) {
    let (ann, id) = cluster(harness).await;
    let state = &harness.manager.state;
    let operator = harness.operator_token().await;
    let dual_stack = async |name: &str| {
        let path = format!("/api/v1/organizations/red/clusters/{name}");
        send(harness, &operator, "GET", &path, Value::Null).await.expect_status(200).body["dual_stack"]
            .clone()
    };
    assert_eq!(dual_stack("demo").await, false);
    state.db.run(sql(r#"UPDATE clusters SET spec = '{"dual_stack":true}'"#)).await.unwrap();
    assert_eq!(dual_stack("demo").await, true);
    let path = "/api/v1/organizations/red/clusters/demo";
    for change in [json!({"custom_dns": true}), json!({"custom_service_proxy": true})] {
        send(harness, &ann, "PATCH", path, change).await.expect_status(200);
    }
    let spec = state.db.cluster_row(id).await.unwrap().unwrap().cluster.spec;
    assert!(
        spec.dual_stack && spec.custom_dns && spec.custom_service_proxy && !spec.custom_pod_network,
        "{spec:?}"
    );

    let old = state.db.cluster_row(id).await.unwrap().unwrap();
    let new = Cluster { id: ClusterId::generate(), name: "copy".parse().unwrap(), ..old.cluster };
    let operation = new_operation(state, old.organization_id, OperationKind::ClusterCreate, &new);
    state.db.insert_cluster(old.organization_id, &Default::default(), &new, &operation, None).await.unwrap();
    assert_eq!(dual_stack("copy").await, true);
}

async fn pools_follow_requests_and_reports(harness: &Harness) {
    let (ann, id) = cluster(harness).await;
    let db = &harness.manager.state.db;
    for (body, status) in [
        (json!({"name": "w", "size": 1001}), 400),
        (json!({"name": "w", "size": -1}), 400),
        (json!({"name": "../w", "size": 1}), 400),
        (json!({"name": "w", "size": 1, "labels": {"a b": "c"}}), 400),
        (json!({"name": "w", "size": 1, "labels": {"kubernetes.io/hostname": "x"}}), 400),
        (json!({"name": "w", "size": 1, "taints": [{"key": "a", "effect": "Never"}]}), 400),
        (json!({"name": "w", "size": 1, "machine_type": ""}), 400),
        (json!({"name": "w", "size": 1, "colour": "red"}), 400),
        (
            json!({"name": "w", "size": 2, "labels": {"a": "b"}, "taints": [{"key": "gpu", "effect": "NoSchedule"}]}),
            201,
        ),
        (json!({"name": "w", "size": 2}), 409),
    ] {
        send(harness, &ann, "POST", POOLS, body).await.expect_status(status);
    }
    let pool = send(harness, &ann, "GET", &format!("{POOLS}/w"), Value::Null).await.expect_status(200);
    assert_eq!(pool.text("state"), "provisioning");

    // The leader's report determines the state.
    let rows = db.pool_rows(id).await.unwrap();
    let machine = |name: &str| Machine {
        id: format!("m-{name}"),
        name: name.to_owned(),
        state: MachineState::Joined,
        ..Machine::default()
    };
    let mut reported = rows[0].pool.clone();
    reported.machines = vec![machine("1"), machine("2")];
    reported.settled = true;
    assert!(db.report_pool(rows[0].id, &reported).await.unwrap());
    let pool = send(harness, &ann, "GET", &format!("{POOLS}/w"), Value::Null).await.expect_status(200);
    assert_eq!((pool.text("state").as_str(), &pool.body["ready"]), ("ready", &json!(2)));

    // A resize starts a new operation and ends the previous one. A report about the old size is ignored.
    // The creation's operation may have succeeded by now, so start one that cannot finish.
    let grown =
        send(harness, &ann, "PATCH", &format!("{POOLS}/w"), json!({"size": 3})).await.expect_status(200);
    let first = grown.text("operation");
    let patch = json!({"size": 1, "name": "x", "labels": {"a": null, "c": "d"}});
    let pool = send(harness, &ann, "PATCH", &format!("{POOLS}/w"), patch).await.expect_status(200);
    assert_eq!(pool.body["labels"], json!({"c": "d"}));
    assert_ne!(pool.text("operation"), first);
    assert!(!db.report_pool(rows[0].id, &reported).await.unwrap(), "a late report");
    let old =
        send(harness, &ann, "GET", &format!("{OPERATIONS}/{first}"), Value::Null).await.expect_status(200);
    assert_eq!(old.text("state"), "cancelled");
    let second = pool.text("operation");
    let canceled = send(harness, &ann, "POST", &format!("{OPERATIONS}/{second}/cancel"), Value::Null)
        .await
        .expect_status(200);
    assert_eq!(canceled.text("message"), "cancelled by ann@red.example");
    let pool = send(harness, &ann, "GET", &format!("{POOLS}/x"), Value::Null).await.expect_status(200);
    assert_eq!(pool.body["size"], json!(3), "the previous size is restored");

    // A repeated delete request returns the same operation.
    let deletion = send(harness, &ann, "DELETE", &format!("{POOLS}/x"), Value::Null).await.expect_status(202);
    let repeated = send(harness, &ann, "DELETE", &format!("{POOLS}/x"), Value::Null).await.expect_status(202);
    assert_eq!(deletion.text("id"), repeated.text("id"));
    send(harness, &ann, "PATCH", &format!("{POOLS}/x"), json!({"size": 5})).await.expect_status(409);
    let cancel = format!("{OPERATIONS}/{}/cancel", deletion.text("id"));
    send(harness, &ann, "POST", &cancel, Value::Null).await.expect_status(409);
    assert!(db.finish_pool_deletion(rows[0].id, harness.manager.state.clock.now()).await.unwrap());
    send(harness, &ann, "GET", &format!("{POOLS}/x"), Value::Null).await.expect_status(404);
    let finished =
        send(harness, &ann, "GET", &format!("{OPERATIONS}/{}", deletion.text("id")), Value::Null).await;
    assert_eq!(finished.text("state"), "succeeded");
}

async fn a_cluster_is_changed_in_place_and_ends_in_a_receipt(harness: &Harness) {
    let (ann, id) = cluster(harness).await;
    let state = &harness.manager.state;
    let path = format!("/api/v1/organizations/red/clusters/{id}");
    for (patch, status) in [
        (json!({"name": null}), 400),
        (json!({"replicas": 3}), 400),
        (json!({"labels": {"a": "not a value"}}), 400),
        (json!({"name": "a190163d-8694-739b-aea5-966c26f8ad91"}), 400),
        (json!({"name": "other", "labels": {"a": "1", "b": "2"}}), 200),
        (json!({"labels": {"a": null}}), 200),
        (json!({}), 200),
    ] {
        send(harness, &ann, "PATCH", &path, patch).await.expect_status(status);
    }
    let changed = send(harness, &ann, "GET", &path, Value::Null).await.expect_status(200);
    assert_eq!((changed.text("name").as_str(), &changed.body["labels"]), ("other", &json!({"b": "2"})));
    // The changes bumped the generation, so the cells need a new assignment.
    let row = state.db.cluster_row(id).await.unwrap().unwrap();
    assert!(row.generation > row.assigned_generation, "{row:?}");

    check_operator_hibernation_is_protected(harness, &ann, &path).await;
    check_unreachable_cell_is_reported(harness, &ann, &path).await;

    let pools = format!("{path}/nodepools");
    send(harness, &ann, "POST", &pools, json!({"name": "w", "size": 0})).await.expect_status(201);
    let operator = harness.operator_token().await;
    let purge = format!("{path}?purge=true");
    let deletion = send(harness, &operator, "DELETE", &purge, Value::Null).await.expect_status(202);
    let repeated = send(harness, &ann, "DELETE", &path, Value::Null).await.expect_status(202);
    assert_eq!(deletion.text("id"), repeated.text("id"));
    assert_eq!(deletion.header("roadstead-operation"), Some(deletion.text("id").as_str()));
    send(harness, &ann, "PATCH", &path, json!({"name": "late"})).await.expect_status(409);
    send(harness, &ann, "POST", &pools, json!({"name": "late", "size": 0})).await.expect_status(409);
    let running = send(harness, &ann, "GET", &format!("{OPERATIONS}?state=running"), Value::Null)
        .await
        .expect_status(200);
    assert_eq!(
        running.body["items"].as_array().unwrap().len(),
        1,
        "everything else ended: {:?}",
        running.body
    );

    // Do as the driver does after draining: record the drained resources durably, then finish in one step.
    state
        .db
        .update_cluster_operation(
            id,
            OperationKind::ClusterDelete,
            &OperationProgress::running(20, "draining"),
        )
        .await
        .unwrap();
    state.db.set_drained(id, &[]).await.unwrap();
    let row = state.db.cluster_row(id).await.unwrap().unwrap();
    assert_eq!(row.drained, Some(Vec::new()));
    let now = state.clock.now();
    let receipt = state.receipts.sign(&row.cluster, Vec::new(), Vec::new(), now).unwrap();
    state.db.finish_cluster_deletion(&row, &receipt, &TestBrake::permit()).await.unwrap();
    state.db.finish_cluster_deletion(&row, &receipt, &TestBrake::permit()).await.unwrap();
    send(harness, &ann, "GET", &path, Value::Null).await.expect_status(404);
    let stored =
        send(harness, &operator, "GET", &format!("/api/v1/organizations/red/receipts/{id}"), Value::Null)
            .await;
    assert_eq!(stored.expect_status(200).text("signature"), receipt.signature);
    let finished =
        send(harness, &operator, "GET", &format!("{OPERATIONS}/{}", deletion.text("id")), Value::Null).await;
    assert_eq!((finished.text("state").as_str(), &finished.body["progress"]), ("succeeded", &json!(100)));

    // A member of another organization sees none of this.
    harness.organization("blue").await;
    let stranger = harness.member("blue", "bob@blue.example", "admin").await;
    for path in [OPERATIONS.to_owned(), format!("/api/v1/organizations/red/receipts/{id}")] {
        send(harness, &stranger, "GET", &path, Value::Null).await.expect_status(404);
    }
    let before =
        state.db.operations(row.organization_id, None, Some(OperationState::Succeeded), "", 10).await;
    assert!(!before.unwrap().is_empty());
    state.db.delete_old_operations(base_clock::Timestamp::MAX, &TestBrake::permit()).await.unwrap();
    assert!(state.db.operations(row.organization_id, None, None, "", 10).await.unwrap().is_empty());
}

async fn failed_creation_records_reason_and_spares_ready_cluster(harness: &Harness) {
    let (state, (_, id)) = (&harness.manager.state, cluster(harness).await);
    let row = state.db.cluster_row(id).await.unwrap().unwrap();
    let organization = row.organization_id;
    let ready = row.cluster;
    let id = ClusterId::generate();
    let name = "fork".parse().unwrap();
    let fork = Cluster { id, name, state: ClusterState::Creating, ..ready.clone() };
    let creation = new_operation(state, organization, OperationKind::ClusterCreate, &fork);
    state.db.insert_cluster(organization, &Default::default(), &fork, &creation, None).await.unwrap();
    for (cluster, expected) in [(&ready, ClusterState::Ready), (&fork, ClusterState::Deleting)] {
        let deletion = new_operation(state, organization, OperationKind::ClusterDelete, cluster);
        state.db.fail_creation(&deletion, "too large", harness.now()).await.unwrap();
        assert_eq!(state.db.cluster_row(cluster.id).await.unwrap().unwrap().cluster.state, expected);
    }
    let ended = state.db.operation(organization, creation.operation.id).await.unwrap().unwrap().operation;
    assert_eq!((ended.state, ended.message.as_str()), (OperationState::Failed, "too large"));
}

async fn check_operator_hibernation_is_protected(harness: &Harness, ann: &TestCredentials, path: &str) {
    let operator = &harness.operator_token().await;
    let post = async |credential: &TestCredentials, verb: &str| {
        harness.send(credential, "POST", &format!("{path}/{verb}"), None).await
    };
    post(ann, "hibernate").await.expect_status(202);
    post(operator, "hibernate").await.expect_status(202);
    post(ann, "hibernate").await.expect_status(403);
    post(ann, "wake").await.expect_status(403);
    let fork = json!({"source": "other", "name": "copy"});
    send(harness, ann, "POST", "/api/v1/organizations/red/forks", fork).await.expect_status(403);
    post(operator, "wake").await.expect_status(202);
    post(ann, "hibernate").await.expect_status(202);
    post(ann, "wake").await.expect_status(202);
}

async fn check_unreachable_cell_is_reported(harness: &Harness, ann: &TestCredentials, path: &str) {
    observe::refresh(&harness.manager.state).await;
    assert!(harness.send(ann, "GET", path, None).await.text("unavailable").contains("no cell"));
    let operator = harness.operator_token().await;
    let drain = json!({"state": "draining"});
    let cell = send(harness, &operator, "PATCH", "/api/v1/cells/nowhere", drain).await.expect_status(200);
    assert!(cell.body["stuck"][0].as_str().unwrap().starts_with("other of red"), "{cell:?}");
}
