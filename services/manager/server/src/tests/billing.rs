//! Tests of quotas, rate limits, suspension, metering and statements.

use base_ids::ClusterId;
use base_poll::Wait;
use fleet_model::billing::{BalancerDemand, MeteredResource, meters};
use fleet_model::{ClusterDirectives, ClusterState, OperationKind, Role};
use fleet_rpc::Assignment;
use futures::future::join_all;
use manager_db::{DbError, UsageLevel};
use manager_lifecycle::driver::prepare_assignment;
use manager_lifecycle::operations::new_operation;
use serde_json::{Value, json};

use super::{Harness, TestCredentials};

scenarios!(
    quotas_hold_under_concurrency,
    blocked_drains_do_not_raise_the_quota,
    requests_are_limited_by_rate_and_suspension,
    statements_count_every_second_once,
    the_forecast_continues_what_runs_now,
    an_outage_lowers_the_availability,
    a_past_outage_is_recorded_once_with_its_own_times,
);

const RED: &str = "/api/v1/organizations/red";

/// Gives the organization `red` a new plan, and returns an operator's credentials.
async fn subscribe(harness: &Harness, limits: Value) -> TestCredentials {
    let operator = harness.operator_token().await;
    let plan = json!({"name": "small", "limits": limits});
    harness.send(&operator, "POST", "/api/v1/fleet/plans", Some(plan)).await.expect_status(201);
    let path = format!("{RED}/subscription");
    harness.send(&operator, "PATCH", &path, Some(json!({"plan": "other"}))).await.expect_status(409);
    harness.send(&operator, "PATCH", &path, Some(json!({"plan": "small"}))).await.expect_status(200);
    operator
}

async fn assignment(harness: &Harness, id: ClusterId) -> Assignment {
    let state = &harness.manager.state;
    let row = state.db.cluster_row(id).await.unwrap().unwrap();
    prepare_assignment(state, &row).await.unwrap().1
}

/// Records that the leader of a deleted cluster has drained it.
async fn confirm_deletion(harness: &Harness, id: ClusterId) {
    let db = &harness.manager.state.db;
    let row = db.cluster_row(id).await.unwrap().unwrap();
    db.finish_retained_deletion(&row, true, "deleted", harness.now()).await.unwrap();
}

async fn quotas_hold_under_concurrency(harness: &Harness) {
    let state = &harness.manager.state;
    let red = harness.organization("red").await;
    let first = harness.cluster(red.id, "first").await;
    let second = harness.cluster(red.id, "second").await;
    let limits =
        json!({"clusters": 4, "replicas": 5, "machines": 5, "load_balancers": 3, "storage_mib": 400});
    let operator = subscribe(harness, limits).await;

    let template = state.db.cluster_row(first).await.unwrap().unwrap().cluster;
    let insert = |number: u32| {
        let mut cluster = template.clone();
        (cluster.id, cluster.name) = (ClusterId::generate(), format!("new-{number}").parse().unwrap());
        let operation = new_operation(state, red.id, OperationKind::ClusterCreate, &cluster);
        async move { state.db.insert_cluster(red.id, &Default::default(), &cluster, &operation, None).await }
    };
    let refusals: Vec<DbError> =
        join_all((0..6).map(insert)).await.into_iter().filter_map(Result::err).collect();
    assert_eq!(refusals.len(), 4, "{refusals:?}");
    assert!(refusals[0].to_string().contains("clusters: limit 4, used 4, requested 1"), "{refusals:?}");

    let admin = harness.token(Some(red.id), Role::Admin, None, None).await;
    let create_pool = |(cluster, name): (&str, &str)| {
        let path = format!("{RED}/clusters/{cluster}/nodepools");
        let body = json!({"name": name, "size": 2});
        let admin = &admin;
        async move { harness.send(admin, "POST", &path, Some(body)).await.status.as_u16() }
    };
    let pools = [("first", "a"), ("first", "b"), ("second", "a"), ("second", "b")];
    let mut statuses = join_all(pools.map(create_pool)).await;
    statuses.sort_unstable();
    assert_eq!(statuses, [201, 201, 409, 409]);

    let mut placement = state.db.placement(first).await.unwrap().unwrap();
    placement.replicas.desired = 3;
    let resized = state.db.change_replicas(&placement, &Default::default(), None).await;
    assert!(matches!(resized, Err(DbError::QuotaExceeded(_))), "{resized:?}");

    // The second cluster gets the first one's grant only after that cell has confirmed the lower one.
    for (cluster, [existing, desired, granted], expected) in [
        (first, [0, 2, 0], 2),
        (second, [0, 2, 0], 1),
        (first, [0, 0, 2], 0),
        (second, [1, 2, 1], 1),
        (first, [0, 0, 0], 0),
        (second, [1, 2, 1], 2),
    ] {
        state
            .db
            .grant_load_balancers(red.id, cluster, BalancerDemand { existing, desired, granted })
            .await
            .unwrap();
        let directives =
            ClusterDirectives::from_json(&assignment(harness, cluster).await.directives_json).unwrap();
        assert_eq!(
            (directives.limits.granted_load_balancers, directives.limits.storage_mib),
            (expected, Some(100))
        );
    }

    let quotas = harness.send(&operator, "GET", &format!("{RED}/quotas"), None).await.expect_status(200);
    assert_eq!(quotas.body["items"][5], json!({"name": "machines", "limit": 5, "used": 4}));
    // Shrinking the pools frees no quota while their machines still run.
    let machine = json!({"id": "m", "name": "m", "state": "joined"});
    for (machines, expected) in [(json!([machine, machine]), 4), (json!([]), 2)] {
        let shrink = manager_db::sql("UPDATE node_pools SET size = 1, machines = $1");
        state.db.run(shrink.bind(machines.to_string())).await.unwrap();
        assert_eq!(state.db.organization_usage(red.id).await.unwrap().machines, expected);
    }
    harness.send(&operator, "DELETE", "/api/v1/fleet/plans/small", None).await.expect_status(409);

    // A deleted cluster keeps its share of the storage.
    harness.send(&admin, "DELETE", &format!("{RED}/clusters/second"), None).await.expect_status(202);
    confirm_deletion(harness, second).await;
    let refusal = insert(6).await.unwrap_err().to_string();
    assert!(refusal.contains("storage_mib: limit 400, used 400"), "{refusal}");
}

async fn blocked_drains_do_not_raise_the_quota(harness: &Harness) {
    let db = &harness.manager.state.db;
    let red = harness.organization("red").await;
    harness.cluster(red.id, "demo").await;
    subscribe(harness, json!({"machines": 2})).await;
    let admin = harness.token(Some(red.id), Role::Admin, None, None).await;
    let pools = format!("{RED}/clusters/demo/nodepools");
    harness.send(&admin, "POST", &pools, Some(json!({"name": "a", "size": 2}))).await.expect_status(201);

    let machine = json!({"id": "m", "name": "m", "state": "deleting"});
    for (existing, size, expected) in [
        // The extra machine of a rolling replacement does not become part of the pool's size.
        (3, 3, 409),
        (3, 0, 200),
        // A mistake can be undone while the machines drain, but that cannot be repeated to collect more of them.
        (2, 2, 200),
        (4, 0, 200),
        (4, 1, 409),
        (0, 2, 200),
    ] {
        let machines = Value::Array(vec![machine.clone(); existing]);
        db.run(manager_db::sql("UPDATE node_pools SET machines = $1").bind(machines.to_string()))
            .await
            .unwrap();
        let response =
            harness.send(&admin, "PATCH", &format!("{pools}/a"), Some(json!({"size": size}))).await;
        assert_eq!(response.status.as_u16(), expected, "{existing} machines, size {size}: {response:?}");
        assert!(expected == 200 || response.text("detail").contains("blocked drains"), "{response:?}");
    }
}

async fn requests_are_limited_by_rate_and_suspension(harness: &Harness) {
    let red = harness.organization("red").await;
    let id = harness.cluster(red.id, "demo").await;
    let admin = harness.token(Some(red.id), Role::Admin, None, None).await;
    let operator = subscribe(harness, json!({"requests_per_minute": 2})).await;
    let cluster = format!("{RED}/clusters/demo");
    let subscription = format!("{RED}/subscription");
    for _ in 0..2 {
        harness.send(&admin, "GET", &cluster, None).await.expect_status(200);
    }
    let refused = harness.send(&admin, "GET", &cluster, None).await.expect_status(429);
    assert_eq!(refused.header("retry-after"), Some("31"));
    harness.advance(30);
    harness.send(&admin, "GET", &cluster, None).await.expect_status(200);

    for (suspended, status, reason) in
        [(true, 403, Some("its organization is suspended: unpaid")), (false, 200, None)]
    {
        let patch = json!({"plan": null, "suspended": suspended, "suspension_reason": "unpaid"});
        harness.send(&operator, "PATCH", &subscription, Some(patch)).await.expect_status(200);
        harness.send(&admin, "GET", &cluster, None).await.expect_status(200);
        harness
            .send(&admin, "PATCH", &cluster, Some(json!({"labels": {"a": "b"}})))
            .await
            .expect_status(status);
        assert_eq!(assignment(harness, id).await.hibernated.as_deref(), reason);
        let report = harness.send(&operator, "GET", &format!("{cluster}/status"), None).await.body;
        let unavailable =
            json!({"type": "Available", "status": "False", "message": "the organization is suspended"});
        assert_eq!(report["conditions"][0] == unavailable, suspended, "{report}");
    }
}

async fn statements_count_every_second_once(harness: &Harness) {
    let state = &harness.manager.state;
    let red = harness.organization("red").await;
    let operator = harness.operator_token().await;
    let created_at = harness.now();
    let id = harness.cluster(red.id, "demo").await;
    let prices =
        json!({"control_plane_active_hour": 2, "machine_types": [{"name": "large", "machine_hour": 4}]});
    harness.send(&operator, "PATCH", "/api/v1/fleet/prices", Some(prices)).await.expect_status(200);

    harness.advance(5400);
    let idle = [(id, vec![UsageLevel::control_plane(meters::IDLE)])];
    let machine = MeteredResource {
        kind: "machine".to_owned(),
        id: "m-1".to_owned(),
        provider: "local".to_owned(),
        machine_type: "large".to_owned(),
        spot: false,
        created_at,
        deleted_at: Some(harness.now()),
    };
    // A manager that takes over repeats the writes, and one whose clock was wrong has written into the future.
    let future = harness.now() + base_clock::SignedDuration::from_hours(24);
    for at in [future, harness.now(), harness.now()] {
        state.db.record_levels(red.id, &idle, at).await.unwrap();
        state.db.record_resources(red.id, id, std::slice::from_ref(&machine), at).await.unwrap();
    }
    harness.advance(100);
    harness.send(&operator, "DELETE", &format!("{RED}/clusters/demo"), None).await.expect_status(202);
    assert_eq!(state.db.cluster_row(id).await.unwrap().unwrap().cluster.state, ClusterState::Deleted);
    confirm_deletion(harness, id).await;

    // New prices leave the previous month as it was.
    harness.advance(40 * 24 * 3600);
    let prices = json!({"control_plane_active_hour": 9});
    harness.send(&operator, "PATCH", "/api/v1/fleet/prices", Some(prices)).await.expect_status(200);
    for (query, meter, expected) in [
        ("", meters::ACTIVE, vec![5400]),
        ("", meters::IDLE, vec![100]),
        ("", meters::MACHINE, vec![5400]),
        ("?hourly=true&day=1", meters::ACTIVE, vec![3600, 1800]),
    ] {
        let path = format!("{RED}/statements/2026-12{query}");
        let statement = harness.send(&operator, "GET", &path, None).await.expect_status(200).body;
        let lines = statement["lines"].as_array().unwrap().iter().filter(|line| line["meter"] == meter);
        let quantities: Vec<u64> = lines.map(|line| line["quantity"].as_u64().unwrap()).collect();
        assert_eq!((quantities, statement["total"].as_f64()), (expected, Some(9.0)), "{path}: {statement}");
    }
    let next_month = harness.send(&operator, "GET", &format!("{RED}/statements/2027-01"), None).await;
    assert_eq!(next_month.body["lines"], json!([]));

    let request = json!({"node_pools": [{"size": 2, "machine_type": "large"}]});
    let estimate = harness.send(&operator, "POST", &format!("{RED}/estimates"), Some(request)).await;
    assert_eq!(estimate.expect_status(200).body["total"].as_f64(), Some(730.0 * 17.0));

    let prices = json!({"machine_types": [{"name": "large", "machine_hour": 4, "spot_machine_hour": 1}]});
    harness.send(&operator, "PATCH", "/api/v1/fleet/prices", Some(prices)).await.expect_status(200);
    let config = json!({"capacity_type": "spot", "autoscaling": {"max_size": 5}});
    let request = json!({"node_pools": [{"size": 0, "machine_type": "large", "config": config}]});
    let estimate = harness.send(&operator, "POST", &format!("{RED}/estimates"), Some(request)).await;
    assert_eq!(estimate.expect_status(200).body["total"].as_f64(), Some(730.0 * 14.0));
}

async fn the_forecast_continues_what_runs_now(harness: &Harness) {
    let db = &harness.manager.state.db;
    let red = harness.organization("red").await;
    let operator = harness.operator_token().await;
    let set_prices = async |prices: Value| {
        harness.send(&operator, "PATCH", "/api/v1/fleet/prices", Some(prices)).await.expect_status(200);
    };
    let read = async |period: &str| {
        let path = format!("{RED}/statements/{period}");
        harness.send(&operator, "GET", &path, None).await.expect_status(200).body
    };
    set_prices(json!({"machine_hour": 4, "snapshot_gib_hour": 0.25})).await;

    // One cluster had a machine for ten hours, and the other keeps 2 GiB of snapshots.
    let created_at = harness.now();
    let batch = harness.cluster(red.id, "batch").await;
    let archive = harness.cluster(red.id, "archive").await;
    db.record_levels(red.id, &[(archive, vec![UsageLevel::snapshots(2 << 30)])], created_at).await.unwrap();
    harness.advance(10 * 3600);
    let machine = MeteredResource {
        kind: "machine".to_owned(),
        id: "m-1".to_owned(),
        provider: "local".to_owned(),
        machine_type: "large".to_owned(),
        spot: false,
        created_at,
        deleted_at: Some(harness.now()),
    };
    db.record_resources(red.id, batch, &[machine], harness.now()).await.unwrap();

    // December has 744 hours.
    let statement = read("2026-12").await;
    assert_eq!((&statement["total"], &statement["forecast"]), (&json!(45.0), &json!(412.0)), "{statement}");
    assert_eq!(
        statement["clusters"],
        json!([
            {"cluster": "batch", "cluster_id": batch, "total": 40.0, "forecast": 40.0},
            {"cluster": "archive", "cluster_id": archive, "total": 5.0, "forecast": 372.0},
        ])
    );
    let priced = |statement: &Value, meter: &str| {
        let line = statement["lines"].as_array().unwrap().iter().find(|line| line["meter"] == meter).unwrap();
        json!(["description", "usage", "unit", "unit_price", "quantity"].map(|field| &line[field]))
    };
    assert_eq!(priced(&statement, meters::MACHINE), json!(["Machines (large)", 10.0, "hours", 4.0, 36_000]));
    assert_eq!(
        priced(&statement, meters::SNAPSHOT),
        json!(["Volume snapshots", 20.0, "GiB-hours", 0.25, 73_728_000])
    );
    assert_eq!(read("2026-12?day=1").await.get("forecast"), None);

    // The forecast comes true, and the month keeps its unit prices.
    harness.advance(31 * 24 * 3600);
    set_prices(json!({"machine_hour": 9})).await;
    let closed = read("2026-12").await;
    assert_eq!((&closed["total"], closed.get("forecast")), (&json!(412.0), None));
    assert_eq!(priced(&closed, meters::MACHINE), priced(&statement, meters::MACHINE));
}

async fn an_outage_lowers_the_availability(harness: &Harness) {
    let state = &harness.manager.state;
    let red = harness.organization("red").await;
    let id = harness.cluster(red.id, "demo").await;
    // The cluster's cell never responds, so the manager's own loop records the outage.
    let ids = std::collections::BTreeSet::from([id]);
    let is_recorded = async || {
        let levels = state.db.usage_levels(&ids).await.unwrap();
        levels.get(&id).is_some_and(|open| UsageLevel::downtime(true).is_recorded(open))
    };
    Wait::up_to(std::time::Duration::from_secs(60)).every_ms(50).assert("the downtime", is_recorded).await;
    harness.advance(90);
    let operator = harness.operator_token().await;
    let path = format!("{RED}/clusters/demo/availability");
    let availability = harness.send(&operator, "GET", &path, None).await.expect_status(200).body;
    assert_eq!(availability, json!({"total_seconds": 90, "unavailable_seconds": 90, "percent": 0.0}));
}

async fn a_past_outage_is_recorded_once_with_its_own_times(harness: &Harness) {
    use std::collections::HashMap;
    use std::time::Duration;

    let state = &harness.manager.state;
    let red = harness.organization("red").await;
    let id = harness.cluster(red.id, "demo").await;
    let operator = harness.operator_token().await;
    harness.advance(1000);

    // A second manager that takes over records the same outage, with a start and an end of its own.
    for (started_ago, ended_ago, expected) in [(50, 20, 30), (45, 10, 40)] {
        let recorded = async {
            loop {
                let ago = |seconds| tokio::time::Instant::now() - Duration::from_secs(seconds);
                let down = HashMap::from([(id, Duration::from_secs(started_ago - ended_ago))]);
                state.outages.update(ago(ended_ago), &down, true);
                let changed = state.outages.update(ago(ended_ago), &HashMap::new(), true);
                manager_lifecycle::meter_queue::notify(state, &changed);
                tokio::time::sleep(Duration::from_millis(300)).await;

                let path = format!("{RED}/clusters/demo/availability");
                let availability = harness.send(&operator, "GET", &path, None).await.expect_status(200).body;
                let actual = availability["unavailable_seconds"].as_u64().unwrap();
                assert!(actual < 60, "the outage is counted twice: {availability}");
                if actual + 2 >= expected {
                    return;
                }
            }
        };
        tokio::time::timeout(Duration::from_secs(60), recorded).await.unwrap();
    }
}
