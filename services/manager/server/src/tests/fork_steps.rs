//! Tests that a fork is one stored request with one operation, with a fake cell.

use base_ids::ClusterId;
use base_net::pki::Ca;
use dev_fake_cell::{FakeCell, FakeResponse};
use fleet_model::{ClusterDirectives, Machine, MachineState};
use manager_core::settings;
use manager_db::{DatabaseUrl, ManagerDb, sql};
use serde_json::{Value, json};
use tonic::Code;

use super::cloud::WAIT;
use super::isolation::FakeFleet;
use super::{Harness, TestResponse};

/// A fleet whose cluster `source` has the pool `main` and the tainted pool `db`, with one machine each.
struct SourceFleet {
    fleet: FakeFleet,
    cell: FakeCell,
    database: DatabaseUrl,
}

impl SourceFleet {
    /// The organization may have ten machines.
    async fn start(dir: &tempfile::TempDir) -> SourceFleet {
        let database = DatabaseUrl::Sqlite(dir.path().join("manager.db"));
        let fleet = FakeFleet::start(database.clone(), Ca::generate("fleet").unwrap()).await;
        fleet.harness.organization("red").await;
        let plan = json!({"name": "small", "limits": {"machines": 10}});
        fleet
            .harness
            .send(&fleet.operator, "POST", "/api/v1/fleet/plans", Some(plan))
            .await
            .expect_status(201);
        fleet.send("PATCH", "/subscription", Some(json!({"plan": "small"}))).await.expect_status(200);

        let (_, cell) = fleet.add_cell("shared", false).await;
        for method in ["VerifyRestorePoint", "RestoreCluster"] {
            cell.set_response(method, FakeResponse::Empty);
        }
        fleet.create("source").await;
        let db_pool = json!({
            "name": "db", "size": 1, "labels": {"role": "db"}, "taints": [{"key": "db", "effect": "NoSchedule"}],
            "config": {"machine": {"disk_gib": 50, "user_data": "#!/bin/sh"}},
        });
        for pool in [db_pool, json!({"name": "main", "size": 1})] {
            fleet.send("POST", "/clusters/source/nodepools", Some(pool)).await.expect_status(201);
        }

        let source = SourceFleet { fleet, cell, database };
        source.set_plan(json!([pool("main", 2), pool("db", 1)]), Some("b"));
        source.set_copy_progress(json!({"pending": {"problem": null}}));
        source
    }

    /// Stops the manager, runs `meanwhile`, and starts another manager on the same database.
    async fn restart(self, meanwhile: impl FnOnce(&FakeCell)) -> SourceFleet {
        let SourceFleet { fleet: FakeFleet { harness, operator, ca, tasks }, cell, database } = self;
        harness.stop().await;
        meanwhile(&cell);

        let config = Harness::config(database.clone());
        let harness = Box::pin(Harness::start_with(config)).await;
        SourceFleet { fleet: FakeFleet { harness, operator, ca, tasks }, cell, database }
    }

    fn db(&self) -> &ManagerDb {
        &self.fleet.harness.manager.state.db
    }

    /// Sets the cell's preview. It has one volume, whose source is in the zone `a`.
    fn set_plan(&self, pools: Value, target_zone: Option<&str>) {
        let volume = json!({
            "claim": "shop/data", "volume_id": "vol-1", "provider": "", "zone": "a", "target_zone": target_zone,
            "size_bytes": 1, "is_block": false,
        });
        let preview = json!({
            "point": {"revision": 7, "time": "2026-01-02T15:04:05Z"}, "written": 1, "deleted": 0, "rbac_withheld": 0,
            "lost_volumes": 0, "warnings": [], "volumes": [volume], "pools": pools,
        });
        self.cell.set_query_response("restore_preview", preview.to_string());
    }

    fn set_copy_progress(&self, progress: Value) {
        set_copy_progress(&self.cell, progress);
    }

    /// Requests the fork `copy` with volumes, always with the same idempotency key.
    async fn fork(&self, mut request: Value) -> TestResponse {
        request["source"] = json!("source");
        request["name"] = json!("copy");
        request["with_volumes"] = json!(true);
        let FakeFleet { harness, operator, .. } = &self.fleet;
        let path = "/api/v1/organizations/red/forks";
        harness
            .send_with(operator, "POST", path, Some(request.to_string()), &[("idempotency-key", "k")])
            .await
    }

    /// Returns the name, size and zones of each pool of the fork.
    async fn pools(&self) -> Value {
        let pools = self.fleet.send("GET", "/clusters/copy/nodepools", None).await.expect_status(200).body;
        let summary = |pool: &Value| json!([pool["name"], pool["size"], pool["config"]["zones"]]);
        pools["items"].as_array().unwrap().iter().map(summary).collect()
    }

    async fn wait_for_operation(&self, id: &str, state: &str, message: &str) {
        WAIT.assert(&format!("the operation is {state}: {message}"), async || {
            let operation = self.fleet.send("GET", &format!("/operations/{id}"), None).await;
            operation.text("state") == state && operation.text("message").contains(message)
        })
        .await;
    }

    /// Stores the report that all machines of the cluster's pools have joined.
    async fn join_machines(&self, cluster: ClusterId) {
        for mut row in self.db().pool_rows(cluster).await.unwrap() {
            let machine = Machine { state: MachineState::Joined, ..Machine::default() };
            row.pool.machines = vec![machine; row.pool.size as usize];
            assert!(self.db().report_pool(row.id, &row.pool).await.unwrap());
        }
        self.fleet.harness.manager.state.changes.notify();
    }

    /// Makes the next request repeat one whose manager has stopped before it stored the response.
    async fn lose_response(&self) {
        self.db().run(sql("UPDATE idempotency SET status = NULL, response = NULL")).await.unwrap();
        self.fleet.harness.advance(10);
    }
}

fn pool(name: &str, size: u32) -> Value {
    json!({"name": name, "size": size, "zones": ["b"], "machine_type": ""})
}

fn set_copy_progress(cell: &FakeCell, progress: Value) {
    cell.set_query_response("volume_copies", json!([progress]).to_string());
}

fn is_new_fork(cell: &FakeCell, id: ClusterId) -> Option<bool> {
    Some(ClusterDirectives::from_json(&cell.assignment(id)?.directives_json).unwrap().is_new_fork)
}

fn id_of(fork: &TestResponse) -> ClusterId {
    fork.body["cluster"]["id"].as_str().unwrap().parse().unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_fork_is_completed_although_the_manager_stops_at_each_step() {
    let dir = tempfile::tempdir().unwrap();
    let mut source = Box::pin(SourceFleet::start(&dir)).await;
    source.cell.set_response("RestoreCluster", FakeResponse::Error(Code::Aborted));
    let fork = source.fork(json!({"nodes": 1})).await.expect_status(201);
    let id = id_of(&fork);
    let operation = fork.text("operation");
    assert_eq!(fork.body["cluster"]["state"], "creating");
    assert_eq!(fork.header("roadstead-operation"), Some(operation.as_str()));
    assert_eq!(fork.text("nodes_operation"), operation);
    source.wait_for_operation(&operation, "running", "control plane: ").await;
    WAIT.assert("the cell holds the fork's control loops", async || {
        is_new_fork(&source.cell, id) == Some(true)
    })
    .await;

    source = Box::pin(source.restart(|cell| cell.set_response("RestoreCluster", FakeResponse::Empty))).await;
    source.fleet.wait_for("copy", "/state", json!("ready")).await;
    source.wait_for_operation(&operation, "running", "volumes: taking snapshots: 0 of 1").await;
    assert_eq!(source.db().volume_copies_of(id).await.unwrap()[0].copies[0].zone, "b");

    source =
        Box::pin(source.restart(|cell| set_copy_progress(cell, json!({"snapshot_ready": {"id": "snap-1"}}))))
            .await;
    source.wait_for_operation(&operation, "running", "volumes: creating volumes: 0 of 1").await;

    source = Box::pin(source.restart(|cell| set_copy_progress(cell, json!("finished")))).await;
    source.wait_for_operation(&fork.text("volumes_operation"), "succeeded", "volumes copied: 1").await;
    source.wait_for_operation(&operation, "running", "node pool main: 0 of 2 machines joined").await;
    // Terraform and the moves of replicas wait until a cluster has no operation.
    source.fleet.wait_for("copy", "/operation", Value::Null).await;

    source = Box::pin(source.restart(|_| ())).await;
    assert_eq!(source.cell.assignment(id).unwrap().node_pools.len(), 2);
    WAIT.assert("the fork is no longer new", async || is_new_fork(&source.cell, id) == Some(false)).await;
    source.join_machines(id).await;
    source.wait_for_operation(&operation, "succeeded", "the fork is ready").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_fork_gets_the_previewed_pools_without_the_scripts_of_its_source() {
    let dir = tempfile::tempdir().unwrap();
    let source = Box::pin(SourceFleet::start(&dir)).await;
    let preview =
        source.fleet.send("GET", "/clusters/source/fork-preview?nodes=2", None).await.expect_status(200);
    assert_eq!(preview.body["pools"], json!([pool("main", 2), pool("db", 1)]));
    let query: Value = serde_json::from_str(&source.cell.take_query("restore_preview").unwrap()).unwrap();
    let offered = &query["action"]["fork"]["machines"];
    assert_eq!((&offered["nodes"], &offered["pools"][0]["name"]), (&json!(2), &json!("main")));

    let fork = source.fork(json!({"nodes": 2, "allow_inconsistent_volumes": true})).await.expect_status(201);
    assert_eq!(source.pools().await, json!([["db", 1, ["b"]], ["main", 2, ["b"]]]));
    assert!(source.db().volume_copies_of(id_of(&fork)).await.unwrap()[0].copies[0].allow_inconsistent);

    let db = source.fleet.send("GET", "/clusters/copy/nodepools/db", None).await.body;
    assert_eq!((&db["labels"]["role"], &db["taints"][0]["key"]), (&json!("db"), &json!("db")));
    let machine = &db["config"]["machine"];
    assert_eq!((&machine["disk_gib"], &machine["user_data"]), (&json!(50), &Value::Null));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_refused_pool_leaves_nothing_behind() {
    let dir = tempfile::tempdir().unwrap();
    let source = Box::pin(SourceFleet::start(&dir)).await;
    let bad_zone = json!({"name": "main", "size": 1, "zones": ["no such zone"], "machine_type": ""});
    for (nodes, pools, expected) in [
        (9, json!([pool("main", 9)]), "machines"),
        (1, json!([bad_zone]), "cannot get a node pool like main"),
        (1, json!([pool("main", 4)]), "invalid node pools"),
        (0, json!([pool("main", 1)]), "invalid node pools"),
        (1, json!([pool("other", 1)]), "invalid node pools"),
        (1, json!([pool("main", 1), pool("main", 1)]), "invalid node pools"),
    ] {
        source.set_plan(pools, Some("b"));
        let request = json!({"source": "source", "name": "copy", "with_volumes": true, "nodes": nodes});
        let refusal = source.fleet.send("POST", "/forks", Some(request)).await;
        assert!(refusal.text("detail").contains(expected), "{refusal:?}");

        source.fleet.send("GET", "/clusters/copy", None).await.expect_status(404);
        assert_eq!(source.db().all_volume_copies().await.unwrap(), []);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_fork_can_be_scaled_and_deleted_while_its_operation_runs() {
    let dir = tempfile::tempdir().unwrap();
    let source = Box::pin(SourceFleet::start(&dir)).await;
    let operation = source.fork(json!({"nodes": 1})).await.expect_status(201).text("operation");

    source
        .fleet
        .send("PATCH", "/clusters/copy/nodepools/main", Some(json!({"size": 3})))
        .await
        .expect_status(200);
    source.wait_for_operation(&operation, "running", "node pool db: ").await;
    source.fleet.send("DELETE", "/clusters/copy", None).await.expect_status(202);
    source.wait_for_operation(&operation, "cancelled", "being deleted").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn snapshots_that_are_not_from_one_moment_fail_the_fork() {
    let dir = tempfile::tempdir().unwrap();
    let source = Box::pin(SourceFleet::start(&dir)).await;
    let operation = source.fork(json!({"nodes": 1})).await.expect_status(201).text("operation");

    source.set_copy_progress(json!({"not_from_one_moment": {"reason": "the node cannot pause"}}));
    source
        .wait_for_operation(&operation, "failed", "the node cannot pause; --allow-inconsistent-volumes")
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cell_of_the_previous_release_copies_two_volumes_of_a_namespace_only_with_consent() {
    let dir = tempfile::tempdir().unwrap();
    let source = Box::pin(SourceFleet::start(&dir)).await;
    let volumes = ["shop/data", "shop/wal"].map(|claim| {
        json!({"claim": claim, "volume_id": claim, "provider": "", "zone": "a", "size_bytes": 1, "is_block": false})
    });
    let preview = json!({
        "point": {"revision": 7, "time": "2026-01-02T15:04:05Z"}, "written": 1, "deleted": 0, "rbac_withheld": 0,
        "lost_volumes": 0, "warnings": [], "volumes": volumes,
    });
    source.cell.set_query_response("restore_preview", preview.to_string());

    let request = json!({"source": "source", "name": "copy", "with_volumes": true});
    let refusal = source.fleet.send("POST", "/forks", Some(request)).await.expect_status(409);
    assert!(refusal.text("detail").contains("--allow-inconsistent-volumes"), "{refusal:?}");
    source.fleet.send("GET", "/clusters/copy", None).await.expect_status(404);

    source.fork(json!({"allow_inconsistent_volumes": true})).await.expect_status(201);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_fork_has_only_the_operations_of_its_steps_until_the_upgrade_is_finalized() {
    let dir = tempfile::tempdir().unwrap();
    let source = Box::pin(SourceFleet::start(&dir)).await;
    source.db().run(sql("UPDATE fleet_settings SET data_format = 3")).await.unwrap();
    settings::reload(&source.fleet.harness.manager.state).await.unwrap();

    let fork = source.fork(json!({"nodes": 1})).await.expect_status(201);
    assert!(fork.body["operation"].is_null(), "{fork:?}");
    let operations = source.db().creation_operations(id_of(&fork)).await.unwrap();
    let mut kinds: Vec<&str> = operations.iter().map(|operation| operation.kind.as_str()).collect();
    kinds.sort_unstable();
    assert_eq!(kinds, ["cluster.create", "nodepool.create", "nodepool.create", "volumes.copy"]);

    source.set_copy_progress(json!("finished"));
    source.join_machines(id_of(&fork)).await;
    source.wait_for_operation(&fork.text("volumes_operation"), "succeeded", "volumes copied: 1").await;
    source.wait_for_operation(&fork.text("nodes_operation"), "succeeded", "joined").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_fork_gets_one_pool_with_a_cell_or_a_manager_of_the_previous_release() {
    let dir = tempfile::tempdir().unwrap();
    let source = Box::pin(SourceFleet::start(&dir)).await;
    source.set_plan(json!([]), None);
    let first = source.fork(json!({"nodes": 2})).await.expect_status(201);
    assert_eq!(source.pools().await, json!([["main", 2, ["a"]]]));

    source.lose_response().await;
    let repeated = source.fork(json!({"nodes": 2})).await.expect_status(201);
    for field in ["operation", "volumes_operation", "nodes_operation"] {
        assert_eq!(repeated.text(field), first.text(field), "{field}");
    }
    assert_eq!(source.pools().await, json!([["main", 2, ["a"]]]));

    // Such a manager stores neither of these with the cluster.
    for statement in [
        "DELETE FROM node_pools WHERE cluster_id = $1",
        "DELETE FROM operations WHERE cluster_id = $1 AND kind IN ('nodepool.create', 'cluster.fork')",
    ] {
        source.db().run(sql(statement).bind(id_of(&first))).await.unwrap();
    }
    source.lose_response().await;
    let completed = source.fork(json!({"nodes": 2})).await.expect_status(201);
    assert!(
        completed.body["nodes_operation"].is_string() && completed.body["operation"].is_null(),
        "{completed:?}"
    );
    assert_eq!(source.pools().await, json!([["main", 2, ["a"]]]));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_preview_of_a_fork_is_planned_with_its_share_of_the_storage() {
    let dir = tempfile::tempdir().unwrap();
    let source = Box::pin(SourceFleet::start(&dir)).await;
    let FakeFleet { harness, operator, .. } = &source.fleet;
    let patch = json!({"limits": {"clusters": 4, "storage_mib": 100}});
    harness
        .send(operator, "PATCH", "/api/v1/fleet/plans/small?confirm=true", Some(patch))
        .await
        .expect_status(200);

    source.fleet.send("GET", "/clusters/source/fork-preview?nodes=2", None).await.expect_status(200);
    let query: Value = serde_json::from_str(&source.cell.take_query("restore_preview").unwrap()).unwrap();
    assert_eq!(query["action"]["fork"]["storage_mib"], 25, "{query}");
}
