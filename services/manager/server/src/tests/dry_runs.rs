//! Tests dry runs, defaults and the conditions of pools and load balancers. A fake cell supplies the numbers, and
//! `tests/tests/cloud.rs` checks those of a real one.

use fleet_model::cluster_status::{FailingBalancersQuery, SeparateSnapshotSetsQuery};
use fleet_model::dry_run::{DisruptionQuery, MissingNamespacesQuery};
use fleet_model::{ClusterQuery, Machine, MachineState, NodePoolCondition, Role};
use fleet_rpc::{ActivityDefaults, ProviderReport};
use serde_json::{Value, json};

use super::cloud::{CloudFleet, WAIT};
use super::recovery::Site;
use super::{Harness, TestCredentials, TestResponse};

scenarios!(
    a_dry_run_is_refused_like_its_change,
    a_shorter_retention_of_snapshots_is_announced,
    a_time_to_live_is_announced,
    useless_access_is_pointed_out
);

scenarios!(with_site: the_numbers_come_from_the_cell_and_names_need_access);

const RED: &str = "/api/v1/organizations/red";
const DEMO: &str = "/api/v1/organizations/red/clusters/demo";

async fn dry_run(harness: &Harness, caller: &TestCredentials, change: Value) -> TestResponse {
    harness.send(caller, "POST", &format!("{DEMO}/dry-runs"), Some(change)).await
}

/// Returns the messages of a dry run as one text. It starts with `!` if the change needs a confirmation.
async fn messages(harness: &Harness, caller: &TestCredentials, change: Value) -> String {
    let impact = dry_run(harness, caller, change).await.expect_status(200).body;
    let texts = impact["messages"].as_array().unwrap().iter().filter_map(Value::as_str);
    let mark = (impact["needs_confirmation"] == true).then_some("!");
    mark.into_iter().chain(texts).collect::<Vec<_>>().join(" ")
}

fn update_pool(patch: Value) -> Value {
    json!({"change": "update_node_pool", "node_pool": "w", "patch": patch})
}

/// Creates the pool `w` of the cluster `demo`, and stores a report of its machines `a`, `b` and `c`.
async fn create_pool(harness: &Harness, admin: &TestCredentials, conditions: Vec<NodePoolCondition>) {
    let pool = json!({"name": "w", "size": 3});
    harness.send(admin, "POST", &format!("{DEMO}/nodepools"), Some(pool)).await.expect_status(201);

    let db = &harness.manager.state.db;
    let cluster = harness.send(admin, "GET", DEMO, None).await.text("id").parse().unwrap();
    let row = db.pool_rows(cluster).await.unwrap().remove(0);
    let machine =
        |name: &str| Machine { name: name.to_owned(), state: MachineState::Joined, ..Machine::default() };
    let mut reported = row.pool;
    reported.machines = ["a", "b", "c"].map(machine).into();
    reported.conditions = conditions;
    assert!(db.report_pool(row.id, &reported).await.unwrap());
}

async fn a_dry_run_is_refused_like_its_change(harness: &Harness) {
    let red = harness.organization("red").await;
    harness.cluster(red.id, "demo").await;
    let admin = &harness.token(Some(red.id), Role::Admin, None, None).await;
    let developer = &harness.token(Some(red.id), Role::Developer, None, None).await;
    create_pool(harness, admin, Vec::new()).await;
    harness.send(admin, "PATCH", DEMO, Some(json!({"deletion_protection": true}))).await.expect_status(200);

    let patch = |change: &str, patch: Value| json!({"change": change, "patch": patch});
    let entry = json!({"name": "e", "principal": "nobody", "policy": "view"});
    let set_entry = json!({"change": "set_access_entry", "entry": entry});
    let machine = json!({"change": "replace_machine", "node_pool": "w", "machine": "x"});
    for (caller, line, change, expected) in [
        (developer, "PATCH /nodepools/w", update_pool(json!({"sise": 1, "size": -1})), 400),
        (developer, "PATCH /nodepools/w", update_pool(json!({"config": {"autoscaling": {}}})), 422),
        (developer, "PATCH /nodepools/w", update_pool(json!({"config": {"machine": {"image": "x"}}})), 403),
        (developer, "DELETE /nodepools/x", json!({"change": "delete_node_pool", "node_pool": "x"}), 404),
        (developer, "PATCH ", patch("update_cluster", json!({"deletion_protection": false})), 403),
        (developer, "PATCH /settings", patch("update_settings", json!({})), 403),
        (admin, "PATCH /settings", patch("update_settings", json!([])), 400),
        (admin, "PATCH /settings", patch("update_settings", json!({"time_to_live_seconds": 1})), 400),
        (admin, "DELETE ", json!({"change": "delete_cluster"}), 409),
        (developer, "DELETE ?purge=true", json!({"change": "delete_cluster", "purge": true}), 403),
        (developer, "POST /upgrade", json!({"change": "upgrade_cluster", "version": "1.36"}), 409),
        (developer, "POST /nodepools/w/machines/x/replace", machine, 404),
        (developer, "DELETE /addons/x", json!({"change": "delete_addon", "name": "x"}), 404),
        (developer, "POST /access-entries", set_entry.clone(), 403),
        (admin, "POST /access-entries", set_entry, 400),
        (admin, "DELETE /access-entries/x", json!({"change": "delete_access_entry", "name": "x"}), 404),
    ] {
        let (method, path) = line.split_once(' ').unwrap();
        let body = change.get("patch").or(change.get("entry")).cloned();
        let body = body.or_else(|| Some(json!({"version": change.get("version")?})));
        let real = harness.send(caller, method, &format!("{DEMO}{path}"), body).await.expect_status(expected);
        assert_eq!(dry_run(harness, caller, change).await.problem(), real.problem(), "{line}");
    }

    // The report ends the pool's operation, which must not happen between the two reads below.
    let state = &harness.manager.state;
    state.changes.notify();
    let has_ended = async || state.db.running_pool_operations().await.unwrap().is_empty();
    WAIT.assert("the pool's operation has ended", has_ended).await;

    // No cell responds, so the numbers of machines come from the last report. Nothing is stored.
    let read = async |path: String| harness.send(admin, "GET", &path, None).await.expect_status(200).body;
    let stored =
        async || (read(format!("{DEMO}/nodepools/w")).await, read(format!("{RED}/audit-events")).await);
    let before = stored().await;
    let change = update_pool(json!({"size": 2, "config": {"node": {"max_pods": 20}}}));
    assert_eq!(
        messages(harness, developer, change.clone()).await,
        "! Up to 2 machines will be replaced, one at a time. 1 machine will be deleted. The cluster does not respond, so \
         its pods could not be counted. A machine that holds a local volume will stay."
    );
    assert_eq!(dry_run(harness, developer, change.clone()).await.body["pods_evicted"], Value::Null);
    assert_eq!(stored().await, before);

    // A suspended organization may examine only what it may do.
    let operator = harness.operator_token().await;
    let suspend = Some(json!({"suspended": true}));
    harness.send(&operator, "PATCH", &format!("{RED}/subscription"), suspend).await.expect_status(200);
    dry_run(harness, admin, change).await.expect_status(403);
    dry_run(harness, admin, json!({"change": "delete_node_pool", "node_pool": "w"})).await.expect_status(200);
    let allowed = read(format!("{DEMO}/permissions")).await["operations"].to_string();
    assert!(allowed.contains("delete_node_pool") && !allowed.contains("update_node_pool"), "{allowed}");
}

async fn a_shorter_retention_of_snapshots_is_announced(harness: &Harness) {
    let red = harness.organization("red").await;
    harness.cluster(red.id, "demo").await;
    let admin = &harness.token(Some(red.id), Role::Admin, None, None).await;
    let retention =
        |seconds: u32| json!({"volume_snapshots": {"before_deletion": true, "retention_seconds": seconds}});
    let examine = async |patch: Value| {
        messages(harness, admin, json!({"change": "update_settings", "patch": patch})).await
    };

    assert_eq!(examine(retention(7200)).await, "");
    harness.send(admin, "PATCH", &format!("{DEMO}/settings"), Some(retention(7200))).await.expect_status(202);
    assert_eq!(examine(retention(86_400)).await, "");
    assert_eq!(
        examine(retention(3600)).await,
        "! The automatic snapshots from before 2026-11-30 at 23:00 UTC will be deleted."
    );
}

async fn a_time_to_live_is_announced(harness: &Harness) {
    let red = harness.organization("red").await;
    harness.cluster(red.id, "demo").await;
    let admin = &harness.token(Some(red.id), Role::Admin, None, None).await;
    let lifetime = |seconds: Value| json!({"time_to_live_seconds": seconds});
    let set_lifetime = |seconds: Value| json!({"change": "update_settings", "patch": lifetime(seconds)});
    let protect = |flag: bool| json!({"change": "update_cluster", "patch": {"deletion_protection": flag}});
    let expiry = async || harness.send(admin, "GET", DEMO, None).await.body["expires_at"].clone();

    let impact = dry_run(harness, admin, set_lifetime(3600.into())).await.expect_status(200).body;
    assert_eq!(
        impact["messages"][0],
        "Cluster demo will be deleted on 2026-12-01 at 01:00 UTC, when its time to live ends."
    );
    assert_eq!(
        [&impact["needs_confirmation"], &impact["deletion_at"], &impact["recoverable_until"]],
        [&json!(true), &json!("2026-12-01T01:00:00Z"), &json!("2026-12-08T01:00:00Z")]
    );
    assert_eq!(expiry().await, Value::Null);
    harness
        .send(admin, "PATCH", &format!("{DEMO}/settings"), Some(lifetime(3600.into())))
        .await
        .expect_status(202);
    assert_eq!(expiry().await, impact["deletion_at"]);

    let canceled = "Cluster demo will no longer be deleted on 2026-12-01 at 01:00 UTC.";
    for (change, expected) in [
        (set_lifetime(600.into()), "! Cluster demo will be deleted on 2026-12-01 at 00:10 UTC, when"),
        (set_lifetime(7200.into()), "Cluster demo will be deleted on 2026-12-01 at 02:00 UTC instead of"),
        (set_lifetime(Value::Null), canceled),
        (protect(true), canceled),
    ] {
        let actual = messages(harness, admin, change).await;
        assert!(actual.starts_with(expected), "{actual}");
    }
    assert_eq!(messages(harness, admin, protect(false)).await, "");

    let protected = harness.send(admin, "PATCH", DEMO, Some(json!({"deletion_protection": true}))).await;
    assert_eq!(protected.expect_status(200).body.get("expires_at"), None);
    harness.advance(7200);
    let overdue = messages(harness, admin, protect(false)).await;
    assert!(overdue.starts_with("! Cluster demo will be deleted at once, because"), "{overdue}");
    assert!(overdue.contains("recovered until 2026-12-08 at 02:00 UTC"), "{overdue}");
    dry_run(harness, admin, set_lifetime(60.into())).await.expect_status(422);
}

async fn useless_access_is_pointed_out(harness: &Harness) {
    let red = harness.organization("red").await;
    harness.organization("blue").await;
    harness.cluster(red.id, "demo").await;
    let admin = &harness.member("red", "ann@red.example", "admin").await;
    harness.member("red", "vic@red.example", "viewer").await;
    harness.member("blue", "bob@blue.example", "admin").await;
    let invitation = json!({"email": "new@red.example", "role": "developer"});
    harness.send(admin, "POST", &format!("{RED}/members"), Some(invitation)).await.expect_status(201);

    let entry =
        |principal: &str, policy: &str| json!({"name": "e", "principal": principal, "policy": policy});
    for (principal, policy, expected) in [
        ("Vic@red.example", "view", ""),
        ("role:developer", "edit", ""),
        (
            "bob@blue.example",
            "view",
            "! bob@blue.example is not a member of red, so this gives no access yet.",
        ),
        ("token:x", "view", "! token:x is not an API token of red, so this gives no access yet."),
        (
            "service-account:x",
            "view",
            "! service-account:x is not a service account of red, so this gives no access yet.",
        ),
        ("vic@red.example", "edit", "! vic@red.example has the viewer role, so this gives only view access."),
        (
            "ann@red.example",
            "view",
            "! ann@red.example is an admin of the organization, and keeps full access despite this entry.",
        ),
        ("new@red.example", "edit", "new@red.example gets this access after accepting the invitation."),
    ] {
        let change = json!({"change": "set_access_entry", "entry": entry(principal, policy)});
        assert_eq!(messages(harness, admin, change).await, expected);
    }

    // Deleting a principal's last entry can widen their access.
    let limited = Some(entry("new@red.example", "view"));
    harness.send(admin, "POST", &format!("{DEMO}/access-entries"), limited).await.expect_status(202);
    assert_eq!(
        messages(harness, admin, json!({"change": "delete_access_entry", "name": "e"})).await,
        "! new@red.example will lose view access to the whole cluster. new@red.example will then get the rights of their \
         role: admin access to the whole cluster."
    );
}

async fn the_numbers_come_from_the_cell_and_names_need_access(site: &mut Site) {
    let fleet = Box::pin(CloudFleet::start(Harness::config(site.database()))).await;
    let harness = &fleet.harness;
    let red = harness.organization("red").await;
    fleet.cell.accept_moves();
    let cluster = harness.cluster(red.id, "demo").await;
    manager_lifecycle::driver::drive(&harness.manager.state, cluster).await.unwrap();
    let admin = &harness.member("red", "ann@red.example", "admin").await;
    let operator = &harness.operator_token().await;
    let failure = NodePoolCondition {
        kind: "ProvisioningFailed".to_owned(),
        reason: "QuotaExceeded".to_owned(),
        message: "no capacity".to_owned(),
    };
    create_pool(harness, admin, vec![failure]).await;

    let report = json!({
        "machines_replaced": {"count": 3},
        "pods_evicted": 4,
        "local_volumes": {"count": 2, "size_bytes": 20_u64 << 30, "names": ["web/data-0", "web/data-1"]},
    });
    fleet.cell.set_query_response(DisruptionQuery::NAME, report.to_string());
    let replace = || update_pool(json!({"config": {"max_surge": 2, "node": {"max_pods": 20}}}));
    let expected = "! 3 machines will be replaced, 2 at a time. 2 local volumes (20 GiB) will be deleted with their data: \
                    web/data-0, web/data-1. 4 pods will be evicted.";
    assert_eq!(messages(harness, admin, replace()).await, expected);
    assert_eq!(
        messages(harness, operator, replace()).await,
        expected.replace(": web/data-0, web/data-1", "")
    );

    // A harmless change costs the cell nothing.
    fleet.cell.take_query(DisruptionQuery::NAME).unwrap();
    assert_eq!(messages(harness, admin, update_pool(json!({"size": 4, "labels": {"a": "b"}}))).await, "");
    assert_eq!(fleet.cell.take_query(DisruptionQuery::NAME), None);

    fleet.cell.set_query_response(DisruptionQuery::NAME, "null".to_owned());
    let hibernated = messages(harness, admin, json!({"change": "delete_cluster", "purge": true})).await;
    assert!(hibernated.contains("3 machines will be deleted. The cluster is hibernated, so"), "{hibernated}");
    assert!(hibernated.contains("cannot be recovered"), "{hibernated}");

    fleet.cell.set_query_response(MissingNamespacesQuery::NAME, json!(["wbe"]).to_string());
    let entry =
        json!({"name": "e", "principal": "role:viewer", "policy": "view", "namespaces": ["shop", "wbe"]});
    let change = json!({"change": "set_access_entry", "entry": entry});
    assert_eq!(messages(harness, admin, change).await, "! The namespace wbe does not exist yet.");

    conditions_name_their_culprits(&fleet, admin, operator).await;
    defaults_follow_the_cell_and_the_provider_rules(&fleet, admin, operator).await;
    fleet.harness.stop().await;
}

async fn conditions_name_their_culprits(
    fleet: &CloudFleet,
    admin: &TestCredentials,
    operator: &TestCredentials,
) {
    let harness = &fleet.harness;
    let failing = json!([{"service": "web/front", "message": "no address"}]);
    fleet.cell.set_query_response(FailingBalancersQuery::NAME, failing.to_string());
    let separate = json!([{"claim": "web/data", "cause": "no pause"}]);
    fleet.cell.set_query_response(SeparateSnapshotSetsQuery::NAME, separate.to_string());
    let bob = &harness.member("red", "bob@red.example", "developer").await;
    let entry =
        json!({"name": "bob", "principal": "bob@red.example", "policy": "edit", "namespaces": ["shop"]});
    harness.send(admin, "POST", &format!("{DEMO}/access-entries"), Some(entry)).await.expect_status(201);

    for (caller, kind, status, message) in [
        (admin, "NodePoolsHealthy", "False", "node pool w: no capacity"),
        (admin, "LoadBalancersHealthy", "False", "Service web/front: no address"),
        (operator, "LoadBalancersHealthy", "False", "failing load balancers: 1"),
        (bob, "LoadBalancersHealthy", "True", ""),
        (
            admin,
            "SnapshotsConsistent",
            "False",
            "the latest snapshot set of claim web/data is not from one moment: no pause",
        ),
        (operator, "SnapshotsConsistent", "False", "snapshot sets that are not from one moment: 1"),
        (bob, "SnapshotsConsistent", "True", ""),
    ] {
        let observed =
            harness.send(caller, "GET", &format!("{DEMO}/status"), None).await.expect_status(200).body;
        let expected = json!({"type": kind, "status": status, "message": message});
        assert!(observed["conditions"].as_array().unwrap().contains(&expected), "{expected}: {observed}");
        // All clusters of this fleet share the gateway's address.
        assert!(observed["tls_server_name"].is_string(), "{observed}");
    }
}

async fn defaults_follow_the_cell_and_the_provider_rules(
    fleet: &CloudFleet,
    admin: &TestCredentials,
    operator: &TestCredentials,
) {
    let harness = &fleet.harness;
    let providers =
        ["aws", "other"].map(|name| ProviderReport { name: name.to_owned(), ..ProviderReport::default() });
    fleet.cell.configure(
        providers.into(),
        ActivityDefaults { idle_after_seconds: 120, hibernate_after_seconds: 0 },
    );
    let rule = json!({"name": "other", "organizations": []});
    harness.send(operator, "POST", "/api/v1/fleet/cloud-providers", Some(rule)).await.expect_status(201);

    let read =
        async || harness.send(admin, "GET", &format!("{RED}/defaults"), None).await.expect_status(200).body;
    WAIT.assert("the cell has reported", async || read().await["providers"][0].is_object()).await;
    let defaults = read().await;
    assert_eq!(
        defaults["providers"],
        json!([{"name": "aws", "default": true, "zones": ["nowhere-1", "nowhere-2"]}])
    );
    assert_eq!(defaults["settings"]["idle_after_seconds"], 120);
    assert_eq!(defaults["settings"]["hibernate_after_seconds"], 0);
    assert_eq!(defaults["node_pool"]["max_surge"], 1);
    assert_eq!(defaults["node_pool"]["autoscaling"]["max_size"], Value::Null);

    // The defaults are valid settings.
    let change = json!({"change": "update_settings", "patch": defaults["settings"]});
    assert_eq!(messages(harness, admin, change).await, "");
}
